//! Prints the records of the `api` workload for people. The alternate format shortens nothing.

use std::fmt::{Display, Formatter, Result};

use super::message::{Outcome, Record, Request};

impl Display for Request {
    fn fmt(&self, to: &mut Formatter<'_>) -> Result {
        let part = match self {
            Self::WatchCreate(_) => "create ",
            Self::WatchAdd(_) => "create on the same stream ",
            Self::WatchCancel(_) => "cancel ",
            Self::WatchEvents(_) => "all events of ",
            _ => "",
        };
        write!(to, "{} {part}", self.method())?;
        self.decoded().fmt(to)
    }
}

impl Display for Outcome {
    fn fmt(&self, to: &mut Formatter<'_>) -> Result {
        match self {
            Self::Ok(response) => response.decoded().fmt(to),
            Self::Rejected(error) => write!(to, "error \"{error}\""),
            Self::Unserved(error) => write!(to, "not served ({error})"),
            Self::Indeterminate(error) => write!(to, "indeterminate, so it may apply once or never ({error})"),
        }
    }
}

impl Record {
    /// Returns the ID, the time, the member and the user.
    pub(super) fn origin(&self) -> String {
        let user = if self.user.is_empty() { String::new() } else { format!(", user {}", self.user) };
        format!("#{} ({:.3} s, member {}{user})", self.id, self.start as f64 / 1e9, self.node)
    }
}

impl Display for Record {
    fn fmt(&self, to: &mut Formatter<'_>) -> Result {
        write!(to, "{} ", self.origin())?;
        self.request.fmt(to)?;
        // A response can hold the whole store, so it is always shortened.
        write!(to, " => {}", self.outcome)
    }
}
