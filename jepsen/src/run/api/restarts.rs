//! Restarts a member in the states that the rounds of `rebuilds` do not reach. The member must save
//! rarely, and auth and alarms must be off.

use super::control::crash_kind;
use super::{Run, WAIT_MAX};
use crate::api::{Request, sparse_changes};
use crate::cluster::Cluster;
use crate::history::pairs::Rebuild;
use crate::nemesis::schedule::Kind;
use crate::proto::etcdserverpb as pb;

/// The puts before each restart. There are several, because a stored commit index may lag.
const REPLAYED_PUTS: usize = 6;

impl Run {
    /// Restarts a member with a put on each side of its manifest and at the end of its log. In the
    /// rounds, these entries are often empty, so that skipping or repeating one changes nothing.
    pub(super) async fn restart_between_puts(&mut self, cluster: &Cluster, member: u32) -> anyhow::Result<()> {
        self.announce("restarts with puts at both ends of the replay");
        self.lead(cluster, 0).await?;
        self.move_to(member, Kind::MoveLeader.name()).await?;
        let crash = crash_kind(cluster);
        for (kind, saves) in [(Kind::Kill, true), (crash, true), (crash, false), (Kind::Rolling, false)] {
            if saves {
                self.mark_log(1).await?;
                self.defragment(cluster, member).await?;
            }
            self.mark_log(REPLAYED_PUTS).await?;
            let window = self.restart(cluster, &[member], kind).await?;
            self.move_to(member, kind.name()).await?;
            self.windows.close(window, "restarted directly after puts");
        }
        self.verify(member, "restarts").await
    }

    /// Appends entries to the Raft log whose loss or repetition changes the revision.
    pub(super) async fn mark_log(&mut self, count: usize) -> anyhow::Result<()> {
        self.write_all(vec![Request::Put(pb::PutRequest { key: "mark".into(), ..Default::default() }); count]).await
    }

    /// Restarts a member whose files hold too few compacted records for a garbage collection. The
    /// rounds leave so many that a rewrite can hide a member that forgets which records are dead.
    pub(super) async fn rebuild_with_garbage(&mut self, cluster: &Cluster, member: u32) -> anyhow::Result<()> {
        self.announce("restarts with compacted records that remain in their files");
        let [all, first, second, deletion] = sparse_changes();
        self.move_to(member, "the changes").await?;
        self.write_and_compact(all).await?;
        self.defragment(cluster, member).await?;
        for few in [first, second] {
            self.write_and_compact(few).await?;
            let window = self.reload(cluster, member, Rebuild::Manifest).await?;
            self.windows.close(window, "restarted after a compaction that removed few records");
            self.verify(member, Rebuild::Manifest.name()).await?;
        }
        self.write_all(deletion).await
    }

    async fn write_and_compact(&mut self, writes: Vec<Request>) -> anyhow::Result<()> {
        self.write_all(writes).await?;
        self.step("no compaction", &[], async |driver| driver.compact_all(WAIT_MAX).await).await.map(drop)
    }
}
