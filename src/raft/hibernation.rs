//! A state that outlives its process: the records as files on the [`Shelf`], and the rest in one beside them. The next process goes on
//! with it at once, where reading the checkpoint would take time for every revision. It is used once. Whatever is wrong with it,
//! checkpoint, snapshot and log have everything as well.
//!
//! A process that ends in good order leaves its state as it was. One that runs leaves a *still* now and then, in case it is killed
//! (`checkpoint/stills` says when): that is compressed, has the records in it that have no file yet, and is good for as long as the files
//! that it names are there, and the log behind it.
//!
//! ```text
//! file := part(header)  part(volume)*  part(of Still::write)*
//! part := bytes:u64le  crc32:u32le (of what this part and all before it hold)  what it holds
//! ```

use std::io;
use std::sync::Arc;

use prost::Message;

use super::applied_state::{AppliedState, Durable, LoadedState};
use crate::config::help;
use crate::paging;
use crate::state::{Meta, Packing, Revision, Still, Store};
use crate::storage::compressed;
use crate::storage::fs::{File, Open};
use crate::storage::shelf::{Held, Left, STILL, Shelf};

const FILE: &str = "hibernated";
/// The name of either from when it is read until the shelf is swept: what ends the process that reads it, ends no other.
const TAKEN: &str = "awaking";
/// That of a still until it is whole.
const BEGUN: &str = "still.new";
/// To be raised with every change of what is written here or by the state. Another release does not read it, either.
const FORMAT: u32 = 6;
const LENGTH_BYTES: usize = 8;
const CRC_BYTES: usize = 4;
pub(super) const VOLUME_BYTES: usize = if cfg!(any(test, feature = "simulation")) { 1 << 10 } else { 4 << 20 };
/// A still has no more bytes of records in it.
pub(super) const ENCLOSED_BYTES_MAX: usize = 64 << 20;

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
    /// See [`Followed::ahead_max`].
    #[prost(uint64, optional, tag = "12")]
    ahead_max: Option<u64>,
}

#[derive(Clone, Copy, PartialEq, Message)]
struct VolumeFile {
    /// `None` if it has no file, and is a part of this one.
    #[prost(uint64, optional, tag = "1")]
    number: Option<u64>,
    #[prost(fixed32, tag = "2")]
    crc: u32,
}

/// How far the checkpoint had followed a state. Behind a still it may have gone on.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Followed {
    /// What it held at least.
    pub durable: Durable,
    /// What compaction had taken out of the state and not yet out of the checkpoint, and whether each was a tombstone.
    pub dropped: Vec<(Revision, bool)>,
    /// Where the log ended when a state awoke, if the checkpoint was not opened since. What that has of later entries did not come from this log.
    pub ahead_max: Option<u64>,
}

/// What the process before has left.
pub struct Awake {
    /// The state.
    pub loaded: LoadedState,
    /// How far the checkpoint had followed it.
    pub followed: Followed,
    /// Whether it is a still, so that nobody knows of what that process died.
    pub is_still: bool,
}

/// A still that was left.
pub struct Written {
    /// The files that it names.
    pub files: Vec<Held>,
    /// What it has, before that is compressed.
    pub bytes: u64,
}

/// Leaves a state to which nothing more is written; `false` if that takes longer than there is time. Nothing waits for the disk: after a
/// power cut the next process sees what is missing.
///
/// # Errors
/// The file system's.
pub fn hibernate(
    shelf: &Shelf,
    store: &Store,
    applied_state: &AppliedState,
    followed: &Followed,
    is_time_left: &dyn Fn() -> bool,
) -> io::Result<bool> {
    // In memory: they are written with all others that have no file to stay in, without waiting for the disk.
    let mut keep = |packing: Packing| is_time_left().then(|| packing.in_memory());
    if !store.put_all_away(VOLUME_BYTES, &mut keep) {
        return Ok(false);
    }
    let still = store.still();
    let mut files = Vec::with_capacity(still.volumes().len());
    for volume in still.volumes() {
        if !is_time_left() {
            return Ok(false);
        }
        let Left { number, crc } = shelf.leave(volume.block().unread())?;
        files.push(VolumeFile { number: Some(number), crc });
    }
    let header = Header::of(shelf, &still, applied_state, followed, files);
    let written = write(&*shelf.open_beside(FILE, Open::Create)?, &header, &still, is_time_left);
    let is_whole = matches!(written, Ok(Some(_)));
    if is_whole {
        shelf.remove_still();
    } else {
        // The next start need not look at it.
        shelf.remove_beside(FILE)?;
    }
    written.map(|_| is_whole)
}

