//! Reads a checkpoint of release 0.1.0, a sled database with all records, for `persist::upgrade`.
//! Opening sled rewrites its files, so only a temporary copy is ever opened.
//!
//! ```text
//! MANIFEST := "KELSONCK"  format:u32le (=1)  generation:u32le  checksum  crc32:u32le
//!           | "KELSONCK"  format:u32le (=2)  generation:u32le  checksum  key_id:u64le  crc32:u32le
//! checksum := batches:u64le  entries:u64le  hash:u64le        of the last flush
//! APPLIED  := index:u64le  crc32:u32le                        a hint, which was never synced
//! sled-<generation>/                                          the database:
//!
//! 00*8                          -> checksum of all other entries
//! 00*8 ff 'c' key number:u32be  -> a chunk of a value
//! 00*8 ff 'f' number:u8         -> filler
//! key -> 00 value
//!      | 01 value_bytes:u64le                                 in chunks of 16 KiB
//!      | 02 file:u32le offset:u32le bytes:u32le crc:u32le     in values/<file>
//! ```
//!
//! If the manifest names a data key, each value is encrypted with it, with its key as associated data.

use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use bytes::Buf;

use super::{Db, as_corruption, scan, supervise};
use crate::storage::data_file::{invalid, with_path};
use crate::storage::encryption::{self, Cipher};
use crate::storage::fs::{PAGE_BYTES, RealDisk, is_transient, read, reject_pipe};
use crate::storage::temp_dir::ScratchDir;

pub(super) const CHECKSUM_KEY: [u8; 8] = [0; 8];
/// The prefix of chunks and fillers.
const INTERNAL_PREFIX: [u8; 9] = [0, 0, 0, 0, 0, 0, 0, 0, 0xff];
const CHUNK_BYTES: u64 = 16 << 10;
const BLOB_DIR: &str = "values";
/// The size of the copy buffer.
const COPY_BYTES: usize = 1 << 20;
/// A large checkpoint takes long to open on a slow disk.
const TIMEOUT: Duration = Duration::from_secs(300);

/// Passes the key and the value of each record in the checkpoint in `dir` to `visit`, in key order, and
/// returns `state`. The copy goes to `temp_dir`. Blocks.
///
/// # Errors
/// [`io::ErrorKind::InvalidData`] if the checkpoint is corrupt, which may show only after the last
/// record. Also returns the errors of `visit` and of the machine.
pub(crate) fn fold<T: Send + 'static>(
    dir: &Path,
    cipher: Option<&Cipher>,
    temp_dir: &Path,
    mut state: T,
    visit: fn(&mut T, &[u8], &[u8]) -> io::Result<()>,
) -> io::Result<T> {
    let manifest = Manifest::read(&dir.join("MANIFEST"))?;
    let data_key = cipher.and_then(|cipher| cipher.key(manifest.key_id)).filter(|_| manifest.key_id != 0);
    if manifest.key_id != 0 && data_key.is_none() {
        return Err(invalid(encryption::Error::Unknown(manifest.key_id).to_string()));
    }
    let original = dir.join(format!("sled-{}", manifest.generation));
    let cannot_copy = |error| {
        let temp_dir = temp_dir.display();
        io::Error::other(format!("cannot read the checkpoint through a temporary copy in {temp_dir}: {error}"))
    };
    let scratch = ScratchDir::create_in(temp_dir).map_err(cannot_copy)?;
    let copy = scratch.path().join("checkpoint");
    copy_dir(&original, &copy).map_err(cannot_copy)?;

    let mut values = Values { blob_dir: original.join(BLOB_DIR), last_blob: None };
    let folded = supervise(&copy, TIMEOUT, move |copy, has_progressed| {
        let (mut stored, mut computed) = (None, Checksum::default());
        scan(copy, has_progressed, |db, key, entry| {
            if key == CHECKSUM_KEY {
                stored = Checksum::decode(&mut &*entry);
                return Ok(());
            }
            computed.add(key, entry);
            if key.starts_with(&INTERNAL_PREFIX) {
                return Ok(());
            }
            let mut value = values.resolve(db, key, entry)?;
            if let Some(data_key) = &data_key {
                value = data_key.decrypt(key, &value).ok_or_else(|| invalid("a value failed to decrypt"))?;
            }
            visit(&mut state, key, &value)
        })?;
        manifest.check(stored, computed).map(|()| state)
    });
    folded.map_err(|error| with_path(dir, error))
}

/// Returns the index of the last WAL entry that the checkpoint in `dir` probably holds.
pub(crate) fn applied_hint(dir: &Path) -> Option<u64> {
    let bytes = read(&RealDisk, &dir.join("APPLIED")).ok()?;
    Some(u64::from_le_bytes(without_crc(&bytes)?.try_into().ok()?))
}

fn without_crc(bytes: &[u8]) -> Option<&[u8]> {
    let (body, crc) = bytes.split_last_chunk()?;
    (crc32fast::hash(body) == u32::from_le_bytes(*crc)).then_some(body)
}

struct Manifest {
    generation: u32,
    checksum: Checksum,
    key_id: u64,
}

impl Manifest {
    fn read(path: &Path) -> io::Result<Self> {
        let bytes = read(&RealDisk, path).map_err(|error| with_path(path, error))?;
        Self::decode(&bytes).ok_or_else(|| with_path(path, invalid("the file is corrupt")))
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let mut rest = without_crc(bytes)?.strip_prefix(b"KELSONCK")?;
        let format = rest.try_get_u32_le().ok()?;
        let generation = rest.try_get_u32_le().ok()?;
        let checksum = Checksum::decode(&mut rest)?;
        let key_id = match format {
            1 => 0,
            2 => rest.try_get_u64_le().ok()?,
            _ => return None,
        };
        rest.is_empty().then_some(Self { generation, checksum, key_id })
    }

