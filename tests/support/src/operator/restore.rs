//! Actions that restore members from a snapshot.

use std::path::Path;
use std::process::Command;

use super::cluster::{Cluster, Imported, Program};
use super::instance::{DATA, MEMBER, Wal};
use super::oracle::{Expect, Outcome};
use super::report::Result;
use super::tree::{self, Tree};

/// The tool that restores.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Tool {
    /// `kelson snapshot restore`.
    Kelson,
    /// `kelson utl snapshot restore`.
    KelsonUtl,
    /// etcd's `etcdutl snapshot restore`, or `kelson export etcd-data-dir` in its place.
    Etcdutl,
}

/// The way in which the restored files replace the old ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Runbook {
    /// Restore into a freshly formatted volume.
    NewVolume,
    /// Delete `member/` and restore into the same data directory.
    InPlace,
    /// Restore elsewhere, delete `member/` and move the restored one in.
    SwapMember,
}

impl Cluster<'_> {
    pub fn save_snapshot(&mut self) -> Result<usize> {
        self.settle()?;
        let (mut command, file) = (self.kelson(), self.new_path("snapshot.db"));
        command.args(["snapshot", "save"]).arg(&file).args(["--endpoints", &self.members[0].client.url()]);
        self.tool("snapshot-save", command)?;
        self.note(format!("save a snapshot of {}", self.state));
        self.snapshots.push((file, self.state.clone()));
        Ok(self.snapshots.len() - 1)
    }

    /// Returns the position of a snapshot that differs from the current state.
    pub fn older_snapshot(&mut self) -> Result<usize> {
        if self.snapshots.is_empty() || self.random.percent(30) {
            self.save_snapshot()?;
            self.write()?;
        }
        Ok(self.random.below(self.snapshots.len()))
    }

    fn choose_tool(&mut self) -> Tool {
        self.random.pick(&[Tool::Kelson, Tool::KelsonUtl, Tool::Etcdutl, Tool::Etcdutl])
    }

    fn run_restore(&mut self, at: usize, tool: Tool, snapshot: usize, root: &Path, wal: Wal) -> Result {
        let (mut command, words) = match (tool, &self.options.etcd) {
            (Tool::Kelson, _) => (self.kelson(), "snapshot restore"),
            (Tool::KelsonUtl, _) => (self.kelson(), "utl snapshot restore"),
            (Tool::Etcdutl, None) => (self.kelson(), "export etcd-data-dir"),
            (Tool::Etcdutl, Some(etcd)) => (Command::new(etcd.join("etcdutl")), "snapshot restore"),
        };
        let (file, state) = &self.snapshots[snapshot];
        command.args(words.split(' ')).arg(file).args(self.identity_flags(at, root, wal));
        // The model has the snapshot's revision.
        command.arg("--bump-revision=0");
        self.note(format!("restore {} to {state} with {tool:?}, WAL directory {wal:?}", self.members[at].name));
        self.tool("restore", command)
    }

    /// Restores a stopped member as a runbook for etcd says.
    fn restore_member(&mut self, at: usize, tool: Tool, snapshot: usize) -> Result {
        let (root, wal) = (self.members[at].root.clone(), self.members[at].wal);
        let mut runbook = self.random.pick(&[Runbook::NewVolume, Runbook::InPlace, Runbook::SwapMember]);
        if tool == Tool::Etcdutl && self.options.etcd.is_some() {
            // etcd's tool rejects a directory that contains anything, even `lost+found`.
            runbook = Runbook::SwapMember;
        }
        self.note(format!("runbook {runbook:?}"));
        tree::remove(&root.join(wal.path()))?;
        tree::remove(&root.join(MEMBER))?;
        // The operator clears away what the operator has left there.
        for path in tree::list(&root)?.iter().filter(|path| path.to_string_lossy().contains(super::files::RENAMED)) {
            tree::remove(&root.join(path))?;
        }
        if runbook == Runbook::NewVolume {
            tree::remove(&root)?;
            tree::create_dir(&root.join(DATA).join("lost+found"))?;
        }
        if runbook != Runbook::SwapMember {
            return self.run_restore(at, tool, snapshot, &root, wal);
        }
        let elsewhere = self.new_path("restored");
        tree::create_dir(&elsewhere)?;
        self.run_restore(at, tool, snapshot, &elsewhere, wal)?;
        tree::rename(&elsewhere.join(MEMBER), &root.join(MEMBER))?;
        if wal != Wal::Default {
            tree::rename(&elsewhere.join(wal.path()), &root.join(wal.path()))?;
        }
        Ok(())
    }

    /// Stops the cluster for a restore.
    fn stop_for_restore(&mut self) -> Result {
        self.stop_all()?;
        (self.program, self.imported) = (Program::Kelson, None);
        Ok(())
    }

    fn restore_all(&mut self, snapshot: usize) -> Result {
        let (tool, state) = (self.choose_tool(), self.snapshots[snapshot].1.clone());
        self.stop_for_restore()?;
        self.all().try_for_each(|at| self.restore_member(at, tool, snapshot))?;
        if tool == Tool::Etcdutl {
            self.imported = Some(Imported { members: self.save_all()?, state: state.clone() });
        }
        self.start_all_at(&state)
    }

    pub fn restore(&mut self) -> Result<Outcome> {
        let snapshot = self.older_snapshot()?;
        self.restore_all(snapshot)?;
        Ok(Outcome::Served)
    }

    /// Starts the members after a faulty restore. Those that serve must all serve the same one of
    /// `snapshots`. If any does not serve, the operator restores again, properly.
    fn start_after_faulty_restore(&mut self, snapshots: &[usize], expect: Expect) -> Result<Outcome> {
        self.candidates = Some(snapshots.iter().map(|at| self.snapshots[*at].1.clone()).collect());
        self.start_all(expect)?;
        if self.running().len() == self.members.len() {
            self.write_one()?;
            self.settle()?;
        }
        let outcome = self.worst_outcome();
        if outcome != Outcome::Served {
            self.restore_all(snapshots[0])?;
        }
        Ok(outcome)
    }

    pub fn restore_over(&mut self) -> Result<Outcome> {
        let (snapshot, tool, deletes_first) = (self.older_snapshot()?, self.choose_tool(), self.random.percent(50));
        self.stop_for_restore()?;
        for at in self.all() {
            let (root, wal, elsewhere) =
                (self.members[at].root.clone(), self.members[at].wal, self.new_path("restored"));
            tree::create_dir(&elsewhere)?;
            self.run_restore(at, tool, snapshot, &elsewhere, wal)?;
            if deletes_first {
                self.note("delete member/snap and member/wal");
                ["snap", "wal"].iter().try_for_each(|name| tree::remove(&root.join(MEMBER).join(name)))?;
            }
            self.note("copy the restored files over the old ones");
            Tree::read(&elsewhere)?.write(&root)?;
            tree::remove(&elsewhere)?;
            self.starts[at].may_exit_once = true;
        }
        self.start_after_faulty_restore(&[snapshot], Expect::ServeOrRefuse)
    }

    pub fn restore_with_old_wal(&mut self) -> Result<Outcome> {
        let (snapshot, tool) = (self.older_snapshot()?, self.choose_tool());
        let new_wal = self.random.pick(&[Wal::Default, Wal::Beside]);
        self.stop_for_restore()?;
        for at in self.all() {
            let (root, old_wal) = (self.members[at].root.clone(), self.new_path("old-wal"));
            tree::rename(&root.join(self.members[at].wal.path()), &old_wal)?;
            tree::replace_with_directory(&root)?;
            self.run_restore(at, tool, snapshot, &root, new_wal)?;
            self.note("point --wal-dir at the WAL from before the restore");
            tree::rename(&old_wal, &root.join(Wal::Beside.path()))?;
            self.members[at].wal = Wal::Beside;
        }
        self.start_after_faulty_restore(&[snapshot], Expect::ServeOrRefuse)
    }

    pub fn restore_mixed(&mut self) -> Result<Outcome> {
        let (older, tool, odd) = (self.older_snapshot()?, self.choose_tool(), self.random.below(self.members.len()));
        let mut snapshots = [older, self.save_snapshot()?];
        if self.random.percent(50) {
            snapshots.reverse();
        }
        self.stop_for_restore()?;
        self.all().try_for_each(|at| self.restore_member(at, tool, snapshots[usize::from(at == odd)]))?;
        self.start_after_faulty_restore(&snapshots, Expect::ServeOrExit)
    }

    /// Restores one stopped member while the others keep their data.
    pub fn restore_one(&mut self, at: usize, snapshot: usize) -> Result<Expect> {
        let tool = self.choose_tool();
        self.restore_member(at, tool, snapshot)?;
        Ok(Expect::ServeOrExit)
    }
}
