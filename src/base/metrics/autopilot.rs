//! Metrics of automatic repairs and leader placement, updated by `autopilot`.

use prometheus::{IntCounterVec, IntGauge};

use super::Registrar;

/// An action that a leader takes without an operator.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AutopilotAction {
    /// A member that lost its data got a new ID.
    ReplaceWiped,
    /// A new or returning member was added.
    Admit,
    /// A new member caught up and became a voter.
    Promote,
    /// A spare replaced an unreachable member.
    ReplaceDead,
    /// Leadership moved to a member with a higher priority.
    TransferPriority,
    /// Leadership moved to a member with a much faster disk.
    TransferSlowDisk,
    /// Leadership moved away from a nearly full disk.
    TransferLowSpace,
}

/// Values of the `action` label, in the order of the variants.
const ACTIONS: [&str; 7] = [
    "replace_wiped",
    "admit",
    "promote",
    "replace_dead",
    "transfer_priority",
    "transfer_slow_disk",
    "transfer_low_space",
];

/// Automatic repairs and leader placement.
#[expect(missing_docs, reason = "each field is described by its help text")]
pub struct Autopilot {
    actions: IntCounterVec,
    pub enabled: IntGauge,
    pub failure_tolerance: IntGauge,
    pub spares: IntGauge,
    pub waiting: IntGauge,
    pub members_to_upgrade: IntGauge,
}

impl Autopilot {
    pub(super) fn new(registrar: &Registrar) -> Self {
        let actions = registrar.counter_vec(
            "kelson_autopilot_actions_total",
            "Automatic membership changes and leadership transfers that this member made as the leader.",
            &["action"],
        );
        // Start at zero, so that an alert sees the first action as an increase.
        for action in ACTIONS {
            actions.with_label_values(&[action]).reset();
        }
        Self {
            actions,
            enabled: registrar.gauge(
                "kelson_autopilot_enabled",
                "1 if a member has --self-heal, --spare or --leader-priority. Otherwise all autopilot gauges are 0.",
            ),
            failure_tolerance: registrar
                .gauge("kelson_autopilot_failure_tolerance", "Further voters that can fail without a loss of quorum."),
            spares: registrar.gauge("kelson_autopilot_spares", "Reachable spares."),
            waiting: registrar.gauge("kelson_autopilot_waiting", "Conditions that repairs are waiting for."),
            members_to_upgrade: registrar
                .gauge("kelson_autopilot_members_to_upgrade", "Members whose release is too old for this cluster."),
        }
    }

    /// Counts a completed action.
    pub fn count(&self, action: AutopilotAction) {
        self.actions.with_label_values(&[ACTIONS[action as usize]]).inc();
    }
}
