//! The one decision about how a member starts. `embed` gathers the [`Evidence`], calls [`decide`] and
//! carries out the [`Plan`]. No I/O.
//!
//! A plan that changes the directory, such as an import, is followed by another decision. Creating a
//! cluster is never a fallback: any [`Objection`] forbids it.

use kelson_base::config::{ClusterState, Config};

use super::Error;
use super::objection::Objection;
use super::self_heal::{self, Cause};

/// Everything that the decision depends on.
#[derive(Clone, Debug, Default)]
pub(crate) struct Evidence {
    /// The content of the data directory.
    pub directory: Directory,
    /// The actions that the flags ask for or allow.
    pub settings: Settings,
    /// True if `--restore-from` is set, and the directory has no record of that restore.
    pub(crate) has_pending_restore: bool,
    /// Signs that this member has data or a cluster elsewhere, the most specific first.
    pub(crate) objections: Vec<Objection>,
    /// True if the other initial members have bootstrapped the cluster, and wait for this one.
    pub(crate) is_awaited: bool,
    /// The repair that this start has tried already.
    pub(crate) last_repair: Option<RepairOutcome>,
}

/// The content of a data directory.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Directory {
    /// No data.
    #[default]
    Empty,
    /// The data of an etcd member.
    Etcd,
    /// A member in which no damage has been found, or an in-memory member.
    Member,
    /// A member that cannot be opened.
    Damaged(Damage),
}

/// The kind of error that keeps a member from being opened.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Damage {
    /// True if the WAL is intact, so that only the state is missing.
    pub(crate) is_state_lost: bool,
    /// True if data is lost for good, rather than unreachable.
    pub(crate) is_corruption: bool,
    /// The reason to rejoin under a new ID. `None` if the error points to a wrong flag or key.
    pub cause: Option<Cause>,
}

impl Damage {
    /// Classifies an error from opening the data directory.
    pub(crate) fn of(error: &Error) -> Self {
        let is_state_lost = matches!(error, Error::StateLost { .. });
        Self { is_state_lost, is_corruption: error.is_corruption(), cause: Cause::of(error) }
    }
}

/// The flags that take part in the decision.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Settings {
    /// `--initial-cluster-state=existing`.
    pub(crate) joins: bool,
    /// `--self-heal` or `--spare`.
    pub(crate) is_applicant: bool,
    /// See [`self_heal::may_rejoin`].
    pub may_rejoin: bool,
    /// `--resync-from-peers`.
    pub(crate) may_resync: bool,
    /// `--restore-when-empty`.
    pub(crate) restores_when_empty: bool,
}

impl Settings {
    /// Reads the flags.
    pub(crate) fn of(config: &Config) -> Self {
        Self {
            joins: config.initial_cluster_state == ClusterState::Existing,
            is_applicant: config.autopilot.self_heal || config.autopilot.spare,
            may_rejoin: self_heal::may_rejoin(config),
            may_resync: config.resync_from_peers,
            restores_when_empty: config.startup.restore_when_empty,
        }
    }
}

/// A repair that keeps the member's ID (`resync`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Repair {
    /// Fetch the lost records or a snapshot, and keep the WAL.
    State,
    /// Quarantine the WAL and the state, and fetch both.
    All,
}

/// The result of a [`Repair`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RepairOutcome {
    /// The peers have sent the data.
    Done,
    /// They have not.
    Failed(Repair),
}

/// The next action of a start.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Plan {
    /// Start Raft on the member's data.
    Serve,
    /// Convert etcd's data (`etcd_import`).
    Import,
    /// Fetch what is damaged from the peers.
    Repair(Repair),
    /// Give up the damaged data, if the cluster admits this member under a new ID (`self_heal`).
    Rejoin(Cause),
    /// Take part in the restore that `--restore-from` names (`cluster_restore`).
    Restore,
    /// Restore this single member's newest backup.
    RestoreOwnBackup,
    /// Take the ID that `member add` has assigned.
    Join,
    /// Ask the peers for an ID (`self_heal`). Agree to a bootstrap only if there is no objection.
    Apply(Option<Objection>),
    /// Start as an initial member of a new, empty cluster.
    Bootstrap,
    /// Exit, and name the objection.
    Refuse(Objection),
    /// Exit with the error from opening the directory.
    ReportDamage,
}

