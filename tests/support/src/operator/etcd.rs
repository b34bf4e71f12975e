//! Actions that move the data between etcd and kelson.

use std::path::Path;

use super::action::Action;
use super::client;
use super::cluster::{Cluster, Imported, Program};
use super::instance::{DATA, Files, Wal};
use super::oracle::{Expect, Outcome};
use super::report::{Failure, Kind, Result};
use super::tree::{self, Tree};

const MIGRATE: &str = "--migrate-from-etcd-if-present";
/// etcd serves requests before it handles SIGTERM, so an early graceful stop can act as a kill.
const ETCD_RESTARTS_MAX: usize = 3;

/// Returns whether a path is one that etcd uses. Kelson's guard file is among these.
fn is_etcd_path(path: &Path) -> bool {
    path.starts_with("data/member/snap")
        || path.starts_with("data/member/wal")
        || path.extension().is_some_and(|extension| extension == "wal")
}

impl Cluster<'_> {
    /// Leaves the flag set for the rest of the sequence, as the kubeadm manifest does.
    pub fn set_migrate_flag(&mut self) {
        if !self.flags.contains(&MIGRATE) {
            self.flags.push(MIGRATE);
        }
    }

    /// Stops the cluster and replaces every member with an etcd member that has the same state.
    fn export_all(&mut self) -> Result {
        // After a linearizable read, the first member has every write.
        self.settle()?;
        // Several members are exported only from a snapshot.
        let snapshot = (self.members.len() > 1).then(|| self.save_snapshot()).transpose()?;
        let kill = self.members.len() == 1 && self.random.percent(40);
        self.stop(self.all(), kill)?;
        let (source, source_wal) = (self.members[0].root.clone(), self.members[0].wal);
        let before = Tree::read(&source)?;
        let mut roots = Vec::new();
        for at in self.all() {
            let (mut command, root) = (self.kelson(), self.new_path("exported"));
            tree::create_dir(&root)?;
            command.args(["export", "etcd-data-dir", "--bump-revision=0"]);
            if let Some(snapshot) = snapshot {
                command.arg(&self.snapshots[snapshot].0);
            } else {
                command.arg(source.join(DATA));
                command.args(source_wal.flag(&source).map(|flag| flag.replacen("--wal-dir", "--from-wal-dir", 1)));
            }
            command.args(self.identity_flags(at, &root, self.members[at].wal));
            self.tool("export", command)?;
            roots.push(root);
        }
        self.note("export to etcd's format");
        self.check_unchanged(0, &before, "export")?;
        for (member, root) in self.members.iter_mut().zip(roots) {
            tree::remove(&std::mem::replace(&mut member.root, root))?;
        }
        Ok(())
    }

    /// Runs the real etcd on the stopped members, checks its state, writes, and stops it.
    pub fn run_etcd(&mut self) -> Result {
        let program = std::mem::replace(&mut self.program, Program::Etcd);
        self.start_all(Expect::Serve)?;
        self.write()?;
        self.stop_all()?;
        self.program = program;
        Ok(())
    }

    /// Starts kelson on etcd's files.
    pub fn import_all(&mut self) -> Result {
        self.set_migrate_flag();
        for _ in 0..ETCD_RESTARTS_MAX {
            if self.options.etcd.is_none() || !self.has_ambiguous_wal()? {
                break;
            }
            self.note("etcd was killed before its first database commit: start it and stop it gracefully");
            let program = std::mem::replace(&mut self.program, Program::Etcd);
            self.start_all(Expect::Serve)?;
            self.stop(self.all(), false)?;
            self.program = program;
        }
        self.imported = Some(Imported { members: self.save_all()?, state: self.state.clone() });
        self.start_all(Expect::Serve)
    }

    /// Returns whether `verify` asks for another run of etcd, because a WAL may predate a restore.
    fn has_ambiguous_wal(&mut self) -> Result<bool> {
        for at in self.all() {
            if self.verify_error(at)?.is_some_and(|error| error.contains("before or after the restore")) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    pub fn import(&mut self) -> Result<Outcome> {
        self.export_all()?;
        if self.random.percent(60) && self.options.etcd.is_some() {
            self.run_etcd()?;
        }
        self.import_all()?;
        Ok(Outcome::Served)
    }

    /// Removes the guard file and whatever else is at etcd's paths, and puts these files there.
    fn put_etcd_files(&mut self, files: &[Files]) -> Result {
        for (member, files) in self.members.iter().zip(files) {
            for path in tree::list(&member.root)?.iter().filter(|path| is_etcd_path(path)) {
                tree::remove(&member.root.join(path))?;
            }
            files.tree.filter(is_etcd_path).write(&member.root)?;
        }
        Ok(())
    }

    /// Both sides then hold acknowledged writes that the other lacks, so a start must refuse.
    pub fn return_to_etcd(&mut self) -> Result<Outcome> {
        let wals: Vec<Wal> = self.members.iter().map(|member| member.wal).collect();
        let is_usable = |imported: &Imported| imported.members.iter().map(|files| files.wal).eq(wals.iter().copied());
        if !self.imported.as_ref().is_some_and(is_usable) {
            self.act_as_prerequisite(Action::Import)?;
        }
        let imported = self.imported.clone().ok_or_else(|| Failure::new(Kind::Harness, "nothing was imported"))?;
        self.stop_all()?;
        self.program = Program::Kelson;
        self.set_migrate_flag();
        let (kelson_files, kelson_state) = (self.save_all()?, std::mem::replace(&mut self.state, imported.state));
        self.note(format!("go back to etcd's files, which hold {}", self.state));
        if self.options.etcd.is_some() {
            self.put_etcd_files(&imported.members)?;
            self.run_etcd()?;
        } else {
            // Kelson stands in for etcd: it imports those files alone, takes writes and exports.
            self.load_all(&imported.members)?;
            self.start_all(Expect::Serve)?;
            self.write()?;
            self.export_all()?;
            let etcd_files = self.save_all()?;
            self.load_all(&kelson_files)?;
            self.put_etcd_files(&etcd_files)?;
        }
        self.note("the directories now hold kelson's files and newer ones of etcd");
        let both = self.save_all()?;
        self.candidates = Some(Vec::new());
        self.start_all(Expect::ServeOrRefuse)?;
        self.stop(self.all(), true)?;
        let outcome = self.worst_outcome();
        self.candidates = None;
        if self.random.percent(50) {
            self.note("choose kelson's side");
            self.load_all(&kelson_files)?;
            self.start_all_at(&kelson_state)?;
        } else {
            self.note("choose etcd's side");
            let etcd_only = |files: &Files| Files { tree: files.tree.filter(is_etcd_path), wal: files.wal };
            self.load_all(&both.iter().map(etcd_only).collect::<Vec<_>>())?;
            self.copies.clear();
            self.import_all()?;
        }
        Ok(outcome)
    }

    /// etcd must not serve from kelson's directory, and kelson must start there afterwards.
    pub fn start_etcd_by_mistake(&mut self) -> Result<Outcome> {
        self.stop_all()?;
        if std::mem::replace(&mut self.program, Program::Kelson) == Program::Former {
            // The earlier release writes no guard file into a --wal-dir below the data directory.
            self.start_all(Expect::Serve)?;
            self.stop_all()?;
        }
        let at = self.random.below(self.members.len());
        self.note(format!("start etcd on the files of {}", self.members[at].name));
        let (mut etcd, mut polls) = (self.spawn(at, Program::Etcd, &[])?, self.timeout());
        while etcd.status().is_none() {
            let port = self.members[at].client.number;
            let status = client::call(port, "maintenance/status", "{}", &mut || polls.spend());
            if status.is_ok() || polls.spend() {
                return Err(Failure::new(Kind::WrongData, "etcd runs on kelson's directory, without its data"));
            }
            self.pause()?;
        }
        self.start_all(Expect::Serve)?;
        Ok(Outcome::Served)
    }
}
