//! One test per feature. Unless noted otherwise, the expected results were recorded from etcd
//! 3.7.3.

use pb::request_op::Request;
use pb::response_op::Response as OpResponse;

use super::*;
use crate::state::lease::LeaseInfo;
use crate::state::meta::MetaError;
use crate::state::store::Sizes;

fn get(store: &Store, key: &str) -> String {
    format_records(&store.view().range(&range(key, "")).unwrap().kvs)
}

fn get_all(store: &Store) -> String {
    format_records(&store.view().range(&range("\0", "\0")).unwrap().kvs)
}

fn apply_err(store: &Store, command: &Command) -> Error {
    let before = store.meta();
    let (applied, effects) = store.apply(command);
    assert_eq!(store.meta(), before, "a rejected command changes nothing");
    assert_eq!((effects.events, effects.lease), (None, None));
    applied.response.unwrap_err()
}

fn op(command: Command) -> pb::RequestOp {
    let request = match command {
        Command::Put(request) => Request::RequestPut(request),
        Command::DeleteRange(request) => Request::RequestDeleteRange(request),
        Command::Txn(request) => Request::RequestTxn(request),
        other => panic!("{other:?} is not a transaction operation"),
    };
    pb::RequestOp { request: Some(request) }
}

fn read(key: &str, revision: i64) -> pb::RequestOp {
    pb::RequestOp { request: Some(Request::RequestRange(pb::RangeRequest { revision, ..range(key, "") })) }
}

fn txn(success: Vec<pb::RequestOp>) -> Command {
    Command::Txn(pb::TxnRequest { compare: Vec::new(), success, failure: Vec::new() })
}

fn run_txn(store: &Store, command: &Command) -> pb::TxnResponse {
    match store.apply(command).0.response.unwrap() {
        Response::Txn(response) => response,
        other => panic!("{other:?}"),
    }
}

/// Formats each response as `kind(header revision): content`, with nested transactions in brackets.
fn format_txn(response: &pb::TxnResponse) -> String {
    let parts = response.responses.iter().map(|op| match op.response.as_ref().unwrap() {
        OpResponse::ResponseRange(r) => format!("range({}): {}", r.header.unwrap().revision, format_records(&r.kvs)),
        OpResponse::ResponsePut(r) => format!("put({})", r.header.unwrap().revision),
        OpResponse::ResponseDeleteRange(r) => format!("del({}): {}", r.header.unwrap().revision, r.deleted),
        OpResponse::ResponseTxn(r) => format!("[{}: {}]", r.header.unwrap().revision, format_txn(r)),
    });
    parts.collect::<Vec<_>>().join(", ")
}

#[test]
fn many_range_comparisons_cost_a_few_scans() {
    let store = Store::new();
    for key in 0..2000 {
        store.apply(&put(&format!("k{key}"), "")).0.response.unwrap();
    }
    let result = pb::compare::CompareResult::Greater.into();
    let compare = pb::Compare { result, key: "k".into(), range_end: "l".into(), ..Default::default() };
    let cost = |count| {
        store.estimate_cost(&Command::Txn(pb::TxnRequest {
            compare: vec![compare.clone(); count],
            ..Default::default()
        }))
    };
    assert!(cost(1) >= 2000 / 16, "{}", cost(1));
    assert!(cost(1000) < 10 * cost(1) + 1000, "{} instead of {}", cost(1000), cost(1));
}

#[test]
fn comparison_cost_grows_with_operand_and_value_size() {
    let store = Store::new();
    for key in 0..100 {
        apply_ok(&store, &put(&format!("k{key}"), &"v".repeat(10_000)));
    }
    let cost = |operand_bytes| {
        let target = pb::compare::CompareTarget::Value.into();
        let target_union = Some(pb::compare::TargetUnion::Value("v".repeat(operand_bytes).into()));
        let (key, range_end) = ("k".into(), "l".into());
        let compare = pb::Compare { target, target_union, key, range_end, ..Default::default() };
        store.estimate_cost(&Command::Txn(pb::TxnRequest { compare: vec![compare], ..Default::default() }))
    };
    assert_eq!(cost(100), 1 + 100 / 16);
    assert!(cost(10_000) > 5 * cost(100), "{}", cost(10_000));
    assert!(cost(1_000_000) < 2 * cost(10_000), "{}: the stored values bound the cost", cost(1_000_000));
}

