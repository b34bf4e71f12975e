//! The page of all metrics, rendered by a helper thread, once for all who asked before it began. Called by `http`.

use std::io::Write;
use std::sync::Arc;

use bytes::Bytes;
use flate2::Compression;
use flate2::write::GzEncoder;

use super::Metrics;
use crate::base::blocking::{Pool, SingleFlight};
use crate::base::clock::Clock;

/// Renderings, one at a time.
pub struct Renderer {
    pool: Pool,
    /// Without and with key names.
    plain: [SingleFlight<Bytes>; 2],
    /// The same for those who take them compressed, as Prometheus does.
    compressed: [SingleFlight<Bytes>; 2],
    /// What memory is used for.
    memory: SingleFlight<Bytes>,
}

impl Default for Renderer {
    fn default() -> Self {
        // One is under way and one waits, and perhaps some that nobody waits for any more.
        Self {
            pool: Pool::new(1, 16),
            plain: Default::default(),
            compressed: Default::default(),
            memory: SingleFlight::default(),
        }
    }
}

impl Metrics {
    /// Everything in Prometheus' text format, as it is after this was called; nothing when the member stops.
    pub fn scrape(self: &Arc<Self>, has_key_names: bool) -> impl Future<Output = Bytes> + Send + use<> {
        self.render_shared(&self.renderer.plain[usize::from(has_key_names)], move |metrics| {
            metrics.render_with(has_key_names).into()
        })
    }

    /// As [`Metrics::page`], compressed by gzip.
    pub fn scrape_gzip(self: &Arc<Self>, has_key_names: bool) -> impl Future<Output = Bytes> + Send + use<> {
        self.render_shared(&self.renderer.compressed[usize::from(has_key_names)], move |metrics| {
            compress(metrics.render_with(has_key_names).as_bytes()).expect("writing to a Vec cannot fail")
        })
    }

    /// What takes how much memory, as JSON; nothing when the member stops.
    pub fn memory_report(self: &Arc<Self>) -> impl Future<Output = Bytes> + Send + use<> {
        self.render_shared(&self.renderer.memory, Self::render_memory)
    }

    /// Adds a sample to the history, if there is one; by the same thread, for it may have to wait for a page.
    pub async fn sample(self: &Arc<Self>, clock: &Clock) {
        let (metrics, clock) = (self.clone(), clock.clone());
        let sample = move || {
            if let Some(history) = &metrics.history {
                let _guard = metrics.render_lock.lock();
                metrics.refresh();
                history.add(&metrics, &clock);
            }
        };
        if self.renderer.pool.run(sample).await.is_err() {
            tracing::debug!("skipped a history sample: the metrics rendering queue is full");
        }
    }

    fn render_shared<F: FnOnce(&Self) -> Bytes + Send + 'static>(
        self: &Arc<Self>,
        flight: &SingleFlight<Bytes>,
        render_fn: F,
    ) -> impl Future<Output = Bytes> + Send + use<F> {
        let (metrics, pool) = (self.clone(), self.renderer.pool.clone());
        flight.join(|begin| async move {
            let render = move || {
                begin.mark_started();
                render_fn(&metrics)
            };
            pool.run(render).await.unwrap_or_default()
        })
    }
}

/// Quickly rather than small.
fn compress(text: &[u8]) -> std::io::Result<Bytes> {
    let mut encoder = GzEncoder::new(Vec::with_capacity(text.len() / 8), Compression::fast());
    encoder.write_all(text)?;
    Ok(encoder.finish()?.into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Config;

    #[tokio::test]
    async fn concurrent_scrapes_share_one_rendering() {
        let metrics = Arc::new(Metrics::new(&Config::for_test()));
        let (first, second) = (metrics.scrape(true), metrics.scrape(true));
        let (first, second) = (first.await, second.await);
        assert!(!first.is_empty());
        assert_eq!(first.as_ptr(), second.as_ptr(), "one copy in memory");
        metrics.mvcc.put.inc();
        assert!(metrics.scrape(true).await != first, "a later scrape sees the update");
    }

    #[tokio::test]
    async fn memory_reports_do_not_starve_scrapes() {
        let metrics = Arc::new(Metrics::new(&Config::for_test()));
        let reports: Vec<_> = (0..100).map(|_| tokio::spawn(metrics.memory_report())).collect();
        assert!(!metrics.scrape(true).await.is_empty());
        for report in reports {
            assert!(!report.await.unwrap().is_empty());
        }
    }
}
