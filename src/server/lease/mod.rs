//! The lessor tracks lease deadlines on the leader and revokes expired leases, like etcd's `lease`
//! package.
//!
//! The replicated state records which leases exist and their granted TTLs. Deadlines live only in
//! the leader's memory. A new leader resets every lease to its full TTL, so a lease may outlive its
//! TTL but never expires early. Expiry is an ordinary proposal: a lease exists until its revocation
//! is applied.
//!
//! `api::grpc::lease` renews and queries leases, the applier reports grants and revocations, and
//! `embed` runs [`Lessor::run`].

use std::collections::HashMap;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};

use kelson_base::blocking::drop_later;
use kelson_base::clock::Clock;
use kelson_base::config::Config;
use kelson_store::state::{LeaseChange, TTL_SECONDS_MAX};
use wheel::{Position, Wheel};

mod expiry;
mod wheel;

/// Resolution and polling interval of the timing wheel.
const TICK: Duration = Duration::from_millis(250);
/// Delay before a revocation with an unknown outcome is proposed again.
const REVOKE_RETRY_INTERVAL: Duration = Duration::from_secs(3);
/// Maximum number of leases processed per lock acquisition. A full batch ends with a fair unlock,
/// so that the next batch does not overtake the waiters.
const LEASES_PER_LOCK: usize = 1024;

/// This member is not the leader, so it has no lease deadlines.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("this member is not the leader and does not track lease deadlines")]
pub struct NotLeader;

/// Tracks the deadline of every lease while this member is the leader.
pub struct Lessor {
    clock: Clock,
    ttl_seconds_min: i64,
    /// Shared by renewals on the I/O threads, the applier and the expiry task. A mutex suffices
    /// because nearly every access writes and takes only a few lookups.
    timers: Mutex<Timers>,
}

#[derive(Default)]
struct Timers {
    is_leader: bool,
    leases: HashMap<i64, LeaseTimer>,
    wheel: Wheel,
    /// Set after a promotion until every lease has a timer.
    backfill: Option<Backfill>,
}

/// Given `(first_id, limit)`, reads up to `limit` leases from the store in ID order, as
/// `(ID, TTL in seconds)`.
pub type LeaseReader = Box<dyn Fn(i64, usize) -> Vec<(i64, i64)> + Send + Sync>;

struct Backfill {
    read_leases: LeaseReader,
    /// The first lease ID that has not been scanned yet.
    next_id: i64,
    /// TTLs count from this time, or from the creation of the timer if that is later, so no lease
    /// expires early.
    start_time: Duration,
}

/// The timer of one lease.
///
/// Invariant: the wheel entry is due no later than the first tick at or after the deadline. Once
/// the lease is found expired, the entry is due at the retry time.
struct LeaseTimer {
    ttl_seconds: u64,
    /// Deadline on the lessor's clock. Never decreases. A `u64` is half the size of a `Duration`
    /// and holds twice [`TTL_SECONDS_MAX`].
    deadline_nanos: u64,
    position: Position,
}

impl LeaseTimer {
    fn deadline(&self) -> Duration {
        Duration::from_nanos(self.deadline_nanos)
    }
}

/// Returns the minimum TTL in seconds: 1.5 election timeouts, rounded up, as in etcd. Shorter TTLs
/// are raised to this value so that a lease survives a leader change.
pub fn ttl_seconds_min(config: &Config) -> i64 {
    let heartbeat_ms = config.heartbeat_interval_ms.max(1);
    let election_ticks = config.election_timeout_ms / heartbeat_ms;
    let milliseconds = (3 * election_ticks / 2) * heartbeat_ms;
    i64::try_from(milliseconds.div_ceil(1000)).unwrap_or(i64::MAX)
}

impl Lessor {
    /// Creates a lessor in the follower state.
    pub fn new(clock: Clock, ttl_seconds_min: i64) -> Self {
        Self { clock, ttl_seconds_min, timers: Mutex::default() }
    }

    fn now(&self) -> Duration {
        self.clock.now()
    }

    /// Returns the TTL that is granted for a request of `ttl` seconds.
    pub(crate) fn effective_ttl(&self, ttl: i64) -> i64 {
        ttl.max(self.ttl_seconds_min)
    }

    /// Switches to the leader state. Every lease gets its full TTL plus `grace` (one election
    /// timeout).
    ///
    /// `count` is the approximate number of leases. There can be millions, so timers start
    /// incrementally: call [`Lessor::backfill_timers`] until it returns false. A lease that is
    /// accessed earlier gets its timer on demand.
    pub(crate) fn promote(&self, grace: Duration, count: usize, read_leases: LeaseReader) {
        let backfill = Some(Backfill { read_leases, next_id: i64::MIN, start_time: self.now().saturating_add(grace) });
        // Preallocate, because growing the table would rehash every entry.
        let timers = Timers { is_leader: true, leases: HashMap::with_capacity(count), backfill, ..Timers::default() };
        self.replace_timers(timers);
    }

