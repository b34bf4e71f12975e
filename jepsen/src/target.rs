//! Manages the server under test: any binary that accepts etcd's flags, either standalone on
//! 127.0.0.1 or as a cluster member.
//!
//! The server is a child process that is signalled and monitored by PID. If `setpriv` is available,
//! it is killed when the harness exits.

use std::ffi::OsString;
use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};

use crate::chaosfs::TornPages;
use crate::client::Client;
use crate::locate::binary_of;
use crate::log_pipe::LogPipe;
use crate::storage::Storage;
use crate::tls::Files;

/// The range from which ports are allocated, below the kernel's ephemeral range.
const PORTS: std::ops::Range<u16> = 20_000..32_000;
/// A process that survives SIGKILL for this long is stuck in the kernel.
const KILL_MAX: Duration = Duration::from_secs(20);
/// Polling interval while a server starts or exits.
const POLL: Duration = Duration::from_millis(5);
/// kelson's I/O thread counts, rotated across runs because some races cannot occur with one thread.
/// Other servers ignore the variable.
const IO_THREADS: (&str, [&str; 3]) = ("KELSON_IO_THREADS", ["1", "2", "4"]);
/// The flag that triggers a snapshot about every second.
const FREQUENT_SNAPSHOTS: &str = "--snapshot-count=50";
/// The flag that retains almost none of the log after a snapshot, and its name in later etcd 3.5
/// releases. Earlier ones have neither.
const SHORT_LOG: [&str; 2] = ["--snapshot-catchup-entries=10", "--experimental-snapshot-catchup-entries=10"];
/// The variable that kelson needs in addition to [`FREQUENT_SNAPSHOTS`].
const INSTALLS_VARIABLE: (&str, &str) = ("KELSON_SNAPSHOT_LOG_BYTES", "1");
/// The flag with which kelson members repair their cluster.
const SELF_HEAL: &str = "--self-heal";
/// Number of log lines shown when a server fails.
const TAIL_LINES: usize = 8;
/// Number of bytes read from the end of the log to find those lines.
const TAIL_BYTES: u64 = 16_384;

/// Number of bytes read from a binary to find its ELF program headers.
const ELF_HEADER_BYTES: u64 = 4096;
/// Log fragments that show that an exit was not the server's fault: its port was taken, a wrapper
/// command failed, or it was given an unknown flag.
const ENVIRONMENT_ERRORS: [&str; 5] = ["address already in use", "nsenter: ", "setpriv: ", "prlimit: ", UNKNOWN_FLAG];
/// The error of Go's flag parser. A usage text follows it.
const UNKNOWN_FLAG: &str = "flag provided but not defined";
/// Prefixes of the line that explains an exit, if a long stack trace or usage text follows.
const CAUSES: [&str; 3] = [UNKNOWN_FLAG, "panic: ", "fatal error: "];

/// Time limit for the start that shows whether a server accepts etcd's flags.
const TRIAL_START_MAX: Duration = Duration::from_secs(60);
/// The advice for a server that does not start on an empty directory.
const WRAPPER_HINT: &str = "Nothing was tested. The harness starts a server with etcd's flags: --name, --data-dir, \
    --listen-client-urls, --advertise-client-urls, --listen-peer-urls, --initial-advertise-peer-urls and \
    --initial-cluster. If yours has other flags, pass a wrapper script as --binary that translates them and ends with \
    `exec`. To test a running server, use `jepsen run --endpoints`.";

/// The launch settings that all members share.
#[derive(Clone, Debug, Default, serde::Serialize)]
pub struct Template {
    /// The binary.
    pub binary: PathBuf,
    /// Extra flags, in addition to those that every run sets.
    pub arguments: Vec<String>,
    /// The client port. The peer port is the next one.
    pub port: u16,
    /// Environment variables for every start.
    pub environment: Vec<(String, String)>,
    /// Enables client and peer TLS for cluster members. A standalone server never uses TLS.
    pub tls: bool,
    /// Steady one-way delay between cluster members.
    pub link_delay_ms: u64,
    /// The conditions of kelson's storage. `None` leaves the choice to the test.
    pub storage: Option<Vec<Storage>>,
    /// The model of torn pages. See [`Template::torn_pages`] for the default.
    pub torn_pages: Option<TornPages>,
}

