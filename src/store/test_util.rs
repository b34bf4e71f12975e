//! Fixtures that the unit tests of this crate share with those of the server. They are always
//! compiled, because a Cargo feature would make `cargo test` and `cargo build` differ.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;

use crate::persist::manifest::{Manifest, NAMES};
use crate::persist::snapshot::Snapshots;
use crate::persist::snapshot::transfer::Outgoing;
use crate::storage::data_file::{DataFiles, Options};
use crate::storage::fs::Disk;

/// The directory of the data files.
pub const DIR: &str = "/files";
/// Transfer chunk size, chosen not to divide the page size.
const CHUNK_BYTES: usize = 777;

/// Opens [`DIR`] as a start does.
pub fn open(disk: &(impl Disk + Clone + 'static)) -> Snapshots {
    open_with(disk, &Options::default())
}

/// Opens [`DIR`] with `options`.
pub(crate) fn open_with(disk: &(impl Disk + Clone + 'static), options: &Options) -> Snapshots {
    let dir = DataFiles::open(Arc::new(disk.clone()), DIR.into(), options.clone()).unwrap();
    let (snapshots, copies) = Snapshots::scan(dir).unwrap();
    assert_eq!(copies.errors, [""; 0]);
    snapshots.adopt(copies.newest.map(|stored| Manifest::open(snapshots.dir(), stored).unwrap())).unwrap();
    snapshots
}

/// Returns all bytes of a transfer.
pub fn stream_of(manifest: &Manifest, received: &[u64]) -> io::Result<Vec<u8>> {
    let mut outgoing = Outgoing::new(manifest, received);
    let stream = outgoing.by_ref().collect::<io::Result<Vec<_>>>()?.concat();
    assert_eq!(stream.len() as u64, outgoing.bytes);
    Ok(stream)
}

/// Receives a transfer in chunks, without committing it.
pub fn receive(to: &Snapshots, stream: &[u8]) -> io::Result<Arc<Manifest>> {
    let mut incoming = to.receive();
    stream.chunks(CHUNK_BYTES).try_for_each(|chunk| incoming.write_all(chunk))?;
    incoming.finish()
}

/// Asserts that the directory holds exactly the manifest's files, once the unused ones are deleted.
#[track_caller]
pub fn assert_no_leftovers(snapshots: &Snapshots) {
    snapshots.dir().remove_unused();
    let named: BTreeSet<_> =
        snapshots.manifest().iter().flat_map(|manifest| &manifest.files).map(|file| file.meta().name()).collect();
    let mut found = snapshots.dir().list().unwrap();
    found.retain(|name| !NAMES.contains(&name.as_str()));
    assert_eq!(found, named);
}

/// Runs the tests of this executable that match `filters` again, with the production values of all
/// tunables. No filter may match the calling test.
pub fn assert_pass_at_production_scale(filters: &[&str]) {
    let output = std::process::Command::new(std::env::current_exe().unwrap())
        .args(["--format=pretty", "--color=never", "--test-threads=2"])
        .args(filters)
        .env(kelson_base::tunable::SCALE_VARIABLE, "production")
        .env("PROPTEST_CASES", "24")
        .env_remove("RUST_TEST_NOCAPTURE")
        .output()
        .unwrap();
    let stdout = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success(), "{stdout}{}", String::from_utf8_lossy(&output.stderr));
    for filter in filters {
        let has_run = stdout.lines().any(|line| line.contains(*filter) && line.ends_with(" ok"));
        assert!(has_run, "no test matches {filter}:\n{stdout}");
    }
}
