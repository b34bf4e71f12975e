//! Small replicated records about the cluster itself. Written by `guards::history` and `autopilot`.
//!
//! A record is stored among the published member attributes, under a key that is no member's ID.
//! Every release replicates those unchanged and lists only actual members, so a record needs no new
//! entry format, and a restore drops it. It has no name and no peer URLs, and JSON as its only
//! client URL.

use kelson_base::proto::etcdserverpb as pb;
use kelson_store::state::{Command, Store};
use serde::Serialize;
use serde::de::DeserializeOwned;

/// Returns the record under `key`, if there is one that this release can read.
pub(crate) fn read<T: DeserializeOwned>(store: &Store, key: u64) -> Option<T> {
    decode(&store.member(key)?)
}

/// Returns the command that stores `record` under `key`.
pub(crate) fn write<T: Serialize>(key: u64, record: &T) -> Command {
    let text = serde_json::to_string(record).expect("records serialize to JSON");
    Command::Publish(pb::Member { id: key, client_ur_ls: vec![text], ..pb::Member::default() })
}

/// Returns the record that `command` stores under `key`, if it does.
pub(crate) fn written_by<T: DeserializeOwned>(command: &Command, key: u64) -> Option<T> {
    match command.split_caller().1 {
        Command::Publish(member) if member.id == key => decode(member),
        _ => None,
    }
}

fn decode<T: DeserializeOwned>(member: &pb::Member) -> Option<T> {
    serde_json::from_str(member.client_ur_ls.first()?).ok()
}
