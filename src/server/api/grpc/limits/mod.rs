//! Admission control and backpressure: limits on the size of a request, on the memory that
//! requests and responses hold, and on the size of the store.

pub(crate) mod copy_budget;
pub(crate) mod large_record;
pub mod quota;
mod quota_alarm;
pub(crate) mod request_budget;
pub(crate) mod request_size;
pub mod response_budget;
pub(crate) mod slow_client;
pub(crate) mod txn_depth;
mod upkeep;
