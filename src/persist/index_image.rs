//! Index image: the applied state in one file, next to the blob files that hold its records.
//!
//! A start maps the blob files, loads the index and replays the WAL after the image. That is much
//! faster than reading every record from the checkpoint. The image is a cache, like a Bitcask hint
//! file: the checkpoint, the snapshot and the WAL hold everything without it.
//!
//! The checkpoint thread calls [`write()`] when `checkpoint::image_policy` decides to. Startup and
//! the offline tools call [`read`], which changes nothing on disk.
//!
//! ```text
//! file := compressed(part(header)  part(of StoreImage::write)*)                      format 7
//! part := bytes:u64le  crc32:u32le (of this payload and all earlier ones)  payload
//! ```
//!
//! Format 6 has neither `removals` nor the lengths of the blob files. It may be uncompressed, and
//! it embeds memory-only blob files as parts between the header and the store.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use prost::Message;

use super::applied_state::{AppliedState, DurablePosition, LoadedState};
use crate::state::{Meta, Revision, Sizes, Store, StoreImage};
use crate::storage::blob_store::{BlobMeta, BlobStore, IMAGE};
use crate::storage::fs::{File, compressed};
use crate::storage::wal::Wal;

/// The format version. Increment it and add a fixture whenever the bytes written here or by
/// [`StoreImage::write`] change. `tests/server/image.rs` fails otherwise.
pub const FORMAT: u32 = 7;
const OLDEST_FORMAT: u32 = 6;
/// File names, by precedence. Format 6 had one for a graceful stop and one for periodic images.
const NAMES: [&str; 3] = [IMAGE, "hibernated", "still"];
const LENGTH_BYTES: usize = 8;
const CRC_BYTES: usize = 4;
/// Replaying this much WAL takes no noticeable time.
pub(super) const REPLAY_BYTES_MIN: u64 = 4 << 20;
/// Replaying a WAL larger than 1/N of the state is no faster than reading the checkpoint.
const REPLAY_DIVISOR: u64 = 2;
/// Every nth start in a row without a graceful stop verifies all blob files. This ends a crash loop
/// on an unreadable page in a program that embeds a member and has no SIGBUS handler.
const VERIFY_EVERY_STARTS: u64 = 8;

/// The first part of the file.
#[derive(Clone, PartialEq, Message)]
struct StoredHeader {
    #[prost(uint32, tag = "1")]
    format: u32,
    #[prost(bytes = "vec", tag = "2")]
    applied_state: Vec<u8>,
    #[prost(bytes = "vec", tag = "3")]
    meta: Vec<u8>,
    /// One entry per blob file.
    #[prost(message, repeated, tag = "4")]
    blobs: Vec<StoredBlob>,
    /// [`BackendState::durable`], in three fields.
    #[prost(uint64, tag = "5")]
    index: u64,
    #[prost(int64, tag = "6")]
    revision: i64,
    #[prost(int64, tag = "7")]
    compacted: i64,
    // Tag 8 was the build that wrote format 6.
    /// The boot during which the file was written.
    #[prost(string, optional, tag = "9")]
    boot: Option<String>,
    /// [`BackendState::dropped`]: main revisions, and twice each sub revision plus one for a
    /// tombstone.
    #[prost(int64, repeated, tag = "10")]
    dropped_mains: Vec<i64>,
    #[prost(int64, repeated, tag = "11")]
    dropped_subs: Vec<i64>,
    #[prost(uint64, optional, tag = "12")]
    ahead_max: Option<u64>,
    #[prost(uint64, optional, tag = "13")]
    removals: Option<u64>,
}

#[derive(Clone, Copy, PartialEq, Message)]
struct StoredBlob {
    /// `None` in format 6 if the blob file is embedded in the image.
    #[prost(uint64, optional, tag = "1")]
    number: Option<u64>,
    #[prost(fixed32, tag = "2")]
    crc: u32,
    #[prost(uint64, optional, tag = "3")]
    bytes: Option<u64>,
}

