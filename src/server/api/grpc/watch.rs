//! etcd's Watch service. Reads the call's metadata and credentials and hands the stream to
//! [`WatchStream`], which implements the protocol.

use std::sync::Arc;

use kelson_base::proto::etcdserverpb as pb;
use kelson_store::watch::{Hub, StreamOptions, WatchStream};
use tonic::{Request, Response, Status, Streaming};

use super::authn::{Authenticator, Credentials};
use super::service_impl::service_impl;
use super::validate;

/// Serves watches from a hub.
#[derive(Clone)]
pub struct WatchService {
    hub: Arc<Hub>,
    /// `None` disables permission checks.
    access: Option<Arc<Authenticator>>,
}

impl WatchService {
    /// Creates the service.
    pub fn new(hub: Arc<Hub>, access: Option<Arc<Authenticator>>) -> Self {
        Self { hub, access }
    }

    /// Opens a stream of watches on behalf of a client.
    pub async fn open<S>(&self, credentials: Credentials, requests: S, options: StreamOptions) -> WatchStream<S>
    where
        S: futures_util::Stream<Item = Result<pb::WatchRequest, Status>> + Unpin,
    {
        let stream = self.hub.stream(requests, options);
        let Some(access) = &self.access else { return stream };
        // Catch up first, in case this member has not applied the client's login yet. The result is
        // ignored because each watch is authorized when it is created.
        drop(access.require_user(&credentials).await);
        stream.with_access_policy(Box::new(access.watch_authorizer(credentials)))
    }
}

service_impl!(
    /// The RPCs of `etcdserverpb.Watch`.
    impl pb::watch_server::Watch for WatchService {
        type WatchStream = WatchStream<Streaming<pb::WatchRequest>>;

        async fn watch(
            &self,
            request: Request<Streaming<pb::WatchRequest>>,
        ) -> Result<Response<WatchStream<Streaming<pb::WatchRequest>>>, Status> {
            let options = StreamOptions { require_leader: validate::requires_leader(request.metadata().as_ref()) };
            let credentials = Credentials::from(&request);
            Ok(Response::new(self.open(credentials, request.into_inner(), options).await))
        }
    }
);

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use futures_util::{StreamExt, stream};
    use hyper::server::conn::http2;
    use hyper_util::rt::{TokioExecutor, TokioIo};
    use hyper_util::service::TowerToHyperService;
    use kelson_store::state::{Command, Store};
    use kelson_store::watch::Options;
    use tokio::net::TcpListener;
    use tonic::transport::Endpoint;

    use super::*;
    use pb::watch_client::WatchClient;
    use pb::watch_request::RequestUnion;
    use pb::watch_server::WatchServer;

    fn put(store: &Store, hub: &Hub, value: &[u8]) {
        let request = pb::PutRequest { key: "a".into(), value: value.to_vec().into(), ..Default::default() };
        let (applied, effects) = store.apply(&Command::Put(request));
        hub.publish(&[effects.events.unwrap()], applied.revision);
    }

    /// Starts a server on a free port and connects a client with a stream window of `window` bytes.
    async fn serve(options: Options, window: u32) -> (Arc<Store>, Arc<Hub>, WatchClient<tonic::transport::Channel>) {
        let store = Arc::new(Store::default());
        let header = |revision| pb::ResponseHeader { cluster_id: 7, member_id: 8, revision, raft_term: 2 };
        let hub = Arc::new(Hub::new(store.clone(), header, options));
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = format!("http://{}", listener.local_addr().unwrap());
        let service = TowerToHyperService::new(WatchServer::new(WatchService::new(hub.clone(), None)));
        tokio::spawn(async move {
            while let Ok((socket, _)) = listener.accept().await {
                let connection = http2::Builder::new(TokioExecutor::new());
                tokio::spawn(connection.serve_connection(TokioIo::new(socket), service.clone()));
            }
        });
        let endpoint = Endpoint::from_shared(address).unwrap().initial_stream_window_size(window);
        (store, hub, WatchClient::new(endpoint.connect().await.unwrap()))
    }

    fn watch(key: &'static str) -> pb::WatchRequest {
        let request = pb::WatchCreateRequest { key: key.into(), ..Default::default() };
        pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(request)) }
    }

    #[tokio::test]
    async fn half_closed_stream_is_served_until_disconnect() {
        let (store, hub, mut client) = serve(Options::default(), 65_535).await;
        let mut responses = client.watch(stream::iter([watch("a")])).await.unwrap().into_inner();
        assert!(responses.message().await.unwrap().unwrap().created);
        for n in 2..5 {
            put(&store, &hub, b"value");
            let response = responses.message().await.unwrap().unwrap();
            assert_eq!(response.header.unwrap().revision, n);
            assert_eq!(response.events[0].kv.as_ref().unwrap().value(), b"value");
        }
        drop((responses, client));
        while hub.streams() > 0 {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        assert_eq!(hub.watchers(), 0);
    }

    #[tokio::test]
    async fn stalled_client_uses_bounded_memory_and_loses_no_events() {
        const WRITES: usize = 3000;
        let options = Options { window_bytes_max: 200_000, slice_bytes_max: 50_000, ..Options::default() };
        let (store, hub, mut client) = serve(options, 65_535).await;
        let mut responses = client.watch(stream::iter([watch("a")])).await.unwrap().into_inner();
        assert!(responses.message().await.unwrap().unwrap().created);
        for _ in 0..WRITES {
            put(&store, &hub, &[b'x'; 1000]);
            tokio::task::yield_now().await;
            assert!(hub.pending_batches() <= 200);
        }
        assert!(hub.events_sent() < WRITES, "flow control holds the stream back");
        let mut next = 2;
        while next < 2 + WRITES as i64 {
            for event in responses.message().await.unwrap().unwrap().events {
                assert_eq!(event.kv.unwrap().mod_revision(), next);
                next += 1;
            }
        }
        assert_eq!(hub.unsynced_watchers(), 0);
    }

    #[tokio::test]
    async fn hasleader_stream_fails_when_the_leader_is_lost() {
        let (_, hub, mut client) = serve(Options::default(), 65_535).await;
        let mut open = async |hasleader: bool| {
            let mut request = Request::new(stream::iter([watch("a")]).chain(stream::pending()));
            if hasleader {
                request.metadata_mut().insert("hasleader", "true".parse().unwrap());
            }
            let mut responses = client.watch(request).await.unwrap().into_inner();
            assert!(responses.message().await.unwrap().unwrap().created);
            responses
        };
        let (mut with, mut without) = (open(true).await, open(false).await);
        hub.leader_lost();
        let status = with.message().await.unwrap_err();
        assert_eq!((status.code(), status.message()), (tonic::Code::Unavailable, "etcdserver: no leader"));
        hub.close(Status::unavailable("etcdserver: server stopped"));
        assert_eq!(without.message().await.unwrap_err().message(), "etcdserver: server stopped");
    }
}
