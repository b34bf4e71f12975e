//! One member: its directories, its ports and its process.
//!
//! All files of a member are below its root: the data directory is `data`, and a WAL on a disk of
//! its own is `wal`.

use std::fs::File;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};

use rustix::process::{Pid, Signal, WaitId, WaitIdOptions, kill_process, waitid};
use socket2::{Domain, Socket, Type};

use super::tree::Tree;

pub const DATA: &str = "data";
pub const MEMBER: &str = "data/member";
/// The length of a message in a report, at most.
const MESSAGE_CHARS_MAX: usize = 700;

/// The location of a member's WAL.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Wal {
    /// No `--wal-dir`.
    Default,
    /// A directory beside the data directory.
    Beside,
    /// A directory in the data directory, beside `member/`.
    Below,
}

impl Wal {
    pub const ALL: [Self; 3] = [Self::Default, Self::Beside, Self::Below];

    /// The directory, relative to the member's root.
    pub fn path(self) -> &'static Path {
        Path::new(match self {
            Self::Default => "data/member/log",
            Self::Beside => "wal",
            Self::Below => "data/wal",
        })
    }

    /// The flag for a member with this root, if one is needed.
    pub fn flag(self, root: &Path) -> Option<String> {
        (self != Self::Default).then(|| format!("--wal-dir={}", root.join(self.path()).display()))
    }
}

/// A copy of all files of a member.
#[derive(Clone)]
pub struct Files {
    pub tree: Tree,
    pub wal: Wal,
}

/// A child process with its output in a file. Dropping it kills the process.
pub struct Process {
    child: Child,
    log: PathBuf,
}

impl Process {
    pub fn spawn(mut command: Command, log: PathBuf) -> io::Result<Self> {
        let file = File::create(&log)?;
        let child = command.stdin(Stdio::null()).stdout(file.try_clone()?).stderr(file).spawn()?;
        Ok(Self { child, log })
    }

    pub fn id(&self) -> u32 {
        self.child.id()
    }

    /// Returns true if the process has panicked or died of a signal.
    pub fn has_crashed(&mut self) -> bool {
        self.status().is_some_and(|status| status.code().is_none() || self.output().contains("panicked"))
    }

    /// Returns the exit status once the process has exited.
    pub fn status(&mut self) -> Option<ExitStatus> {
        self.child.try_wait().ok().flatten()
    }

    pub fn signal(&mut self, signal: Signal) -> io::Result<()> {
        // The pid of a child that has been waited for may belong to another process.
        if self.status().is_none() {
            kill_process(Pid::from_child(&self.child), signal)?;
        }
        Ok(())
    }

    /// Suspends the process and waits until all its threads have stopped.
    pub fn suspend(&mut self) -> io::Result<()> {
        if self.status().is_none() {
            let pid = Pid::from_child(&self.child);
            kill_process(pid, Signal::STOP)?;
            waitid(WaitId::Pid(pid), WaitIdOptions::STOPPED | WaitIdOptions::EXITED | WaitIdOptions::NOWAIT)?;
        }
        Ok(())
    }

    pub fn output(&self) -> String {
        String::from_utf8_lossy(&std::fs::read(&self.log).unwrap_or_default()).into_owned()
    }

    /// Returns the last error in the output, or else its last line.
    pub fn message(&self) -> String {
        let output = self.output();
        let marks = [r#""level":"fatal""#, r#""level":"error""#, "panicked", "CORRUPT  ", "error:"];
        let error = output.lines().rfind(|line| marks.iter().any(|mark| line.contains(mark)));
        let line = error.or(output.lines().next_back()).unwrap_or_default();
        let line = line.split_once(r#""msg":"#).map_or(line, |(_, message)| message);
        let dir = self.log.parent().unwrap_or(&self.log).display();
        line.replace(&format!("{dir}/"), "").chars().take(MESSAGE_CHARS_MAX).collect()
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        if self.child.kill().is_ok() {
            self.child.wait().ok();
        }
    }
}

/// A loopback port that stays reserved while its member is down.
pub struct Port {
    _holder: Socket,
    pub number: u16,
}

impl Port {
    pub fn reserve() -> io::Result<Self> {
        let holder = Socket::new(Domain::IPV4, Type::STREAM, None)?;
        holder.bind(&SocketAddr::from((Ipv4Addr::LOCALHOST, 0)).into())?;
        // Two sockets with SO_REUSEADDR can share a port as long as only one of them listens.
        holder.set_reuse_address(true)?;
        let address = holder.local_addr()?.as_socket().ok_or_else(|| io::Error::other("no port was assigned"))?;
        Ok(Self { _holder: holder, number: address.port() })
    }

    pub fn url(&self) -> String {
        format!("http://127.0.0.1:{}", self.number)
    }
}

/// The files and ports of one member, which the nemesis gives to one program after another.
pub struct Instance {
    pub name: char,
    pub root: PathBuf,
    pub wal: Wal,
    pub client: Port,
    pub peer: Port,
    pub process: Option<Process>,
}

impl Instance {
    pub fn new(name: char, dir: &Path, wal: Wal) -> io::Result<Self> {
        let root = dir.join(name.to_string());
        super::tree::create_dir(&root)?;
        Ok(Self { name, root, wal, client: Port::reserve()?, peer: Port::reserve()?, process: None })
    }

    pub fn has_exited(&mut self) -> bool {
        self.process.as_mut().is_some_and(|process| process.status().is_some())
    }

    pub fn save(&self) -> io::Result<Files> {
        Ok(Files { tree: Tree::read(&self.root)?, wal: self.wal })
    }

    /// Replaces all files of the stopped member, and sets `--wal-dir` to match.
    pub fn load(&mut self, files: &Files) -> io::Result<()> {
        self.wal = files.wal;
        files.tree.replace(&self.root)
    }
}
