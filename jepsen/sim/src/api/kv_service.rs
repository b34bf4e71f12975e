//! Adapts the KV service to tonic's generated server, for the `api` workload. Each response passes
//! through the frames that a member sends.

use std::sync::Arc;

use kelson_base::proto::{Codec, etcdserverpb as pb};
use kelson_server::api::grpc::authn::Credentials;
use kelson_server::api::grpc::kv::Kv;
use kelson_server::api::middleware::response_body::IntoBody;
use prost::Message;
use tonic::codec::Codec as _;
use tonic::codegen::http::StatusCode;
use tonic::{Request, Response, Status, Streaming};

/// A member's KV service.
pub struct KvService(pub Arc<Kv>);

type Reply<M> = Result<Response<M>, Status>;

fn messages<M: Message + Default + 'static>(reply: impl IntoBody) -> Result<Streaming<M>, Status> {
    let decoder = Codec::<(), M>::default().decoder();
    // A member does not limit the size of its responses.
    Ok(Streaming::new_response(decoder, reply.into_body()?, StatusCode::OK, None, Some(usize::MAX)))
}

async fn single<M: Message + Default + 'static>(mut messages: Streaming<M>) -> Reply<M> {
    messages.message().await?.map(Response::new).ok_or_else(|| Status::internal("missing response message"))
}

#[tonic::async_trait]
impl pb::kv_server::Kv for KvService {
    type RangeStreamStream = Streaming<pb::RangeStreamResponse>;

    async fn range(&self, request: Request<pb::RangeRequest>) -> Reply<pb::RangeResponse> {
        single(messages(self.0.range(&Credentials::from(&request), request.get_ref()).await?)?).await
    }

    async fn range_stream(&self, request: Request<pb::RangeRequest>) -> Reply<Self::RangeStreamStream> {
        messages(self.0.range_stream(&Credentials::from(&request), request.into_inner()).await?).map(Response::new)
    }

    async fn put(&self, request: Request<pb::PutRequest>) -> Reply<pb::PutResponse> {
        single(messages(self.0.put(&Credentials::from(&request), request.into_inner()).await?)?).await
    }

    async fn delete_range(&self, request: Request<pb::DeleteRangeRequest>) -> Reply<pb::DeleteRangeResponse> {
        single(messages(self.0.delete_range(&Credentials::from(&request), request.into_inner()).await?)?).await
    }

    async fn txn(&self, request: Request<pb::TxnRequest>) -> Reply<pb::TxnResponse> {
        single(messages(self.0.txn(&Credentials::from(&request), request.into_inner()).await?)?).await
    }

    async fn compact(&self, request: Request<pb::CompactionRequest>) -> Reply<pb::CompactionResponse> {
        Ok(Response::new(self.0.compact(&Credentials::from(&request), request.into_inner()).await?))
    }
}