/// Leaves a still whose records were [gathered](Still::gather), in the place of the one before. `None`, and that one stays, when too many
/// of them have no file, or it is not to go on.
///
/// # Errors
/// The file system's.
pub fn leave_still(
    shelf: &Shelf,
    still: &Still,
    applied_state: &AppliedState,
    followed: &Followed,
    goes_on: &dyn Fn() -> bool,
) -> io::Result<Option<Written>> {
    let (mut named, mut files, mut enclosed_bytes) = (Vec::new(), Vec::new(), 0);
    for bytes in still.volumes().iter().map(|volume| volume.block().unread()) {
        if let Some((Left { number, crc }, file)) = shelf.name_of(bytes) {
            named.push(VolumeFile { number: Some(number), crc });
            files.push(file);
            continue;
        }
        enclosed_bytes += bytes.len();
        if enclosed_bytes > ENCLOSED_BYTES_MAX {
            return Ok(None);
        }
        named.push(VolumeFile::default());
    }
    let header = Header::of(shelf, still, applied_state, followed, named);
    let begun = shelf.open_beside(BEGUN, Open::Create)?;
    let written = compressed::write(begun).and_then(|file| {
        let Some(bytes) = write(&*file, &header, still, goes_on)? else { return Ok(None) };
        file.sync_all()?;
        shelf.make_still(BEGUN)?;
        Ok(Some(Written { files, bytes }))
    });
    if !matches!(written, Ok(Some(_))) {
        shelf.remove_beside(BEGUN)?;
    }
    written
}

impl Header {
    fn of(
        shelf: &Shelf,
        still: &Still,
        applied_state: &AppliedState,
        followed: &Followed,
        files: Vec<VolumeFile>,
    ) -> Self {
        let Durable { index, revision, compacted } = followed.durable;
        let numbers =
            |&(revision, is_tombstone): &(Revision, bool)| (revision.main, 2 * revision.sub + i64::from(is_tombstone));
        let (dropped_mains, dropped_subs) = followed.dropped.iter().map(numbers).unzip();
        Self {
            format: FORMAT,
            applied_state: applied_state.encode(),
            meta: still.meta().encode().into(),
            files,
            index,
            revision,
            compacted,
            build: help::build(),
            life: shelf.life(),
            dropped_mains,
            dropped_subs,
            ahead_max: followed.ahead_max,
        }
    }
}

/// Fills an empty file; with how many bytes, or `None` if it is not whole.
fn write(file: &dyn File, header: &Header, still: &Still, goes_on: &dyn Fn() -> bool) -> io::Result<Option<u64>> {
    let (mut at, mut hasher, mut failed) = (0, crc32fast::Hasher::new(), None);
    let mut part = |bytes: &[u8]| {
        hasher.update(bytes);
        let head = [&(bytes.len() as u64).to_le_bytes()[..], &hasher.clone().finalize().to_le_bytes()].concat();
        failed = file.write_at(at, &head).and_then(|()| file.write_at(at + head.len() as u64, bytes)).err();
        at += (head.len() + bytes.len()) as u64;
        failed.is_none() && goes_on()
    };
    let mut enclosed = still.volumes().iter().zip(&header.files).filter(|(_, file)| file.number.is_none());
    let is_whole = part(&header.encode_to_vec())
        && enclosed.all(|(volume, _)| part(volume.block().read(0..volume.block().unread().len())))
        && still.write(header.revision, &mut part);
    failed.map_or(Ok(is_whole.then_some(at)), Err)
}

/// Whether the process before has left a state, when it ended in good order.
pub fn is_left(shelf: &Shelf) -> bool {
    shelf.has_found(FILE)
}

/// Whether it has left a still.
pub fn is_still_left(shelf: &Shelf) -> bool {
    shelf.has_found(STILL)
}

/// The state that the process before has left, if it did. It is not there another time, unless it is [put back](put_back); that holds
/// through a power cut once the shelf is [swept](Shelf::sweep), before which nobody may go on with it.
pub fn awake(shelf: &Shelf) -> Option<Awake> {
    let opened = match shelf.open_beside(FILE, Open::Read) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            shelf.open_beside(STILL, Open::Read).map(|file| (file, STILL))
        }
        opened => opened.map(|file| (file, FILE)),
    };
    let (file, name) = match opened {
        Ok(opened) => opened,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return None,
        Err(error) => {
            tracing::warn!(%error, "the state that the process before has left cannot be read; the checkpoint has it, too");
            return None;
        }
    };
    match shelf.rename_found(name, TAKEN).and_then(|()| read(shelf, file, name == STILL)) {
        Ok(awake) => Some(awake),
        Err(reason) => {
            tracing::info!(%reason, "the process before has left no whole state; the checkpoint has it, too");
            None
        }
    }
}

