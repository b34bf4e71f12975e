//! [`Exit`]: records why this member must exit. The guards and the supervisor report to it.

use std::sync::Arc;

use kelson_base::member_scope;
use tokio::sync::watch as channel;

use super::replica::Replica;
use super::transport::REMOVED;

/// Owns the reason why this member must exit.
pub(super) struct Exit {
    replica: Arc<Replica>,
    /// The reason why this member must exit, once there is one.
    exit_reason: channel::Sender<Option<String>>,
}

impl Exit {
    pub(crate) fn new(replica: &Arc<Replica>) -> Self {
        Self { replica: replica.clone(), exit_reason: channel::Sender::new(None) }
    }

    /// Stops a failed member whose process keeps running: rejects commands, ends the watches,
    /// resolves [`Exit::failed`] and stops Raft.
    pub(crate) async fn halt(&self, reason: String) {
        self.replica.applier.close();
        self.replica.applier.hub.close(tonic::Status::unavailable("etcdserver: server stopped"));
        self.fail_with(reason);
        if let Err(error) = self.replica.raft.shutdown().await {
            tracing::warn!(%error, "raft did not shut down cleanly");
        }
    }

    /// Makes [`Exit::failed`] resolve with `reason`. Only the first reason is kept.
    pub(crate) fn fail_with(&self, reason: String) {
        // A recorded failure is the cause of any error that openraft reports afterwards.
        let reason = member_scope::failure().unwrap_or(reason);
        self.exit_reason.send_if_modified(|exit_reason| {
            let is_first = exit_reason.is_none();
            exit_reason.get_or_insert(reason);
            is_first
        });
    }

    /// Waits until this member must exit, and returns the reason: Raft or its storage has failed, a
    /// guard has tripped, or the cluster has removed the member.
    pub(crate) async fn failed(&self) -> String {
        let mut exit_reason = self.exit_reason.subscribe();
        match exit_reason.wait_for(Option::is_some).await.map(|reason| reason.clone()) {
            Ok(Some(reason)) => reason,
            Ok(None) | Err(_) => "raft has stopped".to_owned(),
        }
    }

    /// Returns true if [`Exit::failed`] resolved because this member was removed from the cluster.
    pub(crate) fn was_removed(&self) -> bool {
        self.exit_reason.borrow().as_deref() == Some(REMOVED)
    }
}