#[test]
fn ranges_of_a_txn_are_read_after_it_is_applied() {
    let store = Store::new();
    for key in ["a", "b", "c", "d"] {
        apply_ok(&store, &put(key, ""));
    }
    let range_op = |request| pb::RequestOp { request: Some(Request::RequestRange(request)) };
    let compare = vec![pb::Compare { key: "a".into(), ..Default::default() }; 13];
    let cost = |request| {
        let (compare, success) = (compare.clone(), vec![range_op(request)]);
        store.estimate_cost(&Command::Txn(pb::TxnRequest { compare, success, ..Default::default() }))
    };
    assert_eq!(cost(range("a", "d")), cost(range("a", "")));
    let (applied, _) =
        store.apply_with_mode(&txn(vec![range_op(range("a", "d"))]), crate::state::ResponseMode::Deferred);
    assert!(matches!(applied.response, Ok(Response::Deferred(_))));
}

fn alarm(action: pb::alarm_request::AlarmAction, alarm: pb::AlarmType) -> Command {
    Command::Alarm(pb::AlarmRequest { action: action as i32, member_id: 1, alarm: alarm as i32 })
}

#[test]
fn new_store_is_empty_at_revision_one() {
    let store = Store::new();
    assert_eq!((store.revision(), store.compact_revision()), (1, 0));
    assert_eq!(store.view().range(&range("\0", "\0")).unwrap().count, 0);
    assert_eq!(apply_ok(&store, &put("a", "1")), 2);
    assert_eq!(get(&store, "a"), "a=1@2");
}

#[test]
fn version_increments_and_resets_after_delete() {
    let store = Store::new();
    for value in ["1", "1", "2"] {
        apply_ok(&store, &put("a", value));
    }
    let fields = store.view().range(&range("a", "")).unwrap().kvs[0].fields();
    assert_eq!((fields.create_revision, fields.mod_revision, fields.version), (2, 4, 3));
    apply_ok(&store, &delete("a", ""));
    apply_ok(&store, &put("a", "3"));
    let fields = store.view().range(&range("a", "")).unwrap().kvs[0].fields();
    assert_eq!((fields.create_revision, fields.mod_revision, fields.version), (6, 6, 1));
}

#[test]
fn ignore_value_and_ignore_lease_require_an_existing_key() {
    let store = Store::new();
    apply_ok(&store, &grant(5, 60));
    let put_ignoring = |value: &str, ignore_value, ignore_lease| {
        let (key, value) = (bytes("a"), bytes(value));
        Command::Put(pb::PutRequest { key, value, ignore_value, ignore_lease, ..Default::default() })
    };
    assert_eq!(apply_err(&store, &put_ignoring("", true, false)), Error::KeyNotFound);
    assert_eq!(apply_err(&store, &put_ignoring("x", false, true)), Error::KeyNotFound);
    apply_ok(&store, &put_leased("a", "1", 5));
    apply_ok(&store, &put_ignoring("2", false, true));
    assert_eq!(store.lease(5).unwrap().keys, [bytes("a")]);
    apply_ok(&store, &put_ignoring("", true, false));
    assert_eq!(get(&store, "a"), "a=2@4", "the value stays");
    assert_eq!(store.lease(5).unwrap().keys, [bytes("")][..0], "a put without a lease detaches");
}

#[test]
fn an_unknown_lease_is_reported_before_a_missing_key() {
    let store = Store::new();
    let request = pb::PutRequest { key: bytes("a"), lease: 99, ignore_value: true, ..Default::default() };
    assert_eq!(apply_err(&store, &Command::Put(request)), Error::LeaseNotFound);
}

#[test]
fn delete_range_takes_one_revision_unless_empty() {
    let store = Store::new();
    for key in ["a", "b", "c"] {
        apply_ok(&store, &put(key, "1"));
    }
    assert_eq!(apply_ok(&store, &delete("x", "z")), 4);
    assert_eq!(apply_ok(&store, &delete("c", "a")), 4, "an empty range");
    let (applied, effects) = store.apply(&delete("a", "c"));
    assert_eq!(applied.revision, 5);
    let batch = effects.events.unwrap();
    let keys: Vec<_> = batch.changes.iter().map(|change| change.record.key()).collect();
    assert_eq!(keys, [b"a", b"b"]);
    assert_eq!(get_all(&store), "c=1@4");
}

