//! Tests of request validation.

use super::*;
use crate::api::grpc::Limits;

const LIMITS: Limits = Limits { request_bytes_max: 1_572_864, txn_ops_max: 4, quota_bytes: None };

fn op(request: Request) -> pb::RequestOp {
    pb::RequestOp { request: Some(request) }
}

fn get(key: &'static str) -> pb::RequestOp {
    op(Request::RequestRange(pb::RangeRequest { key: key.into(), ..Default::default() }))
}

fn nest(txn: pb::TxnRequest) -> pb::RequestOp {
    op(Request::RequestTxn(txn))
}

fn txn_of(success: Vec<pb::RequestOp>) -> pb::TxnRequest {
    pb::TxnRequest { success, ..Default::default() }
}

#[test]
fn range_requires_a_key_and_valid_sort_options() {
    let range = |key: &'static str, sort_order, sort_target| {
        super::range(&pb::RangeRequest {
            key: key.into(),
            range_end: "z".into(),
            sort_order,
            sort_target,
            ..Default::default()
        })
    };
    assert_eq!(range("\0", 0, 0), Ok(()));
    assert_eq!(range("a", 2, 4), Ok(()));
    assert_eq!(range("", 0, 0), Err(Error::EmptyKey));
    assert_eq!(range("", 9, 9), Err(Error::EmptyKey), "the key is checked first");
    for (order, target) in [(3, 0), (-1, 0), (0, 5), (1, -1)] {
        assert_eq!(range("a", order, target), Err(Error::InvalidSortOption), "{order} {target}");
    }
}

#[test]
fn range_stream_rejects_custom_sorts_and_filters() {
    let base = pb::RangeRequest { key: "a".into(), ..Default::default() };
    assert_eq!(range_stream(&base), Ok(()));
    for (order, target, expected) in [
        (2, 0, Ok(())),
        (1, 0, Ok(())),
        (0, 3, Ok(())),
        (1, 3, Err(Error::StreamSort)),
        (2, 4, Err(Error::StreamSort)),
        (7, 0, Err(Error::InvalidSortOption)),
    ] {
        let base = pb::RangeRequest { sort_order: order, sort_target: target, ..base.clone() };
        assert_eq!(range_stream(&base), expected, "{order} {target}");
    }
    for filtered in [
        pb::RangeRequest { min_mod_revision: 1, ..base.clone() },
        pb::RangeRequest { max_mod_revision: -1, ..base.clone() },
        pb::RangeRequest { min_create_revision: 1, ..base.clone() },
        pb::RangeRequest { max_create_revision: 1, ..base.clone() },
    ] {
        assert_eq!(range_stream(&filtered), Err(Error::StreamFilter), "{filtered:?}");
    }
}

#[test]
fn put_requires_a_key_and_consistent_ignore_flags() {
    let base = pb::PutRequest { key: "k".into(), ..Default::default() };
    let table = [
        (pb::PutRequest::default(), Err(Error::EmptyKey)),
        (pb::PutRequest { ignore_value: true, ignore_lease: true, ..base.clone() }, Ok(())),
        (
            pb::PutRequest { ignore_value: true, value: "v".into(), lease: 1, ignore_lease: true, ..base.clone() },
            Err(Error::ValueProvided),
        ),
        (pb::PutRequest { ignore_lease: true, lease: -1, ..base.clone() }, Err(Error::LeaseProvided)),
        (pb::PutRequest { value: "v".into(), lease: 1, ..base }, Ok(())),
    ];
    for (request, expected) in table {
        assert_eq!(put(&request), expected, "{request:?}");
    }
    assert_eq!(delete_range(&pb::DeleteRangeRequest::default()), Err(Error::EmptyKey));
}