/// The launch settings of one member.
#[derive(Clone, Debug, Default, serde::Serialize)]
pub struct Launch {
    /// The member's name.
    pub name: String,
    /// The advertised client URL.
    pub client_url: String,
    /// The advertised peer URL, as stored in the membership.
    pub peer_url: String,
    /// The client and peer listen URLs. `None` means the advertised URLs.
    pub listen_urls: Option<(String, String)>,
    /// `name=url,…` of all members.
    pub initial_cluster: String,
    /// True if the member joins an existing cluster.
    pub joins: bool,
    /// A wrapper command that execs the server, for example to enter a network namespace.
    pub inside: Vec<String>,
    /// Extra environment variables.
    pub environment: Vec<(String, String)>,
    /// Flags for this member only.
    pub arguments: Vec<String>,
    /// The member's certificates, if the URLs use `https`.
    pub tls: Option<Files>,
    /// True to send the output through a [`LogPipe`].
    pub pipes_log: bool,
}

impl Launch {
    /// Returns the flags with which a tool creates this member's data directory at `data_dir`.
    pub fn directory_flags(&self, data_dir: &Path) -> Vec<String> {
        vec![
            format!("--data-dir={}", data_dir.display()),
            format!("--name={}", self.name),
            format!("--initial-advertise-peer-urls={}", self.peer_url),
        ]
    }
}

/// The reason that a server did not become ready.
#[derive(Debug, thiserror::Error)]
pub enum NotReady {
    /// The process exited.
    #[error("exited during startup ({0})")]
    Ended(ExitStatus),
    /// The process is running but does not respond.
    #[error("no response within {0:?}: {1}")]
    Silent(Duration, String),
}

/// The server failed to start or stopped responding. Any other error that aborts a run is a harness
/// failure.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct ServerFailed(pub String);

impl ServerFailed {
    /// Builds the error for a server that exited or is unresponsive. It is a harness failure if the
    /// log shows an external cause.
    pub fn from_log(text: String, log: &str) -> anyhow::Error {
        let log = log.to_lowercase();
        match ENVIRONMENT_ERRORS.iter().any(|words| log.contains(words)) {
            true => anyhow::Error::msg(text),
            false => Self(text).into(),
        }
    }
}

/// Returns true for kelson's `--version` output. The word alone could be part of a file name.
pub fn is_kelson_version(version: &str) -> bool {
    version.contains("Git SHA: kelson")
}

/// Returns a command prefix that makes the kernel kill the child when the spawning thread exits for
/// any reason. It is empty if `setpriv` is missing.
pub fn parent_death_wrapper() -> &'static [&'static str] {
    const SETPRIV: &str = "/usr/bin/setpriv";
    if Path::new(SETPRIV).exists() { &[SETPRIV, "--pdeathsig", "KILL", "--"] } else { &[] }
}

impl Template {
    /// Creates a template for a target that [`binary_of`] can resolve.
    pub fn new(target: &str, arguments: Vec<String>) -> io::Result<Self> {
        let binary = binary_of(target)?;
        Ok(Self { binary, arguments, port: free_ports()?, ..Self::default() })
    }

    /// Returns the model of torn pages. By default, only kelson must tolerate garbage.
    pub fn torn_pages(&self) -> TornPages {
        self.torn_pages.unwrap_or_else(|| if self.is_kelson() { TornPages::Garbage } else { TornPages::Sectors })
    }

    /// Converts the error of a start on an empty directory. For any server but kelson, the likely
    /// cause is its flags, which is no violation.
    pub fn first_start_error(&self, error: anyhow::Error) -> anyhow::Error {
        if self.is_kelson() { error } else { anyhow::anyhow!("{error:#}\n{WRAPPER_HINT}") }
    }

    /// Starts any server but kelson once without faults, so that no fault is blamed for its flags.
    pub async fn try_start(&self) -> anyhow::Result<()> {
        if self.is_kelson() {
            return Ok(());
        }
        let dir = tempfile::Builder::new().prefix("jepsen-").tempdir()?;
        let data_dir = dir.path().join("data");
        std::fs::create_dir(&data_dir)?;
        let mut server = self.start(&data_dir, &dir.path().join("server.log"))?;
        let Err(error) = server.ready(TRIAL_START_MAX).await else { return Ok(()) };
        Err(self.first_start_error(anyhow::anyhow!("the server failed to start: {error}: {}", server.log_tail())))
    }

    /// Returns true if the binary is dynamically linked, so that a library can be preloaded. This
    /// is assumed for non-ELF files such as scripts.
    pub fn loads_libraries(&self) -> bool {
        let mut head = Vec::new();
        let read = File::open(&self.binary).and_then(|file| file.take(ELF_HEADER_BYTES).read_to_end(&mut head));
        read.is_err() || has_interpreter(&head).unwrap_or(true)
    }

