//! The page of all metrics, rendered by a helper thread, once for all who asked before it began. Called by `http`.

use std::io::Write;
use std::sync::Arc;

use bytes::Bytes;
use flate2::Compression;
use flate2::write::GzEncoder;

use super::Metrics;
use crate::base::blocking::{Pool, Together};
use crate::base::clock::Clock;

/// Renderings, one at a time.
pub struct Renderer {
    thread: Pool,
    /// Without and with key names.
    renderings: [Together<Bytes>; 2],
    /// The same for those who take them compressed, as Prometheus does.
    compressed: [Together<Bytes>; 2],
    /// What memory is used for.
    memory: Together<Bytes>,
}

impl Default for Renderer {
    fn default() -> Self {
        // One is under way and one waits, and perhaps some that nobody waits for any more.
        Self {
            thread: Pool::new(1, 16),
            renderings: Default::default(),
            compressed: Default::default(),
            memory: Together::default(),
        }
    }
}

impl Metrics {
    /// Everything in Prometheus' text format, as it is after this was called; nothing when the member stops.
    pub fn page(self: &Arc<Self>, has_key_names: bool) -> impl Future<Output = Bytes> + Send + use<> {
        self.rendered(&self.page.renderings[usize::from(has_key_names)], move |metrics| {
            metrics.render_with(has_key_names).into()
        })
    }

    /// As [`Metrics::page`], compressed by gzip.
    pub fn compressed_page(self: &Arc<Self>, has_key_names: bool) -> impl Future<Output = Bytes> + Send + use<> {
        self.rendered(&self.page.compressed[usize::from(has_key_names)], move |metrics| {
            compress(metrics.render_with(has_key_names).as_bytes()).expect("memory takes all that is written")
        })
    }

    /// What takes how much memory, as JSON; nothing when the member stops.
    pub fn memory(self: &Arc<Self>) -> impl Future<Output = Bytes> + Send + use<> {
        self.rendered(&self.page.memory, Self::memory_page)
    }

    /// Adds a sample to the history, if there is one; by the same thread, for it may have to wait for a page.
    pub async fn sample(self: &Arc<Self>, clock: &Clock) {
        let (metrics, clock) = (self.clone(), clock.clone());
        let sample = move || {
            if let Some(history) = &metrics.history {
                let _one_at_a_time = metrics.rendering.lock();
                metrics.refresh();
                history.add(&metrics, &clock);
            }
        };
        if self.page.thread.run(sample).await.is_err() {
            tracing::debug!("no sample: too many wait for pages of metrics");
        }
    }

    fn rendered<F: FnOnce(&Self) -> Bytes + Send + 'static>(
        self: &Arc<Self>,
        renderings: &Together<Bytes>,
        make: F,
    ) -> impl Future<Output = Bytes> + Send + use<F> {
        let (metrics, thread) = (self.clone(), self.page.thread.clone());
        renderings.join(|begin| async move {
            let render = move || {
                begin.now();
                make(&metrics)
            };
            thread.run(render).await.unwrap_or_default()
        })
    }
}

/// Quickly rather than small.
fn compress(page: &[u8]) -> std::io::Result<Bytes> {
    let mut encoder = GzEncoder::new(Vec::with_capacity(page.len() / 8), Compression::fast());
    encoder.write_all(page)?;
    Ok(encoder.finish()?.into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Config;

    #[tokio::test]
    async fn who_asks_at_the_same_time_gets_the_same_page() {
        let metrics = Arc::new(Metrics::new(&Config::for_test()));
        let (first, second) = (metrics.page(true), metrics.page(true));
        let (first, second) = (first.await, second.await);
        assert!(!first.is_empty());
        assert_eq!(first.as_ptr(), second.as_ptr(), "one copy in memory");
        metrics.mvcc.put.inc();
        assert!(metrics.page(true).await != first, "a later page shows what happened since");
    }

    #[tokio::test]
    async fn who_asks_for_memory_keeps_nobody_from_the_metrics() {
        let metrics = Arc::new(Metrics::new(&Config::for_test()));
        let many: Vec<_> = (0..100).map(|_| tokio::spawn(metrics.memory())).collect();
        assert!(!metrics.page(true).await.is_empty());
        for one in many {
            assert!(!one.await.unwrap().is_empty());
        }
    }
}
