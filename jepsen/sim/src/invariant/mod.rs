//! Safety invariants, checked throughout a simulation. Each checker is a state machine that
//! consumes events and reports violations. The checkers do not depend on the simulator, so unit
//! tests can feed them invalid traces.

pub mod applied;
pub mod batch;
pub mod identity;
pub mod leader;
pub mod lease;
pub mod log;
pub mod state;
pub mod watch;

/// An invariant violation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InvariantViolation {
    /// The name of the invariant.
    pub invariant: &'static str,
    /// A description of the expected and observed behaviour.
    pub text: String,
}

/// The result of checking one event.
pub type InvariantResult = Result<(), InvariantViolation>;
