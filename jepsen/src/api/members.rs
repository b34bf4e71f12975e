//! Checks successive linearizable member lists. Nemeses change the membership concurrently, so the
//! checker cannot predict a list. It can only require that no list goes back in time.

use std::collections::BTreeSet;

use crate::decoded::{Value, differences};
use crate::proto::etcdserverpb as pb;

#[derive(Default)]
pub struct Members {
    last: Vec<pb::Member>,
    removed: BTreeSet<u64>,
}

impl Members {
    /// Fails if a removed member returns, a voter becomes a learner, or a started member's name or
    /// URL changes.
    pub fn observe(&mut self, list: &[pb::Member]) -> Result<(), String> {
        if let Some(member) = list.iter().find(|member| self.removed.contains(&member.id)) {
            return Err(format!(
                "members: got {}, which an earlier list showed as removed",
                Value::of_message("Member", member)
            ));
        }
        for old in std::mem::replace(&mut self.last, list.to_vec()) {
            let Some(new) = list.iter().find(|new| new.id == old.id) else {
                self.removed.insert(old.id);
                continue;
            };
            let is_published = !old.client_ur_ls.is_empty();
            let is_renamed = is_published && (&old.name, &old.client_ur_ls) != (&new.name, &new.client_ur_ls);
            let is_moved = is_published && old.peer_ur_ls != new.peer_ur_ls;
            if is_renamed || is_moved || new.is_learner && !old.is_learner {
                let fields = differences(&Value::of_message("Member", new), &Value::of_message("Member", &old));
                return Err(format!("members[{}].{} as in an earlier list", old.id, fields[0]));
            }
        }
        Ok(())
    }
}
