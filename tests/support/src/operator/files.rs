//! Actions on the files of one member: copy, move, delete, truncate, swap, change `--wal-dir`.

use std::collections::BTreeMap;
use std::fs::File;
use std::path::{Path, PathBuf};

use rustix::process::Signal;

use super::action::Action;
use super::cluster::{Cluster, ClusterCopy, Program};
use super::instance::{DATA, Files, MEMBER, Wal};
use super::model::State;
use super::oracle::{Expect, Outcome};
use super::report::Result;
use super::tree::{self, Tree};

/// The suffix that [`Action::Rename`] appends.
pub const RENAMED: &str = ".renamed";
/// The number of files that one action tries, as long as each start is refused.
const TRIES_MAX: usize = 3;

/// What the other two members of three do while the operator works on one, the victim.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Scenario {
    /// They keep serving.
    Serving,
    /// They stop and start with the victim.
    AllDown,
    /// The last writes are only on the victim and one other member, the witness. The witness is
    /// killed once the victim serves, so that the victim's copy is the only one.
    WitnessDiesLater,
    /// The same, but the witness is killed before the victim starts. No member can then notice
    /// that the victim was rolled back, so this scenario is only for faults that show in its files.
    WitnessDiesFirst,
}

impl Cluster<'_> {
    /// Copies the files of all members.
    pub fn copy(&mut self, action: Action) -> Result<Outcome> {
        let mut states = vec![self.state.clone()];
        let members = match action {
            Action::CopyStopped => {
                self.stop_all()?;
                let members = self.save_all()?;
                self.start_all(Expect::Serve)?;
                members
            }
            Action::CopyAtomic => {
                self.members.iter_mut().flat_map(|member| &mut member.process).try_for_each(|one| one.suspend())?;
                let members = self.save_all()?;
                let mut processes = self.members.iter_mut().flat_map(|member| &mut member.process);
                processes.try_for_each(|process| process.signal(Signal::CONT))?;
                members
            }
            _ => self.all().map(|at| self.copy_running(at, &mut states)).collect::<Result<_>>()?,
        };
        let is_atomic = action != Action::CopyRunning;
        self.copies.push(ClusterCopy {
            members,
            states,
            is_atomic,
            history: self.history,
            imported: self.imported.clone(),
        });
        Ok(Outcome::Served)
    }

    /// Copies file by file, in either order. After some of the files the client writes and
    /// compacts, and the member has time to commit a manifest.
    fn copy_running(&mut self, at: usize, states: &mut Vec<State>) -> Result<Files> {
        let (root, mut tree) = (self.members[at].root.clone(), Tree::default());
        let mut paths = tree::list(&root)?;
        if self.random.percent(50) {
            paths.reverse();
        }
        let breaks = [(); 3].map(|()| self.random.below(paths.len()));
        for (number, path) in paths.iter().enumerate() {
            tree.add(&root, path)?;
            for _ in breaks.iter().filter(|after| **after == number) {
                for _ in 0..4 {
                    self.write_one()?;
                    states.push(self.state.clone());
                }
                self.compact()?;
                self.idle(10)?;
            }
        }
        Ok(Files { tree, wal: self.members[at].wal })
    }

    /// Returns the position of a suitable older copy. Makes one first if there is none.
    fn older_copy(&mut self, kinds: &[Action], is_suitable: impl Fn(&ClusterCopy) -> bool) -> Result<usize> {
        if !self.copies.iter().any(&is_suitable) {
            let kind = self.random.pick(kinds);
            self.act_as_prerequisite(kind)?;
        }
        let suitable: Vec<usize> = (0..self.copies.len()).filter(|at| is_suitable(&self.copies[*at])).collect();
        Ok(self.random.pick(&suitable))
    }

    /// Goes back to a copy. Later copies are no longer part of the past.
    fn rewind_to(&mut self, position: usize) {
        self.copies.truncate(position + 1);
        self.history = self.copies[position].history;
        self.imported = self.copies[position].imported.clone();
    }

    /// Nothing is left that could show the rollback, so the members must serve exactly the copy.
    pub fn swap_cluster(&mut self) -> Result<Outcome> {
        let position = self.older_copy(&[Action::CopyStopped, Action::CopyAtomic], |copy| copy.is_atomic)?;
        let copy = self.copies[position].clone();
        self.stop_all()?;
        self.load_all(&copy.members)?;
        self.rewind_to(position);
        self.start_all_at(&copy.states[0])?;
        Ok(Outcome::Served)
    }

    /// Stops one member, changes its files, starts it, and repairs it if it refuses.
    pub fn change_one_member(&mut self, action: Action) -> Result<Outcome> {
        let (victim, is_single) = (self.random.below(self.members.len()), self.members.len() == 1);
        let wal = self.members[victim].wal;
        let kinds = [Action::CopyStopped, Action::CopyAtomic, Action::CopyRunning];
        let copy = match action {
            Action::SwapFile => self.older_copy(&kinds, |copy| copy.members[victim].wal == wal)?,
            Action::SwapMember | Action::StaleWalDir => self.older_copy(&kinds, |_| true)?,
            Action::RestoreOne => self.older_snapshot()?,
            _ => 0,
        };
        let needs_witness = matches!(action, Action::SwapMember | Action::DeleteMember | Action::RestoreOne);
        // Such a member exits only once both others contradict it, and is never repaired from them.
        let is_other_history = action == Action::SwapMember && self.copies[copy].history != self.history;
        let scenes = [Scenario::Serving, Scenario::WitnessDiesLater, Scenario::AllDown, Scenario::WitnessDiesFirst];
        let scenario =
            if is_single { Scenario::AllDown } else { self.random.pick(&scenes[..if needs_witness { 2 } else { 4 }]) };
        // A killed member of an earlier release has no record of where its WAL ended.
        let hides_old_wal = self.program == Program::Former && matches!(action, Action::SwapFile | Action::StaleWalDir);
        let kill = action == Action::Kill || action != Action::Stop && self.random.percent(50) && !hides_old_wal;
        self.stop_victim(victim, scenario, kill)?;
        self.program = Program::Kelson;

        let (saved, was_corrupted) = (self.members[victim].save()?, self.starts[victim].may_exit_once);
        for tries_left in (0..if action.corrupts_one_file() && is_single { TRIES_MAX } else { 1 }).rev() {
            let expect = self.change_files(action, victim, copy, &saved.tree)?;
            self.restart_victim(victim, scenario, expect, needs_witness && !is_other_history)?;
            if tries_left == 0 || self.starts[victim].outcome == Outcome::Served {
                break;
            }
            self.report.outcomes.push((action.name(), self.starts[victim].outcome.name()));
            self.undo(victim, &saved, was_corrupted)?;
        }
        let outcome = self.starts[victim].outcome;
        match (outcome, action) {
            (Outcome::Served, Action::SwapMember) if is_single => self.rewind_to(copy),
            (Outcome::Served, Action::DeleteMember) if is_single => (self.copies, self.imported) = (Vec::new(), None),
            (Outcome::Served, _) => {}
            _ if self.try_resync(victim, action == Action::SwapMember && !is_other_history)? => {}
            _ => {
                self.undo(victim, &saved, was_corrupted)?;
                self.start_all(Expect::Serve)?;
            }
        }
        if self.members[victim].wal != wal && matches!(action, Action::WrongWalDir | Action::StaleWalDir) {
            tree::remove(&self.members[victim].root.join(wal.path()))?;
        }
        Ok(outcome)
    }

    fn stop_victim(&mut self, victim: usize, scenario: Scenario, kill: bool) -> Result {
        let (witness, third) = ((victim + 1) % 3, (victim + 2) % 3);
        match scenario {
            Scenario::AllDown => self.stop(self.all(), kill),
            Scenario::Serving => {
                self.stop([victim], kill)?;
                self.write()?;
                self.settle()
            }
            Scenario::WitnessDiesLater | Scenario::WitnessDiesFirst => {
                self.stop([third], true)?;
                self.write()?;
                self.stop([victim], kill)?;
                self.stop((scenario == Scenario::WitnessDiesFirst).then_some(witness), true)
            }
        }
    }

    fn restart_victim(&mut self, victim: usize, scenario: Scenario, expect: Expect, needs_witness: bool) -> Result {
        let (witness, third) = ((victim + 1) % 3, (victim + 2) % 3);
        self.start(victim, expect)?;
        if scenario == Scenario::WitnessDiesLater {
            // A member that fetches its state from the others may need both of them.
            if needs_witness { self.settle() } else { self.settle_briefly() }?;
            self.stop((self.starts[victim].outcome == Outcome::Served).then_some(witness), true)?;
        }
        if matches!(scenario, Scenario::WitnessDiesLater | Scenario::WitnessDiesFirst) {
            self.start(third, Expect::Serve)?;
            self.settle_briefly()?;
        }
        for at in self.all().filter(|at| *at != victim) {
            if self.members[at].process.is_none() {
                self.start(at, Expect::Serve)?;
            }
        }
        self.settle()?;
        if self.members.len() > 1 && self.starts[victim].outcome == Outcome::Served {
            // The leader learns where the victim's Raft log ends when it sends the next entry.
            self.write_one()?;
            self.settle()?;
        }
        Ok(())
    }

    /// Sometimes repairs a member from its peers, and returns whether it serves again. A member
    /// that was found to be rolled back must be repaired in this way.
    fn try_resync(&mut self, victim: usize, is_older_copy: bool) -> Result<bool> {
        let was_rolled_back = is_older_copy && self.starts[victim].outcome == Outcome::Exited;
        if self.members.len() > 1 && (self.random.percent(50) || was_rolled_back) {
            let expect = if was_rolled_back { Expect::Create } else { Expect::ServeOrExit };
            self.start_with(victim, expect, &["--resync-from-peers"])?;
            self.settle()?;
            self.report.outcomes.push(("resync", self.starts[victim].outcome.name()));
        }
        Ok(self.starts[victim].outcome == Outcome::Served)
    }

    fn undo(&mut self, victim: usize, saved: &Files, was_corrupted: bool) -> Result {
        self.note("undo that");
        (self.candidates, self.starts[victim].may_exit_once) = (None, was_corrupted);
        Ok(self.members[victim].load(saved)?)
    }

    /// Performs the action on a stopped member. `older` is the position of a copy or a snapshot.
    fn change_files(&mut self, action: Action, at: usize, older: usize, current: &Tree) -> Result<Expect> {
        let (root, wal) = (self.members[at].root.clone(), self.members[at].wal);
        let other_wal = self.random.pick(&Wal::ALL.into_iter().filter(|other| *other != wal).collect::<Vec<_>>());
        match action {
            Action::Move | Action::MoveMember => self.move_files(at, action == Action::MoveMember),
            Action::Delete | Action::Truncate | Action::Rename => self.corrupt(at, action, current),
            Action::DeleteMember => self.delete_member(at),
            Action::SwapFile => self.swap_file(at, older, current),
            Action::SwapMember => self.swap_member(at, older),
            Action::RestoreOne => self.restore_one(at, older),
            Action::MoveWal | Action::WrongWalDir | Action::StaleWalDir => {
                self.note(format!("change the WAL directory from {wal:?} to {other_wal:?}"));
                self.members[at].wal = other_wal;
                let target = root.join(other_wal.path());
                if action == Action::MoveWal {
                    tree::rename(&root.join(wal.path()), &target)?;
                    return Ok(Expect::Serve);
                }
                if action == Action::StaleWalDir {
                    let old = &self.copies[older].members[at];
                    old.tree.content_of(old.wal.path()).replace(&target)?;
                } else if self.random.percent(50) {
                    tree::create_dir(&target)?;
                }
                Ok(Expect::ServeOrRefuse)
            }
            _ => Ok(Expect::Serve),
        }
    }

    fn move_files(&mut self, at: usize, is_member_only: bool) -> Result<Expect> {
        let (old, new) = (self.members[at].root.clone(), self.new_path("moved"));
        if is_member_only {
            tree::rename(&old.join(MEMBER), &new.join(MEMBER))?;
            tree::create_dir(&new.join(DATA).join("lost+found"))?;
            let wal = self.members[at].wal;
            if wal != Wal::Default {
                tree::rename(&old.join(wal.path()), &new.join(wal.path()))?;
            }
            tree::remove(&old)?;
        } else {
            tree::rename(&old, &new)?;
        }
        self.members[at].root = new;
        Ok(Expect::Serve)
    }

    /// Chooses a name pattern first, so that a rare file is as likely as a frequent one. The WAL
    /// and the newest file of a pattern are preferred.
    fn choose_path<'p>(&mut self, at: usize, paths: impl Iterator<Item = &'p PathBuf>) -> Option<PathBuf> {
        let (prefers_wal, prefers_newest) = (self.random.percent(30), self.random.percent(60));
        let (first, second) = (self.random.next() as usize, self.random.next() as usize);
        let wal = self.members[at].wal.path();
        let (mut all, mut in_wal): (BTreeMap<_, Vec<_>>, BTreeMap<_, Vec<_>>) = Default::default();
        for path in paths {
            all.entry(tree::pattern(path)).or_default().push(path);
            if path.starts_with(wal) {
                in_wal.entry(tree::pattern(path)).or_default().push(path);
            }
        }
        let patterns = if prefers_wal && !in_wal.is_empty() { in_wal } else { all };
        let paths = patterns.values().nth(first % patterns.len().max(1))?;
        Some(paths[if prefers_newest { paths.len() - 1 } else { second % paths.len() }].clone())
    }

    fn corrupt(&mut self, at: usize, action: Action, current: &Tree) -> Result<Expect> {
        // Without `member/`, or with an empty one, it is a new member: see `delete_member`.
        let paths = current.paths().filter(|path| !Path::new(MEMBER).starts_with(path));
        let Some(path) = self.choose_path(at, paths) else { return Ok(Expect::Serve) };
        let (full, cut, offset) = (self.members[at].root.join(&path), self.random.below(5), self.random.next());
        let mut step = format!("{} {}", action.name(), path.display());
        match action {
            Action::Delete => tree::remove(&full)?,
            Action::Rename => tree::rename(&full, Path::new(&format!("{}{RENAMED}", full.display())))?,
            _ if full.is_dir() => tree::replace_with_directory(&full)?,
            _ => {
                let old = full.metadata()?.len();
                let anywhere = offset % old.max(1);
                let new = [0, old.saturating_sub(1), anywhere, anywhere & !4095, anywhere % (32 << 10)][cut];
                File::options().write(true).open(&full)?.set_len(new)?;
                step += &format!(" from {old} to {new} bytes");
            }
        }
        self.note(step);
        self.starts[at].may_exit_once = true;
        Ok(Expect::ServeOrRefuse)
    }

    fn delete_member(&mut self, at: usize) -> Result<Expect> {
        let (path, wal) = (self.random.pick(&[MEMBER, MEMBER, DATA]), self.members[at].wal);
        self.note(format!("delete {path}"));
        tree::remove(&self.members[at].root.join(path))?;
        if self.members.len() > 1 {
            return Ok(Expect::ServeOrExit);
        }
        if !wal.path().starts_with(path) {
            return Ok(Expect::ServeOrRefuse);
        }
        // Nothing is left of the member, so it is a new one.
        self.candidates = Some(vec![State::empty()]);
        Ok(Expect::Create)
    }

    fn swap_file(&mut self, at: usize, copy: usize, current: &Tree) -> Result<Expect> {
        let (old, wal) = (self.copies[copy].members[at].tree.clone(), self.members[at].wal);
        // A directory that holds both `member/` and the WAL is the whole member: see `swap_member`.
        let is_whole = |path: &Path| Path::new(MEMBER).starts_with(path) && wal.path().starts_with(path);
        let paths = old.paths().filter(|path| !is_whole(path) && old.subtree(path) != current.subtree(path));
        let Some(path) = self.choose_path(at, paths) else { return Ok(Expect::Serve) };
        self.note(format!("replace {} with its copy from {}", path.display(), self.copies[copy].states[0]));
        tree::remove(&self.members[at].root.join(&path))?;
        old.subtree(&path).write(&self.members[at].root)?;
        self.starts[at].may_exit_once = true;
        Ok(Expect::ServeOrRefuse)
    }

    fn swap_member(&mut self, at: usize, copy: usize) -> Result<Expect> {
        let ClusterCopy { members, states, is_atomic, .. } = self.copies[copy].clone();
        self.note(format!("replace all files with their copy from {}", states[0]));
        self.members[at].load(&members[at])?;
        self.starts[at].may_exit_once |= !is_atomic;
        if self.members.len() > 1 {
            return Ok(Expect::ServeOrExit);
        }
        // Nothing is left that could show the rollback, so a single member serves the copy.
        self.candidates = Some(states);
        Ok(if is_atomic { Expect::Serve } else { Expect::ServeOrRefuse })
    }
}
