//! The cases of `jepsen prove`. Each pairs a target with a plan and the checkers that must detect
//! its bug.

use std::fmt;

use super::plans::{self, Plan};

/// Default number of attempts for a known-bad target.
const TRIES: u64 = 10;

/// The server under test.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Target {
    /// kelson with this mutant enabled.
    Mutant(&'static str),
    /// The mutants build of kelson, with no mutant enabled.
    Kelson,
    /// etcd 3.7.5.
    Etcd,
    /// etcd 3.5.0.
    Etcd350,
    /// etcd 3.5.1.
    Etcd351,
}

/// One case.
#[derive(Clone)]
pub struct Case {
    /// The case's name. A mutant's case is named after the mutant.
    pub name: String,
    /// The server under test.
    pub target: Target,
    /// Server arguments, in addition to the plan's.
    pub arguments: &'static [&'static str],
    /// The plan to run.
    pub plan: &'static Plan,
    /// The first seed. Each further attempt increments it.
    pub seed: u64,
    /// Maximum number of attempts.
    pub tries: u64,
    /// Checkers or `checker/anomaly` names, one of which must fire. Empty for a known-good target,
    /// which must have no anomalies.
    pub found_by: &'static [&'static str],
}

impl fmt::Display for Case {
    fn fmt(&self, to: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(to, "{:<26} plan {:<16}", self.name, self.plan.name)?;
        match self.found_by {
            [] => write!(to, " must be valid"),
            found_by => write!(to, " must be detected by {}", found_by.join(" or ")),
        }
    }
}

/// Returns the environment variable that enables a mutant, as defined in kelson's `mutants` module.
pub fn variable(name: &str) -> String {
    format!("KELSON_MUTANT_{}", name.to_uppercase().replace('-', "_"))
}

fn mutant(name: &'static str, plan: &'static Plan, found_by: &'static [&'static str]) -> Case {
    Case { name: name.into(), target: Target::Mutant(name), arguments: &[], plan, seed: 1, tries: TRIES, found_by }
}

