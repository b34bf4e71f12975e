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

use wheel::{Position, Wheel};

/// How fine the wheel is, and how often it is looked at.
const TICK: Duration = Duration::from_millis(250);
/// After this a revocation whose outcome is unknown is proposed again.
const REVOKE_RETRY_INTERVAL: Duration = Duration::from_secs(3);
/// Leases looked at while the lock is held once.
const LEASES_PER_LOCK: usize = 1024;

/// This member does not lead, so that it does not know how long leases last.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("this member is not the leader and does not track lease deadlines")]
pub struct NotLeader;

/// The clocks of all leases.
pub struct Lessor {
    clock: Clock,
    ttl_seconds_min: i64,
    /// Guards the clocks against renewals on the io threads, changes from the apply thread and the expiry task. A
    /// mutex, because nearly every access writes; each holds it for a few look-ups.
    timers: Mutex<Timers>,
}

#[derive(Default)]
struct Timers {
    is_leader: bool,
    leases: HashMap<i64, LeaseTimer>,
    wheel: Wheel,
    /// Leases whose clocks are still to be started, since this member has begun to lead.
    backfill: Option<Backfill>,
}

/// Reads leases of the state as (id, TTL in seconds): those from an id on, in order, and so many at most.
pub type LeaseReader = Box<dyn Fn(i64, usize) -> Vec<(i64, i64)> + Send + Sync>;

struct Backfill {
    read_leases: LeaseReader,
    /// The first id whose turn has not come.
    next_id: i64,
    /// From when on they run, or from when they are started, if that is later: none is ever early.
    start_time: Duration,
}

/// One lease's clock. Invariant: its place in the wheel is at or before the first tick at or after `deadline`, or, for
/// one that was found expired, at its retry.
struct LeaseTimer {
    ttl_seconds: u64,
    /// On the lessor's clock; never goes back. Half as long as a `Duration`, and enough for twice [`TTL_SECONDS_MAX`].
    deadline_nanos: u64,
    position: Position,
}

impl LeaseTimer {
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
        Self { clock, ttl_seconds_min, timers: Mutex::default() }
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
    pub fn promote(&self, grace: Duration, count: usize, read_leases: LeaseReader) {
        let backfill = Some(Backfill { read_leases, next_id: i64::MIN, start_time: self.now().saturating_add(grace) });
        // With room for all: a table that grows moves everything that is in it.
        let timers = Timers { is_leader: true, leases: HashMap::with_capacity(count), backfill, ..Timers::default() };
        self.replace_timers(timers);
    }

    /// Starts some more clocks; whether there may be others left.
    ///
    /// The state is read while changes are held back. What it has already, and is not told here yet, follows at once and counts; what
    /// was told before, it has: so no lease falls between, and none comes back that was revoked.
    pub fn backfill_timers(&self) -> bool {
        let now = self.now();
        let mut timers = self.timers.lock();
        let Some(Backfill { read_leases, next_id, start_time }) = timers.backfill.take() else { return false };
        let leases = read_leases(next_id, LEASES_PER_LOCK);
        for &(id, ttl) in &leases {
            if !timers.leases.contains_key(&id) {
                timers.start(id, clamp_ttl(ttl), start_time.max(now));
            }
        }
        let next_id =
            leases.last().filter(|_| leases.len() == LEASES_PER_LOCK).and_then(|(last, _)| last.checked_add(1));
        timers.backfill = next_id.map(|next_id| Backfill { read_leases, next_id, start_time });
        timers.backfill.is_some()
    }

    /// Stops the clocks: another member leads, or none.
    pub fn demote(&self) {
        self.replace_timers(Timers::default());
    }

    fn replace_timers(&self, timers: Timers) {
        let previous = std::mem::replace(&mut *self.timers.lock(), timers);
        // Freeing millions takes long.
        drop_later(previous);
    }

    /// Follows the state; to be called for every applied change, in order, before the change is answered.
    pub fn on_change(&self, change: LeaseChange) {
        let now = self.now();
        let mut timers = self.timers.lock();
        match change {
            LeaseChange::Granted { id, ttl } if timers.is_leader && planted(Mutant::LeaseExpiresEarly) => {
                timers.start(id, clamp_ttl(ttl), now.saturating_sub(Duration::from_secs(1)));
            }
            LeaseChange::Granted { id, ttl } if timers.is_leader => timers.start(id, clamp_ttl(ttl), now),
            LeaseChange::Granted { .. } => {}
            LeaseChange::Revoked { id } => timers.stop(id),
            // Only a member that follows is given another state, but it may have led until a moment ago, or lead again
            // a moment later, without a word from whoever promotes: no clock of the old state stays, and whoever counts
            // as leading has all those of the new one.
            LeaseChange::Replaced { leases } => timers.restart(leases, now),
        }
    }

