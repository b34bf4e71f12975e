//! Names and switches of the planted bugs, which show that the harness in `jepsen/` detects real
//! ones. The bugs are patches in `mutants/`, which only a build with the `mutants` feature applies.
//!
//! In that build, a bug is active if its environment variable, such as `KELSON_MUTANT_NO_LOG_SYNC`,
//! is `1` at the first check. `jepsen prove` has a case for each.

/// Generates the enum, its list of variants and their names from one table.
macro_rules! mutants {
    ($($(#[doc = $doc:literal])+ $mutant:ident = $name:literal,)+) => {
        /// A bug that can be planted.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Mutant {
            $($(#[doc = $doc])+ $mutant,)+
        }

        impl Mutant {
            /// All mutants, in discriminant order.
            pub const ALL: &[Self] = &[$(Self::$mutant,)+];

            /// Returns the display name, which `jepsen prove` also uses.
            pub const fn name(self) -> &'static str {
                match self {
                    $(Self::$mutant => $name,)+
                }
            }
        }
    };
}

mutants! {
    /// The WAL is written but never fsynced.
    NoLogSync = "no-log-sync",
    /// A follower acknowledges entries on receipt, before its WAL has accepted or rejected them.
    AckOnReceipt = "ack-on-receipt",
    /// Votes are not persisted.
    VoteNotKept = "vote-not-kept",
    /// A log truncation is not persisted.
    TruncationNotKept = "truncation-not-kept",
    /// Linearizable reads skip ReadIndex.
    ReadWithoutIndex = "read-without-index",
    /// The leader serves ReadIndex without confirming its leadership, and without a recent response
    /// from a quorum.
    ReadIndexUnconfirmed = "read-index-unconfirmed",
    /// A manifest's applied state is not captured atomically with its records.
    AppliedStateApart = "applied-state-apart",
    /// Entries count as durable before they are synced.
    AckBeforeSync = "ack-before-sync",
    /// A failed fsync is ignored.
    SyncErrorIgnored = "sync-error-ignored",
    /// WAL checksums are not verified.
    CrcUnchecked = "crc-unchecked",
    /// A torn WAL tail is treated as corruption.
    TornTailFatal = "torn-tail-fatal",
    /// Snapshots omit leases.
    SnapshotWithoutLeases = "snapshot-without-leases",
    /// Installing a snapshot redelivers old events to watchers.
    InstallReplays = "install-replays",
    /// A watcher whose history was compacted silently resumes after the gap.
    SlowSkips = "slow-skips",
    /// Compaction drops the events at the compacted revision itself, including deletes.
    CompactionOffByOne = "compaction-off-by-one",
    /// A transaction's comparisons are evaluated before it is proposed.
    CompareBeforePropose = "compare-before-propose",
    /// The revision in a range response's header is one too low.
    HeaderOffByOne = "header-off-by-one",
    /// A range at an old revision reads the latest revision.
    PageMoves = "page-moves",
    /// Leases expire by the wall clock.
    LeaseByWallClock = "lease-by-wall-clock",
    /// A removed member is allowed to rejoin.
    RemovedReturns = "removed-returns",
    /// A watcher receives the last event of its first history slice twice.
    DuplicateEvent = "duplicate-event",
    /// A batch that was sent twice is applied twice.
    BatchTwice = "batch-twice",
    /// Revoking a lease leaves one of its keys undeleted.
    LeaseLeavesKey = "lease-leaves-key",
    /// A lease that is never renewed expires one second before its TTL.
    LeaseExpiresEarly = "lease-expires-early",
    /// A keep-alive is acknowledged but does not renew the lease.
    RenewForgotten = "renew-forgotten",
    /// The leader reports a lease as gone based only on its own clock.
    GoneByClock = "gone-by-clock",
    /// An event's `prev_kv` holds the new value.
    WrongPrev = "wrong-prev",
    /// A progress notification is sent while a watcher on the stream is unsynced.
    EarlyProgress = "early-progress",
    /// A volunteered progress notification names the next revision.
    VolunteersAhead = "volunteers-ahead",
    /// Compaction drops the version that is visible at the compacted revision.
    CompactionTooMuch = "compaction-too-much",
    /// Watch filters are ignored.
    FilterForgotten = "filter-forgotten",
    /// A hash at an old revision includes newer revisions.
    HashOfLater = "hash-of-later",
    /// A key's version is not reset when the key is deleted and recreated.
    VersionGoesOn = "version-goes-on",
    /// The WAL's tail page is rewritten in place, over bytes that were already synced.
    StubInPlace = "stub-in-place",
    /// A revision is marked as published before watchers have received it.
    PublishedEarly = "published-early",
    /// Watchers miss the first event after a snapshot was installed.
    InstallSkips = "install-skips",
    /// A `GREATER` comparison also succeeds on equality.
    GreaterOrEqual = "greater-or-equal",
    /// One linearizable read in 5,000 skips ReadIndex.
    SeldomStale = "seldom-stale",
    /// A new member may get the ID of a removed one.
    MemberIdTaken = "member-id-taken",
    /// A full disk goes unnoticed until the WAL fails to allocate a segment.
    FullDiskFatal = "full-disk-fatal",
    /// Signals are ignored until the member is serving.
    DeafUntilReady = "deaf-until-ready",
    /// Connections to the peer port are not authenticated.
    StrangerBelieved = "stranger-believed",
    /// A member considers itself removed when any process at a peer's address denies it permission.
    RemovedByAnyone = "removed-by-anyone",
    /// The leader renews leases without confirming its leadership.
    RenewedUnproven = "renewed-unproven",
    /// Expensive entries are applied on the thread that handles heartbeats.
    LongWorkInPlace = "long-work-in-place",
    /// Unread responses are not charged to the response budget.
    UnreadUncounted = "unread-uncounted",
    /// A disk error while writing a snapshot is fatal.
    SnapshotErrorFatal = "snapshot-error-fatal",
    /// The flusher never recovers from a failure.
    FlushNotRetried = "flush-not-retried",
    /// A follower responds to a heartbeat only after persisting all earlier entries.
    HeartbeatBehindDisk = "heartbeat-behind-disk",
    /// Clients can use up all file descriptors, leaving none for the next WAL segment.
    FilesNotKept = "files-not-kept",
    /// Reads are authorized against the state from before the read barrier.
    LetInEarly = "let-in-early",
    /// Users keep a permission that was revoked from their role.
    RevokedStays = "revoked-stays",
    /// Repeated log messages are not suppressed.
    RepeatsWritten = "repeats-written",
    /// Expensive reads run on the thread that handles heartbeats.
    LongReadsInPlace = "long-reads-in-place",
    /// A connection does not yield while it has data to read.
    EndlessTurns = "endless-turns",
    /// Every snapshot request immediately gets its own copy.
    CopyForEach = "copy-for-each",
    /// A connection that sends nothing is never closed.
    SilentKept = "silent-kept",
    /// A member starts from the output of an interrupted restore.
    HalfRestoredStarts = "half-restored-starts",
    /// Lease TTLs are not capped, so computing the deadline can overflow.
    TtlUnbounded = "ttl-unbounded",
    /// Any term that a peer sends is accepted.
    TermUnbounded = "term-unbounded",
    /// A corrupt copy of the manifest prevents startup even if the other is intact.
    DamagedSnapshotFatal = "damaged-snapshot-fatal",
    /// A snapshot is sent without being verified.
    SnapshotUnchecked = "snapshot-unchecked",
    /// Entries for a lagging follower are read from disk on the thread that handles heartbeats.
    CatchUpInPlace = "catch-up-in-place",
    /// The values of unrecognized environment variables are logged.
    ValuesLogged = "values-logged",
    /// A member that waits for its peers does not name them.
    MissingUnnamed = "missing-unnamed",
    /// Requests are processed even after the client has stopped waiting.
    TimeoutIgnored = "timeout-ignored",
    /// Gzip-compressed requests are rejected.
    GzipRefused = "gzip-refused",
    /// An `:authority` that is not a host and port reaches the HTTP/2 layer, which rejects it.
    AuthorityRefused = "authority-refused",
    /// `HashKV` of a store without keys omits the versions that the last compaction retained.
    HashOfEmpty = "hash-of-empty",
    /// Files that a killed member was sending are left on its disk.
    SendingKept = "sending-kept",
    /// A cluster ID mismatch is reported without the flags that determine the ID.
    TokenUnnamed = "token-unnamed",
    /// A member with a full disk neither reports it nor identifies itself.
    FullUnsaid = "full-unsaid",
    /// A start accepts a WAL that has lost its end, and discards the state that is ahead of it.
    LostWalTailAccepted = "lost-wal-tail-accepted",
    /// Only the `version` beside `member/` marks an import as done, so a moved member is imported
    /// again.
    MovedMemberReimported = "moved-member-reimported",
    /// A start does not compare etcd's files with the ones that it imported.
    EtcdRerunIgnored = "etcd-rerun-ignored",
    /// The leader records no acknowledgements, so a rolled-back member is not detected.
    RollbackUndetected = "rollback-undetected",
    /// A batch is applied even after a later batch of its session, and thus twice.
    OvertakenBatch = "overtaken-batch",
    /// A read is released by an overlapping ReadIndex round that began before the read arrived.
    EarlierRound = "earlier-round",
    /// A self-healing member that lost its data starts under its former ID, and so votes under it.
    OldIdVotes = "old-id-votes",
    /// Self-healing members without data bootstrap a cluster while an initial member is
    /// unreachable.
    SecondCluster = "second-cluster",
    /// Members do not compare the histories that their data belongs to.
    HistoryUnchecked = "history-unchecked",
    /// A member that waits to join never looks at its directories again.
    DiskReadOnce = "disk-read-once",
    /// A self-healing member treats a volume that is not mounted as lost.
    MissingIsLost = "missing-is-lost",
    /// A self-healing member joins the first cluster that admits it, and tokens are not compared.
    AnyClusterJoined = "any-cluster-joined",
    /// A leftover `--force-new-cluster` takes effect again on a replaced disk.
    ForceRepeated = "force-repeated",
    /// The autopilot transfers leadership without checking the target's links or backing off.
    TransferUnchecked = "transfer-unchecked",
    /// A manifest is committed before its data files are durable.
    ManifestBeforeFiles = "manifest-before-files",
    /// Garbage collection deletes a data file that the manifest or a reader still uses.
    FileDeletedInUse = "file-deleted-in-use",
    /// Compaction marks only tombstones as dead, so a deleted key returns at the next start.
    DeletedKeyReturns = "deleted-key-returns",
}

impl Mutant {
    /// Returns the environment variable that enables this mutant.
    pub fn env_var(self) -> String {
        format!("KELSON_MUTANT_{}", self.name().to_uppercase().replace('-', "_"))
    }
}

/// Returns false, because mutants are compiled out.
#[cfg(not(feature = "mutants"))]
#[inline(always)]
pub const fn planted(_: Mutant) -> bool {
    false
}

/// Returns true if `mutant` is enabled.
#[cfg(feature = "mutants")]
pub fn planted(mutant: Mutant) -> bool {
    use std::sync::LazyLock;
    static PLANTED: LazyLock<Vec<bool>> = LazyLock::new(|| {
        let is_set = |mutant: &Mutant| std::env::var_os(mutant.env_var()).is_some_and(|value| value == "1");
        Mutant::ALL.iter().map(is_set).collect()
    });
    PLANTED[mutant as usize]
}

/// Returns false, because mutants are compiled out.
#[cfg(not(feature = "mutants"))]
#[inline(always)]
pub const fn triggers_once_in(_: u64, _: Mutant) -> bool {
    false
}

/// Returns true on every `period`-th call if `mutant` is enabled.
#[cfg(feature = "mutants")]
pub fn triggers_once_in(period: u64, mutant: Mutant) -> bool {
    use std::sync::atomic::{AtomicU64, Ordering};
    static CALLS: AtomicU64 = AtomicU64::new(0);
    planted(mutant) && (CALLS.fetch_add(1, Ordering::Relaxed) + 1).is_multiple_of(period)
}

/// Returns the warning that a build with mutants prints at startup and with its version, or `None`
/// in other builds.
pub fn warning() -> Option<String> {
    cfg!(feature = "mutants").then(|| {
        let names: Vec<_> = Mutant::ALL.iter().filter(|mutant| planted(**mutant)).map(|mutant| mutant.name()).collect();
        let planted = if names.is_empty() { "none".to_owned() } else { names.join(", ") };
        format!("BUILT WITH DELIBERATE BUGS, for tests only; planted: {planted}")
    })
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn names_and_env_vars_are_unique() {
        let variables: BTreeSet<String> = Mutant::ALL.iter().map(|mutant| mutant.env_var()).collect();
        assert_eq!(variables.len(), Mutant::ALL.len());
        assert_eq!(Mutant::NoLogSync.env_var(), "KELSON_MUTANT_NO_LOG_SYNC");
        assert!(Mutant::ALL.iter().enumerate().all(|(number, mutant)| *mutant as usize == number));
    }

    #[test]
    fn no_mutant_is_enabled_by_default() {
        assert!(Mutant::ALL.iter().all(|mutant| !planted(*mutant)));
        assert_eq!(warning().is_some(), cfg!(feature = "mutants"));
    }
}
