//! Rewrites `src/base/proto/generated/`, which is checked in so that building kelson needs no
//! protobuf compiler. After changing a `.proto` file, run
//! `cargo run --manifest-path proto/generator/Cargo.toml`.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::Path;
use std::{fs, io};

const FRESH: &str = env!("OUT_DIR");
const COMMITTED: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../src/base/proto/generated");

fn files(directory: &str) -> io::Result<BTreeMap<OsString, Vec<u8>>> {
    fs::read_dir(directory)?.map(|file| file.and_then(|file| Ok((file.file_name(), fs::read(file.path())?)))).collect()
}

fn main() -> io::Result<()> {
    files(FRESH)?.into_iter().try_for_each(|(name, bytes)| fs::write(Path::new(COMMITTED).join(name), bytes))
}

#[test]
fn generated_code_is_up_to_date() {
    let (committed, fresh) = (files(COMMITTED).unwrap(), files(FRESH).unwrap());
    assert!(committed.keys().eq(fresh.keys()), "committed {:?}, generated {:?}", committed.keys(), fresh.keys());
    let stale: Vec<_> = fresh.keys().filter(|name| committed[*name] != fresh[*name]).collect();
    assert!(stale.is_empty(), "{stale:?} are out of date: cargo run --manifest-path proto/generator/Cargo.toml");
}
