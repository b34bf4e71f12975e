//! The fixture shared by the fault scenarios: a data directory, a server and a sequential client.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::Context;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::api::BUILT_IN_KEYS;
use crate::chaosfs::{ChaosFs, Directories};
use crate::check::durability::Ledger;
use crate::client::Client;
use crate::cluster::Volume;
use crate::history::{Action, Operation, Value};
use crate::observe::observe;
use crate::target::{Launch, NotReady, Server, Template};

/// Server startup timeout.
pub const START_MAX: Duration = Duration::from_secs(20);
const REQUEST_DEADLINE: Duration = Duration::from_secs(3);
const OBSERVER_DEADLINE: Duration = Duration::from_secs(20);
/// Time limit for a learner to replicate a few megabytes.
const CATCH_UP_MAX: Duration = Duration::from_secs(30);
/// Polling interval.
pub const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The fixture of one scenario: its files, its history and its server.
pub struct Fixture {
    // Field order is drop order: the server, then its disk.
    pub server: Option<Server>,
    volume: Volume,
    template: Template,
    log: PathBuf,
    pub operations: Vec<Operation>,
    started: Instant,
}

impl Fixture {
    /// Creates a fixture on chaosfs with journalled directories if `chaos` is set, otherwise on a
    /// real file system.
    pub fn new(template: &Template, log: PathBuf, chaos: bool) -> anyhow::Result<Self> {
        let volume = Volume::new(chaos.then_some(Directories::Journal))?;
        let (template, started) = (template.clone(), Instant::now());
        Ok(Self { server: None, volume, template, log, operations: Vec::new(), started })
    }

    pub fn fs(&self) -> anyhow::Result<&ChaosFs> {
        self.volume.fs.as_ref().context("this scenario does not run on chaosfs")
    }

    pub fn data_dir(&self) -> PathBuf {
        self.volume.data_dir()
    }

    /// Starts the server. The inner error means that it did not become ready.
    pub async fn start(&mut self) -> anyhow::Result<Result<Client, NotReady>> {
        let mut server = self.template.start(&self.data_dir(), &self.log)?;
        let ready = server.ready(START_MAX).await;
        self.server = Some(server);
        Ok(ready.map(|client| client.with_deadline(REQUEST_DEADLINE)))
    }

    /// Starts the server before any fault is injected, so a failed start is an error.
    pub async fn start_healthy(&mut self) -> anyhow::Result<Client> {
        let ready = self.start().await?;
        ready.map_err(|error| anyhow::anyhow!("the server failed to start on a healthy disk: {error}"))
    }

    /// Starts a second server on the same data directory, with different ports.
    pub fn second(&self) -> anyhow::Result<Server> {
        Ok(self.template.on_other_ports()?.start(&self.data_dir(), &self.log.with_extension("second.log"))?)
    }

    /// Adds a learner and starts it, with its data on a real disk.
    pub async fn join(&self, client: &Client) -> anyhow::Result<Learner> {
        let template = self.template.on_other_ports()?;
        let (first, own) = (self.template.single_member(), template.single_member());
        client.add_member(&own.peer_url, true).await?;
        let initial_cluster = format!("{},learner={}", first.initial_cluster, own.peer_url);
        let launch = Launch { name: "learner".into(), initial_cluster, joins: true, ..own };
        let dir = tempfile::Builder::new().prefix("jepsen-").tempdir()?;
        let server = template.start_as(&launch, &dir.path().join("data"), &self.log.with_extension("learner.log"))?;
        Ok(Learner { server, _dir: dir })
    }

    pub fn server(&mut self) -> anyhow::Result<&mut Server> {
        self.server.as_mut().context("no server was started")
    }

    /// Returns the `reason` from `/health`, ignoring the NOSPACE alarm. It is empty if the member
    /// is healthy.
    pub async fn health(&self) -> anyhow::Result<String> {
        let mut socket = TcpStream::connect(("127.0.0.1", self.template.port)).await?;
        let request = b"GET /health?exclude=NOSPACE HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n";
        socket.write_all(request).await?;
        let mut answer = String::new();
        socket.read_to_string(&mut answer).await?;
        let (_, body) = answer.split_once("\r\n\r\n").context("malformed HTTP response from /health")?;
        let body: serde_json::Value = serde_json::from_str(body)?;
        Ok(body["reason"].as_str().context("the /health response has no `reason` field")?.to_owned())
    }

    /// Kills the server with SIGKILL.
    pub fn kill(&mut self) -> anyhow::Result<()> {
        if let Some(server) = &mut self.server {
            self.volume.kill(server)?;
        }
        Ok(())
    }

    /// Kills the server and discards every unsynced page.
    pub fn power_cut(&mut self) -> anyhow::Result<()> {
        self.kill()?;
        if let Some(fs) = &mut self.volume.fs {
            fs.power_cut(0.0, 1)?;
        }
        Ok(())
    }

    /// Puts a new key. Returns true if the write was acknowledged.
    pub async fn put(&mut self, client: &Client, length: u32) -> bool {
        let id = self.operations.len() as u64 + 1;
        let value = Value { operation: id, part: 0, length };
        let action = Action::Put { key: format!("fault/{id:06}"), value, lease: 0 };
        let start = self.now();
        let outcome = client.perform(&action).await;
        let operation = Operation { id, process: 0, start, end: self.now(), action, outcome };
        let answered = operation.answer().is_some();
        self.operations.push(operation);
        answered
    }

