//! The settings for self-healing, spares and leader placement.

use std::time::Duration;

use super::Config;

/// The default of [`Autopilot::replace_dead_after`], long enough for a machine to reboot.
pub const DEFAULT_REPLACE_DEAD_AFTER: Duration = Duration::from_secs(5 * 60);

/// How a member takes part in the automatic repair of its cluster. All of it is off by default.
/// Kelson extension.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Autopilot {
    /// Rejoin the cluster under a new ID if the data directory is empty or corrupt, and bootstrap a
    /// cluster only if no initial member has data.
    pub self_heal: bool,
    /// Join as a learner that the leader promotes in place of a dead voter.
    pub spare: bool,
    /// Time for which a voter must be unreachable before a spare replaces it. Zero means never.
    pub replace_dead_after: Duration,
    /// The healthy voter with the highest priority leads. `None` counts as 1.
    pub leader_priority: Option<u32>,
    /// True if `replace_dead_after` was given explicitly, even with its default value.
    #[doc(hidden)]
    pub is_replace_dead_after_given: bool,
}

impl Default for Autopilot {
    fn default() -> Self {
        Self {
            self_heal: false,
            spare: false,
            replace_dead_after: DEFAULT_REPLACE_DEAD_AFTER,
            leader_priority: None,
            is_replace_dead_after_given: false,
        }
    }
}

impl Config {
    /// Returns [`Config::autopilot`], to change it.
    pub fn autopilot_mut(&mut self) -> &mut Autopilot {
        &mut self.autopilot
    }
}
