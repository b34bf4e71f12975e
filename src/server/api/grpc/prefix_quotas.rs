//! kelson's `Quota` service, which sets and lists the quotas of key prefixes. `limits::quota`
//! enforces them.

use std::sync::Arc;

use kelson_base::escape;
use kelson_base::proto::quota::{ListRequest, ListResponse, PrefixQuota, SetResponse, quota_server};
use kelson_store::state::{Command, PREFIX_QUOTAS_MAX, Response as StateResponse};
use tonic::{Request, Response, Status};

use super::Error;
use super::authn::{Authenticator, Credentials};
use crate::maintenance::usage::readable_quotas;

/// The longest prefix that can have a quota.
const PREFIX_BYTES_MAX: usize = 512;

/// The `Quota` service.
pub(crate) struct PrefixQuotas(pub Arc<Authenticator>);

#[tonic::async_trait]
impl quota_server::Quota for PrefixQuotas {
    async fn set(&self, request: Request<PrefixQuota>) -> Result<Response<SetResponse>, Status> {
        self.0.require_root(&Credentials::from(&request)).await?;
        let quota = request.into_inner();
        if !(1..=PREFIX_BYTES_MAX).contains(&quota.prefix.len()) {
            return Err(Status::invalid_argument(format!(
                "the prefix must have 1 to {PREFIX_BYTES_MAX} bytes; --quota-backend-bytes limits the whole store"
            )));
        }
        let (prefix, bytes) = (escape::name(&quota.prefix), quota.bytes);
        let applied = self.0.node().propose(Command::SetQuota(quota)).await.map_err(Error::from)?;
        if applied.response.map_err(Error::from)? != StateResponse::QuotaSet(true) {
            return Err(Status::failed_precondition(format!("at most {PREFIX_QUOTAS_MAX} prefixes can have a quota")));
        }
        tracing::info!(prefix, bytes, "changed the quota of a prefix");
        Ok(Response::new(SetResponse {}))
    }

    async fn list(&self, request: Request<ListRequest>) -> Result<Response<ListResponse>, Status> {
        let node = self.0.node();
        node.read_barrier().await.map_err(Error::from)?;
        let readable = self.0.readable_keys(&Credentials::from(&request)).await?;
        Ok(Response::new(ListResponse { quotas: readable_quotas(node.store(), readable.as_ref()) }))
    }
}
