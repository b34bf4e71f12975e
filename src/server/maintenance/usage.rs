//! The usage of a running member by key and prefix. It adds rates, watchers and Kubernetes' managers
//! to the store's [`View::usage`](kelson_store::state::View::usage), for the debug routes and the
//! metrics.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine};
use kelson_base::escape;
use kelson_base::proto::prefix_end;
use kelson_base::proto::quota::QuotaStatus;
use kelson_store::state::auth::RangeSet;
use kelson_store::state::usage::{Grouping, Name, Query, Usage};
use kelson_store::state::{Space, Store};
use parking_lot::Mutex;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::raft::Node;
use crate::readable::metadata::Metadata;

/// The route that serves a [`Report`].
pub const PATH: &str = "/debug/usage";
/// The most rows of a report.
pub const ROWS_MAX: usize = 1000;

const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
/// Rates cover the time since the oldest of this many samples.
const SAMPLES_MAX: usize = 5;
/// Bounds the time that a report with a fixed depth takes.
const VISITS_MAX: usize = 4096;
/// The most readable ranges that a report lists.
const RANGES_MAX: usize = 100;
/// Longer names of managers are cut. The API server allows no more.
const MANAGER_BYTES_MAX: usize = 128;

/// The body of [`PATH`].
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub struct Report {
    /// The revision that is reported.
    pub revision: i64,
    /// The member's `--quota-backend-bytes`.
    pub quota_bytes: Option<u64>,
    /// The sum of the rows and of `other`.
    pub total: Figures,
    /// Largest first. A prefix excludes the rows under it.
    pub rows: Vec<Row>,
    /// What no row shows.
    pub other: Figures,
    /// The first ranges that the user may read, or `None` if they may read all keys.
    pub readable: Option<Vec<Range>>,
    /// The prefix quotas that the user may see.
    pub quotas: Vec<Quota>,
}

/// The space and the current writes of a set of keys.
#[derive(Clone, Copy, Debug, Default, Deserialize, Serialize)]
pub struct Figures {
    /// The number of live keys.
    pub keys: u64,
    /// The size of their newest records.
    pub live_bytes: u64,
    /// The size of the records that a compaction would free.
    pub history_bytes: u64,
    /// Puts and deletions per second.
    pub writes_per_second: f64,
    /// The size of their records per second.
    pub written_bytes_per_second: f64,
}

/// One key or prefix of a [`Report`].
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub struct Row {
    /// The key or the prefix.
    pub key: Key,
    /// True if the row covers the keys that start with `key`.
    pub is_prefix: bool,
    /// The Kubernetes field manager that wrote last, if the value can be read.
    pub manager: Option<String>,
    /// The watches on this member that cover any of these keys.
    pub watchers: u64,
    /// The row's usage.
    #[serde(flatten)]
    pub figures: Figures,
}

/// A range of keys, as in a request.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct Range {
    key: Key,
    range_end: Key,
}

/// The quota of a prefix, and its use.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct Quota {
    /// The prefix.
    pub key: Key,
    /// The limit on the sum of the other two sizes.
    pub quota_bytes: u64,
    /// See [`Figures::live_bytes`].
    pub live_bytes: u64,
    /// See [`Figures::history_bytes`].
    pub history_bytes: u64,
}

/// The bytes of a key, which JSON has in base64.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Key(pub Vec<u8>);

impl Serialize for Key {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&BASE64_STANDARD.encode(&self.0))
    }
}

impl<'de> Deserialize<'de> for Key {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        BASE64_STANDARD.decode(String::deserialize(deserializer)?).map(Self).map_err(serde::de::Error::custom)
    }
}

impl Figures {
    /// Returns the bytes that count against a quota.
    pub fn bytes(&self) -> u64 {
        self.live_bytes + self.history_bytes
    }
}

impl Row {
    /// Returns the name for a terminal. A prefix ends with an asterisk.
    pub fn name(&self) -> String {
        escape::text(&self.key.0) + if self.is_prefix { "*" } else { "" }
    }
}

impl From<QuotaStatus> for Quota {
    fn from(QuotaStatus { prefix, quota_bytes, live_bytes, history_bytes }: QuotaStatus) -> Self {
        Self { key: Key(prefix.into()), quota_bytes, live_bytes, history_bytes }
    }
}

/// The usage of a prefix of two segments, as the metrics and `/debug/prefixes` show it.
pub(crate) struct PrefixUsage {
    /// The prefix without its final slash. It is empty for all other keys.
    pub name: Vec<u8>,
    pub space: Space,
    /// The number of puts and deletions so far.
    pub writes: u64,
    pub watchers: u64,
}

/// Computes the reports of one member. They block, so do not call them on a runtime's thread.
pub(crate) struct UsageMeter {
    node: Arc<Node>,
    /// The time and the revision of the last samples, oldest first.
    samples: Mutex<VecDeque<(Duration, i64)>>,
    /// The last revision whose writes are counted, and the counts by prefix.
    writes: Mutex<(i64, BTreeMap<Vec<u8>, u64>)>,
}

impl UsageMeter {
    pub(crate) fn new(node: Arc<Node>) -> Self {
        let (now, revision) = (node.meter().clock.now(), node.store().revision());
        Self { node, samples: Mutex::new([(now, revision)].into()), writes: Mutex::new((revision, BTreeMap::new())) }
    }

    /// Samples the revision, from which the rates follow.
    pub(crate) async fn run(&self) -> ! {
        let clock = &self.node.meter().clock;
        loop {
            tokio::time::sleep(clock.until_next(SAMPLE_INTERVAL)).await;
            let mut samples = self.samples.lock();
            samples.push_back((clock.now(), self.node.store().revision()));
            if samples.len() > SAMPLES_MAX {
                samples.pop_front();
            }
        }
    }