    /// Performs `count` puts on a healthy disk. All must be acknowledged.
    pub async fn put_acknowledged(&mut self, client: &Client, count: usize, length: u32) -> anyhow::Result<()> {
        for _ in 0..count {
            anyhow::ensure!(
                self.put(client, length).await,
                "a put failed on a healthy disk: {:?}",
                self.operations.last()
            );
        }
        Ok(())
    }

    fn now(&self) -> u64 {
        self.started.elapsed().as_nanos() as u64
    }

    /// Returns the number of acknowledged requests.
    pub fn answered(&self) -> usize {
        self.operations.iter().filter(|operation| operation.answer().is_some()).count()
    }

    /// Checks the state of the running server. Returns a one-line description of any violations.
    pub async fn judge(&self, client: &Client) -> anyhow::Result<Option<String>> {
        let mut ledger = Ledger::new();
        let client = client.clone().with_deadline(OBSERVER_DEADLINE);
        Ok(match observe(&client, &ledger, 0, || self.now()).await {
            Ok(seen) => {
                if !self.template.is_kelson() {
                    let mut built_in = seen.state.clone();
                    built_in.retain(|kv| BUILT_IN_KEYS.contains(&kv.key.as_str()));
                    ledger =
                        Ledger::starting_with(&built_in, built_in.iter().map(|kv| kv.mod_revision).max().unwrap_or(1));
                    ledger.lacks_versions = seen.state.iter().all(|kv| kv.version == 0);
                }
                let violations = ledger.judge(&self.operations, &seen);
                violations.first().map(|first| {
                    format!(
                        "violations: {}, lost writes: {}; first violation: {first}",
                        violations.len(),
                        ledger.totals().lost
                    )
                })
            }
            Err(error) => Some(format!("cannot read the server's state: {error}")),
        })
    }

    /// Restarts the server on the surviving data and checks it. Returns a description of any
    /// failure.
    pub async fn restart_and_judge(&mut self) -> anyhow::Result<Option<String>> {
        self.kill()?;
        match self.start().await? {
            Ok(client) => self.judge(&client).await,
            Err(error) => Ok(Some(format!("the server failed to restart: {error}; {}", self.last_log_lines()))),
        }
    }

    /// Returns the last two lines of the server's log, joined into one.
    pub fn last_log_lines(&self) -> String {
        let tail = self.server.as_ref().map(Server::log_tail).unwrap_or_default();
        let lines: Vec<&str> = tail.lines().collect();
        lines[lines.len().saturating_sub(2)..].join(" | ")
    }

    /// Returns the non-empty WAL files, oldest first, each with its length up to the last non-zero
    /// byte.
    pub fn log_files(&self) -> anyhow::Result<Vec<LogFile>> {
        let member = self.data_dir().join("member");
        let dir = ["log", "wal"].map(|name| member.join(name)).into_iter().find(|dir| dir.is_dir());
        let dir = dir.with_context(|| format!("no WAL directory in {}", member.display()))?;
        let mut files = Vec::new();
        for entry in std::fs::read_dir(&dir)? {
            let path = entry?.path();
            if path.is_file() && path.extension().is_none_or(|extension| extension != "outline") {
                let bytes = std::fs::read(&path)?;
                let used = bytes.iter().rposition(|&byte| byte != 0).map_or(0, |last| last + 1);
                files.push(LogFile { path, bytes, used });
            }
        }
        files.retain(|file| file.used > 0);
        files.sort_by(|a, b| a.path.cmp(&b.path));
        anyhow::ensure!(!files.is_empty(), "no non-empty WAL file in {}", dir.display());
        Ok(files)
    }
}

/// A second, non-voting member.
pub struct Learner {
    pub server: Server,
    _dir: tempfile::TempDir,
}

impl Learner {
    /// Returns true if the learner reaches `revision` in time.
    pub async fn reaches(&self, revision: i64) -> anyhow::Result<bool> {
        let client = Client::connect_lazy(self.server.url(), None, REQUEST_DEADLINE)?;
        let started = Instant::now();
        while started.elapsed() < CATCH_UP_MAX {
            if client.member_status().await.is_ok_and(|member_status| member_status.revision >= revision) {
                return Ok(true);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(false)
    }
}

/// One WAL file of the server.
pub struct LogFile {
    pub path: PathBuf,
    pub bytes: Vec<u8>,
    pub used: usize,
}

impl LogFile {
    /// Returns the file name, as it should appear in error messages.
    pub fn name(&self) -> String {
        self.path.file_name().map(|name| name.to_string_lossy().into_owned()).unwrap_or_default()
    }

    /// Writes `bytes` back to the file.
    pub fn write(&self) -> anyhow::Result<()> {
        Ok(std::fs::write(&self.path, &self.bytes)?)
    }
}

/// Lists `dir` recursively, tolerating concurrent changes.
pub fn paths_below(dir: &Path) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path());
    entries.flat_map(|path| [paths_below(&path), vec![path]].concat()).collect()
}

/// Makes the next reads of the files below `dir` go to the disk.
pub fn evict_from_page_cache(dir: &Path) -> anyhow::Result<()> {
    for path in paths_below(dir) {
        // A segment that was being preallocated may have been renamed since the listing.
        let Ok(file) = std::fs::File::open(path) else { continue };
        rustix::fs::fadvise(file, 0, None, rustix::fs::Advice::DontNeed)?;
    }
    Ok(())
}

/// Returns the log lines that mention a file.
pub fn lines_about(log: &str, name: &str) -> String {
    log.lines().filter(|line| line.contains(name)).collect::<Vec<_>>().join(" | ")
}
