//! The standard gRPC health service, used by Kubernetes probes and client-side load balancers. As
//! in etcd, only the empty service name, which stands for the whole server, is registered.

use std::collections::BTreeMap;
use std::pin::Pin;

use futures_util::stream::{self, Stream, StreamExt};
use kelson_base::proto::Codec;
use prost::Message;
use tokio::sync::watch;
use tonic::body::Body;
use tonic::{Request, Response, Status};
use tonic_health::ServingStatus;
use tonic_health::pb::{HealthCheckRequest, HealthCheckResponse, health_check_response, health_server};

use super::Error;
use crate::raft;

/// grpc-go's error message for `Check` on an unregistered service.
const UNKNOWN_SERVICE: &str = "unknown service";

/// Path of the `List` method, which tonic-health's generated service lacks.
pub(crate) const LIST_PATH: &str = "/grpc.health.v1.Health/List";

/// `grpc.health.v1.HealthListRequest`.
#[derive(Clone, Copy, PartialEq, Message)]
struct ListRequest {}

/// `grpc.health.v1.HealthListResponse`.
#[derive(Clone, PartialEq, Message)]
struct ListResponse {
    /// Keyed by service name.
    #[prost(btree_map = "string, message", tag = "1")]
    statuses: BTreeMap<String, HealthCheckResponse>,
}

/// `grpc.health.v1.Health`.
#[derive(Clone)]
pub struct Health {
    serving: watch::Receiver<bool>,
}

impl Health {
    /// Creates a service that reports the current value of `serving`.
    pub fn new(serving: watch::Receiver<bool>) -> Self {
        Self { serving }
    }

    /// Handles [`LIST_PATH`]: returns the status of every registered service.
    pub async fn list(self, request: http::Request<Body>) -> http::Response<Body> {
        let serving = *self.serving.borrow();
        let list = tower::service_fn(move |_: Request<ListRequest>| {
            let statuses = BTreeMap::from([(String::new(), health_response(serving))]);
            std::future::ready(Ok::<_, Status>(Response::new(ListResponse { statuses })))
        });
        let mut grpc = tonic::server::Grpc::new(Codec::<ListResponse, ListRequest>::default());
        grpc.unary(list, request).await
    }
}

fn health_response(serving: bool) -> HealthCheckResponse {
    let status = if serving { ServingStatus::Serving } else { ServingStatus::NotServing };
    let status: health_check_response::ServingStatus = status.into();
    HealthCheckResponse { status: status.into() }
}

#[tonic::async_trait]
impl health_server::Health for Health {
    type WatchStream = Pin<Box<dyn Stream<Item = Result<HealthCheckResponse, Status>> + Send>>;

    async fn check(&self, request: Request<HealthCheckRequest>) -> Result<Response<HealthCheckResponse>, Status> {
        if request.get_ref().service.is_empty() {
            Ok(Response::new(health_response(*self.serving.borrow())))
        } else {
            Err(Status::not_found(UNKNOWN_SERVICE))
        }
    }

    async fn watch(&self, request: Request<HealthCheckRequest>) -> Result<Response<Self::WatchStream>, Status> {
        let mut serving = self.serving.clone();
        let is_serving = *serving.borrow_and_update();
        let (first, last) = if request.get_ref().service.is_empty() {
            (health_response(is_serving), is_serving.then(|| health_response(false)))
        } else {
            // The protocol keeps the stream open in case the service is registered later.
            let unknown = health_check_response::ServingStatus::ServiceUnknown;
            (HealthCheckResponse { status: unknown.into() }, None)
        };
        let end = async move {
            // A dropped sender also means that the server has stopped.
            drop(serving.wait_for(|is_serving| !is_serving).await);
            let stopped: Status = Error::from(raft::Error::Stopped).into();
            stream::iter(last.map(Ok).into_iter().chain([Err(stopped)]))
        };
        let first = stream::once(std::future::ready(Ok(first)));
        Ok(Response::new(Box::pin(first.chain(stream::once(end).flatten()))))
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use health_server::Health as _;
    use http_body_util::{BodyExt, Full};

    use super::*;

    fn request(service: &str) -> Request<HealthCheckRequest> {
        Request::new(HealthCheckRequest { service: service.into() })
    }

    #[tokio::test]
    async fn list_contains_only_the_empty_service_name() {
        let (_sender, serving) = watch::channel(true);
        // The 5-byte gRPC prefix of an empty message.
        let request = http::Request::new(Body::new(Full::new(Bytes::from_static(&[0; 5]))));
        let body = Health::new(serving).list(request).await.into_body().collect().await.unwrap().to_bytes();
        let list = ListResponse::decode(&body[5..]).unwrap();
        assert_eq!(list.statuses, BTreeMap::from([(String::new(), health_response(true))]));
    }

    #[tokio::test]
    async fn check_and_watch_follow_the_serving_state() {
        let (sender, serving) = watch::channel(true);
        let health = Health::new(serving);
        assert_eq!(health.check(request("")).await.unwrap().get_ref(), &health_response(true));
        let unknown = health.check(request("etcdserverpb.KV")).await.unwrap_err();
        assert_eq!((unknown.code(), unknown.message()), (tonic::Code::NotFound, "unknown service"));

        let mut changes = health.watch(request("")).await.unwrap().into_inner();
        assert_eq!(changes.next().await.unwrap().unwrap(), health_response(true));
        sender.send(false).unwrap();
        assert_eq!(changes.next().await.unwrap().unwrap(), health_response(false));
        let mut unknown = health.watch(request("x")).await.unwrap().into_inner();
        assert_eq!(unknown.next().await.unwrap().unwrap().status, 3);
        // The streams must end, or a client could delay shutdown indefinitely.
        for mut stream in [changes, unknown] {
            let status = stream.next().await.unwrap().unwrap_err();
            assert_eq!((status.code(), status.message()), (tonic::Code::Unavailable, "etcdserver: server stopped"));
            assert!(stream.next().await.is_none());
        }
    }
}