    /// Reports the keys with `prefix` that are `readable`.
    pub(crate) fn report(
        &self,
        prefix: &[u8],
        grouping: Grouping,
        rows_max: usize,
        readable: Option<&RangeSet>,
    ) -> Report {
        let (sampled_at, sampled_revision) = self.samples.lock()[0];
        let view = self.node.store().view();
        // A compaction has removed some of the writes before it, so the rates cover only the rest.
        let after_revision = sampled_revision.max(view.compact_revision());
        let share =
            (view.revision() - after_revision).max(1) as f64 / (view.revision() - sampled_revision).max(1) as f64;
        let seconds = self.node.meter().since(sampled_at).max(SAMPLE_INTERVAL).as_secs_f64() * share;
        let figures = |Usage { space: Space { keys, live_bytes, history_bytes }, writes, written_bytes }| Figures {
            keys,
            live_bytes,
            history_bytes,
            writes_per_second: writes as f64 / seconds,
            written_bytes_per_second: written_bytes as f64 / seconds,
        };
        let query = Query { prefix, readable, grouping, after_revision, rows_max, visits_max: VISITS_MAX };
        let breakdown = view.usage(&query);
        let row = |(name, usage): (&Name, &Usage)| {
            let record = view.last_record(&query, &breakdown, name);
            let mut manager = record.and_then(|record| Metadata::of(record.value())?.last_manager());
            manager.iter_mut().for_each(|manager| escape::truncate(manager, MANAGER_BYTES_MAX));
            Row {
                key: Key(name.bytes.clone()),
                is_prefix: !name.is_key,
                manager,
                watchers: 0,
                figures: figures(*usage),
            }
        };
        let mut rows: Vec<_> = breakdown.rows.iter().map(row).collect();
        self.count_watchers(&mut rows, readable);
        rows.sort_by_key(|row| std::cmp::Reverse(row.figures.bytes()));
        let ranges = |readable: &RangeSet| {
            let spans = readable.spans().iter().take(RANGES_MAX);
            let end = |end: Option<&[u8]>| Key(end.unwrap_or(b"\0").to_vec());
            spans.map(|(key, until)| Range { key: Key(key.to_vec()), range_end: end(until.as_deref()) }).collect()
        };
        Report {
            revision: view.revision(),
            quota_bytes: self.node.quota_bytes(),
            total: figures(breakdown.total),
            rows,
            other: figures(breakdown.other),
            readable: readable.map(ranges),
            quotas: readable_quotas(self.node.store(), readable).into_iter().map(Quota::from).collect(),
        }
    }

    /// Returns the usage by the first two segments, largest first. The writes are counted here, so
    /// those that were compacted since the last call are missed.
    pub(crate) fn prefixes(&self) -> Vec<PrefixUsage> {
        let mut writes = self.writes.lock();
        let (view, grouping) = (self.node.store().view(), Grouping::Directories(2));
        let after_revision = std::mem::replace(&mut writes.0, view.revision());
        let query = Query {
            prefix: b"",
            readable: None,
            grouping,
            after_revision,
            rows_max: usize::MAX,
            visits_max: VISITS_MAX,
        };
        let breakdown = view.usage(&query);
        let mut watchers = BTreeMap::<_, u64>::new();
        let count = |(start, _): (&[u8], &[u8]), streams| {
            *watchers.entry(breakdown.row_of(start)).or_default() += streams as u64
        };
        self.node.hub().for_each_range(count);
        let rows = breakdown.rows.iter().map(|(name, usage)| (Some(name), usage)).chain([(None, &breakdown.other)]);
        let mut prefixes = Vec::from_iter(rows.map(|(row, usage)| {
            let name = row.map_or(&[][..], |row| &row.bytes[..row.bytes.len() - 1]).to_vec();
            let writes = writes.1.get(&name).unwrap_or(&0) + usage.writes;
            PrefixUsage { name, space: usage.space, writes, watchers: watchers.get(&row).copied().unwrap_or(0) }
        }));
        prefixes.retain(|prefix| prefix.space.bytes() + prefix.writes + prefix.watchers > 0);
        writes.1 = prefixes.iter().map(|prefix| (prefix.name.clone(), prefix.writes)).collect();
        prefixes.sort_by_key(|prefix| std::cmp::Reverse(prefix.space.bytes()));
        prefixes
    }

    /// Adds each watched range that starts at a `readable` key to the rows that it overlaps.
    fn count_watchers(&self, rows: &mut [Row], readable: Option<&RangeSet>) {
        self.node.hub().for_each_range(|(start, end), watchers| {
            if readable.is_some_and(|readable| !readable.covers(start, &[])) {
                return;
            }
            for Row { key: Key(key), is_prefix, watchers: count, .. } in &mut *rows {
                let starts_inside = if *is_prefix { start.starts_with(key) } else { start == *key };
                if starts_inside || *start < **key && (end == b"\0" || **key < *end) {
                    *count += watchers as u64;
                }
            }
        });
    }
}

/// Returns true if all keys with `prefix` are `readable`.
pub(crate) fn may_read_prefix(readable: Option<&RangeSet>, prefix: &[u8]) -> bool {
    // No key is empty.
    let start = if prefix.is_empty() { b"\0" } else { prefix };
    readable.is_none_or(|readable| readable.covers(start, prefix_end(prefix).as_deref().unwrap_or(b"\0")))
}

/// Returns the quotas of the prefixes that are `readable` in full.
pub(crate) fn readable_quotas(store: &Store, readable: Option<&RangeSet>) -> Vec<QuotaStatus> {
    let mut quotas = store.prefix_quotas();
    quotas.retain(|quota| may_read_prefix(readable, &quota.prefix));
    quotas
}
