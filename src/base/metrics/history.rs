//! The last hour of selected metrics, for the status page's charts.
//!
//! With `--enable-ui`, `api::probe` takes a sample every ten seconds. Rates and latency quantiles
//! come from the difference between consecutive readings, so the first reading is only a baseline.

use std::collections::VecDeque;
use std::time::Duration;

use parking_lot::Mutex;
use prometheus::Histogram;
use prometheus::core::Metric;

use super::{Metrics, Op};
use crate::clock::Clock;

/// Time between samples.
pub const INTERVAL: Duration = Duration::from_secs(10);
/// One hour of samples, which takes about 35 kB.
const SAMPLES_MAX: usize = 360;

/// Reads the current value of one metric.
type ReadFn = fn(&Metrics) -> f64;

/// Counters, reported as rates per second.
const RATES: [(&str, ReadFn); 11] = [
    ("puts_per_second", |metrics| metrics.mvcc.put.get() as f64),
    ("deletes_per_second", |metrics| metrics.mvcc.delete.get() as f64),
    // `etcd_mvcc_txn_total` omits transactions with one operation, such as those of Kubernetes.
    ("txns_per_second", |metrics| {
        metrics.server.apply_duration_seconds.for_op(Op::Txn).map(Histogram::get_sample_count).sum::<u64>() as f64
    }),
    ("ranges_per_second", |metrics| metrics.mvcc.range.get() as f64),
    ("events_per_second", |metrics| metrics.mvcc.events.get() as f64),
    ("received_bytes_per_second", |metrics| metrics.network.client_received_bytes.get() as f64),
    ("sent_bytes_per_second", |metrics| metrics.network.client_sent_bytes.get() as f64),
    ("log_bytes_per_second", |metrics| metrics.disk.wal_write_bytes.get() as f64),
    ("entries_per_second", |metrics| metrics.server.proposals_applied.get() as f64),
    ("leader_changes_per_second", |metrics| metrics.server.leader_changes_seen.get() as f64),
    ("cpu_cores", |metrics| metrics.process.cpu_seconds()),
];

/// Gauges, reported unchanged.
const GAUGES: [(&str, ReadFn); 8] = [
    ("keys", |metrics| metrics.mvcc.keys.get() as f64),
    ("watchers", |metrics| metrics.mvcc.watchers.get() as f64),
    ("slow_watchers", |metrics| metrics.mvcc.slow_watchers.get() as f64),
    ("leases", |metrics| metrics.lease.count.get() as f64),
    ("proposals_pending", |metrics| metrics.server.proposals_pending.get() as f64),
    ("db_bytes", |metrics| metrics.disk.state_bytes.get().max(metrics.mvcc.db_in_use_bytes.get()) as f64),
    ("disk_bytes", |Metrics { disk, .. }| {
        (disk.state_bytes.get() + disk.snapshot_bytes.get() + disk.wal_bytes.get()) as f64
    }),
    ("memory_bytes", |metrics| metrics.process.resident_bytes()),
];