/// Leaves a state that has just awoken to the next process, for this one cannot start; but no still. The shelf is not to be swept.
pub fn put_back(shelf: &Shelf, awake: &Awake) {
    if awake.is_still {
        return;
    }
    let left =
        awake.loaded.store.volumes().iter().try_for_each(|volume| shelf.leave(volume.block().unread()).map(drop));
    if let Err(error) = left.and_then(|()| shelf.rename_found(TAKEN, FILE)) {
        tracing::info!(%error, "the state is not left for the next start, which reads the checkpoint");
    }
}

/// The parts of a file, of which none is handed on before it was found right.
struct Parts {
    file: Arc<dyn File>,
    at: u64,
    end: u64,
    hasher: crc32fast::Hasher,
}

impl Parts {
    fn next(&mut self) -> io::Result<Vec<u8>> {
        let head = self.read((LENGTH_BYTES + CRC_BYTES) as u64)?;
        let (bytes, crc) = head.split_first_chunk::<LENGTH_BYTES>().ok_or(io::ErrorKind::UnexpectedEof)?;
        let part = self.read(u64::from_le_bytes(*bytes))?;
        self.hasher.update(&part);
        let is_right = self.hasher.clone().finalize().to_le_bytes() == crc;
        is_right.then_some(part).ok_or_else(|| io::Error::other("its checksum is another one"))
    }

    fn read(&mut self, bytes: u64) -> io::Result<Vec<u8>> {
        let is_there = bytes <= self.end - self.at;
        let mut read = vec![0; if is_there { bytes as usize } else { 0 }];
        if !is_there || self.file.read_at(self.at, &mut read)? < read.len() {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        self.at += bytes;
        Ok(read)
    }
}

fn read(shelf: &Shelf, file: Arc<dyn File>, is_still: bool) -> io::Result<Awake> {
    let file = compressed::read(file)?;
    let mut parts = Parts { at: 0, end: file.len()?, file, hasher: crc32fast::Hasher::new() };
    let header = Header::decode(&parts.next()?[..]).map_err(io::Error::other)?;
    if header.format != FORMAT || header.build != help::build() {
        return Err(io::Error::other(format!("{} wrote it, in format {}", header.build, header.format)));
    }
    let applied_state = AppliedState::decode(&header.applied_state)?;
    let meta = Meta::decode(&header.meta).map_err(io::Error::other)?;
    // What was written is there then, synced or not; other damage is seen when somebody first reads.
    let is_whole = header.life.is_some() && header.life == shelf.life();
    let take = |number, crc| {
        let bytes = shelf.take(Left { number, crc })?;
        if !is_whole {
            paging::call_for(&bytes);
        }
        match is_whole || crc32fast::hash(&bytes) == crc {
            true => Ok(bytes),
            false => Err(io::Error::other(format!("file {number} has lost something"))),
        }
    };
    // Before any file is made, which might get the number of one that has gone.
    let taken = header.files.iter().map(|file| file.number.map(|number| take(number, file.crc)).transpose());
    let mut found = Vec::with_capacity(header.files.len());
    for taken in taken.collect::<io::Result<Vec<_>>>()? {
        found.push(match taken {
            Some(bytes) => bytes,
            None => shelf.put_unsynced(&parts.next()?)?,
        });
    }
    let mut failed = None;
    let store = Store::awake(meta, found, &mut || parts.next().map_err(|error| failed = Some(error)).ok());
    let store = store.ok_or_else(|| failed.unwrap_or_else(|| io::Error::other("it is no state")))?;
    let Header { index, revision, compacted, ahead_max, .. } = header;
    let dropped = header.dropped_mains.into_iter().zip(header.dropped_subs);
    let dropped = dropped.map(|(main, sub)| (Revision { main, sub: sub / 2 }, sub % 2 == 1)).collect();
    let followed = Followed { durable: Durable { index, revision, compacted }, dropped, ahead_max };
    Ok(Awake { loaded: LoadedState { store, applied_state }, followed, is_still })
}