    /// Fails if entries are missing or changed, or if sled has silently returned to an older state.
    fn check(&self, stored: Option<Checksum>, computed: Checksum) -> io::Result<()> {
        let stored = stored.ok_or_else(|| invalid("the content checksum is missing"))?;
        if stored != (Checksum { batches: stored.batches, ..computed }) {
            return Err(invalid("content checksum mismatch"));
        }
        if stored.batches <= self.checksum.batches && stored != self.checksum {
            return Err(invalid("the database is older than its manifest"));
        }
        Ok(())
    }
}

/// A sum over all entries.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Checksum {
    /// The number of batches ever written.
    pub batches: u64,
    pub entries: u64,
    pub hash: u64,
}

impl Checksum {
    fn decode(bytes: &mut &[u8]) -> Option<Self> {
        let mut next = || bytes.try_get_u64_le().ok();
        Some(Self { batches: next()?, entries: next()?, hash: next()? })
    }

    pub(crate) fn add(&mut self, key: &[u8], value: &[u8]) {
        self.entries += 1;
        self.hash = self.hash.wrapping_add(entry_hash(key, value));
    }
}

/// Hashes one entry. The CRC is mixed into 64 bits because hashes are summed and a CRC is linear.
fn entry_hash(key: &[u8], value: &[u8]) -> u64 {
    let mut crc = crc32fast::Hasher::new();
    crc.update(&(key.len() as u64).to_le_bytes());
    crc.update(key);
    crc.update(value);
    let mut hash = (u64::from(crc.finalize()) << 32 | (value.len() as u64 & 0xffff_ffff)) ^ 0x9e37_79b9_7f4a_7c15;
    hash = (hash ^ hash >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    hash = (hash ^ hash >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
    hash ^ hash >> 31
}

/// Finds the values that are stored outside their entries.
struct Values {
    blob_dir: PathBuf,
    /// The number and content of the last blob file read. Neighbouring keys usually share a file.
    last_blob: Option<(u32, Vec<u8>)>,
}

impl Values {
    fn resolve(&mut self, db: &Db, key: &[u8], entry: &[u8]) -> io::Result<Vec<u8>> {
        match entry.split_first() {
            Some((0, value)) => Ok(value.to_vec()),
            Some((1, mut bytes)) if bytes.len() == 8 => {
                let mut value = Vec::new();
                for number in 0..bytes.get_u64_le().div_ceil(CHUNK_BYTES) as u32 {
                    let chunk = db.get([&INTERNAL_PREFIX[..], b"c", key, &number.to_be_bytes()].concat());
                    let chunk =
                        chunk.map_err(as_corruption)?.ok_or_else(|| invalid("a chunk of a value is missing"))?;
                    value.extend_from_slice(&chunk);
                }
                Ok(value)
            }
            Some((2, mut numbers)) if numbers.len() == 16 => self.read_blob([(); 4].map(|()| numbers.get_u32_le())),
            _ => Err(invalid("an entry has an invalid tag or length")),
        }
    }

    fn read_blob(&mut self, [file, offset, bytes, crc]: [u32; 4]) -> io::Result<Vec<u8>> {
        let path = self.blob_dir.join(file.to_string());
        let (_, content) = match self.last_blob.take().filter(|(last, _)| *last == file) {
            Some(last) => self.last_blob.insert(last),
            None => self.last_blob.insert((file, read(&RealDisk, &path).map_err(|error| with_path(&path, error))?)),
        };
        let value = content.get(offset as usize..).and_then(|rest| rest.get(..bytes as usize));
        let value = value.filter(|value| crc32fast::hash(value) == crc).map(<[u8]>::to_vec);
        value.ok_or_else(|| with_path(&path, invalid(format!("checksum mismatch in the value at byte {offset}"))))
    }
}

/// Copies a database without its blob files. Unreadable parts are skipped or zeroed, and count as
/// corruption when the copy is read.
fn copy_dir(from: &Path, to: &Path) -> io::Result<()> {
    fs::create_dir(to)?;
    for entry in unless_corrupt(fs::read_dir(from))?.into_iter().flatten() {
        let Some(entry) = unless_corrupt(entry)? else { break };
        let (from, to) = (entry.path(), to.join(entry.file_name()));
        if from.ends_with(BLOB_DIR) {
            continue;
        }
        if from.is_dir() {
            copy_dir(&from, &to)?;
        } else if let Some(file) = unless_corrupt(reject_pipe(&from).and_then(|()| fs::File::open(&from)))? {
            let bytes = unless_corrupt(file.metadata())?.map_or(0, |metadata| metadata.len());
            copy_file(&file, &fs::File::create_new(to)?, bytes)?;
        }
    }
    Ok(())
}

fn unless_corrupt<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if is_transient(&error) || error.kind() == io::ErrorKind::PermissionDenied => Err(error),
        result => Ok(result.ok()),
    }
}

fn copy_file(from: &fs::File, to: &fs::File, bytes: u64) -> io::Result<()> {
    let (mut position, mut buffer) = (0, vec![0; bytes.min(COPY_BYTES as u64) as usize]);
    while position < bytes {
        let chunk = &mut buffer[..(bytes - position).min(COPY_BYTES as u64) as usize];
        if from.read_exact_at(chunk, position).is_err() {
            for (offset, page) in (position..).step_by(PAGE_BYTES).zip(chunk.chunks_mut(PAGE_BYTES)) {
                if from.read_exact_at(page, offset).is_err() {
                    page.fill(0);
                }
            }
        }
        to.write_all_at(chunk, position)?;
        position += chunk.len() as u64;
    }
    Ok(())
}
