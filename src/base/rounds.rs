//! Batches requests into rounds that each take one network round trip, and overlaps the rounds on
//! slow links. Used for ReadIndex, leadership checks and forwarded lease renewals.
//!
//! A round takes ownership of its batch before it starts, so no request can join a round in flight.
//!
//! # Pacing
//!
//! A round costs far more CPU than a request. On a fast link, one round is in flight and the
//! requests that arrive meanwhile share the next. On a slow link, that would double their latency.
//! The window, the number of rounds that start without delay, therefore grows with the round-trip
//! time. This uses the recent minimum, because the average also rises when the CPU is saturated.
//!
//! A burst can fill the window at once, and later requests would wait a whole round trip. Further
//! rounds therefore start on a timer. A timer alone is too coarse for a link of a few milliseconds.

use std::time::Duration;

use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use tokio::sync::{mpsc, oneshot};

use super::clock::Clock;

/// Maximum number of queued requests.
const QUEUED_MAX: usize = 1 << 16;
/// Maximum number of requests per round.
const BATCH_MAX: usize = 4096;
/// Maximum number of rounds in flight.
const IN_FLIGHT_MAX: usize = 64;
/// Maximum size of the window.
const WINDOW_MAX: u32 = 16;
/// Round-trip time per round in the window. This limits the rate of rounds on slow links.
const ROUND_TRIP_PER_SLOT: Duration = Duration::from_micros(200);
/// Minimum interval between rounds beyond the window: the resolution of tokio's timers.
const INTERVAL_MIN: Duration = Duration::from_millis(1);
/// Age at which the minimum round-trip time expires, because the link or the leader may change.
const SAMPLE_AGE_MAX: Duration = Duration::from_secs(5);
/// A round starts after this many consecutive yields without a new request.
const IDLE_YIELDS: usize = 2;

/// A request and the channel for its response.
pub type Waiter<Q, A> = (Q, oneshot::Sender<A>);
/// The sending half of a [`queue`].
pub type Sender<Q, A> = mpsc::Sender<Waiter<Q, A>>;
/// The receiving half of a [`queue`].
pub type Receiver<Q, A> = mpsc::Receiver<Waiter<Q, A>>;
/// The outcome of a round. A failed round returns the requests to retry, if any.
pub type Outcome<Q, A> = Result<(), Vec<Waiter<Q, A>>>;

/// Creates a bounded queue for [`run`].
pub fn queue<Q, A>() -> (Sender<Q, A>, Receiver<Q, A>) {
    mpsc::channel(QUEUED_MAX)
}

/// Calls `round` with non-empty batches until `queue` closes. Skips cancelled requests.
///
/// Before each round, yields to the scheduler up to `yields_max` times while requests keep
/// arriving.
pub async fn run<Q, A, F: Future<Output = Outcome<Q, A>>>(
    clock: &Clock,
    mut queue: Receiver<Q, A>,
    yields_max: usize,
    mut round: impl FnMut(Vec<Waiter<Q, A>>) -> F,
) {
    let (mut pacer, mut in_flight) = (Pacer::default(), FuturesUnordered::new());
    let mut waiters: Vec<Waiter<Q, A>> = Vec::new();
    loop {
        let next_start = pacer.next_start(in_flight.len());
        // Cancel safe, because received requests stay in `waiters`.
        let due = async {
            if waiters.is_empty() {
                waiters.push(queue.recv().await?);
            }
            let delay = next_start?.saturating_sub(clock.now());
            if !delay.is_zero() {
                tokio::time::sleep(delay).await;
            }
            collect(&mut queue, &mut waiters, yields_max).await;
            Some(())
        };
        tokio::select! {
            biased;
            Some((started_at, outcome)) = in_flight.next() => match outcome {
                Ok(()) => pacer.record_success(started_at, clock.now()),
                Err(retries) => {
                    pacer.is_failing = true;
                    waiters.extend(retries);
                }
            },
            due = due, if next_start.is_some() => {
                let Some(()) = due else { return };
                waiters.retain(|(_, response)| !response.is_closed());
                if !waiters.is_empty() {
                    let started_at = clock.now();
                    pacer.last_start = started_at;
                    let outcome = round(waiters.drain(..waiters.len().min(BATCH_MAX)).collect());
                    in_flight.push(outcome.map(move |outcome| (started_at, outcome)));
                }
            }
        }
    }
}

/// Takes the queued requests, and more for as long as they keep arriving, up to `yields_max`
/// yields.
async fn collect<T>(queue: &mut mpsc::Receiver<T>, waiters: &mut Vec<T>, yields_max: usize) {
    let mut take_queued = || {
        let before = waiters.len();
        waiters.extend(std::iter::from_fn(|| queue.try_recv().ok()).take(BATCH_MAX.saturating_sub(before)));
        waiters.len() - before
    };
    take_queued();
    let mut idle_yields = 0;
    for _ in 0..yields_max {
        tokio::task::yield_now().await;
        idle_yields = if take_queued() == 0 { idle_yields + 1 } else { 0 };
        if idle_yields == IDLE_YIELDS {
            return;
        }
    }
}