/// The checkpoint's backend at the time of an image. It may have advanced since.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BackendState {
    /// A lower bound on the backend's durable position.
    pub durable: DurablePosition,
    /// Versions that compaction had removed from the state but not yet from the backend, each with
    /// its tombstone flag.
    pub dropped: Vec<(Revision, bool)>,
    /// The backend's removal counter. A backend with a lower value holds compacted versions that
    /// are in neither the state nor `dropped`, so it must be rebuilt.
    pub removals: u64,
    /// The end of the WAL at the last start, if the backend has not been opened since. Later
    /// entries in the backend did not come from this WAL.
    pub ahead_max: Option<u64>,
}

/// The metadata of an image, without the key index.
pub struct Header {
    /// The format number.
    pub format: u32,
    /// The last applied entry and the membership.
    pub applied_state: AppliedState,
    /// The backend's state when the image was written.
    pub backend_state: BackendState,
}

/// A loaded index image.
pub struct IndexImage {
    /// The store and its applied state.
    pub loaded: LoadedState,
    /// The metadata that the checkpoint thread needs.
    pub origin: ImageOrigin,
    name: &'static str,
    blobs: Vec<u64>,
}

/// The image from which a member started.
pub struct ImageOrigin {
    /// The backend at the time of the image.
    pub backend_state: BackendState,
    /// The image's position in the WAL.
    pub position: ImagePosition,
    /// The image has an older format, or is from an earlier boot and so is slow to read.
    pub is_outdated: bool,
}

/// The position of an image in the WAL.
#[derive(Clone, Copy, Debug)]
pub struct ImagePosition {
    /// The last applied entry.
    pub index: u64,
    state_bytes: u64,
}

/// Selects the blob files whose checksums [`read`] verifies. Every later read verifies the bytes it
/// touches.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum VerifyMode {
    /// Verifies all files after a reboot or in a crash loop, and none otherwise.
    AsNeeded,
    /// Always verifies all files.
    All,
}

impl ImagePosition {
    /// Returns the position of a state with these sizes.
    pub fn of(applied_state: &AppliedState, sizes: Sizes) -> Self {
        let index = applied_state.log_id.map_or(0, |id| id.index);
        Self { index, state_bytes: sizes.live_bytes + sizes.history_bytes }
    }

    /// Returns true if the WAL has every entry after the image, and replaying them is faster than
    /// reading the checkpoint. The writer and startup share this rule.
    pub fn is_valid(&self, wal: &Wal) -> bool {
        self.index + 1 >= wal.first_index()
            && wal.bytes_after(self.index) <= REPLAY_BYTES_MIN.max(self.state_bytes / REPLAY_DIVISOR)
    }
}

impl IndexImage {
    /// Protects this image and its blob files from the blob store's cleanup until the next image is
    /// durable.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn adopt(&self, blob_store: &BlobStore) -> io::Result<()> {
        blob_store.adopt_image(self.name, &self.blobs)
    }
}