#[test]
fn large_delete_range_takes_one_revision() {
    let store = Store::new();
    for i in 0..1500 {
        apply_ok(&store, &put(&format!("k{i:04}"), "1"));
    }
    apply_ok(&store, &put("z", "1"));
    let pinned = store.view();
    let (applied, effects) = store.apply(&delete("k", "l"));
    assert_eq!(applied.revision, 1503);
    assert_eq!(effects.events.unwrap().change_count(), 1500);
    assert_eq!(get_all(&store), "z=1@1502");
    assert_eq!(pinned.count(b"k", b"l"), 1500);
    store.view().index.check_invariants();
}

#[test]
fn txn_sees_its_own_writes_and_revision() {
    let store = Store::new();
    apply_ok(&store, &put("a", "1"));
    let nested = txn(vec![read("a", 0), op(put("c", "1"))]);
    let command = txn(vec![
        read("a", 0),
        op(delete("zz", "")),
        op(put("b", "1")),
        read("b", 0),
        op(delete("zz", "")),
        op(nested),
    ]);
    assert_eq!(
        format_txn(&run_txn(&store, &command)),
        "range(2): a=1@2, del(2): 0, put(3), range(3): b=1@3, del(3): 0, [0: range(3): a=1@2, put(3)]"
    );
    let command = txn(vec![op(put("a", "2")), read("a", 3), read("a", 2), read("a", 0)]);
    assert_eq!(
        format_txn(&run_txn(&store, &command)),
        "put(4), range(4): a=1@2, range(4): a=1@2, range(4): a=2@4",
        "a revision before the transaction does not show its writes"
    );
    assert_eq!(apply_err(&store, &txn(vec![op(put("a", "3")), read("a", 5)])), Error::FutureRevision);
    assert_eq!(run_txn(&store, &txn(vec![read("a", 0), op(delete("zz", ""))])).responses.len(), 2);
    assert_eq!(store.revision(), 4, "a transaction without changes does not advance the revision");
}

#[test]
fn txn_is_rejected_atomically() {
    let store = Store::new();
    apply_ok(&store, &put("a", "1"));
    let bad = pb::PutRequest { key: bytes("b"), lease: 7, ..Default::default() };
    let nested = txn(vec![op(Command::Put(bad))]);
    assert_eq!(apply_err(&store, &txn(vec![op(put("a", "2")), op(nested.clone())])), Error::LeaseNotFound);
    let Command::Txn(nested) = nested else { unreachable!() };
    let failure = pb::TxnRequest { success: vec![op(put("a", "2"))], failure: nested.success, ..Default::default() };
    apply_ok(&store, &Command::Txn(failure));
    assert_eq!(get_all(&store), "a=2@3", "the branch that is not taken does not matter");
}

#[test]
fn nested_compares_use_the_state_before_the_txn() {
    let store = Store::new();
    let missing = pb::Compare { target: 1, key: bytes("n"), ..Default::default() };
    let nested = pb::TxnRequest { compare: vec![missing], success: vec![read("n", 0)], ..Default::default() };
    let response = run_txn(&store, &txn(vec![op(put("n", "3")), op(Command::Txn(nested))]));
    assert_eq!(format_txn(&response), "put(2), [0: range(2): n=3@2]");
}

#[test]
fn missing_key_compares_as_zero_except_by_value() {
    let store = Store::new();
    apply_ok(&store, &put("a", "1"));
    let holds = |key: &str, range_end: &str, target: i32, result: i32| {
        let compare = pb::Compare { result, target, key: bytes(key), range_end: bytes(range_end), target_union: None };
        let request = pb::TxnRequest { compare: vec![compare], ..Default::default() };
        store.view().txn(&request).unwrap().succeeded
    };
    for target in [0, 1, 2, 4] {
        assert!(holds("missing", "", target, 0) && !holds("missing", "", target, 1));
        assert!(holds("x", "y", target, 0), "a range without keys");
    }
    for result in 0..4 {
        assert!(!holds("missing", "", 3, result));
    }
    assert!(holds("a", "", 3, 1), "a missing operand counts as empty");
    assert!(holds("a", "", 77, 0) && !holds("a", "", 77, 3), "an unknown target is equal to anything");
    assert!(holds("a", "", 2, 99), "an unknown result holds");
}

