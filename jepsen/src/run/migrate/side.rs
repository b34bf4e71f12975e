//! The members of one side of a migration, as processes on 127.0.0.1.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};

use crate::client::Client;
use crate::cluster::LOW_BCRYPT_COST;
use crate::report::RunDir;
use crate::run::load::DEADLINE;
use crate::target::{Launch, Server, Template};

/// The size of a side, unless it is the single member that `--data-dir` creates.
pub const MEMBERS: usize = 3;

/// One member, which may be stopped.
pub struct Member {
    /// The binary and flags of the next start.
    pub template: Template,
    pub launch: Launch,
    pub data_dir: PathBuf,
    pub log: PathBuf,
    pub server: Option<Server>,
    /// An anonymous client that bypasses the router.
    pub client: Client,
    address: SocketAddr,
}

impl Member {
    /// Starts the member on its data directory.
    pub fn start(&mut self) -> io::Result<()> {
        self.server = Some(self.template.start_as(&self.launch, &self.data_dir, &self.log)?);
        Ok(())
    }

    /// Sends SIGKILL and waits for the exit.
    pub fn kill(&mut self) -> io::Result<()> {
        self.server.take().map_or(Ok(()), |mut server| server.kill(|| ()))
    }

    /// Returns the flags with which a tool creates this member's data directory.
    pub fn directory_flags(&self) -> Vec<String> {
        self.launch.directory_flags(&self.data_dir)
    }
}

/// The source or the target.
pub struct Side {
    pub members: Vec<Member>,
}

impl Side {
    /// Allocates ports and paths without starting any member.
    pub fn new(name: &str, template: &Template, data: &Path, dir: &RunDir) -> anyhow::Result<Self> {
        let mut members = Vec::new();
        for index in 0..MEMBERS {
            let template = template.on_other_ports()?;
            let name = format!("{name}-{index}");
            let log = format!("{name}.log");
            dir.remove(&log)?;
            members.push(Member {
                data_dir: data.join(&name),
                log: dir.join(&log),
                launch: Launch { name, arguments: vec![LOW_BCRYPT_COST.into()], ..template.single_member() },
                server: None,
                client: Client::connect_lazy(&template.url(), None, DEADLINE)?,
                address: (Ipv4Addr::LOCALHOST, template.port).into(),
                template,
            });
        }
        let mut side = Self { members };
        side.truncate(MEMBERS);
        Ok(side)
    }

    /// Makes the first `size` members the whole initial cluster.
    pub fn truncate(&mut self, size: usize) {
        self.members.truncate(size);
        let peer = |member: &Member| format!("{}={}", member.launch.name, member.launch.peer_url);
        let peers: Vec<String> = self.members.iter().map(peer).collect();
        for member in &mut self.members {
            member.launch.initial_cluster = peers.join(",");
        }
    }

    /// Returns the client addresses.
    pub fn addresses(&self) -> Vec<SocketAddr> {
        self.members.iter().map(|member| member.address).collect()
    }

    /// Returns the client URLs of the first `count` members, separated by commas.
    pub fn urls(&self, count: usize) -> String {
        let urls = self.members.iter().take(count).map(|member| member.launch.client_url.as_str());
        urls.collect::<Vec<_>>().join(",")
    }

    /// Returns the index of a member that claims to lead.
    pub async fn leader(&self) -> Option<usize> {
        for (index, member) in self.members.iter().enumerate() {
            if member.client.member_status().await.is_ok_and(|status| status.leader == status.member) {
                return Some(index);
            }
        }
        None
    }
}
