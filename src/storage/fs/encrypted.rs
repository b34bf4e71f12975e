//! Files that are encrypted as a whole and look to their readers as if they were not: snapshots, and backups. They carry their
//! key with them, encrypted as it is, so that whoever has the keeper's key can read them anywhere.
//!
//! Not for what is written over in place and must survive a power cut there: the log encrypts its entries, the checkpoint its
//! values.
//!
//! ```text
//! file   := header  piece*
//! header := "kelsonec"  format:u32le (=1)  key_bytes:u32le  file (16, drawn by lot)  key (a WrappedKey)  crc32:u32le (of all
//!           before)  zeroes to a multiple of 4096
//! piece  := PIECE_BYTES of the text, the last one fewer, encrypted as `cipher::data_key` draws it, about file and number:u64le
//! ```

use std::io;
use std::path::Path;
use std::sync::Arc;

use parking_lot::Mutex;
use prost::Message;

use super::{Disk, File, Kind, Lock, Map, Open, PAGE_BYTES, RealDisk, Space};
use crate::config::Encryption;
use crate::proto::keys::WrappedKey;
use crate::storage::encryption::{Cipher, DataKey, OVERHEAD_BYTES};

const MAGIC: &[u8; 8] = b"kelsonec";
const FORMAT: u32 = 1;
const PIECE_BYTES: usize = 32 << 10;
/// As a piece lies in the file.
const STORED_BYTES: usize = PIECE_BYTES + OVERHEAD_BYTES;
const FILE_BYTES: usize = 16;
const FIXED_BYTES: usize = MAGIC.len() + 4 + 4 + FILE_BYTES;
const CRC_BYTES: usize = 4;
/// Of an encrypted key; a KMS may add 32 kB to it.
const KEY_BYTES_MAX: usize = 1 << 20;

/// A disk on which new files are encrypted, if there is a current key, and the others are read whether they are or not. Its
/// files can be read and written, and neither mapped, nor cut, nor made longer.
pub struct EncryptedDisk {
    disk: Arc<dyn Disk>,
    cipher: Option<Cipher>,
}

/// A disk over another. Without a cipher all is in clear, and an encrypted file says which key is missing.
pub fn on(disk: Arc<dyn Disk>, cipher: Option<&Cipher>) -> Arc<dyn Disk> {
    Arc::new(EncryptedDisk { disk, cipher: cipher.cloned() })
}

/// This machine's disk for one who is no member: with keepers named, files are encrypted as they are on a member's, and read
/// wherever they come from. Blocks.
///
/// # Errors
/// Of the keepers.
pub fn disk_for(encryption: &Encryption) -> Result<Arc<dyn Disk>, crate::storage::encryption::Error> {
    Ok(on(Arc::new(RealDisk), Cipher::for_files(encryption)?.as_ref()))
}

/// With which data key a file is encrypted, as it lies on the disk; 0 if it is in clear.
///
/// # Errors
/// The disk's; [`io::ErrorKind::InvalidData`] when its header is damaged.
pub fn key_id(disk: &dyn Disk, path: &Path) -> io::Result<u64> {
    Ok(Header::read(&*disk.open(path, Open::Read)?)?.map_or(0, |header| header.key.id))
}

/// Whether the key of a file can be had, if it is encrypted; a damaged header is not looked at. Blocks.
///
/// # Errors
/// The disk's; which key is missing.
pub fn check_key(disk: &dyn Disk, path: &Path, cipher: Option<&Cipher>) -> io::Result<()> {
    match Header::read(&*disk.open(path, Open::Read)?) {
        Ok(Some(header)) => header.key_from(cipher).map(drop),
        Ok(None) | Err(_) => Ok(()),
    }
}

/// The bytes of a small file, encrypted.
pub fn encode(key: &DataKey, text: &[u8]) -> Vec<u8> {
    let header = Header::new(key);
    let mut out = header.encode();
    for (piece, number) in text.chunks(PIECE_BYTES).zip(0..) {
        out.extend_from_slice(&key.encrypt(&header.about(number), piece));
    }
    out
}

