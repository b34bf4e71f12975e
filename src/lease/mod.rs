//! The leader's clocks of leases: when each lease ends, how long it has left, and who has expired.
//!
//! The state knows which leases exist and what they were granted; only the leader's lessor knows how long they still
//! last, in its memory alone. A new leader gives every lease its whole TTL again, so that a lease may live longer than
//! granted and never shorter. Expiring is a proposal like any other: a lease is gone when its revocation is applied.
//!
//! `rpc::lease` renews and asks; the apply thread reports grants and revocations; `server` runs [`Lessor::run`].

use std::collections::HashMap;
use std::time::Duration;

use parking_lot::Mutex;

use crate::base::blocking::drop_later;
use crate::base::clock::Clock;
use crate::base::mutants::{Mutant, planted};
use crate::config::Config;
use crate::state::{LeaseChange, TTL_SECONDS_MAX};

mod expiry;
mod wheel;

use wheel::{Place, Wheel};

/// How fine the wheel is, and how often it is looked at.
const TICK: Duration = Duration::from_millis(250);
/// After this a revocation whose outcome is unknown is proposed again.
const RETRY: Duration = Duration::from_secs(3);
/// Leases looked at while the lock is held once.
const VISITS_MAX: usize = 1024;

/// This member does not lead, so that it does not know how long leases last.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the lessor does not lead")]
pub struct NotLeading;

/// The clocks of all leases.
pub struct Lessor {
    clock: Clock,
    ttl_seconds_min: i64,
    /// Guards the clocks against renewals on the io threads, changes from the apply thread and the expiry task. A
    /// mutex, because nearly every access writes; each holds it for a few look-ups.
    clocks: Mutex<Clocks>,
}

#[derive(Default)]
struct Clocks {
    leading: bool,
    leases: HashMap<i64, LeaseClock>,
    wheel: Wheel,
    /// Leases whose clocks are still to be started, since this member has begun to lead.
    rest: Option<Rest>,
}

/// Reads leases of the state as (id, TTL in seconds): those from an id on, in order, and so many at most.
pub type Leases = Box<dyn Fn(i64, usize) -> Vec<(i64, i64)> + Send + Sync>;

struct Rest {
    state: Leases,
    /// The first id whose turn has not come.
    next: i64,
    /// From when on they run, or from when they are started, if that is later: none is ever early.
    from: Duration,
}

/// One lease's clock. Invariant: its place in the wheel is at or before the first tick at or after `deadline`, or, for
/// one that was found expired, at its retry.
struct LeaseClock {
    ttl_seconds: u64,
    /// On the lessor's clock; never goes back. Half as long as a `Duration`, and enough for twice [`TTL_SECONDS_MAX`].
    deadline_nanos: u64,
    place: Place,
}

impl LeaseClock {
    fn deadline(&self) -> Duration {
        Duration::from_nanos(self.deadline_nanos)
    }
}

/// The shortest TTL that is granted, in seconds: one and a half elections, rounded up, as in etcd. Shorter ones are
/// lengthened to it, so that a lease outlives a change of leader.
pub fn ttl_seconds_min(config: &Config) -> i64 {
    let heartbeat_ms = config.heartbeat_interval_ms.max(1);
    let election_ticks = config.election_timeout_ms / heartbeat_ms;
    let milliseconds = (3 * election_ticks / 2) * heartbeat_ms;
    i64::try_from(milliseconds.div_ceil(1000)).unwrap_or(i64::MAX)
}

impl Lessor {
    /// A lessor that does not lead yet.
    pub fn new(clock: Clock, ttl_seconds_min: i64) -> Self {
        Self { clock, ttl_seconds_min, clocks: Mutex::default() }
    }

    fn now(&self) -> Duration {
        if planted(Mutant::LeaseByWallClock) {
            return Duration::from_millis(self.clock.unix_millis());
        }
        self.clock.now()
    }

    /// The TTL that a grant of `ttl` seconds really gets.
    pub fn effective_ttl(&self, ttl: i64) -> i64 {
        ttl.max(self.ttl_seconds_min)
    }

