//! The interface between the replication loop and the copy that it maintains.

use std::fmt::Display;

use futures_util::future::BoxFuture;
use kelson_base::proto::{Record, mvccpb};

use super::connection::{Connection, MemberStatus};
use super::error::{Error, Result};
use super::progress::Progress;
use super::verify::{Copies, Reader};

/// TTL given to a lease that has already ended on the source. The deletion of its keys follows in
/// the watch.
pub(crate) const ENDED_LEASE_TTL_SECONDS: i64 = 60;

/// The leases whose TTL [`Target::sync_leases`] looks up.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum LeaseCheck {
    /// Those that the target lacks.
    New,
    /// All, because a revoked ID can be granted again with another TTL.
    All,
    /// Like `New`, when the target has the source's final revision. Any difference is an error.
    FinalNew,
    /// Like `All`, when the target has the source's final revision.
    FinalAll,
}

impl LeaseCheck {
    /// Returns true if the TTLs of known leases are looked up too.
    pub(crate) fn covers_all(self) -> bool {
        matches!(self, Self::All | Self::FinalAll)
    }

    /// Returns true if the leases must be equal afterwards.
    pub(crate) fn is_final(self) -> bool {
        matches!(self, Self::FinalNew | Self::FinalAll)
    }
}

/// A data directory or a running cluster that receives the source's changes.
pub(crate) trait Target {
    /// The next step for the operator when the target cannot be brought up to date.
    const START_OVER: &str;
    /// True if there may be no final check of the leases. All TTLs are then compared on a timer,
    /// although replication waits for that.
    const FINISHES_WITHOUT_SOURCE: bool;

    /// Does the part of [`Target::attach`] that must not wait for an absent source. Returns true if
    /// an earlier run has left the target waiting for the source.
    async fn open(&mut self) -> Result<bool>;

    /// Checks that the target belongs to `source`, and prepares it for the calls below.
    async fn attach(&mut self, source: &Connection) -> Result<()>;

    /// Makes the next [`Target::attach`] start from a new snapshot. Returns false if it cannot.
    fn request_snapshot(&mut self) -> bool;

    /// Returns the last revision that the target has.
    fn revision(&self) -> i64;

    /// Durably applies the complete revisions that follow [`Target::revision`].
    async fn apply(&mut self, source: &Connection, events: Vec<mvccpb::Event>) -> Result<()>;

    /// Discards the history before `revision`, unless that has been done.
    async fn compact(&mut self, revision: i64) -> Result<()>;

    /// Grants and revokes leases to match the source. No event reveals a lease without keys.
    async fn sync_leases(&mut self, source: &Connection, check: LeaseCheck) -> Result<()>;

    /// Runs the target's periodic checks, and returns the size of its data in bytes.
    async fn poll(&mut self, source: &Connection, progress: &Progress) -> Result<u64>;

    /// Checks that users and roles equal the source's. No watch reports their changes.
    async fn check_users(&mut self, source: &Connection) -> Result<()>;

    /// Returns a reader of the target.
    fn reader(&self) -> Reader;

    /// Returns the target's copies of the data that are compared.
    fn copies(&self) -> BoxFuture<'static, Result<Copies>>;
}

/// Returns the source's revision. Fails if it is below the target's `revision`.
pub(crate) async fn require_not_ahead(source: &Connection, revision: i64) -> Result<i64> {
    match source.revision().await? {
        latest if latest >= revision => Ok(latest),
        latest => Err(Error::Diverged(format!(
            "{} is at revision {latest}, below the copy's revision {revision}",
            source.endpoint()
        ))),
    }
}

/// Fails if `source` encrypts its data at rest, unless `copy` does too or may be plaintext.
pub(crate) fn require_no_leak(
    source: impl Display,
    status: &MemberStatus,
    copy: impl Display,
    is_allowed: bool,
) -> Result<()> {
    if !status.is_encrypted || is_allowed {
        return Ok(());
    }
    Err(Error::Fatal(format!(
        "{source} encrypts its data, and {copy} would store a copy unencrypted: give that copy --encryption-key-file \
         or --encryption-kms, or start kelson migrate with --in-clear"
    )))
}

/// Returns the revision of an event.
pub(crate) fn revision_of(event: &mvccpb::Event) -> i64 {
    event.kv.as_ref().map_or(0, Record::mod_revision)
}

/// Returns the size of the records in `events`.
pub(crate) fn bytes_of(events: &[mvccpb::Event]) -> usize {
    events.iter().filter_map(|event| event.kv.as_ref()).map(|record| record.as_bytes().len()).sum()
}