/// Chooses the next action.
pub(crate) fn decide(evidence: &Evidence) -> Plan {
    match evidence.directory {
        // This comes before a restore, because only the import checks that etcd is stopped.
        Directory::Etcd => Plan::Import,
        _ if evidence.has_pending_restore => Plan::Restore,
        Directory::Member => evidence.objections.first().cloned().map_or(Plan::Serve, Plan::Refuse),
        Directory::Damaged(damage) => decide_repair(damage, evidence),
        Directory::Empty => decide_first_start(evidence),
    }
}

fn decide_repair(damage: Damage, evidence: &Evidence) -> Plan {
    let Settings { may_rejoin, may_resync, .. } = evidence.settings;
    let cause = match evidence.last_repair {
        None if damage.is_state_lost => return Plan::Repair(Repair::State),
        None if damage.is_corruption && may_resync => return Plan::Repair(Repair::All),
        None | Some(RepairOutcome::Failed(Repair::All)) => damage.cause,
        Some(RepairOutcome::Failed(Repair::State)) => damage.is_corruption.then_some(Cause::StateLost),
        Some(RepairOutcome::Done) => None,
    };
    cause.filter(|_| may_rejoin).map_or(Plan::ReportDamage, Plan::Rejoin)
}

fn decide_first_start(Evidence { settings, objections, is_awaited, .. }: &Evidence) -> Plan {
    let find = |matches: fn(&Objection) -> bool| objections.iter().find(|objection| matches(objection)).cloned();
    // Such a member would take an etcd member's place, however it came by its ID.
    if let Some(objection) = find(|objection| matches!(objection, Objection::EtcdPeer(_) | Objection::InsideEtcd(_))) {
        return Plan::Refuse(objection);
    }
    if settings.restores_when_empty && find(|objection| matches!(objection, Objection::Backups(_))).is_some() {
        return find(Objection::points_to_newer_data).map_or(Plan::RestoreOwnBackup, Plan::Refuse);
    }
    // The backups of a cluster that waits for this member say nothing about its data.
    let objection = find(if *is_awaited { |objection| !objection.is_about_backups() } else { |_| true });
    match objection {
        objection if settings.is_applicant => Plan::Apply(objection),
        _ if settings.joins => Plan::Join,
        Some(objection) => Plan::Refuse(objection),
        None => Plan::Bootstrap,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds the evidence from words, so that a row of a table fits on a line.
    fn evidence(directory: Directory, words: &str, objections: &[&Objection]) -> Evidence {
        let has = |word| words.split(' ').any(|given| given == word);
        let settings = Settings {
            joins: has("existing"),
            is_applicant: has("self-heal"),
            may_rejoin: has("self-heal"),
            may_resync: has("resync"),
            restores_when_empty: has("when-empty"),
        };
        let objections = objections.iter().copied().cloned().collect();
        let (has_pending_restore, is_awaited) = (has("restore"), has("awaited"));
        Evidence { directory, settings, has_pending_restore, objections, is_awaited, last_repair: None }
    }

    #[test]
    fn empty_directory_bootstraps_only_without_objections() {
        let (backups, unreadable) = (&Objection::Backups("t".into()), &Objection::UnreadableBackups("503".into()));
        let (called, served) = (&Objection::FormerPeer("b called".into()), &Objection::HasServed(7));
        let (unused, nothing) = (&Objection::UnusedMember("/d".into()), &Objection::NothingToImport);
        let (restored, etcd) = (&Objection::WasRestored, &Objection::EtcdPeer("http://b".into()));
        let refuse = |objection: &Objection| Plan::Refuse(objection.clone());
        let apply = |objection: &Objection| Plan::Apply(Some(objection.clone()));
        for (words, objections, expected) in [
            ("", &[][..], Plan::Bootstrap),
            ("", &[called, backups], refuse(called)),
            ("", &[served], refuse(served)),
            ("", &[backups], refuse(backups)),
            ("", &[unreadable], refuse(unreadable)),
            ("", &[unused], refuse(unused)),
            ("", &[nothing], refuse(nothing)),
            ("", &[restored], refuse(restored)),
            ("awaited", &[backups], Plan::Bootstrap),
            ("awaited", &[unreadable], Plan::Bootstrap),
            ("awaited", &[unused, backups], refuse(unused)),
            ("existing", &[], Plan::Join),
            ("existing", &[unused, nothing, restored, backups], Plan::Join),
            ("self-heal", &[], Plan::Apply(None)),
            ("self-heal", &[backups], apply(backups)),
            ("self-heal existing", &[restored], apply(restored)),
            ("self-heal", &[nothing, etcd], refuse(etcd)),
            ("when-empty", &[], Plan::Bootstrap),
            ("when-empty", &[backups], Plan::RestoreOwnBackup),
            ("when-empty existing", &[nothing, restored, backups], Plan::RestoreOwnBackup),
            ("when-empty", &[unreadable], refuse(unreadable)),
            ("when-empty", &[called, backups], refuse(called)),
            ("when-empty self-heal", &[unused, backups], refuse(unused)),
            ("restore", &[backups], Plan::Restore),
        ] {
            assert_eq!(decide(&evidence(Directory::Empty, words, objections)), expected, "{words}: {objections:?}");
        }
    }

    #[test]
    fn data_is_served_imported_or_restored() {
        let called = &Objection::FormerPeer("b called".into());
        for (directory, words, objections, expected) in [
            (Directory::Member, "", &[][..], Plan::Serve),
            (Directory::Member, "when-empty self-heal resync", &[], Plan::Serve),
            (Directory::Member, "", &[called], Plan::Refuse(called.clone())),
            (Directory::Member, "restore", &[], Plan::Restore),
            (Directory::Damaged(Damage::default()), "restore self-heal", &[], Plan::Restore),
            (Directory::Etcd, "", &[], Plan::Import),
            (Directory::Etcd, "restore", &[], Plan::Import),
        ] {
            assert_eq!(decide(&evidence(directory, words, objections)), expected, "{directory:?}, {words}");
        }
    }

    #[test]
    fn damage_gets_the_mildest_repair_that_is_allowed_and_untried() {
        use RepairOutcome::{Done, Failed};
        let wrong_key = Damage::default();
        let lost_state = Damage { is_state_lost: true, ..wrong_key };
        let corrupt = Damage { is_corruption: true, cause: Some(Cause::Unusable), ..wrong_key };
        let unmounted = Damage { cause: Some(Cause::Incomplete), ..wrong_key };
        for (damage, words, last_repair, expected) in [
            (wrong_key, "self-heal resync when-empty", None, Plan::ReportDamage),
            (lost_state, "", None, Plan::Repair(Repair::State)),
            (corrupt, "", None, Plan::ReportDamage),
            (corrupt, "when-empty", None, Plan::ReportDamage),
            (corrupt, "resync self-heal", None, Plan::Repair(Repair::All)),
            (corrupt, "self-heal", None, Plan::Rejoin(Cause::Unusable)),
            (unmounted, "resync", None, Plan::ReportDamage),
            (unmounted, "self-heal", None, Plan::Rejoin(Cause::Incomplete)),
            (corrupt, "resync", Some(Failed(Repair::State)), Plan::ReportDamage),
            (corrupt, "self-heal", Some(Failed(Repair::State)), Plan::Rejoin(Cause::StateLost)),
            (wrong_key, "self-heal", Some(Failed(Repair::State)), Plan::ReportDamage),
            (corrupt, "resync self-heal", Some(Failed(Repair::All)), Plan::Rejoin(Cause::Unusable)),
            (corrupt, "resync self-heal", Some(Done), Plan::ReportDamage),
            (lost_state, "", Some(Done), Plan::ReportDamage),
        ] {
            let evidence = Evidence { last_repair, ..evidence(Directory::Damaged(damage), words, &[]) };
            assert_eq!(decide(&evidence), expected, "{damage:?}, {words}, after {last_repair:?}");
        }
    }
}
