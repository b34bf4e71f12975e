//! The oracle: starts members and checks what they serve, and how they refuse.

use std::collections::BTreeMap;

use super::client;
use super::cluster::{Cluster, Polls, Program};
use super::instance::{DATA, Instance};
use super::model::State;
use super::report::{Failure, Kind, Result};
use super::tree::{self, Tree};

/// The log line of a member that has accepted its files and takes part in its cluster.
pub const JOINED: &str = "serving peer traffic";
/// The time for which members are watched that may be waiting for one that is down.
const BRIEF_POLLS: u128 = 300;
/// The share of starts, in percent, that are first killed within [`INTERRUPT_POLLS_MAX`] polls.
const INTERRUPTED_PERCENT: usize = 8;
const INTERRUPT_POLLS_MAX: usize = 8;
const CHANGES_SHOWN_MAX: usize = 8;

/// What a start may do apart from serving the expected state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Expect {
    /// Nothing: the action was harmless. `verify` must pass.
    #[default]
    Serve,
    /// Nothing, but `verify` has no say: the directory is empty, or the start repairs it.
    Create,
    /// It may refuse because of its files. `verify` must then fail too.
    ServeOrRefuse,
    /// It may also exit when it hears from its peers, because its files alone may show no fault.
    ServeOrExit,
}

/// The outcome of a start.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Outcome {
    #[default]
    Pending,
    Served,
    /// The member exited before it opened its peer port.
    Refused,
    /// The member joined its cluster and then exited.
    Exited,
}

impl Outcome {
    pub fn name(self) -> &'static str {
        match self {
            Self::Pending => "waited for a quorum",
            Self::Served => "served",
            Self::Refused => "refused",
            Self::Exited => "joined and exited",
        }
    }
}

/// The last start of a member.
#[derive(Default)]
pub struct Start {
    pub expect: Expect,
    pub outcome: Outcome,
    /// The member's files before the start.
    before: Tree,
    /// True if `verify` ran and passed.
    is_verified: bool,
    /// Set when the operator has corrupted a file. Data files are checked when they are read, so
    /// the member may notice that while it runs. It may then exit once and must start again.
    pub may_exit_once: bool,
}

