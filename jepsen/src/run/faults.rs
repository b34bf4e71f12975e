//! The list of disk situations, one check each, against one member: `jepsen faults`.
//!
//! Each check writes, does one thing to the disk, and says what was expected and what was seen. What is left afterwards
//! is judged by the same ledger as after a crash.

mod crowd;
mod damage;
mod device;
mod hash;
mod membership;
mod numbers;
mod requests;
mod several;
mod snapshots;
mod stage;
mod start;

use std::path::PathBuf;

use serde::Serialize;

use crate::report::{RunDir, Verdict};
use crate::target::Template;

/// What came of one check.
#[derive(Clone, Debug, Serialize)]
pub struct Finding {
    /// As expected?
    pub verdict: Verdict,
    /// What happened.
    pub observed: String,
}

impl Finding {
    fn valid(observed: impl Into<String>) -> Self {
        Self { verdict: Verdict::Valid, observed: observed.into() }
    }

    fn invalid(observed: impl Into<String>) -> Self {
        Self { verdict: Verdict::Invalid, observed: observed.into() }
    }

    fn inconclusive(observed: impl Into<String>) -> Self {
        Self { verdict: Verdict::Inconclusive, observed: observed.into() }
    }
}

/// The situations, in the order they are tried.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Situation {
    /// `ENOSPC` while writing.
    FullDisk,
    /// One sync fails with `EIO`.
    OneFailedSync,
    /// Every sync fails with `EIO`.
    AllSyncsFail,
    /// One write fails with `EIO`.
    OneFailedWrite,
    /// Syncs take 300 ms.
    SlowSync,
    /// A read-only file system at start.
    ReadOnly,
    /// The last sector of the last record was never written.
    TornTail,
    /// A log file ends in the middle of acknowledged records.
    TruncatedSegment,
    /// One bit of an acknowledged record is wrong.
    FlippedBit,
    /// One bit wrong anywhere in the data directory, many times.
    BitRot,
    /// A second process on the directory of a running one.
    SecondProcess,
    /// No disk's: members are added in the same second, and on the URL of one that was removed.
    AddedAtOnce,
    /// SIGTERM for one of three members whose others never come.
    StoppedAlone,
    /// `ENOSPC` while writing, and then room again.
    RoomAgain,
    /// Three members on one disk, of which a sync takes longer than an election timeout.
    HungDisk,
    /// No disk's: more connections than the process may have files open.
    Crowded,
    /// No disk's: connections on which nothing is said, or no more than a preface.
    Silent,
    /// Clients that ask for snapshots and read none.
    SnapshotHogs,
    /// SIGKILL for a restore, at one moment after the other.
    RestoreKilled,
    /// No disk's: renewals of leases wait in the sockets of a leader that sleeps, and is succeeded.
    SleptOnLeases,
    /// No disk's: a lease is asked for with the largest TTL that there is.
    EndlessLease,
    /// No disk's: a learner answers its leader with the last term that there is.
    LastTerm,
    /// A snapshot is damaged while its member is down.
    RottenSnapshot,
    /// A snapshot is damaged before a learner needs it.
    RottenForLearner,
    /// SIGKILL for a first start, at each new file.
    FirstStartKilled,
    /// A learner needs a part of the log that lies on a disk whose reads take seconds.
    ColdLog,
    /// No disk's: one of three members, whose others never come, has a password in its environment.
    WaitsInWords,
    /// No disk's: puts in gzip, for a server of an odd name, by GET, or for which nobody waits.
    OddRequests,
    /// No disk's: all keys are deleted behind a compaction.
    EmptyHash,
    /// A start finds files of snapshots that were on their way.
    Leftovers,
    /// No disk's: two members are started with different tokens.
    OtherToken,
}

