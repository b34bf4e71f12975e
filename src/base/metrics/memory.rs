//! Breakdown of the process's memory, for `/metrics` and `/debug/memory`.
//!
//! The server estimates each component's size, the kernel reports the resident set, and the
//! allocator reports the bytes in use. The remainder is split in two: `allocator` is fragmentation,
//! thread stacks and static data, and `other` is allocated memory that no component accounts for.
//! An embedded member reports only its components, because the rest belongs to its host.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use prometheus::IntGaugeVec;
use serde_json::json;

use super::{Metrics, Registrar};
use crate::clock::Clock;
use crate::{member_scope, os};

/// Scrapes reuse a measurement for this long. Measuring takes about 1 ms per million keys.
const CACHE_TTL_MS: u64 = 60_000;

/// Returns the bytes allocated. Global because all members in a process share one allocator.
static ALLOCATED: OnceLock<fn() -> usize> = OnceLock::new();

/// Returns the size of each component.
type MeasureFn = Box<dyn Fn() -> Vec<MemoryPart> + Send + Sync>;

/// The memory used by one component.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemoryPart {
    /// Value of the `part` label.
    pub name: &'static str,
    /// Estimated size.
    pub bytes: u64,
}

/// The `kelson_memory_bytes` gauges.
pub(super) struct Memory {
    parts: IntGaugeVec,
    measure: OnceLock<(Clock, MeasureFn)>,
    /// Clock time of the last measurement, or 0 if there has been none.
    measured_at_ms: AtomicU64,
}

/// Resident set size, as reported by the kernel.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Rss {
    /// Anonymous memory.
    anon_bytes: u64,
    /// File-backed memory, such as the binary, which the kernel can reclaim.
    file_bytes: u64,
}

/// Sets the function that returns the bytes allocated by the process. Only the first call has an
/// effect. Without it, the allocator's free memory is reported as `other`.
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

    /// Updates the gauges if the last measurement has expired.
    pub(super) fn refresh(&self) {
        let Some((clock, _)) = self.measure.get() else { return };
        let now = clock.now().as_millis() as u64 + 1;
        let measured_at_ms = self.measured_at_ms.load(Ordering::Relaxed);
        if measured_at_ms == 0 || now >= measured_at_ms + CACHE_TTL_MS {
            self.measured_at_ms.store(now, Ordering::Relaxed);
            self.collect();
        }
    }

    /// Measures and updates the gauges. Some parts are estimates, so their sum may slightly exceed
    /// the RSS.
    fn collect(&self) -> (Rss, Vec<MemoryPart>) {
        let mut parts = self.measure.get().map(|(_, measure)| measure()).unwrap_or_default();
        let accounted = parts.iter().map(|part| part.bytes).sum();
        let resident =
            if member_scope::is_embedded() { Rss { anon_bytes: accounted, file_bytes: 0 } } else { Rss::current() };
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
    /// Sets the callback that measures the components. Only the first call has an effect.
    pub fn set_measure(&self, clock: Clock, measure: impl Fn() -> Vec<MemoryPart> + Send + Sync + 'static) {
        self.memory.measure.get_or_init(|| (clock, Box::new(measure)));
    }

    /// Measures the member's components and returns their total size.
    pub fn accounted_bytes(&self) -> u64 {
        self.memory.measure.get().map_or(0, |(_, measure)| measure().iter().map(|part| part.bytes).sum())
    }

    /// Measures the responses that clients have not read yet.
    pub fn response_bytes(&self) -> u64 {
        let parts = self.memory.measure.get().map(|(_, measure)| measure()).unwrap_or_default();
        parts.iter().filter(|part| part.name == "answers").map(|part| part.bytes).sum()
    }

    /// Renders a fresh breakdown as JSON, largest part first.
    pub(super) fn render_memory(&self) -> Bytes {
        let (Rss { anon_bytes, file_bytes }, mut parts) = self.memory.collect();
        parts.sort_by_key(|part| std::cmp::Reverse(part.bytes));
        let parts: Vec<_> = parts.iter().map(|part| json!({ "part": part.name, "bytes": part.bytes })).collect();
        format!("{:#}\n", json!({ "resident_bytes": anon_bytes + file_bytes, "parts": parts })).into()
    }
}

impl Rss {
    fn current() -> Self {
        let portable = || {
            let os::memory::ResidentSet { anon_bytes, file_bytes } = os::memory::ResidentSet::current()?;
            Some(Self { anon_bytes, file_bytes })
        };
        os::memory::status().as_deref().map(parse_status).or_else(portable).unwrap_or_default()
    }

    /// Splits the anonymous memory that no component accounts for into `(in use, free)`.
    fn split_unaccounted(self, accounted: u64, allocated: Option<u64>) -> (u64, u64) {
        let remainder = self.anon_bytes.saturating_sub(accounted);
        // Allocated pages that were never touched are not resident.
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
