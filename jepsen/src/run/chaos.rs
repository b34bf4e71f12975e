//! Runs one workload against a cluster that the harness starts, while nemeses inject faults.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;

use super::load;
use crate::chaosfs::{Directories, describe_model};
use crate::cluster::{self, Cluster};
use crate::nemesis::Nemesis;
use crate::nemesis::lane::{Lane, OVERTIME_MAX};
use crate::nemesis::schedule::{Kind, Schedule, schedule};
use crate::nemesis::supervisor::Supervisor;
use crate::report::{RunDir, Verdict};
use crate::siege;
use crate::target::{ServerFailed, Template};

/// Cluster startup timeout.
const START_MAX: Duration = Duration::from_secs(60);
/// `--replace-dead-after` of self-healing clusters. Some partitions last longer, and some do not.
pub(super) const GRACE: Duration = Duration::from_secs(6);
/// Name of the schedule file in a run directory.
pub const SCHEDULE: &str = "schedule.json";
/// Log fragments that indicate a panic or crash.
const PANICS: [&str; 5] = ["panicked at", "\"msg\":\"panicked\"", "panic: ", "fatal error: ", "SIGSEGV"];
/// Maximum number of panic lines to report.
const PANIC_LINES_MAX: usize = 3;

/// Options of a cluster run.
pub struct Options {
    /// The server under test.
    pub template: Template,
    /// The cluster size.
    pub members: u32,
    /// The fault kinds to inject.
    pub kinds: Vec<Kind>,
    /// An explicit fault schedule. If `None`, it is generated from the seed.
    pub schedule: Option<Schedule>,
    /// Durability model for directory entries, if chaosfs is used.
    pub directories: Directories,
    /// The workload. [`run`] sets its endpoints, nemeses and output directory.
    pub load: load::Options,
}

impl Options {
    /// Returns the command-line arguments that reproduce the run stored in `dir`.
    fn arguments(&self, dir: &RunDir) -> Vec<String> {
        let kinds = self.kinds.iter().map(|kind| kind.name()).collect::<Vec<_>>().join(",");
        let (load, time) = (&self.load, format!("{}s", self.load.time.as_secs()));
        let rules = match self.directories {
            Directories::Strict => "strict",
            Directories::Journal => "journal",
        };
        let pairs = [
            ("--members", self.members.to_string()),
            ("--workload", load.kind.name().into()),
            ("--time", time),
            ("--seed", load.seed.to_string()),
            ("--clients", load.clients.to_string()),
            ("--rate", load.rate.to_string()),
            ("--readers", load.readers.to_string()),
            ("--deadline-ms", load.deadline.as_millis().to_string()),
            ("--dirs", rules.into()),
            ("--binary", self.template.binary.display().to_string()),
        ];
        let mut words = vec!["run".to_owned()];
        words.extend(pairs.into_iter().flat_map(|(name, value)| [name.to_owned(), value]));
        if !kinds.is_empty() {
            words.extend(["--nemesis".to_owned(), kinds]);
        }
        if let Some(keys) = load.keys {
            words.extend(["--keys".to_owned(), keys.to_string()]);
        }
        if self.schedule.is_some() {
            words.extend(["--schedule".to_owned(), dir.join(SCHEDULE).display().to_string()]);
        }
        words.extend(self.template.arguments.iter().map(|argument| format!("--etcd-args={argument}")));
        words.extend(self.template.environment.iter().map(|(name, value)| format!("--env={name}={value}")));
        words.extend(self.template.storage.iter().flatten().map(|storage| storage.flag()));
        words.extend(self.template.torn_pages.map(|model| model.flag().to_owned()));
        if self.template.link_delay_ms > 0 {
            words.push(format!("--link-delay-ms={}", self.template.link_delay_ms));
        }
        if self.template.tls {
            words.push("--tls".into());
        }
        if load.serializable {
            words.push("--serializable-reads".into());
        }
        words
    }
}

/// Starts a cluster, runs the workload under faults, heals the cluster and checks the history.
pub async fn run(options: Options) -> anyhow::Result<Verdict> {
    run_with_overtime(options, OVERTIME_MAX).await
}