/// What [`encode`] was given; bytes that are not encrypted are given back as they are.
///
/// # Errors
/// [`io::ErrorKind::InvalidData`] when they are damaged; when the key cannot be had.
pub fn decode(cipher: Option<&Cipher>, bytes: Vec<u8>) -> io::Result<Vec<u8>> {
    let Some(header) = Header::decode(&bytes)? else { return Ok(bytes) };
    let key = header.key_from(cipher)?;
    let mut text = Vec::with_capacity(bytes.len());
    let pieces = bytes.get(header.bytes()..).ok_or_else(damaged)?;
    for (piece, number) in pieces.chunks(STORED_BYTES).zip(0..) {
        text.extend_from_slice(&key.decrypt(&header.about(number), piece).ok_or_else(damaged)?);
    }
    Ok(text)
}

fn damaged() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "an encrypted file is not as it was written")
}

/// What stands before the pieces.
struct Header {
    file: [u8; FILE_BYTES],
    key: WrappedKey,
    /// Of the key as it stands there.
    key_bytes: usize,
}

impl Header {
    fn new(key: &DataKey) -> Self {
        let key = key.wrapped().clone();
        Self { file: crate::storage::encryption::draw(), key_bytes: key.encoded_len(), key }
    }

    fn bytes(&self) -> usize {
        (FIXED_BYTES + self.key_bytes + CRC_BYTES).next_multiple_of(PAGE_BYTES)
    }

    /// What a piece is bound to.
    fn about(&self, number: u64) -> Vec<u8> {
        [&self.file[..], &number.to_le_bytes()].concat()
    }

    fn encode(&self) -> Vec<u8> {
        let key = self.key.encode_to_vec();
        let mut out = [&MAGIC[..], &FORMAT.to_le_bytes(), &(key.len() as u32).to_le_bytes(), &self.file, &key].concat();
        out.extend_from_slice(&crc32fast::hash(&out).to_le_bytes());
        out.resize(self.bytes(), 0);
        out
    }

    /// `None` when the file is in clear.
    fn decode(bytes: &[u8]) -> io::Result<Option<Self>> {
        let Some(rest) = bytes.strip_prefix(MAGIC) else { return Ok(None) };
        let fixed = rest.get(..FIXED_BYTES - MAGIC.len()).ok_or_else(damaged)?;
        let int = |at: usize| u32::from_le_bytes([fixed[at], fixed[at + 1], fixed[at + 2], fixed[at + 3]]);
        if int(0) != FORMAT {
            let reason =
                format!("it is encrypted in format {}, this version reads {FORMAT}: use a newer kelson", int(0));
            return Err(io::Error::new(io::ErrorKind::Unsupported, reason));
        }
        let end = FIXED_BYTES + (int(4) as usize).min(KEY_BYTES_MAX);
        let crc = bytes.get(end..end + CRC_BYTES).ok_or_else(damaged)?;
        if crc32fast::hash(&bytes[..end]).to_le_bytes() != crc {
            return Err(damaged());
        }
        let key = WrappedKey::decode(&bytes[FIXED_BYTES..end]).map_err(|_| damaged())?;
        Ok(Some(Self { file: fixed[8..].try_into().map_err(|_| damaged())?, key, key_bytes: end - FIXED_BYTES }))
    }

    fn read(file: &dyn File) -> io::Result<Option<Self>> {
        let mut bytes = vec![0; PAGE_BYTES];
        let read = file.read_at(0, &mut bytes)?;
        bytes.truncate(read);
        let key_bytes = bytes.starts_with(MAGIC).then(|| bytes.get(12..16)).flatten();
        if let Some(key_bytes) = key_bytes.and_then(|bytes| bytes.try_into().ok()).map(u32::from_le_bytes) {
            let whole = FIXED_BYTES + (key_bytes as usize).min(KEY_BYTES_MAX) + CRC_BYTES;
            if whole > bytes.len() {
                bytes.resize(whole, 0);
                let read = file.read_at(0, &mut bytes)?;
                bytes.truncate(read);
            }
        }
        Self::decode(&bytes)
    }

    fn key_from(&self, cipher: Option<&Cipher>) -> io::Result<Arc<DataKey>> {
        let found = match cipher {
            Some(cipher) => cipher.key_of(&self.key),
            None => Err(crate::storage::encryption::missing(&self.key)),
        };
        found.map_err(|error| {
            // A file or a KMS that cannot be asked now may have the key another time.
            let kind = if error.is_of_key() { io::ErrorKind::InvalidData } else { io::ErrorKind::Other };
            io::Error::new(kind, error)
        })
    }
}

