//! [`Setting`]: the identity of a restore, and the marks that keep it from happening twice.
//!
//! A mark is a digest of some text. The data directory stores marks, running members report them, and
//! the backup location holds them as objects. They are compared across releases, so the texts must
//! not change.

use aws_lc_rs::digest::{SHA256, digest};
use kelson_base::config::Startup;
use kelson_base::proto::peer::RestoreReport;

/// The marks of one set of `--restore-*` flags.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Setting {
    /// Covers all the flags, which the members must agree on.
    pub id: u64,
    /// Covers `--restore-id`.
    label: u64,
    /// Covers the source and `--restore-at`, if that is set.
    point: Option<u64>,
}

/// The relation of a setting to the restores that have happened.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Status {
    /// It asks for a new restore.
    Pending,
    /// It has taken effect.
    Used,
    /// It has the label of an earlier restore, or none, but other flags. An edit of leftover flags must
    /// not start a restore, and a request for one must not be ignored.
    Changed,
}

fn mark(parts: &[&str]) -> u64 {
    let hash = digest(&SHA256, parts.join("\0").as_bytes());
    hash.as_ref()[..8].iter().fold(0, |mark, byte| mark << 8 | u64::from(*byte))
}

impl Setting {
    /// Returns `None` without `--restore-from`.
    pub(crate) fn of(startup: &Startup) -> Option<Self> {
        let (from, at, label) =
            (startup.restore_from.trim_end_matches('/'), startup.restore_at.trim(), &startup.restore_id);
        let mode = if startup.restore_replica { "replica" } else { "" };
        (!startup.restore_from.is_empty()).then(|| Self {
            id: mark(&["setting", from, at, label, mode]),
            label: mark(&["label", label]),
            point: (!at.is_empty()).then(|| mark(&["point", from, at])),
        })
    }

    /// Compares the setting with the `marks` of earlier restores.
    pub(crate) fn status(self, marks: &[u64]) -> Status {
        match (marks.contains(&self.id), marks.contains(&self.label)) {
            (true, _) => Status::Used,
            (false, true) => Status::Changed,
            (false, false) => Status::Pending,
        }
    }

    /// Returns the marks that this restore leaves. Any restore uses up the empty label.
    pub(super) fn marks(self) -> Vec<u64> {
        [self.id, self.label, mark(&["label", ""])].into_iter().chain(self.point).collect()
    }

    /// Returns true if an earlier restore had the same `--restore-at`, which may thus be left over.
    pub(super) fn has_used_point(self, marks: &[u64]) -> bool {
        self.point.is_some_and(|point| marks.contains(&point))
    }

    /// Returns the mark of a seed that has found a running cluster. It forbids this restore for good.
    pub(super) fn refusal_mark(self) -> u64 {
        mark(&["refused", &self.id.to_string()])
    }

    /// Returns the mark with which the seed records the data that it has agreed to replace at `member`.
    pub(super) fn data_mark(self, member: &str, report: &RestoreReport) -> u64 {
        let data = report.data.unwrap_or_default();
        let content = format!("{} {} {}", data.revision, data.auth_revision, data.is_auth_enabled);
        mark(&["data", &self.id.to_string(), member, &content])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn setting(from: &str, at: &str, label: &str, restore_replica: bool) -> Setting {
        let mut startup = Startup::default();
        startup.restore_from = from.into();
        startup.restore_at = at.into();
        startup.restore_id = label.into();
        startup.restore_replica = restore_replica;
        Setting::of(&startup).unwrap()
    }

    #[test]
    fn marks_are_stable() {
        assert_eq!(Setting::of(&Startup::default()), None);
        let expected = [0x4914_0261_9692_bca3, 0x13f7_8fd5_d715_76c0, 0x3f73_b82f_1d3b_fdba, 0xe72d_06b9_412a_b76d];
        assert_eq!(setting("s3://b/p", "7", "one", false).marks(), expected);
    }

    #[test]
    fn only_a_new_label_asks_for_another_restore() {
        let marks = setting("s3://b/p", "7", "one", true).marks();
        for (case, later, status, has_used_point) in [
            ("left in place", setting("s3://b/p/", "7", "one", true), Status::Used, true),
            ("without the label", setting("s3://b/p", "7", "", true), Status::Changed, true),
            ("without replica mode", setting("s3://b/p", "7", "one", false), Status::Changed, true),
            ("another source", setting("survivor", "", "one", false), Status::Changed, false),
            ("a leftover point", setting("s3://b/p", "7", "two", false), Status::Pending, true),
            ("another point", setting("s3://b/p", "8", "two", false), Status::Pending, false),
        ] {
            assert_eq!((later.status(&marks), later.has_used_point(&marks)), (status, has_used_point), "{case}");
            assert_eq!(later.status(&[]), Status::Pending, "{case}");
        }
    }
}
