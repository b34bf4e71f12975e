//! `kelson top`: a live view with one table per cluster, redrawn every few seconds. The data and the
//! tables come from `cluster_status`.

use std::io::{self, IsTerminal};
use std::time::Duration;

use futures_util::future::join_all;
use kelson_server::diagnosis::cluster::{Cluster, Sample, previous_sample};
use serde_json::{Value, json};
use tokio::time::sleep;

use crate::args::{Command, ExitError, Matches, duration, print, switch};
use crate::cluster_status::view::render_section;
use crate::cluster_status::{Poller, require_status, usage};
use crate::common::json_line;
use crate::terminal::{self, Screen};

/// The `top` command.
pub(crate) const TOP: Command = Command {
    name: "top",
    usage: "[address ...]",
    short: "Shows members, load, latencies and busy keys of one or more clusters, live",
    long: "Shows a live view of one or more clusters: alarms, and each member's role, size, apply lag, puts
and reads per second, watchers, p99 fsync and apply latency, CPU, memory, ID, uptime and quota use.
For kelson clusters it also shows free disk space, backup age and the main rows of kelson usage.

One endpoint per cluster is enough, and each cluster gets its own table. Press q to quit. If the
output is not a terminal, a single frame is printed. With --write-out json (-w json), one sample of
the members is printed as JSON.",
    example: "  kelson top
  kelson top 10.0.0.1:2379 10.1.0.1:2379 --interval 5s
  kelson top --once --endpoints https://10.0.0.1:2379 --cacert ca.pem --cert me.pem --key me.key",
    flags: &[
        duration("interval", "2s", "refresh interval, over which rates are computed"),
        switch("once", "print one frame as text"),
    ],
    run: Some(|matches| Box::pin(top(matches))),
    ..Command::EMPTY
};

/// Lower bound on `--interval`. Faster updates would be unreadable.
const INTERVAL_MIN: Duration = Duration::from_millis(100);
/// Time limit for querying one member, so that an unresponsive member does not freeze the display.
const MEMBER_TIMEOUT: Duration = Duration::from_secs(2);

async fn top(matches: Matches) -> Result<(), ExitError> {
    let interval = matches.duration("interval").max(INTERVAL_MIN);
    let mut poller = Poller::new(&matches, MEMBER_TIMEOUT).await?;
    let mut previous = poller.poll().await;
    let is_json = matches.text("write-out") == "json";
    if is_json || matches.is_on("once") || !io::stdout().is_terminal() {
        sleep(interval).await;
        let current = poller.poll().await;
        if is_json {
            let clusters: Vec<_> = current.iter().map(|cluster| cluster_json(cluster, &previous)).collect();
            print(json_line(&json!({ "clusters": clusters })))?;
        } else {
            print(render_frame(&poller, &current, &previous).await)?;
        }
        return require_status(&current);
    }
    let _screen = Screen::open()?;
    let mut quit = Box::pin(terminal::quit_requested());
    let mut output = render_frame(&poller, &previous, &[]).await;
    loop {
        print(terminal::fit(&format!("Press q to quit.\n{output}"), terminal::size()))?;
        tokio::select! {
            () = sleep(interval) => {}
            () = &mut quit => return Ok(()),
        }
        let current = poller.poll().await;
        output = render_frame(&poller, &current, &previous).await;
        previous = current;
    }
}

/// Renders each cluster, followed by the keys that take its space and its writes.
async fn render_frame(poller: &Poller, current: &[Cluster], previous: &[Cluster]) -> String {
    let width = terminal::output_width();
    let sections = current.iter().map(async |cluster| {
        let report = usage::fetch_overview(poller, cluster).await.filter(|report| report.total.bytes() > 0);
        let keys = report.map(|report| format!("\n{}", usage::render(&report, true, width)));
        render_section(cluster, previous, width) + keys.as_deref().unwrap_or_default()
    });
    join_all(sections).await.join("\n")
}

/// Describes a cluster for `--write-out json`. IDs are hexadecimal, and unknown values are null.
fn cluster_json(cluster: &Cluster, previous: &[Cluster]) -> Value {
    let hex = |id: u64| (id != 0).then(|| format!("{id:x}"));
    let members = cluster.members.iter().map(|entry| {
        let sample = entry.sample.as_ref().ok();
        let earlier = sample.and_then(|sample| previous_sample(previous, sample));
        let rate = |name: &str| sample?.rate_since(earlier?, name);
        let p99 = |name: &str| sample?.p99_since(earlier, name);
        let gauge = |name: &str| sample?.try_metric(name).map(|value| value as u64);
        let lag = sample.map(|sample| cluster.max_raft_index().saturating_sub(sample.status.raft_applied_index));
        json!({
            "id": hex(entry.member.id),
            "name": entry.name(),
            "endpoint": entry.endpoint,
            "error": entry.sample.as_ref().err(),
            "role": sample.map(|sample| cluster.managed_role(sample.member_id()).unwrap_or(sample.role())),
            "version": sample.map(Sample::version),
            "revision": sample.map(|sample| sample.status.header.unwrap_or_default().revision),
            "db_bytes": sample.map(|sample| sample.status.db_size),
            "lag_entries": lag,
            "puts_per_second": rate("etcd_mvcc_put_total"),
            "reads_per_second": rate("etcd_mvcc_range_total"),
            "watchers": gauge("etcd_debugging_mvcc_watcher_total"),
            "fsync_p99_seconds": p99("etcd_disk_wal_fsync_duration_seconds"),
            "apply_p99_seconds": p99("etcd_server_apply_duration_seconds"),
            "cpu_cores": rate("process_cpu_seconds_total"),
            "memory_bytes": gauge("process_resident_memory_bytes"),
        })
    });
    json!({
        "id": hex(cluster.id),
        "leader": cluster.leader().and_then(hex),
        "alarms": cluster.alarms(),
        "autopilot": cluster.autopilot,
        "members": members.collect::<Vec<_>>(),
    })
}