/// A file in pieces.
struct EncryptedFile {
    file: Arc<dyn File>,
    key: Arc<DataKey>,
    header: Header,
    /// The piece that was read or written last; held while one is, so that there is one writer at a time.
    recent: Mutex<Option<(u64, Vec<u8>)>>,
}

impl EncryptedFile {
    fn stored_at(&self, number: u64) -> u64 {
        self.header.bytes() as u64 + number * STORED_BYTES as u64
    }

    /// Makes the piece `number` the recent one; empty where the file ends before.
    fn load<'a>(&self, recent: &'a mut Option<(u64, Vec<u8>)>, number: u64) -> io::Result<&'a mut Vec<u8>> {
        if recent.as_ref().is_none_or(|(found, _)| *found != number) {
            let mut stored = vec![0; STORED_BYTES];
            let read = self.file.read_at(self.stored_at(number), &mut stored)?;
            let text = match &stored[..read] {
                [] => Vec::new(),
                stored => self.key.decrypt(&self.header.about(number), stored).ok_or_else(damaged)?,
            };
            *recent = Some((number, text));
        }
        Ok(&mut recent.as_mut().expect("it was just put there").1)
    }
}

impl File for EncryptedFile {
    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<usize> {
        let mut recent = self.recent.lock();
        let mut read = 0;
        while read < buffer.len() {
            let at = offset + read as u64;
            let piece = self.load(&mut recent, at / PIECE_BYTES as u64)?;
            let rest = piece.get(at as usize % PIECE_BYTES..).unwrap_or_default();
            let bytes = rest.len().min(buffer.len() - read);
            if bytes == 0 {
                break;
            }
            buffer[read..read + bytes].copy_from_slice(&rest[..bytes]);
            read += bytes;
        }
        Ok(read)
    }

    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let end = self.len()?;
        if offset > end {
            return Err(io::Error::new(io::ErrorKind::InvalidInput, "an encrypted file has no holes"));
        }
        let mut recent = self.recent.lock();
        let mut written = 0;
        while written < bytes.len() {
            let at = offset + written as u64;
            let (number, from) = (at / PIECE_BYTES as u64, at as usize % PIECE_BYTES);
            let part = (PIECE_BYTES - from).min(bytes.len() - written);
            let piece = self.load(&mut recent, number)?;
            piece.resize(piece.len().max(from + part), 0);
            piece[from..from + part].copy_from_slice(&bytes[written..written + part]);
            // Each time with another nonce, whatever was there before.
            let stored = self.key.encrypt(&self.header.about(number), piece);
            if let Err(error) = self.file.write_at(self.stored_at(number), &stored) {
                *recent = None;
                return Err(error);
            }
            written += part;
        }
        Ok(())
    }

    fn preallocate(&self, _len: u64) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    fn set_len(&self, _len: u64) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    fn sync_data(&self) -> io::Result<()> {
        self.file.sync_data()
    }

    fn sync_all(&self) -> io::Result<()> {
        self.file.sync_all()
    }

    fn map(&self) -> io::Result<Arc<dyn Map>> {
        Err(io::ErrorKind::Unsupported.into())
    }

    fn len(&self) -> io::Result<u64> {
        let stored = self.file.len()?.saturating_sub(self.header.bytes() as u64);
        let (whole, rest) = (stored / STORED_BYTES as u64, stored % STORED_BYTES as u64);
        Ok(whole * PIECE_BYTES as u64 + rest.saturating_sub(OVERHEAD_BYTES as u64))
    }
}

impl Disk for EncryptedDisk {
    fn open(&self, path: &Path, how: Open) -> io::Result<Arc<dyn File>> {
        let file = self.disk.open(path, how)?;
        let (header, key) = if how == Open::Create {
            let Some(key) = self.cipher.as_ref().and_then(Cipher::current) else { return Ok(file) };
            let header = Header::new(&key);
            file.write_at(0, &header.encode())?;
            (header, key)
        } else {
            let Some(header) = Header::read(&*file)? else { return Ok(file) };
            let key = header.key_from(self.cipher.as_ref())?;
            (header, key)
        };
        Ok(Arc::new(EncryptedFile { file, key, header, recent: Mutex::new(None) }))
    }