#[test]
fn limit_applies_before_sorting_without_a_sort_order() {
    let store = Store::new();
    for key in ["x", "y", "z", "x"] {
        apply_ok(&store, &put(key, "1"));
    }
    let by_version = pb::RangeRequest { sort_target: 1, limit: 2, ..range("x", "zz") };
    let response = store.view().range(&by_version).unwrap();
    assert_eq!((format_records(&response.kvs), response.more, response.count), ("y=1@3 z=1@4".into(), true, 3));
    let filtered = pb::RangeRequest { limit: 1, min_mod_revision: 3, ..range("x", "zz") };
    let response = store.view().range(&filtered).unwrap();
    assert_eq!((format_records(&response.kvs), response.more, response.count), ("x=1@5".into(), true, 3));
    let counted = pb::RangeRequest { limit: 1, count_only: true, ..range("x", "zz") };
    let response = store.view().range(&counted).unwrap();
    assert_eq!((response.kvs.len(), response.more, response.count), (0, false, 3));
}

/// etcd 3.7 also omits the lease. This is an accepted difference.
#[test]
fn keys_only_keeps_everything_but_the_value() {
    let store = Store::new();
    apply_ok(&store, &grant(5, 60));
    apply_ok(&store, &put_leased("a", "1", 5));
    let request = pb::RangeRequest { keys_only: true, ..range("a", "") };
    let kvs = store.view().range(&request).unwrap().kvs;
    assert_eq!((format_records(&kvs), kvs[0].lease()), ("a=@2".into(), 5));
}

#[test]
fn old_revisions_stay_readable_until_compacted() {
    let store = Store::new();
    apply_ok(&store, &put("a", "1"));
    apply_ok(&store, &put("a", "2"));
    apply_ok(&store, &delete("a", ""));
    let get_at =
        |revision| store.view().range(&pb::RangeRequest { revision, ..range("a", "") }).map(|r| format_records(&r.kvs));
    assert_eq!(get_at(2), Ok("a=1@2".into()));
    assert_eq!(get_at(3), Ok("a=2@3".into()));
    assert_eq!(get_at(4), Ok(String::new()));
    assert_eq!(get_at(5), Err(Error::FutureRevision));
    apply_ok(&store, &compact(3));
    assert_eq!(get_at(2), Err(Error::Compacted));
    assert_eq!(get_at(3), Ok("a=2@3".into()), "the compacted revision itself can be read");
}

#[test]
fn compacted_revision_only_advances() {
    let store = Store::new();
    apply_ok(&store, &put("a", "1"));
    assert_eq!(apply_err(&store, &compact(3)), Error::FutureRevision);
    // etcd accepts 0 once on a new store. This is an accepted difference.
    assert_eq!(apply_err(&store, &compact(0)), Error::Compacted);
    apply_ok(&store, &compact(2));
    assert_eq!(apply_err(&store, &compact(2)), Error::Compacted);
}

#[test]
fn tombstone_at_compacted_revision_survives_until_next_compaction() {
    let store = Store::new();
    apply_ok(&store, &put("a", "1"));
    apply_ok(&store, &delete("a", ""));
    apply_ok(&store, &put("b", "1"));
    apply_ok(&store, &compact(3));
    let revision = |main| Revision { main, sub: 0 };
    assert_eq!(compact_fully(&store, i64::MAX), [(revision(2), false)]);
    let batches = store.history(2, i64::MAX, 10, usize::MAX).unwrap();
    assert_eq!(batches.iter().map(|batch| batch.revision).collect::<Vec<_>>(), [3, 4]);
    assert_eq!(batches[0].changes[0].kind, ChangeKind::Delete);
    assert_eq!(store.history(1, i64::MAX, 10, usize::MAX), Err(CompactedAt(3)));
    assert_eq!(restore_from_snapshot(&store).history(2, i64::MAX, 10, usize::MAX).unwrap().len(), 2);
    apply_ok(&store, &compact(4));
    assert_eq!(compact_fully(&store, i64::MAX), [(revision(3), true)]);
    assert_eq!(store.sizes().history_bytes, 0);
}

#[test]
fn nothing_newer_than_the_limit_is_dropped() {
    let store = Store::new();
    for value in ["1", "2", "3"] {
        apply_ok(&store, &put("a", value));
    }
    apply_ok(&store, &compact(4));
    assert_eq!(compact_fully(&store, 1), []);
    let unflushed = || store.unflushed().records().map(|(revision, ..)| revision.main).collect::<Vec<_>>();
    assert_eq!(unflushed(), [2, 3, 4]);
    assert_eq!(compact_fully(&store, 3), [(Revision { main: 2, sub: 0 }, false)]);
    assert_eq!(unflushed(), [3, 4], "a flush omits dropped versions");
    assert_eq!(compact_fully(&store, 4), [(Revision { main: 3, sub: 0 }, false)]);
    assert_eq!(get(&store, "a"), "a=3@4");
}

