//! What the process's memory is used for, as `/metrics` and `/debug/memory` show it.
//!
//! Whoever knows the parts says how much each takes; the kernel says how much there is, and the allocator how much of it is used.
//! What nobody knows of is shown, too: as `allocator` what is free between what is used, with the stacks of threads and the program's
//! own data, and as `other` whatever was forgotten.

use std::fs;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use prometheus::IntGaugeVec;
use serde_json::json;

use super::{Metrics, Registrar};
use crate::base::clock::Clock;

/// Looking takes a millisecond or so for a million keys, so that pages of metrics share what one has found.
const CACHE_TTL_MS: u64 = 60_000;

/// Says how much the process has allocated. It has one allocator, however many members.
static ALLOCATED: OnceLock<fn() -> usize> = OnceLock::new();

/// Says what each part takes, in bytes.
type MeasureFn = Box<dyn Fn() -> Vec<MemoryPart> + Send + Sync>;

/// A part of the memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemoryPart {
    /// What it is for, in a word.
    pub name: &'static str,
    /// About what it takes.
    pub bytes: u64,
}

/// The figures of memory.
pub(super) struct Memory {
    parts: IntGaugeVec,
    measure: OnceLock<(Clock, MeasureFn)>,
    /// Milliseconds of the clock; 0 is never.
    measured_at_ms: AtomicU64,
}

/// What the kernel says is in memory.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Rss {
    /// The process's own.
    anon_bytes: u64,
    /// The program, and records in files: the system takes it back when it needs it.
    file_bytes: u64,
}

/// Gives the function that says how much the process has allocated, in bytes. The first one stays; without one, what is free counts
/// as what was forgotten.
pub fn set_allocated(bytes: fn() -> usize) {
    ALLOCATED.get_or_init(|| bytes);
}

impl Memory {
    pub(super) fn new(registrar: &Registrar) -> Self {
        let help = "Resident memory by component; `files` is reclaimable by the kernel, and `allocator` is free memory \
             held by the allocator.";
        Self {
            parts: registrar.gauge_vec("kelson_memory_bytes", help, &["part"]),
            measure: OnceLock::new(),
            measured_at_ms: AtomicU64::new(0),
        }
    }

    /// Looks anew, if the last look is old enough.
    pub(super) fn refresh(&self) {
        let Some((clock, _)) = self.measure.get() else { return };
        let now = clock.now().as_millis() as u64 + 1;
        let measured_at_ms = self.measured_at_ms.load(Ordering::Relaxed);
        if measured_at_ms == 0 || now >= measured_at_ms + CACHE_TTL_MS {
            self.measured_at_ms.store(now, Ordering::Relaxed);
            self.collect();
        }
    }

    /// What the kernel says, and what the parts take; together that may be a little more, for some are estimates.
    fn collect(&self) -> (Rss, Vec<MemoryPart>) {
        let mut parts = self.measure.get().map(|(_, measure)| measure()).unwrap_or_default();
        let resident = fs::read_to_string("/proc/self/status").ok().as_deref().map(parse_status).unwrap_or_default();
        let accounted = parts.iter().map(|part| part.bytes).sum();
        let allocated = ALLOCATED.get().map(|bytes| bytes() as u64);
        let (other, free) = resident.split_unaccounted(accounted, allocated);
        parts.push(MemoryPart { name: "files", bytes: resident.file_bytes });
        parts.push(MemoryPart { name: "allocator", bytes: free });
        parts.push(MemoryPart { name: "other", bytes: other });
        for part in &parts {
            self.parts.with_label_values(&[part.name]).set(i64::try_from(part.bytes).unwrap_or(i64::MAX));
        }
        (resident, parts)
    }
}

impl Metrics {
    /// Gives the function that says what takes how much memory. The first one stays.
    pub fn set_measure(&self, clock: Clock, measure: impl Fn() -> Vec<MemoryPart> + Send + Sync + 'static) {
        self.memory.measure.get_or_init(|| (clock, Box::new(measure)));
    }

    /// What takes how much memory now, as JSON, the largest part first.
    pub(super) fn render_memory(&self) -> Bytes {
        let (Rss { anon_bytes, file_bytes }, mut parts) = self.memory.collect();
        parts.sort_by_key(|part| std::cmp::Reverse(part.bytes));
        let parts: Vec<_> = parts.iter().map(|part| json!({ "part": part.name, "bytes": part.bytes })).collect();
        format!("{:#}\n", json!({ "resident_bytes": anon_bytes + file_bytes, "parts": parts })).into()
    }
}

impl Rss {
    /// Of the process's own, where so much is known and so much allocated: what else is used, and what is not.
    fn split_unaccounted(self, accounted: u64, allocated: Option<u64>) -> (u64, u64) {
        let remainder = self.anon_bytes.saturating_sub(accounted);
        // What was allocated and never written to is not there.
        let other = allocated.map_or(remainder, |allocated| allocated.saturating_sub(accounted).min(remainder));
        (other, remainder - other)
    }
}

fn parse_status(text: &str) -> Rss {
    let bytes = |name: &str| {
        let line = text.lines().find_map(|line| line.strip_prefix(name));
        let kilobytes = line.and_then(|rest| rest.trim().strip_suffix(" kB")?.parse::<u64>().ok());
        kilobytes.unwrap_or(0) * 1024
    };
    Rss { anon_bytes: bytes("RssAnon:"), file_bytes: bytes("RssFile:") + bytes("RssShmem:") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rss_is_parsed_from_proc_status() {
        let text =
            "Name:\tkelson\nVmRSS:\t   18132 kB\nRssAnon:\t    6400 kB\nRssFile:\t   11000 kB\nRssShmem:\t 1 kB\n";
        assert_eq!(parse_status(text), Rss { anon_bytes: 6400 << 10, file_bytes: 11_001 << 10 });
        assert_eq!(parse_status(""), Rss::default());
    }

    #[test]
    fn unaccounted_memory_is_split_into_used_and_free() {
        let resident = Rss { anon_bytes: 100, file_bytes: 7 };
        assert_eq!(resident.split_unaccounted(60, Some(70)), (10, 30));
        assert_eq!(resident.split_unaccounted(60, Some(50)), (0, 40), "the estimates exceed the allocated bytes");
        assert_eq!(resident.split_unaccounted(60, Some(500)), (40, 0), "some allocations are not resident");
        assert_eq!(resident.split_unaccounted(120, Some(130)), (0, 0));
        assert_eq!(resident.split_unaccounted(60, None), (40, 0));
    }
}
