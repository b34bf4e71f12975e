//! The standard `process_*` metrics, read on each scrape. Those that the system does not report
//! stay at zero.

use prometheus::{Counter, Gauge, IntCounter, IntGauge};

use super::Registrar;
use crate::{log_backlog, os};

/// Resource usage of this process.
pub(super) struct Process {
    cpu_seconds: Counter,
    resident_bytes: IntGauge,
    virtual_bytes: IntGauge,
    virtual_max_bytes: Gauge,
    open_fds: IntGauge,
    max_fds: IntGauge,
    threads: IntGauge,
    start_time_seconds: Gauge,
    network_received_bytes: IntCounter,
    network_sent_bytes: IntCounter,
    log_dropped_lines: IntCounter,
    /// etcd's aliases for `open_fds` and `max_fds`.
    os_fd_used: IntGauge,
    os_fd_limit: IntGauge,
}

impl Process {
    pub(super) fn new(registrar: &Registrar) -> Self {
        let float = |name, help| registrar.register(Gauge::new(name, help));
        Self {
            cpu_seconds: registrar.register(Counter::new("process_cpu_seconds_total", "CPU time spent, in seconds.")),
            resident_bytes: registrar.gauge("process_resident_memory_bytes", "Resident memory size, in bytes."),
            virtual_bytes: registrar.gauge("process_virtual_memory_bytes", "Virtual memory size, in bytes."),
            virtual_max_bytes: float("process_virtual_memory_max_bytes", "Virtual memory limit, in bytes."),
            open_fds: registrar.gauge("process_open_fds", "Open file descriptors."),
            max_fds: registrar.gauge("process_max_fds", "Limit on open file descriptors."),
            threads: registrar.gauge("process_threads", "Number of OS threads."),
            start_time_seconds: float("process_start_time_seconds", "Unix time at which the process started."),
            network_received_bytes: registrar.counter(
                "process_network_receive_bytes_total",
                "IP bytes received by all processes in this network namespace.",
            ),
            network_sent_bytes: registrar.counter(
                "process_network_transmit_bytes_total",
                "IP bytes sent by all processes in this network namespace.",
            ),
            log_dropped_lines: registrar.counter(
                "kelson_log_dropped_lines_total",
                "Log lines dropped because an output was blocked or failed.",
            ),
            os_fd_used: registrar.gauge("os_fd_used", "Open file descriptors."),
            os_fd_limit: registrar.gauge("os_fd_limit", "Limit on open file descriptors."),
        }
    }

    /// Returns the CPU time as of the last refresh.
    pub(super) fn cpu_seconds(&self) -> f64 {
        self.cpu_seconds.get()
    }

    /// Returns the resident memory as of the last refresh.
    pub(super) fn resident_bytes(&self) -> f64 {
        self.resident_bytes.get() as f64
    }

    /// Updates the metrics. Any that cannot be read keep their previous value.
    pub(super) fn refresh(&self) {
        self.log_dropped_lines.inc_by(log_backlog::dropped_lines() - self.log_dropped_lines.get());
        if let Some(usage) = os::process::Usage::current() {
            self.cpu_seconds.inc_by((usage.cpu_seconds - self.cpu_seconds.get()).max(0.0));
            self.virtual_bytes.set(usage.virtual_bytes);
            self.resident_bytes.set(usage.resident_bytes);
            self.threads.set(usage.threads);
            if let Some(seconds) = usage.start_time_seconds {
                self.start_time_seconds.set(seconds);
            }
        }
        if let Some(count) = os::process::open_descriptors() {
            self.open_fds.set(count as i64);
            self.os_fd_used.set(count as i64);
        }
        if let Some((received, sent)) = os::process::network_bytes() {
            self.network_received_bytes.inc_by(received.saturating_sub(self.network_received_bytes.get()));
            self.network_sent_bytes.inc_by(sent.saturating_sub(self.network_sent_bytes.get()));
        }
        let limit = |resource| rustix::process::getrlimit(resource).current;
        let files = limit(rustix::process::Resource::Nofile).map_or(i64::MAX, |files| files as i64);
        self.max_fds.set(files);
        self.os_fd_limit.set(files);
        self.virtual_max_bytes.set(limit(rustix::process::Resource::As).unwrap_or(u64::MAX) as f64);
    }
}
