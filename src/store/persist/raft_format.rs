//! The JSON forms of votes, log IDs and memberships. The WAL, manifests, backups and replicated
//! membership entries hold these bytes, so they must never change. openraft is built without its
//! `serde` feature, so that none of its own forms can reach a disk or a peer.
//!
//! ```text
//! log ID             {"leader_id":TERM,"index":INDEX}
//! vote               {"leader_id":{"term":TERM,"voted_for":ID},"committed":BOOL}
//! membership         {"configs":[[ID,...],...],"nodes":{"ID":MemberInfo,...}}
//! stored membership  {"log_id":LOG_ID or null,"membership":MEMBERSHIP}
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::raft_types::{LogId, MemberInfo, Membership, StoredMembership, Vote, log_id};

/// A Raft value that has a stored form.
pub trait Stored: Sized {
    type Form: Serialize + DeserializeOwned;

    fn to_form(&self) -> Self::Form;

    /// Fails with `InvalidData` if `form` describes no valid value.
    fn from_form(form: Self::Form) -> io::Result<Self>;
}

/// Encodes a value in its stored form.
pub fn encode(value: &impl Stored) -> Bytes {
    serde_json::to_vec(&value.to_form()).expect("numbers and strings serialize to JSON").into()
}

/// Decodes the output of [`encode`]. Fails if it is malformed.
pub fn decode<T: Stored>(bytes: &[u8]) -> io::Result<T> {
    T::from_form(serde_json::from_slice(bytes)?)
}

impl<T: Stored> Stored for Option<T> {
    type Form = Option<T::Form>;

    fn to_form(&self) -> Self::Form {
        self.as_ref().map(T::to_form)
    }

    fn from_form(form: Self::Form) -> io::Result<Self> {
        form.map(T::from_form).transpose()
    }
}

#[derive(Serialize, Deserialize)]
pub struct LogIdForm {
    #[serde(rename = "leader_id")]
    term: u64,
    index: u64,
}

impl Stored for LogId {
    type Form = LogIdForm;

    fn to_form(&self) -> LogIdForm {
        LogIdForm { term: self.leader_id.term, index: self.index }
    }

    fn from_form(form: LogIdForm) -> io::Result<Self> {
        Ok(log_id(form.term, form.index))
    }
}

#[derive(Serialize, Deserialize)]
pub struct VoteForm {
    leader_id: LeaderIdForm,
    committed: bool,
}

#[derive(Serialize, Deserialize)]
struct LeaderIdForm {
    term: u64,
    voted_for: u64,
}

impl Stored for Vote {
    type Form = VoteForm;

    fn to_form(&self) -> VoteForm {
        let leader_id = LeaderIdForm { term: self.leader_id.term, voted_for: self.leader_id.voted_for };
        VoteForm { leader_id, committed: self.committed }
    }

    fn from_form(form: VoteForm) -> io::Result<Self> {
        let LeaderIdForm { term, voted_for } = form.leader_id;
        Ok(if form.committed { Self::new_committed(term, voted_for) } else { Self::new(term, voted_for) })
    }
}

#[derive(Serialize, Deserialize)]
pub struct MembershipForm {
    configs: Vec<BTreeSet<u64>>,
    nodes: BTreeMap<u64, MemberInfo>,
}

impl Stored for Membership {
    type Form = MembershipForm;

    fn to_form(&self) -> MembershipForm {
        let nodes = self.nodes().map(|(&id, info)| (id, info.clone())).collect();
        MembershipForm { configs: self.get_joint_config().clone(), nodes }
    }

    fn from_form(form: MembershipForm) -> io::Result<Self> {
        Self::new(form.configs, form.nodes).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
    }
}

#[derive(Serialize, Deserialize)]
pub struct StoredMembershipForm {
    log_id: Option<LogIdForm>,
    membership: MembershipForm,
}

impl Stored for StoredMembership {
    type Form = StoredMembershipForm;

    fn to_form(&self) -> StoredMembershipForm {
        StoredMembershipForm { log_id: self.log_id().to_form(), membership: self.membership().to_form() }
    }

    fn from_form(form: StoredMembershipForm) -> io::Result<Self> {
        Ok(Self::new(Stored::from_form(form.log_id)?, Membership::from_form(form.membership)?))
    }
}
