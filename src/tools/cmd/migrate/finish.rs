//! `--finish`: brings a target to the source's final revision, and proves that they are equal.

use http::StatusCode;
use kelson_base::proto::etcdserverpb as pb;

use super::cluster;
use super::connection::Connection;
use super::error::{Error, Result};
use super::fence::{self, Access};
use super::follower::{Feed, Follower, LAG_REVISIONS_MAX};
use super::target::{LeaseCheck, Target};
use super::verify::Verified;
use crate::args::print_stderr;

/// A target that has everything.
pub(crate) struct Finished {
    /// The final comparison.
    pub verified: Verified,
    /// The state of the source, and what the operator does about it.
    pub advice: String,
}

/// The settings of `--finish`.
#[derive(Clone, Copy)]
pub(crate) struct Options {
    /// `--fence`.
    pub locks_out: bool,
    /// `--allow-auth-bypass`.
    pub allows_auth_bypass: bool,
}

/// Freezes the source, and copies the remaining writes.
pub(crate) async fn finish<T: Target>(follower: &mut Follower<T>, options: Options) -> Result<Finished> {
    let mut may_be_frozen = false;
    let result =
        follower.run(async |follower, feed| finish_frozen(follower, feed, options, &mut may_be_frozen).await).await;
    result.map_err(|error| match may_be_frozen {
        true => Error::Fatal(format!("{error}\nThe source is frozen. {}", fence::removal_hint(&follower.source))),
        false => error,
    })
}

async fn finish_frozen<T: Target>(
    follower: &mut Follower<T>,
    feed: &mut Feed,
    options: Options,
    may_be_frozen: &mut bool,
) -> Result<Finished> {
    // Everything that can be rejected without an outage comes before the freeze.
    require_data(&feed.source).await?;
    if !options.allows_auth_bypass {
        fence::require_safe_freeze(&follower.source, &feed.source).await?;
    }
    if options.locks_out && Access::read(&feed.source).await?.allows_lockout() {
        fence::root_password(&feed.source)?;
    }
    follower.target.check_users(&feed.source).await?;
    // A target that is slower than the source catches up only after the freeze.
    while follower.lag(feed).await? > LAG_REVISIONS_MAX {
        follower.step(feed).await?;
    }
    follower.minimize_lag(feed).await?;

    let hint = fence::removal_hint(&follower.source);
    if !std::mem::replace(may_be_frozen, true) {
        print_stderr(&format!("freezing the source. {hint}"));
    }
    fence::freeze(&feed.source, fence::FINISH_OWNER).await?;
    follower.catch_up(feed).await?;
    let verified = follower.verify(feed).await?;
    follower.target.sync_leases(&feed.source, LeaseCheck::FinalAll).await?;
    follower.target.check_users(&feed.source).await?;
    // Reads stay correct until the target takes a write, so they are stopped last.
    let state = match options.locks_out && fence::lock_out(&mut feed.source).await? {
        true => "is frozen and accepts only user root",
        false => "is frozen, but clients can still read from it",
    };
    fence::require_frozen(&feed.source).await?;
    if feed.source.revision().await? != verified.revision {
        return Err(Error::Unavailable(format!("{} took a write after the freeze", feed.source.endpoint())));
    }
    let advice = format!(
        "The source {state}. Its /health and /readyz now fail. Stop it, so that open watches and keep-alives move to \
         the target.\n{hint}\n"
    );
    Ok(Finished { verified, advice })
}

/// Fails if the source serves keys of the v2 API, which are neither copied nor frozen.
async fn reject_v2_keys(source: &Connection) -> Result<()> {
    if source.status().await?.version() >= (3, 6, 0) {
        return Ok(());
    }
    // A listener that serves only gRPC fails the request, and has no v2 API.
    let Ok(response) = cluster::http_get(&source.member.source, "/v2/keys/").await else { return Ok(()) };
    if shows_v2_keys(response.status(), response.body()) {
        return Err(Error::Fatal(format!(
            "{} serves keys of the v2 API, which kelson cannot hold. Move their clients to v3, and then delete the \
             keys, or restart etcd without --enable-v2",
            source.endpoint()
        )));
    }
    Ok(())
}

/// Returns true if the response to `/v2/keys/` lists a key, or comes from a v2 API with users.
fn shows_v2_keys(status: StatusCode, body: &[u8]) -> bool {
    let listing: serde_json::Value = serde_json::from_slice(body).unwrap_or_default();
    listing["node"]["nodes"].is_array() || status == StatusCode::UNAUTHORIZED
}

/// Fails for a cluster with v2 keys, and for one that has never been used, which is more likely a
/// wrong address.
pub(crate) async fn require_data(source: &Connection) -> Result<()> {
    reject_v2_keys(source).await?;
    let mut auth = source.session.auth();
    let has_data = source.revision().await? > 1
        || !source.leases().await?.is_empty()
        || !source.call(auth.user_list(source.request(pb::AuthUserListRequest {}))).await?.users.is_empty()
        || !source.call(auth.role_list(source.request(pb::AuthRoleListRequest {}))).await?.roles.is_empty();
    if has_data {
        return Ok(());
    }
    Err(Error::Fatal(format!(
        "{} has never held data, so there is nothing to migrate: check --from",
        source.endpoint()
    )))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_v2_api_in_use_shows_keys() {
        for (status, body, expected) in [
            (StatusCode::OK, r#"{"action":"get","node":{"dir":true,"nodes":[{"key":"/a","value":"1"}]}}"#, true),
            (StatusCode::UNAUTHORIZED, r#"{"errorCode":110}"#, true),
            (StatusCode::OK, r#"{"action":"get","node":{"dir":true}}"#, false),
            (StatusCode::NOT_FOUND, "404 page not found", false),
        ] {
            assert_eq!(shows_v2_keys(status, body.as_bytes()), expected, "{body}");
        }
    }
}
