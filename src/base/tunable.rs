//! Constants that have a second value in unit tests, so that small inputs reach every code path.
//!
//! Unit tests use the small values unless `KELSON_TEST_SCALE=production` is set. The scale applies
//! to the whole process, because work runs on background threads. Other builds ignore the variable.

/// A constant with a production value and a value for small-scale tests.
#[derive(Clone, Copy, Debug)]
pub struct Tunable<T: Copy> {
    production: T,
    small: T,
    is_small_in_simulation: bool,
}

impl<T: Copy> Tunable<T> {
    /// Creates a tunable that is `small` only in unit tests.
    pub const fn new(production: T, small: T) -> Self {
        Self { production, small, is_small_in_simulation: false }
    }

    /// Creates a tunable that is `small` in unit tests and in the simulation.
    pub const fn small_in_simulation(production: T, small: T) -> Self {
        Self { production, small, is_small_in_simulation: true }
    }

    /// Returns the value in effect. Outside unit tests, this folds to a constant.
    #[inline(always)]
    pub fn get(self) -> T {
        let is_small = is_small_test().unwrap_or(cfg!(feature = "simulation") && self.is_small_in_simulation);
        if is_small { self.small } else { self.production }
    }

    /// Returns the production value at any scale, for compile-time assertions.
    pub const fn production(self) -> T {
        self.production
    }
}

/// Returns the size of a slow test: `long` if `KELSON_TEST_LONG` is set, and otherwise `short`.
pub fn test_size<T>(short: T, long: T) -> T {
    if std::env::var_os("KELSON_TEST_LONG").is_some() { long } else { short }
}

/// Returns true if a debug build bootstraps without listening for former peers. The integration
/// tests bootstrap hundreds of clusters, on ports that they have reserved. The variable lacks the
/// prefix `KELSON_`, under which a member warns of names that set no flag.
pub fn skips_listening() -> bool {
    cfg!(debug_assertions) && std::env::var_os("TEST_KELSON_SKIP_LISTENING").is_some()
}

#[cfg(test)]
const SCALE_VARIABLE: &str = "KELSON_TEST_SCALE";

/// Returns whether unit tests use the small values, or `None` outside unit tests.
#[cfg(test)]
fn is_small_test() -> Option<bool> {
    static IS_SMALL: std::sync::OnceLock<bool> = std::sync::OnceLock::new();
    Some(*IS_SMALL.get_or_init(|| match std::env::var(SCALE_VARIABLE).as_deref() {
        Err(_) | Ok("small") => true,
        Ok("production") => false,
        Ok(other) => panic!("{SCALE_VARIABLE} must be small or production, not {other:?}"),
    }))
}

#[cfg(not(test))]
#[inline(always)]
fn is_small_test() -> Option<bool> {
    None
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    /// Filters for tests that do not assume small sizes. None may match the test that runs them.
    const FILTERS: &[&str] = &[
        "values_follow_the_scale",
        "property::store_matches_the_model",
        "key_index::tests::",
        "records_round_trip_in_every_mode",
        "key_index::key_count_log::",
        "revisions_stay_ordered_across_runs",
        "etcd_snapshot_round_trips_through_writer",
        "conversion_matches_loading_and_rewriting",
        "failed_background_write_fails_every_sync",
        "transfer_applies_the_key_of_the_receiver",
        "tombstones_of_all_keys_fit_in_the_announced_space",
        #[cfg(feature = "full")]
        "snapshot_install_is_atomic_across_crashes",
        #[cfg(feature = "full")]
        "raft_resumes_after_interrupted_snapshot_install",
    ];

    #[test]
    fn values_follow_the_scale() {
        let expected = std::env::var(SCALE_VARIABLE).unwrap_or_else(|_| "small".to_owned());
        assert_eq!(Tunable::new("production", "small").get(), expected);
        assert_eq!(Tunable::small_in_simulation("production", "small").get(), expected);
    }

    #[test]
    fn selected_tests_pass_at_production_scale() {
        let output = Command::new(std::env::current_exe().unwrap())
            .args(["--format=pretty", "--color=never", "--test-threads=2"])
            .args(FILTERS)
            .env(SCALE_VARIABLE, "production")
            .env("PROPTEST_CASES", "24")
            .env_remove("RUST_TEST_NOCAPTURE")
            .output()
            .unwrap();
        let stdout = String::from_utf8_lossy(&output.stdout);
        assert!(output.status.success(), "{stdout}{}", String::from_utf8_lossy(&output.stderr));
        for filter in FILTERS {
            let has_run = stdout.lines().any(|line| line.contains(*filter) && line.ends_with(" ok"));
            assert!(has_run, "no test matches {filter}:\n{stdout}");
        }
    }
}
