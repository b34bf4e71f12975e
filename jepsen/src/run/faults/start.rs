//! Bootstrap scenarios: a first start that is killed, and the diagnostics of a member that cannot
//! form a cluster.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use super::Finding;
use super::fixture::{Fixture, POLL_INTERVAL, START_MAX, paths_below};
use super::membership::{MISSING, one_of_three};
use crate::client::Client;
use crate::history::{Action, Outcome, Value};
use crate::target::{Launch, Template};

/// Marker in the names of files that a member quarantines as corrupt.
const QUARANTINE_MARKER: &str = ".bad";
/// Time for a member under writes to create all its initial files.
const FIRST_FILES: Duration = Duration::from_secs(8);
/// Number and size of the puts, which fill one data file of the minimum size.
const PUTS: u64 = 20;
const PUT_BYTES: u32 = 3500;
/// Polling interval for the data directory.
const DIR_POLL_INTERVAL: Duration = Duration::from_millis(1);
/// A password variable, as container images set it.
const PASSWORD: (&str, &str) = ("ETCD_ROOT_PASSWORD", "correct-horse");
/// The flag from which the cluster ID is derived.
const TOKEN: &str = "--initial-cluster-token";

pub async fn killed(template: &Template, log: PathBuf) -> anyhow::Result<Finding> {
    let template = &template.clone().with_small_cache();
    let mut fixture = Fixture::new(template, log.clone(), false)?;
    let (dir, mut kills) = (fixture.data_dir(), 0);
    let all = write_until(template, &dir, &log, usize::MAX).await?;
    // The first files appear one at a time, so kill at each. Later files appear in bursts, so kill
    // at every tenth.
    for files in (1..all).filter(|files| *files <= 25 || files % 10 == 0) {
        fixture.kill()?;
        std::fs::remove_dir_all(&dir)?;
        write_until(template, &dir, &log, files).await?;
        kills += 1;
        let client = match fixture.start().await? {
            Ok(client) => client,
            Err(error) => {
                return Ok(Finding::invalid(format!(
                    "restart failed after a kill at file {files}: {error}; {}",
                    fixture.last_log_lines()
                )));
            }
        };
        fixture.put_acknowledged(&client, 1, 200).await?;
        if let Some(quarantined) =
            paths_below(&dir).iter().find(|path| path.to_string_lossy().contains(QUARANTINE_MARKER))
        {
            return Ok(Finding::invalid(format!(
                "after a kill at file {files}, the restart quarantined {}",
                quarantined.display()
            )));
        }
    }
    Ok(Finding::valid(format!("killed {kills} times while creating {all} files; every restart accepted writes")))
}

/// Starts a member, writes to it, and kills it once it has `files` files or [`FIRST_FILES`] has
/// elapsed. Returns the number of files.
async fn write_until(template: &Template, dir: &Path, log: &Path, files: usize) -> anyhow::Result<usize> {
    let (mut server, started) = (template.start(dir, log)?, Instant::now());
    let client = Client::connect_lazy(&template.url(), None, FIRST_FILES)?;
    let writing = async {
        for operation in 0..PUTS {
            let put =
                Action::Put { key: "first".into(), value: Value { operation, part: 0, length: PUT_BYTES }, lease: 0 };
            while !matches!(client.perform(&put).await, Outcome::Acknowledged(_)) {
                tokio::time::sleep(DIR_POLL_INTERVAL).await;
            }
        }
        std::future::pending::<()>().await;
    };
    let watching = async {
        while paths_below(dir).len() < files && started.elapsed() < FIRST_FILES {
            tokio::time::sleep(DIR_POLL_INTERVAL).await;
        }
    };
    tokio::select! { () = writing => {}, () = watching => {} }
    server.kill(|| ())?;
    Ok(paths_below(dir).len())
}

pub async fn logs_while_waiting(template: &Template, log: PathBuf) -> anyhow::Result<Finding> {
    let dir = tempfile::Builder::new().prefix("jepsen-").tempdir()?;
    let launch = Launch { environment: vec![(PASSWORD.0.into(), PASSWORD.1.into())], ..one_of_three(template) };
    let server = template.start_as(&launch, &dir.path().join("data"), &log)?;
    let names_them = |line: &str| line.contains("missing") && MISSING.iter().all(|(name, _)| line.contains(name));
    let started = Instant::now();
    while !server.log_text()?.lines().any(names_them) {
        if started.elapsed() > START_MAX {
            return Ok(Finding::invalid(format!("the log did not name the missing members within {START_MAX:?}")));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(match server.log_text()?.lines().find(|line| line.contains(PASSWORD.1)) {
        None => Finding::valid(format!("the log named the missing members after {:.1?}", started.elapsed())),
        Some(line) => Finding::invalid(format!("the password is in the log: {line}")),
    })
}

pub async fn other_token(template: &Template, log: PathBuf) -> anyhow::Result<Finding> {
    let dir = tempfile::Builder::new().prefix("jepsen-").tempdir()?;
    let templates = [("a", template.clone()), ("b", template.on_other_ports()?)];
    let members = templates.each_ref().map(|(name, template)| format!("{name}={}", template.single_member().peer_url));
    let mut servers = Vec::new();
    for (name, mut template) in templates {
        template.arguments.push(format!("{TOKEN}={name}"));
        let launch = Launch { name: name.into(), initial_cluster: members.join(","), ..template.single_member() };
        servers.push(template.start_as(&launch, &dir.path().join(name), &log.with_extension(format!("{name}.log")))?);
    }
    let started = Instant::now();
    while started.elapsed() < START_MAX {
        for server in &servers {
            if server.log_text()?.lines().any(|line| line.contains("mismatch") && line.contains(TOKEN)) {
                return Ok(Finding::valid(format!("the log named the flag after {:.1?}", started.elapsed())));
            }
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(Finding::invalid(format!("the log did not name {TOKEN} within {START_MAX:?}: {}", servers[0].log_tail())))
}
