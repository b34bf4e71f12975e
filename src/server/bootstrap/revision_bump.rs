//! Chooses the revision at which a store continues after it has gone back to an older state. Used by
//! every restore, export and salvage, and by `--force-new-cluster`.
//!
//! Clients may have seen later revisions than the older state knows of. If those were issued again, a
//! resumed watch would skip writes without an error. The store therefore continues above all of them,
//! and marks that revision as compacted, so that such a watch fails and its client lists again.

use kelson_base::clock::Clock;
use kelson_base::config::Config;

/// The least distance from the highest known revision: a week at 1,500 writes per second.
const MARGIN: i64 = 1_000_000_000;
/// 2026-01-01, at which the revision that follows the clock is 0.
const EPOCH_UNIX_MICROS: i64 = 1_767_225_600_000_000;
/// That revision grows by 100,000 per second.
const MICROS_PER_REVISION: i64 = 10;

/// Returns the new revision if several members choose it separately and must agree. `known` is the
/// highest revision of the source and its backups. The result is rounded up, so that it rarely
/// changes if the backups grow between two of the restores.
pub fn for_each_member(known: i64) -> i64 {
    (known / MARGIN).saturating_add(2).saturating_mul(MARGIN)
}

/// Returns the new revision if one process chooses it for the whole cluster. It follows the clock, at
/// a rate that no cluster sustains, so it also exceeds the revisions of earlier restores that have left
/// no trace. It has at most 14 digits until 2057, which is all that Lua's clients print of a number.
pub fn for_cluster(known: i64, clock: &Clock) -> i64 {
    choose_by_time(known, i64::try_from(clock.unix_time().as_micros()).unwrap_or(0))
}

/// Returns true if a store has more likely gone from revision `from` to `to` by a bump than by writes.
pub fn is_likely_bump(from: i64, to: i64) -> bool {
    to.saturating_sub(from) >= MARGIN / 2
}

/// Returns the number of revisions by which the member of `config` advances a state at `revision`,
/// unless the operator gives one. `known` may be a higher revision from the backups.
pub fn default_amount(config: &Config, revision: i64, known: i64) -> u64 {
    let known = known.max(revision);
    let is_alone = config.initial_cluster.len() <= 1;
    if is_alone { for_cluster(known, &Clock::system()) } else { for_each_member(known) }.abs_diff(revision)
}

fn choose_by_time(known: i64, unix_micros: i64) -> i64 {
    let by_clock = (unix_micros - EPOCH_UNIX_MICROS) / MICROS_PER_REVISION;
    // A clock that is this close to the epoch has not been set.
    if by_clock > known.max(for_each_member(0)) { by_clock } else { for_each_member(known) }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: i64 = EPOCH_UNIX_MICROS + 30_000_000_000_000;
    const BY_CLOCK: i64 = 3_000_000_000_000;

    #[test]
    fn separate_restores_agree_while_the_backups_grow() {
        for (known, expected) in [(1, 2 * MARGIN), (MARGIN - 1, 2 * MARGIN), (2 * MARGIN + 22, 4 * MARGIN)] {
            assert_eq!(for_each_member(known), expected, "{known}");
        }
    }

    #[test]
    fn clock_decides_only_if_it_is_set_and_ahead() {
        for (case, known, unix_micros, expected) in [
            ("a first restore", 22, NOW, BY_CLOCK),
            ("a second restore, a second later", BY_CLOCK + 22, NOW + 1_000_000, BY_CLOCK + 100_000),
            ("a clock that starts at 1970", 22, 60_000_000, 2 * MARGIN),
            ("a clock that is behind an earlier restore", BY_CLOCK + 22, NOW - 5, BY_CLOCK + 2 * MARGIN),
        ] {
            assert_eq!(choose_by_time(known, unix_micros), expected, "{case}");
        }
    }
}
