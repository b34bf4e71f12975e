//! The alarm with which `kelson migrate` freezes a cluster, so that it issues no further revision.
//!
//! A freeze is a CORRUPT alarm, because that is the only way to stop lease expiry through etcd's
//! API. Its member ID tells it from a report of real corruption:
//!
//! ```text
//! member_id := "kels" (high 32 bits)  owner:u32
//! ```

use kelson_base::proto::etcdserverpb as pb;

const PREFIX: u64 = u32::from_be_bytes(*b"kels") as u64;

/// Returns the alarm of a freeze. Freezes with different owners are lifted separately.
pub fn alarm(owner: u32) -> pb::AlarmMember {
    pb::AlarmMember { member_id: (PREFIX << 32) | u64::from(owner), alarm: pb::AlarmType::Corrupt.into() }
}

/// Returns the owner if `alarm` is a freeze.
pub fn owner(alarm: &pb::AlarmMember) -> Option<u32> {
    let is_freeze = alarm.alarm() == pb::AlarmType::Corrupt && alarm.member_id >> 32 == PREFIX;
    is_freeze.then_some(alarm.member_id as u32)
}
