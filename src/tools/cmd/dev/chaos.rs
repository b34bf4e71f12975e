//! The fault schedule of `kelson dev --chaos SEED`: a list of control API requests.
//!
//! A round has every fault once. The seed decides their order, targets, strength and duration. Each
//! fault is undone before the next begins, so a correct client can always make progress.

use std::fmt;
use std::time::Duration;

use aws_lc_rs::digest::{SHA256, digest};
use serde_json::{Value, json};

/// The longest duration of a fault, in intervals. With the default interval and election timeout,
/// the longer faults cause an election and the shorter ones do not.
const FAULT_INTERVALS_MAX: usize = 3;
const LOST_RESPONSES_MAX: usize = 3;
const SKEW_SECONDS_MAX: usize = 30;
const DELAYS_SECONDS: [f64; 4] = [0.1, 0.25, 0.5, 2.0];

/// The path and body of a POST request.
type Request = (&'static str, Value);

/// One request of a schedule.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Step {
    /// The time since the start of the round, not counting the time that requests take.
    pub at: Duration,
    pub path: &'static str,
    pub body: Value,
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:7.2}s POST {}", self.at.as_secs_f64(), self.path)?;
        if self.body.is_null() { Ok(()) } else { write!(f, " {}", self.body) }
    }
}

/// One round of faults.
#[derive(Debug)]
pub(crate) struct Schedule {
    pub seed: u64,
    pub steps: Vec<Step>,
    size: usize,
    interval: Duration,
}

impl Schedule {
    /// Draws the schedule for a cluster of `size` members, with `interval` between faults.
    pub(crate) fn new(seed: u64, size: usize, interval: Duration) -> Self {
        let mut random = Random { seed, draws: 0 };
        let mut faults = draw_faults(&mut random, size);
        let (mut steps, mut at) = (Vec::new(), Duration::ZERO);
        while !faults.is_empty() {
            let ((path, body), undo) = faults.remove(random.below(faults.len()));
            at += interval;
            steps.push(Step { at, path, body });
            if let Some((path, body)) = undo {
                at += interval * (1 + random.below(FAULT_INTERVALS_MAX)) as u32;
                steps.push(Step { at, path, body });
            }
        }
        Self { seed, steps, size, interval }
    }

    /// Returns the schedule as JSON. The seed is a string, because it may exceed 53 bits.
    pub(crate) fn to_json(&self) -> Value {
        let step = |step: &Step| json!({ "at_seconds": step.at.as_secs_f64(), "path": step.path, "body": step.body });
        json!({ "seed": self.seed.to_string(), "schedule": self.steps.iter().map(step).collect::<Vec<_>>() })
    }
}

impl fmt::Display for Schedule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { seed, steps, size, interval } = self;
        writeln!(f, "Chaos schedule, repeated until exit:")?;
        steps.iter().try_for_each(|step| writeln!(f, "{step}"))?;
        write!(f, "To replay it: kelson dev --members {size} --chaos {seed} --chaos-interval {interval:?}")
    }
}

/// Returns each fault that applies to `size` members, with the request that ends it.
fn draw_faults(random: &mut Random, size: usize) -> Vec<(Request, Option<Request>)> {
    let skew = json!({ "member": random.below(size), "seconds": 1 + random.below(SKEW_SECONDS_MAX) });
    let mut faults = vec![
        (("/skew", skew), None),
        (("/lose-responses", json!(1 + random.below(LOST_RESPONSES_MAX))), None),
        (("/disconnect-watches", Value::Null), Some(("/compact-watches", Value::Null))),
        (("/expire-leases", Value::Null), None),
        (("/expire-tokens", Value::Null), None),
    ];
    for (path, undo) in
        [("/kill", "/restart"), ("/stop", "/restart"), ("/pause", "/resume"), ("/fill-disk", "/free-disk")]
    {
        let member = random.below(size);
        faults.push(((path, json!(member)), Some((undo, json!(member)))));
    }
    // These slow down all members, because a client may never notice a single slow one.
    for path in ["/slow-disk", "/slow-responses"] {
        let seconds = DELAYS_SECONDS[random.below(DELAYS_SECONDS.len())];
        faults.push(((path, json!({ "seconds": seconds })), Some((path, json!({ "seconds": 0 })))));
    }
    if size > 1 {
        let isolated = random.below(size);
        let others: Vec<usize> = (0..size).filter(|&member| member != isolated).collect();
        let from = random.below(size);
        let to = (from + 1 + random.below(size - 1)) % size;
        faults.extend([
            (("/partition", json!([[isolated], others])), Some(("/heal", Value::Null))),
            (("/cut", json!([from, to])), Some(("/heal", Value::Null))),
            (("/change-leader", Value::Null), None),
        ]);
    }
    faults
}

/// SHA-256 in counter mode, so that a seed means the same on every platform.
struct Random {
    seed: u64,
    draws: u64,
}

impl Random {
    fn below(&mut self, limit: usize) -> usize {
        self.draws += 1;
        let hash = digest(&SHA256, &[self.seed.to_be_bytes(), self.draws.to_be_bytes()].concat());
        usize::from(u16::from_be_bytes([hash.as_ref()[0], hash.as_ref()[1]])) % limit
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn seed_determines_the_schedule() {
        let steps = |seed| Schedule::new(seed, 3, Duration::from_secs(1)).steps;
        assert_eq!(steps(7), steps(7));
        assert_ne!(steps(7), steps(8));
        assert!(steps(7).is_sorted_by_key(|step| step.at));
    }
}