    /// Chooses the I/O thread count from the run's number, unless it is already set.
    #[must_use]
    pub fn with_io_threads(mut self, number: u64) -> Self {
        let (name, counts) = IO_THREADS;
        if self.environment.iter().all(|(known, _)| known != name) {
            self.environment.push((name.to_owned(), counts[(number % 3) as usize].to_owned()));
        }
        self
    }

    /// Makes snapshots so frequent that a member that lags by seconds must install one.
    #[must_use]
    pub fn with_installs(mut self) -> Self {
        let flags = [self.first_accepted(&[FREQUENT_SNAPSHOTS]), self.first_accepted(&SHORT_LOG)];
        if flags.contains(&None) {
            eprintln!(
                "jepsen: snapshot installs will be rare: the server rejects {FREQUENT_SNAPSHOTS} or {}",
                SHORT_LOG[0]
            );
        }
        // Flags that are already set come later and so take precedence.
        self.arguments.splice(..0, flags.into_iter().flatten());
        self.environment.push((INSTALLS_VARIABLE.0.to_owned(), INSTALLS_VARIABLE.1.to_owned()));
        self
    }

    /// Makes kelson flush and collect data files even in a short run, unless `--storage` is set.
    #[must_use]
    pub fn with_small_cache(mut self) -> Self {
        if self.storage.is_none() && self.is_kelson() {
            self.storage = Some(vec![Storage::SmallCache]);
        }
        self
    }

    /// Returns the first of these optional flags with which `--version` succeeds.
    pub fn first_accepted(&self, flags: &[&str]) -> Option<String> {
        let is_accepted = |flag: &&str| !output_of(Command::new(&self.binary).args([flag, "--version"])).is_empty();
        flags.iter().copied().find(is_accepted).map(str::to_owned)
    }

    /// Returns true if the members take frequent snapshots, but retain a long log after each.
    pub fn needs_log_padding(&self) -> bool {
        let has = |flag: &str| self.arguments.iter().any(|argument| argument == flag);
        has(FREQUENT_SNAPSHOTS) && !SHORT_LOG.into_iter().any(has)
    }

    /// Makes kelson repair itself, and replace a dead voter by a spare after `grace`. Flags that
    /// are already set come later and so take precedence.
    #[must_use]
    pub fn with_self_heal(mut self, grace: Duration) -> Self {
        let flags = vec![SELF_HEAL.to_owned(), format!("--replace-dead-after={}s", grace.as_secs())];
        self.arguments = [flags, self.arguments].concat();
        self
    }

    /// Returns true if the members run with `--self-heal`.
    pub fn self_heals(&self) -> bool {
        self.arguments.iter().any(|argument| argument == SELF_HEAL)
    }

    /// Returns the client URL.
    pub fn url(&self) -> String {
        format!("http://127.0.0.1:{}", self.port)
    }

    /// Returns a copy with newly allocated ports.
    pub fn on_other_ports(&self) -> io::Result<Self> {
        Ok(Self { port: free_ports()?, ..self.clone() })
    }

    /// Returns the first two lines of the `--version` output, or an empty string.
    pub fn version(&self) -> String {
        output_of(Command::new(&self.binary).arg("--version")).lines().take(2).collect::<Vec<_>>().join(", ")
    }

    /// Returns true for kelson, which must tolerate more faults than etcd and has its own peer
    /// protocol.
    pub fn is_kelson(&self) -> bool {
        is_kelson_version(&self.version())
    }

    /// Returns the SHA-256 of the binary, or an empty string if `sha256sum` is missing.
    pub fn sha256(&self) -> String {
        let line = output_of(Command::new("sha256sum").arg(&self.binary));
        line.split_whitespace().next().unwrap_or_default().to_owned()
    }

    /// Returns the launch settings of a single-member cluster on 127.0.0.1.
    pub fn single_member(&self) -> Launch {
        let peer_url = format!("http://127.0.0.1:{}", self.port + 1);
        Launch {
            name: "default".into(),
            client_url: self.url(),
            initial_cluster: format!("default={peer_url}"),
            peer_url,
            ..Launch::default()
        }
    }

