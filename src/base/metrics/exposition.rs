//! Renders `/metrics` and `/debug/memory` for `api::http` on a blocking thread. Requests that
//! arrive before a rendering starts share its result (single flight).

use std::io::Write;
use std::sync::Arc;

use bytes::Bytes;
use flate2::Compression;
use flate2::write::GzEncoder;

use super::Metrics;
use crate::blocking::{Pool, SingleFlight};
use crate::clock::Clock;

/// Runs one rendering at a time.
pub(crate) struct Renderer {
    pool: Pool,
    /// Indexed by `has_key_names`.
    plain: [SingleFlight<Bytes>; 2],
    /// Like `plain`, but gzipped, which Prometheus requests.
    compressed: [SingleFlight<Bytes>; 2],
    /// The memory report.
    memory: SingleFlight<Bytes>,
}

impl Default for Renderer {
    fn default() -> Self {
        // Allows for one running job, one waiting job and some abandoned ones.
        Self {
            pool: Pool::new(1, 16),
            plain: Default::default(),
            compressed: Default::default(),
            memory: SingleFlight::default(),
        }
    }
}

impl Metrics {
    /// Renders the metrics as of this call or later. The result is empty if the member is shutting
    /// down.
    pub fn scrape(self: &Arc<Self>, has_key_names: bool) -> impl Future<Output = Bytes> + Send + use<> {
        self.render_shared(&self.renderer.plain[usize::from(has_key_names)], move |metrics| {
            metrics.render_with(has_key_names).into()
        })
    }

    /// Like [`Metrics::scrape`], but gzipped.
    pub fn scrape_gzip(self: &Arc<Self>, has_key_names: bool) -> impl Future<Output = Bytes> + Send + use<> {
        self.render_shared(&self.renderer.compressed[usize::from(has_key_names)], move |metrics| {
            compress(metrics.render_with(has_key_names).as_bytes()).expect("writing to a Vec cannot fail")
        })
    }

    /// Renders the memory breakdown as JSON. The result is empty if the member is shutting down.
    pub fn memory_report(self: &Arc<Self>) -> impl Future<Output = Bytes> + Send + use<> {
        self.render_shared(&self.renderer.memory, Self::render_memory)
    }

    /// Adds a sample to the history, if that is enabled. Runs on the rendering thread, because it
    /// may have to wait for the render lock.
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

/// Gzips `text`, favoring speed over size.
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
