//! The calls of a process that is not a member yet. Used by `bootstrap`, and by the leader to call
//! such a process back.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use kelson_base::proto::peer::{JoinRequest, ProbeRequest, ProbeResponse};

use crate::raft::transport::{CallError, Dial, call_once, first_response_timeout};

/// The IDs of an admitted member. It is not a voter yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Joined {
    /// The member's ID.
    pub member_id: u64,
    /// The cluster ID.
    pub cluster_id: u64,
}

/// The reason why a process was not admitted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Refusal {
    /// A sentence for the operator.
    pub reason: String,
    /// True if a retry cannot succeed.
    pub is_final: bool,
}

impl Refusal {
    pub(super) fn temporary(reason: impl Into<String>) -> Self {
        Self { reason: reason.into(), is_final: false }
    }
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.reason)
    }
}

/// Asks the process at `urls` whether it has data.
///
/// # Errors
/// Fails if no process responds in time.
pub async fn probe(dial: Arc<dyn Dial>, urls: Vec<String>) -> Result<ProbeResponse, CallError> {
    let timeout = first_response_timeout(&*dial);
    call_once(dial, urls, &ProbeRequest::default(), timeout).await
}

/// Returns the time that the leader may spend on one `Join`: two calls to the sender's address, a
/// read barrier and a membership change.
pub(super) fn join_timeout(dial: &dyn Dial) -> Duration {
    first_response_timeout(dial) * 3
}

/// Requests a member ID from the leader of the member at `urls`. The caller must serve `Probe`
/// meanwhile. A repeated request returns the same ID.
///
/// # Errors
/// Fails if the leader cannot be reached or does not admit the caller.
pub async fn join(dial: Arc<dyn Dial>, mut urls: Vec<String>, request: &JoinRequest) -> Result<Joined, Refusal> {
    let timeout = first_response_timeout(&*dial) + join_timeout(&*dial);
    let mut result = call_once(dial.clone(), urls.clone(), request, timeout).await;
    if let Ok(response) = &result
        && !response.leader_urls.is_empty()
    {
        urls.clone_from(&response.leader_urls);
        result = call_once(dial, urls.clone(), request, timeout).await;
    }
    let urls = urls.join(",");
    match result {
        Ok(response) if response.member_id == 0 => {
            Err(Refusal { reason: response.reason, is_final: response.is_final })
        }
        Ok(response) => Ok(Joined { member_id: response.member_id, cluster_id: response.cluster_id }),
        Err(error) => Err(Refusal::temporary(format!("{urls}: {error}"))),
    }
}
