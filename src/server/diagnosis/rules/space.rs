//! The rules on space: what fills the store or a prefix, when it will be full, and what frees it.

use std::collections::BTreeMap;
use std::time::Duration;

use kelson_base::config::go_parse::{byte_size, go_duration};
use kelson_base::escape;
use kelson_base::printable::{shell_quote, shorten};

use super::{Findings, MemberReport, USAGE_RATIO_MAX};
use crate::diagnosis::cluster::{Cluster, MemberStatus, Sample, is_etcd, quota_usage};
use crate::maintenance::usage::{Figures, Report, Row};

/// Twice the default disk reserve. With less free space, a NOSPACE alarm is attributed to the disk.
pub(super) const LOW_DISK_BYTES: u64 = 128 << 20;
/// A smaller database is not worth the pause that defragmentation causes.
const FRAGMENTED_BYTES_MIN: f64 = 100e6;
/// More uncompacted revisions than this suggest that compaction is not running.
const HISTORY_REVISIONS_MAX: f64 = 5e6;
/// A store that fills up sooner is reported. Kubernetes keeps up to ten minutes of history.
const FULL_SOON_SECONDS: f64 = 30.0 * 60.0;
/// Longer keys are shortened.
const KEY_CHARS_MAX: usize = 300;
/// The most prefix quotas that are reported.
const QUOTAS_MAX: usize = 10;

const COMPACT: &str = "History takes the space, and only a compaction frees it. Slow the writer down. Kubernetes \
    compacts within ten minutes; otherwise run kelson ctl compaction REVISION, or set --auto-compaction-retention";
const DELETE: &str = "Live keys take the space. Delete those that are not needed, and compact";
const FIND_CAUSE: &str = "Compact the history first: kelson ctl compaction REVISION";

/// Returns true if a compaction alone would make a full store comfortable.
fn is_history_the_cause(live_bytes: u64, history_bytes: u64) -> bool {
    !is_nearly_full(live_bytes, live_bytes + history_bytes)
}

/// Returns the way to free space that is divided in this way.
fn remedy(live_bytes: u64, history_bytes: u64) -> &'static str {
    if is_history_the_cause(live_bytes, history_bytes) { COMPACT } else { DELETE }
}

/// Returns the way to free a member's space. etcd does not report how much of it is history.
fn member_remedy(sample: &Sample) -> &'static str {
    let live_bytes = sample.try_metric("etcd_mvcc_db_logical_size_in_bytes").filter(|_| sample.is_kelson());
    live_bytes.map_or(FIND_CAUSE, |live| remedy(live as u64, (sample.status.db_size_in_use as f64 - live) as u64))
}

/// Returns the advice for a NOSPACE alarm. etcd raises it only for the quota; kelson also raises it
/// for low disk space or memory.
pub(super) fn nospace_advice(alarmed: Option<&MemberStatus>, reports: &BTreeMap<String, MemberReport>) -> String {
    let Some((alarmed, sample)) = alarmed.and_then(|alarmed| Some((alarmed, alarmed.sample.as_ref().ok()?))) else {
        return "Writes that add data are rejected. The member is not responding, so it cannot clear its alarm. Run: \
                kelson ctl alarm disarm. The alarm returns if space is still short"
            .to_owned();
    };
    let (used, quota) = quota_usage(sample);
    let disks = reports.get(&alarmed.endpoint).and_then(|member| member.report["disks"].as_array());
    let is_disk_full =
        disks.into_iter().flatten().any(|disk| disk["free_bytes"].as_u64().is_some_and(|free| free < LOW_DISK_BYTES));
    let (cause, end) = if is_etcd(sample) {
        ("because the quota is exhausted", "Then run kelson ctl defrag and kelson ctl alarm disarm")
    } else if is_disk_full {
        ("because the member's disk is nearly full", "Or add disk space. The alarm then clears by itself")
    } else if quota > 0.0 && used >= quota * USAGE_RATIO_MAX {
        ("because the quota is exhausted", "Or raise --quota-backend-bytes. The alarm then clears by itself")
    } else {
        ("for a reason in the member's log", "An alarm that was raised by hand needs: kelson ctl alarm disarm")
    };
    format!("Writes that add data are rejected {cause}. {}. {end}", member_remedy(sample))
}

