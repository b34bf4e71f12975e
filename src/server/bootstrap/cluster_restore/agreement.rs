//! The rules of a cluster restore: the member that reads the source, and the cases in which nothing
//! may be restored. No I/O.

use std::collections::BTreeMap;

use kelson_base::proto::peer::{RestoreReport, Survivor};

/// The members in `--initial-cluster` by name, including this one.
pub(super) type Members = BTreeMap<String, Member>;

/// The state of a member, as another one finds it.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum Member {
    /// It waits for the same restore, with the same member list.
    Waiting(RestoreReport),
    /// It runs in a cluster that has this restore behind it.
    Restored(RestoredCluster),
    /// It is unreachable, or does something else, as described.
    Absent(String),
}

/// A running cluster that has used the restore setting.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct RestoredCluster {
    pub id: u64,
    pub history: u64,
    /// True if it lists this member under its initial ID, and this member has not served in it.
    pub(crate) awaits_member: bool,
    /// The marks of the restores that it knows of.
    pub marks: Vec<u64>,
}

/// The next action of a waiting member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Step {
    /// Ask again. The text says what is missing.
    Wait(String),
    /// Restore the source.
    Seed,
    /// Replace the member with an empty one, which the seed fills.
    Follow(RestoredCluster),
    /// Start as if the setting were absent.
    Skip(RestoredCluster),
    /// Exit for this reason.
    Fail(String),
}

/// Chooses the next action of the member `own`. With `from_survivor`, the source is a member's data.
pub(super) fn next_step(own: &str, members: &Members, from_survivor: bool) -> Step {
    let restored = members.values().filter_map(|member| match member {
        Member::Restored(cluster) => Some(cluster),
        Member::Waiting(_) | Member::Absent(_) => None,
    });
    // A lagging peer may not know that this member has served, so the one that knows decides.
    match restored.min_by_key(|cluster| cluster.awaits_member) {
        Some(cluster) if cluster.awaits_member => return Step::Follow(cluster.clone()),
        Some(cluster) => return Step::Skip(cluster.clone()),
        None => {}
    }
    if let Some((_, report)) = reports(members).find(|(_, report)| !report.failure.is_empty()) {
        return Step::Fail(report.failure.clone());
    }
    let absent = members.iter().filter_map(|(name, member)| match member {
        Member::Absent(reason) => Some(format!("{name} {reason}")),
        Member::Waiting(_) | Member::Restored(_) => None,
    });
    let absent: Vec<String> = absent.collect();
    if !absent.is_empty() {
        let need = "the restore begins when every member in --initial-cluster has been started with its settings";
        return Step::Wait(format!("{need}; {}", absent.join("; ")));
    }
    match choose_seed(members, from_survivor) {
        Ok(seed) if seed == own => Step::Seed,
        Ok(seed) => Step::Wait(format!("{seed} is restoring the source")),
        Err(reason) => Step::Wait(reason),
    }
}

/// Returns the members that wait for the restore.
pub(super) fn reports(members: &Members) -> impl Iterator<Item = (&str, &RestoreReport)> {
    members.iter().filter_map(|(name, member)| match member {
        Member::Waiting(report) => Some((name.as_str(), report)),
        Member::Restored(_) | Member::Absent(_) => None,
    })
}

fn survivors(members: &Members) -> impl Iterator<Item = (&str, Survivor)> {
    reports(members).filter_map(|(name, report)| Some((name, report.data?)))
}

/// Returns the first voter by name or, with `from_survivor`, the one that would win an election (Raft
/// thesis, §3.6.1). If there is no survivor, the first voter finds that out.
fn choose_seed(members: &Members, from_survivor: bool) -> Result<&str, String> {
    let voters = reports(members).filter(|(_, report)| !report.is_spare);
    let position = |report: &RestoreReport| report.data.filter(|_| from_survivor).map(|data| (data.term, data.index));
    let seed = voters.min_by_key(|(_, report)| std::cmp::Reverse(position(report)));
    seed.map(|(name, _)| name).ok_or_else(|| "every member in --initial-cluster is a spare".to_owned())
}

