//! Bugs planted on purpose, for the proof that the harness in `jepsen/` finds them. Not for any other build: without the
//! feature `mutants` every question here is answered `false` at compile time.
//!
//! With the feature a bug is there while its variable, such as `KELSON_MUTANT_NO_LOG_SYNC`, is `1` at the first question.
//! Each is asked for where a real one of its kind would be, in one `if`; `jepsen prove` has a case for each.

/// Makes the enum, the list and the names of one table.
macro_rules! mutants {
    ($($(#[doc = $doc:literal])+ $mutant:ident = $name:literal,)+) => {
        /// A bug that can be planted.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Mutant {
            $($(#[doc = $doc])+ $mutant,)+
        }

        impl Mutant {
            /// All of them, in the order of their numbers.
            pub const ALL: &[Self] = &[$(Self::$mutant,)+];

            /// Its name for people; `jepsen prove` calls it so, too.
            pub const fn name(self) -> &'static str {
                match self {
                    $(Self::$mutant => $name,)+
                }
            }
        }
    };
}

mutants! {
    /// The log is written, but not synced.
    NoLogSync = "no-log-sync",
    /// A follower acknowledges entries that have arrived, before its log takes them, or refuses them.
    AckOnReceipt = "ack-on-receipt",
    /// A vote is kept in memory only.
    VoteNotKept = "vote-not-kept",
    /// A log that was cut is not cut on the disk.
    TruncationNotKept = "truncation-not-kept",
    /// A linearizable read asks nobody.
    ReadWithoutIndex = "read-without-index",
    /// A leader gives read indexes on its own word: it asks no quorum and needs none to have answered lately.
    ReadIndexUnconfirmed = "read-index-unconfirmed",
    /// The checkpoint's applied state is written apart from the records it stands for.
    AppliedStateApart = "applied-state-apart",
    /// Entries count as durable before they are synced.
    AckBeforeSync = "ack-before-sync",
    /// A failed sync is passed over.
    SyncErrorIgnored = "sync-error-ignored",
    /// The log's checksums are not compared.
    CrcUnchecked = "crc-unchecked",
    /// A torn tail is taken for damage.
    TornTailFatal = "torn-tail-fatal",
    /// A snapshot has no leases.
    SnapshotWithoutLeases = "snapshot-without-leases",
    /// Watchers are given old events again when a snapshot is installed.
    InstallReplays = "install-replays",
    /// A watcher whose history was compacted goes on behind it, as if nothing were missing.
    SlowSkips = "slow-skips",
    /// Compaction drops the events of its own revision, deletions among them.
    CompactionOffByOne = "compaction-off-by-one",
    /// A transaction's comparisons are made before it is proposed.
    CompareBeforePropose = "compare-before-propose",
    /// The header of a range names the revision before.
    HeaderOffByOne = "header-off-by-one",
    /// A range at an old revision reads the newest.
    PageMoves = "page-moves",
    /// Leases run by the wall clock.
    LeaseByWallClock = "lease-by-wall-clock",
    /// A removed member is let in again.
    RemovedReturns = "removed-returns",
    /// A watcher is given the last event of its first slice of history twice.
    DuplicateEvent = "duplicate-event",
    /// A leader that was killed leads on in its old term.
    LeaderRestored = "leader-restored",
    /// A batch that was sent twice is applied twice.
    BatchTwice = "batch-twice",
    /// The end of a lease leaves one of its keys.
    LeaseLeavesKey = "lease-leaves-key",
    /// A lease that is never renewed expires one second before its TTL.
    LeaseExpiresEarly = "lease-expires-early",
    /// A keep-alive is answered and forgotten.
    RenewForgotten = "renew-forgotten",
    /// A leader says by its own clock alone that a lease is gone.
    GoneByClock = "gone-by-clock",
    /// An event's previous value is its own.
    WrongPrev = "wrong-prev",
    /// Progress is told while a watcher on the stream is behind.
    EarlyProgress = "early-progress",
    /// Compaction drops the version that is still to be read at its revision.
    CompactionTooMuch = "compaction-too-much",
    /// A watch's filters are forgotten.
    FilterForgotten = "filter-forgotten",
    /// A hash at an old revision has newer ones in it.
    HashOfLater = "hash-of-later",
    /// A key that was deleted and comes back goes on counting versions.
    VersionGoesOn = "version-goes-on",
    /// The log's last page is written over what was synced of it.
    StubInPlace = "stub-in-place",
    /// A revision counts as handed out to watchers before it is.
    PublishedEarly = "published-early",
    /// Watchers miss the first event after a snapshot was installed.
    InstallSkips = "install-skips",
    /// A comparison for more holds for the same, too.
    GreaterOrEqual = "greater-or-equal",
    /// One linearizable read in 5,000 asks nobody.
    SeldomStale = "seldom-stale",
    /// A member that is added may get the id of one that was removed.
    MemberIdTaken = "member-id-taken",
    /// A full disk is noticed only when the log needs another segment, and fails.
    FullDiskFatal = "full-disk-fatal",
    /// Nobody looks at signals before the member serves.
    DeafUntilReady = "deaf-until-ready",
    /// Whoever speaks on the peers' port is believed to be who he says.
    StrangerBelieved = "stranger-believed",
    /// A member believes that it was removed when anything at a peer's address denies it a permission.
    RemovedByAnyone = "removed-by-anyone",
    /// A leader renews leases without proof that it leads.
    RenewedUnproven = "renewed-unproven",
    /// However long an entry takes, it is applied beside heartbeats.
    LongWorkInPlace = "long-work-in-place",
    /// What clients leave unread is not counted.
    UnreadUncounted = "unread-uncounted",
    /// Raft has its snapshots written, and takes a disk's error for its own.
    SnapshotErrorFatal = "snapshot-error-fatal",
    /// A checkpoint that failed once fails for ever.
    CheckpointNotReopened = "checkpoint-not-reopened",
    /// A follower answers heartbeats when its disk has all entries before them.
    HeartbeatBehindDisk = "heartbeat-behind-disk",
    /// Clients may take all the files that the member may have open, the log's next one, too.
    FilesNotKept = "files-not-kept",
    /// Whoever reads is let in by what this member knew before the read barrier.
    LetInEarly = "let-in-early",
    /// What a role may do no more, those who have it still may.
    RevokedStays = "revoked-stays",
    /// Messages that repeat are all written to the log.
    RepeatsWritten = "repeats-written",
    /// However long a read takes, it is done beside heartbeats.
    LongReadsInPlace = "long-reads-in-place",
    /// A connection's turn lasts for as long as there is anything to read.
    EndlessTurns = "endless-turns",
    /// Whoever asks for a snapshot gets a copy of his own, at once.
    CopyForEach = "copy-for-each",
    /// A connection on which nothing is said stays for ever.
    SilentKept = "silent-kept",
    /// A member starts on what a restore has left that was cut off.
    HalfRestoredStarts = "half-restored-starts",
    /// A lease may be granted for any time, and its end is reckoned all the same.
    TtlUnbounded = "ttl-unbounded",
    /// Any term is believed that a member names.
    TermUnbounded = "term-unbounded",
    /// A damaged snapshot stops a start that does not need it.
    DamagedSnapshotFatal = "damaged-snapshot-fatal",
    /// A snapshot is sent as it lies on the disk.
    SnapshotUnchecked = "snapshot-unchecked",
    /// A checkpoint that was never finished is taken for a damaged one.
    UnfinishedIsBad = "unfinished-is-bad",
    /// What a member that is behind needs of the log is read from the disk beside heartbeats.
    CatchUpInPlace = "catch-up-in-place",
    /// Raft purges the log by a policy of its own, too.
    PurgedTwice = "purged-twice",
    /// The log tells the values of variables that nobody knows.
    ValuesLogged = "values-logged",
    /// A member that waits for others does not say for whom.
    MissingUnnamed = "missing-unnamed",
    /// What nobody waits for any more is done all the same.
    TimeoutIgnored = "timeout-ignored",
    /// Requests in gzip are refused.
    GzipRefused = "gzip-refused",
    /// An `:authority` that is no host and port is left to HTTP/2, which refuses it.
    AuthorityRefused = "authority-refused",
    /// `HashKV` of a store without keys leaves out what the last compaction kept.
    HashOfEmpty = "hash-of-empty",
    /// What a member that was killed had been sending stays on its disk.
    SendingKept = "sending-kept",
    /// Members of different clusters do not say which flags make one.
    TokenUnnamed = "token-unnamed",
    /// A member whose disk is full does not say so, nor which one it is.
    FullUnsaid = "full-unsaid",
    /// A start accepts a WAL that has lost its end, and discards the state that is ahead of it.
    LostWalTailAccepted = "lost-wal-tail-accepted",
    /// Only the `version` beside `member/` marks an import as done, so a moved member is imported again.
    MovedMemberReimported = "moved-member-reimported",
    /// A start does not compare etcd's files with the ones that it imported.
    EtcdRerunIgnored = "etcd-rerun-ignored",
    /// The leader records no acknowledgements, so a rolled-back member is not detected.
    RollbackUndetected = "rollback-undetected",
}

impl Mutant {
    /// The environment variable that plants it.
    pub fn env_var(self) -> String {
        format!("KELSON_MUTANT_{}", self.name().to_uppercase().replace('-', "_"))
    }
}

/// Whether this bug is planted.
#[cfg(not(feature = "mutants"))]
#[inline(always)]
pub const fn planted(_: Mutant) -> bool {
    false
}

/// Whether this bug is planted.
#[cfg(feature = "mutants")]
pub fn planted(mutant: Mutant) -> bool {
    use std::sync::LazyLock;
    static PLANTED: LazyLock<Vec<bool>> = LazyLock::new(|| {
        let is_set = |mutant: &Mutant| std::env::var_os(mutant.env_var()).is_some_and(|value| value == "1");
        Mutant::ALL.iter().map(is_set).collect()
    });
    PLANTED[mutant as usize]
}

/// Whether this bug is planted and shows this time, which it does once in so many questions.
#[cfg(not(feature = "mutants"))]
#[inline(always)]
pub const fn triggers_once_in(_: u64, _: Mutant) -> bool {
    false
}

/// Whether this bug is planted and shows this time, which it does once in so many questions.
#[cfg(feature = "mutants")]
pub fn triggers_once_in(period: u64, mutant: Mutant) -> bool {
    use std::sync::atomic::{AtomicU64, Ordering};
    static CALLS: AtomicU64 = AtomicU64::new(0);
    planted(mutant) && (CALLS.fetch_add(1, Ordering::Relaxed) + 1).is_multiple_of(period)
}

/// What a build with mutants says of itself, at its start and as a part of its version; `None` for every other one.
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