/// Like [`run`], with a default for the extra time for faults that have not taken effect.
pub async fn run_with_overtime(mut options: Options, overtime: Duration) -> anyhow::Result<Verdict> {
    let overtime = options.load.overtime.unwrap_or(overtime);
    let has_users = options.load.kind.has_users();
    let is_api = options.load.kind == crate::workload::Kind::Api;
    options.kinds.retain(|kind| {
        let reason = match kind {
            _ if has_users && kind.is_hostile_client() => "its clients do not authenticate",
            _ if has_users && Kind::DEGRADED.contains(kind) => "the workload's auth changes can starve its probes",
            Kind::Compact | Kind::DiskFull if is_api => "the api workload must cause all compactions and alarms itself",
            _ if options.members < 3 && Kind::DEGRADED.contains(kind) => "it needs 3 or more members",
            _ => return true,
        };
        eprintln!("jepsen: skipping nemesis {}: {reason}", kind.name());
        false
    });
    let name = format!("{}-{}", options.load.kind.name(), options.members);
    let dir = RunDir::begin(options.load.out.as_deref(), &name, options.load.seed)?;
    let arguments = options.arguments(&dir);
    let Options { mut template, members, kinds, schedule: given, directories, mut load } = options;
    load.arguments = arguments;
    // The flag would also limit the script of a replay.
    if !is_api || load.overtime.is_some() {
        load.arguments.push(format!("--overtime={}s", overtime.as_secs()));
    }
    if is_api && template.is_kelson() {
        template.arguments.insert(0, super::api::FREQUENT_PROGRESS.into());
    }
    if is_api && members >= 3 {
        template = template.with_installs();
    }
    if kinds.iter().any(|kind| Kind::SELF_HEAL.contains(kind)) {
        anyhow::ensure!(members >= 3 && template.is_kelson(), "wipe, spare and priority need 3 or more kelson members");
        template = template.with_self_heal(GRACE);
    }
    let schedule = given.unwrap_or_else(|| schedule(&kinds, load.seed, load.time));
    dir.write_json(SCHEDULE, &schedule)?;
    load.target = template.binary.display().to_string();
    (load.version, load.sha256) = (template.version(), template.sha256());
    let disks = kinds.iter().any(|kind| kind.needs_chaosfs()).then_some(directories);
    let disk_model = disks.map(|directories| describe_model(directories, template.torn_pages()));
    let (is_on_chaosfs, link_delay_ms) = (disks.is_some(), template.link_delay_ms);
    let (clocks, has_low_limits) = (kinds.contains(&Kind::Clock), kinds.iter().any(|kind| kind.is_hostile_client()));
    let (has_host_names, pipes_logs) = (kinds.contains(&Kind::SlowResolver), kinds.contains(&Kind::BlockedLog));
    let options = cluster::Options {
        template: template.clone(),
        members,
        disks,
        clocks,
        has_host_names,
        pipes_logs,
        has_low_limits,
        has_users,
        dir: dir.clone(),
    };
    let cluster = Arc::new(Cluster::new(options)?);
    if is_api {
        super::api::prepare(&cluster);
    }
    crate::progress::set("starting the members");
    cluster.start_all(START_MAX).await.map_err(|error| template.first_start_error(error))?;
    if link_delay_ms > 0 {
        println!("peer links are delayed by {link_delay_ms} ms in each direction; {} clients", load.clients);
    }
    if has_low_limits {
        siege::fill(cluster.client_socket(0)?, 0)
            .await
            .context("populating the store for the hostile-client nemeses")?;
    }
    load.credentials = cluster.credentials().cloned();
    load.endpoints = (0..members).map(|member| cluster.url(member)).collect();
    load.kinds = kinds.iter().map(|kind| kind.name().to_owned()).collect();
    let running_lanes = Arc::new(());
    load.nemeses = vec![Box::new(Supervisor { cluster: cluster.clone(), running_lanes: running_lanes.clone() })];
    for (lane, steps) in schedule {
        let (cluster, running_lanes) = (cluster.clone(), running_lanes.clone());
        let nemesis: Box<dyn Nemesis> = Box::new(Lane { cluster, steps, lane, overtime, running_lanes });
        load.nemeses.push(nemesis);
    }
    drop(running_lanes);
    let recorded = load::record(load, Some(cluster.clone())).await;
    let ended = cluster.ended();
    if let (Err(_), Some((member, status, log)), false) = (&recorded, ended.first(), is_on_chaosfs) {
        // The exit explains the error. On a real disk, the harness cannot have caused it.
        return Err(ServerFailed::from_log(format!("member {member} exited unexpectedly ({status}): {log}"), log));
    }
    let mut history = recorded.inspect_err(|_| disk_model.iter().for_each(|model| println!("{model}")))?;
    history.plan.disk_model = disk_model.unwrap_or_default();
    for (member, status, log) in ended {
        history.faults.push(broken("ended by itself", member, format!("{status}: {log}"), history.plan.healed));
    }
    for member in (0..cluster.machines()).filter(|member| cluster.log(*member).exists()) {
        if let Some(text) = panics(&cluster.log(member))? {
            history.faults.push(broken("panic", member, text, history.plan.healed));
        }
    }
    load::store(&history, &dir)
}

/// Builds a window for a server failure that no history shows. See
/// [`Windows::broken`](crate::nemesis::Windows).
pub(super) fn broken(what: &str, member: u32, evidence: String, at: u64) -> crate::history::files::Fault {
    let name = format!("{}{what}", crate::nemesis::FAILURE_PREFIX);
    crate::history::files::Fault {
        name,
        nodes: vec![member],
        start: at,
        end: at,
        evidence,
        effect: 1,
        ..Default::default()
    }
}

/// Returns the first log lines that indicate a panic, if any.
pub(super) fn panics(log: &Path) -> std::io::Result<Option<String>> {
    let text = String::from_utf8_lossy(&std::fs::read(log)?).into_owned();
    let lines: Vec<&str> =
        text.lines().filter(|line| PANICS.iter().any(|word| line.contains(word))).take(PANIC_LINES_MAX).collect();
    Ok((!lines.is_empty()).then(|| lines.join(" | ")))
}
