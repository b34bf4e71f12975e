//! Checks the stored Raft forms against bytes from the WAL and the manifest of release 59016ed,
//! which openraft 0.10.0-alpha.37 serialized.

use std::collections::BTreeMap;
use std::fmt::Debug;

use crate::persist::applied_state::AppliedState;
use crate::persist::raft_format::{Stored, decode, encode};
use crate::persist::raft_types::{MemberInfo, Membership, Vote, log_id};

const FIRST: u64 = 13_195_394_291_058_371_180;
const SECOND: u64 = 13_844_148_478_551_369_293;

const JOINT_MEMBERSHIP: &str = concat!(
    r#"{"configs":[[13195394291058371180],[13195394291058371180,13844148478551369293]],"#,
    r#""nodes":{"13195394291058371180":{"peer_urls":["http://127.0.0.1:2380"]},"#,
    r#""13844148478551369293":{"peer_urls":["http://127.0.0.1:2382"],"becomes_voter":true}}}"#,
);
const APPLIED_STATE: &str = concat!(
    r#"{"log_id":{"leader_id":1,"index":7},"membership":{"log_id":{"leader_id":1,"index":7},"#,
    r#""membership":{"configs":[[13195394291058371180,13844148478551369293]],"#,
    r#""nodes":{"13195394291058371180":{"peer_urls":["http://127.0.0.1:2380"]},"#,
    r#""13844148478551369293":{"peer_urls":["http://127.0.0.1:2382"],"becomes_voter":true}}}},"removed":[],"#,
    r#""batches":{"1482169445791681859":{"sequence":1,"index":3},"1482169445791681860":{"sequence":1,"#,
    r#""index":2},"2683875037327014394":{"sequence":1,"index":5}}}"#,
);

fn assert_form<T: Stored + PartialEq + Debug>(value: &T, recorded: &str) {
    assert_eq!(encode(value), recorded);
    assert_eq!(&decode::<T>(recorded.as_bytes()).unwrap(), value);
}

#[test]
fn log_ids_and_votes_keep_their_bytes() {
    assert_form(&log_id(1, 7), r#"{"leader_id":1,"index":7}"#);
    assert_form(&Vote::new(1, FIRST), r#"{"leader_id":{"term":1,"voted_for":13195394291058371180},"committed":false}"#);
    assert_form(
        &Vote::new_committed(1, FIRST),
        r#"{"leader_id":{"term":1,"voted_for":13195394291058371180},"committed":true}"#,
    );
}

#[test]
fn membership_keeps_its_bytes() {
    let info = |port, becomes_voter| MemberInfo { peer_urls: vec![format!("http://127.0.0.1:{port}")], becomes_voter };
    let nodes = BTreeMap::from([(FIRST, info(2380, false)), (SECOND, info(2382, true))]);
    assert_form(&Membership::new(vec![[FIRST].into(), [FIRST, SECOND].into()], nodes).unwrap(), JOINT_MEMBERSHIP);
}

#[test]
fn applied_state_keeps_its_bytes() {
    let state = AppliedState::decode(APPLIED_STATE.as_bytes()).unwrap();
    assert_eq!(state.log_id, Some(log_id(1, 7)));
    assert!(state.membership.voter_ids().eq([FIRST, SECOND]));
    assert_eq!(state.encode(), APPLIED_STATE.as_bytes());
}

#[test]
fn incomplete_values_are_rejected() {
    assert!(decode::<Membership>(br#"{"configs":[[1]],"nodes":{}}"#).is_err(), "a voter that is no member");
    assert!(decode::<Vote>(br#"{"leader_id":{"term":1,"voted_for":null},"committed":false}"#).is_err());
}