#[test]
fn history_is_read_in_bounded_slices() {
    let store = Store::new();
    for i in 0..3000 {
        apply_ok(&store, &put("a", &i.to_string()));
    }
    let revisions = |after, up_to, max, bytes| {
        let batches = store.history(after, up_to, max, bytes).unwrap();
        (batches.first().map(|batch| batch.revision), batches.len())
    };
    assert_eq!(revisions(1, i64::MAX, usize::MAX, usize::MAX), (Some(2), 3000));
    assert_eq!(revisions(1500, 1510, usize::MAX, usize::MAX), (Some(1501), 10));
    assert_eq!(revisions(2999, i64::MAX, 1, usize::MAX), (Some(3000), 1));
    assert_eq!(revisions(1000, i64::MAX, usize::MAX, 0), (Some(1001), 1), "at least one");
    assert_eq!(revisions(3001, i64::MAX, usize::MAX, usize::MAX), (None, 0));
}

/// Client requests are validated earlier, but a peer, the log or a snapshot can supply any TTL.
#[test]
fn lease_ttl_is_clamped_on_grant_and_restore() {
    let store = Store::new();
    let (_, effects) = store.apply(&grant(5, i64::MAX));
    assert_eq!(effects.lease, Some(LeaseChange::Granted { id: 5, ttl: TTL_SECONDS_MAX }));
    let oversized = LeaseMeta { id: 6, ttl: i64::MAX, remaining_ttl: i64::MAX };
    let meta = Meta { leases: vec![oversized], ..store.meta() };
    let restored = Store::restore(meta, &DataFiles::in_memory(), std::iter::empty()).unwrap();
    assert_eq!((store.leases(), restored.leases()), (vec![(5, TTL_SECONDS_MAX)], vec![(6, TTL_SECONDS_MAX)]));
}

#[test]
fn revoking_a_lease_removes_its_keys_in_order_in_one_revision() {
    let store = Store::new();
    apply_ok(&store, &grant(5, 60));
    assert_eq!(apply_err(&store, &grant(5, 70)), Error::LeaseExists);
    assert_eq!(apply_err(&store, &grant(0, 70)), Error::LeaseNotFound);
    for key in ["l1", "l0", "gone"] {
        apply_ok(&store, &put_leased(key, "1", 5));
    }
    apply_ok(&store, &delete("gone", ""));
    let info = LeaseInfo { id: 5, ttl: 60, remaining_ttl: 0, keys: vec![bytes("l0"), bytes("l1")] };
    assert_eq!(store.lease(5), Some(info));
    assert_eq!((store.lease_ttl(5), store.lease_key_count(5)), (Some(60), 2));
    let (applied, effects) = store.apply(&revoke(5));
    assert_eq!((applied.revision, effects.lease), (6, Some(LeaseChange::Revoked { id: 5 })));
    let batch = effects.events.unwrap();
    let keys: Vec<_> = batch.changes.iter().map(|change| change.record.key()).collect();
    assert_eq!(keys, [b"l0", b"l1"]);
    assert_eq!((store.lease(5), store.leases()), (None, Vec::new()));
    assert_eq!((store.lease_ttl(5), store.lease_key_count(5)), (None, 0));
    assert_eq!(apply_err(&store, &revoke(5)), Error::LeaseNotFound);
    apply_ok(&store, &grant(6, 60));
    assert_eq!(apply_ok(&store, &revoke(6)), 6, "revoking a lease without keys does not advance the revision");
}

