//! Runs members as child processes of the built binary, for tests of signals, exit codes, data
//! directories, ports and multi-process clusters.
//!
//! Dropping a [`Member`] kills its process by PID. Its data and log are deleted with the test's
//! temporary directory.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use kelson::proto::etcdserverpb as pb;
use rustix::process::{Pid, Signal, kill_process};

use crate::clients::{Client, Route};
use crate::common::PATIENCE;
use crate::common::port::free_port;

/// Path of the binary under test.
pub const KELSON: &str = env!("CARGO_BIN_EXE_kelson");

/// A change to the command that starts a member.
type Prepare = Box<dyn Fn(&mut Command) + Send + Sync>;

/// One member, running or not.
pub struct Member {
    pub name: String,
    pub client_url: String,
    pub peer_url: String,
    /// The data directory.
    pub data: PathBuf,
    /// Transport settings for clients. If they name a network namespace, the process runs in it
    /// too.
    pub route: Route,
    log: PathBuf,
    /// Extra flags passed on every start.
    flags: Vec<String>,
    /// A reduced open-file limit, if any.
    pub files_max: Option<u64>,
    /// Shell commands to run before the member starts, in a private mount namespace.
    pub mounts: Option<String>,
    /// Environment variables in addition to `PATH`.
    pub environment: Vec<(&'static str, String)>,
    /// Applied last, on every start.
    pub prepare: Prepare,
    /// `--initial-cluster` and `--initial-cluster-state` of the last start.
    beginning: [String; 2],
    child: Option<Child>,
}

impl Member {
    /// Creates an unstarted member on free loopback ports.
    pub fn new(root: &Path, name: &str) -> Self {
        Self::at(root, name, "http", "http")
    }

    /// Like [`Self::new`], with the given schemes for the client and peer URLs.
    pub fn at(root: &Path, name: &str, client: &str, peer: &str) -> Self {
        let [client_port, peer_port] = [free_port(), free_port()];
        Self {
            name: name.to_owned(),
            client_url: format!("{client}://127.0.0.1:{client_port}"),
            peer_url: format!("{peer}://127.0.0.1:{peer_port}"),
            data: root.join(format!("{name}.data")),
            route: Route::default(),
            log: root.join(format!("{name}.log")),
            flags: Vec::new(),
            files_max: None,
            mounts: None,
            environment: Vec::new(),
            prepare: Box::new(|_| ()),
            beginning: Default::default(),
            child: None,
        }
    }

    /// Creates an unstarted member that runs in `namespace` and listens for peers on `address`.
    pub fn within(root: &Path, name: &str, namespace: &str, address: &str) -> Self {
        let mut member = Self::new(root, name);
        member.client_url = "http://127.0.0.1:2379".to_owned();
        member.peer_url = format!("http://{address}:2380");
        member.route.namespace = Some(namespace.to_owned());
        member
    }

    /// Adds command-line flags.
    pub fn with(mut self, flags: &[String]) -> Self {
        self.flags.extend_from_slice(flags);
        self
    }

    /// Keeps listening on the current peer URL if `peer_url` is changed afterwards.
    pub fn with_listen_url_kept(self) -> Self {
        let flag = format!("--listen-peer-urls={}", self.peer_url);
        self.with(&[flag])
    }

    /// Starts the member with the given `--initial-cluster` and `--initial-cluster-state`. An empty
    /// `cluster` omits both flags.
    pub fn start(&mut self, cluster: &str, state: &str) {
        self.beginning = [cluster.to_owned(), state.to_owned()];
        self.restart();
    }

    /// Starts the member with the same flags as last time.
    pub fn restart(&mut self) {
        assert!(self.child.is_none(), "{} runs", self.name);
        let [cluster, state] = &self.beginning;
        let log = File::create(&self.log).unwrap();
        let mut command = match (&self.route.namespace, self.files_max) {
            (None, None) => self.mounts.as_ref().map_or(Command::new(KELSON), |mounts| {
                let mut command = Command::new("unshare");
                command.args(["--mount", "sh", "-ec", &format!("{mounts}; exec \"$0\" \"$@\""), KELSON]);
                command
            }),
            (None, Some(files)) => {
                let mut command = Command::new("sh");
                command.args(["-c", &format!("ulimit -n {files} && exec \"$0\" \"$@\""), KELSON]);
                command
            }
            (Some(namespace), _) => {
                let mut command = Command::new("ip");
                command.args(["netns", "exec", namespace, KELSON]);
                command
            }
        };
        command
            .env_clear()
            .env("PATH", std::env::var_os("PATH").unwrap_or_default())
            .envs(self.environment.iter().cloned())
            .args(["--name", &self.name, "--data-dir"])
            .arg(&self.data)
            .args(["--listen-client-urls", &self.client_url, "--advertise-client-urls", &self.client_url])
            .args(["--listen-peer-urls", &self.peer_url, "--initial-advertise-peer-urls", &self.peer_url])
            .args(&self.flags)
            .stdout(Stdio::null())
            .stderr(log);
        if !cluster.is_empty() {
            command.args(["--initial-cluster", cluster, "--initial-cluster-state", state]);
        }
        (self.prepare)(&mut command);
        self.child = Some(command.spawn().unwrap());
    }

    /// Returns a client connected only to this member.
    pub fn client(&self) -> Client {
        Client::new(&[self])
    }