/// Durably replaces the image and returns its uncompressed size in bytes. The heap records of
/// `store` must already have been flushed to blob files. Memory-only blob files are written to
/// disk.
///
/// # Errors
/// Fails on an I/O error, or with [`io::ErrorKind::Interrupted`] once `proceed` returns false. The
/// previous image stays valid.
pub fn write(
    blob_store: &BlobStore,
    store: &StoreImage,
    applied_state: &AppliedState,
    backend_state: &BackendState,
    proceed: &dyn Fn() -> bool,
) -> io::Result<u64> {
    // A copy is deleted with its last reference, unless an image names it by then.
    let (mut blobs, mut copies) = (Vec::new(), Vec::new());
    for block in store.blob_files().iter().map(|blob_file| blob_file.block()) {
        let mut blob = blob_store.meta_of(block.unverified_bytes());
        if blob.is_none() && proceed() {
            let copy = blob_store.put(block.read(0..block.unverified_bytes().len()))?;
            blob = blob_store.meta_of(&copy);
            copies.push(copy);
        }
        blobs.push(blob.ok_or(io::ErrorKind::Interrupted)?);
    }
    let DurablePosition { index, revision, compacted } = backend_state.durable;
    let numbers =
        |&(revision, is_tombstone): &(Revision, bool)| (revision.main, 2 * revision.sub + i64::from(is_tombstone));
    let (dropped_mains, dropped_subs) = backend_state.dropped.iter().map(numbers).unzip();
    let header = StoredHeader {
        format: FORMAT,
        applied_state: applied_state.encode(),
        meta: store.meta().encode().into(),
        blobs: blobs
            .iter()
            .map(|&BlobMeta { number, crc, bytes }| StoredBlob { number: Some(number), crc, bytes })
            .collect(),
        index,
        revision,
        compacted,
        boot: blob_store.boot_id(),
        dropped_mains,
        dropped_subs,
        ahead_max: backend_state.ahead_max,
        removals: Some(backend_state.removals),
    };
    blob_store.replace_image(&blobs, |file| write_parts(&*compressed::writer(file)?, &header, store, proceed))
}

/// Fills an empty file and syncs it. Returns the bytes written.
fn write_parts(
    file: &dyn File,
    header: &StoredHeader,
    store: &StoreImage,
    proceed: &dyn Fn() -> bool,
) -> io::Result<u64> {
    let (mut offset, mut hasher, mut failure) = (0, crc32fast::Hasher::new(), None);
    let mut part = |bytes: &[u8]| {
        hasher.update(bytes);
        let prefix = [&(bytes.len() as u64).to_le_bytes()[..], &hasher.clone().finalize().to_le_bytes()].concat();
        failure =
            file.write_at(offset, &prefix).and_then(|()| file.write_at(offset + prefix.len() as u64, bytes)).err();
        offset += (prefix.len() + bytes.len()) as u64;
        failure.is_none() && proceed()
    };
    if !(part(&header.encode_to_vec()) && store.write(header.revision, &mut part)) {
        return Err(failure.unwrap_or_else(|| io::ErrorKind::Interrupted.into()));
    }
    file.sync_all().map(|()| offset)
}

/// Reads only the header of the image that was there when the blob store was opened, if any.
///
/// # Errors
/// Fails if the image is unreadable, corrupt or of an unknown format.
pub fn read_header(blob_store: &BlobStore) -> io::Result<Option<Header>> {
    open(blob_store)?.map(|(_, _, stored)| stored.decode_header()).transpose()
}

/// Reads the image that was there when the blob store was opened, if any. Neither this call nor
/// dropping its result changes the directory.
///
/// # Errors
/// Fails if the image or one of its blob files is missing, unreadable, corrupt or of an unknown
/// format.
pub fn read(blob_store: &BlobStore, verify: VerifyMode) -> io::Result<Option<IndexImage>> {
    let Some((name, mut parts, stored)) = open(blob_store)? else { return Ok(None) };
    let Header { format, applied_state, backend_state } = stored.decode_header()?;
    let meta = Meta::decode(&stored.meta).map_err(io::Error::other)?;
    // Without a reboot the page cache has every write, synced or not.
    let is_same_boot = stored.boot.is_some() && stored.boot == blob_store.boot_id();
    let is_looping = (blob_store.start_count() + 1).is_multiple_of(VERIFY_EVERY_STARTS);
    let verifies = verify == VerifyMode::All || !is_same_boot || is_looping;
    let blob_file = |&StoredBlob { number, crc, bytes }: &StoredBlob| match number {
        Some(number) => blob_store.map_inherited(BlobMeta { number, crc, bytes }, verifies),
        None => parts.next().map(Bytes::from),
    };
    let blob_files = stored.blobs.iter().map(blob_file).collect::<io::Result<_>>()?;
    let mut failure = None;
    let store = Store::from_image(meta, blob_files, &mut || parts.next().map_err(|error| failure = Some(error)).ok());
    let store = store.ok_or_else(|| failure.unwrap_or_else(|| corrupt("the index does not match the blob files")))?;
    let position = ImagePosition::of(&applied_state, store.sizes());
    Ok(Some(IndexImage {
        loaded: LoadedState { store, applied_state },
        origin: ImageOrigin {
            backend_state,
            position,
            is_outdated: format != FORMAT || stored.boot != blob_store.boot_id(),
        },
        name,
        blobs: stored.blobs.iter().filter_map(|blob| blob.number).collect(),
    }))
}