    fn command(&self, launch: &Launch, data_dir: &Path, storage_flags: &[String]) -> Command {
        let mut words: Vec<OsString> = launch.inside.iter().map(Into::into).collect();
        words.extend(parent_death_wrapper().iter().map(OsString::from));
        words.push(self.binary.clone().into());
        let mut command = Command::new(&words[0]);
        command.args(&words[1..]).envs(self.environment.iter().map(|(name, value)| (name, value)));
        command.envs(launch.environment.iter().map(|(name, value)| (name, value)));
        command.args(["--name", &launch.name, "--data-dir"]).arg(data_dir);
        let (client, peer) = match &launch.listen_urls {
            Some((client, peer)) => (client, peer),
            None => (&launch.client_url, &launch.peer_url),
        };
        command.args(["--listen-client-urls", client, "--advertise-client-urls", &launch.client_url]);
        command.args(["--listen-peer-urls", peer, "--initial-advertise-peer-urls", &launch.peer_url]);
        command.args(["--initial-cluster", &launch.initial_cluster]);
        if launch.joins {
            command.args(["--initial-cluster-state", "existing"]);
        }
        for (flag, file) in launch.tls.iter().flat_map(Files::flags) {
            command.arg(flag).args(file);
        }
        // kelson rejects a flag whose variable is also set.
        for (flag, _) in launch.arguments.iter().filter_map(|argument| argument.strip_prefix("--")?.split_once('=')) {
            command.env_remove(format!("KELSON_{}", flag.to_uppercase().replace('-', "_")));
        }
        command.args(storage_flags).args(&self.arguments).args(&launch.arguments);
        command
    }

    /// Returns true if the help of a subcommand mentions `flag`.
    pub fn has_flag(&self, subcommand: &[&str], flag: &str) -> bool {
        output_of(Command::new(&self.binary).args(subcommand).arg("--help")).contains(flag)
    }

    /// Starts a subcommand of the binary, appending its output to `log`. The process has no client
    /// URL. The calling thread must outlive it.
    pub fn start_command(&self, arguments: &[String], log: &Path) -> io::Result<Server> {
        let mut output = File::options().create(true).append(true).open(log)?;
        writeln!(output, "---- {} ----", arguments.join(" "))?;
        let log_from = output.seek(SeekFrom::End(0))?;
        let mut words: Vec<OsString> = parent_death_wrapper().iter().map(OsString::from).collect();
        words.push(self.binary.clone().into());
        let mut command = Command::new(&words[0]);
        command.args(&words[1..]).args(arguments).stdin(Stdio::null()).stdout(output.try_clone()?).stderr(output);
        Ok(Server { child: command.spawn()?, url: String::new(), log: log.to_owned(), log_from, log_pipe: None })
    }

    /// Starts a single-member cluster on `data_dir`, appending its output to `log`.
    pub fn start(&self, data_dir: &Path, log: &Path) -> io::Result<Server> {
        self.start_as(&self.single_member(), data_dir, log)
    }

    /// Starts a cluster member. The calling thread must outlive the server, because the kernel
    /// kills the server when that thread exits.
    pub fn start_as(&self, launch: &Launch, data_dir: &Path, log: &Path) -> io::Result<Server> {
        let mut output = File::options().create(true).append(true).open(log)?;
        let mut storage_flags = Vec::new();
        for storage in self.storage.iter().flatten() {
            storage_flags.extend(storage.prepare(data_dir, log, &mut output)?);
        }
        writeln!(output, "---- start ----")?;
        let log_from = output.seek(SeekFrom::End(0))?;
        let mut command = self.command(launch, data_dir, &storage_flags);
        let log_pipe = if launch.pipes_log {
            let (pipe, writer) = LogPipe::new(output)?;
            command.stdout(writer.try_clone()?).stderr(writer);
            Some(pipe)
        } else {
            command.stdout(output.try_clone()?).stderr(output);
            None
        };
        let child = command.stdin(Stdio::null()).spawn()?;
        Ok(Server { child, url: launch.client_url.clone(), log: log.to_owned(), log_from, log_pipe })
    }
}

/// A running server. It is killed on drop.
pub struct Server {
    child: Child,
    url: String,
    log: PathBuf,
    log_from: u64,
    log_pipe: Option<LogPipe>,
}

