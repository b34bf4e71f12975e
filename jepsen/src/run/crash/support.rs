//! Adapts the `mix` rounds of a crash test to a server that lacks parts of etcd's API.

use super::Run;
use crate::api::{BUILT_IN_KEYS, NO_VERSIONS, is_new_store};
use crate::check::durability::Ledger;
use crate::check::support::lack;
use crate::check::{Kind, Violation};
use crate::client::Client;
use crate::history::op::Op;
use crate::history::{Action, InvalidKind, Kv, Operation, Outcome};
use crate::report::coverage::Gaps;

impl Run {
    /// Inspects the new server before any load.
    pub(super) async fn survey(&mut self, client: &Client) -> anyhow::Result<()> {
        let head = client.head().await?;
        let kvs = client.all_keys_at(head).await?;
        if is_new_store(kvs.len(), head) && kvs.iter().all(|kv| BUILT_IN_KEYS.contains(&kv.key.as_str())) {
            self.ledger = Ledger::starting_with(&kvs, head);
        }
        if let Some(error) = client.lack_of_leases().await {
            self.has_leases = false;
            self.note_lack(format!("leases: {error}"));
        }
        if client.hash_at(0).await.is_ok_and(|hash| hash.is_none()) {
            self.note_lack("Maintenance/HashKV".into());
        }
        Ok(())
    }

    /// Decides from the first keys whether the server counts versions.
    pub(super) fn note_versions(&mut self, kvs: &[Kv]) {
        if !self.is_kelson
            && !kvs.is_empty()
            && kvs.iter().chain(self.ledger.state().values()).all(|kv| kv.version == 0)
        {
            self.ledger.lacks_versions = true;
            self.note_lack(NO_VERSIONS.into());
        }
    }

    pub(super) fn note_rejections(&mut self, epoch: &[Operation]) {
        let rejected = epoch.iter().filter(|operation| matches!(operation.outcome, Outcome::Refused(_)));
        rejected.filter_map(|operation| lack(&Op::from(operation))).for_each(|lack| self.note_lack(lack));
    }

    fn note_lack(&mut self, lack: String) {
        let gaps = self.gaps.get_or_insert_with(|| Gaps::of_requests(std::iter::empty(), None));
        if gaps.lacks.insert(lack.clone()) && self.is_kelson {
            self.violations.push(Violation::new(Kind::ModelMismatch, format!("kelson must support {lack}")));
        }
    }
}

pub fn needs_leases(action: &Action) -> bool {
    match action {
        Action::Grant { .. } | Action::Revoke { .. } => true,
        Action::Put { lease, .. } => *lease != 0,
        Action::Doomed { how, .. } => *how != InvalidKind::DuplicateKey,
        _ => false,
    }
}
