//! A state that outlives its process. One that ends in good order leaves it as it was, the records as files on the [`Shelf`] and
//! the rest in one beside them; the next process goes on with it at once, where reading the checkpoint would take time for every
//! revision. It is used once. Whatever is wrong with it, checkpoint, snapshot and log have everything as well.
//!
//! ```text
//! file := header (a message behind its length)  Store::hibernate's bytes  crc32:u32le of all before
//! ```

use std::io;

use prost::Message;

use super::applied_state::{AppliedState, Durable, LoadedState};
use crate::config::help;
use crate::paging;
use crate::state::{Meta, Packing, Revision, Store};
use crate::storage::fs::Open;
use crate::storage::shelf::{Left, Shelf};

const FILE: &str = "hibernated";
/// Its name from when it is read until the shelf is swept: what ends the process that reads it, ends no other.
const TAKEN: &str = "awaking";
/// To be raised with every change of what is written here or by the state. Another release does not read it, either.
const FORMAT: u32 = 5;
const CRC_BYTES: usize = 4;
const VOLUME_BYTES: usize = if cfg!(any(test, feature = "simulation")) { 1 << 10 } else { 4 << 20 };

#[derive(Clone, PartialEq, Message)]
struct Header {
    #[prost(uint32, tag = "1")]
    format: u32,
    #[prost(bytes = "vec", tag = "2")]
    applied_state: Vec<u8>,
    #[prost(bytes = "vec", tag = "3")]
    meta: Vec<u8>,
    /// One for each volume.
    #[prost(message, repeated, tag = "4")]
    files: Vec<VolumeFile>,
    /// What the checkpoint holds.
    #[prost(uint64, tag = "5")]
    index: u64,
    #[prost(int64, tag = "6")]
    revision: i64,
    #[prost(int64, tag = "7")]
    compacted: i64,
    /// The release that wrote it.
    #[prost(string, tag = "8")]
    build: String,
    /// As long as the disk has not lost its power, it has everything.
    #[prost(string, optional, tag = "9")]
    life: Option<String>,
    /// What the checkpoint has yet to take out: main revisions, and of each twice its sub revision, plus one for a tombstone.
    #[prost(int64, repeated, tag = "10")]
    dropped_mains: Vec<i64>,
    #[prost(int64, repeated, tag = "11")]
    dropped_subs: Vec<i64>,
}

/// What the process before has left.
pub struct Awake {
    /// The state.
    pub loaded: LoadedState,
    /// How far the checkpoint had followed it.
    pub durable: Durable,
    /// What compaction has taken out of the state and not yet out of the checkpoint, and whether each was a tombstone.
    pub dropped: Vec<(Revision, bool)>,
}

#[derive(Clone, Copy, PartialEq, Message)]
struct VolumeFile {
    #[prost(uint64, tag = "1")]
    number: u64,
    #[prost(fixed32, tag = "2")]
    crc: u32,
}

/// Leaves a state to which nothing more is written, and how far the checkpoint follows it, as in [`Awake`]; `false` if that takes
/// longer than there is time. Nothing waits for the disk: after a power cut the next process sees what is missing.
///
/// # Errors
/// The file system's.
pub fn hibernate(
    shelf: &Shelf,
    store: &Store,
    applied_state: &AppliedState,
    durable: Durable,
    dropped: &[(Revision, bool)],
    is_time_left: &dyn Fn() -> bool,
) -> io::Result<bool> {
    // In memory: they are written with all others that have no file to stay in, without waiting for the disk.
    let mut keep = |packing: Packing| is_time_left().then(|| packing.in_memory());
    if !store.put_all_away(VOLUME_BYTES, &mut keep) {
        return Ok(false);
    }
    let volumes = store.volumes();
    let mut files = Vec::with_capacity(volumes.len());
    for volume in &volumes {
        if !is_time_left() {
            return Ok(false);
        }
        let Left { number, crc } = shelf.leave(volume.block().unread())?;
        files.push(VolumeFile { number, crc });
    }
    let meta = store.meta().encode().into();
    let Durable { index, revision, compacted } = durable;
    let (applied_state, build) = (applied_state.encode(), help::build());
    let numbers =
        |&(revision, is_tombstone): &(Revision, bool)| (revision.main, 2 * revision.sub + i64::from(is_tombstone));
    let (dropped_mains, dropped_subs) = dropped.iter().map(numbers).unzip();
    let (format, life) = (FORMAT, shelf.life());
    let header = Header {
        format,
        applied_state,
        meta,
        files,
        index,
        revision,
        compacted,
        build,
        life,
        dropped_mains,
        dropped_subs,
    };
    let file = shelf.open_beside(FILE, Open::Create)?;
    let (mut at, mut hasher, mut failed) = (0, crc32fast::Hasher::new(), None);
    let mut write = |bytes: &[u8]| {
        hasher.update(bytes);
        failed = file.write_at(at, bytes).err();
        at += bytes.len() as u64;
        failed.is_none() && is_time_left()
    };
    let is_whole = write(&header.encode_length_delimited_to_vec()) && store.hibernate(&volumes, revision, &mut write);
    let written = match failed {
        Some(error) => Err(error),
        None if is_whole => file.write_at(at, &hasher.finalize().to_le_bytes()),
        None => Ok(()),
    };
    if !is_whole || written.is_err() {
        // The next start need not look at it.
        shelf.remove_beside(FILE)?;
    }
    written.map(|()| is_whole)
}

