//! Tests of the checker, on histories that a model produces with and without bugs.

use super::generator::Generator;
use super::model::Model;
use super::*;
use crate::proto::etcdserverpb as pb;

/// A model that acts as the server, and the checker of its history.
struct Server {
    model: Model,
    checker: Checker,
    now: u64,
}

impl Server {
    fn new() -> Self {
        Self { model: Model::default(), checker: Checker::new(HORIZON), now: 0 }
    }

    fn record(&mut self, request: &Request, outcome: Outcome) -> Record {
        self.now += 100_000_000;
        Record {
            id: self.now,
            node: 0,
            start: self.now,
            end: self.now,
            user: "root".into(),
            request: request.clone(),
            outcome,
        }
    }

    /// Applies a request without telling the checker.
    fn apply(&mut self, request: &Request) -> Record {
        // A grant without an ID gets this one.
        let chosen = Response::LeaseGrant(pb::LeaseGrantResponse { id: self.now as i64, ..Default::default() });
        let result = self.model.apply("root", request, matches!(request, Request::LeaseGrant(_)).then_some(&chosen));
        self.record(request, result.map_or_else(|error| Outcome::Rejected(error.into()), Outcome::Ok))
    }

    fn serve(&mut self, request: &Request) {
        let record = self.apply(request);
        self.checker.push(&[record]);
    }

    fn time_out(&mut self, request: &Request) {
        let record = self.record(request, Outcome::Indeterminate("deadline".into()));
        self.checker.push(&[record]);
    }

    fn passes_read_back(&mut self) -> bool {
        Generator::new(1).read_back(self.checker.model()).iter().for_each(|(_, request)| self.serve(request));
        assert!(!matches!(self.checker.failure, Some(Failure::Undecided(_))));
        self.checker.failure.is_none()
    }
}

fn put(key: &'static str) -> Request {
    Request::Put(pb::PutRequest { key: key.into(), ..Default::default() })
}

#[test]
fn report_names_the_operation_that_must_fail_a_transaction() {
    use pb::request_op::Request as Op;
    let failure = changes::ops(["a", ""].map(|key| Op::RequestPut(changes::put(key, 0))));
    let request = changes::txn([Op::RequestTxn(pb::TxnRequest { failure, ..Default::default() })]);
    let mut server = Server::new();
    let record = server.record(&request, Outcome::Ok(Response::Txn(Default::default())));
    server.checker.push(&[record]);
    let text = anomaly_text(&server);
    assert!(text.contains("must be rejected because of success[0].failure[1]: KV/Put"), "{text}");
}

#[test]
fn indeterminate_write_may_apply_late_but_only_once() {
    let mut server = Server::new();
    server.time_out(&put("a"));
    server.serve(&put("b"));
    assert!(server.passes_read_back());
    server.apply(&put("a"));
    assert!(server.passes_read_back());
    server.apply(&put("a"));
    assert!(!server.passes_read_back());
}

#[test]
fn observed_indeterminate_write_cannot_disappear() {
    let (mut server, grant) = (Server::new(), Request::LeaseGrant(pb::LeaseGrantRequest { id: 1, ttl: 100 }));
    server.time_out(&grant);
    server.apply(&grant);
    assert!(server.passes_read_back());
    server.model.leases.clear();
    assert!(!server.passes_read_back());
}

#[test]
fn indeterminate_grant_explains_one_unknown_lease() {
    let (mut server, grant) = (Server::new(), Request::LeaseGrant(pb::LeaseGrantRequest { id: 0, ttl: 100 }));
    server.time_out(&grant);
    server.apply(&grant);
    assert!(server.passes_read_back());
    server.apply(&grant);
    assert!(!server.passes_read_back());
}

#[test]
fn lock_has_one_owner() {
    let mut server = Server::new();
    for lease in [1, 2] {
        server.serve(&Request::LeaseGrant(pb::LeaseGrantRequest { id: lease, ttl: 100 }));
        server.serve(&Request::Lock(crate::proto::v3lockpb::LockRequest { name: "n".into(), lease }));
        assert_eq!(server.passes_read_back(), lease == 1);
    }
}

#[test]
fn only_concurrent_requests_may_be_reordered() {
    for step_size in [1, 2] {
        let mut server = Server::new();
        let (first, second) = (server.apply(&put("a")), server.apply(&put("b")));
        [second, first].chunks(step_size).for_each(|step| server.checker.push(step));
        assert_eq!(server.passes_read_back(), step_size == 2);
    }
}

#[test]
fn random_history_with_late_and_lost_writes_is_valid() {
    let (mut server, mut generator, mut delayed) = (Server::new(), Generator::new(3), Vec::new());
    for count in 0..3000 {
        if count % 200 == 0 {
            generator.next_phase();
            delayed.clear();
        }
        let request = generator.setup(&server.model).unwrap_or_else(|| generator.next(&server.model));
        match generator.random().below(50) {
            0 => {
                server.time_out(&request);
                delayed.push(request);
            }
            1 if !delayed.is_empty() => drop(server.apply(&delayed.swap_remove(0))),
            _ => server.serve(&request),
        }
    }
    assert!(server.passes_read_back() && server.checker.checked > 2500, "{:?}", server.checker.failure);
}

