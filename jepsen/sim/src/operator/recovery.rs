//! Decides which members have recovered from a schedule.

use std::collections::BTreeSet;
use std::time::Duration;

use super::site::Site;

/// Maximum time for which repairs are observed after the recovery.
const REPAIR_TIME: Duration = Duration::from_secs(2);

/// Keeps checking the invariants while members with replaced volumes rejoin. Some rightly never do.
pub(super) fn observe_repairs(site: &mut Site<'_>) {
    let deadline = site.elapsed() + REPAIR_TIME;
    while site.elapsed() < deadline && !site.machines.iter().all(|machine| machine.state.lock().is_serving) {
        site.advance();
    }
}

/// Returns the machines that recover within `timeout`: each acknowledges a new write, and has every
/// acknowledged write of the surviving history.
///
/// Machines whose volumes were replaced do not count, because only an operator or an unsafe reuse
/// of their ID brings them back without `--self-heal`. They are a minority.
pub(super) fn wait(site: &mut Site<'_>, timeout: Duration) -> BTreeSet<usize> {
    let deadline = site.elapsed() + timeout;
    let (first_write, required_keys) = {
        let oracle = site.oracle.lock();
        (oracle.writes + 1, oracle.surviving_keys())
    };
    let intact = site.schedule.intact();
    let has_written = |site: &Site<'_>, number: usize| site.machines[number].state.lock().last_write >= first_write;
    while site.elapsed() < deadline && !intact.iter().all(|number| has_written(site, *number)) {
        site.advance();
    }
    let mut recovered = BTreeSet::new();
    for number in intact.into_iter().filter(|number| has_written(site, *number)) {
        let Some(node) = site.machines[number].node() else { continue };
        if site.oracle.lock().check_complete(number, &node, &required_keys) {
            recovered.insert(number);
        }
    }
    site.oracle.lock().note(format!("recovered: {recovered:?}"));
    recovered
}
