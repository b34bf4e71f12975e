//! The gate that every forwarded call passes. It names the call's side, holds new calls during a
//! switch, and counts the writes in flight.

use std::time::Duration;

use kelson_base::clock::Clock;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::side::Side;

/// Admits calls to the active side.
pub(crate) struct Gate(watch::Sender<State>);

struct State {
    side: Side,
    is_held: bool,
    /// The number of holds so far.
    holds: u64,
    /// Started with the last hold.
    hold_clock: Clock,
    /// The length of the last hold that has ended.
    last_hold: Duration,
    writes_in_flight: usize,
    /// Cancelled when `side` stops being the active one.
    retired: CancellationToken,
}

/// A call's admission. A write is in flight until this is dropped.
pub(crate) struct Pass<'a> {
    /// The side that gets the call.
    pub side: Side,
    /// Cancelled when that side stops being the active one.
    pub retired: CancellationToken,
    gate: &'a Gate,
    holds: u64,
    is_write: bool,
}

impl Gate {
    /// Creates a gate that holds calls until [`Gate::release`].
    pub(crate) fn new(side: Side) -> Self {
        let state = State {
            side,
            is_held: true,
            holds: 0,
            hold_clock: Clock::system(),
            last_hold: Duration::ZERO,
            writes_in_flight: 0,
            retired: CancellationToken::new(),
        };
        Self(watch::Sender::new(state))
    }

    /// Waits until calls are not held.
    pub(crate) async fn admit(&self, is_write: bool) -> Pass<'_> {
        loop {
            let mut pass = None;
            // The check and the count are one step, so no write slips past a hold.
            self.0.send_if_modified(|state| {
                if !state.is_held {
                    state.writes_in_flight += usize::from(is_write);
                    let retired = state.retired.clone();
                    pass = Some(Pass { side: state.side, retired, gate: self, holds: state.holds, is_write });
                }
                false
            });
            match pass {
                Some(pass) => return pass,
                None => self.wait_for(|state| !state.is_held).await,
            }
        }
    }

    /// Holds new calls, and waits for the writes in flight.
    pub(crate) async fn hold_and_drain(&self) {
        self.0.send_modify(|state| {
            state.is_held = true;
            state.holds += 1;
            state.hold_clock = Clock::system();
        });
        self.wait_for(|state| state.writes_in_flight == 0).await;
    }

    /// Makes the other side the active one, and tells the open calls.
    pub(crate) fn change_side(&self) {
        self.0.send_modify(|state| {
            assert!(state.is_held && state.writes_in_flight == 0, "the side changes only after a drain");
            state.side = state.side.other();
            std::mem::take(&mut state.retired).cancel();
        });
    }

    /// Lets calls pass.
    pub(crate) fn release(&self) {
        self.0.send_modify(|state| {
            if std::mem::take(&mut state.is_held) {
                state.last_hold = state.hold_clock.now();
            }
        });
    }

    /// Returns the length of the last hold that has ended.
    pub(crate) fn last_hold(&self) -> Duration {
        self.0.borrow().last_hold
    }

    async fn wait_for(&self, condition: impl FnMut(&State) -> bool) {
        drop(self.0.subscribe().wait_for(condition).await.expect("the gate owns the sender"));
    }
}

impl Pass<'_> {
    /// Returns true if a hold has begun since the admission, so that a freeze may have hit the call.
    pub(crate) fn has_met_hold(&self) -> bool {
        self.gate.0.borrow().holds != self.holds
    }
}

impl Drop for Pass<'_> {
    fn drop(&mut self) {
        if self.is_write {
            self.gate.0.send_if_modified(|state| {
                state.writes_in_flight -= 1;
                state.is_held && state.writes_in_flight == 0
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures_util::FutureExt;

    use super::*;

    #[tokio::test]
    async fn hold_waits_for_writes_and_sends_new_calls_to_the_other_side() {
        let gate = Gate::new(Side::Source);
        gate.release();
        let write = gate.admit(true).await;
        let read = gate.admit(false).await;
        let mut drain = pin!(gate.hold_and_drain());
        assert!(drain.as_mut().now_or_never().is_none());
        let mut held = pin!(gate.admit(true));
        assert!(held.as_mut().now_or_never().is_none());

        drop(write);
        drain.await;
        gate.change_side();
        assert!(read.retired.is_cancelled() && read.has_met_hold());
        assert!(held.as_mut().now_or_never().is_none());

        gate.release();
        let held = held.await;
        assert!(held.side == Side::Target && !held.retired.is_cancelled() && !held.has_met_hold());
    }
}
