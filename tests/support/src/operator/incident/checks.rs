//! The client of a deployment, and the oracle for incidents.

use std::collections::BTreeMap;

use serde_json::Value;

use super::deployment::{Attempt, Deployment};
use crate::operator::client;
use crate::operator::model::{Operation, integer};
use crate::operator::report::{Failure, Kind, Result};
use crate::operator::tree::{self, Tree};
use crate::operator::workload::{COUNTER, transaction};

/// The timeout of one request that should succeed.
const REQUEST_POLLS: u32 = 500;
/// The timeout of a read at a member that need not serve.
const PROBE_POLLS: u32 = 50;
/// The time that a member gets to make a mistake. A busy machine can only hide one.
const OBSERVE_POLLS: u32 = 200;
/// The first exit may leave a marker on which the second start acts.
const EXITS_AWAITED: usize = 2;
const QUARANTINE_PREFIX: &str = "damaged-";

/// The IDs of the voters by name.
pub type Voters = BTreeMap<String, Value>;

impl Deployment<'_> {
    fn give_up_after(&mut self, polls: u32) -> impl FnMut() -> bool {
        let (deadline, now) = (self.polls + polls, &mut self.polls);
        move || {
            *now += 1;
            *now >= deadline
        }
    }

    pub fn call(&mut self, at: usize, path: &str, body: &str) -> Attempt<Value> {
        client::call(self.hosts[at].client.number, path, body, &mut self.give_up_after(REQUEST_POLLS))
    }

    /// Sends a request to `members` in turn until it succeeds, or fails with one of `done`, which an
    /// earlier attempt can cause.
    pub fn request(&mut self, members: &[usize], path: &str, body: &str, done: &[&str]) -> Result<Value> {
        self.until(&format!("{path} fails"), |this| {
            let result = this.call(members[this.turn % members.len()], path, body);
            this.turn += usize::from(result.is_err());
            Ok(match result {
                Err(error) if done.iter().any(|done| error.contains(done)) => Ok(Value::Null),
                result => result,
            })
        })
    }

    /// Writes a few keys that no other history has.
    pub fn write(&mut self, members: &[usize]) -> Result {
        for _ in 0..=self.random.below(6) {
            // Sixteen hexadecimal digits are valid base64.
            let text = format!("{:016x}", self.random.next());
            let put = |key: &str| Operation::Put { key: key.to_owned(), value: text.as_str().into(), lease: 0 };
            let operations = vec![put(&text), put(COUNTER)];
            let response = self.request(members, "kv/txn", &transaction(&self.state, &operations), &[])?;
            self.state.apply(operations);
            let revision = integer(&response["header"]["revision"]);
            if revision != self.state.revision {
                let text = format!("a write has revision {revision}, expected {}", self.state.revision);
                return Err(Failure::new(Kind::WrongData, text));
            }
        }
        Ok(())
    }

    /// Tries a linearizable read. It must fail, or return exactly the acknowledged writes.
    fn read(&mut self, at: usize, polls: u32) -> Result<Attempt<()>> {
        let (name, port) = (self.hosts[at].name, self.hosts[at].client.number);
        let result = client::read_state(port, &mut self.give_up_after(polls));
        match result {
            Ok(served) if served != self.state => {
                let differing = served.differing_keys(&self.state);
                let text = format!("{name} serves {served}, expected {}; {differing} keys differ", self.state);
                Err(Failure::new(Kind::WrongData, text))
            }
            result => Ok(result.map(drop)),
        }
    }

    /// Waits until each of `members` serves the acknowledged writes.
    pub fn await_reads(&mut self, members: &[usize]) -> Result {
        members.iter().try_for_each(|&at| {
            self.until(&format!("{} does not serve", self.hosts[at].name), |this| this.read(at, REQUEST_POLLS))
        })
    }

    /// Checks the reads of `members` before and after new writes.
    pub fn check_serving(&mut self, members: &[usize]) -> Result {
        self.await_reads(members)?;
        self.write(members)?;
        self.await_reads(members)?;
        self.note(format!("{} served by {}", self.state, self.names(members)));
        Ok(())
    }

    /// Waits until the cluster consists of `members`, and all of them vote.
    pub fn voters(&mut self, members: &[usize]) -> Result<Voters> {
        self.until(&format!("the voters are not {}", self.names(members)), |this| {
            Ok(this.call(members[0], "cluster/member/list", r#"{"linearizable":true}"#).and_then(|response| {
                let listed = response["members"].as_array().map(Vec::as_slice).unwrap_or_default();
                let voters = listed.iter().filter(|member| member["isLearner"] != true);
                let voters: Voters = voters
                    .filter_map(|voter| Some((voter["name"].as_str()?.to_owned(), voter["ID"].clone())))
                    .collect();
                let has_all = members.iter().all(|at| voters.contains_key(&this.names(&[*at])));
                if has_all && listed.len() == members.len() { Ok(voters) } else { Err(response["members"].to_string()) }
            }))
        })
    }

    /// Waits for a full recovery: every member serves and votes.
    pub fn recover(&mut self) -> Result<Voters> {
        self.check_serving(&self.all())?;
        self.voters(&self.all())
    }

    /// Waits for a full recovery in which no member was replaced, because no data was lost.
    pub fn recover_as(&mut self, before: &Voters) -> Result {
        let after = self.recover()?;
        match before.keys().find(|name| before.get(*name) != after.get(*name)) {
            Some(name) => Err(Failure::new(Kind::Membership, format!("{name} has a new ID, but its data was intact"))),
            None => Ok(()),
        }
    }

    /// Watches members that have started under a fault. They need not serve, but what they serve
    /// must be right.
    pub fn observe(&mut self, members: &[usize]) -> Result {
        self.until("a member neither starts, waits nor exits", |this| {
            let silent = members.iter().find(|at| !this.hosts[**at].has_reacted());
            Ok(silent.map_or(Ok(()), |at| Err(this.hosts[*at].describe())))
        })?;
        let deadline = self.polls + OBSERVE_POLLS;
        while self.polls < deadline {
            members.iter().try_for_each(|at| self.read(*at, PROBE_POLLS).map(drop))?;
            self.supervise()?;
        }
        Ok(())
    }

    /// Starts a member whose data belongs to another history than that of the running `others`. It
    /// must exit at every start, keep its data, and not disturb them.
    pub fn check_stays_out(&mut self, at: usize, others: &[usize]) -> Result {
        let (name, root) = (self.hosts[at].name, self.hosts[at].root.clone());
        let before = Tree::read(&root)?;
        self.start(&[at])?;
        self.write(others)?;
        self.until(&format!("{name} does not exit on another history's data"), |this| {
            let is_serving = this.read(at, PROBE_POLLS)?.is_ok();
            let is_quarantined = tree::list(&root)?.iter().any(|path| {
                path.to_string_lossy().contains(QUARANTINE_PREFIX) && before.paths().all(|known| known != path)
            });
            if is_serving || is_quarantined {
                return Err(Failure::new(Kind::Changed, format!("{name} has given up another history's data")));
            }
            let host = &this.hosts[at];
            Ok(if host.exits.len() >= EXITS_AWAITED && host.process.is_none() { Ok(()) } else { Err(host.describe()) })
        })?;
        // A member that learns of the conflict only through Raft has opened its files by then.
        if self.hosts[at].exits.iter().all(|exit| !exit.had_joined) {
            let changes = before.changes(&Tree::read(&root)?);
            if !changes.is_empty() {
                return Err(Failure::new(
                    Kind::Changed,
                    format!("{name} refused to start, but {}", changes.join(", ")),
                ));
            }
            self.note(format!("{name} has changed no byte"));
        }
        self.check_serving(others)
    }
}
