//! Tests lease timers by advancing the clock manually.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use kelson_base::proto::etcdserverpb as pb;
use kelson_store::state::{ApplyResult, Command, Response};

use super::*;
use crate::raft;

// The tests advance the clock by hundreds of seconds, so elapsed real time is negligible.

/// A stand-in for the store that maps lease IDs to TTLs.
type State = Arc<Mutex<BTreeMap<i64, i64>>>;

fn lease_reader(state: &State) -> LeaseReader {
    let state = state.clone();
    Box::new(move |id, max| state.lock().range(id..).take(max).map(|(&id, &ttl)| (id, ttl)).collect())
}

/// Promotes `lessor` and starts the timers of all `leases`.
fn promote(lessor: &Lessor, grace: Duration, leases: &[(i64, i64)]) {
    let state = State::new(Mutex::new(leases.iter().copied().collect()));
    lessor.promote(grace, leases.len(), lease_reader(&state));
    while lessor.backfill_timers() {}
}

/// Returns a promoted lessor that tracks `leases`, and its clock.
fn promoted_lessor(leases: &[(i64, i64)]) -> (Lessor, Clock) {
    let clock = Clock::system();
    let lessor = Lessor::new(clock.clone(), 2);
    promote(&lessor, Duration::ZERO, leases);
    (lessor, clock)
}

fn advance(clock: &Clock, time: Duration) {
    clock.skew(time.as_nanos() as i64);
}

fn grant(lessor: &Lessor, id: i64, ttl: i64) {
    lessor.on_change(LeaseChange::Granted { id, ttl });
}

/// Returns the leases that have expired by now, without revoking them.
fn expired(lessor: &Lessor) -> BTreeSet<i64> {
    std::iter::from_fn(|| lessor.poll_expired()).flatten().collect()
}

/// Runs an expiry round in which every proposal succeeds. Returns the revoked IDs.
async fn run_expiry(lessor: &Lessor) -> BTreeSet<i64> {
    let ids = RefCell::new(BTreeSet::new());
    let apply = |command| {
        let Command::LeaseRevoke(pb::LeaseRevokeRequest { id }) = command else { panic!("{command:?}") };
        assert!(ids.borrow_mut().insert(id), "{id} is proposed once");
        lessor.on_change(LeaseChange::Revoked { id });
        std::future::ready(Ok(ApplyResult { revision: 1, response: Ok(Response::LeaseRevoke) }))
    };
    lessor.revoke_expired(apply).await;
    ids.into_inner()
}

#[test]
fn minimum_ttl_is_one_and_a_half_election_timeouts() {
    let ttl_min = |heartbeat_interval_ms, election_timeout_ms| {
        ttl_seconds_min(&Config { heartbeat_interval_ms, election_timeout_ms, ..Config::default() })
    };
    assert_eq!(ttl_min(100, 1000), 2);
    assert_eq!(ttl_min(100, 2000), 3);
    assert_eq!(ttl_min(100, 5000), 8);
    assert_eq!(ttl_min(10, 100), 1);
    let lessor = Lessor::new(Clock::system(), 2);
    assert_eq!([-1, 0, 1, 2, 60].map(|ttl| lessor.effective_ttl(ttl)), [2, 2, 2, 2, 60]);
}

#[test]
fn lease_expires_at_deadline_and_not_before() {
    let (lessor, clock) = promoted_lessor(&[]);
    grant(&lessor, 1, 1000);
    grant(&lessor, 2, 2000);
    advance(&clock, Duration::from_secs(900));
    assert_eq!(expired(&lessor), BTreeSet::new());
    advance(&clock, Duration::from_secs(100) + TICK);
    assert_eq!(expired(&lessor), BTreeSet::from([1]));
    assert_eq!(lessor.remaining(1), Ok(Some(Duration::ZERO)));
    advance(&clock, Duration::from_secs(1000));
    assert_eq!(expired(&lessor), BTreeSet::from([1, 2]), "lease 1 is retried because its revocation was not applied");
}

#[test]
fn renew_resets_ttl() {
    let (lessor, clock) = promoted_lessor(&[(1, 1000), (2, 1000)]);
    for _ in 0..5 {
        advance(&clock, Duration::from_secs(700));
        assert_eq!(lessor.renew(1), Ok(Some(1000)));
    }
    assert_eq!(lessor.renew(2), Ok(None), "expired, though not revoked yet");
    assert_eq!(lessor.renew(3), Ok(None), "never granted");
    assert_eq!(expired(&lessor), BTreeSet::from([2]));
    let remaining = lessor.remaining(1).unwrap().unwrap();
    assert!(remaining > Duration::from_secs(700) && remaining <= Duration::from_secs(1000), "{remaining:?}");
    advance(&clock, Duration::from_secs(1000) + TICK);
    assert!(expired(&lessor).contains(&1));
}