/// Checks that the survivors' logs can be compared.
pub(super) fn check_one_history(members: &Members) -> Result<(), String> {
    let mut known = survivors(members).filter(|(_, data)| data.history != 0);
    let Some((first, Survivor { history, .. })) = known.next() else { return Ok(()) };
    match known.find(|(_, data)| data.history != history) {
        Some((other, _)) => Err(format!(
            "{first} and {other} hold the data of different clusters: move away the data that must not be used"
        )),
        None => Ok(()),
    }
}

/// Checks that no member overlooks data of its own, as after a mount at the wrong level.
pub(super) fn check_no_unused_member(members: &Members) -> Result<(), String> {
    match reports(members).find(|(_, report)| !report.unused_member.is_empty()) {
        Some((name, report)) => Err(format!(
            "{name} has no data, but {} holds a member's files. Correct its --data-dir or its mount, or move them \
             elsewhere",
            report.unused_member
        )),
        None => Ok(()),
    }
}

/// The state that a restore is about to install.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Chosen {
    pub revision: i64,
    /// The auth revision, and whether authentication is enabled, which takes no auth revision.
    pub auth: (u64, bool),
    /// The size of the cluster that it comes from, if the seed was a member there. Otherwise 0.
    pub member_count: usize,
    /// True for the data of the most advanced survivor. Whatever the others have beyond it was never
    /// committed.
    pub(crate) is_survivor: bool,
}

/// Returns the reasons why `chosen` lacks writes, or may lack some. `backups` is the highest revision in
/// the cluster's backup location.
pub(super) fn find_risks(chosen: Chosen, members: &Members, backups: &Result<i64, String>) -> Vec<String> {
    let mut risks = Vec::new();
    let newest = survivors(members).filter(|_| !chosen.is_survivor);
    match newest.max_by_key(|(_, data)| (data.revision, data.auth_revision, data.is_auth_enabled)) {
        Some((name, data)) if data.revision > chosen.revision => {
            risks.push(format!("{name} has revision {}, which --restore-from=survivor would keep", data.revision));
        }
        Some((name, data)) if (data.auth_revision, data.is_auth_enabled) > chosen.auth => {
            risks.push(format!("{name} has later changes to authentication, which --restore-from=survivor would keep"));
        }
        Some(_) | None => {}
    }
    match backups {
        Ok(newest) if *newest > chosen.revision => {
            risks.push(format!("the backups reach revision {newest}; to keep it, restore from the backup location"));
        }
        Ok(_) => {}
        Err(reason) => risks.push(format!("the backups cannot be read ({reason})")),
    }
    for (name, report) in reports(members).filter(|(_, report)| !report.unreadable.is_empty()) {
        risks.push(format!("the data of {name} cannot be read ({})", report.unreadable));
    }
    let counts = survivors(members).map(|(_, data)| data.member_count as usize);
    let member_count = counts.fold(chosen.member_count, usize::max);
    if member_count > members.len() {
        risks.push(format!(
            "the cluster had {member_count} voters, but --initial-cluster names {}; list them all on every member",
            members.len()
        ));
    }
    risks
}

/// Returns true if any member has readable data.
pub(super) fn has_survivor(members: &Members) -> bool {
    survivors(members).next().is_some()
}

