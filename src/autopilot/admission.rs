//! The leader's decision on a `Join` request, in two pure steps. [`classify`] finds the sender's
//! claim to a place, and with it the URLs to call back. [`decide`] judges the response.

use super::client::Refusal;
use super::view::{Member, Role, View};
use crate::config::Url;
use crate::proto::etcdserverpb as pb;
use crate::proto::peer::{JoinRequest, ProbeResponse};

/// Maximum number of peer URLs in a request.
const URLS_MAX: usize = 16;
/// Maximum length of a peer URL.
const URL_BYTES_MAX: usize = 1024;

/// The leader's knowledge, apart from its view.
#[derive(Default)]
pub(super) struct Context {
    /// The members that spares have replaced and that have not returned.
    pub replaced: Vec<pb::Member>,
    /// The peer URLs of the other members in `--initial-cluster`.
    pub contacts: Vec<Vec<String>>,
    pub peers_have_certificates: bool,
    pub max_learners: usize,
    /// True if the request's `former_id` belongs to a removed member.
    pub is_former_id_removed: bool,
}

/// The reason why a sender may have a place in the cluster.
#[derive(Clone, Copy, Debug)]
pub(super) enum Claim<'a> {
    /// It has the URL of a current member.
    Member(&'a Member),
    /// It has the URL of a member that a spare replaced.
    Replaced(&'a pb::Member),
    /// It has a peer certificate, and these URLs.
    Certified(&'a [String]),
    /// It has these URLs from `--initial-cluster`, which suffices for a spare.
    Listed(&'a [String]),
}

impl<'a> Claim<'a> {
    /// Returns the URLs to call back and to record. Only a sender with a certificate chooses them.
    pub fn urls(self) -> &'a [String] {
        match self {
            Self::Member(member) => &member.peer_urls,
            Self::Replaced(member) => &member.peer_ur_ls,
            Self::Certified(urls) | Self::Listed(urls) => urls,
        }
    }
}

/// The way in which a sender gets its ID.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Admission {
    /// It takes this ID of a learner that has never run.
    Unused(u64),
    /// It is added as a learner, in place of `outgoing`.
    Add { outgoing: Option<u64>, becomes_voter: bool },
}

pub(super) fn classify<'a>(
    view: &'a View,
    context: &'a Context,
    request: &'a JoinRequest,
) -> Result<Claim<'a>, Refusal> {
    let urls = &request.peer_urls;
    let is_valid = |url: &String| url.len() <= URL_BYTES_MAX && Url::parse(url).is_ok();
    if request.token == 0 || !(1..=URLS_MAX).contains(&urls.len()) || !urls.iter().all(is_valid) {
        return Err(Refusal::temporary(format!("a join request needs a token and 1 to {URLS_MAX} valid peer URLs")));
    }
    let overlaps = |known: &[String]| known.iter().any(|url| urls.contains(url));
    if let Some(member) = view.members.iter().find(|member| member.has_any_url(urls)) {
        return Ok(Claim::Member(member));
    }
    if let Some(member) = context.replaced.iter().find(|member| overlaps(&member.peer_ur_ls)) {
        return Ok(Claim::Replaced(member));
    }
    if context.is_former_id_removed {
        let reason =
            format!("an operator removed member {:x}; to undo that, run etcdctl member add", request.former_id);
        return Err(Refusal { reason, is_final: true });
    }
    if !view.reports().any(|report| report.self_heal) {
        return Err(not_listed(urls));
    }
    if context.peers_have_certificates {
        return Ok(Claim::Certified(urls));
    }
    match context.contacts.iter().find(|known| overlaps(known)) {
        Some(known) => Ok(Claim::Listed(known)),
        None => Err(not_listed(urls)),
    }
}

/// Decides on a request with `token`, given the response of the process at the claim's URLs.
pub(super) fn decide(
    view: &View,
    context: &Context,
    claim: Claim<'_>,
    token: u64,
    probe: &ProbeResponse,
) -> Result<Admission, Refusal> {
    let urls = claim.urls().join(",");
    let refuse = |reason: String| Err(Refusal::temporary(reason));
    if probe.token != token {
        return refuse(format!("the process at {urls} is not the one that asked to join"));
    }
    let (name, becomes_voter) = match claim {
        // Founders without `--self-heal` count a spare in their `--initial-cluster` as a voter.
        Claim::Member(member) if probe.spare && member.role == Role::Voter && member.name.is_empty() => ("", false),
        Claim::Member(member) => (member.name.as_str(), member.role.is_voting()),
        Claim::Replaced(member) => (member.name.as_str(), false),
        Claim::Listed(urls) if !probe.spare => return Err(not_listed(urls)),
        Claim::Listed(_) | Claim::Certified(_) => ("", !probe.spare),
    };
    if !name.is_empty() && name != probe.name {
        return refuse(format!("{urls} belongs to the member named {name}; check --name"));
    }
    if let Claim::Member(member) = claim {
        return if member.id == view.local_id {
            refuse(format!("{urls} belongs to the leader"))
        } else if member.role != Role::Voter && member.name.is_empty() && !member.has_acknowledged {
            Ok(Admission::Unused(member.id))
        } else {
            Ok(Admission::Add { outgoing: Some(member.id), becomes_voter })
        };
    }
    if let Some(other) = view.members.iter().find(|other| other.name == probe.name || other.has_any_url(claim.urls())) {
        return refuse(format!("{urls} cannot join, because member {other} has the same name or peer URL"));
    }
    if becomes_voter && let Some(other) = view.with_role(Role::Joining).next() {
        return refuse(format!("{urls} can join once member {other} has caught up or is removed"));
    }
    let learners = view.members.iter().filter(|member| !member.role.is_voting()).count();
    if !becomes_voter && learners >= context.max_learners {
        return refuse(format!("{urls} cannot join as a spare; remove a learner or raise --max-learners"));
    }
    Ok(Admission::Add { outgoing: None, becomes_voter })
}

fn not_listed(urls: &[String]) -> Refusal {
    Refusal::temporary(format!(
        "no member has the peer URLs {}; run etcdctl member add, with --learner for a spare. A cluster admits new \
         members by itself only with --self-heal and peer certificates",
        urls.join(",")
    ))
}
