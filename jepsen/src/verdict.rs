//! The verdict of a run and the exit code that it maps to.

use serde::{Deserialize, Serialize};

use crate::target::ServerFailed;

/// The result of a run, which determines the exit code.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Verdict {
    /// No anomalies were found, and the faults took effect.
    Valid,
    /// The server violated a guarantee.
    Invalid,
    /// No anomalies were found, but too few faults took effect or the harness failed.
    Inconclusive,
}

impl Verdict {
    /// Returns 0 for valid, 1 for invalid and 2 for inconclusive.
    pub fn exit_code(self) -> u8 {
        match self {
            Self::Valid => 0,
            Self::Invalid => 1,
            Self::Inconclusive => 2,
        }
    }

    /// Classifies the error that aborted a run: invalid if the server failed, otherwise
    /// inconclusive.
    pub fn of_error(error: &anyhow::Error) -> Self {
        if error.is::<ServerFailed>() { Self::Invalid } else { Self::Inconclusive }
    }

    /// Returns the worse verdict. Invalid is worse than inconclusive, which is worse than valid.
    pub fn worse(self, other: Self) -> Self {
        match (self, other) {
            (Self::Invalid, _) | (_, Self::Invalid) => Self::Invalid,
            (Self::Inconclusive, _) | (_, Self::Inconclusive) => Self::Inconclusive,
            _ => Self::Valid,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn aborted_run_is_invalid_only_if_server_failed() {
        let ended = |log: &str| ServerFailed::from_log("member 0 ended".into(), log).context("a run");
        assert_eq!(Verdict::of_error(&ended("fatal: the log has a hole")), Verdict::Invalid);
        assert_eq!(Verdict::of_error(&ended("bind: Address already in use (os error 98)")), Verdict::Inconclusive);
        assert_eq!(Verdict::of_error(&anyhow::anyhow!("no such file")), Verdict::Inconclusive);
    }
}