    /// Gives a lease its whole TTL again and returns it, in seconds; `None` when there is no such lease, or it has
    /// expired and only waits for its revocation.
    ///
    /// # Errors
    /// [`NotLeading`].
    pub fn renew(&self, id: i64) -> Result<Option<i64>, NotLeader> {
        let now = self.now();
        let mut timers = self.timers.lock();
        if !timers.is_leader {
            return Err(NotLeader);
        }
        let Some(lease) = timers.get_or_start(id, now).filter(|lease| lease.deadline() > now) else { return Ok(None) };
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
    pub fn remaining(&self, id: i64) -> Result<Option<Duration>, NotLeader> {
        let now = self.now();
        let mut timers = self.timers.lock();
        if !timers.is_leader {
            return Err(NotLeader);
        }
        Ok(timers.get_or_start(id, now).map(|lease| lease.deadline().saturating_sub(now)))
    }

    /// Sorts lease ids by expiry, the first to end first; those without a clock go last. All of them, by id, when this
    /// member does not lead.
    pub fn sort_by_expiry(&self, ids: &mut [i64]) {
        let (mut deadlines, now) = (Vec::with_capacity(ids.len()), self.now());
        // The clocks are Raft's, too: nobody keeps them for as long as a million leases take.
        for ids in ids.chunks(LEASES_PER_LOCK) {
            let mut timers = self.timers.lock();
            let mut deadline = |id| timers.get_or_start(id, now).map_or(Duration::MAX, |lease| lease.deadline());
            deadlines.extend(ids.iter().map(|id| (deadline(*id), *id)));
        }
        deadlines.sort_unstable();
        ids.iter_mut().zip(deadlines).for_each(|(slot, (_, id))| *slot = id);
    }

    /// Leases that have expired, not more than are looked at under one lock; `None` when none is left to look at now.
    /// Each comes up again after [`RETRY`] unless its revocation was applied.
    fn poll_expired(&self) -> Option<Vec<i64>> {
        let now = self.now();
        let mut timers = self.timers.lock();
        let mut expired = Vec::new();
        for visited in 0..LEASES_PER_LOCK {
            let Some(id) = timers.wheel.pop(tick_before(now)) else {
                return if visited == 0 { None } else { Some(expired) };
            };
            let Timers { leases, wheel, .. } = &mut *timers;
            let lease = leases.get_mut(&id).expect("every lease in the wheel has a timer");
            let next_check = if lease.deadline() <= now {
                expired.push(id);
                now + REVOKE_RETRY_INTERVAL
            } else {
                lease.deadline()
            };
            lease.position = wheel.insert(id, tick_after(next_check));
        }
        Some(expired)
    }
}

impl Timers {
    /// A lease's clock, which is started if its turn has not come yet.
    fn get_or_start(&mut self, id: i64, now: Duration) -> Option<&mut LeaseTimer> {
        if let Some(backfill) =
            self.backfill.as_ref().filter(|backfill| id >= backfill.next_id && !self.leases.contains_key(&id))
        {
            let (stored, start_time) = ((backfill.read_leases)(id, 1), backfill.start_time.max(now));
            if let Some((_, ttl)) = stored.first().filter(|(stored_id, _)| *stored_id == id) {
                self.start(id, clamp_ttl(*ttl), start_time);
            }
        }
        self.leases.get_mut(&id)
    }

    /// Forgets every clock and, when leading, starts these anew.
    fn restart(&mut self, leases: Vec<(i64, i64)>, start_time: Duration) {
        let empty = Self { is_leader: self.is_leader, ..Self::default() };
        drop_later(std::mem::replace(self, empty));
        if self.is_leader {
            for (id, ttl) in leases {
                self.start(id, clamp_ttl(ttl), start_time);
            }
        }
    }

    fn start(&mut self, id: i64, ttl_seconds: u64, start_time: Duration) {
        self.stop(id);
        let deadline_nanos = nanos_after(start_time, ttl_seconds);
        let position = self.wheel.insert(id, tick_after(Duration::from_nanos(deadline_nanos)));
        self.leases.insert(id, LeaseTimer { ttl_seconds, deadline_nanos, position });
    }

    fn stop(&mut self, id: i64) {
        let Some(lease) = self.leases.remove(&id) else { return };
        if let Some(moved) = self.wheel.remove(lease.position) {
            self.leases.get_mut(&moved).expect("every lease in the wheel has a timer").position = lease.position;
        }
    }
}

/// A TTL; the state may hold one that was granted elsewhere, so that it is not trusted to be positive.
fn clamp_ttl(ttl: i64) -> u64 {
    let limit = if planted(Mutant::TtlUnbounded) { i64::MAX } else { TTL_SECONDS_MAX };
    ttl.clamp(0, limit) as u64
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
