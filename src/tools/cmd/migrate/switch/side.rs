//! Names the two clusters of a switch, whichever of them serves the clients.

use std::fmt;
use std::ops::Index;

use serde::{Deserialize, Serialize};

/// One of the two clusters.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Side {
    /// The cluster of `--from`.
    Source,
    /// The cluster of `--to`.
    Target,
}

impl Side {
    /// Returns the opposite side.
    pub(crate) fn other(self) -> Self {
        match self {
            Self::Source => Self::Target,
            Self::Target => Self::Source,
        }
    }
}

impl fmt::Display for Side {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(match self {
            Self::Source => "source",
            Self::Target => "target",
        })
    }
}

/// A value for each side.
pub(crate) struct Sides<T> {
    /// The value for [`Side::Source`].
    pub source: T,
    /// The value for [`Side::Target`].
    pub target: T,
}

impl<T> Sides<T> {
    /// Converts both values.
    pub(crate) fn map<U>(&self, convert: impl Fn(&T) -> U) -> Sides<U> {
        Sides { source: convert(&self.source), target: convert(&self.target) }
    }
}

impl<T> Index<Side> for Sides<T> {
    type Output = T;

    fn index(&self, side: Side) -> &T {
        match side {
            Side::Source => &self.source,
            Side::Target => &self.target,
        }
    }
}
