//! `kelson top`: clusters as they are now, a table each, drawn anew every few seconds. What is in it comes from `vitals`.

use std::collections::BTreeMap;
use std::io::{self, IsTerminal};
use std::time::Duration;

use kelson::config::go_parse::byte_size;
use tokio::time::sleep;

use crate::args::{Command, ExitError, Given, duration, print, switch};
use crate::client::cluster_status::{Cluster, Observer, Seen, Vitals, require_status};
use crate::printable::{MESSAGE_CHARS_MAX, NAME_CHARS_MAX, printable};
use crate::table::table;
use crate::terminal::{self, Screen};

/// `top`.
pub const TOP: Command = Command {
    name: "top",
    usage: "[address ...]",
    short: "Shows members, load, latencies and busy keys of one or more clusters, live",
    long: "Shows clusters as they are now: members with their role, size, how far they are behind, puts and reads a
second, watchers, the slowest hundredth of fsyncs and applies, CPU and memory; alarms; and, of kelson, the
prefixes of keys that are written most.

Endpoints of several clusters make a table each; one endpoint is enough for a cluster. q ends it. Written to a
pipe it is one frame.",
    example: "  kelson top
  kelson top 10.0.0.1:2379 10.1.0.1:2379 --interval 5s
  kelson top --once --endpoints https://10.0.0.1:2379 --cacert ca.pem --cert me.pem --key me.key",
    flags: &[
        duration("interval", "2s", "time between two frames, and that of which rates are"),
        switch("once", "print one frame as text"),
    ],
    run: Some(|given| Box::pin(top(given))),
    ..Command::EMPTY
};

/// Prefixes that are shown of a cluster.
const PREFIXES_MAX: usize = 10;
/// Nobody can read faster.
const INTERVAL_MIN: Duration = Duration::from_millis(100);
/// What does not answer is waited for no longer, lest the picture stands still.
const PATIENCE: Duration = Duration::from_secs(2);

const TITLES: [&str; 12] = [
    "member",
    "role",
    "version",
    "db size",
    "behind",
    "puts/s",
    "reads/s",
    "watchers",
    "fsync p99",
    "apply p99",
    "cpu",
    "memory",
];

async fn top(given: Given) -> Result<(), ExitError> {
    let interval = given.duration("interval").max(INTERVAL_MIN);
    let mut observer = Observer::new(&given, PATIENCE).await?;
    let mut before = observer.look().await;
    if given.is_on("once") || !io::stdout().is_terminal() {
        sleep(interval).await;
        let now = observer.look().await;
        print(frame(&now, &before))?;
        return require_status(&now);
    }
    let _screen = Screen::open()?;
    let mut left = Box::pin(terminal::left());
    let mut shown = frame(&before, &[]);
    loop {
        print(terminal::fit(&shown, terminal::size()))?;
        tokio::select! {
            () = sleep(interval) => {}
            () = &mut left => return Ok(()),
        }
        let now = observer.look().await;
        shown = frame(&now, &before);
        before = now;
    }
}

/// All clusters; rates are those since an earlier look.
pub fn frame(now: &[Cluster], before: &[Cluster]) -> String {
    let part = |cluster: &Cluster| {
        let prefixes = prefixes(cluster, before);
        let prefixes = if prefixes.is_empty() { prefixes } else { format!("\n{prefixes}") };
        format!("{}{prefixes}", describe(cluster, before))
    };
    now.iter().map(part).collect::<Vec<_>>().join("\n")
}

/// The earlier vitals of a member.
pub fn earlier<'a>(before: &'a [Cluster], vitals: &Vitals) -> Option<&'a Vitals> {
    let all = before.iter().flat_map(|cluster| &cluster.members).filter_map(|seen| seen.vitals.as_ref().ok());
    all.into_iter().find(|earlier| {
        let id = |vitals: &Vitals| vitals.status.header.unwrap_or_default().cluster_id;
        earlier.member_id() == vitals.member_id() && id(earlier) == id(vitals)
    })
}