fn open(blob_store: &BlobStore) -> io::Result<Option<(&'static str, PartReader, StoredHeader)>> {
    let Some(name) = NAMES.into_iter().find(|name| blob_store.has_inherited(name)) else { return Ok(None) };
    let file = compressed::reader(blob_store.open_inherited(name)?)?;
    let mut parts = PartReader { offset: 0, end: file.len()?, file, hasher: crc32fast::Hasher::new() };
    let stored = StoredHeader::decode(&parts.next()?[..]).map_err(io::Error::other)?;
    if !(OLDEST_FORMAT..=FORMAT).contains(&stored.format) {
        let reason = format!("format {}; this release reads {OLDEST_FORMAT} to {FORMAT}", stored.format);
        return Err(io::Error::new(io::ErrorKind::Unsupported, reason));
    }
    Ok(Some((name, parts, stored)))
}

fn corrupt(reason: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, reason)
}

impl StoredHeader {
    fn decode_header(&self) -> io::Result<Header> {
        let Self { format, index, revision, compacted, ahead_max, .. } = *self;
        let dropped = self.dropped_mains.iter().zip(&self.dropped_subs);
        let dropped = dropped.map(|(&main, &sub)| (Revision { main, sub: sub / 2 }, sub % 2 == 1)).collect();
        let removals = match self.removals {
            Some(removals) => removals,
            // Format 6 cannot tell whether the backend missed a removal. A backend of that time has
            // the counter 0, so it is rebuilt once if anything was ever compacted.
            None => u64::from(Meta::decode(&self.meta).map_err(io::Error::other)?.compact_revision > 0),
        };
        let backend_state =
            BackendState { durable: DurablePosition { index, revision, compacted }, dropped, removals, ahead_max };
        Ok(Header { format, applied_state: AppliedState::decode(&self.applied_state)?, backend_state })
    }
}

/// Reads the parts of an image file and verifies each one.
struct PartReader {
    file: Arc<dyn File>,
    offset: u64,
    end: u64,
    hasher: crc32fast::Hasher,
}

impl PartReader {
    fn next(&mut self) -> io::Result<Vec<u8>> {
        let prefix = self.read((LENGTH_BYTES + CRC_BYTES) as u64)?;
        let (bytes, crc) = prefix.split_first_chunk::<LENGTH_BYTES>().ok_or(io::ErrorKind::UnexpectedEof)?;
        let part = self.read(u64::from_le_bytes(*bytes))?;
        self.hasher.update(&part);
        let is_intact = self.hasher.clone().finalize().to_le_bytes() == crc;
        is_intact.then_some(part).ok_or_else(|| corrupt("checksum mismatch"))
    }

    fn read(&mut self, bytes: u64) -> io::Result<Vec<u8>> {
        let is_in_bounds = bytes <= self.end - self.offset;
        let mut read = vec![0; if is_in_bounds { bytes as usize } else { 0 }];
        if !is_in_bounds || self.file.read_at(self.offset, &mut read)? < read.len() {
            return Err(corrupt("the file is truncated"));
        }
        self.offset += bytes;
        Ok(read)
    }
}
