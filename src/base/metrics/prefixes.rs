//! Usage metrics by key prefix. The set of prefixes changes with the data, so `api::probe` replaces
//! all series on each scrape.

use prometheus::{IntCounterVec, IntGaugeVec};

use super::Registrar;
use crate::escape;

const LABEL: &[&str] = &["prefix"];

/// Series by `prefix`, such as `/registry/pods`.
pub struct Prefixes {
    keys: IntGaugeVec,
    bytes: IntGaugeVec,
    writes: IntCounterVec,
    watchers: IntGaugeVec,
}

impl Prefixes {
    /// The common prefix of the metric names. No other metric has key names in its labels.
    pub const FAMILY: &str = "kelson_prefix_";

    pub(super) fn new(registrar: &Registrar) -> Self {
        Self {
            keys: registrar.gauge_vec(
                "kelson_prefix_keys",
                "Number of keys under each of the largest prefixes.",
                LABEL,
            ),
            bytes: registrar.gauge_vec(
                "kelson_prefix_bytes",
                "Size of the live keys under a prefix in bytes, excluding history.",
                LABEL,
            ),
            writes: registrar.counter_vec(
                "kelson_prefix_writes_total",
                "Keys written or deleted under a prefix.",
                LABEL,
            ),
            watchers: registrar.gauge_vec("kelson_prefix_watchers", "Watched ranges that start under a prefix.", LABEL),
        }
    }

    /// Replaces all series. The numbers are keys, bytes, writes and watchers.
    pub fn set(&self, prefixes: impl IntoIterator<Item = (impl AsRef<[u8]>, [u64; 4])>) {
        let gauges = [&self.keys, &self.bytes, &self.watchers];
        gauges.into_iter().for_each(|family| family.reset());
        self.writes.reset();
        for (name, [keys, bytes, writes, watchers]) in prefixes {
            let label = &[escape::name(name)];
            for (family, number) in gauges.into_iter().zip([keys, bytes, watchers]) {
                family.with_label_values(label).add(i64::try_from(number).unwrap_or(i64::MAX));
            }
            self.writes.with_label_values(label).inc_by(writes);
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::config::Config;
    use crate::metrics::Metrics;

    #[test]
    fn removed_prefix_has_no_series() {
        let metrics = Metrics::new(&Config::for_test());
        metrics.prefixes.set([("/a", [1, 2, 3, 4]), ("/b", [0; 4])]);
        metrics.prefixes.set([("/a", [1, 2, 3, 4])]);
        let text = metrics.render();
        for line in [
            "keys{prefix=\"/a\"} 1",
            "bytes{prefix=\"/a\"} 2",
            "writes_total{prefix=\"/a\"} 3",
            "watchers{prefix=\"/a\"} 4",
        ] {
            assert!(text.contains(&format!("kelson_prefix_{line}\n")), "{line}");
        }
        assert!(!text.contains("\"/b\""));
    }
}