#[test]
fn nospace_alarm_rejects_writes_that_add_data() {
    use pb::AlarmType::{Corrupt, None as Any, Nospace};
    use pb::alarm_request::AlarmAction::{Activate, Deactivate, Get};
    let store = Store::new();
    apply_ok(&store, &put("a", "1"));
    apply_ok(&store, &put("b", "1"));
    let raised = vec![pb::AlarmMember { member_id: 1, alarm: Nospace as i32 }];
    let alarms = |command| store.apply(&command).0.response;
    assert_eq!(alarms(alarm(Activate, Any)), Ok(Response::Alarm(Vec::new())));
    assert_eq!(alarms(alarm(Activate, Nospace)), Ok(Response::Alarm(raised.clone())));
    assert_eq!(alarms(alarm(Activate, Nospace)), Ok(Response::Alarm(raised.clone())));
    assert_eq!(alarms(alarm(Get, Corrupt)), Ok(Response::Alarm(Vec::new())));
    assert_eq!(alarms(alarm(Get, Any)), Ok(Response::Alarm(raised.clone())));
    assert_eq!(store.alarms(), raised);
    assert_eq!(apply_err(&store, &put("a", "2")), Error::NoSpace);
    assert_eq!(apply_err(&store, &put_leased("a", "2", 99)), Error::NoSpace);
    assert_eq!(apply_err(&store, &grant(5, 60)), Error::NoSpace);
    let with_put = pb::TxnRequest { failure: vec![op(txn(vec![op(put("a", "2"))]))], ..Default::default() };
    assert_eq!(apply_err(&store, &Command::Txn(with_put)), Error::NoSpace, "a put in any branch counts");
    apply_ok(&store, &txn(vec![op(delete("a", ""))]));
    apply_ok(&store, &delete("b", ""));
    apply_ok(&store, &compact(3));
    assert_eq!(apply_err(&store, &revoke(5)), Error::LeaseNotFound);
    assert_eq!(alarms(alarm(Deactivate, Nospace)), Ok(Response::Alarm(raised)));
    assert_eq!(alarms(alarm(Deactivate, Nospace)), Ok(Response::Alarm(Vec::new())));
    apply_ok(&store, &put("a", "2"));
}

#[test]
fn corrupt_alarm_rejects_writes_but_not_reads() {
    use pb::AlarmType::Corrupt;
    use pb::alarm_request::AlarmAction::{Activate, Deactivate};
    let store = Store::new();
    apply_ok(&store, &grant(5, 60));
    apply_ok(&store, &put("a", "1"));
    apply_ok(&store, &alarm(Activate, Corrupt));
    let commands = [put("a", "2"), delete("a", ""), txn(Vec::new()), compact(2), compact(99), grant(6, 60), revoke(5)];
    for command in commands {
        assert_eq!(apply_err(&store, &command), Error::Corrupt, "{command:?}");
    }
    assert_eq!(get_all(&store), "a=1@2");
    apply_ok(&store, &alarm(Deactivate, Corrupt));
    apply_ok(&store, &put("a", "2"));
}

#[test]
fn published_members_are_stored_and_restored() {
    let store = Store::new();
    let member = pb::Member { id: 8, name: "m8".into(), ..Default::default() };
    apply_ok(&store, &Command::Publish(member.clone()));
    apply_ok(&store, &Command::Publish(pb::Member { id: 2, ..Default::default() }));
    assert_eq!(store.members()[1], member);
    assert_eq!(restore_from_snapshot(&store).members(), store.members());
}

#[test]
fn unvalidated_commands_preserve_invariants() {
    let store = Store::new();
    apply_ok(&store, &put("", "empty key"));
    apply_ok(&store, &delete("", "\0"));
    apply_ok(&store, &put("a", "1"));
    let ignoring_put = pb::PutRequest { key: bytes("a"), ignore_value: true, ..Default::default() };
    apply_ok(
        &store,
        &txn(vec![op(delete("a", "")), op(Command::Put(ignoring_put)), op(put("a", "2")), op(put("a", "3"))]),
    );
    assert_eq!(get_all(&store), "a=3@5");
    let empty = pb::TxnRequest { success: vec![pb::RequestOp { request: None }], ..Default::default() };
    assert_eq!(run_txn(&store, &Command::Txn(empty)).responses, [pb::ResponseOp { response: None }]);
    apply_ok(&store, &Command::Alarm(pb::AlarmRequest { action: 77, member_id: 1, alarm: 1 }));
    store.view().index.check_invariants();
}

/// `etcdutl snapshot restore --bump-revision` writes such a record at the bumped revision and
/// compacts there.
#[test]
fn a_record_without_key_and_value_is_restored() {
    let first = Record::put(kelson_base::proto::Put {
        key: b"a",
        value: b"1",
        create_revision: 2,
        mod_revision: 2,
        version: 1,
        lease: 0,
    });
    let revision = |main| Revision { main, sub: 0 };
    let records = [(revision(2), false, first), (revision(1_000), false, Record::default())];
    let meta = Meta { format: 1, revision: 1_000, compact_revision: 1_000, ..Meta::default() };
    let store = Store::restore(meta, &DataFiles::in_memory(), records.into_iter().map(Ok)).unwrap();
    assert_eq!((store.revision(), store.compact_revision()), (1_000, 1_000));
    assert_eq!(get_all(&store), "a=1@2");
    assert_eq!(apply_ok(&store, &put("b", "1")), 1_001);
    assert_eq!(store.history(1_000, i64::MAX, 10, usize::MAX).unwrap().len(), 1);
}

