//! The flusher's check that the member's directories exist and are writable. Open files hide such a
//! fault, and the next flush or WAL segment may be hours away. The check writes nothing.

use std::io;

use super::Context;
use crate::storage::data_file::with_path;

pub(super) fn run(context: &Context) -> io::Result<()> {
    let files = context.dir();
    let _guard = files.enter()?;
    let check = |dir| files.disk().check_writable(dir).map_err(|error| with_path(dir, error));
    for dir in context.disk_space.dirs() {
        if !files.disk().exists(dir).map_err(|error| with_path(dir, error))? {
            return Err(with_path(dir, io::ErrorKind::NotFound.into()));
        }
        check(dir)?;
    }
    // This directory may be missing, because a commit creates it again.
    check(files.path())
}
