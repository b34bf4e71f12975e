//! The leader's decision on a `Join` request, in two pure steps. [`classify`] finds the sender's
//! claim to a place, and with it the URLs to call back. [`decide`] judges the response.

use std::path::Path;

use kelson_base::config::Url;
use kelson_base::proto::etcdserverpb as pb;
use kelson_base::proto::peer::{JoinRequest, ProbeResponse};
use kelson_base::shell::shell_quote;

use super::client::Refusal;
use super::profile::Profile;
use super::view::{Member, Role, View};

/// Maximum number of peer URLs in a request.
const URLS_MAX: usize = 16;
/// Maximum length of a peer URL.
const URL_BYTES_MAX: usize = 1024;

/// The leader's knowledge, apart from its view.
#[derive(Default)]
pub(super) struct Context {
    /// The members that spares have replaced and that have not returned.
    pub replaced: Vec<(pb::Member, Profile)>,
    /// The peer URLs of the other members in `--initial-cluster`.
    pub contacts: Vec<Vec<String>>,
    /// True if the sender has shown a certificate that cannot be a client's.
    pub(crate) peers_have_certificates: bool,
    /// Digests of the cluster tokens that the members run with.
    pub(crate) cluster_tokens: Vec<u64>,
    /// The names of all removed members.
    pub(crate) removed_names: Vec<String>,
    /// The name under which the request's `former_id` ran, or empty.
    pub(crate) former_name: String,
    pub max_learners: usize,
    /// True if the request's `former_id` belongs to a removed member.
    pub(crate) is_former_id_removed: bool,
}

/// The reason why a sender may have a place in the cluster.
#[derive(Clone, Copy, Debug)]
pub(super) enum Claim<'a> {
    /// It has the URL of a current member.
    Member(&'a Member),
    /// It has the URL of a member that a spare replaced.
    Replaced(&'a pb::Member, &'a Profile),
    /// It has a peer certificate, and these URLs.
    Certified(&'a [String]),
    /// It has these URLs from `--initial-cluster`, which suffices for a spare.
    Listed(&'a [String]),
}

impl<'a> Claim<'a> {
    /// Returns the URLs to call back and to record. Only a sender with a certificate chooses them.
    pub(crate) fn urls(self) -> &'a [String] {
        match self {
            Self::Member(member) => &member.peer_urls,
            Self::Replaced(member, _) => &member.peer_ur_ls,
            Self::Certified(urls) | Self::Listed(urls) => urls,
        }
    }

    /// Returns the profile of the member that had this place.
    pub(crate) fn profile(self) -> Option<&'a Profile> {
        match self {
            Self::Member(member) => Some(&member.profile),
            Self::Replaced(_, profile) => Some(profile),
            Self::Certified(_) | Self::Listed(_) => None,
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
    if let Some((member, profile)) = context.replaced.iter().find(|(member, _)| overlaps(&member.peer_ur_ls)) {
        return Ok(Claim::Replaced(member, profile));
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

/// Decides on a request, given the response of the process at the claim's URLs.
pub(super) fn decide(
    view: &View,
    context: &Context,
    claim: Claim<'_>,
    request: &JoinRequest,
    probe: &ProbeResponse,
) -> Result<Admission, Refusal> {
    let urls = claim.urls().join(",");
    let refuse = |reason: String| Err(Refusal::temporary(reason));
    if probe.token != request.token {
        return refuse(format!("the process at {urls} is not the one that asked to join"));
    }
    let (name, becomes_voter) = match claim {
        // Initial members without `--self-heal` count a spare in their `--initial-cluster` as a
        // voter.
        Claim::Member(member) if probe.spare && member.role == Role::Voter && member.name.is_empty() => ("", false),
        Claim::Member(member) => (member.name.as_str(), member.role.is_voting()),
        Claim::Replaced(member, _) => (member.name.as_str(), false),
        Claim::Listed(urls) if !probe.spare => return Err(not_listed(urls)),
        Claim::Listed(_) | Claim::Certified(_) => ("", !probe.spare),
    };
    if !name.is_empty() && name != probe.name {
        return refuse(format!("{urls} belongs to the member named {name}; check --name"));
    }
    if !context.former_name.is_empty() && context.former_name != probe.name {
        return refuse(format!(
            "{urls} has the data of the member named {}; attach its own volume",
            context.former_name
        ));
    }
    check_token(context, claim, request)?;
    check_mounts(claim, request)?;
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
    if claim.profile().is_none() && context.removed_names.contains(&probe.name) {
        let add = add_command(&probe.name, claim.urls(), becomes_voter);
        return refuse(format!("an operator removed the member at {urls}; to undo that, run {add}"));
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

fn check_token(context: &Context, claim: Claim<'_>, request: &JoinRequest) -> Result<(), Refusal> {
    let (token, former_token) = (request.cluster_token, claim.profile().and_then(|profile| profile.cluster_token));
    // The flags that `etcdctl member add` prints include no token.
    let was_just_added = matches!(claim, Claim::Member(member) if member.role != Role::Voter && member.name.is_empty());
    let is_known = former_token == Some(token) || context.cluster_tokens.contains(&token);
    if is_known || was_just_added && former_token.is_none() {
        return Ok(());
    }
    Err(Refusal::temporary(format!(
        "{} has another --initial-cluster-token than this cluster; correct that flag or --initial-cluster",
        claim.urls().join(",")
    )))
}

/// Rejects a sender whose directory is a bare mount point. A repair would write to the file system
/// underneath, and the returning volume would hide a voter's data.
fn check_mounts(claim: Claim<'_>, request: &JoinRequest) -> Result<(), Refusal> {
    let Some(profile) = claim.profile() else { return Ok(()) };
    for current in &request.mounts {
        if let Some(former) = profile.mounts.get(&current.dir)
            && *former != current.mount_point
            && Path::new(former).starts_with(&current.mount_point)
        {
            return Err(Refusal::temporary(format!(
                "the member at {} kept its data on a volume that is not mounted now; run mount {}. If that volume is \
                 lost, mount an empty one there, or create the file volume-lost in the data directory",
                claim.urls().join(","),
                shell_quote(former)
            )));
        }
    }
    Ok(())
}

fn add_command(name: &str, urls: &[String], becomes_voter: bool) -> String {
    let learner = if becomes_voter { "" } else { " --learner" };
    format!("etcdctl member add {} --peer-urls {}{learner}", shell_quote(name), shell_quote(&urls.join(",")))
}

fn not_listed(urls: &[String]) -> Refusal {
    Refusal::temporary(format!(
        "no member has the peer URLs {}; run {}, with --learner for a spare. A cluster admits new members by itself \
         only with --self-heal and peer certificates that cannot be a client's: from a CA of their own, or limited by \
         --peer-cert-allowed-cn",
        urls.join(","),
        add_command("NAME", urls, true)
    ))
}
