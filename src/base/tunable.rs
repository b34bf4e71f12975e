//! Constants that have a second value in unit tests, so that small inputs reach every code path.
//!
//! The unit tests of the store and the server use the small values, unless
//! `KELSON_TEST_SCALE=production` is set. The scale applies to the whole process, because work runs
//! on background threads. Other builds ignore the variable.

use std::sync::OnceLock;

/// Selects the values for unit tests: `small` or `production`.
pub const SCALE_VARIABLE: &str = "KELSON_TEST_SCALE";

/// True if unit tests use the small values. Empty outside unit tests.
static IS_SMALL_TEST: OnceLock<bool> = OnceLock::new();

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

    /// Returns the value in effect.
    #[inline(always)]
    pub fn get(self) -> T {
        let is_simulated = cfg!(feature = "simulation") && self.is_small_in_simulation;
        let is_small = IS_SMALL_TEST.get().copied().unwrap_or(is_simulated);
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

/// Selects the scale for unit tests. A crate's test executable calls it before `main`, because
/// `cfg(test)` does not reach the crates that it depends on.
pub fn use_test_scale() {
    IS_SMALL_TEST.get_or_init(|| match std::env::var(SCALE_VARIABLE).as_deref() {
        Err(_) | Ok("small") => true,
        Ok("production") => false,
        Ok(other) => panic!("{SCALE_VARIABLE} must be small or production, not {other:?}"),
    });
}
