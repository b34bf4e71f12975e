//! Sends linearizable reads to a member that has missed acknowledged writes. The driver's sessions
//! do not, because each begins by waiting for its member.

use std::time::Duration;

use rustix::process::Signal;
use tokio::time::sleep;

use super::Run;
use super::control::{cut, heal, links_of};
use crate::api::backlog;
use crate::cluster::Cluster;
use crate::nemesis::schedule::Kind;

/// Time for the reads to reach the paused member's socket, and then for a deposed leader to serve them.
const READ_TIME: Duration = Duration::from_millis(200);

impl Run {
    /// Pauses a follower and then the leader, each while the others take writes.
    pub(super) async fn read_lagging_members(&mut self, cluster: &Cluster) -> anyhow::Result<()> {
        let leader = 0;
        let writer = 1;
        let follower = 2;
        for (member, role) in [(follower, "follower"), (leader, "leader")] {
            self.announce(&format!("reads on a {role} that was paused"));
            self.lead(cluster, leader).await?;
            self.move_to(member, Kind::MoveLeader.name()).await?;
            let window = self.windows.open(Kind::Pause.name(), &[member]);
            cluster.signal(member, Signal::STOP)?;
            if member == leader {
                // It must not learn of its successor before it sees the reads.
                cut(cluster, links_of(cluster, member)).await?;
            }
            self.move_to(writer, Kind::Pause.name()).await?;
            self.write_all(backlog(member == follower)).await?;
            let resume = async {
                sleep(READ_TIME).await;
                cluster.signal(member, Signal::CONT)?;
                sleep(READ_TIME).await;
                heal(cluster).await
            };
            tokio::join!(self.driver.read_at_once(member), resume).1?;
            self.move_to(member, Kind::Pause.name()).await?;
            self.windows.close(window, format!("the {role} missed writes, and resumed with reads waiting"));
        }
        Ok(())
    }
}