#[test]
fn promotion_grants_full_ttl_plus_grace() {
    let clock = Clock::system();
    let lessor = Lessor::new(clock.clone(), 2);
    grant(&lessor, 9, 1000);
    assert_eq!((lessor.renew(9), lessor.remaining(9)), (Err(NotLeader), Err(NotLeader)));
    promote(&lessor, Duration::from_secs(500), &[(1, 1000)]);
    advance(&clock, Duration::from_secs(1200));
    assert_eq!(expired(&lessor), BTreeSet::new());
    assert_eq!(lessor.renew(1), Ok(Some(1000)));
    lessor.demote();
    advance(&clock, Duration::from_secs(6000));
    assert_eq!(expired(&lessor), BTreeSet::new(), "a follower expires no leases");
    promote(&lessor, Duration::from_secs(500), &[(1, 1000)]);
    advance(&clock, Duration::from_secs(1500) + TICK);
    assert_eq!(expired(&lessor), BTreeSet::from([1]));
}

/// Starting millions of timers at once would stall a new leader.
#[test]
fn backfill_misses_no_lease_and_expires_none_early() {
    let (lessor, clock) = promoted_lessor(&[]);
    let (count, ttl) = (10 * LEASES_PER_LOCK as i64, 1000);
    let state = State::new(Mutex::new((1..=count).map(|id| (id, ttl)).collect()));
    lessor.promote(Duration::ZERO, 0, lease_reader(&state));
    assert!(lessor.backfill_timers());
    advance(&clock, Duration::from_secs(600));
    assert_eq!(
        (lessor.renew(count), lessor.renew(count + 1)),
        (Ok(Some(ttl)), Ok(None)),
        "IDs that the backfill has not reached"
    );
    assert!(lessor.remaining(count - 1).unwrap().unwrap() > Duration::from_secs(900));
    // The store changes before the lessor is notified, so a backfill batch can run in between.
    let revoke = |id| {
        state.lock().remove(&id);
        assert!(lessor.backfill_timers());
        lessor.on_change(LeaseChange::Revoked { id });
        assert_eq!(lessor.renew(id), Ok(None));
    };
    revoke(1);
    revoke(count - 2);
    state.lock().insert(count + 1, 5000);
    assert!(lessor.backfill_timers());
    grant(&lessor, count + 1, 5000);
    assert_eq!((1..).take_while(|_| lessor.backfill_timers()).count(), 6, "a thousand at a time");
    advance(&clock, Duration::from_secs(500));
    let first: BTreeSet<i64> = (2..=LEASES_PER_LOCK as i64).collect();
    assert_eq!(expired(&lessor), first, "the other timers started later, with their full TTL");
    advance(&clock, Duration::from_secs(600));
    let all: BTreeSet<i64> = state.lock().keys().copied().filter(|id| *id <= count).collect();
    assert_eq!(expired(&lessor), all);
    assert_eq!(lessor.renew(count + 1), Ok(Some(5000)));
}

#[test]
fn renew_preserves_grace_period() {
    let (lessor, clock) = promoted_lessor(&[]);
    promote(&lessor, Duration::from_secs(500), &[(1, 1000)]);
    assert_eq!(lessor.renew(1), Ok(Some(1000)));
    advance(&clock, Duration::from_secs(1200));
    assert_eq!(expired(&lessor), BTreeSet::new());
}

#[test]
fn leases_are_sorted_by_expiry() {
    let (lessor, clock) = promoted_lessor(&[(1, 3000), (2, 2000), (3, 1000), (4, 2000)]);
    advance(&clock, Duration::from_secs(500));
    lessor.renew(3).unwrap();
    let mut ids = [1, 2, 3, 4, 5];
    lessor.sort_by_expiry(&mut ids);
    assert_eq!(ids, [3, 2, 4, 1, 5]);
    lessor.demote();
    lessor.sort_by_expiry(&mut ids);
    assert_eq!(ids, [1, 2, 3, 4, 5]);
}

#[test]
fn out_of_range_ttls_are_clamped() {
    let (lessor, clock) = promoted_lessor(&[(1, i64::MAX), (2, 9_000_000_000)]);
    grant(&lessor, 3, -5);
    advance(&clock, Duration::from_secs(3600));
    assert_eq!(expired(&lessor), BTreeSet::from([3]));
    assert_eq!(lessor.renew(1), Ok(Some(9_000_000_000)));
    assert_eq!(lessor.renew(2), Ok(Some(9_000_000_000)));
}

