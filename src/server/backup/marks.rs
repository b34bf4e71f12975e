//! Records when entries were applied, for restores by time. Every member does, because a follower
//! may have to upload the entries that a leader could not.

use kelson_base::blocking;

use super::source::{BackupSource, TimeMark};

/// Maximum number of marks. At the limit, the older half loses every second mark.
const MARKS_MAX: usize = 4096;

/// The recent time marks of one member.
#[derive(Default)]
pub(crate) struct TimeMarks {
    /// Oldest first.
    marks: Vec<TimeMark>,
    /// The applied index at the last mark.
    applied_index: u64,
}

impl TimeMarks {
    /// Adds a mark if commands were applied since the last one.
    pub(crate) async fn record(&mut self, source: &BackupSource) {
        let (applied_index, source) = (source.applied_index(), source.clone());
        if applied_index == self.applied_index {
            return;
        }
        let Ok(mark) = blocking::spawn(move || source.time_mark()).await else { return };
        self.applied_index = applied_index;
        if self.marks.len() >= MARKS_MAX {
            let mut positions = 0_usize..;
            self.marks.retain(|_| positions.next().is_some_and(|at| at >= MARKS_MAX / 2 || at.is_multiple_of(2)));
        }
        if mark.index > self.marks.last().map_or(0, |last| last.index) {
            self.marks.push(mark);
        }
    }

    /// Returns the marks of the entries from `index` on.
    pub(crate) fn since(&self, index: u64) -> &[TimeMark] {
        &self.marks[self.marks.partition_point(|mark| mark.index < index)..]
    }
}