/// A line about a cluster, and the table of its members.
pub fn describe(cluster: &Cluster, before: &[Cluster]) -> String {
    let name = |id: u64| {
        let seen = cluster.members.iter().find(|seen| seen.member.id == id);
        seen.map_or_else(|| format!("{id:x}"), Seen::name)
    };
    let leader = cluster.leader().map_or("none".to_owned(), name);
    let revisions = cluster.vitals().map(|vitals| vitals.status.header.unwrap_or_default().revision);
    let revision = revisions.max().unwrap_or(0);
    let index = cluster.index();
    let mut rows = Vec::new();
    let mut missing = String::new();
    for seen in &cluster.members {
        match &seen.vitals {
            Ok(vitals) => rows.push([vec![seen.name()], row(vitals, earlier(before, vitals), index)].concat()),
            Err(reason) => {
                let state = if seen.authentication_advice().is_some() { "running" } else { "absent" };
                rows.push([vec![seen.name(), state.to_owned()], vec!["-".to_owned(); TITLES.len() - 2]].concat());
                missing += &format!("{}: {}\n", seen.name(), printable(reason, MESSAGE_CHARS_MAX));
            }
        }
    }
    let alarms = cluster.alarms();
    let alarms = if alarms.is_empty() { "none".to_owned() } else { printable(&alarms.join(", "), MESSAGE_CHARS_MAX) };
    let title = match cluster.id {
        0 if cluster.vitals().next().is_some() => "who else is in the cluster is not known here".to_owned(),
        0 => match cluster.members.iter().find_map(Seen::authentication_advice) {
            Some(advice) => format!("authentication required. {advice}"),
            None => "nobody answers".to_owned(),
        },
        id => format!("cluster {id:x}: leader {leader}, revision {revision}, alarms {alarms}"),
    };
    format!("{title}\n{}{missing}", table(&TITLES, &rows))
}

fn row(vitals: &Vitals, before: Option<&Vitals>, index: u64) -> Vec<String> {
    let rate = |name: &str| before.and_then(|before| vitals.rate_since(before, name));
    let count = |rate: Option<f64>| rate.map_or("-".to_owned(), |rate| format!("{rate:.0}"));
    let p99 = |name: &str| vitals.p99_since(before, name).map_or("-".to_owned(), milliseconds);
    let role = match vitals {
        _ if vitals.is_leader() => "leader",
        _ if vitals.status.is_learner => "learner",
        _ => "follower",
    };
    vec![
        role.to_owned(),
        vitals.version(),
        byte_size(vitals.status.db_size.max(0).unsigned_abs()),
        index.saturating_sub(vitals.status.raft_applied_index).to_string(),
        count(rate("etcd_mvcc_put_total")),
        count(rate("etcd_mvcc_range_total")),
        count(vitals.known_metric("etcd_debugging_mvcc_watcher_total")),
        p99("etcd_disk_wal_fsync_duration_seconds"),
        p99("etcd_server_apply_duration_seconds"),
        rate("process_cpu_seconds_total").map_or("-".to_owned(), |cores| format!("{:.0}%", cores * 100.0)),
        vitals.known_metric("process_resident_memory_bytes").map_or("-".to_owned(), |bytes| byte_size(bytes as u64)),
    ]
}

/// `0.0123` as `12.3 ms`.
pub fn milliseconds(seconds: f64) -> String {
    format!("{:.1} ms", seconds * 1000.0)
}

/// The prefixes of keys that are written most, or else hold most; empty where no member tells.
fn prefixes(cluster: &Cluster, before: &[Cluster]) -> String {
    let tells = |vitals: &&Vitals| vitals.metric("kelson_prefix_keys") > 0.0;
    let Some(vitals) = cluster.vitals().find(tells) else { return String::new() };
    let figures = |vitals: &Vitals, name: &str| -> BTreeMap<String, f64> {
        vitals.metrics.iter().flat_map(|metrics| metrics.by_label(name, "prefix").collect::<Vec<_>>()).collect()
    };
    let [keys, bytes, writes] =
        ["keys", "bytes", "writes_total"].map(|name| figures(vitals, &format!("kelson_prefix_{name}")));
    let earlier = earlier(before, vitals);
    let seconds = earlier.map_or(f64::INFINITY, |earlier| (vitals.at - earlier.at).as_secs_f64().max(0.001));
    let writes_before = earlier.map(|earlier| figures(earlier, "kelson_prefix_writes_total")).unwrap_or_default();
    let mut watchers = BTreeMap::new();
    for (prefix, count) in cluster.vitals().flat_map(|vitals| figures(vitals, "kelson_prefix_watchers")) {
        *watchers.entry(prefix).or_insert(0.0) += count;
    }
    let at = |figures: &BTreeMap<String, f64>, prefix: &String| figures.get(prefix).copied().unwrap_or(0.0);
    // Members tell only of some prefixes. Nobody knows when one was written that was not among them before.
    let rate = |prefix: &String| {
        writes_before.get(prefix).map_or(0.0, |before| (at(&writes, prefix) - before).max(0.0) / seconds)
    };
    let mut busiest: Vec<_> = keys.keys().map(|prefix| (rate(prefix), at(&bytes, prefix), prefix)).collect();
    busiest.sort_by(|one, other| other.0.total_cmp(&one.0).then(other.1.total_cmp(&one.1)));
    let row = |(rate, bytes, prefix): &(f64, f64, &String)| {
        let number = |value: f64| format!("{value:.0}");
        vec![
            if prefix.is_empty() { "(others)".to_owned() } else { printable(prefix, NAME_CHARS_MAX) },
            number(at(&keys, prefix)),
            byte_size(*bytes as u64),
            number(*rate),
            number(at(&watchers, prefix)),
        ]
    };
    let rows: Vec<_> = busiest.iter().take(PREFIXES_MAX).map(row).collect();
    table(&["prefix", "keys", "size", "writes/s", "watchers"], &rows)
}

