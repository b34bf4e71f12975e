//! Tests of the timers and the latency estimate.

use std::collections::BTreeSet;
use std::time::Duration;

use kelson_base::proto::peer::ReportResponse;

use super::ROUND;
use crate::autopilot::tracker::{FsyncLatency, Sample, Tracker};
use crate::autopilot::view::Health;

fn report(applied_index: u64, fsync_ms: u64) -> Sample {
    Sample::Report(ReportResponse { applied_index, fsync_micros: Some(fsync_ms * 1000), ..ReportResponse::default() })
}

fn up() -> Sample {
    report(10, 1)
}

/// Repeats the samples of three voters, and returns the health of the last voter.
fn run(tracker: &mut Tracker, rounds: u32, samples: [Sample; 3]) -> Health {
    let mut health = Health::default();
    for _ in 0..rounds {
        health = tracker.record(ROUND, &BTreeSet::from([0, 1, 2]), (0..).zip(samples.clone()).collect())[&2].clone();
    }
    health
}

#[test]
fn grace_period_restarts_after_any_response_or_a_loss_of_quorum() {
    for [second, third] in
        [[up(), up()], [up(), Sample::Busy], [up(), Sample::Outdated], [Sample::Unreachable, Sample::Unreachable]]
    {
        let mut tracker = Tracker::new(0, ROUND);
        assert_eq!(run(&mut tracker, 10, [up(), up(), Sample::Unreachable]).down_for, ROUND * 9);
        assert_eq!(run(&mut tracker, 1, [up(), second, third]).down_for, Duration::ZERO);
    }
}

#[test]
fn member_is_ready_once_it_is_stable_caught_up_and_upgraded() {
    let mut tracker = Tracker::new(0, ROUND);
    assert!(!run(&mut tracker, 5, [up(), up(), up()]).is_ready);
    assert!(run(&mut tracker, 1, [up(), up(), up()]).is_ready);
    assert!(!run(&mut tracker, 1, [up(), up(), report(9, 1)]).is_ready);
    let old = run(&mut tracker, 1, [up(), up(), Sample::Outdated]);
    assert!(old.is_reachable && old.needs_upgrade && !old.is_ready);
}

#[test]
fn flapping_member_must_stay_up_longer() {
    let mut tracker = Tracker::new(0, ROUND);
    for outages in 0..10 {
        assert_eq!(run(&mut tracker, 10, [up(), up(), up()]).is_ready, outages < 4);
        run(&mut tracker, 1, [up(), up(), Sample::Unreachable]);
    }
    assert!(run(&mut tracker, 11, [up(), up(), up()]).is_ready);
}

#[test]
fn disk_is_faster_only_if_the_local_one_is_slow_and_much_slower() {
    for (local_ms, other_ms, rounds) in [(100, 1, 10), (500, 200, 0), (10, 1, 0)] {
        let health = run(&mut Tracker::new(0, ROUND), 11, [report(0, local_ms), up(), report(0, other_ms)]);
        assert_eq!(health.faster_for, ROUND * rounds);
    }
}

#[test]
fn latency_ignores_one_stall_and_expires() {
    let mut latency = FsyncLatency::default();
    let estimates = [(1, 0.001), (2, 0.002), (3, 5.0), (4, 5.001), (5, 5.002)].map(|(n, sum)| latency.record(n, sum));
    assert_eq!(estimates, [None, None, None, None, Some(1000)]);
    assert_eq!((0..1000).position(|_| latency.record(5, 5.002).is_none()), Some(300));
}

#[test]
fn voter_is_stuck_only_while_it_is_behind_and_applies_nothing() {
    let mut tracker = Tracker::new(1, Duration::from_secs(1));
    let at = |applied_index| Sample::Report(ReportResponse { applied_index, ..ReportResponse::default() });
    let stuck_seconds = [3, 3, 3, 4, 9, 9].map(|applied| {
        let samples = [(1, at(9)), (2, at(applied))].into();
        tracker.record(Duration::from_secs(1), &[1, 2].into(), samples)[&2].stuck_for.as_secs()
    });
    assert_eq!(stuck_seconds, [0, 1, 2, 0, 0, 0]);
}
