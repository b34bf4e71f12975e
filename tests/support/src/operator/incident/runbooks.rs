//! The operator's routine procedures, from which the incidents are built.

use serde_json::{Value, json};

use super::deployment::Deployment;
use super::volumes::Volumes;
use crate::operator::model::State;
use crate::operator::report::{Failure, Kind, Result};

impl Deployment<'_> {
    /// Bootstraps a cluster of `members`, whose directories are empty.
    pub fn bootstrap(&mut self, members: &[usize]) -> Result {
        self.state = State::empty();
        members.iter().for_each(|at| self.hosts[*at].may_bootstrap = true);
        self.start(members)?;
        self.check_serving(members)?;
        members.iter().for_each(|at| self.hosts[*at].may_bootstrap = self.keeps_state_new);
        self.voters(members).map(drop)
    }

    /// Mounts volumes at a member, and returns those that were there.
    pub fn mount(&mut self, at: usize, volumes: &Volumes, what: &str) -> Result<Volumes> {
        let names: Vec<_> = volumes.0.iter().map(|(name, _)| *name).collect();
        self.note(format!("{} of {}: {what}", names.join(" and "), self.hosts[at].name));
        let former = Volumes::mounted(&self.hosts[at].root, &names)?;
        volumes.mount(&self.hosts[at].root)?;
        Ok(former)
    }

    /// Leaves a stopped member with bare mount points, and returns its volumes.
    pub fn unmount(&mut self, at: usize, names: &[&'static str]) -> Result<Volumes> {
        let parent = self.root_file_system.as_ref().map_or(self.dir.as_path(), |dir| dir.path());
        let bare = Volumes::create(parent, names)?;
        self.mount(at, &bare, "not mounted")
    }

    /// Gives a stopped member empty volumes, and returns its old ones.
    pub fn attach_new_disk(&mut self, at: usize) -> Result<Volumes> {
        self.mount(at, &Volumes::create(&self.dir, self.layout)?, "a new disk")
    }

    /// Restarts `members` together, each on its entry in `volumes`.
    pub fn restart_on(&mut self, members: &[usize], volumes: &[Volumes]) -> Result {
        self.stop(members)?;
        for (at, volumes) in members.iter().zip(volumes) {
            self.mount(*at, volumes, "mounted again")?;
        }
        self.start(members)
    }

    pub fn member_id(&mut self, at: usize) -> Result<Value> {
        Ok(self.request(&[at], "maintenance/status", "{}", &[])?["header"]["member_id"].clone())
    }

    /// Runs `member add` at the `current` members, and starts the new one with the flags that it
    /// prints. Later starts have the usual flags.
    pub fn add_member(&mut self, at: usize, current: &[usize]) -> Result {
        self.note(format!("member add {}", self.hosts[at].name));
        let body = json!({ "peerURLs": [self.peer_url(at)] }).to_string();
        self.request(current, "cluster/member/add", &body, &["already exist"])?;
        let members = [current, &[at]].concat();
        let printed = self.initial_cluster(&members);
        let usual = std::mem::replace(&mut self.hosts[at].initial_cluster, printed);
        self.hosts[at].may_bootstrap = false;
        self.start(&[at])?;
        // A new member serves only once it votes, so the operator may then stop another.
        self.await_reads(&[at])?;
        (self.hosts[at].initial_cluster, self.hosts[at].may_bootstrap) = (usual, self.keeps_state_new);
        Ok(())
    }

    /// Replaces the disk of a member, which gets a new ID. Returns the old volumes.
    pub fn replace_disk(&mut self, at: usize) -> Result<Volumes> {
        let id = self.member_id(at)?;
        self.stop(&[at])?;
        let old = self.attach_new_disk(at)?;
        if self.self_heal {
            self.start(&[at])?;
        } else {
            let others: Vec<usize> = self.all().into_iter().filter(|other| *other != at).collect();
            self.note(format!("member remove {}", self.hosts[at].name));
            let done = ["member not found", "ID removed"];
            self.request(&others, "cluster/member/remove", &json!({ "ID": id }).to_string(), &done)?;
            self.add_member(at, &others)?;
        }
        self.recover()?;
        Ok(old)
    }

    /// Runs `kelson snapshot save` or `restore` on the deployment's snapshot file.
    pub fn snapshot(&mut self, verb: &str, flags: &[String]) -> Result {
        self.note(format!("snapshot {verb}"));
        let words = ["snapshot".to_owned(), verb.to_owned(), self.dir.join("snapshot.db").display().to_string()];
        let mut process = self.kelson(verb, &[&words, flags].concat())?;
        match self.wait(&mut process)? {
            true => Ok(()),
            false => Err(Failure::new(Kind::Refused, format!("snapshot {verb} fails: {}", process.message()))),
        }
    }
}