#[cfg(test)]
mod tests {
    use kelson::proto::etcdserverpb::{Member, StatusResponse};

    use super::*;
    use crate::client::scrape::Scrape;

    /// A cluster of one member with this page of metrics.
    fn cluster(at: Duration, metrics: Result<&str, &str>) -> [Cluster; 1] {
        let metrics = metrics.map(Scrape::parse).map_err(str::to_owned);
        let vitals = Ok(Vitals { status: StatusResponse::default(), at, metrics, ahead_seconds: None });
        let seen = Seen { member: Member::default(), endpoint: "here".to_owned(), vitals };
        [Cluster { id: 9, members: vec![seen] }]
    }

    #[test]
    fn text_from_clients_and_servers_is_escaped_and_capped() {
        let text = format!("\x1b[2J\u{9b}\u{202e}{}", "x".repeat(5000));
        let mut clusters = cluster(Duration::ZERO, Ok(&format!("kelson_prefix_keys{{prefix=\"{text}\"}} 1\n")));
        let status = &mut clusters[0].members[0].vitals.as_mut().unwrap().status;
        (status.version, status.errors) = (text.clone(), vec![format!("memberID:1 alarm:{text}")]);
        let member = Member { id: 7, name: text.clone(), ..Default::default() };
        clusters[0].members.push(Seen { member, endpoint: String::new(), vitals: Err(text) });
        let shown = frame(&clusters, &[]);
        assert_eq!(shown.matches(r"\x1b[2J\u{9b}\u{202e}x").count(), 6, "{shown}");
        assert!(!shown.contains('\x1b') && shown.lines().all(|line| line.chars().count() < 700), "{shown}");
    }

    #[test]
    fn a_figure_that_is_no_number_ends_nothing() {
        let page = "kelson_prefix_keys{prefix=\"a\"} 1\nkelson_prefix_keys{prefix=\"b\"} 1\nkelson_prefix_bytes{prefix=\"a\"} NaN\n";
        let text = frame(&cluster(Duration::ZERO, Ok(page)), &[]);
        assert!(text.contains(" a │") && text.contains(" b │"), "{text}");
    }

    #[test]
    fn a_leader_that_is_not_reached_is_named_by_the_others() {
        let mut clusters = cluster(Duration::ZERO, Ok(""));
        clusters[0].members[0].vitals.as_mut().unwrap().status.leader = 7;
        let member = Member { id: 7, name: "a".to_owned(), ..Default::default() };
        clusters[0].members.push(Seen { member, endpoint: String::new(), vitals: Err("no".to_owned()) });
        let title = |clusters: &[Cluster]| frame(clusters, &[]).lines().next().unwrap().to_owned();
        assert_eq!(title(&clusters), "cluster 9: leader a, revision 0, alarms none");
        clusters[0].id = 0;
        assert!(!title(&clusters).contains("nobody answers"), "one does, and it does not know the others");
    }

    /// A page that did not come in time made millions of puts a second of all since the start.
    #[test]
    fn rates_are_of_what_both_looks_have_seen() {
        let page = "etcd_mvcc_put_total 7000000\nkelson_prefix_keys{prefix=\"a\"} 1\nkelson_prefix_writes_total{prefix=\"a\"} 7000000\n";
        let other = "etcd_mvcc_put_total 6999000\nkelson_prefix_keys{prefix=\"b\"} 1\n";
        let now = || cluster(Duration::from_secs(2), Ok(page));
        let rows = |now: &[Cluster], before| {
            let text = frame(now, &cluster(Duration::ZERO, before));
            let words = |line: &str| line.split_whitespace().collect::<Vec<_>>().join(" ");
            text.lines().filter(|line| line.starts_with("│ ")).map(words).collect::<Vec<_>>()
        };
        let late = rows(&now(), Err("it took too long"));
        assert!(late[1].contains("│ 0 B │ 0 │ - │ - │"), "{late:?}");
        assert_eq!(late[3], "│ a │ 1 │ 0 B │ 0 │ 0 │");
        let both = rows(&now(), Ok(other));
        assert!(both[1].contains("│ 0 B │ 0 │ 500 │ - │"), "{both:?}");
        assert_eq!(both[3], "│ a │ 1 │ 0 B │ 0 │ 0 │", "it was not told of before");
        let unseen = rows(&cluster(Duration::from_secs(2), Err("404")), Ok(page));
        assert!(unseen[1].ends_with("│ 0 B │ 0 │ - │ - │ - │ - │ - │ - │ - │"), "no load is not known: {unseen:?}");
    }
}
