//! A member follows the limits of its machine. Each member runs in a mount namespace of its own,
//! with a directory in place of `/sys/fs/cgroup`.

use std::fs;

use kelson_base::proto::etcdserverpb as pb;
use tempfile::TempDir;
use test_support::member::{Member, initial_cluster};
use test_support::namespaces::can_mount;
use test_support::wait::until;

use crate::helpers::KELSON;
use crate::helpers::clients::Connect;

const MIB: usize = 1 << 20;

/// A member whose data and backups are on a tmpfs that reports no size.
struct LimitedMember {
    member: Member,
    dir: TempDir,
}

impl LimitedMember {
    async fn start(flags: &[&str]) -> Option<Self> {
        if !can_mount() {
            return None;
        }
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path().to_str().unwrap();
        let flags: Vec<String> = flags.iter().map(ToString::to_string).collect();
        let mut member = Member::new(KELSON, dir.path(), "m").with_flags(&flags);
        member.data = dir.path().join("tmpfs/data");
        member.mounts = Some(format!(
            "cd '{root}'; mkdir cgroup tmpfs; mount --bind cgroup /sys/fs/cgroup; mount -t tmpfs -o size=0 none tmpfs"
        ));
        member.start(&initial_cluster([&member]), "new");
        member.ready().await;
        Some(Self { member, dir })
    }

    fn set_limit(&self, file: &str, limit: impl ToString) {
        fs::write(self.dir.path().join("cgroup").join(file), limit.to_string()).unwrap();
    }

    async fn accepts(&self, value: &[u8]) -> bool {
        let put = pb::PutRequest { key: "k".into(), value: value.to_vec().into(), ..Default::default() };
        self.member.client().kv(0).put(put).await.is_ok()
    }

    async fn wait_for_log(&self, text: &str) {
        until(text, async || self.member.log().contains(text)).await;
    }
}

#[tokio::test]
async fn the_memory_limit_follows_the_cgroup() {
    let Some(limited) = LimitedMember::start(&[]).await else { return };
    for (file, mebibytes) in [("memory.max", 2), ("memory.high", 3)] {
        limited.set_limit(file, mebibytes * MIB);
        limited.wait_for_log(&format!(" of {mebibytes} MiB are used")).await;
        until("writes are rejected", async || !limited.accepts(b"v").await).await;
        limited.set_limit(file, "max");
        until("writes are accepted", async || limited.accepts(b"v").await).await;
    }
}

#[tokio::test]
async fn data_on_tmpfs_counts_as_memory_until_it_is_compacted() {
    let Some(limited) = LimitedMember::start(&[]).await else { return };
    limited.set_limit("memory.max", 384 * MIB);
    limited.wait_for_log("memory limit has changed").await;
    let (mut value, mut written) = (vec![0; MIB], 0);
    while !limited.member.log().contains("by files on tmpfs") {
        getrandom::fill(&mut value).unwrap();
        written += usize::from(limited.accepts(&value).await);
        assert!(written < 768, "twice the limit was written:\n{}", limited.member.log());
    }
    let mut kv = limited.member.client().kv(0);
    let deleted = kv.delete_range(pb::DeleteRangeRequest { key: "k".into(), ..Default::default() }).await.unwrap();
    let revision = deleted.into_inner().header.unwrap().revision;
    kv.compact(pb::CompactionRequest { revision, physical: true }).await.unwrap();
    limited.wait_for_log("clearing alarm NOSPACE").await;
}

#[tokio::test]
async fn a_file_system_without_a_size_is_not_full() {
    let flags = ["--backup-dir=tmpfs/backups", "--snapshot-count=2", "--snapshot-log-bytes=1"];
    let Some(limited) = LimitedMember::start(&flags).await else { return };
    for _ in 0..5 {
        assert!(limited.accepts(b"v").await);
    }
    limited.wait_for_log("backup written").await;
    limited.wait_for_log("saved snapshot").await;
    assert!(!limited.member.log().contains("disk full"), "{}", limited.member.log());
}
