//! Raises and clears the alarm for an exhausted storage quota, which clients see as NOSPACE. While
//! it is raised, every member admits only [upkeep](super::upkeep).

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use kelson_base::config::go_parse::byte_size;
use kelson_base::proto::etcdserverpb as pb;
use kelson_store::state::{Command, Fill, QUOTA_ALARM};
use pb::alarm_request::AlarmAction;
use tokio::sync::Mutex;

use crate::raft::Node;

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The alarm outlasts its cause by this long. Scripts for etcd, and its tests, compact and then
/// expect to disarm it.
const CLEAR_DELAY: Duration = Duration::from_secs(5);
/// Equals no `Fill::freed_mark` in practice. An alarm from before a restart is therefore cleared as
/// soon as there is room, which a larger quota may have made.
const UNKNOWN_MARK: u64 = u64::MAX;

/// One member's part in the alarm.
pub(crate) struct QuotaAlarm {
    node: Arc<Node>,
    quota_bytes: u64,
    /// `Fill::freed_mark` when this member last found the store full.
    raised_at_mark: AtomicU64,
    /// Held while raising, so that a burst of rejected writes proposes the alarm only once.
    raising: Mutex<()>,
}

impl QuotaAlarm {
    pub(super) fn new(node: Arc<Node>, quota_bytes: u64) -> Self {
        Self { node, quota_bytes, raised_at_mark: AtomicU64::new(UNKNOWN_MARK), raising: Mutex::default() }
    }

    /// Raises an alarm of the stored type `alarm`, because of the state `fill`.
    pub(super) async fn raise(&self, alarm: i32, fill: Fill) {
        let Ok(_raising) = self.raising.try_lock() else { return };
        if self.node.store().stored_alarms().iter().any(|raised| raised.alarm == alarm) {
            return;
        }
        self.raised_at_mark.store(fill.freed_mark, Relaxed);
        tracing::warn!(
            "quota-size-bytes" = self.quota_bytes,
            "quota-size" = byte_size(self.quota_bytes),
            used_bytes = fill.used_bytes,
            "message exceeded backend quota; raising alarm"
        );
        self.propose(AlarmAction::Activate, self.node.status().member_id, alarm).await;
    }

    /// Raises the alarm when writes that were admitted, here or elsewhere, exceed this voter's quota.
    /// Clears it once a compaction has made room.
    pub(crate) async fn run(&self) -> ! {
        let (node, store) = (&self.node, self.node.store());
        let (mut put_bytes, mut mark_without_alarm) = (store.sizes().put_bytes, UNKNOWN_MARK);
        let mut outdated_since = None;
        loop {
            tokio::time::sleep(node.meter().clock.until_next(POLL_INTERVAL)).await;
            let (fill, own_id) = (store.fill(), node.status().member_id);
            let has_grown = std::mem::replace(&mut put_bytes, store.sizes().put_bytes) < put_bytes;
            let has_room = fill.used_bytes < self.quota_bytes;
            if !fill.has_quota_alarm {
                (mark_without_alarm, outdated_since) = (fill.freed_mark, None);
                if !has_room && has_grown && node.voters().contains(&own_id) {
                    self.raise(QUOTA_ALARM, fill).await;
                }
                continue;
            }
            // The leader also clears the alarms of the others, which may be down.
            let is_outdated = |alarm: &pb::AlarmMember| match alarm.member_id == own_id {
                true => fill.freed_mark != self.raised_at_mark.load(Relaxed),
                false => fill.freed_mark != mark_without_alarm && node.is_leader(),
            };
            let mut alarms = store.stored_alarms();
            alarms.retain(|alarm| has_room && alarm.alarm == QUOTA_ALARM && is_outdated(alarm));
            let now = node.meter().clock.now();
            outdated_since = outdated_since.or(Some(now)).filter(|_| !alarms.is_empty());
            if outdated_since.is_none_or(|since| now < since + CLEAR_DELAY) {
                continue;
            }
            let mut is_cleared = true;
            for alarm in alarms {
                is_cleared &= self.propose(AlarmAction::Deactivate, alarm.member_id, alarm.alarm).await;
            }
            if is_cleared {
                tracing::info!(used_bytes = fill.used_bytes, "the store is below its quota; cleared alarm NOSPACE");
                (mark_without_alarm, outdated_since) = (fill.freed_mark, None);
            }
        }
    }

    /// Returns false on failure. The next rejected write or the next poll tries again.
    async fn propose(&self, action: AlarmAction, member_id: u64, alarm: i32) -> bool {
        let request = pb::AlarmRequest { action: action.into(), member_id, alarm };
        let result = self.node.propose(Command::Alarm(request)).await;
        result.inspect_err(|error| tracing::warn!(%error, "cannot update alarm NOSPACE; will retry")).is_ok()
    }
}
