//! Tests of the durability checker. Each one builds a history on a correct model server and injects
//! an anomaly that the ledger must detect.

use super::*;
use crate::history::ActionResponse;

/// A correct model server and the history of its only client.
#[derive(Clone)]
struct Server {
    revision: i64,
    state: BTreeMap<Key, Kv>,
    events: Vec<Event>,
    leases: BTreeMap<i64, i64>,
    operations: Vec<Operation>,
    next: u64,
    compacted: i64,
}

impl Server {
    fn new() -> Self {
        let (state, leases) = (BTreeMap::new(), BTreeMap::new());
        Self { revision: 1, state, events: vec![], leases, operations: vec![], next: 1, compacted: 0 }
    }

    fn value(&self, part: u32) -> Value {
        Value { operation: self.next, part, length: 40 }
    }

    fn change(&mut self, effect: BTreeMap<Key, Option<Value>>, lease: i64) {
        if effect.is_empty() {
            return;
        }
        self.revision += 1;
        for (key, value) in effect {
            let before = self.state.get(&key);
            let kv = Kv {
                key: key.clone(),
                value,
                create_revision: before.map_or(self.revision, |kv| kv.create_revision),
                mod_revision: self.revision,
                version: before.map_or(1, |kv| kv.version + 1),
                lease,
            };
            if value.is_some() {
                self.state.insert(key, kv.clone());
                self.events.push(Event { kv, deleted: false });
            } else {
                self.state.remove(&key);
                let kv = Kv { create_revision: 0, version: 0, lease: 0, ..kv };
                self.events.push(Event { kv, deleted: true });
            }
        }
    }

    fn note(&mut self, action: Action, outcome: Outcome) {
        let (id, start) = (self.next, self.next * 10);
        self.operations.push(Operation { id, process: 0, start, end: start + 5, action, outcome });
        self.next += 1;
    }

    fn acknowledge(&mut self, action: Action, answer: ActionResponse) {
        let answer = ActionResponse { revision: self.revision, ..answer };
        self.note(action, Outcome::Acknowledged(answer));
    }

    fn put(&mut self, key: &str) {
        let (value, lease) = (self.value(0), 0);
        self.change(BTreeMap::from([(key.into(), Some(value))]), lease);
        self.acknowledge(Action::Put { key: key.into(), value, lease }, ActionResponse::default());
    }

    fn put_leased(&mut self, key: &str, lease: i64) {
        let value = self.value(0);
        self.change(BTreeMap::from([(key.into(), Some(value))]), lease);
        self.acknowledge(Action::Put { key: key.into(), value, lease }, ActionResponse::default());
    }

    fn delete(&mut self, key: &str) {
        let deleted = i64::from(self.state.contains_key(key));
        if deleted > 0 {
            self.change(BTreeMap::from([(key.into(), None)]), 0);
        }
        self.acknowledge(
            Action::Delete { key: key.into(), end: None },
            ActionResponse { deleted, ..ActionResponse::default() },
        );
    }

    fn many_puts(&self, count: u32) -> Vec<(Key, Value)> {
        (0..count).map(|part| (format!("many/{part}"), self.value(part))).collect()
    }

    fn many(&mut self, count: u32) {
        let puts = self.many_puts(count);
        self.change(puts.iter().map(|(key, value)| (key.clone(), Some(*value))).collect(), 0);
        self.acknowledge(
            Action::Many { puts, deletes: vec![] },
            ActionResponse { succeeded: true, ..ActionResponse::default() },
        );
    }

    fn get(&mut self, key: &str) {
        let read = self.state.get(key).cloned();
        let action = Action::Get { key: key.into(), serializable: false };
        self.acknowledge(action, ActionResponse { read, ..ActionResponse::default() });
    }

    fn grant(&mut self, id: i64, ttl: i64) {
        self.leases.insert(id, ttl);
        self.acknowledge(Action::Grant { id, ttl }, ActionResponse { ttl, ..ActionResponse::default() });
    }

    fn revoke(&mut self, id: i64) {
        self.leases.remove(&id);
        let keys = self.state.values().filter(|kv| kv.lease == id).map(|kv| (kv.key.clone(), None)).collect();
        self.change(keys, 0);
        self.acknowledge(Action::Revoke { id }, ActionResponse::default());
    }

