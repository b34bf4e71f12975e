//! Plans the watchers of a run: their start revisions, their options, and how often they reconnect.

use super::{Kind, kubernetes, watched};
use crate::history::op::prefix_end;
use crate::history::stream::Watch;
use crate::rng::Rng;

/// Default reconnect interval, in milliseconds, of a reader that starts at a compacted revision.
const DROPPED_MS: u64 = 700;
/// The readers whose start revision stays in the future through all faults. Consecutive readers use
/// different members.
const WAITING: std::ops::Range<usize> = 24..27;
/// More revisions than any run writes.
const FAR_AHEAD: i64 = 1_000_000_000;
/// The reader with congested streams. It watches all keys from a compacted revision.
const CONGESTED: usize = 16;

/// The start revision of a reader's first stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum From {
    /// At the next change.
    Now,
    /// This many revisions before the current one.
    Past(i64),
    /// This many revisions after the current one.
    Future(i64),
    /// At the run's first revision, which any compaction removes.
    Compacted,
    /// After a list, like a Kubernetes reflector.
    List,
}

/// A watcher that resumes each stream where the previous one ended.
#[derive(Clone, Debug)]
pub struct Reader {
    /// The watch request. Its start revision is set when a stream opens.
    pub watch: Watch,
    /// The initial start revision.
    pub from: From,
    /// Milliseconds after which the reader drops its stream and resumes. 0 means never.
    pub drop_after_ms: u64,
    /// Milliseconds between progress requests. 0 means only at the end of the run.
    pub progress_interval_ms: u64,
    /// Milliseconds to sleep between messages, to model a slow consumer.
    pub slow_ms: u64,
    /// True to create each watch on a stream that is full of other watches' unread events.
    pub is_congested: bool,
}

/// Generates the readers of a workload.
pub fn readers(kind: Kind, rng: &mut Rng, count: usize) -> Vec<Reader> {
    match kind {
        Kind::Watch => (0..count).map(|n| any(n, rng)).collect(),
        Kind::Kubernetes => (0..count.min(12)).map(|n| reflector(n, rng)).collect(),
        _ => Vec::new(),
    }
}

fn any(n: usize, rng: &mut Rng) -> Reader {
    let group = *rng.pick(&watched::GROUPS);
    let prefix = format!("{}{group}/", watched::PREFIX);
    let (key, end) = match n % 4 {
        0 => (watched::PREFIX.to_owned(), Some(prefix_end(watched::PREFIX))),
        1 => (prefix.clone(), Some(prefix_end(&prefix))),
        2 => (format!("{prefix}03"), Some(format!("{prefix}09"))),
        _ => (format!("{prefix}{:02}", rng.below(4)), None),
    };
    let watch = Watch {
        key,
        end,
        start_revision: 0,
        prev_kv: rng.chance(0.5),
        fragment: rng.chance(0.5),
        progress_notify: rng.chance(0.3),
        no_put: n % 10 == 8,
        no_delete: n % 10 == 9,
    };
    let from = match n % 6 {
        _ if WAITING.contains(&n) => From::Future(FAR_AHEAD),
        0 => From::Now,
        1 | 2 => From::Past(rng.between(0, 50) as i64),
        3 => From::Future(rng.between(2, 60) as i64),
        4 => From::Compacted,
        _ => From::Past(0),
    };
    let dropped_ms = if rng.chance(0.5) { rng.between(300, 3000) } else { 0 };
    Reader {
        watch,
        from,
        drop_after_ms: match from {
            From::Compacted if dropped_ms == 0 => DROPPED_MS,
            From::Future(FAR_AHEAD) => 0,
            _ => dropped_ms,
        },
        progress_interval_ms: if rng.chance(0.6) { rng.between(50, 500) } else { 0 },
        slow_ms: if n % 9 == 5 { rng.between(5, 40) } else { 0 },
        is_congested: n == CONGESTED,
    }
}

fn reflector(n: usize, rng: &mut Rng) -> Reader {
    let prefix = match n % 3 {
        0 => kubernetes::PREFIX.to_owned(),
        which => format!("{}ns-{which}/", kubernetes::PREFIX),
    };
    let watch =
        Watch { end: Some(prefix_end(&prefix)), key: prefix, prev_kv: true, progress_notify: true, ..Watch::default() };
    let drop_after_ms = if rng.chance(0.6) { rng.between(200, 4000) } else { 0 };
    Reader {
        watch,
        from: From::List,
        drop_after_ms,
        progress_interval_ms: 100,
        slow_ms: if n % 5 == 4 { 30 } else { 0 },
        is_congested: false,
    }
}