#[test]
fn restore_ignores_newer_records_and_rejects_invalid_ones() {
    let store = Store::new();
    apply_ok(&store, &grant(5, 60));
    apply_ok(&store, &put_leased("a", "1", 5));
    let meta = store.meta();
    apply_ok(&store, &put("a", "2"));
    let records = store.view().records();
    let source = || records.clone().into_iter().map(Ok);
    let restored = Store::restore(meta.clone(), &DataFiles::in_memory(), source()).unwrap();
    assert_eq!((get_all(&restored), restored.revision()), ("a=1@2".into(), 2));
    assert_eq!(restored.lease(5).unwrap().keys, [bytes("a")]);
    let out_of_order =
        Store::restore(Meta { revision: 9, ..meta.clone() }, &DataFiles::in_memory(), source().chain(source()))
            .unwrap_err();
    assert_eq!(out_of_order.kind(), std::io::ErrorKind::InvalidData, "{out_of_order}");
    // A sub-revision wider than 32 bits must be an error, not a panic.
    let (_, tombstone, record) = records[0].clone();
    let invalid = (Revision { main: 1, sub: 1 << 32 }, tombstone, record);
    let invalid = Store::restore(meta.clone(), &DataFiles::in_memory(), std::iter::once(Ok(invalid))).unwrap_err();
    assert_eq!(invalid.kind(), std::io::ErrorKind::InvalidData, "{invalid}");
    let failed =
        Store::restore(meta, &DataFiles::in_memory(), std::iter::once(Err(std::io::Error::other("disk")))).unwrap_err();
    assert_eq!(failed.to_string(), "disk");
}

#[test]
fn meta_with_unknown_format_or_invalid_revision_is_rejected() {
    let other = Meta { format: 5, ..Store::new().meta() };
    assert!(matches!(Meta::decode(&other.encode()), Err(MetaError::Format(5))));
    assert!(matches!(Meta::decode(b"\xff"), Err(MetaError::Bytes(_))));
    // Restoring `i64::MAX` would make the next write overflow the revision.
    for (revision, compact_revision) in [(i64::MAX, 0), (meta::REVISION_MAX + 1, 0), (-1, 0), (5, 6), (5, -1)] {
        let meta = Meta { format: meta::FORMAT, revision, compact_revision, ..Meta::default() };
        assert!(matches!(Meta::decode(&meta.encode()), Err(MetaError::Revision { .. })), "{meta:?}");
    }
}

/// Replays a trace recorded from etcd 3.7.3: operations, and `HashKV` responses (requested
/// revision, hash, compacted revision, hashed revision). At the compacted revision itself, etcd
/// returns the hash that it computed while compacting.
#[test]
fn hash_kv_matches_etcd() {
    let store = Store::new();
    let mut compacted = None;
    for line in include_str!("etcd_hashes.txt").lines() {
        let words: Vec<&str> = line.split(' ').collect();
        let number = |pos: usize| words[pos].parse::<i64>().unwrap();
        match words[0] {
            "grant" => drop(apply_ok(&store, &grant(number(1), 600))),
            "put" => drop(apply_ok(&store, &put_leased(words[1], words[2], number(3)))),
            "del" => drop(apply_ok(&store, &delete(words[1], words[2].trim_matches('-')))),
            "compact" => {
                compacted = Some(store.hash_before_compaction(&store.begin_scan(), number(1)).unwrap());
                apply_ok(&store, &compact(number(1)));
            }
            "txn" => {
                let ops = vec![op(put(words[1], "t1")), op(delete(words[2], "")), op(put(words[3], "t2"))];
                apply_ok(&store, &txn(ops));
            }
            _ => {
                let recorded = compacted.filter(|compacted| compacted.revision == number(1));
                let HashKv { hash, compact_revision, revision } =
                    recorded.unwrap_or_else(|| store.hash_kv(number(1)).unwrap());
                assert_eq!(format!("hash {} {hash} {compact_revision} {revision}", words[1]), line);
            }
        }
    }
    assert_eq!(store.hash_kv(store.revision() + 1), Err(Error::FutureRevision));
    assert_eq!(store.hash_kv(store.compact_revision() - 1), Err(Error::Compacted));
}