/// Whether the process before has left a state.
pub fn is_left(shelf: &Shelf) -> bool {
    shelf.has_found(FILE)
}

/// The state that the process before has left, if it did. It is not there another time, unless it is [put back](put_back); that holds
/// through a power cut once the shelf is [swept](Shelf::sweep), before which nobody may go on with it.
pub fn awake(shelf: &Shelf) -> Option<Awake> {
    let map = match shelf.open_beside(FILE, Open::Read).and_then(|file| file.map()) {
        Ok(map) => map,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return None,
        Err(error) => {
            tracing::warn!(%error, "the state that the process before has left cannot be read; the checkpoint has it, too");
            return None;
        }
    };
    let awake =
        shelf.rename_found(FILE, TAKEN).map_err(|error| error.to_string()).and_then(|()| read(shelf, map.bytes()));
    match awake {
        Ok(loaded) => Some(loaded),
        Err(reason) => {
            tracing::info!(reason, "the process before has left no whole state; the checkpoint has it, too");
            None
        }
    }
}

/// Leaves a state that has just awoken to the next process, for this one cannot start. The shelf is not to be swept.
pub fn put_back(shelf: &Shelf, awake: &Awake) {
    let left =
        awake.loaded.store.volumes().iter().try_for_each(|volume| shelf.leave(volume.block().unread()).map(drop));
    if let Err(error) = left.and_then(|()| shelf.rename_found(TAKEN, FILE)) {
        tracing::info!(%error, "the state is not left for the next start, which reads the checkpoint");
    }
}

fn read(shelf: &Shelf, bytes: &[u8]) -> Result<Awake, String> {
    let (written, crc) = bytes.split_last_chunk::<CRC_BYTES>().ok_or("it is empty")?;
    if crc32fast::hash(written) != u32::from_le_bytes(*crc) {
        return Err("its checksum is another one".to_owned());
    }
    let mut rest = written;
    let header = Header::decode_length_delimited(&mut rest).map_err(|error| error.to_string())?;
    if header.format != FORMAT || header.build != help::build() {
        return Err(format!("{} wrote it, in format {}", header.build, header.format));
    }
    let text = |error: &dyn std::fmt::Display| error.to_string();
    let applied_state = AppliedState::decode(&header.applied_state).map_err(|error| text(&error))?;
    let meta = Meta::decode(&header.meta).map_err(|error| text(&error))?;
    // What was written is there then, synced or not; other damage is seen when somebody first reads.
    let is_whole = header.life.is_some() && header.life == shelf.life();
    let mut found = Vec::with_capacity(header.files.len());
    for VolumeFile { number, crc } in header.files {
        let bytes = shelf.take(Left { number, crc }).map_err(|error| text(&error))?;
        if !is_whole {
            paging::call_for(&bytes);
        }
        if !is_whole && crc32fast::hash(&bytes) != crc {
            return Err(format!("file {number} has lost something"));
        }
        found.push(bytes);
    }
    let store = Store::awake(meta, found, rest).ok_or("it is no state")?;
    let Header { index, revision, compacted, .. } = header;
    let durable = Durable { index, revision, compacted };
    let dropped = header.dropped_mains.into_iter().zip(header.dropped_subs);
    let dropped = dropped.map(|(main, sub)| (Revision { main, sub: sub / 2 }, sub % 2 == 1)).collect();
    Ok(Awake { loaded: LoadedState { store, applied_state }, durable, dropped })
}