    /// Starts the next batch of timers after a promotion. Returns true if more may remain.
    ///
    /// The store is read under the lock, which blocks [`Lessor::on_change`]. A change that is
    /// applied but not yet reported arrives right afterwards and takes precedence. A change
    /// reported earlier is already in the store. So no lease is missed and no revoked lease comes
    /// back.
    pub(crate) fn backfill_timers(&self) -> bool {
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
        MutexGuard::unlock_fair(timers);
        next_id.is_some()
    }

    /// Drops all timers because this member is no longer the leader.
    pub(crate) fn demote(&self) {
        self.replace_timers(Timers::default());
    }

    fn replace_timers(&self, timers: Timers) {
        let previous = std::mem::replace(&mut *self.timers.lock(), timers);
        // Freeing millions of timers is slow.
        drop_later(previous);
    }

    /// Mirrors a lease change in the store. Must be called for every applied change, in order,
    /// before the client gets its response.
    pub fn on_change(&self, change: LeaseChange) {
        let now = self.now();
        let mut timers = self.timers.lock();
        match change {
            LeaseChange::Granted { id, ttl } if timers.is_leader => timers.start(id, clamp_ttl(ttl), now),
            LeaseChange::Granted { .. } => {}
            LeaseChange::Revoked { id } => timers.stop(id),
            // Only a follower installs a snapshot, but promotion and demotion are asynchronous, so
            // the lessor may be in the leader state here. Drop the old timers and, in that case,
            // start one for every lease in the snapshot.
            LeaseChange::Replaced { leases } => timers.restart(leases, now),
        }
    }

    /// Resets a lease to its full TTL and returns that TTL in seconds. Returns `None` if the lease
    /// does not exist, or has expired and awaits revocation.
    ///
    /// # Errors
    /// Returns [`NotLeader`] if this member is not the leader.
    pub(crate) fn renew(&self, id: i64) -> Result<Option<i64>, NotLeader> {
        let now = self.now();
        let mut timers = self.timers.lock();
        if !timers.is_leader {
            return Err(NotLeader);
        }
        let Some(lease) = timers.get_or_start(id, now).filter(|lease| lease.deadline() > now) else { return Ok(None) };
        // Leave the wheel alone. The lease is rescheduled when its old entry comes due.
        lease.deadline_nanos = lease.deadline_nanos.max(nanos_after(now, lease.ttl_seconds));
        Ok(Some(lease.ttl_seconds as i64))
    }

    /// Returns the remaining TTL: zero if the lease has expired, `None` if it does not exist.
    ///
    /// # Errors
    /// Returns [`NotLeader`] if this member is not the leader.
    pub(crate) fn remaining(&self, id: i64) -> Result<Option<Duration>, NotLeader> {
        let now = self.now();
        let mut timers = self.timers.lock();
        if !timers.is_leader {
            return Err(NotLeader);
        }
        Ok(timers.get_or_start(id, now).map(|lease| lease.deadline().saturating_sub(now)))
    }

    /// Sorts lease IDs by deadline, earliest first. Leases without a timer come last. On a
    /// follower, the order is by ID.
    pub(crate) fn sort_by_expiry(&self, ids: &mut [i64]) {
        let (mut deadlines, now) = (Vec::with_capacity(ids.len()), self.now());
        // The Raft thread also takes this lock, so release it between chunks.
        for ids in ids.chunks(LEASES_PER_LOCK) {
            let mut timers = self.timers.lock();
            let mut deadline = |id| timers.get_or_start(id, now).map_or(Duration::MAX, |lease| lease.deadline());
            deadlines.extend(ids.iter().map(|id| (deadline(*id), *id)));
            MutexGuard::unlock_fair(timers);
        }
        deadlines.sort_unstable();
        ids.iter_mut().zip(deadlines).for_each(|(slot, (_, id))| *slot = id);
    }

    /// Processes up to [`LEASES_PER_LOCK`] due wheel entries and returns the expired leases among
    /// them, or `None` if no entry is due. A lease is returned again after
    /// [`REVOKE_RETRY_INTERVAL`] unless its revocation has been applied.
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
        MutexGuard::unlock_fair(timers);
        Some(expired)
    }
}

impl Timers {
    /// Returns a lease's timer, starting it if the backfill has not reached the lease yet.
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

    /// Drops all timers. On the leader, starts new timers for `leases`.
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

/// Clamps a TTL to the valid range. The store may hold leases that were granted elsewhere, so the
/// TTL may even be negative.
fn clamp_ttl(ttl: i64) -> u64 {
    ttl.clamp(0, TTL_SECONDS_MAX) as u64
}

/// Returns `time` plus `seconds` in nanoseconds, saturating on overflow.
fn nanos_after(time: Duration, seconds: u64) -> u64 {
    u64::try_from(time.saturating_add(Duration::from_secs(seconds)).as_nanos()).unwrap_or(u64::MAX)
}

/// Returns the first tick at or after `time`. Rounding up ensures that a timer never fires early.
fn tick_after(time: Duration) -> u64 {
    time.as_nanos().div_ceil(TICK.as_nanos()) as u64
}

/// Returns the last tick at or before `time`.
fn tick_before(time: Duration) -> u64 {
    (time.as_nanos() / TICK.as_nanos()) as u64
}

#[cfg(test)]
mod tests;
