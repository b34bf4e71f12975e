//! The `api` workload: random requests from etcd's whole API, checked against a sequential model.
//!
//! The [`Driver`] is the cluster's only writer. It sends the generator's requests through a
//! [`Transport`] and passes each outcome to the [`Checker`], which tracks every state that the
//! cluster can be in. Cluster runs, crash runs and the simulation all use it.

#[path = "../../../tests/differential/auth_requests.rs"]
mod auth_requests;
mod boundaries;
mod bulk;
mod changes;
mod checker;
mod display;
mod driver;
pub mod errors;
mod explain;
mod generator;
mod inbox;
mod members;
mod message;
mod model;
#[path = "../../../tests/differential/requests.rs"]
mod requests;
mod rules;
mod support;
#[cfg(test)]
mod tests;
mod transport;
mod values;

pub use self::bulk::{backlog, sparse_changes};
pub use self::changes::{Action, Round};
pub use self::checker::{Checker, Failure, HORIZON};
pub use self::driver::{Driver, HeldWatch, Scenario};
pub use self::generator::{ALARM_MEMBERS, ROOT_PASSWORD};
pub use self::message::{Outcome, Record, Request, Response};
pub(crate) use self::model::Store;
pub use self::support::{BUILT_IN_KEYS, NO_VERSIONS, is_new_store, is_unsupported};
pub use self::transport::{Call, Transport, over_channels};

// The files shared with the differential test import these from their parent. They cannot be in
// `test-support`, because each of the two programs generates its own messages.
use {crate::proto, test_support::random};
