//! The figures that a migration shows in its progress line and its metrics.

use std::sync::Arc;

use kelson_base::config::go_parse::byte_size;
use parking_lot::Mutex;

/// The follower updates the figures, and the metrics listener reads them.
pub(crate) type SharedProgress = Arc<Mutex<Progress>>;

/// The latest figures. After a switch, the source is the side that serves the clients.
#[derive(Clone, Debug, Default)]
pub(crate) struct Progress {
    /// The last revision that the target has.
    pub revision: i64,
    /// The source's revision at the last contact.
    pub source_revision: i64,
    /// The time of the last contact; 0 if there has been none.
    pub heard_unix_seconds: u64,
    /// The last revision at which both sides were found equal; 0 if there is none yet.
    pub verified_revision: i64,
    /// The time of that comparison.
    pub verified_unix_seconds: u64,
    /// The size of the target's data.
    pub bytes: u64,
    /// The size of the source's data.
    pub source_bytes: u64,
    /// True from a detected difference until the next successful comparison.
    pub has_diverged: bool,
    /// With a listener, true if clients are forwarded to the cluster of `--to`.
    pub is_switched: Option<bool>,
}

impl Progress {
    /// Returns the number of revisions that the target lacks.
    pub(crate) fn lag(&self) -> i64 {
        (self.source_revision - self.revision).max(0)
    }

    /// Formats the progress line.
    pub(crate) fn line(&self, source: &str) -> String {
        let verified = match self.verified_revision {
            0 => "not verified yet".to_owned(),
            revision => format!("verified at {revision}"),
        };
        format!(
            "revision {}, {} behind {source}; {verified}; {} there, {} in the copy",
            self.revision,
            self.lag(),
            byte_size(self.source_bytes),
            byte_size(self.bytes)
        )
    }

    /// Formats the metrics for Prometheus. Returns `None` while there is nothing to report.
    pub(crate) fn metrics(&self) -> Option<String> {
        if self.heard_unix_seconds == 0 && self.is_switched.is_none() {
            return None;
        }
        let series: [(&str, i128); 9] = [
            ("revision", self.revision.into()),
            ("source_revision", self.source_revision.into()),
            ("heard_timestamp_seconds", self.heard_unix_seconds.into()),
            ("lag_revisions", self.lag().into()),
            ("verified_revision", self.verified_revision.into()),
            ("verified_timestamp_seconds", self.verified_unix_seconds.into()),
            ("size_bytes", self.bytes.into()),
            ("source_size_bytes", self.source_bytes.into()),
            ("diverged", self.has_diverged.into()),
        ];
        let switched = self.is_switched.map(|is_switched| ("switched", is_switched.into()));
        Some(
            series
                .into_iter()
                .chain(switched)
                .map(|(name, value)| format!("kelson_standby_{name} {value}\n"))
                .collect(),
        )
    }
}