    /// Begins to lead: every lease has its whole TTL again, and `grace` (an election) on top. There may be millions, about `count`,
    /// so that [`Lessor::start_some`] has to be called until all clocks run. Who asks for a lease before its turn finds it all the
    /// same.
    pub fn promote(&self, grace: Duration, count: usize, state: Leases) {
        let rest = Some(Rest { state, next: i64::MIN, from: self.now().saturating_add(grace) });
        // With room for all: a table that grows moves everything that is in it.
        let clocks = Clocks { leading: true, leases: HashMap::with_capacity(count), rest, ..Clocks::default() };
        self.set(clocks);
    }

    /// Starts some more clocks; whether there may be others left.
    ///
    /// The state is read while changes are held back. What it has already, and is not told here yet, follows at once and counts; what
    /// was told before, it has: so no lease falls between, and none comes back that was revoked.
    pub fn start_some(&self) -> bool {
        let now = self.now();
        let mut clocks = self.clocks.lock();
        let Some(Rest { state, next, from }) = clocks.rest.take() else { return false };
        let leases = state(next, VISITS_MAX);
        for &(id, ttl) in &leases {
            if !clocks.leases.contains_key(&id) {
                clocks.start(id, seconds(ttl), from.max(now));
            }
        }
        let next = leases.last().filter(|_| leases.len() == VISITS_MAX).and_then(|(last, _)| last.checked_add(1));
        clocks.rest = next.map(|next| Rest { state, next, from });
        clocks.rest.is_some()
    }

    /// Stops the clocks: another member leads, or none.
    pub fn demote(&self) {
        self.set(Clocks::default());
    }

    fn set(&self, clocks: Clocks) {
        let before = std::mem::replace(&mut *self.clocks.lock(), clocks);
        // Freeing millions takes long.
        drop_later(before);
    }

    /// Follows the state; to be called for every applied change, in order, before the change is answered.
    pub fn on_change(&self, change: LeaseChange) {
        let now = self.now();
        let mut clocks = self.clocks.lock();
        match change {
            LeaseChange::Granted { id, ttl } if clocks.leading && planted(Mutant::LeaseExpiresEarly) => {
                clocks.start(id, seconds(ttl), now.saturating_sub(Duration::from_secs(1)));
            }
            LeaseChange::Granted { id, ttl } if clocks.leading => clocks.start(id, seconds(ttl), now),
            LeaseChange::Granted { .. } => {}
            LeaseChange::Revoked { id } => clocks.stop(id),
            // Only a member that follows is given another state, but it may have led until a moment ago, or lead again
            // a moment later, without a word from whoever promotes: no clock of the old state stays, and whoever counts
            // as leading has all those of the new one.
            LeaseChange::Replaced { leases } => clocks.restart(leases, now),
        }
    }

    /// Gives a lease its whole TTL again and returns it, in seconds; `None` when there is no such lease, or it has
    /// expired and only waits for its revocation.
    ///
    /// # Errors
    /// [`NotLeading`].
    pub fn renew(&self, id: i64) -> Result<Option<i64>, NotLeading> {
        let now = self.now();
        let mut clocks = self.clocks.lock();
        if !clocks.leading {
            return Err(NotLeading);
        }
        let Some(lease) = clocks.find(id, now).filter(|lease| lease.deadline() > now) else { return Ok(None) };
        // The wheel is not touched: the lease is filed anew when its old place comes up.
        if !planted(Mutant::RenewForgotten) {
            lease.deadline_nanos = lease.deadline_nanos.max(nanos_after(now, lease.ttl_seconds));
        }
        Ok(Some(lease.ttl_seconds as i64))
    }

    /// How long a lease has left: zero for one that has expired, `None` when there is no such lease.
    ///
    /// # Errors
    /// [`NotLeading`].
    pub fn remaining(&self, id: i64) -> Result<Option<Duration>, NotLeading> {
        let now = self.now();
        let mut clocks = self.clocks.lock();
        if !clocks.leading {
            return Err(NotLeading);
        }
        Ok(clocks.find(id, now).map(|lease| lease.deadline().saturating_sub(now)))
    }

