//! Announces the expiry of certificates in the log and the metrics. `embed` and the gRPC proxy run
//! it. Open connections outlive their certificates, so nothing else would notice in time.

use std::sync::Arc;
use std::time::Duration;

use kelson_base::clock::Clock;
use kelson_base::metrics::Metrics;

use crate::tls::Inventory;
use crate::tls::expiry::{DAY_SECONDS, Expiry};

/// Interval between reloads. A handshake also reloads its files.
const INTERVAL: Duration = Duration::from_secs(5);

/// Logs each expiring certificate once a day, and when it expires.
pub struct ExpiryMonitor {
    inventory: Arc<Inventory>,
    clock: Clock,
    /// The certificates at the last check, each with the days since its expiry, rounded down.
    checked: Vec<(Expiry, i64)>,
}

impl ExpiryMonitor {
    /// Logs the first warnings at once, because an expired certificate may stall the startup.
    pub fn new(inventory: Inventory, clock: Clock) -> Self {
        let mut monitor = Self { inventory: Arc::new(inventory), clock, checked: Vec::new() };
        monitor.check();
        monitor
    }

    /// Makes every scrape of `metrics` report the certificates that are then in use.
    pub fn export_to(&self, metrics: &Metrics) {
        let inventory = self.inventory.clone();
        metrics.set_refresh_certificates(move |metrics| {
            metrics.certificate_expiry.reset();
            // If two certificates have the same labels, the earlier expiry wins.
            for Expiry { not_after, source, common_name, serial } in inventory.list().into_iter().rev() {
                metrics.certificate_expiry.with_label_values(&[source, common_name, serial]).set(not_after);
            }
        });
    }

    /// Follows the files and the clock until the task is dropped.
    pub async fn run(mut self) -> ! {
        if self.checked.is_empty() {
            std::future::pending::<()>().await;
        }
        loop {
            tokio::time::sleep(INTERVAL).await;
            self.inventory.clone().reload().await;
            self.check();
        }
    }

    fn check(&mut self) {
        self.check_at(self.clock.unix_time().as_secs().cast_signed());
    }

    fn check_at(&mut self, now_seconds: i64) {
        let previous = std::mem::take(&mut self.checked);
        for expiry in self.inventory.list() {
            let days = (now_seconds - expiry.not_after).div_euclid(DAY_SECONDS);
            let is_new = !previous.iter().any(|(other, other_days)| (other, *other_days) == (&expiry, days));
            match expiry.warning(now_seconds).filter(|_| is_new) {
                Some(warning) if days >= 0 => tracing::error!("{warning}. {}", expiry.advice()),
                Some(warning) => tracing::warn!("{warning}. {}", expiry.advice()),
                None => {}
            }
            self.checked.push((expiry, days));
        }
    }
}

#[cfg(all(test, feature = "full"))]
mod tests {
    use super::*;
    use crate::tls::Transports;
    use kelson_base::config::{Config, Url};
    use kelson_base::logging::capture_logs;

    #[test]
    fn generated_certificate_is_logged_daily_from_30_days_ahead_and_at_its_expiry() {
        let (mut config, clock) = (Config::for_test(), Clock::system());
        config.client_tls.auto_tls = true;
        config.listen_client_urls = vec![Url::parse("https://127.0.0.1:0").unwrap()];
        let inventory = Inventory::new(&config, &Transports::open(&config, &clock).unwrap(), "--");
        let not_after = inventory.list()[0].not_after;
        let mut monitor = ExpiryMonitor::new(inventory, clock);
        let mut log_at = |seconds: i64| capture_logs(|| monitor.check_at(not_after + seconds));
        assert_eq!(log_at(-30 * DAY_SECONDS - 1), "");
        assert!(log_at(-30 * DAY_SECONDS).contains("--auto-tls expires in 30 days"));
        assert_eq!(log_at(-29 * DAY_SECONDS - 1), "");
        assert!(log_at(-1).contains("less than a day"));
        assert!(log_at(0).contains("has expired"));
        assert_eq!(log_at(1), "");
        assert!(log_at(DAY_SECONDS).contains("has expired"));
    }
}
