//! The standard `process_*` metrics, read from `/proc` on each scrape. They stay at zero if `/proc`
//! is unavailable.

use std::fs;

use prometheus::{Counter, Gauge, IntCounter, IntGauge};

use super::Registrar;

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
        if let Some(stat) = fs::read_to_string("/proc/self/stat").ok().as_deref().and_then(parse_stat) {
            let ticks_per_second = rustix::param::clock_ticks_per_second() as f64;
            let spent = stat.cpu_ticks as f64 / ticks_per_second;
            self.cpu_seconds.inc_by((spent - self.cpu_seconds.get()).max(0.0));
            self.virtual_bytes.set(stat.virtual_bytes);
            self.resident_bytes.set(stat.resident_pages * rustix::param::page_size() as i64);
            self.threads.set(stat.threads);
            if let Some(boot) = boot_time_seconds() {
                self.start_time_seconds.set(boot + stat.start_ticks as f64 / ticks_per_second);
            }
        }
        if let Ok(entries) = fs::read_dir("/proc/self/fd") {
            // Exclude the descriptor used to read the directory.
            let count = entries.count().saturating_sub(1) as i64;
            self.open_fds.set(count);
            self.os_fd_used.set(count);
        }
        if let Some((received, sent)) =
            fs::read_to_string("/proc/self/net/netstat").ok().as_deref().and_then(parse_netstat)
        {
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

/// The exported fields of `/proc/self/stat`.
#[derive(Debug, PartialEq, Eq)]
struct Stat {
    cpu_ticks: u64,
    threads: i64,
    start_ticks: u64,
    virtual_bytes: i64,
    resident_pages: i64,
}

/// Parses `/proc/self/stat`. The command name may contain any character, so fields are counted from
/// the last `)`.
fn parse_stat(text: &str) -> Option<Stat> {
    let (_, after_name) = text.rsplit_once(')')?;
    let fields: Vec<_> = after_name.split_whitespace().collect();
    // proc(5) numbers fields from 1, and `fields` starts at field 3.
    let field = |number: usize| fields.get(number - 3);
    let ticks = |number| field(number)?.parse::<u64>().ok();
    Some(Stat {
        cpu_ticks: ticks(14)? + ticks(15)?,
        threads: field(20)?.parse().ok()?,
        start_ticks: ticks(22)?,
        virtual_bytes: field(23)?.parse().ok()?,
        resident_pages: field(24)?.parse().ok()?,
    })
}

/// Parses `InOctets` and `OutOctets` from the `IpExt` section, which has a line of names and a line
/// of values.
fn parse_netstat(text: &str) -> Option<(u64, u64)> {
    let mut parts = text.lines().filter_map(|line| line.strip_prefix("IpExt:"));
    let (names, values) = (parts.next()?, parts.next()?);
    let value = |wanted: &str| {
        let column = names.split_whitespace().position(|name| name == wanted)?;
        values.split_whitespace().nth(column)?.parse().ok()
    };
    Some((value("InOctets")?, value("OutOctets")?))
}

fn boot_time_seconds() -> Option<f64> {
    let stat = fs::read_to_string("/proc/stat").ok()?;
    stat.lines().find_map(|line| line.strip_prefix("btime "))?.trim().parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parentheses_in_the_command_name_do_not_shift_fields() {
        let text =
            "7 (a) b (c)) S 1 7 7 0 -1 4194560 100 0 0 0 30 12 0 0 20 0 5 0 900 1000000 250 18446744073709551615";
        let expected =
            Stat { cpu_ticks: 42, threads: 5, start_ticks: 900, virtual_bytes: 1_000_000, resident_pages: 250 };
        assert_eq!(parse_stat(text), Some(expected));
    }

    #[test]
    fn netstat_columns_are_found_by_name() {
        let text = "TcpExt: SyncookiesSent\nTcpExt: 1\nIpExt: InNoRoutes InOctets OutOctets\nIpExt: 0 52 7\n";
        assert_eq!(parse_netstat(text), Some((52, 7)));
        assert_eq!(parse_netstat("IpExt: InOctets\n"), None);
    }

    #[test]
    fn truncated_stat_is_rejected() {
        assert_eq!(parse_stat("7 (a) S 1 7"), None);
    }
}
