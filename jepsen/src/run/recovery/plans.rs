//! The runs of the recovery suite, as lists of steps.

use self::Source::{Backups, BackupsAtPoint, FirstTimeline, LiveServer, Snapshot};
use self::Step::{
    ForceNewCluster, Lag, LoseAll, LoseOne, LoseOthers, Recover, Restart, RestoreCommand, RestoreSetting,
    RestoreWhenEmpty, Save, StaleSetting, StopBackups, Wipe, WipeAll,
};

/// The origin of the restored state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Source {
    /// The file that [`Save`] has written.
    Snapshot,
    /// The newest state in the backup location.
    Backups,
    /// The revision of [`Save`] in the backup location.
    BackupsAtPoint,
    /// The same in the oldest timeline. A command needs that name if the location has several cluster IDs.
    FirstTimeline,
    /// The URL of another cluster, which serves the snapshot.
    LiveServer,
    /// The member with the newest data.
    Survivor,
}

/// One action of the operator or of the hardware. The seed chooses the member that is the *survivor*.
#[derive(Clone, Copy, Debug)]
pub enum Step {
    /// Saves a snapshot, makes its revision the restore point, and writes more.
    Save,
    /// Restarts the members without their backup location, so that it lacks the next writes.
    StopBackups,
    /// Makes the survivor's revision the restore point and kills it. The others write more.
    Lag,
    /// Kills all members, and deletes the data of all of them.
    LoseAll,
    /// Kills all members, and deletes the data of all but the survivor.
    LoseOthers,
    /// Kills all members, and deletes the data of one that is not the survivor.
    LoseOne,
    /// Starts this member without its data and with unchanged flags, while the others run.
    Wipe(u32),
    /// Starts all members without their data and with unchanged flags.
    WipeAll,
    /// Kills all members, and starts them with unchanged flags.
    Restart,
    /// Runs `kelson snapshot restore` for each member of a new cluster of this size.
    RestoreCommand(Source, u32),
    /// Runs `kelson recover` on the survivor's data.
    Recover,
    /// Starts the survivor with `--force-new-cluster`.
    ForceNewCluster,
    /// Starts all members with `--restore-from` in a random order, and kills some meanwhile.
    RestoreSetting(Source),
    /// Starts all members with a `--restore-from` that is behind the survivor. No write may be lost.
    StaleSetting(Source),
    /// Starts the only member with `--restore-when-empty`.
    RestoreWhenEmpty,
}

/// One run. Its cluster is bootstrapped by member 0, and then grows to `members`.
pub struct Plan {
    pub name: &'static str,
    pub members: u32,
    pub has_backups: bool,
    pub steps: &'static [Step],
}

const fn plain(name: &'static str, members: u32, steps: &'static [Step]) -> Plan {
    Plan { name, members, has_backups: false, steps }
}

const fn backed_up(name: &'static str, members: u32, steps: &'static [Step]) -> Plan {
    Plan { name, members, has_backups: true, steps }
}

static PLANS: &[Plan] = &[
    plain("wipe-first", 3, &[Wipe(0)]),
    plain("wipe-second", 3, &[Wipe(1)]),
    plain("wipe-third", 3, &[Wipe(2)]),
    backed_up("wipe-only", 1, &[Save, WipeAll, LoseAll, RestoreCommand(BackupsAtPoint, 1)]),
    backed_up("wipe-all", 3, &[Save, WipeAll, LoseAll, RestoreCommand(BackupsAtPoint, 3)]),
    plain("snapshot-one", 1, &[Save, LoseAll, RestoreCommand(Snapshot, 1), LoseAll, RestoreCommand(Snapshot, 1)]),
    plain("snapshot-three", 3, &[Save, LoseAll, RestoreCommand(Snapshot, 3)]),
    backed_up("backup-newest", 3, &[Save, StopBackups, LoseAll, RestoreCommand(Backups, 3)]),
    backed_up(
        "backup-twice",
        1,
        &[Save, LoseAll, RestoreCommand(BackupsAtPoint, 1), LoseAll, RestoreCommand(BackupsAtPoint, 1)],
    ),
    backed_up(
        "backup-timeline",
        3,
        &[Save, LoseAll, RestoreCommand(BackupsAtPoint, 3), LoseAll, RestoreCommand(FirstTimeline, 3)],
    ),
    plain("recover", 3, &[Lag, LoseOthers, Recover]),
    plain("force-new-cluster", 3, &[Lag, LoseOthers, ForceNewCluster, Restart]),
    backed_up("setting-backup", 3, &[Save, StopBackups, LoseAll, RestoreSetting(Backups), Restart, Wipe(0)]),
    backed_up(
        "setting-twice",
        3,
        &[Save, LoseOthers, RestoreSetting(BackupsAtPoint), LoseOne, RestoreSetting(BackupsAtPoint)],
    ),
    plain(
        "setting-snapshot",
        3,
        &[Save, LoseAll, RestoreSetting(Snapshot), Restart, LoseAll, RestoreSetting(Snapshot)],
    ),
    plain("setting-live", 3, &[Save, LoseAll, RestoreSetting(LiveServer), Restart]),
    plain("setting-survivor", 3, &[Lag, LoseOthers, RestoreSetting(Source::Survivor), Restart]),
    plain("setting-two-survivors", 3, &[Lag, Save, LoseOne, RestoreSetting(Source::Survivor)]),
    backed_up(
        "setting-stale",
        3,
        &[Save, StopBackups, LoseOthers, StaleSetting(Backups), RestoreSetting(BackupsAtPoint)],
    ),
    backed_up(
        "when-empty",
        1,
        &[Save, StopBackups, LoseAll, RestoreWhenEmpty, Restart, Save, LoseAll, RestoreWhenEmpty],
    ),
];

/// Returns the plans whose names start with one of `prefixes`, or all plans if there is none.
pub fn select(prefixes: &[String]) -> anyhow::Result<Vec<&'static Plan>> {
    let names: Vec<_> = PLANS.iter().map(|plan| plan.name).collect();
    for prefix in prefixes {
        let is_known = names.iter().any(|name| name.starts_with(prefix));
        anyhow::ensure!(is_known, "unknown run {prefix}; expected one of: {}", names.join(", "));
    }
    let is_selected = |plan: &&Plan| prefixes.is_empty() || prefixes.iter().any(|prefix| plan.name.starts_with(prefix));
    Ok(PLANS.iter().filter(is_selected).collect())
}
