//! Expands a seed into a deterministic crash plan, which is saved in readable form before the run.
//!
//! Real processes are not deterministic, so a seed fixes the faults and the requests but not the
//! outcome.

use serde::Serialize;

use crate::rng::Rng;

/// Minimum load time before a crash, in milliseconds.
const LOAD_MS_MIN: u64 = 200;
/// Range of times for which fsyncs stall before half of the power cuts, in milliseconds.
const HOLD_MS: (u64, u64) = (5, 80);
/// One crash in this many is followed by a second crash during startup.
const INTERRUPTED_START_ONE_IN: u64 = 6;
/// Range of the square root of the delay, in milliseconds, before a crash during startup. Squaring
/// favours short delays, because most startup work happens early.
const INTERRUPTED_START_ROOT_MS: (u64, u64) = (0, 20);

/// IDs of the plan's independent random streams.
const CUTS: u64 = 1;
const CREATION: u64 = 2;
const CLIENTS: u64 = 1000;

/// One planned crash.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub struct PlannedCut {
    /// Load time before the crash, in milliseconds.
    pub load_ms: u64,
    /// Time for which fsyncs stall before the crash, in milliseconds. This exposes a server that
    /// acknowledges before it syncs.
    pub hold_ms: u64,
    /// The probability that an unsynced page survives.
    pub keep: f64,
    /// Seed that selects the surviving pages.
    pub seed: u64,
    /// If set, the next startup also crashes, after this many milliseconds.
    pub interrupt_start_ms: Option<u64>,
}

/// The plan of a crash test.
#[derive(Clone, Debug, Serialize)]
pub struct Plan {
    /// The seed.
    pub seed: u64,
    /// Successive crashes during the initial bootstrap, each on the files that the previous one
    /// left. Only `keep`, `seed` and `interrupt_start_ms` apply.
    pub creation_cuts: Vec<PlannedCut>,
    /// The crashes under load, in order.
    pub cuts: Vec<PlannedCut>,
}

impl Plan {
    /// Expands a seed. Increasing `cuts` leaves the earlier crashes unchanged. `load_ms_max` bounds
    /// the load time before each crash.
    pub fn new(seed: u64, cuts: usize, creation_cuts: usize, load_ms_max: u64) -> Self {
        let mut rng = Rng::new(seed).fork(CUTS);
        let cut = |_| PlannedCut {
            load_ms: rng.between(LOAD_MS_MIN, load_ms_max.max(LOAD_MS_MIN)),
            hold_ms: if rng.chance(0.5) { rng.between(HOLD_MS.0, HOLD_MS.1) } else { 0 },
            keep: *rng.pick(&[0.0, 0.5, 0.9]),
            seed: rng.bits(),
            interrupt_start_ms: (rng.below(INTERRUPTED_START_ONE_IN) == 0).then(|| interrupted_start_ms(&mut rng)),
        };
        let cuts = (0..cuts).map(cut).collect();
        let mut rng = Rng::new(seed).fork(CREATION);
        let creation = |_| PlannedCut {
            load_ms: 0,
            hold_ms: 0,
            keep: *rng.pick(&[0.0, 0.5, 0.9]),
            seed: rng.bits(),
            interrupt_start_ms: Some(interrupted_start_ms(&mut rng)),
        };
        Self { seed, creation_cuts: (0..creation_cuts).map(creation).collect(), cuts }
    }

    /// Returns the random stream of one client.
    pub fn client(&self, process: u32) -> Rng {
        Rng::new(self.seed).fork(CLIENTS + u64::from(process))
    }
}

fn interrupted_start_ms(rng: &mut Rng) -> u64 {
    rng.between(INTERRUPTED_START_ROOT_MS.0, INTERRUPTED_START_ROOT_MS.1).pow(2)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shorter_plan_is_prefix_of_longer_plan() {
        let (short, long) = (Plan::new(5, 10, 0, 3000), Plan::new(5, 20, 2, 3000));
        assert_eq!(short.cuts, long.cuts[..10]);
        assert_ne!(short.cuts, Plan::new(6, 10, 0, 3000).cuts);
    }
}
