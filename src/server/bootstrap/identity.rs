//! Determines the member ID and cluster ID during startup.
//!
//! Both are chosen on the first start and stored in the data directory. As in etcd, the
//! `--initial-*` flags are ignored on later starts.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::{FuturesUnordered, StreamExt};
use kelson_base::config::{ClusterState, Config, Url, ids};
use kelson_base::proto::etcdserverpb as pb;
use kelson_base::proto::peer::MembersResponse;
use kelson_store::persist::raft_types::MemberInfo;
use kelson_store::storage::data_dir::DataDir;
use kelson_store::storage::fs::RealDisk;

use super::etcd_peers;
use super::objection::Objection;
use super::recover::MemberStorage;
use crate::bootstrap::Error;
use crate::raft::Identity;
use crate::raft::transport::{Dial, fetch_members, first_response_timeout};

/// Number of times a joining member queries all its peers before it gives up.
const JOIN_ATTEMPTS: u32 = 15;
const JOIN_RETRY_DELAY: Duration = Duration::from_secs(1);
const NO_PEERS: &str = "--initial-cluster names no other member";

/// A member's identity and the membership that it bootstraps with.
pub struct ResolvedIdentity {
    /// The member ID and cluster ID.
    pub identity: Identity,
    /// The members of a new cluster; empty when joining an existing one.
    pub initial_members: BTreeMap<u64, MemberInfo>,
}

/// Durably stores the member ID and cluster ID.
///
/// # Errors
/// Fails on an I/O error.
pub(crate) fn save_ids(data_dir: &DataDir, member_id: u64, cluster_id: u64) -> Result<(), Error> {
    Ok(data_dir.set_ids(member_id, cluster_id)?)
}

/// Returns the stored member ID and cluster ID, if any.
///
/// # Errors
/// [`Error::DataDir`] if they cannot be read.
pub(crate) fn load_ids(data_dir: &DataDir) -> Result<Option<(u64, u64)>, Error> {
    Ok(data_dir.ids()?)
}

/// Returns true if the data directory is already initialized. If it is not, checks that the
/// `--initial-*` flags allow a first start. Call this before creating any file.
///
/// # Errors
/// [`Error::Initial`] if the flags are invalid, or an I/O error.
pub(crate) fn check_first_start(config: &Config) -> Result<bool, Error> {
    let is_initialized = config.data_dir.as_ref().map_or(Ok(false), |dir| DataDir::has_member(&RealDisk, dir))?;
    match &config.initial_refusal {
        Some(reason) if !is_initialized => Err(Error::Initial(reason.clone())),
        Some(_) | None => Ok(is_initialized),
    }
}

/// Determines this member's identity and stores it. `known_ids` holds the member ID and cluster ID
/// of a restarted in-memory member. `first` is the result of [`first_identity`], if the caller has
/// it.
///
/// # Errors
/// [`Error::Recovery`] if the member cannot join, was already bootstrapped, or cannot be identified
/// from its data.
pub async fn resolve(
    config: &Config,
    storage: &MemberStorage,
    known_ids: Option<(u64, u64)>,
    first: Option<Identity>,
    dial: &Arc<dyn Dial>,
) -> Result<ResolvedIdentity, Error> {
    let with_members = |identity| {
        let initial_members = match config.initial_cluster_state {
            ClusterState::New => initial_members(config),
            ClusterState::Existing => BTreeMap::new(),
        };
        ResolvedIdentity { identity, initial_members }
    };
    if let Some(data_dir) = &storage.data_dir
        && let Some((member_id, cluster_id)) = load_ids(data_dir)?
    {
        let identity = Identity::new(member_id, cluster_id);
        let mut resolved = with_members(if data_dir.was_restored()? { identity.restored() } else { identity });
        // Flags that have changed since the first start would bootstrap a second cluster under the
        // stored IDs.
        if config.cluster_id() != cluster_id || !resolved.initial_members.contains_key(&member_id) {
            resolved.initial_members.clear();
        }
        return Ok(resolved);
    }
    if let Some((member_id, cluster_id)) = known_ids {
        return Ok(with_members(Identity::new(member_id, cluster_id)));
    }
    let members: Vec<u64> = storage.applied_state.membership.membership().nodes().map(|(id, _)| *id).collect();
    let identity = match members[..] {
        // Versions that stored no IDs ran only as a single member, so the membership identifies it.
        [only_id] => Identity::new(only_id, ids::cluster_id(&[only_id])),
        [_, _, ..] => {
            return Err(Error::Recovery(format!(
                "the data belongs to a cluster of {} members but has no member ID; restore this member from a \
                 backup, or remove it from the cluster and add it again",
                members.len()
            )));
        }
        [] if config.initial_refusal.is_some() => {
            return Err(Error::Initial(config.initial_refusal.clone().unwrap_or_default()));
        }
        [] if storage.recovered.last.is_some() => Identity::new(config.member_id(), config.cluster_id()),
        [] => match first {
            Some(identity) => identity,
            None => first_identity(config, dial).await?,
        },
    };
    if let Some(data_dir) = &storage.data_dir {
        save_ids(data_dir, identity.member_id, identity.cluster_id)?;
    }
    Ok(with_members(identity))
}