#[test]
fn nested_txns_share_the_operation_limit() {
    let gets = |count: usize| vec![get("k"); count];
    let compare = pb::Compare { key: "k".into(), ..Default::default() };
    let table = [
        (pb::TxnRequest::default(), Ok(())),
        (txn_of(gets(4)), Ok(())),
        (pb::TxnRequest { success: gets(4), failure: gets(4), compare: vec![compare.clone(); 4] }, Ok(())),
        (txn_of(gets(5)), Err(Error::TooManyOperations)),
        (pb::TxnRequest { failure: gets(5), ..Default::default() }, Err(Error::TooManyOperations)),
        (pb::TxnRequest { compare: vec![compare; 5], ..Default::default() }, Err(Error::TooManyOperations)),
        (txn_of(vec![nest(txn_of(gets(3)))]), Ok(())),
        (txn_of(vec![nest(txn_of(gets(3))), nest(txn_of(gets(2)))]), Err(Error::TooManyOperations)),
        (txn_of(vec![nest(txn_of(gets(2))), nest(txn_of(gets(2)))]), Ok(())),
        (txn_of(vec![nest(txn_of(vec![nest(txn_of(vec![nest(txn_of(gets(1)))]))]))]), Ok(())),
        (txn_of(vec![nest(txn_of(vec![nest(txn_of(vec![nest(txn_of(gets(2)))]))]))]), Err(Error::TooManyOperations)),
    ];
    for (request, expected) in table {
        assert_eq!(txn(&request, &LIMITS), expected, "{request:?}");
    }
}

#[test]
fn txn_operations_are_validated_individually() {
    let put = |key: &'static str| op(Request::RequestPut(pb::PutRequest { key: key.into(), ..Default::default() }));
    let bad_sort = pb::RangeRequest { key: "k".into(), sort_order: 9, ..Default::default() };
    let table = [
        (pb::TxnRequest { compare: vec![pb::Compare::default()], ..Default::default() }, Err(Error::EmptyKey)),
        (txn_of(vec![get("")]), Err(Error::EmptyKey)),
        (txn_of(vec![op(Request::RequestRange(bad_sort))]), Err(Error::InvalidSortOption)),
        (txn_of(vec![pb::RequestOp { request: None }]), Err(Error::EmptyOperation)),
        (txn_of(vec![nest(txn_of(vec![put("")]))]), Err(Error::EmptyKey)),
        (pb::TxnRequest { failure: vec![put("a"), put("a")], ..Default::default() }, Err(Error::DuplicateKey)),
        (pb::TxnRequest { success: vec![put("a")], failure: vec![put("a")], ..Default::default() }, Ok(())),
        // All operations are validated before the check for duplicate keys.
        (txn_of(vec![put("a"), put("a"), get("")]), Err(Error::EmptyKey)),
    ];
    for (request, expected) in table {
        assert_eq!(txn(&request, &LIMITS), expected, "{request:?}");
    }
}

#[test]
fn request_size_includes_the_raft_envelope() {
    let put_of_size = |len: usize| pb::PutRequest { key: "k".into(), value: vec![0; len].into(), ..Default::default() };
    // The key takes 3 bytes, the value's tag and length 4, and the envelope 14 plus a 3-byte
    // length.
    let largest_valid = LIMITS.request_bytes_max - 3 - 4 - 17;
    assert_eq!(size(&put_of_size(largest_valid), &LIMITS), Ok(()));
    assert_eq!(size(&put_of_size(largest_valid + 1), &LIMITS), Err(Error::TooLarge));
}

#[test]
fn lease_ttl_is_bounded() {
    assert_eq!(lease_ttl(-1), Ok(()));
    assert_eq!(lease_ttl(9_000_000_000), Ok(()));
    assert_eq!(lease_ttl(9_000_000_001), Err(Error::LeaseTtlTooLarge));
}

#[test]
fn peer_urls_have_a_scheme_a_host_and_a_port() {
    let urls = |urls: &[&str]| peer_urls(&urls.iter().map(ToString::to_string).collect::<Vec<_>>());
    assert_eq!(urls(&["http://b:2380", "http://a:2380"]), Ok(vec!["http://a:2380".into(), "http://b:2380".into()]));
    for bad in [&[][..], &["garbage"], &["http://a"], &["http://a:1/path"], &["ftp://a:1"], &["http://a:1", ""]] {
        assert_eq!(urls(bad), Err(Error::MemberUrls), "{bad:?}");
    }
}