/// Returns the highest revision that a survivor has.
pub(super) fn highest_revision(members: &Members) -> i64 {
    survivors(members).map(|(_, data)| data.revision).max().unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn empty() -> Member {
        Member::Waiting(RestoreReport::default())
    }

    fn survivor(history: u64, term: u64, index: u64, revision: i64) -> Member {
        let data = Some(Survivor { history, term, index, revision, member_count: 3, ..Survivor::default() });
        Member::Waiting(RestoreReport { data, ..RestoreReport::default() })
    }

    fn cluster(awaits_member: bool) -> RestoredCluster {
        RestoredCluster { id: 5, history: 9, awaits_member, marks: vec![1] }
    }

    fn restored(awaits_member: bool) -> Member {
        Member::Restored(cluster(awaits_member))
    }

    fn members(list: impl IntoIterator<Item = Member>) -> Members {
        ["a", "b", "c"].map(String::from).into_iter().zip(list).collect()
    }

    #[test]
    fn exactly_one_member_seeds_once_all_are_waiting() {
        let spare = || Member::Waiting(RestoreReport { is_spare: true, ..RestoreReport::default() });
        let down = || Member::Absent("is unreachable".into());
        for (case, list, from_survivor, expected) in [
            ("nothing survived", [empty(), empty(), empty()], false, Some("a")),
            ("another source", [empty(), survivor(1, 2, 9, 9), empty()], false, Some("a")),
            ("one survivor", [empty(), empty(), survivor(1, 2, 9, 9)], true, Some("c")),
            ("the longer log", [survivor(1, 2, 8, 8), survivor(1, 2, 9, 9), empty()], true, Some("b")),
            ("a deposed leader", [survivor(1, 2, 99, 99), survivor(1, 3, 9, 9), empty()], true, Some("b")),
            ("equal logs", [empty(), survivor(1, 2, 9, 9), survivor(1, 2, 9, 9)], true, Some("b")),
            ("a spare", [spare(), empty(), empty()], false, Some("b")),
            ("a member is missing", [empty(), empty(), down()], false, None),
        ] {
            let members = members(list);
            let seeds = members.keys().filter(|name| next_step(name, &members, from_survivor) == Step::Seed);
            assert_eq!(seeds.collect::<Vec<_>>(), Vec::from_iter(expected), "{case}");
        }
    }

    #[test]
    fn restore_that_has_happened_is_followed_or_skipped() {
        let down = || Member::Absent("is unreachable".into());
        let failed = || Member::Waiting(RestoreReport { failure: "no file".into(), ..RestoreReport::default() });
        for (case, others, expected) in [
            ("the seed runs", [restored(true), down()], Step::Follow(cluster(true))),
            ("this member has served", [restored(false), empty()], Step::Skip(cluster(false))),
            ("one peer lags", [restored(true), restored(false)], Step::Skip(cluster(false))),
            ("the seed has failed", [failed(), down()], Step::Fail("no file".into())),
        ] {
            assert_eq!(next_step("a", &members([empty()].into_iter().chain(others)), false), expected, "{case}");
        }
    }

    #[test]
    fn later_or_unknown_writes_are_risks() {
        let corrupt = || Member::Waiting(RestoreReport { unreadable: "bad WAL".into(), ..RestoreReport::default() });
        let (level, ahead) = (|| survivor(1, 2, 9, 10), || survivor(1, 2, 20, 11));
        let data = Some(Survivor { revision: 10, is_auth_enabled: true, ..Survivor::default() });
        let protected = Member::Waiting(RestoreReport { data, ..RestoreReport::default() });
        let copy = Chosen { revision: 10, member_count: 3, ..Chosen::default() };
        let (foreign, own) = (Chosen { member_count: 0, ..copy }, Chosen { is_survivor: true, ..copy });
        for (list, chosen, backups, expected) in [
            (vec![empty(), level(), survivor(1, 2, 5, 6)], copy, Ok(10), ""),
            (vec![empty()], foreign, Ok(0), ""),
            (vec![empty(), level(), ahead()], own, Ok(10), ""),
            (vec![empty(), level(), ahead()], copy, Ok(10), "c has revision 11"),
            (vec![empty(), level(), protected], copy, Ok(10), "c has later changes to authentication"),
            (vec![empty(), level(), empty()], own, Ok(11), "the backups reach revision 11"),
            (vec![empty(), empty(), empty()], copy, Err("503".to_owned()), "the backups cannot be read (503)"),
            (vec![empty(), corrupt(), level()], own, Ok(0), "the data of b cannot be read (bad WAL)"),
            (vec![empty()], copy, Ok(0), "the cluster had 3 voters"),
            (vec![level()], foreign, Ok(0), "the cluster had 3 voters"),
        ] {
            let risks = find_risks(chosen, &members(list), &backups);
            assert_eq!(risks.len(), usize::from(!expected.is_empty()), "{risks:?}");
            assert!(risks.concat().starts_with(expected), "{risks:?}");
        }
    }

    #[test]
    fn survivors_of_two_clusters_are_not_compared() {
        assert!(check_one_history(&members([survivor(1, 2, 9, 9), empty(), survivor(1, 2, 8, 8)])).is_ok());
        let reason = check_one_history(&members([survivor(1, 2, 9, 9), empty(), survivor(3, 2, 8, 8)])).unwrap_err();
        assert!(reason.starts_with("a and c "), "{reason}");
    }
}