/// Determines the IDs of a member without data by querying its peers. Writes nothing.
///
/// # Errors
/// [`Error::Recovery`] if the member cannot join or was already bootstrapped.
pub async fn first_identity(config: &Config, dial: &Arc<dyn Dial>) -> Result<Identity, Error> {
    match config.initial_cluster_state {
        ClusterState::New => match ask_initial_members(config, dial).await {
            InitialMembers::Object(objection) => Err(objection.to_error(config)),
            InitialMembers::KnowNothing | InitialMembers::AwaitMember => {
                Ok(Identity::new(config.member_id(), config.cluster_id()))
            }
        },
        ClusterState::Existing => join_existing(config, dial).await,
    }
}

/// Returns the members listed in `--initial-cluster`.
pub fn initial_members(config: &Config) -> BTreeMap<u64, MemberInfo> {
    let members = config.initial_cluster.values().map(|urls| {
        let id = ids::member_id(urls, &config.initial_cluster_token, None);
        let peer_urls = urls.iter().map(ToString::to_string).collect();
        (id, MemberInfo { peer_urls, becomes_voter: false })
    });
    members.collect()
}

/// The knowledge that the other members in `--initial-cluster` have of a member without data.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum InitialMembers {
    /// None of them responds from a cluster that has been bootstrapped.
    KnowNothing,
    /// They have bootstrapped the cluster, and this member has yet to start.
    AwaitMember,
    /// This member must not take its initial ID.
    Object(Objection),
}

/// Asks the other initial members about this one. If it has started before, it has lost its data and
/// could vote twice in one term. If it has been added again, the cluster no longer accepts its initial ID.
pub(crate) async fn ask_initial_members(config: &Config, dial: &Arc<dyn Dial>) -> InitialMembers {
    let member_id = config.member_id();
    let own_urls: BTreeSet<String> = url_strings(&config.initial_advertise_peer_urls).into_iter().collect();
    let deadline = first_response_timeout(&**dial);
    let requests = other_peer_urls(config).map(|urls| fetch_members(dial.clone(), url_strings(urls), false, deadline));
    let mut found = InitialMembers::KnowNothing;
    for response in futures_util::future::join_all(requests).await.into_iter().flatten() {
        // A restore can keep an earlier cluster ID, so the member ID alone counts.
        if response.members.iter().any(|member| member.id == member_id && !member.name.is_empty()) {
            return InitialMembers::Object(Objection::HasServed(member_id));
        }
        if response.cluster_id != config.cluster_id() {
            continue;
        }
        if let JoinStatus::Added(id) = join_status(&response, &own_urls)
            && id != member_id
        {
            return InitialMembers::Object(Objection::WasAdded(id));
        }
        if response.lineage.is_some_and(|lineage| lineage.id != 0) {
            found = InitialMembers::AwaitMember;
        }
    }
    found
}

/// Fetches the IDs that an existing cluster assigned to this member.
///
/// The leader must confirm the member list. A lagging peer may still list the ID that this member
/// had before it was removed, and the cluster no longer accepts that ID.
///
/// # Errors
/// [`Error::Recovery`] if no cluster has added this member.
pub(crate) async fn join_existing(config: &Config, dial: &Arc<dyn Dial>) -> Result<Identity, Error> {
    let own_urls: BTreeSet<String> = url_strings(&config.initial_advertise_peer_urls).into_iter().collect();
    // The member may have been added under other URLs than it advertises.
    let initial_urls: BTreeSet<String> =
        config.initial_cluster.get(&config.name).into_iter().flat_map(|urls| url_strings(urls)).collect();
    let find = |response: &MembersResponse| match join_status(response, &own_urls) {
        JoinStatus::NotListed => join_status(response, &initial_urls),
        status => status,
    };
    let mut reason = NO_PEERS.to_owned();
    let deadline = first_response_timeout(&**dial) + Duration::from_millis(config.election_timeout_ms);
    let attempts = if other_peer_urls(config).next().is_some() { JOIN_ATTEMPTS } else { 0 };
    let mut has_kelson_peer = false;
    for attempt in 0..attempts {
        if attempt > 0 {
            tokio::time::sleep(JOIN_RETRY_DELAY).await;
        }
        // Concurrently, so that a frozen peer delays nothing.
        let mut requests = FuturesUnordered::new();
        for urls in other_peer_urls(config) {
            requests.push(async move { (urls, fetch_members(dial.clone(), url_strings(urls), true, deadline).await) });
        }
        while let Some((urls, response)) = requests.next().await {
            has_kelson_peer |= response.is_ok();
            match response {
                Ok(response) if !response.confirmed => {
                    reason = format!("{}: no leader confirmed the member list", url_strings(urls).join(","));
                }
                Ok(response) => match find(&response) {
                    JoinStatus::Added(id) => return Ok(Identity::new(id, response.cluster_id)),
                    JoinStatus::Started(id) => {
                        reason = format!(
                            "member {id:x} has these peer URLs and has run before; if its data is lost, remove it \
                             (etcdctl member remove {id:x}) and add it again"
                        );
                    }
                    JoinStatus::NotListed => {
                        reason = format!(
                            "cluster {:x} has no member with the peer URLs {}",
                            response.cluster_id,
                            own_urls.iter().map(String::as_str).collect::<Vec<_>>().join(",")
                        );
                    }
                },
                Err(error) => reason = format!("{}: {error}", url_strings(urls).join(",")),
            }
        }
        tracing::info!(reason, "cannot join yet");
    }
    let peers: Vec<_> = other_peer_urls(config).collect();
    if !has_kelson_peer && let Some(url) = etcd_peers::find(&peers, &**dial).await {
        return Err(Error::Recovery(format!(
            "cannot join: the peer {url} runs etcd, and {}. If this member was just added, remove it (etcdctl member \
             remove). If it has run etcd, check --data-dir",
            etcd_peers::ADVICE
        )));
    }
    Err(cannot_join(&reason))
}

