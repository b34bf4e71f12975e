//! Decides when a stream sends progress notifications. Each one states that a watcher has received
//! all its events through a revision.
//!
//! | Kind | Sent | To |
//! |---|---|---|
//! | Periodic | After each interval without events | A watcher with `progress_notify` |
//! | Requested | Once all watchers are synced | The whole stream |
//! | Volunteered | When the revision advances shortly after a request | A watcher with `progress_notify` |
//!
//! kube-apiserver serves a consistent read once its watch has reached the store's revision, but it
//! requests progress at most every 100 ms. Volunteered notifications serve the reads in between,
//! whichever member they went to. To a client they look like periodic ones.

use std::collections::VecDeque;
use std::pin::Pin;
use std::task::Context;
use std::time::Duration;

use kelson_base::proto::etcdserverpb as pb;
use tokio::time::{Instant, Sleep};

use super::{INVALID_WATCH_ID, StreamState};
use crate::watch::watcher::{Progress, Watcher};

/// Maximum number of pending progress requests that each get their own response. Further requests
/// share the last response.
const REQUESTS_MAX: u32 = 1024;
/// A stream with more watchers gets no volunteered notifications, because each needs its own.
const VOLUNTEER_WATCHERS_MAX: usize = 16;

/// The notifications that a stream owes.
#[derive(Default)]
pub(super) struct OwedProgress {
    ticker: Option<Pin<Box<Sleep>>>,
    /// IDs of watchers that are still owed a notification from the last tick.
    periodic: VecDeque<i64>,
    requested: Option<Requested>,
    /// Boxed because few streams have it.
    volunteering: Option<Box<Volunteering>>,
}

/// Progress requests that are waiting for a response.
#[derive(Clone, Copy, Debug)]
struct Requested {
    requests: u32,
    /// Store revision when the latest request arrived. The response must not report an older
    /// revision.
    revision_min: i64,
}

/// The time after a request.
struct Volunteering {
    until: Instant,
    /// The watchers know that they have all events through this revision.
    revision: i64,
    /// The earliest time of the next notification.
    next_at: Instant,
    /// Set while a newer revision waits for `next_at`.
    timer: Option<Pin<Box<Sleep>>>,
}

impl StreamState {
    /// Starts the periodic notifications, unless they are running.
    pub(super) fn start_ticker(&mut self) {
        if self.owed.ticker.is_none() {
            self.owed.ticker = Some(self.next_tick());
        }
    }

    pub(super) fn request_progress(&mut self) {
        if self.set.is_empty() {
            return;
        }
        let requests = self.owed.requested.map_or(0, |requested| requested.requests);
        let revision_min = self.hub.history.revision();
        self.owed.requested = Some(Requested { requests: (requests + 1).min(REQUESTS_MAX), revision_min });
        // The ticker runs if a watcher has `progress_notify`.
        self.owed.volunteering = self.owed.ticker.is_some().then(|| {
            let now = Instant::now();
            let until = now + self.hub.options.volunteer_time;
            Box::new(Volunteering { until, revision: revision_min, next_at: now, timer: None })
        });
    }

    /// Sends the next notification, given that every synced watcher has all events through
    /// `delivered_revision`. Returns true if a response was queued or a request was discarded.
    pub(super) fn send_progress(&mut self, delivered_revision: i64) -> bool {
        if delivered_revision < self.header_revision_max {
            return false;
        }
        while let Some(id) = self.owed.periodic.pop_front() {
            let is_due =
                |watcher: &Watcher| watcher.progress == Progress::Due && has_reached(watcher, delivered_revision);
            if self.set.get(id).is_some_and(is_due) {
                self.push_progress(id, delivered_revision);
                return true;
            }
        }
        let Some(requested) = &mut self.owed.requested else { return self.volunteer_progress(delivered_revision) };
        if self.set.is_empty() {
            self.owed.requested = None;
            return true;
        }
        let can_respond = self.set.is_synced()
            && delivered_revision >= requested.revision_min
            && self.set.progress_from() <= delivered_revision;
        if !can_respond {
            // Requests that have to wait are coalesced into one response.
            requested.requests = 1;
            return false;
        }
        requested.requests -= 1;
        if requested.requests == 0 {
            self.owed.requested = None;
        }
        if let Some(volunteering) = &mut self.owed.volunteering {
            volunteering.revision = delivered_revision;
        }
        self.push_progress(INVALID_WATCH_ID, delivered_revision);
        true
    }

