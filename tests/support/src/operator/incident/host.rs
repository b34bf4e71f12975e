//! The machine of one supervised member: its addresses, its flags and its process.

use std::io;
use std::path::{Path, PathBuf};

use crate::operator::instance::{Port, Process};
use crate::operator::oracle::JOINED;
use crate::operator::tree;

/// The log line of a self-healing member that has tried for a few seconds to get an ID.
const WAITING: &str = "waiting to join the cluster";
/// The log line of any other member without data that finds no leader. It exits after a while.
const RETRYING: &str = "cannot join yet";
pub const TOKEN: &str = "prod";

/// A peer address.
pub struct Address {
    pub advertised: Port,
    /// The member's own port, if a relay listens at the advertised one.
    pub relayed: Option<Port>,
}

pub struct Host {
    pub name: char,
    /// The directory of the mount points.
    pub root: PathBuf,
    pub client: Port,
    pub peer: Address,
    pub initial_cluster: String,
    pub token: &'static str,
    /// Chooses `--initial-cluster-state`.
    pub may_bootstrap: bool,
    pub flag: Option<&'static str>,
    pub process: Option<Process>,
    /// The poll at which the supervisor restarts the member, if it has exited.
    pub restart_at: Option<u32>,
    /// The exits since the operator last started the member.
    pub exits: Vec<Exit>,
}

pub struct Exit {
    pub message: String,
    /// True if the member had accepted its files.
    pub had_joined: bool,
}

impl Host {
    pub fn new(name: char, dir: &Path, peer: Address) -> io::Result<Self> {
        let root = dir.join(name.to_string());
        tree::create_dir(&root)?;
        Ok(Self {
            name,
            root,
            client: Port::reserve()?,
            peer,
            initial_cluster: String::new(),
            token: TOKEN,
            may_bootstrap: true,
            flag: None,
            process: None,
            restart_at: None,
            exits: Vec::new(),
        })
    }

    /// Returns the log of the running process.
    pub fn output(&self) -> String {
        self.process.as_ref().map(Process::output).unwrap_or_default()
    }

    pub fn is_waiting(&self) -> bool {
        let output = self.output();
        output.rfind(WAITING) > output.rfind(JOINED)
    }

    /// Returns true once the member has judged its directories: it has exited, waits, or uses them.
    pub fn has_reacted(&self) -> bool {
        let output = self.output();
        !self.exits.is_empty() || [WAITING, RETRYING, JOINED].iter().any(|line| output.contains(line))
    }

    pub fn describe(&self) -> String {
        match (self.exits.last(), &self.process) {
            (Some(exit), _) => format!("{} has exited {} times: {}", self.name, self.exits.len(), exit.message),
            (None, Some(process)) => format!("{} runs: {}", self.name, process.message()),
            (None, None) => format!("{} is stopped", self.name),
        }
    }
}