    fn observe(&self) -> Observation {
        let attached = |id: i64| self.state.values().filter(|kv| kv.lease == id).map(|kv| kv.key.clone()).collect();
        Observation {
            time: self.next * 10,
            head: self.revision,
            head_time: None,
            compacted: self.compacted,
            compaction_holds: true,
            events: self.events.iter().filter(|event| event.kv.mod_revision > self.compacted).cloned().collect(),
            state: self.state.values().cloned().collect(),
            leases: self.leases.iter().map(|(&id, &ttl)| (id, (ttl, attached(id)))).collect(),
            hash: Some(Hash { revision: self.revision, compact_revision: self.compacted, hash: 7 }),
            hash_before: None,
        }
    }

    /// Rolls back the last revision on the server, leaving the client's history unchanged.
    fn forget_last_revision(&mut self) {
        let gone = self.revision;
        self.revision -= 1;
        self.events.retain(|event| event.kv.mod_revision != gone);
        let events = std::mem::take(&mut self.events);
        self.state.clear();
        for event in &events {
            if event.deleted {
                self.state.remove(&event.kv.key);
            } else {
                self.state.insert(event.kv.key.clone(), event.kv.clone());
            }
        }
        self.events = events;
    }

    fn make_last_unknown(&mut self) {
        self.operations.last_mut().unwrap().outcome = Outcome::Unknown("timed out".into());
    }

    fn busy() -> Self {
        let mut server = Self::new();
        server.put("a");
        server.put("a");
        server.get("a");
        server.many(12);
        server.grant(5, 3600);
        server.put_leased("leased", 5);
        server.put("b");
        server.delete("b");
        server.delete("b");
        server.get("b");
        server
    }

    fn judge(&self) -> Vec<Kind> {
        kinds(Ledger::new().judge(&self.operations, &self.observe()))
    }
}

fn kinds(violations: Vec<Violation>) -> Vec<Kind> {
    let mut kinds: Vec<Kind> = violations.into_iter().map(|violation| violation.kind).collect();
    kinds.sort();
    kinds.dedup();
    kinds
}

#[test]
fn correct_server_is_valid_across_crashes() {
    let mut server = Server::busy();
    let mut ledger = Ledger::new();
    assert_eq!(ledger.judge(&server.operations, &server.observe()), []);
    server.operations.clear();
    server.delete("a");
    server.revoke(5);
    server.get("leased");
    let mut seen = server.observe();
    seen.hash_before = ledger.hash();
    assert_eq!(ledger.judge(&server.operations, &seen), []);
    assert_eq!(ledger.totals().hashes_compared, 1);
    assert_eq!(ledger.totals().lost, 0);
}

#[test]
fn detects_lost_write() {
    let mut server = Server::busy();
    server.put("last");
    server.forget_last_revision();
    let mut ledger = Ledger::new();
    let found = kinds(ledger.judge(&server.operations, &server.observe()));
    assert_eq!(found, [Kind::LostWrite, Kind::RevisionWentBack]);
    assert_eq!(ledger.totals().lost, 1);
}

#[test]
fn detects_lost_write_with_reused_revision() {
    let mut server = Server::busy();
    server.put("last");
    server.forget_last_revision();
    server.put("other");
    assert!(server.judge().contains(&Kind::LostWrite));
}

#[test]
fn indeterminate_write_may_or_may_not_apply() {
    let mut server = Server::busy();
    server.put("last");
    server.make_last_unknown();
    assert_eq!(server.judge(), []);
    server.forget_last_revision();
    assert_eq!(server.judge(), []);
}

#[test]
fn indeterminate_delete_and_revoke_are_matched_by_keys() {
    let mut server = Server::busy();
    server.delete("a");
    server.make_last_unknown();
    server.revoke(5);
    server.make_last_unknown();
    assert_eq!(server.judge(), []);
}

#[test]
fn detects_partial_transaction() {
    for unknown in [false, true] {
        let mut server = Server::new();
        server.many(12);
        if unknown {
            server.make_last_unknown();
        }
        server.events.truncate(7);
        server.state = server.events.iter().map(|event| (event.kv.key.clone(), event.kv.clone())).collect();
        assert_eq!(server.judge(), [Kind::HalfTransaction]);
    }
}

#[test]
fn detects_partial_revoke() {
    let mut server = Server::new();
    server.grant(5, 3600);
    server.put_leased("x", 5);
    server.put_leased("y", 5);
    let kept = server.state["y"].clone();
    server.revoke(5);
    server.make_last_unknown();
    server.events.pop();
    server.state.insert("y".into(), kept);
    let found = server.judge();
    assert!(found.contains(&Kind::HalfTransaction), "{found:?}");
    assert!(found.contains(&Kind::Lease), "{found:?}");
}