#[test]
fn read_back_detects_every_kind_of_lost_state() {
    use std::sync::Arc;
    let bugs: [fn(&mut Model); 7] = [
        |model| model.alarms.clear(),
        |model| model.leases.values_mut().for_each(|ttl| *ttl -= 1),
        |model| model.store.compact(model.store.revision()).unwrap(),
        |model| Arc::make_mut(&mut model.auth).is_enabled = false,
        |model| Arc::make_mut(&mut model.auth).roles.values_mut().for_each(|role| role.clear()),
        |model| Arc::make_mut(&mut model.auth).users.get_mut("stable").unwrap().roles.clear(),
        |model| Arc::make_mut(&mut model.auth).users.get_mut("stable").unwrap().password = Some("old".into()),
    ];
    for (number, bug) in bugs.into_iter().enumerate() {
        let (mut server, mut generator) = (Server::new(), Generator::new(1));
        (generator.phase.has_auth, generator.phase.has_alarm) = (true, true);
        server.serve(&put("a"));
        while let Some(request) = generator.setup(&server.model) {
            server.serve(&request);
        }
        assert!(server.passes_read_back());
        bug(&mut server.model);
        assert!(!server.passes_read_back(), "bug {number}");
    }
}

#[test]
fn member_lists_cannot_go_back_in_time() {
    let is_valid = |lists: &[&[(u64, bool)]]| {
        let (mut members, member) =
            (members::Members::default(), |&(id, is_learner): &_| pb::Member { id, is_learner, ..Default::default() });
        lists.iter().all(|list| members.observe(&list.iter().map(member).collect::<Vec<_>>()).is_ok())
    };
    assert!(is_valid(&[&[(1, true)], &[(1, false), (2, true)], &[(2, false)]]));
    assert!(!is_valid(&[&[(1, false)], &[(1, true)]]));
    assert!(!is_valid(&[&[(1, false)], &[], &[(1, false)]]));
}

#[test]
fn record_round_trips_through_json() {
    let record = Server::new().apply(&put("\0\u{ff}"));
    assert_eq!(serde_json::from_str::<Record>(&serde_json::to_string(&record).unwrap()).unwrap(), record);
}

#[test]
fn alarm_and_denial_may_be_reported_in_either_order() {
    let accepts = |has_alarm: bool, error: &str| {
        let (mut server, mut generator) = (Server::new(), Generator::new(1));
        (generator.phase.has_auth, generator.phase.has_alarm) = (true, has_alarm);
        while let Some(request) = generator.setup(&server.model) {
            server.serve(&request);
        }
        let record = Record { user: "stable".into(), ..server.record(&put("z"), Outcome::Rejected(error.into())) };
        server.checker.push(&[record]);
        server.passes_read_back()
    };
    assert!(accepts(true, errors::DENIED) && accepts(true, errors::NO_SPACE));
    assert!(!accepts(false, errors::NO_SPACE) && !accepts(true, errors::CORRUPT));
}

fn anomaly_text(server: &Server) -> &str {
    let Some(Failure::Anomaly(_, text)) = &server.checker.failure else { panic!("the checker found no anomaly") };
    text
}

#[test]
fn half_applied_transaction_is_shown_with_the_wrong_revision() {
    let mut server = Server::new();
    let op = |key: &'static str, lease| {
        let put = pb::PutRequest { key: key.into(), lease, ..Default::default() };
        pb::RequestOp { request: Some(pb::request_op::Request::RequestPut(put)) }
    };
    server.serve(&Request::Txn(pb::TxnRequest { success: vec![op("half", 0), op("b", 7)], ..Default::default() }));
    server.apply(&put("half"));
    server.serve(&Request::AuthStatus(Default::default()));
    let text = anomaly_text(&server);
    for part in ["header.revision: got 2, expected 1", r#"{request_put: {key: "half"}}"#, "must change nothing"] {
        assert!(text.contains(part), "{text}");
    }
}

#[test]
fn wrong_key_is_shown_with_its_own_writes() {
    let mut server = Server::new();
    server.checker.push(&[Server::new().apply(&put("lost"))]);
    server.apply(&put("instead"));
    (0..20).for_each(|_| server.serve(&put("unrelated")));
    server.serve(&Request::Range(pb::RangeRequest { key: "lost".into(), ..Default::default() }));
    let text = anomaly_text(&server);
    assert!(text.contains(r#"kvs["lost"]: got nothing"#) && text.contains(r#"KV/Put {key: "lost"}"#), "{text}");
    assert!(!text.contains("unrelated"), "{text}");
}

#[test]
fn server_without_auth_is_checked_on_the_rest() {
    let mut server = Server { checker: Checker::new(HORIZON).tolerant(), ..Server::new() };
    let missing = Outcome::Rejected("Unimplemented: unknown service".into());
    let record = server.record(&server.checker.support.barrier(), missing);
    server.checker.push(&[record]);
    server.serve(&put("a"));
    assert!(server.checker.lacks("Auth/") && server.checker.failure.is_none() && server.checker.differences.is_empty());
    server.apply(&put("a"));
    server.serve(&server.checker.support.barrier());
    assert!(anomaly_text(&server).starts_with("KV/Range on member 0: header.revision: got 3, expected 2"));
}