    /// Sorts lease ids by expiry, the first to end first; those without a clock go last. All of them, by id, when this
    /// member does not lead.
    pub fn sort_by_expiry(&self, ids: &mut [i64]) {
        let (mut deadlines, now) = (Vec::with_capacity(ids.len()), self.now());
        // The clocks are Raft's, too: nobody keeps them for as long as a million leases take.
        for ids in ids.chunks(VISITS_MAX) {
            let mut clocks = self.clocks.lock();
            let mut deadline = |id| clocks.find(id, now).map_or(Duration::MAX, |lease| lease.deadline());
            deadlines.extend(ids.iter().map(|id| (deadline(*id), *id)));
        }
        deadlines.sort_unstable();
        ids.iter_mut().zip(deadlines).for_each(|(place, (_, id))| *place = id);
    }

    /// Leases that have expired, not more than are looked at under one lock; `None` when none is left to look at now.
    /// Each comes up again after [`RETRY`] unless its revocation was applied.
    fn expired(&self) -> Option<Vec<i64>> {
        let now = self.now();
        let mut clocks = self.clocks.lock();
        let mut expired = Vec::new();
        for visit in 0..VISITS_MAX {
            let Some(id) = clocks.wheel.pop(tick_before(now)) else {
                return if visit == 0 { None } else { Some(expired) };
            };
            let Clocks { leases, wheel, .. } = &mut *clocks;
            let lease = leases.get_mut(&id).expect("the wheel files only leases that have a clock");
            let next = if lease.deadline() <= now {
                expired.push(id);
                now + RETRY
            } else {
                lease.deadline()
            };
            lease.place = wheel.file(id, tick_after(next));
        }
        Some(expired)
    }
}

impl Clocks {
    /// A lease's clock, which is started if its turn has not come yet.
    fn find(&mut self, id: i64, now: Duration) -> Option<&mut LeaseClock> {
        if let Some(rest) = self.rest.as_ref().filter(|rest| id >= rest.next && !self.leases.contains_key(&id)) {
            let (found, from) = ((rest.state)(id, 1), rest.from.max(now));
            if let Some((_, ttl)) = found.first().filter(|(found, _)| *found == id) {
                self.start(id, seconds(*ttl), from);
            }
        }
        self.leases.get_mut(&id)
    }

    /// Forgets every clock and, when leading, starts these anew.
    fn restart(&mut self, leases: Vec<(i64, i64)>, from: Duration) {
        let none = Self { leading: self.leading, ..Self::default() };
        drop_later(std::mem::replace(self, none));
        if self.leading {
            for (id, ttl) in leases {
                self.start(id, seconds(ttl), from);
            }
        }
    }

    fn start(&mut self, id: i64, ttl_seconds: u64, from: Duration) {
        self.stop(id);
        let deadline_nanos = nanos_after(from, ttl_seconds);
        let place = self.wheel.file(id, tick_after(Duration::from_nanos(deadline_nanos)));
        self.leases.insert(id, LeaseClock { ttl_seconds, deadline_nanos, place });
    }

    fn stop(&mut self, id: i64) {
        let Some(lease) = self.leases.remove(&id) else { return };
        if let Some(moved) = self.wheel.remove(lease.place) {
            self.leases.get_mut(&moved).expect("the wheel files only leases that have a clock").place = lease.place;
        }
    }
}

/// A TTL; the state may hold one that was granted elsewhere, so that it is not trusted to be positive.
fn seconds(ttl: i64) -> u64 {
    let most = if planted(Mutant::TtlUnbounded) { i64::MAX } else { TTL_SECONDS_MAX };
    ttl.clamp(0, most) as u64
}

/// So many seconds after a time.
fn nanos_after(time: Duration, seconds: u64) -> u64 {
    u64::try_from(time.saturating_add(Duration::from_secs(seconds)).as_nanos()).unwrap_or(u64::MAX)
}

/// The first tick at or after a time: what is filed there is never looked at too early.
fn tick_after(time: Duration) -> u64 {
    time.as_nanos().div_ceil(TICK.as_nanos()) as u64
}

/// The last tick at or before a time.
fn tick_before(time: Duration) -> u64 {
    (time.as_nanos() / TICK.as_nanos()) as u64
}

#[cfg(test)]
mod tests;