/// Reports a member's quota, unused file space and history.
pub(super) fn check_db_size(name: &str, sample: &Sample, findings: &mut Findings) {
    let status = &sample.status;
    let (used, quota) = quota_usage(sample);
    let is_fragmented =
        is_etcd(sample) && status.db_size as f64 > FRAGMENTED_BYTES_MIN && status.db_size_in_use < status.db_size / 2;
    let size = |bytes: f64| byte_size(bytes as u64);
    if quota > 0.0 && used >= quota * USAGE_RATIO_MAX {
        let advice = match is_fragmented {
            true => "Most of the database file is unused. Run kelson ctl defrag, one member at a time".to_owned(),
            false => format!(
                "Writes that add data are rejected once the quota is reached. {}. Or raise --quota-backend-bytes",
                member_remedy(sample)
            ),
        };
        findings.problem(format!("{name}: {} of the {} quota is used", size(used), size(quota)), advice);
    } else if is_fragmented {
        let (free, total) = (size((status.db_size - status.db_size_in_use) as f64), size(status.db_size as f64));
        findings.hint(
            format!("{name}: {free} of the {total} database file is unused"),
            "Reclaim the space: kelson ctl defrag",
        );
    }
    let revisions = sample.metric("etcd_debugging_mvcc_current_revision")
        - sample.metric("etcd_debugging_mvcc_compact_revision").max(0.0);
    if revisions > HISTORY_REVISIONS_MAX {
        findings.hint(
            format!("{name} keeps {revisions} revisions of history"),
            "Compact the history: set --auto-compaction-retention=1h, or run kelson ctl compaction REVISION",
        );
    }
}

/// Names the keys that fill the store, and the prefixes that are near their quotas.
pub(super) fn check_usage(cluster: &Cluster, reports: &BTreeMap<String, MemberReport>, findings: &mut Findings) {
    let usages = cluster.members.iter().filter_map(|entry| reports.get(&entry.endpoint)?.usage.as_ref());
    let Some(usage) = usages.max_by_key(|usage| usage.revision) else { return };
    // A user who may read only some keys cannot tell what fills the store.
    if usage.readable.is_none() {
        check_cause(usage, cluster.alarms().iter().any(|alarm| alarm.starts_with("NOSPACE")), findings);
    }
    for quota in usage
        .quotas
        .iter()
        .filter(|quota| is_nearly_full(quota.live_bytes + quota.history_bytes, quota.quota_bytes))
        .take(QUOTAS_MAX)
    {
        let prefix = escape::text(&quota.key.0);
        let [used, limit] = [quota.live_bytes + quota.history_bytes, quota.quota_bytes].map(byte_size);
        let (remedy, argument) = (remedy(quota.live_bytes, quota.history_bytes), shell_quote(&prefix));
        findings.problem(
            format!("the prefix {prefix} uses {used} of its {limit} quota"),
            format!(
                "{remedy}. Or raise the quota with kelson quota set. For the keys: kelson usage --prefix {argument}"
            ),
        );
    }
}

fn is_nearly_full(used_bytes: u64, quota_bytes: u64) -> bool {
    used_bytes as f64 >= quota_bytes as f64 * USAGE_RATIO_MAX
}

fn check_cause(usage: &Report, has_alarm: bool, findings: &mut Findings) {
    const DETAILS: &str = "For all causes: kelson usage";
    let (used, quota) = (usage.total.bytes(), usage.quota_bytes.unwrap_or(u64::MAX));
    let writer = |manager: Option<&String>| {
        manager.map(|manager| format!(", last written by {}", escape::name(manager))).unwrap_or_default()
    };
    let is_short = has_alarm || is_nearly_full(used, quota);
    let Figures { live_bytes, history_bytes, .. } = usage.total;
    let is_history = is_history_the_cause(live_bytes, history_bytes);
    let part = |figures: &Figures| if is_history { figures.history_bytes } else { figures.live_bytes };
    let largest = usage.rows.iter().max_by_key(|row| part(&row.figures));
    if let Some(row) = largest.filter(|row| is_short && part(&row.figures) > part(&usage.other)) {
        let [live, history, total] =
            [row.figures.live_bytes, row.figures.history_bytes, part(&usage.total)].map(byte_size);
        findings.problem(
            format!(
                "the largest part of the {total} of {} is {}: {live} live and {history} of history{}",
                if is_history { "history" } else { "live keys" },
                shorten(&row.name(), KEY_CHARS_MAX),
                writer(row.manager.as_ref())
            ),
            format!("{}. {DETAILS}", remedy(live_bytes, history_bytes)),
        );
    }
    let rate = usage.total.written_bytes_per_second;
    let seconds = quota.saturating_sub(used) as f64 / rate;
    let by_rate = |row: &&Row| row.figures.written_bytes_per_second as u64;
    if let Some(row) = usage.rows.iter().max_by_key(by_rate)
        && !has_alarm
        && rate > 0.0
        && (is_short || seconds < FULL_SOON_SECONDS)
    {
        let time = go_duration(Duration::from_secs(seconds as u64));
        findings.hint(
            format!("at {}/s, the store is full in {time} unless a compaction frees space", byte_size(rate as u64)),
            format!(
                "Most is written to {}{}. {DETAILS}",
                shorten(&row.name(), KEY_CHARS_MAX),
                writer(row.manager.as_ref())
            ),
        );
    }
}