#[test]
fn flush_handles_a_revision_that_spans_list_chunks() {
    let store = Store::new();
    apply_ok(&store, &put("k", "v"));
    for _ in 0..300 {
        // In some iteration, a chunk of the version list ends between these two changes.
        let nested = |request| op(txn(vec![op(request)]));
        apply_ok(&store, &txn(vec![nested(put("k", "t")), nested(delete("k", ""))]));
    }
    apply_ok(&store, &put("k", "v"));
    let before = store.view().records();
    let pinned = store.view();
    flush(&store, &store.unflushed(), &DataFiles::in_memory(), 0).unwrap();
    let view = store.view();
    assert!(view.versions().all(|version| view.locate(version).is_stored()));
    assert_eq!((store.view().records(), pinned.records()), (before.clone(), before));
}

#[test]
fn hot_key_versions_are_compacted_and_freed() {
    let store = Store::new();
    let pinned = store.view();
    for _ in 0..100_000 {
        apply_ok(&store, &put("hot", ""));
    }
    apply_ok(&store, &compact(30_000));
    let middle = store.view();
    assert_eq!(compact_fully(&store, i64::MAX).len(), 29_998);
    apply_ok(&store, &compact(100_001));
    assert_eq!(compact_fully(&store, i64::MAX).len(), 70_001);
    let request = pb::RangeRequest { revision: 60_000, ..range("hot", "") };
    assert_eq!(middle.range(&request).unwrap().kvs[0].mod_revision(), 60_000, "a view is unaffected by compaction");
    assert_eq!((pinned.count(b"hot", b""), store.sizes().history_bytes), (0, 0));
}

#[test]
fn replace_installs_the_entire_state() {
    use pb::AlarmType::Nospace;
    let leader = Store::new();
    let follower = Store::new();
    for command in [grant(1, 60), put_leased("a", "1", 1), grant(2, 60), put_leased("b", "1", 2)] {
        apply_ok(&leader, &command);
        apply_ok(&follower, &command);
    }
    let put_bytes = follower.sizes().put_bytes;
    let pinned = follower.view();
    let member = pb::Member { id: 9, name: "nine".to_owned(), ..pb::Member::default() };
    let activate = alarm(pb::alarm_request::AlarmAction::Activate, Nospace);
    for command in [revoke(1), put("b", "2"), put("c", "1"), compact(5), activate, Command::Publish(member.clone())] {
        apply_ok(&leader, &command);
    }
    drop(follower.replace(restore_from_snapshot(&leader)));

    assert_eq!(follower.meta(), leader.meta());
    assert_eq!(follower.hash_kv(0), leader.hash_kv(0));
    assert_eq!(follower.sizes(), Sizes { put_bytes, ..restore_from_snapshot(&leader).sizes() });
    assert_eq!(follower.alarms(), [pb::AlarmMember { member_id: 1, alarm: Nospace as i32 }]);
    assert_eq!(follower.members(), [member]);
    assert_eq!(
        (follower.lease(1), follower.lease(2).unwrap().keys.len()),
        (None, 0),
        "b was overwritten without a lease"
    );
    assert_eq!(follower.history(3, 10, 10, usize::MAX), Err(CompactedAt(5)));
    let revisions = |store: &Store, after| {
        let batches = store.history(after, 10, 10, usize::MAX).unwrap();
        batches.iter().map(|batch| (batch.revision, batch.changes.len())).collect::<Vec<_>>()
    };
    assert_eq!(revisions(&follower, 4), revisions(&leader, 4), "history is complete from the compacted revision on");
    assert_eq!(
        with_loaded_previous(&follower, follower.history(5, 10, 10, usize::MAX).unwrap()),
        leader.history(5, 10, 10, usize::MAX).unwrap(),
        "previous values match too"
    );
    assert_eq!(pinned.count(b"a", b"c"), 2, "a pinned view is unaffected");

    assert_eq!(follower.apply(&put("d", "1")).0.response, Err(Error::NoSpace), "the alarm is enforced");
    let deactivate = alarm(pb::alarm_request::AlarmAction::Deactivate, Nospace);
    for command in [deactivate, put("d", "1"), compact(7)] {
        apply_ok(&leader, &command);
        apply_ok(&follower, &command);
    }
    compact_fully(&follower, 7);
    assert_eq!(follower.hash_kv(0), leader.hash_kv(0), "the stores agree after further writes and compaction");
    assert!(follower.sizes().put_bytes > put_bytes);
}

#[test]
#[should_panic(expected = "a state at revision 1, compacted at 0, cannot replace one at 2")]
fn replace_with_an_older_state_panics() {
    let store = Store::new();
    apply_ok(&store, &put("a", "1"));
    drop(store.replace(Store::new()));
}
