//! Usage metrics by key prefix. The set of prefixes changes with the data, so `api::probe` replaces
//! all series on each scrape.

use prometheus::{Gauge, IntCounter, IntCounterVec, IntGaugeVec};

use super::Registrar;
use crate::escape;
use crate::proto::quota::QuotaStatus;

const LABEL: &[&str] = &["prefix"];

/// Series by `prefix`, such as `/registry/pods`.
pub struct Prefixes {
    keys: IntGaugeVec,
    bytes: IntGaugeVec,
    history_bytes: IntGaugeVec,
    writes: IntCounterVec,
    watchers: IntGaugeVec,
    quota_bytes: IntGaugeVec,
    quota_used_bytes: IntGaugeVec,
    /// The use of the fullest prefix quota. It names no key, so every scrape has it.
    pub fullest_ratio: Gauge,
    /// The writes that a prefix quota has refused.
    pub refusals: IntCounter,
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
            history_bytes: registrar.gauge_vec(
                "kelson_prefix_history_bytes",
                "Size of the history under a prefix in bytes.",
                LABEL,
            ),
            quota_bytes: registrar.gauge_vec("kelson_prefix_quota_bytes", "The quota of a prefix in bytes.", LABEL),
            quota_used_bytes: registrar.gauge_vec(
                "kelson_prefix_quota_used_bytes",
                "Size of the live keys and the history under a prefix that has a quota, in bytes.",
                LABEL,
            ),
            fullest_ratio: registrar.register(Gauge::new(
                "kelson_quota_fullest_prefix_ratio",
                "The used fraction of the fullest prefix quota, or 0 if there is none.",
            )),
            refusals: registrar.counter(
                "kelson_quota_prefix_refusals_total",
                "Writes that this member refused because a prefix was full.",
            ),
            writes: registrar.counter_vec(
                "kelson_prefix_writes_total",
                "Keys written or deleted under a prefix, except for writes that were compacted before the next scrape.",
                LABEL,
            ),
            watchers: registrar.gauge_vec("kelson_prefix_watchers", "Watched ranges that start under a prefix.", LABEL),
        }
    }

    /// Replaces all series. The numbers are keys, live bytes, history bytes, writes and watchers.
    pub fn set(&self, prefixes: impl IntoIterator<Item = (impl AsRef<[u8]>, [u64; 5])>) {
        let gauges = [&self.keys, &self.bytes, &self.history_bytes, &self.watchers];
        gauges.into_iter().for_each(|family| family.reset());
        self.writes.reset();
        for (name, [keys, bytes, history_bytes, writes, watchers]) in prefixes {
            let label = &[escape::name(name)];
            for (family, number) in gauges.into_iter().zip([keys, bytes, history_bytes, watchers]) {
                family.with_label_values(label).add(i64::try_from(number).unwrap_or(i64::MAX));
            }
            self.writes.with_label_values(label).inc_by(writes);
        }
    }

    /// Replaces the series of the quotas.
    pub fn set_quotas(&self, quotas: &[QuotaStatus]) {
        let gauges = [&self.quota_bytes, &self.quota_used_bytes];
        gauges.into_iter().for_each(|family| family.reset());
        for quota in quotas {
            for (family, bytes) in gauges.into_iter().zip([quota.quota_bytes, quota.live_bytes + quota.history_bytes]) {
                family.with_label_values(&[escape::name(&quota.prefix)]).set(i64::try_from(bytes).unwrap_or(i64::MAX));
            }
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
        metrics.prefixes.set([("/a", [1, 2, 5, 3, 4]), ("/b", [0; 5])]);
        metrics.prefixes.set([("/a", [1, 2, 5, 3, 4])]);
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