impl Situation {
    /// All of them.
    pub const ALL: [Self; 31] = [
        Self::FullDisk,
        Self::OneFailedSync,
        Self::AllSyncsFail,
        Self::OneFailedWrite,
        Self::SlowSync,
        Self::ReadOnly,
        Self::TornTail,
        Self::TruncatedSegment,
        Self::FlippedBit,
        Self::BitRot,
        Self::SecondProcess,
        Self::AddedAtOnce,
        Self::StoppedAlone,
        Self::RoomAgain,
        Self::HungDisk,
        Self::Crowded,
        Self::Silent,
        Self::SnapshotHogs,
        Self::RestoreKilled,
        Self::SleptOnLeases,
        Self::EndlessLease,
        Self::LastTerm,
        Self::RottenSnapshot,
        Self::RottenForLearner,
        Self::FirstStartKilled,
        Self::ColdLog,
        Self::WaitsInWords,
        Self::OddRequests,
        Self::EmptyHash,
        Self::Leftovers,
        Self::OtherToken,
    ];

    /// As on the command line.
    pub fn name(self) -> &'static str {
        match self {
            Self::FullDisk => "full-disk",
            Self::OneFailedSync => "one-failed-sync",
            Self::AllSyncsFail => "all-syncs-fail",
            Self::OneFailedWrite => "one-failed-write",
            Self::SlowSync => "slow-sync",
            Self::ReadOnly => "read-only",
            Self::TornTail => "torn-tail",
            Self::TruncatedSegment => "truncated-segment",
            Self::FlippedBit => "flipped-bit",
            Self::BitRot => "bit-rot",
            Self::SecondProcess => "second-process",
            Self::AddedAtOnce => "added-at-once",
            Self::StoppedAlone => "stopped-alone",
            Self::RoomAgain => "room-again",
            Self::HungDisk => "hung-disk",
            Self::Crowded => "crowded",
            Self::Silent => "silent",
            Self::SnapshotHogs => "snapshot-hogs",
            Self::RestoreKilled => "restore-killed",
            Self::SleptOnLeases => "slept-on-leases",
            Self::EndlessLease => "endless-lease",
            Self::LastTerm => "last-term",
            Self::RottenSnapshot => "rotten-snapshot",
            Self::RottenForLearner => "rotten-for-learner",
            Self::FirstStartKilled => "first-start-killed",
            Self::ColdLog => "cold-log",
            Self::WaitsInWords => "waits-in-words",
            Self::OddRequests => "odd-requests",
            Self::EmptyHash => "empty-hash",
            Self::Leftovers => "leftovers",
            Self::OtherToken => "other-token",
        }
    }

    fn expected(self) -> &'static str {
        match self {
            Self::FullDisk => {
                "the server rejects writes or exits; no acknowledged write is lost after freeing space and restarting"
            }
            Self::OneFailedSync | Self::AllSyncsFail => {
                "the server exits and acknowledges nothing after the failure; acknowledged writes survive a power cut"
            }
            Self::OneFailedWrite => "the server exits or rejects the write; acknowledged writes survive a power cut",
            Self::SlowSync => {
                "no write is acknowledged before its fsync completes; acknowledged writes survive a power cut"
            }
            Self::ReadOnly => "the server exits with an error and never serves requests",
            Self::TornTail => "the server starts, and all writes except the torn one are intact",
            Self::TruncatedSegment => "the server refuses to start and names the file",
            Self::FlippedBit => "the server refuses to start and names the file and the offset",
            Self::BitRot => "the server either refuses to start or serves all acknowledged writes intact",
            Self::SecondProcess => "the second process never serves requests, and the first is unaffected",
            Self::AddedAtOnce => "every member gets a unique ID that was never used before",
            Self::StoppedAlone => "the server exits within seconds",
            Self::RoomAgain => "the server accepts writes and reports healthy again without a restart",
            Self::HungDisk => "every write is eventually acknowledged, and the leader is stable throughout",
            Self::Crowded => {
                "the server stays up, acknowledges every write from existing clients, and does not flood its log"
            }
            Self::Silent => "the server closes every idle connection",
            Self::SnapshotHogs => "unread snapshots hold at most a few temporary files, and other clients are served",
            Self::RestoreKilled => "the restored directory either fails to start or is complete",
            Self::SleptOnLeases => "every lease lasts for the TTL in its keep-alive response",
            Self::EndlessLease => "the TTL is rejected or capped, and writes succeed before and after a restart",
            Self::LastTerm => "writes succeed before and after a restart, and the term stays far from overflow",
            Self::RottenSnapshot => "the server recovers all data from its other copies",
            Self::RottenForLearner => "the learner receives only an intact snapshot",
            Self::FirstStartKilled => "the next start finds no corrupt files",
            Self::ColdLog => "slow WAL reads do not block clients",
            Self::WaitsInWords => "the log names the missing members and does not contain the password",
            Self::OddRequests => "the server applies exactly the requests that grpc-go would accept",
            Self::EmptyHash => "HashKV matches etcd 3.7.3",
            Self::Leftovers => "the server deletes the temporary files and loses no data",
            Self::OtherToken => "the log names --initial-cluster-token",
        }
    }

    async fn check(self, template: &Template, dir: &RunDir) -> anyhow::Result<Finding> {
        let log = dir.join(&format!("{}.log", self.name()));
        match self {
            Self::FullDisk => device::full_disk(template, log).await,
            Self::OneFailedSync => device::failed_sync(template, log, false).await,
            Self::AllSyncsFail => device::failed_sync(template, log, true).await,
            Self::OneFailedWrite => device::failed_write(template, log).await,
            Self::SlowSync => device::slow_sync(template, log).await,
            Self::ReadOnly => device::read_only(template, log).await,
            Self::TornTail => damage::torn_tail(template, log).await,
            Self::TruncatedSegment => damage::truncated_segment(template, log).await,
            Self::FlippedBit => damage::flipped_bit(template, log).await,
            Self::BitRot => damage::bit_rot(template, log).await,
            Self::SecondProcess => damage::second_process(template, log).await,
            Self::AddedAtOnce => membership::added_at_once(template, log).await,
            Self::StoppedAlone => membership::stopped_alone(template, log).await,
            Self::RoomAgain => device::room_again(template, log).await,
            Self::HungDisk => several::hung_disk(template, log).await,
            Self::Crowded => crowd::crowded(template, log).await,
            Self::Silent => crowd::silent(template, log).await,
            Self::SnapshotHogs => snapshots::hogged(template, log).await,
            Self::RestoreKilled => snapshots::restore_killed(template, log).await,
            Self::SleptOnLeases => several::slept_on_leases(template, log).await,
            Self::EndlessLease => numbers::endless_lease(template, log).await,
            Self::LastTerm => numbers::last_term(template, log).await,
            Self::RottenSnapshot => snapshots::rotten(template, log).await,
            Self::RottenForLearner => snapshots::rotten_for_learner(template, log).await,
            Self::FirstStartKilled => start::killed(template, log).await,
            Self::ColdLog => device::cold_log(template, log).await,
            Self::WaitsInWords => start::in_words(template, log).await,
            Self::OddRequests => requests::odd(template, log).await,
            Self::EmptyHash => hash::of_empty(template, log).await,
            Self::Leftovers => snapshots::leftovers(template, log).await,
            Self::OtherToken => start::other_token(template, log).await,
        }
    }
}

