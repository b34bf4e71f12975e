//! The internals that kelson's binary, tests, benchmarks and simulation use. Nothing here is part
//! of the public API, and all of it may change without notice.

pub use crate::{raft, storage, tls};

macro_rules! export {
    ($($module:ident),*) => {
        $(pub mod $module {
            pub use crate::$module::*;
        })*
    };
}

export!(
    api,
    autopilot,
    backup,
    base,
    bootstrap,
    diagnosis,
    lease,
    logging,
    maintenance,
    metrics,
    net,
    offline,
    persist,
    readable,
    state,
    watch
);