    /// Waits until the member is ready to serve client requests.
    pub async fn ready(&mut self) {
        let client = self.client();
        // `Status` succeeds before this line is logged, when the member may not have published its
        // name yet.
        let serves = "ready to serve client requests";
        let answers = async {
            while client.status(0).await.is_err() || !self.log().contains(serves) {
                let ended = self.child.as_mut().expect("it was started").try_wait().unwrap();
                assert!(ended.is_none(), "{} ended with {ended:?}:\n{}", self.name, self.log());
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        };
        let answered = tokio::time::timeout(PATIENCE, answers).await;
        assert!(answered.is_ok(), "{} does not answer:\n{}", self.name, self.log());
    }

    /// Returns the process's peak RSS.
    pub fn peak_bytes(&self) -> u64 {
        let status = format!("/proc/{}/status", self.child.as_ref().expect("it runs").id());
        let status = std::fs::read_to_string(status).unwrap();
        let peak = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).unwrap();
        peak.trim_end_matches("kB").trim().parse::<u64>().unwrap() << 10
    }

    /// Sends a signal to the process.
    pub fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(self.child.as_ref().expect("it runs")), signal).unwrap();
    }

    /// Kills the process with SIGKILL. Unlike a power failure, this preserves the page cache.
    pub fn kill(&mut self) {
        let mut child = self.child.take().expect("it runs");
        child.kill().unwrap();
        child.wait().unwrap();
    }

    /// Sends SIGTERM and waits for a clean exit.
    pub async fn stop(&mut self) {
        self.signal(Signal::TERM);
        let (code, log) = self.ended().await;
        assert_eq!(code, Some(0), "{log}");
    }

    /// Waits for the process to exit, and returns its exit code and log.
    pub async fn ended(&mut self) -> (Option<i32>, String) {
        let child = self.child.as_mut().expect("it was started");
        let waiting = async {
            loop {
                if let Some(status) = child.try_wait().unwrap() {
                    return status.code();
                }
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        };
        let Ok(code) = tokio::time::timeout(PATIENCE, waiting).await else {
            panic!("{} does not end:\n{}", self.name, self.log());
        };
        self.child = None;
        (code, self.log())
    }

    /// Returns the log output since the last start, including the lines that were still queued.
    pub fn log(&self) -> String {
        let threads =
            self.child.as_ref().and_then(|child| std::fs::read_dir(format!("/proc/{}/task", child.id())).ok());
        for thread in threads.into_iter().flatten().flatten() {
            let is_writing = |stat: String| stat.contains("(log) R") || stat.contains("(log) D");
            while std::fs::read_to_string(thread.path().join("stat")).is_ok_and(is_writing) {
                std::thread::sleep(Duration::from_millis(1));
            }
        }
        std::fs::read_to_string(&self.log).unwrap()
    }
}

impl Drop for Member {
    fn drop(&mut self) {
        if let Some(mut child) = self.child.take() {
            // The process may have exited already. SIGKILL also works on a suspended process.
            if child.kill().is_ok() {
                child.wait().expect("a child can be waited for");
            }
        }
        if std::thread::panicking()
            && let Ok(log) = std::fs::read_to_string(&self.log)
        {
            // The test is failing, so print the end of the log before its directory is deleted.
            let tail: Vec<_> = log.lines().rev().take(30).collect();
            let tail: Vec<_> = tail.into_iter().rev().collect();
            eprintln!("--- {}:\n{}", self.name, tail.join("\n"));
        }
    }
}

/// Returns the `--initial-cluster` value for `members`.
pub fn initial_cluster<'a>(members: impl IntoIterator<Item = &'a Member>) -> String {
    let entries: Vec<_> = members.into_iter().map(|member| format!("{}={}", member.name, member.peer_url)).collect();
    entries.join(",")
}

/// Starts `members` as a new cluster and waits until all are ready.
pub async fn start_all(members: &mut [Member]) {
    let cluster = initial_cluster(members.iter());
    for member in members.iter_mut() {
        member.start(&cluster, "new");
    }
    for member in members {
        member.ready().await;
    }
}

/// Starts a three-member cluster.
pub async fn start_three(root: &Path) -> Vec<Member> {
    let mut members: Vec<_> = ["a", "b", "c"].iter().map(|name| Member::new(root, name)).collect();
    start_all(&mut members).await;
    members
}

/// Waits until all members agree on a leader and returns its index.
pub async fn leader(members: &[Member]) -> usize {
    let agreed = async {
        loop {
            let statuses = members.iter().map(async |member| member.client().status(0).await.ok());
            let statuses: Option<Vec<pb::StatusResponse>> =
                futures_util::future::join_all(statuses).await.into_iter().collect();
            let place = statuses.and_then(|statuses| {
                let mut ids = statuses.iter().map(|status| status.header.as_ref().expect("a header").member_id);
                ids.position(|id| statuses.iter().all(|status| status.leader == id))
            });
            match place {
                Some(place) => return place,
                None => tokio::time::sleep(Duration::from_millis(50)).await,
            }
        }
    };
    tokio::time::timeout(PATIENCE, agreed).await.expect("one leader in the end")
}

/// Prints the reason why a test is skipped.
pub fn skip(reason: &str) {
    println!("left out: {reason}");
}

/// Returns the path of an etcd binary, if it is installed.
pub fn tool(name: &str) -> Option<PathBuf> {
    let directory = std::env::var_os("KELSON_PEERS").map(PathBuf::from).or_else(|| {
        let home = std::env::var_os("HOME")?;
        Some(PathBuf::from(home).join(".cache/kelson-peers"))
    });
    let path = directory?.join(name);
    path.exists().then_some(path)
}