    fn volunteer_progress(&mut self, delivered_revision: i64) -> bool {
        let Some(volunteering) = &mut self.owed.volunteering else { return false };
        if delivered_revision <= volunteering.revision || volunteering.timer.is_some() {
            return false;
        }
        let now = Instant::now();
        if now >= volunteering.until || self.set.id_count() > VOLUNTEER_WATCHERS_MAX {
            self.owed.volunteering = None;
            return false;
        }
        // A watcher whose cursor is past the revision has just received an event of it.
        let needs_it = |watcher: &&Watcher| {
            watcher.progress != Progress::Never
                && has_reached(watcher, delivered_revision)
                && watcher.next_revision <= delivered_revision
        };
        let ids: Vec<i64> = self.set.iter().filter(needs_it).map(|watcher| watcher.id).collect();
        if !ids.is_empty() {
            if now < volunteering.next_at {
                volunteering.timer = Some(Box::pin(tokio::time::sleep_until(volunteering.next_at)));
                return false;
            }
            volunteering.next_at = now + self.hub.options.volunteer_interval;
        }
        volunteering.revision = delivered_revision;
        ids.iter().for_each(|id| self.push_progress(*id, delivered_revision));
        !ids.is_empty()
    }

    fn push_progress(&mut self, watch_id: i64, delivered_revision: i64) {
        let header = Some(self.header(delivered_revision));
        self.ready.push_back(pb::WatchResponse { header, watch_id, ..Default::default() });
    }

    /// Polls the timers of the notifications. Returns true if one fired.
    pub(super) fn poll_timers(&mut self, cx: &mut Context<'_>) -> bool {
        let volunteer_timer = self.owed.volunteering.as_mut().map(|volunteering| &mut volunteering.timer);
        let may_volunteer = volunteer_timer.and_then(|timer| timer.take_if(|timer| timer.as_mut().poll(cx).is_ready()));
        if self.owed.ticker.take_if(|ticker| ticker.as_mut().poll(cx).is_ready()).is_none() {
            return may_volunteer.is_some();
        }
        self.tick();
        if self.set.iter().any(|watcher| watcher.progress != Progress::Never) {
            self.start_ticker();
        }
        true
    }

    /// Schedules periodic progress notifications at the end of an interval.
    pub(super) fn tick(&mut self) {
        self.owed.periodic.clear();
        for watcher in self.set.iter_mut() {
            match watcher.progress {
                Progress::Never => {}
                Progress::Due => self.owed.periodic.push_back(watcher.id),
                Progress::Skipped => watcher.progress = Progress::Due,
            }
        }
    }

    /// Returns the timer for the next progress interval, with up to 10% jitter derived from the
    /// stream ID.
    fn next_tick(&self) -> Pin<Box<Sleep>> {
        let interval = self.hub.options.progress_interval;
        let spread = (self.stream_id as u32).wrapping_mul(0x9e37_79b9) >> 16;
        let jitter = Duration::from_nanos((interval / 10).as_nanos() as u64 / (1 << 16) * u64::from(spread));
        Box::pin(tokio::time::sleep(interval + jitter))
    }

    /// Returns the revision that the next notification waits for. It may have no events for this stream.
    pub(super) fn awaited_revision(&self) -> Option<i64> {
        let OwedProgress { periodic, requested, volunteering, .. } = &self.owed;
        let awaited = match (requested, volunteering) {
            _ if !periodic.is_empty() => 0,
            (Some(requested), _) => self.set.progress_from().max(requested.revision_min),
            (None, Some(volunteering)) if volunteering.timer.is_none() => volunteering.revision + 1,
            (None, _) => return None,
        };
        Some(awaited.max(self.header_revision_max)).filter(|awaited| *awaited > self.synced.delivered_revision())
    }
}

/// Returns true if `watcher` may be told that it has all events through `delivered_revision`.
fn has_reached(watcher: &Watcher, delivered_revision: i64) -> bool {
    watcher.synced && watcher.progress_from <= delivered_revision
}