/// Decides when the next round starts. All times are clock times.
#[derive(Default)]
struct Pacer {
    /// Duration of the fastest recent round. The link counts as slow until a round succeeds.
    round_trip: Option<Duration>,
    sampled_at: Duration,
    last_start: Duration,
    /// True if the last round failed. Rounds do not overlap then, so that all retries share one.
    is_failing: bool,
}

impl Pacer {
    /// Returns the earliest start of the next round, or `None` if another must finish first.
    fn next_start(&self, in_flight: usize) -> Option<Duration> {
        let round_trip = self.round_trip.unwrap_or(ROUND_TRIP_PER_SLOT * WINDOW_MAX);
        let slots = round_trip.as_micros() / ROUND_TRIP_PER_SLOT.as_micros();
        let window = if self.is_failing { 1 } else { slots.clamp(1, WINDOW_MAX.into()) as usize };
        if in_flight < window {
            return Some(Duration::ZERO);
        }
        let interval = (round_trip / WINDOW_MAX).max(INTERVAL_MIN);
        (window > 1 && in_flight < IN_FLIGHT_MAX).then(|| self.last_start + interval)
    }

    fn record_success(&mut self, started_at: Duration, now: Duration) {
        let took = now.saturating_sub(started_at);
        if self.round_trip.is_none_or(|fastest| took <= fastest) || now >= self.sampled_at + SAMPLE_AGE_MAX {
            (self.round_trip, self.sampled_at) = (Some(took), now);
        }
        self.is_failing = false;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    /// A round in flight: its batch, and the channel that finishes it.
    type Round = (Vec<Waiter<usize, ()>>, oneshot::Sender<Outcome<usize, ()>>);

    /// Returns a function that queues a request, and the rounds, which the test must finish.
    fn start() -> (impl Fn(usize) -> oneshot::Receiver<()>, mpsc::Receiver<Round>) {
        let ((requests, receiver), (started, rounds)) = (queue(), mpsc::channel(IN_FLIGHT_MAX));
        let round = move |batch| {
            let (finish, outcome) = oneshot::channel();
            started.try_send((batch, finish)).unwrap();
            async { outcome.await.unwrap_or(Ok(())) }
        };
        tokio::spawn(async { run(&Clock::system(), receiver, 0, round).await });
        let request = move |number| {
            let (sender, response) = oneshot::channel();
            requests.try_send((number, sender)).unwrap();
            response
        };
        (request, rounds)
    }

    async fn expect_round(rounds: &mut mpsc::Receiver<Round>, expected: &[usize]) -> Round {
        let round = tokio::time::timeout(Duration::from_secs(60), rounds.recv()).await.unwrap().unwrap();
        assert_eq!(round.0.iter().map(|(number, _)| *number).collect::<Vec<_>>(), expected);
        round
    }

    #[tokio::test]
    async fn rounds_overlap_up_to_the_limit() {
        let (request, mut rounds) = start();
        let mut in_flight = Vec::new();
        for number in 0..IN_FLIGHT_MAX {
            in_flight.push((request(number), expect_round(&mut rounds, &[number]).await));
        }
        let _first = request(100);
        tokio::time::sleep(INTERVAL_MIN * 5).await;
        drop(request(101));
        let _last = request(102);
        in_flight.remove(0);
        expect_round(&mut rounds, &[100, 102]).await;
    }

    #[tokio::test]
    async fn failed_rounds_share_one_retry() {
        let (request, mut rounds) = start();
        let (_first, first_round) = (request(1), expect_round(&mut rounds, &[1]).await);
        let (_second, second_round) = (request(2), expect_round(&mut rounds, &[2]).await);
        for (batch, finish) in [first_round, second_round] {
            finish.send(Err(batch)).unwrap();
            tokio::task::yield_now().await;
        }
        expect_round(&mut rounds, &[1, 2]).await;
    }

    #[test]
    fn window_follows_fastest_recent_round() {
        let mut pacer = Pacer { is_failing: true, ..Pacer::default() };
        let at_once = Some(Duration::ZERO);
        pacer.record_success(Duration::ZERO, MS * 2);
        assert_eq!((pacer.next_start(9), pacer.next_start(10)), (at_once, Some(MS)));
        pacer.record_success(MS * 2, MS * 2 + MS / 10);
        pacer.record_success(MS * 3, MS * 35);
        assert_eq!((pacer.next_start(0), pacer.next_start(1)), (at_once, None), "a busy peer on a fast link");
        pacer.record_success(SAMPLE_AGE_MAX, SAMPLE_AGE_MAX + MS * 32);
        assert_eq!((pacer.next_start(15), pacer.next_start(16)), (at_once, Some(MS * 2)));
    }

    #[tokio::test]
    async fn steady_arrivals_share_round_with_bounded_delay() {
        let ((sender, mut queue), mut waiters) = (mpsc::channel(QUEUED_MAX), Vec::new());
        let producer = async {
            for number in 0..160 {
                sender.try_send(number).unwrap();
                tokio::task::yield_now().await;
            }
        };
        tokio::join!(producer, collect(&mut queue, &mut waiters, 16));
        assert!((15..=17).contains(&waiters.len()), "{}", waiters.len());
    }
}
