//! The rules by which a member without data may take its initial ID. No I/O; the parent module has
//! the safety argument.
//!
//! A bootstrap record holds one number per initial member, in the order of their IDs: the token of
//! its data directory, or 0 for a spare, which must be empty too but joins afterwards.

use std::collections::BTreeMap;

use kelson_base::config::{Config, ids};
use kelson_base::proto::peer::ProbeResponse;
use kelson_store::persist::raft_types::MemberInfo;

use crate::bootstrap::identity::initial_members;

/// One round of responses, by initial member ID. Unreachable members are absent.
pub(super) type Round = BTreeMap<u64, ProbeResponse>;

/// Returns true if `response` comes from initial member `id`, which agrees to bootstrap this
/// cluster.
pub(super) fn agrees(config: &Config, id: u64, response: &ProbeResponse) -> bool {
    response.is_empty && response.token != 0 && (response.member_id, response.cluster_id) == (id, config.cluster_id())
}

/// Returns a new bootstrap record if every initial member agreed, with the same token, in two
/// rounds that did not overlap.
pub(super) fn propose(config: &Config, previous: &Round, current: &Round) -> Option<Vec<u64>> {
    let entry = |id: u64| match current.get(&id) {
        Some(response) if agrees(config, id, response) && previous.get(&id) == Some(response) => {
            Some(if response.spare { 0 } else { response.token })
        }
        Some(_) | None => None,
    };
    initial_members(config).into_keys().map(entry).collect()
}

/// Returns true if `record` gives this member's initial ID to the directory with `token`.
pub(super) fn names(config: &Config, record: &[u64], token: u64) -> bool {
    let members = initial_members(config);
    config.initial_cluster.contains_key(&config.name)
        && members.len() == record.len()
        && members.into_keys().zip(record).any(|entry| entry == (config.member_id(), &token))
}

/// Returns the first voters of the cluster that `record` bootstraps.
pub(super) fn voters(config: &Config, record: &[u64]) -> BTreeMap<u64, MemberInfo> {
    initial_members(config).into_iter().zip(record).filter(|(_, token)| **token != 0).map(|(voter, _)| voter).collect()
}

/// Returns the ID of the cluster that `record` bootstraps.
pub(super) fn cluster_id(config: &Config, record: &[u64]) -> u64 {
    ids::cluster_id(&voters(config, record).into_keys().collect::<Vec<_>>())
}

/// Returns true if the cluster of `response` was bootstrapped by this member's initial members. A
/// smaller cluster that reuses an address and the token has the ID that a prefix of them would get.
pub(super) fn has_bootstrapped(config: &Config, response: &ProbeResponse) -> bool {
    response.founders.len() == initial_members(config).len()
        && cluster_id(config, &response.founders) == response.cluster_id
}

#[cfg(test)]
mod tests {
    use super::*;
    use kelson_base::config::Url;

    /// Three members that agree, each with its ID as its token, and the ID of a member other than
    /// the local one.
    fn agreed() -> (Config, Round, u64) {
        let member = |n: u16| (format!("m{n}"), Url::parse_list(&format!("http://127.0.0.1:{n}")).unwrap());
        let config = Config { name: "m1".into(), initial_cluster: (1..=3).map(member).collect(), ..Config::default() };
        let cluster_id = config.cluster_id();
        let response = |id| {
            (id, ProbeResponse { token: id, member_id: id, cluster_id, is_empty: true, ..ProbeResponse::default() })
        };
        let round: Round = initial_members(&config).into_keys().map(response).collect();
        let other = *round.keys().find(|id| **id != config.member_id()).unwrap();
        (config, round, other)
    }

    #[test]
    fn bootstrap_needs_the_same_agreement_from_every_member_twice() {
        let (config, round, other) = agreed();
        assert_eq!(cluster_id(&config, &propose(&config, &round, &round).unwrap()), config.cluster_id());
        let with = |change: fn(&mut ProbeResponse)| {
            let mut changed = round.clone();
            change(changed.get_mut(&other).unwrap());
            changed
        };
        assert_eq!(propose(&config, &round, &with(|response| response.token = 1)), None, "wiped between the rounds");
        let mut unreachable = round.clone();
        unreachable.remove(&other);
        for bad in [unreachable, with(|r| r.is_empty = false), with(|r| r.cluster_id = 0), with(|r| r.member_id = 1)] {
            for (previous, current) in [(&bad, &bad), (&bad, &round), (&round, &bad)] {
                assert_eq!(propose(&config, previous, current), None, "{bad:?}");
            }
        }
    }

    #[test]
    fn smaller_cluster_at_an_initial_address_is_another_cluster() {
        let (config, ..) = agreed();
        let is_own = |founders: &[u64]| {
            let (cluster_id, founders) = (cluster_id(&config, founders), founders.to_vec());
            has_bootstrapped(&config, &ProbeResponse { cluster_id, founders, ..ProbeResponse::default() })
        };
        assert_eq!([&[7, 8, 9][..], &[7, 8, 0], &[7], &[7, 8]].map(is_own), [true, true, false, false]);
    }

    #[test]
    fn record_names_only_the_original_directory_and_no_spare() {
        let (config, mut round, other) = agreed();
        let record = propose(&config, &round, &round).unwrap();
        assert!(names(&config, &record, config.member_id()));
        assert!(!names(&config, &record, 1) && !names(&config, &record, other));
        round.get_mut(&config.member_id()).unwrap().spare = true;
        let record = propose(&config, &round, &round).unwrap();
        assert!(!names(&config, &record, config.member_id()));
        assert_eq!(voters(&config, &record).len(), 2);
    }
}
