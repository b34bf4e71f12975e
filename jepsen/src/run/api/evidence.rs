//! Finds the evidence of a rebuild, which clients cannot see, in a member's log and data directory.

use std::collections::BTreeSet;
use std::io::{self, Read, Seek, SeekFrom};
use std::path::PathBuf;

use crate::cluster::Cluster;

/// A log message, and its field that holds a Raft index.
type Line = (&'static str, &'static str);

/// kelson's and etcd's messages after an install.
pub const INSTALLED: &[Line] =
    &[("snapshot installed", "applied_index"), ("applied snapshot", "incoming-leader-snapshot-index")];
/// kelson's message with the index of the manifest from which it starts.
pub const LOADED: &[Line] = &[("loaded state; replaying the WAL", "applied_index")];

/// kelson's messages when it recovers from damaged files, which hides the damage from clients.
const REPAIRS: [&str; 3] =
    ["rewrote a damaged data file", "replaced the corrupt state", "starting without unusable files"];

/// The part of a member's log that is written after this value was created.
pub struct LogTail {
    path: PathBuf,
    offset: u64,
}

impl LogTail {
    pub fn new(cluster: &Cluster, member: u32) -> io::Result<Self> {
        let path = cluster.log(member);
        Ok(Self { offset: path.metadata()?.len(), path })
    }

    /// Returns the highest index in any of these messages.
    pub fn index(&self, lines: &[Line]) -> io::Result<Option<u64>> {
        let mut file = std::fs::File::open(&self.path)?;
        file.seek(SeekFrom::Start(self.offset))?;
        let mut bytes = Vec::new();
        file.read_to_end(&mut bytes)?;
        Ok(highest_index(&String::from_utf8_lossy(&bytes), lines))
    }
}

fn highest_index(log: &str, lines: &[Line]) -> Option<u64> {
    let index = |text: &str| {
        let (_, field) = lines.iter().find(|(message, _)| text.contains(message))?;
        let (_, rest) = text.split_once(field)?;
        rest.trim_start_matches(['"', ':', '=', ' ']).split(|c: char| !c.is_ascii_digit()).next()?.parse().ok()
    };
    log.lines().filter_map(index).max()
}

/// Returns the first line of a member's log that reports a repair.
pub fn repair(cluster: &Cluster, member: u32) -> io::Result<Option<String>> {
    let log = std::fs::read(cluster.log(member))?;
    let is_repair = |line: &&str| REPAIRS.iter().any(|message| line.contains(message));
    Ok(String::from_utf8_lossy(&log).lines().find(is_repair).map(str::to_owned))
}

/// Returns a kelson member's data files. Other servers have none.
pub fn data_files(cluster: &Cluster, member: u32) -> io::Result<BTreeSet<PathBuf>> {
    let entries = match std::fs::read_dir(cluster.volume(member).join("data/member/state/data")) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(BTreeSet::new()),
        entries => entries?,
    };
    let mut files = entries.map(|entry| Ok(entry?.path())).collect::<io::Result<BTreeSet<_>>>()?;
    files.retain(|path| path.extension().is_some_and(|extension| extension == "data"));
    Ok(files)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn index_comes_only_from_the_named_message() {
        let log = r#"{"msg":"snapshot installed","applied_index":7,"revision":90}
            {"msg":"loaded state; replaying the WAL","revision":80,"applied_index":30}
            {"msg":"applied snapshot","current-snapshot-index":70,"incoming-leader-snapshot-index":12}"#;
        assert_eq!(highest_index(log, INSTALLED), Some(12));
        assert_eq!(highest_index(log, LOADED), Some(30));
        assert_eq!(highest_index("applied_index=5", LOADED), None);
    }
}