#[test]
fn detects_keys_outliving_their_lease() {
    let mut server = Server::new();
    server.grant(5, 2);
    server.put_leased("x", 5);
    server.leases.remove(&5);
    let seen = Observation { time: 9 * SECOND, ..server.observe() };
    let mut ledger = Ledger::new();
    assert_eq!(ledger.judge(&server.operations, &seen), [], "the lease may have expired during the observation");
    assert_eq!(kinds(ledger.judge(&[], &seen)), [Kind::Lease]);
}

#[test]
fn detects_resurrected_key() {
    let mut server = Server::busy();
    let kept = server.state["a"].clone();
    server.delete("a");
    let mut seen = server.observe();
    seen.state.push(kept);
    assert_eq!(kinds(Ledger::new().judge(&server.operations, &seen)), [Kind::StateDiffers]);
}

#[test]
fn detects_lost_delete() {
    let mut server = Server::busy();
    server.delete("a");
    server.forget_last_revision();
    assert_eq!(server.judge(), [Kind::LostWrite, Kind::RevisionWentBack]);
}

#[test]
fn detects_write_appearing_after_it_was_observed_absent() {
    let mut server = Server::busy();
    server.put("late");
    server.make_last_unknown();
    let mut before = server.clone();
    before.forget_last_revision();
    let mut ledger = Ledger::new();
    assert_eq!(ledger.judge(&before.operations, &before.observe()), []);
    assert_eq!(kinds(ledger.judge(&[], &server.observe())), [Kind::Unexplained]);
}

#[test]
fn detects_change_to_verified_history() {
    let server = Server::busy();
    let mut ledger = Ledger::new();
    assert_eq!(ledger.judge(&server.operations, &server.observe()), []);
    let mut seen = server.observe();
    let older = seen.events[0].kv.value;
    seen.events[1].kv.value = older;
    assert_eq!(kinds(ledger.judge(&[], &seen)), [Kind::HistoryChanged]);
}

#[test]
fn detects_rejected_write_that_was_applied() {
    let mut server = Server::busy();
    server.put("refused");
    server.operations.last_mut().unwrap().outcome = Outcome::Refused("InvalidArgument".into());
    assert_eq!(server.judge(), [Kind::RefusedButApplied]);
}

#[test]
fn detects_acknowledged_invalid_request() {
    let mut server = Server::busy();
    let (how, key, value) = (crate::history::InvalidKind::UnknownLease, "doomed".to_owned(), server.value(0));
    server.acknowledge(Action::Doomed { how, key, value }, ActionResponse::default());
    assert_eq!(server.judge(), [Kind::AcceptedDoomed]);
}

#[test]
fn detects_write_at_wrong_revision() {
    let mut server = Server::busy();
    server.put("late");
    let Outcome::Acknowledged(answer) = &mut server.operations.last_mut().unwrap().outcome else { panic!() };
    answer.revision -= 1;
    assert!(server.judge().contains(&Kind::WrongRevision));
}

#[test]
fn detects_revision_gap() {
    let mut server = Server::busy();
    server.revision += 1;
    server.put("after");
    assert_eq!(server.judge(), [Kind::Hole]);
}

#[test]
fn detects_wrong_version() {
    let mut server = Server::busy();
    server.events[1].kv.version = 1;
    server.state.get_mut("a").unwrap().version = 1;
    let found = server.judge();
    assert!(found.contains(&Kind::WrongFields), "{found:?}");
}

#[test]
fn detects_stale_read() {
    let mut server = Server::new();
    server.put("a");
    let old = server.state["a"].clone();
    server.put("a");
    server.acknowledge(
        Action::Get { key: "a".into(), serializable: false },
        ActionResponse { read: Some(old.clone()), ..ActionResponse::default() },
    );
    assert_eq!(server.judge(), [Kind::WrongRead]);
    // The old value is correct for the old revision, but the read violates real-time order.
    let Outcome::Acknowledged(answer) = &mut server.operations.last_mut().unwrap().outcome else { panic!() };
    answer.revision -= 1;
    assert_eq!(server.judge(), [Kind::WrongOrder]);
}