    fn create_long(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        match self.cipher.as_ref().and_then(Cipher::current) {
            // Its last piece is written again and again.
            Some(_) => self.open(path, Open::Create),
            None => self.disk.create_long(path),
        }
    }

    fn kind(&self, path: &Path) -> io::Result<Option<Kind>> {
        self.disk.kind(path)
    }

    fn read_dir(&self, path: &Path) -> io::Result<Vec<String>> {
        self.disk.read_dir(path)
    }

    fn create_dir(&self, path: &Path) -> io::Result<()> {
        self.disk.create_dir(path)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.disk.rename(from, to)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.disk.remove(path)
    }

    fn remove_dir(&self, path: &Path) -> io::Result<()> {
        self.disk.remove_dir(path)
    }

    fn sync_dir(&self, path: &Path) -> io::Result<()> {
        self.disk.sync_dir(path)
    }

    fn lock(&self, path: &Path) -> io::Result<Option<Box<dyn Lock>>> {
        self.disk.lock(path)
    }

    fn space(&self, dir: &Path) -> io::Result<Option<Space>> {
        self.disk.space(dir)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::storage::encryption::for_test;
    use crate::storage::fs::SimDisk;

    const KEY: &str = "AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA=\n";

    fn cipher(lines: &str) -> Cipher {
        for_test(lines, &Arc::default())
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(40))]

        #[test]
        fn a_file_reads_as_it_was_written_and_holds_nothing_in_clear(
            writes in prop::collection::vec((0_usize..=100, 1_usize..100_000), 1..8),
            reads in prop::collection::vec((0_usize..300_000, 0_usize..100_000), 4),
        ) {
            let bare: Arc<dyn Disk> = Arc::new(SimDisk::new());
            let path = Path::new("/file");
            let disk = on(bare.clone(), Some(&cipher(KEY)));
            let file = disk.open(path, Open::Create).unwrap();
            let mut expected = Vec::new();
            for (write, (place, bytes)) in writes.into_iter().enumerate() {
                let at = expected.len() * place / 100;
                let text: Vec<u8> = b"plain text ".iter().map(|byte| byte + write as u8).cycle().take(bytes).collect();
                file.write_at(at as u64, &text).unwrap();
                expected.resize(expected.len().max(at + bytes), 0);
                expected[at..at + bytes].copy_from_slice(&text);
            }
            let again = disk.open(path, Open::Read).unwrap();
            prop_assert_eq!(again.len().unwrap(), expected.len() as u64);
            for (at, bytes) in reads {
                let mut read = vec![0; bytes];
                let count = again.read_at(at as u64, &mut read).unwrap();
                let there = expected.get(at..).unwrap_or_default();
                prop_assert_eq!(&read[..count], &there[..bytes.min(there.len())]);
            }
            let stored = crate::storage::fs::read(&*bare, path).unwrap();
            prop_assert!(!stored.windows(6).any(|part| part == b"plain "));
            prop_assert_ne!(key_id(&*bare, path).unwrap(), 0);
        }
    }

    #[test]
    fn files_in_clear_are_read_too_and_a_flipped_byte_is_noticed() {
        let bare: Arc<dyn Disk> = Arc::new(SimDisk::new());
        let (path, cipher) = (Path::new("/file"), cipher(KEY));
        bare.open(path, Open::Create).unwrap().write_at(0, b"in clear").unwrap();
        let disk = on(bare.clone(), Some(&cipher));
        assert_eq!(crate::storage::fs::read(&*disk, path).unwrap(), b"in clear");
        assert_eq!(key_id(&*bare, path).unwrap(), 0);
        let good = encode(&cipher.current().unwrap(), b"secret");
        assert_eq!(decode(Some(&cipher), good.clone()).unwrap(), b"secret");
        assert_eq!(decode(None, b"in clear".to_vec()).unwrap(), b"in clear");
        let refused = decode(None, good.clone()).unwrap_err().to_string();
        assert!(refused.contains("--encryption-key-file"), "{refused}");
        let text = good.len() - 6 - OVERHEAD_BYTES;
        for at in (8..64).chain(text..good.len()) {
            let mut bad = good.clone();
            bad[at] ^= 1;
            assert!(decode(Some(&cipher), bad).is_err(), "byte {at}");
        }
    }
}