impl Cluster<'_> {
    /// Runs `verify` and starts a member. [`Cluster::settle`] waits for the outcome.
    pub fn start(&mut self, at: usize, expect: Expect) -> Result {
        self.start_with(at, expect, &[])
    }

    pub fn start_with(&mut self, at: usize, expect: Expect, flags: &[&str]) -> Result {
        let mut before = Tree::read(&self.members[at].root)?;
        let mut is_verified = false;
        if self.program == Program::Kelson {
            self.count_files(at, &before);
            if expect != Expect::Create && flags.is_empty() {
                is_verified = self.verify(at, expect)?;
                before = self.check_unchanged(at, &before, "verify")?;
            }
        }
        let name = self.members[at].name;
        let (is_interrupted, polls) = (self.data.percent(INTERRUPTED_PERCENT), self.data.below(INTERRUPT_POLLS_MAX));
        if is_interrupted && self.program == Program::Kelson && expect != Expect::ServeOrExit {
            let process = self.spawn(at, self.program, flags)?;
            (0..=polls).try_for_each(|_| self.pause())?;
            drop(process);
            self.note(format!("start {name}, and kill it while it starts"));
        }
        self.note(format!("start {name} ({:?}, {expect:?}) {}", self.program, flags.join(" ")));
        self.members[at].process = Some(self.spawn(at, self.program, flags)?);
        let may_exit_once = self.starts[at].may_exit_once;
        self.starts[at] = Start { expect, outcome: Outcome::Pending, before, is_verified, may_exit_once };
        Ok(())
    }

    /// Starts every member that is down, and waits for the outcome.
    pub fn start_all(&mut self, expect: Expect) -> Result {
        for at in self.all() {
            if self.members[at].process.is_none() {
                self.start(at, expect)?;
            }
        }
        self.settle()
    }

    /// Starts all members after the operator has put back another state, which they must serve.
    pub fn start_all_at(&mut self, state: &State) -> Result {
        (self.state, self.candidates) = (state.clone(), None);
        self.start_all(Expect::Serve)
    }

    /// Returns the outcome of the member that is furthest from serving.
    pub fn worst_outcome(&self) -> Outcome {
        self.starts.iter().map(|start| start.outcome).max().unwrap_or_default()
    }

    /// Waits until each running member has served the expected state or has exited, or until too
    /// few are left for a quorum.
    pub fn settle(&mut self) -> Result {
        let Some((at, error)) = self.watch(self.timeout())? else { return Ok(()) };
        let Instance { name, process, .. } = &self.members[at];
        let message = process.as_ref().map(|process| process.message()).unwrap_or_default();
        Err(Failure::new(Kind::Hung, format!("{name} neither serves nor exits ({error}); its log says: {message}")))
    }

    /// Like [`Cluster::settle`], but members may also keep waiting for one that is down.
    pub fn settle_briefly(&mut self) -> Result {
        self.watch(Polls(BRIEF_POLLS)).map(drop)
    }

    /// Returns the member that had not served when the time was up, with the last error.
    fn watch(&mut self, mut polls: Polls) -> Result<Option<(usize, String)>> {
        let mut pending = self.running();
        loop {
            self.reap()?;
            pending.retain(|at| self.members[*at].process.is_some());
            let Some(&at) = pending.first().filter(|_| self.has_quorum()) else { return Ok(None) };
            let (port, members) = (self.members[at].client.number, &mut self.members);
            match client::read_state(port, &mut || polls.spend() || members.iter_mut().any(Instance::has_exited)) {
                Ok(state) => {
                    self.check_served(at, state)?;
                    pending.remove(0);
                }
                Err(error) if polls.spend() => return Ok(Some((at, error))),
                Err(_) => self.pause()?,
            }
        }
    }

    fn check_served(&mut self, at: usize, served: State) -> Result {
        let name = self.members[at].name;
        let allowed = self.candidates.take().unwrap_or_else(|| vec![self.state.clone()]);
        if !allowed.contains(&served) {
            let expected = allowed.last().map_or("a refusal".to_owned(), |state| {
                format!("{state}; {} keys differ", state.differing_keys(&served))
            });
            return Err(Failure::new(Kind::WrongData, format!("{name} serves {served}, expected {expected}")));
        }
        if self.starts[at].outcome == Outcome::Pending {
            self.starts[at].outcome = Outcome::Served;
            self.note(format!("{name} serves {served}"));
        }
        self.state = served;
        Ok(())
    }

    /// Checks every member that has exited by itself.
    pub fn reap(&mut self) -> Result {
        for at in self.all() {
            if self.members[at].has_exited() {
                self.check_exit(at)?;
            }
        }
        Ok(())
    }

    fn check_exit(&mut self, at: usize) -> Result {
        let Some(mut process) = self.members[at].process.take() else { return Ok(()) };
        let (name, message) = (self.members[at].name, process.message());
        let outcome = if process.output().contains(JOINED) { Outcome::Exited } else { Outcome::Refused };
        let Start { expect, outcome: earlier, is_verified, may_exit_once, .. } = self.starts[at];
        self.starts[at].outcome = outcome;
        self.note(format!("{name} {}: {message}", outcome.name()));
        if self.program == Program::Etcd {
            return Err(Failure::new(Kind::Refused, format!("etcd exits on the files of {name}")));
        }
        self.check_for_crash(&name.to_string(), &mut process);
        if process.status().is_some_and(|status| status.success()) {
            self.record(Failure::new(Kind::Crashed, format!("{name} exits by itself with status 0")));
        }
        match (outcome, expect) {
            (Outcome::Exited, Expect::ServeOrExit) => Ok(()),
            (Outcome::Exited, _) if may_exit_once => {
                self.starts[at].may_exit_once = false;
                self.start(at, if earlier == Outcome::Served { Expect::Create } else { expect })
            }
            (Outcome::Exited, _) => Err(Failure::new(Kind::Crashed, format!("{name} exits while it runs: {message}"))),
            (_, Expect::Serve | Expect::Create) => {
                Err(Failure::new(Kind::Refused, format!("{name} refuses to start: {message}")))
            }
            (_, Expect::ServeOrRefuse | Expect::ServeOrExit) => {
                if is_verified && expect == Expect::ServeOrRefuse {
                    self.record(Failure::new(Kind::Verify, format!("verify passes, but {name} refuses: {message}")));
                }
                let before = std::mem::take(&mut self.starts[at].before);
                self.check_unchanged(at, &before, "a refused start").map(drop)
            }
        }
    }

    /// Runs `kelson verify` and returns whether it passed. It may report corruption that a start
    /// repairs, but must pass where the operator has corrupted nothing.
    fn verify(&mut self, at: usize, expect: Expect) -> Result<bool> {
        let name = self.members[at].name;
        let Some(error) = self.verify_error(at)? else { return Ok(true) };
        if expect == Expect::Serve && !self.starts[at].may_exit_once {
            self.record(Failure::new(Kind::Verify, format!("verify fails on the intact files of {name}: {error}")));
        }
        Ok(false)
    }

    /// Runs `kelson verify`, and returns its error message if it fails.
    pub fn verify_error(&mut self, at: usize) -> Result<Option<String>> {
        let (mut command, member) = (self.kelson(), &self.members[at]);
        command.arg("verify").arg(member.root.join(DATA)).args(member.wal.flag(&member.root));
        self.try_tool("verify", command)
    }

    /// Records a violation if a member's files differ from `before`, and returns them.
    pub fn check_unchanged(&mut self, at: usize, before: &Tree, actor: &str) -> Result<Tree> {
        let after = Tree::read(&self.members[at].root)?;
        let changes = before.changes(&after);
        if !changes.is_empty() {
            let shown = changes[..changes.len().min(CHANGES_SHOWN_MAX)].join(", ");
            self.record(Failure::new(Kind::Changed, format!("{actor} made {} changes: {shown}", changes.len())));
        }
        Ok(after)
    }

    fn count_files(&mut self, at: usize, tree: &Tree) {
        let mut counts: BTreeMap<String, usize> = BTreeMap::new();
        for path in tree.files().filter(|path| !path.to_string_lossy().contains(super::files::RENAMED)) {
            let pattern = match path.strip_prefix(self.members[at].wal.path()) {
                Ok(inner) => format!("WAL/{}", tree::pattern(inner)),
                Err(_) => tree::pattern(path),
            };
            *counts.entry(pattern).or_default() += 1;
        }
        for (pattern, count) in counts {
            let most = self.report.files.entry(pattern).or_default();
            *most = count.max(*most);
        }
    }
}