fn other(name: &str, target: Target, plan: &'static Plan, found_by: &'static [&'static str]) -> Case {
    Case { name: name.into(), target, arguments: &[], plan, seed: 1, tries: TRIES, found_by }
}

const LOST: &[&str] = &[
    "durability/lost_write",
    "durability/revision_went_back",
    "durability/wrong_revision",
    "durability/history_changed",
    "durability/hole",
];
const KV: &[&str] = &["revisions", "search", "order", "members/hash-differs", "set-full"];

/// For bugs that Raft may notice itself and exit on. That also counts as detection.
const KV_OR_BROKEN: &[&str] =
    &["revisions", "search", "order", "members/hash-differs", "liveness/broken", "liveness/no-progress"];

/// Returns all cases: mutants, other known-bad targets, then known-good targets.
pub fn all() -> Vec<Case> {
    let mut all = mutants();
    all.extend(others());
    all.extend(plans::KNOWN_GOOD.iter().map(|plan| other(&format!("kelson/{}", plan.name), Target::Kelson, plan, &[])));
    let for_etcd = plans::KNOWN_GOOD.iter().filter(|plan| plan.for_etcd);
    all.extend(for_etcd.map(|plan| other(&format!("etcd/{}", plan.name), Target::Etcd, plan, &[])));
    all
}

fn mutants() -> Vec<Case> {
    vec![
        mutant("no-log-sync", &plans::POWER, LOST),
        mutant("ack-before-sync", &plans::POWER, LOST),
        // The lost records were acknowledged. If a later record reveals that, the member rejects
        // its WAL.
        Case {
            tries: 2 * TRIES,
            ..mutant("stub-in-place", &plans::POWER_OFTEN, &["durability/lost_write", "durability/unbootable"])
        },
        mutant("torn-tail-fatal", &plans::TORN_TAIL, &["faults/torn-tail"]),
        mutant("sync-error-ignored", &plans::FAILED_SYNC, &["faults/one-failed-sync", "faults/all-syncs-fail"]),
        mutant("crc-unchecked", &plans::FLIPPED_BIT, &["faults/flipped-bit"]),
        // Accept only specific violations. A member that fails to start would say nothing about
        // this bug.
        mutant(
            "applied-state-apart",
            &plans::KILL,
            &["durability/half_transaction", "durability/unexplained", "durability/wrong_revision"],
        ),
        mutant("hash-of-later", &plans::KILL, &["durability/hash_changed"]),
        mutant("lease-expires-early", &plans::KILL, &["durability/early_expiry"]),
        mutant("read-without-index", &plans::REGISTER, &["revisions", "search"]),
        mutant("header-off-by-one", &plans::REGISTER, &["revisions"]),
        mutant("compare-before-propose", &plans::APPEND, &["revisions", "append"]),
        mutant("page-moves", &plans::WATCH, &["revisions/wrong-read"]),
        mutant("duplicate-event", &plans::WATCH, &["watch/duplicate-event"]),
        mutant("wrong-prev", &plans::WATCH, &["watch/wrong-prev"]),
        mutant("early-progress", &plans::WATCH, &["watch/false-progress"]),
        mutant("volunteers-ahead", &plans::WATCH, &["watch/false-progress"]),
        mutant("compaction-too-much", &plans::WATCH, &["revisions", "watch", "members/hash-differs"]),
        mutant("compaction-off-by-one", &plans::WATCH, &["watch/skipped-event", "watch/missing-event"]),
        mutant("filter-forgotten", &plans::WATCH, &["watch/unwanted-event", "watch/wrong-event"]),
        mutant("version-goes-on", &plans::WATCH, &["revisions/wrong-fields"]),
        mutant("lease-leaves-key", &plans::LEASE, &["lease/revoke"]),
        mutant("renew-forgotten", &plans::LEASE, &["lease/early-end"]),
        mutant(
            "lease-by-wall-clock",
            &plans::LEASE_CLOCK,
            &["lease/early-end", "lease/ttl-too-low", "lease/wrong-ttl"],
        ),
        // Only about one seed in four detects it.
        Case {
            tries: 2 * TRIES,
            ..mutant("gone-by-clock", &plans::LEASE_LEADER, &["lease/came-back", "lease/early-end"])
        },
        mutant("read-index-unconfirmed", &plans::SLEEPING_LEADER, &["revisions", "search"]),
        // openraft usually stops a leader whose term is behind its log before a client sees that term.
        mutant(
            "vote-not-kept",
            &plans::KILL_ALL,
            &["members/went-back", "members/two-leaders", "revisions", "liveness/broken: ended by itself"],
        ),
        mutant("truncation-not-kept", &plans::OVERRULED, &["liveness/broken: ended by itself"]),
        mutant("ack-on-receipt", &plans::LOST_LEADER, KV_OR_BROKEN),
        mutant("batch-twice", &plans::PIPELINED, KV),
        mutant("overtaken-batch", &plans::PIPELINED, KV),
        mutant("earlier-round", &plans::PIPELINED, &["revisions", "search"]),
        mutant("install-replays", &plans::INSTALL_WATCH, &["watch"]),
        mutant("slow-skips", &plans::INSTALL_WATCH, &["watch/skipped-event", "watch/missing-event"]),
        mutant(
            "snapshot-without-leases",
            &plans::INSTALL_LEASE,
            &["order", "members/hash-differs", "lease", "revisions"],
        ),
        mutant("removed-returns", &plans::GHOST, &["liveness/broken: removed and back"]),
        mutant("published-early", &plans::WATCH, &["watch/false-progress"]),
        mutant("install-skips", &plans::INSTALL_WATCH, &["watch/skipped-event", "watch/missing-event"]),
        mutant("greater-or-equal", &plans::WATCH, &["revisions"]),
        mutant("seldom-stale", &plans::LAGGING_READS, &["revisions", "search"]),
        mutant("member-id-taken", &plans::ADDED_AT_ONCE, &["faults/added-at-once"]),
        mutant("full-disk-fatal", &plans::ROOM_AGAIN, &["faults/room-again"]),
        mutant("heartbeat-behind-disk", &plans::HUNG_DISK, &["faults/hung-disk"]),
        mutant("deaf-until-ready", &plans::STOPPED_ALONE, &["faults/stopped-alone"]),
        mutant("stranger-believed", &plans::STRANGERS, &["calm", "liveness", "members"]),
        mutant("removed-by-anyone", &plans::IMPOSTOR, &["liveness/broken: ended by itself"]),
        mutant("long-work-in-place", &plans::COLD_VALUE, &["faults/cold-value"]),
        // The seed picks the attacks, and not all of them request enough data. Each of the five
        // seeds from this one includes `unread-lists`.
        Case { seed: 889, ..mutant("unread-uncounted", &plans::UNREAD, &["liveness/broken: too much memory"]) },
        mutant("snapshot-error-fatal", &plans::FULL_DISK_SNAPSHOTS, &["liveness/broken: ended by itself"]),
        mutant("flush-not-retried", &plans::ROOM_AGAIN, &["faults/room-again"]),
        mutant("renewed-unproven", &plans::LATE_KEEP_ALIVES, &["faults/slept-on-leases"]),
        mutant("files-not-kept", &plans::CROWDED, &["faults/crowded"]),
        mutant("repeats-written", &plans::CROWDED, &["faults/crowded"]),
        mutant("long-reads-in-place", &plans::LONG_WORK, &["calm", "served", "liveness/member-silent"]),
        mutant("endless-turns", &plans::FLOOD, &["calm", "served", "liveness/broken: too much memory"]),
        mutant("copy-for-each", &plans::SNAPSHOT_HOGS, &["faults/snapshot-hogs"]),
        mutant("silent-kept", &plans::SILENT, &["faults/silent"]),
        mutant("half-restored-starts", &plans::RESTORE_KILLED, &["faults/restore-killed"]),
        mutant("ttl-unbounded", &plans::ENDLESS_LEASE, &["faults/endless-lease"]),
        mutant("term-unbounded", &plans::LAST_TERM, &["faults/last-term"]),
        mutant("damaged-snapshot-fatal", &plans::ROTTEN_SNAPSHOT, &["faults/rotten-snapshot"]),
        mutant("snapshot-unchecked", &plans::ROTTEN_FOR_LEARNER, &["faults/rotten-for-learner"]),
        mutant("catch-up-in-place", &plans::COLD_LOG, &["faults/cold-log"]),
        mutant("values-logged", &plans::WAITS_IN_WORDS, &["faults/waits-in-words"]),
        mutant("missing-unnamed", &plans::WAITS_IN_WORDS, &["faults/waits-in-words"]),
        mutant("timeout-ignored", &plans::ODD_REQUESTS, &["faults/odd-requests"]),
        mutant("gzip-refused", &plans::ODD_REQUESTS, &["faults/odd-requests"]),
        mutant("authority-refused", &plans::ODD_REQUESTS, &["faults/odd-requests"]),
        mutant("hash-of-empty", &plans::EMPTY_HASH, &["faults/empty-hash"]),
        mutant("sending-kept", &plans::LEFTOVERS, &["faults/leftovers"]),
        mutant("token-unnamed", &plans::OTHER_TOKEN, &["faults/other-token"]),
        mutant("full-unsaid", &plans::ROOM_AGAIN, &["faults/room-again"]),
        mutant("moved-member-reimported", &plans::MOVED_MEMBER, &["operator/wrong-data"]),
        mutant("etcd-rerun-ignored", &plans::RETURN_TO_ETCD, &["operator/wrong-data"]),
        mutant("lost-wal-tail-accepted", &plans::LOST_FILE, &["operator/wrong-data"]),
        // The member never catches up. In a debug build, an openraft assertion crashes the leader
        // first.
        mutant(
            "rollback-undetected",
            &plans::ROLLED_BACK,
            &["operator/hung", "operator/crashed", "operator/wrong-data"],
        ),
        mutant("old-id-votes", &plans::WIPE, &["faults/wipe"]),
        mutant("second-cluster", &plans::WIPE_TWO, &["faults/wipe-two"]),
        mutant("history-unchecked", &plans::SIM_HISTORIES, &["sim/splice"]),
        mutant("disk-read-once", &plans::SIM_LATE_MOUNT, &["sim/never-worse"]),
        mutant("missing-is-lost", &plans::SIM_LATE_MOUNT, &["sim/mount-point", "sim/never-worse"]),
        mutant("any-cluster-joined", &plans::SIM_REUSED_ADDRESS, &["sim/own-cluster"]),
        mutant("force-repeated", &plans::SIM_LEFTOVER_FORCE, &["sim/one-fork"]),
        mutant("transfer-unchecked", &plans::SIM_ONE_SIDED, &["sim/transfer"]),
        mutant("manifest-before-files", &plans::SIM_DATA_FILES, &["sim/member"]),
        mutant("file-deleted-in-use", &plans::SIM_DATA_FILES, &["sim/member"]),
        mutant("deleted-key-returns", &plans::SIM_DATA_FILES, &["sim/state"]),
        mutant("let-in-early", &plans::PERMISSIONS, &["permissions/let-in"]),
        mutant("revoked-stays", &plans::PERMISSIONS, &["permissions/let-in"]),
    ]
}

fn others() -> Vec<Case> {
    let no_sync = &["--unsafe-no-fsync"];
    // These etcd versions can commit the backend in the middle of applying a transaction. A short
    // batch interval makes that more likely.
    let often = &["--backend-batch-interval=1ms"];
    vec![
        other("kelson-serializable", Target::Kelson, &plans::SERIALIZABLE, &["revisions", "search"]),
        other("etcd-serializable", Target::Etcd, &plans::SERIALIZABLE, &["revisions", "search"]),
        Case { arguments: no_sync, ..other("etcd-no-sync", Target::Etcd, &plans::POWER, &["durability"]) },
        other("etcd-3.5.1-power", Target::Etcd351, &plans::POWER, LOST),
        Case { arguments: often, ..other("etcd-3.5.0-kill", Target::Etcd350, &plans::WIDE, KV) },
        Case { arguments: often, ..other("etcd-3.5.1-kill", Target::Etcd351, &plans::WIDE, KV) },
    ]
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    /// The source of kelson's mutant table. It is parsed as text, because the two crates are built
    /// separately.
    const MUTANTS: &str = include_str!("../../../../src/base/mutants.rs");

    fn planted() -> BTreeSet<&'static str> {
        let table = MUTANTS.split_once("\nmutants! {").and_then(|(_, rest)| rest.split_once("\n}")).unwrap().0;
        table.lines().filter_map(|line| line.split_once(" = \"")?.1.strip_suffix("\",")).collect()
    }

    #[test]
    fn mutants_and_cases_match() {
        let of = |case: &Case| match case.target {
            Target::Mutant(name) => Some(name),
            _ => None,
        };
        let cases = all();
        let cases: Vec<&str> = cases.iter().filter_map(of).collect();
        assert_eq!(cases.iter().copied().collect::<BTreeSet<_>>(), planted());
        assert!(cases.len() >= 24);
    }

    #[test]
    fn names_are_unique_and_bad_targets_name_a_checker() {
        let all = all();
        let names: BTreeSet<&str> = all.iter().map(|case| case.name.as_str()).collect();
        assert_eq!(names.len(), all.len());
        let is_good = |case: &Case| case.name.starts_with("kelson/") || case.name.starts_with("etcd/");
        assert!(all.iter().all(|case| case.found_by.is_empty() == is_good(case) && case.tries > 0));
    }

    #[test]
    fn every_mutant_plan_also_runs_on_good_targets() {
        for case in mutants() {
            assert!(plans::KNOWN_GOOD.iter().any(|plan| plan.name == case.plan.name), "{}", case.name);
        }
    }

    #[test]
    fn every_plan_with_faults_has_steps() {
        for plan in plans::KNOWN_GOOD {
            if let plans::Shape::Load(load) = &plan.shape {
                assert_eq!(load.steps(1).is_empty(), load.faults.is_empty(), "{}", plan.name);
                assert!(load.seconds <= 60, "{}", plan.name);
            }
        }
    }

    #[test]
    fn mutant_variable_names_match_kelson() {
        assert_eq!(variable("no-log-sync"), "KELSON_MUTANT_NO_LOG_SYNC");
        assert!(MUTANTS.contains("\"KELSON_MUTANT_{}\""));
    }
}