/// One line of the result.
#[derive(Debug, Serialize)]
struct Row {
    situation: &'static str,
    expected: &'static str,
    #[serde(flatten)]
    finding: Finding,
}

/// Tries these situations one after the other. Invalid if one is, else inconclusive if one is.
pub async fn run(template: Template, situations: &[Situation], out: Option<PathBuf>) -> anyhow::Result<Verdict> {
    let dir = RunDir::create(out.as_deref(), "faults", 0)?;
    println!("fault scenarios for {}; output in {}", template.binary.display(), dir.path().display());
    let mut rows = Vec::new();
    for situation in situations {
        let finding = match situation.check(&template, &dir).await {
            Ok(finding) => finding,
            Err(error) => Finding::inconclusive(format!("the harness failed: {error:#}")),
        };
        println!(
            "{:?}: {}\n    expected: {}\n    observed: {}",
            finding.verdict,
            situation.name(),
            situation.expected(),
            finding.observed
        );
        rows.push(Row { situation: situation.name(), expected: situation.expected(), finding });
    }
    dir.write_json("verdict.json", &rows)?;
    let any = |verdict| rows.iter().any(|row| row.finding.verdict == verdict);
    Ok(if any(Verdict::Invalid) {
        Verdict::Invalid
    } else if any(Verdict::Inconclusive) {
        Verdict::Inconclusive
    } else {
        Verdict::Valid
    })
}