/// The names of a p50 and a p99 series, and the histogram that they summarize.
type Latency = ([&'static str; 2], fn(&Metrics) -> BucketCounts);

/// Latency quantiles over each sampling interval.
const LATENCIES: [Latency; 3] = [
    (["fsync_p50_seconds", "fsync_p99_seconds"], |metrics| BucketCounts::merge([&metrics.disk.wal_fsync_seconds])),
    (["apply_p50_seconds", "apply_p99_seconds"], |metrics| {
        BucketCounts::merge(metrics.server.apply_duration_seconds.all())
    }),
    (["put_p50_seconds", "put_p99_seconds"], |metrics| {
        let requests = &metrics.server.request_duration_seconds;
        BucketCounts::merge(requests.for_op(Op::Put).chain(requests.for_op(Op::Txn)))
    }),
];
const QUANTILES: [f64; 2] = [0.5, 0.99];

const SERIES_COUNT: usize = RATES.len() + GAUGES.len() + LATENCIES.len() * QUANTILES.len();

/// A ring buffer of the last hour's samples.
#[derive(Default)]
pub struct History {
    // Locked to add a sample or to render a response.
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// The baseline for the next sample.
    previous: Option<Reading>,
    samples: VecDeque<Sample>,
}

struct Reading {
    time: Duration,
    rates: [f64; RATES.len()],
    latencies: [BucketCounts; LATENCIES.len()],
}

struct Sample {
    unix_seconds: u64,
    /// In the order of [`series_names`]. A latency is NaN if the interval had no observations.
    values: [f32; SERIES_COUNT],
}

fn series_names() -> impl Iterator<Item = &'static str> {
    let plain = RATES.into_iter().chain(GAUGES).map(|(name, _)| name);
    plain.chain(LATENCIES.into_iter().flat_map(|(names, _)| names))
}

impl History {
    /// Adds a sample.
    pub(super) fn add(&self, metrics: &Metrics, clock: &Clock) {
        let now = Reading {
            time: clock.now(),
            rates: RATES.map(|(_, read)| read(metrics)),
            latencies: LATENCIES.map(|(_, read)| read(metrics)),
        };
        let mut state = self.state.lock();
        let state = &mut *state;
        if let Some(previous) = &state.previous {
            let seconds = now.time.saturating_sub(previous.time).as_secs_f64().max(0.001);
            let rates =
                now.rates.iter().zip(&previous.rates).map(|(now, previous)| (now - previous).max(0.0) / seconds);
            let gauges = GAUGES.iter().map(|(_, read)| read(metrics));
            let latencies = now.latencies.iter().zip(&previous.latencies);
            let quantiles = latencies.flat_map(|(now, previous)| {
                QUANTILES.map(|quantile| now.quantile_since(previous, quantile).unwrap_or(f64::NAN))
            });
            let mut values = [0.0; SERIES_COUNT];
            for (slot, value) in values.iter_mut().zip(rates.chain(gauges).chain(quantiles)) {
                *slot = value as f32;
            }
            if state.samples.len() == SAMPLES_MAX {
                state.samples.pop_front();
            }
            state.samples.push_back(Sample { unix_seconds: clock.unix_millis() / 1000, values });
        }
        state.previous = Some(now);
    }

    /// Renders the samples newer than `unix_seconds` as JSON, with one array per series.
    pub fn json_after(&self, unix_seconds: u64) -> String {
        let state = self.state.lock();
        let samples = || state.samples.iter().filter(move |sample| sample.unix_seconds > unix_seconds);
        let list = |texts: Vec<String>| texts.join(",");
        let text = |value: f32| if value.is_finite() { value.to_string() } else { "null".to_owned() };
        let series = |(index, name): (usize, &str)| {
            format!("\"{name}\":[{}]", list(samples().map(|sample| text(sample.values[index])).collect()))
        };
        let times = list(samples().map(|sample| sample.unix_seconds.to_string()).collect());
        let values = series_names().enumerate().map(series).collect::<Vec<_>>().join(",\n");
        let seconds = INTERVAL.as_secs();
        format!(
            "{{\"interval_seconds\":{seconds},\"samples_max\":{SAMPLES_MAX},\n\"unix_seconds\":[{times}],\n{values}}}\n"
        )
    }
}

/// Cumulative histogram buckets as (upper bound in seconds, count). The last bound is infinite.
#[derive(Clone, Debug, Default)]
pub struct BucketCounts(Vec<(f64, u64)>);

impl BucketCounts {
    /// Sums histograms that have the same bounds.
    fn merge<'a>(histograms: impl IntoIterator<Item = &'a Histogram>) -> Self {
        let mut sum = Self::default();
        for histogram in histograms {
            let metric = histogram.metric();
            let data = metric.get_histogram();
            let buckets = data.get_bucket().iter().map(|bucket| (bucket.upper_bound(), bucket.cumulative_count()));
            buckets.chain([(f64::INFINITY, data.get_sample_count())]).for_each(|(bound, count)| sum.add(bound, count));
        }
        sum
    }

    /// Adds `count` to the bucket with the upper bound `bound`.
    pub fn add(&mut self, bound: f64, count: u64) {
        match self.0.binary_search_by(|(existing, _)| existing.total_cmp(&bound)) {
            Ok(index) => self.0[index].1 += count,
            Err(index) => self.0.insert(index, (bound, count)),
        }
    }

    /// Returns the total number of observations.
    pub fn count(&self) -> u64 {
        self.0.last().map_or(0, |(_, count)| *count)
    }

    /// Estimates a quantile of the observations made since `previous`, or returns `None` if there
    /// are none. Interpolates linearly within a bucket, as Prometheus does.
    pub fn quantile_since(&self, previous: &Self, quantile: f64) -> Option<f64> {
        let earlier = |index: usize| previous.0.get(index).map_or(0, |(_, count)| *count);
        let counts: Vec<(f64, f64)> = self
            .0
            .iter()
            .enumerate()
            .map(|(index, (bound, count))| (*bound, count.saturating_sub(earlier(index)) as f64))
            .collect();
        let (_, total) = counts.last().filter(|(_, total)| *total > 0.0)?;
        let rank = quantile * total;
        let index = counts.iter().position(|(_, count)| *count >= rank)?;
        let (upper, count) = counts[index];
        let (lower, below) = if index == 0 { (0.0, 0.0) } else { counts[index - 1] };
        Some(if upper.is_finite() { lower + (upper - lower) * (rank - below) / (count - below) } else { lower })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Config;

    #[test]
    fn history_retains_an_hour_of_rates_gauges_and_latencies() {
        let metrics = Metrics::new(&Config::for_test());
        let (history, clock) = (History::default(), Clock::system());
        let response = || serde_json::from_str::<serde_json::Value>(&history.json_after(0)).unwrap();
        history.add(&metrics, &clock);
        assert_eq!(response()["unix_seconds"].as_array().unwrap().len(), 0, "the first reading is only a baseline");
        for round in 0..SAMPLES_MAX + 5 {
            clock.skew(10_000_000_000);
            metrics.mvcc.put.inc_by(1000);
            metrics.mvcc.keys.set(round as i64);
            metrics.disk.wal_fsync_seconds.observe(0.003);
            history.add(&metrics, &clock);
        }
        let response = response();
        for name in series_names().chain(["unix_seconds"]) {
            assert_eq!(response[name].as_array().unwrap().len(), SAMPLES_MAX, "{name}");
        }
        let newest = |name: &str| response[name][SAMPLES_MAX - 1].as_f64();
        assert!((50.0..=100.0).contains(&newest("puts_per_second").unwrap()));
        assert_eq!(newest("keys"), Some((SAMPLES_MAX + 4) as f64));
        assert!((0.002..=0.004).contains(&newest("fsync_p99_seconds").unwrap()));
        assert_eq!(newest("apply_p99_seconds"), None, "nothing was applied");
        assert!(history.json_after(u64::MAX - 1).contains("\"keys\":[]"), "older samples are filtered out");
        assert!(size_of::<Sample>() * SAMPLES_MAX < 200_000);
    }

    #[test]
    fn samples_include_the_wal_and_transactions_with_one_operation() {
        let metrics = Metrics::new(&Config::for_test());
        let history = History::default();
        history.add(&metrics, &Clock::system());
        metrics.server.apply_duration_seconds.observe(Op::Txn, true, Duration::ZERO);
        metrics.disk.state_bytes.set(1);
        metrics.disk.wal_bytes.set(20);
        history.add(&metrics, &Clock::system());
        let response: serde_json::Value = serde_json::from_str(&history.json_after(0)).unwrap();
        assert_eq!(response["disk_bytes"][0], 21);
        assert!(response["txns_per_second"][0].as_f64().unwrap() > 0.0);
    }
}