#[test]
fn detects_cas_that_should_have_failed() {
    let mut server = Server::busy();
    let (key, value) = ("a".to_owned(), server.value(0));
    server.change(BTreeMap::from([(key.clone(), Some(value))]), 0);
    server.acknowledge(
        Action::Cas { key, expected: 1, value },
        ActionResponse { succeeded: true, ..ActionResponse::default() },
    );
    assert_eq!(server.judge(), [Kind::HalfTransaction]);
}

#[test]
fn detects_lost_and_resurrected_leases() {
    let server = Server::busy();
    let mut seen = server.observe();
    seen.leases.clear();
    assert_eq!(kinds(Ledger::new().judge(&server.operations, &seen)), [Kind::Lease]);

    let mut server = Server::busy();
    server.revoke(5);
    let mut seen = server.observe();
    seen.leases.insert(5, (3600, vec![]));
    assert_eq!(kinds(Ledger::new().judge(&server.operations, &seen)), [Kind::Lease]);
}

#[test]
fn lease_may_expire_only_after_its_ttl() {
    let mut server = Server::new();
    server.grant(5, 2);
    server.put_leased("x", 5);
    server.leases.clear();
    server.change(BTreeMap::from([("x".into(), None)]), 0);
    let mut seen = server.observe();
    seen.time = 3 * SECOND;
    assert_eq!(Ledger::new().judge(&server.operations, &seen), []);
    seen.time = SECOND;
    let found = kinds(Ledger::new().judge(&server.operations, &seen));
    assert_eq!(found, [Kind::Lease, Kind::EarlyExpiry]);
}

#[test]
fn detects_early_expiry_observed_after_ttl() {
    let mut server = Server::new();
    server.grant(5, 2);
    server.put_leased("x", 5);
    server.leases.clear();
    server.change(BTreeMap::from([("x".into(), None)]), 0);
    let judged = |server: &Server, head_time| {
        let seen = Observation { time: 9 * SECOND, head_time: Some(head_time), ..server.observe() };
        kinds(Ledger::new().judge(&server.operations, &seen))
    };
    assert_eq!(judged(&server, SECOND), [Kind::EarlyExpiry], "slow observation");
    for (acknowledged, expected) in [(SECOND, &[Kind::EarlyExpiry][..]), (3 * SECOND, &[])] {
        let mut server = server.clone();
        server.next = acknowledged / 10;
        server.put("later");
        assert_eq!(judged(&server, 8 * SECOND), expected);
    }
}

#[test]
fn lease_may_expire_before_indeterminate_revoke() {
    let mut server = Server::new();
    server.grant(5, 2);
    server.put_leased("x", 5);
    server.leases.clear();
    server.change(BTreeMap::from([("x".into(), None)]), 0);
    server.next = 3 * SECOND / 10;
    server.put("later");
    server.revoke(5);
    let judged_at = |server: &Server, time| {
        kinds(Ledger::new().judge(&server.operations, &Observation { time, ..server.observe() }))
    };
    assert_eq!(
        judged_at(&server, 3 * SECOND),
        [Kind::WrongOrder],
        "a successful revoke implies that the lease still existed"
    );
    server.make_last_unknown();
    assert_eq!(judged_at(&server, 3 * SECOND), []);
    assert_eq!(judged_at(&server, SECOND), [Kind::WrongOrder], "the lease had not expired");
}

#[test]
fn detects_lost_and_unrequested_compactions() {
    let mut server = Server::busy();
    let mut ledger = Ledger::new();
    assert_eq!(ledger.judge(&server.operations, &server.observe()), []);
    server.operations.clear();
    server.compacted = 4;
    assert_eq!(kinds(ledger.judge(&[], &server.observe())), [Kind::Compaction]);

    let mut seen = Server::busy().observe();
    seen.compaction_holds = false;
    assert_eq!(kinds(Ledger::new().judge(&Server::busy().operations, &seen)), [Kind::Compaction]);
}

#[test]
fn detects_changed_hash() {
    let server = Server::busy();
    let mut ledger = Ledger::new();
    assert_eq!(ledger.judge(&server.operations, &server.observe()), []);
    let mut seen = server.observe();
    seen.hash_before = ledger.hash().map(|hash| Hash { hash: 8, ..hash });
    assert_eq!(kinds(ledger.judge(&[], &seen)), [Kind::HashChanged]);
}

#[test]
fn detects_reordered_watch_events() {
    let server = Server::busy();
    let mut seen = server.observe();
    seen.events.reverse();
    assert_eq!(kinds(Ledger::new().judge(&server.operations, &seen)), [Kind::WrongOrder]);
}