impl Server {
    /// Waits until the server serves a linearizable read over plaintext.
    pub async fn ready(&mut self, limit: Duration) -> Result<Client, NotReady> {
        let started = Instant::now();
        let mut last = String::from("no request was sent");
        while started.elapsed() < limit {
            if let Ok(Some(status)) = self.child.try_wait() {
                return Err(NotReady::Ended(status));
            }
            match Client::connect(&self.url, None, Duration::from_secs(2)).await {
                Ok(client) => match client.head().await {
                    Ok(_) => return Ok(client),
                    Err(error) => last = error.to_string(),
                },
                Err(error) => last = error.to_string(),
            }
            tokio::time::sleep(POLL).await;
        }
        Err(NotReady::Silent(limit, last))
    }

    /// Opens a new connection with a per-call timeout.
    pub async fn connect(&self, deadline: Duration) -> Result<Client, crate::client::Error> {
        Client::connect(&self.url, None, deadline).await
    }

    /// Returns the exit status if the process has exited.
    pub fn ended(&mut self) -> io::Result<Option<ExitStatus>> {
        self.child.try_wait()
    }

    /// Waits up to `limit` for the process to exit.
    pub async fn wait_exit(&mut self, limit: Duration) -> io::Result<Option<ExitStatus>> {
        let started = Instant::now();
        while started.elapsed() < limit {
            if let Some(status) = self.child.try_wait()? {
                return Ok(Some(status));
            }
            tokio::time::sleep(POLL).await;
        }
        Ok(None)
    }

    /// Sends SIGKILL and waits for the exit. `meanwhile` is called repeatedly to release blocked
    /// file system requests, because a process cannot exit while they are pending.
    pub fn kill(&mut self, mut meanwhile: impl FnMut()) -> io::Result<()> {
        if self.child.try_wait()?.is_some() {
            return Ok(());
        }
        self.child.kill()?;
        let started = Instant::now();
        loop {
            meanwhile();
            if self.child.try_wait()?.is_some() {
                return Ok(());
            }
            if started.elapsed() > KILL_MAX {
                return Err(io::Error::other(format!("process {} did not exit after SIGKILL", self.child.id())));
            }
            std::thread::sleep(Duration::from_millis(1));
        }
    }

    /// Sends SIGTERM.
    pub fn terminate(&self) -> io::Result<()> {
        self.signal(Signal::TERM)
    }

    /// Sends a signal. The PID cannot be reused while the child has not been reaped.
    pub fn signal(&self, signal: Signal) -> io::Result<()> {
        let pid = i32::try_from(self.child.id()).ok().and_then(Pid::from_raw).ok_or(io::ErrorKind::InvalidData)?;
        Ok(kill_process(pid, signal)?)
    }

    /// Returns the process ID.
    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Returns the client URL.
    pub fn url(&self) -> &str {
        &self.url
    }

    /// Returns the pipe that carries the output, if there is one.
    pub fn log_pipe(&self) -> Option<&LogPipe> {
        self.log_pipe.as_ref()
    }

    /// Returns the lines that explain an exit, or else the last lines logged since this start.
    pub fn log_tail(&self) -> String {
        self.read_log()
            .map(|log| excerpt(&log))
            .unwrap_or_else(|error| format!("(cannot read the server log: {error})"))
    }

    fn read_log(&self) -> io::Result<String> {
        self.log_pipe().map_or(Ok(()), LogPipe::flush)?;
        let mut file = File::open(&self.log)?;
        let end = file.seek(SeekFrom::End(0))?;
        file.seek(SeekFrom::Start(self.log_from.max(end.saturating_sub(TAIL_BYTES))))?;
        let mut bytes = Vec::new();
        file.read_to_end(&mut bytes)?;
        Ok(String::from_utf8_lossy(&bytes).into_owned())
    }

    /// Returns everything logged since this start.
    pub fn log_text(&self) -> io::Result<String> {
        let bytes = std::fs::read(&self.log)?;
        Ok(String::from_utf8_lossy(bytes.get(self.log_from as usize..).unwrap_or_default()).into_owned())
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        if let Err(error) = self.kill(|| ()) {
            eprintln!("jepsen: {error}");
        }
    }
}

fn excerpt(log: &str) -> String {
    let lines: Vec<&str> = log.lines().collect();
    let cause = lines.iter().position(|line| CAUSES.iter().any(|cause| line.starts_with(cause)));
    let first = cause.unwrap_or(lines.len().saturating_sub(TAIL_LINES));
    lines[first..lines.len().min(first + TAIL_LINES)].join("\n")
}

