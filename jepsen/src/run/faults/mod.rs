//! `jepsen faults`: scripted fault scenarios, mostly disk faults on a single member.
//!
//! A typical scenario writes data, injects one fault, and reports the expected and observed
//! behaviour. The surviving data goes through the same durability checker as in the crash tests.

mod connections;
mod corruption;
mod device;
mod fixture;
mod hash;
mod membership;
mod overflow;
mod requests;
mod snapshots;
mod start;
mod three_members;

use std::path::PathBuf;

use serde::Serialize;

use crate::report::{RunDir, Verdict};
use crate::target::Template;

/// The result of one scenario.
#[derive(Clone, Debug, Serialize)]
pub struct Finding {
    /// Valid if the server behaved as expected.
    pub verdict: Verdict,
    /// The observed behaviour.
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

/// The scenarios, in execution order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum FaultScenario {
    /// `ENOSPC` while writing.
    FullDisk,
    /// One fsync fails with `EIO`.
    OneFailedSync,
    /// Every fsync fails with `EIO`.
    AllSyncsFail,
    /// One write fails with `EIO`.
    OneFailedWrite,
    /// Every fsync takes 300 ms.
    SlowSync,
    /// The file system is read-only at startup.
    ReadOnly,
    /// The last sector of the last record was never written.
    TornTail,
    /// A WAL segment is truncated in the middle of acknowledged records.
    TruncatedSegment,
    /// One bit of an acknowledged record is flipped.
    FlippedBit,
    /// Repeated single-bit flips anywhere in the data directory.
    BitRot,
    /// A second process starts on the data directory of a running member.
    SecondProcess,
    /// Members are added within the same second, and with the URL of a removed member.
    AddedAtOnce,
    /// SIGTERM for a member whose two peers never start.
    StoppedAlone,
    /// `ENOSPC` while writing, after which space is freed.
    RoomAgain,
    /// Three members share a disk whose fsyncs outlast the election timeout.
    HungDisk,
    /// Clients open more connections than the file descriptor limit allows.
    Crowded,
    /// Clients connect and send nothing, or only the HTTP/2 preface.
    Silent,
    /// Clients request snapshots and never read them.
    SnapshotHogs,
    /// SIGKILL at successive points of a snapshot restore.
    RestoreKilled,
    /// Lease keep-alives queue in the sockets of a paused leader that has been deposed.
    SleptOnLeases,
    /// A lease is requested with the largest representable TTL.
    EndlessLease,
    /// A learner responds to the leader with a term near `u64::MAX`.
    LastTerm,
    /// A snapshot is corrupted while its member is down.
    RottenSnapshot,
    /// A snapshot is corrupted before a learner needs it.
    RottenForLearner,
    /// SIGKILL during the initial bootstrap, as new files appear.
    FirstStartKilled,
    /// A learner needs WAL entries from a disk whose reads take seconds.
    ColdLog,
    /// The leader applies a transaction whose comparison needs a disk read that takes seconds.
    ColdValue,
    /// A member with a password in its environment waits for two peers that never start.
    WaitsInWords,
    /// Unusual puts: gzip-encoded, with an odd `:authority`, sent by GET, or with an expired
    /// deadline.
    OddRequests,
    /// All keys are deleted after a compaction.
    EmptyHash,
    /// Startup finds the temporary files of interrupted snapshot transfers.
    Leftovers,
    /// Two members start with different cluster tokens.
    OtherToken,
}

impl FaultScenario {
    /// All scenarios.
    pub const ALL: [Self; 32] = [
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
        Self::ColdValue,
        Self::WaitsInWords,
        Self::OddRequests,
        Self::EmptyHash,
        Self::Leftovers,
        Self::OtherToken,
    ];

    /// Returns the name used on the command line.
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
            Self::ColdValue => "cold-value",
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
            Self::RottenSnapshot => "the server survives a corrupt manifest, and refuses to start on corrupt records",
            Self::RottenForLearner => "the learner receives only an intact snapshot",
            Self::FirstStartKilled => "the next start finds no corrupt files",
            Self::ColdLog => "slow WAL reads do not block clients",
            Self::ColdValue => "the transaction succeeds, and causes no election",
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
            Self::TornTail => corruption::torn_tail(template, log).await,
            Self::TruncatedSegment => corruption::truncated_segment(template, log).await,
            Self::FlippedBit => corruption::flipped_bit(template, log).await,
            Self::BitRot => corruption::bit_rot(template, log).await,
            Self::SecondProcess => corruption::second_process(template, log).await,
            Self::AddedAtOnce => membership::added_at_once(template, log).await,
            Self::StoppedAlone => membership::stopped_alone(template, log).await,
            Self::RoomAgain => device::space_freed(template, log).await,
            Self::HungDisk => three_members::hung_disk(template, log).await,
            Self::Crowded => connections::descriptor_exhaustion(template, log).await,
            Self::Silent => connections::idle_connections(template, log).await,
            Self::SnapshotHogs => snapshots::stalled_downloads(template, log).await,
            Self::RestoreKilled => snapshots::restore_killed(template, log).await,
            Self::SleptOnLeases => three_members::paused_leader_leases(template, log).await,
            Self::EndlessLease => overflow::endless_lease(template, log).await,
            Self::LastTerm => overflow::last_term(template, log).await,
            Self::RottenSnapshot => snapshots::corrupt_at_startup(template, log).await,
            Self::RottenForLearner => snapshots::corrupt_for_learner(template, log).await,
            Self::FirstStartKilled => start::killed(template, log).await,
            Self::ColdLog => device::cold_log(template, log).await,
            Self::ColdValue => three_members::cold_value(template, log).await,
            Self::WaitsInWords => start::logs_while_waiting(template, log).await,
            Self::OddRequests => requests::edge_cases(template, log).await,
            Self::EmptyHash => hash::empty_store(template, log).await,
            Self::Leftovers => snapshots::leftovers(template, log).await,
            Self::OtherToken => start::other_token(template, log).await,
        }
    }
}

/// One entry of `verdict.json`.
#[derive(Debug, Serialize)]
struct Row {
    situation: &'static str,
    expected: &'static str,
    #[serde(flatten)]
    finding: Finding,
}

/// Runs the scenarios in sequence and returns the worst verdict.
pub async fn run(template: Template, situations: &[FaultScenario], out: Option<PathBuf>) -> anyhow::Result<Verdict> {
    let dir = RunDir::create(out.as_deref(), "faults", 0)?;
    println!("fault scenarios for {}; output in {}", template.binary.display(), dir.path().display());
    println!("A power cut in these scenarios drops all unsynced pages. Any fsync makes new files survive, as on ext4.");
    template.try_start().await?;
    let mut rows = Vec::new();
    for situation in situations {
        crate::progress::set(format!("scenario {} of {}: {}", rows.len() + 1, situations.len(), situation.name()));
        let finding = match situation.check(&template, &dir).await {
            Ok(finding) => finding,
            Err(error) => Finding::inconclusive(format!("the scenario could not finish: {error:#}")),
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
