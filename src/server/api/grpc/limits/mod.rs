//! Admission control and backpressure: limits on the size of a request, on the memory that
//! requests and responses hold, and on the size of the store.

pub mod copy_budget;
pub mod large_record;
pub mod quota;
pub mod request_budget;
pub mod request_size;
pub mod response_budget;
pub mod response_cache;
pub mod slow_client;
pub mod txn_depth;
