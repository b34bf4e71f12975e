//! Incidents: faults around members whose files are intact, such as a late mount or a reused address.
//!
//! A seed's schedule runs on two deployments, one without `--self-heal` and one with it. In both, a
//! supervisor restarts members that exit. The invariant: **any schedule from which the cluster
//! recovers without `--self-heal` is also recovered from with it.** Every incident ends with its
//! cause removed, so a cluster that does not recover without the flag is a violation too.
//!
//! No random choice may depend on the flag or on timing. The deployment without the flag gets two
//! kinds of help, which only make the invariant stricter: `member remove` and `member add` for a new
//! disk, and `--initial-cluster-state=existing` after the bootstrap.

mod checks;
mod deployment;
mod histories;
mod host;
mod mounts;
mod network;
mod relay;
mod runbooks;
mod volumes;

use std::path::Path;

use self::deployment::Deployment;
use super::report::{Kind, Report, Result};
use super::{Action, Options};
use crate::random::Random;

/// Runs the schedule of one seed in both ways, and compares the results.
pub fn run(options: &Options, seed: u64, first: Action, dir: &Path) -> Report {
    let mut random = Random::new(seed);
    let deployment_seed = random.next();
    let incidents = options.actions.iter().filter(|action| action.is_incident() && action.is_possible(3, false));
    let weighted: Vec<Action> = incidents.flat_map(|action| vec![*action; action.weight()]).collect();
    let mut schedule = vec![first];
    if first != Action::CutOffLeader {
        schedule.extend((1..options.length).map(|_| random.pick(&weighted)));
    }
    let run_one = |self_heal, name| Deployment::new(options, deployment_seed, self_heal, dir.join(name)).run(&schedule);
    let (plain, healing) = std::thread::scope(|scope| {
        let plain = scope.spawn(|| run_one(false, "plain"));
        let healing = run_one(true, "self-heal");
        (plain.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)), healing)
    });
    compare(seed, plain, healing)
}

/// Merges the two reports, and applies the invariant.
fn compare(seed: u64, plain: Report, healing: Report) -> Report {
    let is_recoverable = plain.failures.is_empty();
    let mut report = Report { seed, ..Report::default() };
    for (mode, part) in [("without --self-heal", plain), ("with --self-heal", healing)] {
        report.steps.push(mode.to_owned());
        report.steps.extend(part.steps.iter().map(|step| format!("  {step}")));
        report.outcomes.extend(part.outcomes);
        for (action, mut failure) in part.failures {
            if is_recoverable && failure.kind == Kind::Hung {
                failure.kind = Kind::MadeWorse;
            }
            failure.text = format!("{mode}, {}", failure.text);
            report.steps.push(format!("    FAILED {}: {}", failure.kind.name(), failure.text));
            report.outcomes.push((action, "FAILED"));
            report.failures.push((action, failure));
        }
    }
    report
}

impl Deployment<'_> {
    /// Runs the schedule up to its first violation.
    fn run(mut self, schedule: &[Action]) -> Report {
        let result = self.set_up(schedule).map_err(|failure| ("setup", failure)).and_then(|()| {
            schedule.iter().try_for_each(|action| self.act(*action).map_err(|failure| (action.name(), failure)))
        });
        self.report.failures.extend(result.err());
        self.report
    }

    /// Runs one incident. All members vote and serve before it and after it.
    fn act(&mut self, action: Action) -> Result {
        self.report.steps.push(action.name().to_owned());
        match action {
            Action::LateMount => self.late_mount(),
            Action::ReturningVolume => self.returning_volume(),
            Action::StaleVolume => self.stale_volume(),
            Action::SwappedVolumes => self.swapped_volumes(),
            Action::NoVolumes => self.no_volumes(),
            Action::PartialRestore => self.partial_restore(),
            Action::LeftoverFlag => self.leftover_flag(),
            Action::ReusedAddress => self.reused_address(),
            Action::OneSidedLink => self.one_sided_link(),
            Action::CutOffLeader => self.cut_off_leader(),
            _ => unreachable!("{action:?} is not an incident"),
        }?;
        let outcome = if self.self_heal { "recovered with --self-heal" } else { "recovered without it" };
        self.report.outcomes.push((action.name(), outcome));
        Ok(())
    }
}