/// Returns whether a 64-bit little-endian ELF file has a `PT_INTERP` header, given its first bytes.
/// Returns `None` for other files.
fn has_interpreter(head: &[u8]) -> Option<bool> {
    const INTERPRETER: [u8; 4] = 3_u32.to_le_bytes();
    let bytes = |at: usize, count: usize| head.get(at..at.checked_add(count)?);
    let number = |at: usize| Some(u16::from_le_bytes(bytes(at, 2)?.try_into().ok()?) as usize);
    if bytes(0, 6)? != b"\x7fELF\x02\x01" {
        return None;
    }
    let first = usize::try_from(u64::from_le_bytes(bytes(32, 8)?.try_into().ok()?)).ok()?;
    let (size, count) = (number(54)?, number(56)?);
    for place in 0..count {
        if bytes(first.checked_add(place * size)?, 4)? == INTERPRETER {
            return Some(true);
        }
    }
    Some(false)
}

/// Returns the stdout of a command, or an empty string if it fails.
fn output_of(command: &mut Command) -> String {
    match command.stdin(Stdio::null()).output() {
        Ok(output) if output.status.success() => String::from_utf8_lossy(&output.stdout).into_owned(),
        _ => String::new(),
    }
}

/// Returns the first of two consecutive free ports. They are released immediately, so another
/// process may take them. A run reports that as a harness failure.
fn free_ports() -> io::Result<u16> {
    // An allocated port looks free until its server binds it, so cycle through the whole range
    // before reusing one.
    static TRIED: AtomicU32 = AtomicU32::new(0);
    let span = u32::from(PORTS.end - PORTS.start) / 2;
    let offset = std::process::id() % span;
    for _ in 0..span {
        let step = TRIED.fetch_add(1, Ordering::Relaxed) % span;
        let port = PORTS.start + ((offset + step * 7) % span * 2) as u16;
        let free = |port: u16| std::net::TcpListener::bind(("127.0.0.1", port)).is_ok();
        if free(port) && free(port + 1) {
            return Ok(port);
        }
    }
    Err(io::Error::other("no free pair of ports"))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A caller may allocate several pairs before any server listens.
    #[test]
    fn ports_are_not_allocated_twice() {
        assert!(free_ports().unwrap().abs_diff(free_ports().unwrap()) > 1);
    }

    #[test]
    fn rejected_snapshot_flags_are_omitted() {
        let of = |binary: &str| Template { binary: binary.into(), ..Template::default() }.with_installs();
        assert_eq!(of("echo").arguments, [FREQUENT_SNAPSHOTS, SHORT_LOG[0]]);
        assert!(!of("echo").needs_log_padding());
        assert!(of("cat").arguments.is_empty());
    }

    #[test]
    fn unknown_flag_is_named_and_is_not_a_server_failure() {
        let log = excerpt(&format!("{UNKNOWN_FLAG}: -spare\n{}", "usage\n".repeat(20)));
        assert!(log.contains("-spare"), "{log}");
        assert!(!ServerFailed::from_log(String::new(), &log).is::<ServerFailed>());
    }

    #[tokio::test]
    async fn rejection_of_the_flags_in_any_words_suggests_a_wrapper() {
        let error = Template::new("cat", Vec::new()).unwrap().try_start().await.unwrap_err();
        assert!(!error.is::<ServerFailed>() && error.to_string().contains("wrapper script"), "{error}");
    }

    #[test]
    fn file_name_does_not_select_the_disk_model() {
        for name in ["/absent/etcd-mine", "/absent/mine", "/absent/kelson"] {
            assert_eq!(Template { binary: name.into(), ..Template::default() }.torn_pages(), TornPages::Sectors);
        }
        assert!(!is_kelson_version("/opt/kelson-peers/mine version 1.0"));
    }

    #[test]
    fn static_binary_is_detected_from_elf_header() {
        let of = |kinds: &[u32]| {
            let mut head = vec![0; 64];
            head[..6].copy_from_slice(b"\x7fELF\x02\x01");
            (head[32], head[54], head[56]) = (64, 56, kinds.len() as u8);
            for kind in kinds {
                head.extend(kind.to_le_bytes());
                head.extend([0; 52]);
            }
            has_interpreter(&head)
        };
        assert_eq!((of(&[6, 3, 1]), of(&[6, 1])), (Some(true), Some(false)));
        assert_eq!(has_interpreter(b"#!/bin/sh\nexec kelson \"$@\"\n"), None);
        // Check the test binary itself against its memory map.
        let own = Template { binary: "/proc/self/exe".into(), ..Template::default() };
        assert_eq!(own.loads_libraries(), std::fs::read_to_string("/proc/self/maps").unwrap().contains("/ld-"));
    }
}
