//! Fuzz target for the metadata stored next to the records in manifests and snapshot files:
//! `AppliedState` and `Meta`.

use kelson_base::proto::{authpb, etcdserverpb as pb};
use kelson_store::persist::applied_state::{AppliedState, LastBatch};
use kelson_store::persist::raft_types::{MemberInfo, Membership, StoredMembership, log_id};
use kelson_store::state::meta::{AuthMeta, FORMAT_WITH_AUTH, LeaseMeta, Meta, UserMeta};
use kelson_store::state::{Command, Store};
use kelson_store::storage::data_file::DataFiles;
use test_support::random::Random;

use super::engine::{Target, Verdict};
use super::mutate;

/// Values of the first input byte, which selects the type to decode.
const APPLIED_STATE: u8 = 0;
const META: u8 = 1;

pub struct Metadata;

/// Returns an applied state with every field populated.
pub fn applied_state() -> AppliedState {
    let info = |port: u16| MemberInfo { peer_urls: vec![format!("http://10.0.0.1:{port}")], becomes_voter: port == 3 };
    let nodes = [(1, info(1)), (2, info(2)), (3, info(3))];
    let membership = Membership::new(vec![[1, 2].into()], std::collections::BTreeMap::from(nodes)).unwrap();
    AppliedState {
        log_id: Some(log_id(4, 77)),
        membership: StoredMembership::new(Some(log_id(2, 9)), membership),
        removed: [8, u64::MAX].into(),
        batches: [(5, LastBatch { sequence: 6, index: 70 })].into(),
    }
}

fn auth() -> AuthMeta {
    let permission = authpb::Permission { perm_type: 2, key: "k".into(), range_end: "l".into() };
    let user = authpb::User { name: "u".into(), password: "$2a$".into(), roles: vec!["r".into()], options: None };
    AuthMeta {
        enabled: false,
        revision: 9,
        logins_since: 3,
        users: vec![UserMeta { user: Some(user), since: 4 }],
        roles: vec![authpb::Role { name: "r".into(), key_permission: vec![permission] }],
    }
}

/// Returns store metadata with every field populated.
pub fn meta() -> Meta {
    let member = |id| pb::Member { id, name: format!("m{id}"), ..pb::Member::default() };
    Meta {
        format: FORMAT_WITH_AUTH,
        revision: 30,
        compact_revision: 12,
        leases: vec![
            LeaseMeta { id: 5, ttl: 60, remaining_ttl: 30 },
            LeaseMeta { id: i64::MAX, ttl: 1, remaining_ttl: 0 },
        ],
        alarms: vec![pb::AlarmMember { member_id: 1, alarm: pb::AlarmType::Nospace as i32 }],
        members: vec![member(1), member(2)],
        auth: Some(auth()),
        downgrade: Some("3.6.0".into()),
        is_replica: true,
        prefix_quotas: vec![kelson_base::proto::quota::PrefixQuota { prefix: "a/".into(), bytes: 1 << 20 }],
    }
}

impl Target for Metadata {
    const NAME: &'static str = "metadata";
    const ITERATIONS: u64 = 4_000;

    fn seeds(&mut self) -> Vec<Vec<u8>> {
        let old = br#"{"log_id":null,"membership":{"log_id":null,"membership":{"configs":[],"nodes":{}}}}"#;
        let as_meta = |meta: &Meta| [&[META], &meta.encode()[..]].concat();
        let empty = Meta { format: FORMAT_WITH_AUTH, ..Meta::default() };
        vec![
            [&[APPLIED_STATE], &applied_state().encode()[..]].concat(),
            [&[APPLIED_STATE], &old[..]].concat(),
            as_meta(&meta()),
            as_meta(&empty),
        ]
    }

    fn mutate(&mut self, input: &mut Vec<u8>, other: &[u8], random: &mut Random) {
        match input.split_first() {
            Some((&META, rest)) => {
                let mut rest = rest.to_vec();
                mutate::message(&mut rest, other.get(1..).unwrap_or_default(), random);
                *input = [&[META], &rest[..]].concat();
            }
            _ => mutate::bytes(input, other, random),
        }
    }

    fn run(&mut self, input: &[u8]) -> Verdict {
        match input.split_first() {
            Some((&META, bytes)) => read_meta(bytes),
            Some((_, bytes)) => read_applied_state(bytes),
            None => Verdict::Refused("nothing".into()),
        }
    }
}

fn read_applied_state(bytes: &[u8]) -> Verdict {
    let read = AppliedState::decode(bytes);
    if let Ok(applied_state) = &read {
        let again = AppliedState::decode(&applied_state.encode()).unwrap();
        assert_eq!(format!("{again:?}"), format!("{applied_state:?}"));
        let _voters: Vec<u64> = applied_state.membership.voter_ids().collect();
    }
    Verdict::of(read)
}

/// Checks that a store restored from the decoded metadata alone can apply commands.
fn read_meta(bytes: &[u8]) -> Verdict {
    let meta = match Meta::decode(bytes) {
        Ok(meta) => meta,
        Err(error) => return Verdict::Refused(error.to_string()),
    };
    let store = match Store::restore(meta, &DataFiles::in_memory(), std::iter::empty()) {
        Ok(store) => store,
        Err(error) => return Verdict::Refused(error.to_string()),
    };
    let put = pb::PutRequest { key: "k".into(), lease: 5, ..pb::PutRequest::default() };
    let (applied, _) = store.apply(&Command::Put(put));
    let _hash = store.hash_kv(0);
    let again = Meta::decode(&store.meta().encode()).unwrap();
    assert_eq!(again, store.meta());
    Verdict::Accepted(format!("{:?}", applied.response.err()))
}