/// An overflowed tick would lie in the past, and the leader would reschedule the lease in an
/// endless loop.
#[test]
fn huge_ttl_does_not_overflow_the_wheel() {
    let (lessor, clock) = promoted_lessor(&[]);
    advance(&clock, Duration::from_secs(3600));
    grant(&lessor, 1, i64::MAX);
    assert_eq!(lessor.poll_expired(), None);
}

#[tokio::test]
async fn mass_expiry_completes_in_one_round() {
    let leases: Vec<(i64, i64)> = (1..=100_000).map(|id| (id, 5)).collect();
    let (lessor, clock) = promoted_lessor(&leases);
    for id in 1..=10 {
        grant(&lessor, id, 3600);
    }
    advance(&clock, Duration::from_secs(5) + TICK);
    assert_eq!(run_expiry(&lessor).await, (11..=100_000).collect());
    assert_eq!(run_expiry(&lessor).await, BTreeSet::new());
    advance(&clock, Duration::from_secs(3600));
    assert_eq!(run_expiry(&lessor).await, (1..=10).collect());
}

#[tokio::test]
async fn revocation_with_unknown_outcome_is_retried() {
    let (lessor, clock) = promoted_lessor(&[(1, 5)]);
    advance(&clock, Duration::from_secs(5) + TICK);
    let attempts = Cell::new(0);
    let fail = |_| {
        attempts.set(attempts.get() + 1);
        std::future::ready(Err(raft::Error::Timeout))
    };
    lessor.revoke_expired(fail).await;
    lessor.revoke_expired(fail).await;
    assert_eq!(attempts.get(), 1, "no retry before the retry interval");
    assert_eq!(lessor.renew(1), Ok(None), "the lease may already be revoked");
    advance(&clock, REVOKE_RETRY_INTERVAL + TICK);
    assert_eq!(run_expiry(&lessor).await, BTreeSet::from([1]));
}

proptest::proptest! {
    /// Under any sequence of grants, renewals, revocations and clock advances, every lease expires,
    /// and none expires early.
    #[test]
    fn every_lease_expires_and_none_early(
        steps in proptest::collection::vec((0..5_u8, 1..8_i64, 1..20_i64), 1..200),
    ) {
        let (lessor, clock) = promoted_lessor(&[]);
        let mut deadlines = std::collections::BTreeMap::new();
        for (kind, id, amount) in steps {
            let seconds = Duration::from_secs(amount as u64);
            match kind {
                0 => {
                    deadlines.insert(id, (seconds, clock.now() + seconds));
                    grant(&lessor, id, amount);
                }
                1 => {
                    lessor.on_change(LeaseChange::Revoked { id });
                    deadlines.remove(&id);
                }
                2 => {
                    let now = clock.now();
                    if lessor.renew(id).unwrap().is_some() {
                        let (ttl, deadline) = deadlines.get_mut(&id).unwrap();
                        *deadline = now + *ttl;
                    }
                }
                3 => advance(&clock, seconds / 4),
                _ => {
                    for id in expired(&lessor) {
                        proptest::prop_assert!(deadlines[&id].1 <= clock.now(), "{} early", id);
                        lessor.on_change(LeaseChange::Revoked { id });
                        deadlines.remove(&id);
                    }
                }
            }
        }
        advance(&clock, Duration::from_secs(600));
        proptest::prop_assert_eq!(expired(&lessor), deadlines.keys().copied().collect());
    }
}

#[test]
fn snapshot_install_replaces_all_timers() {
    let replaced = || LeaseChange::Replaced { leases: vec![(2, 1000), (3, 3000)] };
    let (lessor, clock) = promoted_lessor(&[(1, 1000), (2, 1000)]);
    advance(&clock, Duration::from_secs(900));
    lessor.on_change(replaced());
    advance(&clock, Duration::from_secs(900));
    assert_eq!(lessor.remaining(1), Ok(None), "lease 1 is not in the snapshot");
    assert_eq!(expired(&lessor), BTreeSet::new(), "a leader resets the leases to their full TTL");
    advance(&clock, Duration::from_secs(100) + TICK);
    assert_eq!(expired(&lessor), BTreeSet::from([2]));

    lessor.demote();
    lessor.on_change(replaced());
    assert_eq!(lessor.remaining(3), Err(NotLeader));
    advance(&clock, Duration::from_secs(9000));
    assert_eq!(expired(&lessor), BTreeSet::new(), "a follower has no timers");
}
