//! In place of the JSON gateway where it is left out: every call by HTTP is refused.

mod errors;

use std::pin::Pin;
use std::sync::Arc;

use http::{Request, Response, StatusCode};
use tonic::body::Body;

use crate::api::grpc::limits::request_budget::RequestBudget;
pub use errors::plain;

/// Whoever answers gRPC calls.
pub trait GrpcHandler: Send + Sync + 'static {
    /// The answer to a call, as gRPC has it on HTTP/2.
    #[expect(dead_code, reason = "only the full gateway calls this")]
    fn call(&self, request: Request<Body>) -> Pin<Box<dyn Future<Output = Response<Body>> + Send>>;

    /// Takes note of a call that is none.
    #[expect(dead_code, reason = "only the full gateway calls this")]
    fn record_rejection(&self, call: Request<()>, status: &tonic::Status);
}

/// Refuses.
pub struct Gateway;

impl Gateway {
    /// Asks no services.
    pub fn new(_: Arc<dyn GrpcHandler>, _: usize, _: RequestBudget) -> Self {
        Self
    }

    /// Says that nobody answers here.
    pub async fn serve<B>(self: Arc<Self>, _: Request<B>) -> Response<Body> {
        plain(StatusCode::NOT_FOUND, "this build has no JSON gateway: enable kelson's `full` feature\n")
    }
}

/// There are no WebSockets either.
pub mod websocket {
    use std::pin::Pin;

    /// Nothing goes on when HTTP has left a connection.
    #[derive(Clone, Default)]
    pub struct UpgradeSlot {}

    impl UpgradeSlot {
        /// Nothing.
        pub fn take(&self) -> Option<Pin<Box<dyn Future<Output = ()> + Send>>> {
            None
        }
    }
}