/// Checks that a member that must join a cluster has a peer to ask.
///
/// # Errors
/// [`Error::Recovery`] if it has none.
pub(crate) fn check_can_join(config: &Config) -> Result<(), Error> {
    other_peer_urls(config).next().map(drop).ok_or_else(|| cannot_join(NO_PEERS))
}

fn cannot_join(reason: &str) -> Error {
    Error::Recovery(format!(
        "the member has no data, and --initial-cluster-state=existing cannot join: {reason}. Check --data-dir. To \
         join a cluster, first add this member (etcdctl member add) with its --initial-advertise-peer-urls, and \
         list it and the running members in --initial-cluster. To restore a backup, use --restore-from. \
         To create an empty cluster, use --initial-cluster-state=new"
    ))
}

/// The status of a joining member in a peer's member list.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum JoinStatus {
    /// The member was added with this ID and has never served. It may have run, but not as a voter
    /// (see `raft::membership`).
    Added(u64),
    /// A member with the same URLs has already run. Either it lost its data and could vote twice in
    /// one term, or the list is stale and predates that member's replacement.
    Started(u64),
    /// No member has the joining member's URLs.
    NotListed,
}

fn join_status(response: &MembersResponse, own_urls: &BTreeSet<String>) -> JoinStatus {
    let is_self = |member: &&pb::Member| member.peer_ur_ls.iter().any(|url| own_urls.contains(url));
    // Joining a cluster that is not running yet would create a second cluster.
    match response.members.iter().find(is_self) {
        // A member publishes its name when it first serves, and votes only after that.
        Some(member) if member.name.is_empty() => JoinStatus::Added(member.id),
        Some(member) => JoinStatus::Started(member.id),
        None => JoinStatus::NotListed,
    }
}

/// Returns the peer URLs of the other members in `--initial-cluster`. This member is also matched
/// by URL, because it may be listed under an earlier name.
pub fn other_peer_urls(config: &Config) -> impl Iterator<Item = &[Url]> {
    let is_own = |urls: &[Url]| urls.iter().any(|url| config.initial_advertise_peer_urls.contains(url));
    let others = config.initial_cluster.iter().filter(move |(name, urls)| **name != config.name && !is_own(urls));
    others.map(|(_, urls)| urls.as_slice())
}

/// Formats URLs as members exchange them.
pub fn url_strings(urls: &[Url]) -> Vec<String> {
    urls.iter().map(ToString::to_string).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// After a member is removed and immediately added again, a lagging peer still lists the old
    /// ID. The new member must not adopt it.
    #[test]
    fn joining_member_does_not_reuse_a_started_id() {
        let own_urls: BTreeSet<String> = ["http://10.0.0.4:2380".to_owned()].into();
        let list = |id: u64, name: &str| {
            let member = |id, name: &str, url: &str| pb::Member {
                id,
                name: name.into(),
                peer_ur_ls: vec![url.into()],
                ..pb::Member::default()
            };
            let members = vec![member(1, "m0", "http://10.0.0.1:2380"), member(id, name, "http://10.0.0.4:2380")];
            MembersResponse { members, ..MembersResponse::default() }
        };
        assert_eq!(join_status(&list(0xbec2, "m3"), &own_urls), JoinStatus::Started(0xbec2), "stale member list");
        assert_eq!(join_status(&list(0x90d3, ""), &own_urls), JoinStatus::Added(0x90d3));
        assert_eq!(join_status(&list(0x90d3, ""), &["http://10.0.0.9:2380".to_owned()].into()), JoinStatus::NotListed);
    }
}
