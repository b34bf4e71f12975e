//! Transparent file encryption for snapshots and backups. Each file embeds its wrapped data key, so
//! it can be read anywhere with the key-encryption key.
//!
//! In-place updates are not crash safe in this format. The WAL therefore encrypts individual
//! entries, and the index encrypts individual blocks.
//!
//! ```text
//! file   := header  chunk*
//! header := "kelsonec"  format:u32le (=1)  key_bytes:u32le  file_id (16 random bytes)
//!           key (a WrappedKey)  crc32:u32le (of all preceding bytes)
//!           zeroes to a multiple of 4096
//! chunk  := CHUNK_BYTES of plaintext (the last may have fewer), encrypted as described in
//!           `encryption::data_key`, with file_id and chunk_number:u64le as associated data
//! ```

use std::io::{self, Read};
use std::path::Path;
use std::sync::Arc;

use kelson_base::chunk_reader::{ChunkReader, read_chunk};
use kelson_base::config::Encryption;
use kelson_base::proto::keys::WrappedKey;
use parking_lot::Mutex;
use prost::Message;

use super::{Disk, File, Kind, Lock, OpenMode, PAGE_BYTES, RealDisk, Space};
use crate::storage::encryption::{Cipher, DataKey, OVERHEAD_BYTES};

const MAGIC: &[u8; 8] = b"kelsonec";
const FORMAT: u32 = 1;
const CHUNK_BYTES: usize = 32 << 10;
/// Size of a full chunk on disk.
const ENCRYPTED_CHUNK_BYTES: usize = CHUNK_BYTES + OVERHEAD_BYTES;
const FILE_ID_BYTES: usize = 16;
const FIXED_HEADER_BYTES: usize = MAGIC.len() + 4 + 4 + FILE_ID_BYTES;
const CRC_BYTES: usize = 4;
/// Size limit for the wrapped key, to which a KMS may add 32 kB.
const KEY_BYTES_MAX: usize = 1 << 20;

/// A [`Disk`] that encrypts new files if there is a current key, and reads both encrypted and
/// unencrypted files. Encrypted files do not support `map`, `set_len` or `preallocate`.
pub struct EncryptedDisk {
    disk: Arc<dyn Disk>,
    cipher: Option<Cipher>,
}

/// Wraps `disk` in an [`EncryptedDisk`]. Without a cipher, new files are unencrypted, and opening
/// an encrypted file reports the missing key.
pub fn wrap(disk: Arc<dyn Disk>, cipher: Option<&Cipher>) -> Arc<dyn Disk> {
    Arc::new(EncryptedDisk { disk, cipher: cipher.cloned() })
}

/// Returns the local disk for offline tools. If key providers are configured, it encrypts files as
/// a member does and reads files from any member. Blocks on KMS calls.
///
/// # Errors
/// Fails if a key provider is invalid or unavailable.
pub fn disk_for(encryption: &Encryption) -> Result<Arc<dyn Disk>, crate::storage::encryption::Error> {
    Ok(wrap(Arc::new(RealDisk), Cipher::for_files(encryption)?.as_ref()))
}

/// Returns the wrapped key of a file with the raw contents `bytes`, or `None` if it is unencrypted.
///
/// # Errors
/// Returns [`io::ErrorKind::InvalidData`] if the header is corrupt.
pub fn key_of_bytes(bytes: &[u8]) -> io::Result<Option<WrappedKey>> {
    Ok(Header::decode(bytes)?.map(|header| header.key))
}

/// Checks that the key of an encrypted file is available. A corrupt header is ignored. Blocks on
/// KMS calls.
///
/// # Errors
/// Fails if the file cannot be opened or its key is missing.
pub(crate) fn check_key(disk: &dyn Disk, path: &Path, cipher: Option<&Cipher>) -> io::Result<()> {
    match Header::read(&*disk.open(path, OpenMode::Read)?) {
        Ok(Some(header)) => header.data_key(cipher).map(drop),
        Ok(None) | Err(_) => Ok(()),
    }
}

/// Encrypts the content of a small file in memory.
pub fn encode(key: &DataKey, plaintext: &[u8]) -> Vec<u8> {
    let header = Header::new(key);
    let mut out = header.encode();
    for (chunk, number) in plaintext.chunks(CHUNK_BYTES).zip(0..) {
        out.extend_from_slice(&key.encrypt(&header.aad(number), chunk));
    }
    out
}

/// Reverses [`encode`]. Unencrypted input is returned unchanged.
///
/// # Errors
/// Fails if the key is unavailable, or with [`io::ErrorKind::InvalidData`] if the input is corrupt.
pub fn decode(cipher: Option<&Cipher>, bytes: Vec<u8>) -> io::Result<Vec<u8>> {
    let Some(header) = Header::decode(&bytes)? else { return Ok(bytes) };
    let key = header.data_key(cipher)?;
    let mut plaintext = Vec::with_capacity(bytes.len());
    let chunks = bytes.get(header.bytes()..).ok_or_else(corrupt)?;
    for (chunk, number) in chunks.chunks(ENCRYPTED_CHUNK_BYTES).zip(0..) {
        plaintext.extend_from_slice(&key.decrypt(&header.aad(number), chunk).ok_or_else(corrupt)?);
    }
    Ok(plaintext)
}

/// Like [`encode`], for a stream.
pub fn encode_stream(key: Arc<DataKey>, mut plaintext: impl Read) -> impl Read {
    let header = Header::new(&key);
    let mut numbers = 0..;
    io::Cursor::new(header.encode()).chain(ChunkReader::new(move || {
        let chunk = read_chunk(&mut plaintext, CHUNK_BYTES)?.zip(numbers.next());
        Ok(chunk.map(|(chunk, number)| key.encrypt(&header.aad(number), &chunk).into()))
    }))
}

/// Like [`decode`], for a stream. `admit` sees the stream's key first, and may reject it.
pub fn decode_stream<'a>(
    cipher: Option<&Cipher>,
    mut stream: impl Read + 'a,
    admit: impl FnOnce(Option<&WrappedKey>) -> io::Result<()>,
) -> io::Result<Box<dyn Read + 'a>> {
    let start = read_chunk(&mut stream, KEY_BYTES_MAX + PAGE_BYTES)?.unwrap_or_default();
    let header = Header::decode(&start)?;
    admit(header.as_ref().map(|header| &header.key))?;
    let mut stream = io::Cursor::new(start).chain(stream);
    let Some(header) = header else { return Ok(Box::new(stream)) };
    let key = header.data_key(cipher)?;
    read_chunk(&mut stream, header.bytes())?;
    let mut numbers = 0..;
    Ok(Box::new(ChunkReader::new(move || {
        let Some((chunk, number)) = read_chunk(&mut stream, ENCRYPTED_CHUNK_BYTES)?.zip(numbers.next()) else {
            return Ok(None);
        };
        Ok(Some(key.decrypt(&header.aad(number), &chunk).ok_or_else(corrupt)?.into()))
    })))
}

fn corrupt() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "an encrypted file is corrupt")
}

/// The header of an encrypted file.
struct Header {
    file_id: [u8; FILE_ID_BYTES],
    key: WrappedKey,
    /// Encoded length of `key` in the file.
    key_bytes: usize,
}

impl Header {
    fn new(key: &DataKey) -> Self {
        let key = key.wrapped().clone();
        Self { file_id: crate::storage::encryption::random_bytes(), key_bytes: key.encoded_len(), key }
    }

    fn bytes(&self) -> usize {
        (FIXED_HEADER_BYTES + self.key_bytes + CRC_BYTES).next_multiple_of(PAGE_BYTES)
    }

    /// Returns the associated data that binds a chunk to its file and position.
    fn aad(&self, number: u64) -> Vec<u8> {
        [&self.file_id[..], &number.to_le_bytes()].concat()
    }

    fn encode(&self) -> Vec<u8> {
        let key = self.key.encode_to_vec();
        let mut out =
            [&MAGIC[..], &FORMAT.to_le_bytes(), &(key.len() as u32).to_le_bytes(), &self.file_id, &key].concat();
        out.extend_from_slice(&crc32fast::hash(&out).to_le_bytes());
        out.resize(self.bytes(), 0);
        out
    }

    /// Returns `None` if the file is unencrypted.
    fn decode(bytes: &[u8]) -> io::Result<Option<Self>> {
        let Some(rest) = bytes.strip_prefix(MAGIC) else { return Ok(None) };
        let fixed = rest.get(..FIXED_HEADER_BYTES - MAGIC.len()).ok_or_else(corrupt)?;
        let int = |offset: usize| {
            u32::from_le_bytes([fixed[offset], fixed[offset + 1], fixed[offset + 2], fixed[offset + 3]])
        };
        if int(0) != FORMAT {
            let reason = format!(
                "the file is encrypted in format {}, but this version reads format {FORMAT}: use a newer kelson",
                int(0)
            );
            return Err(io::Error::new(io::ErrorKind::Unsupported, reason));
        }
        let end = FIXED_HEADER_BYTES + (int(4) as usize).min(KEY_BYTES_MAX);
        let crc = bytes.get(end..end + CRC_BYTES).ok_or_else(corrupt)?;
        if crc32fast::hash(&bytes[..end]).to_le_bytes() != crc {
            return Err(corrupt());
        }
        let key = WrappedKey::decode(&bytes[FIXED_HEADER_BYTES..end]).map_err(|_| corrupt())?;
        Ok(Some(Self {
            file_id: fixed[8..].try_into().map_err(|_| corrupt())?,
            key,
            key_bytes: end - FIXED_HEADER_BYTES,
        }))
    }

    fn read(file: &dyn File) -> io::Result<Option<Self>> {
        let mut bytes = vec![0; PAGE_BYTES];
        let read = file.read_at(0, &mut bytes)?;
        bytes.truncate(read);
        let key_bytes = bytes.starts_with(MAGIC).then(|| bytes.get(12..16)).flatten();
        if let Some(key_bytes) = key_bytes.and_then(|bytes| bytes.try_into().ok()).map(u32::from_le_bytes) {
            let header_bytes = FIXED_HEADER_BYTES + (key_bytes as usize).min(KEY_BYTES_MAX) + CRC_BYTES;
            if header_bytes > bytes.len() {
                bytes.resize(header_bytes, 0);
                let read = file.read_at(0, &mut bytes)?;
                bytes.truncate(read);
            }
        }
        Self::decode(&bytes)
    }

    fn data_key(&self, cipher: Option<&Cipher>) -> io::Result<Arc<DataKey>> {
        let result = match cipher {
            Some(cipher) => cipher.unwrap_key(&self.key),
            None => Err(crate::storage::encryption::missing_key_error(&self.key)),
        };
        result.map_err(|error| {
            // An unreadable key file or an unreachable KMS may recover, so neither counts as
            // invalid data.
            let kind = if error.is_key_unavailable() { io::ErrorKind::InvalidData } else { io::ErrorKind::Other };
            io::Error::new(kind, error)
        })
    }
}

/// A [`File`] that is encrypted in independent chunks.
struct EncryptedFile {
    file: Arc<dyn File>,
    key: Arc<DataKey>,
    header: Header,
    /// Plaintext of the last chunk accessed. The lock also serializes writers.
    cache: Mutex<Option<(u64, Vec<u8>)>>,
}

impl EncryptedFile {
    fn chunk_offset(&self, number: u64) -> u64 {
        self.header.bytes() as u64 + number * ENCRYPTED_CHUNK_BYTES as u64
    }

    /// Loads chunk `number` into the cache. A chunk past the end of the file is empty.
    fn load<'a>(&self, cache: &'a mut Option<(u64, Vec<u8>)>, number: u64) -> io::Result<&'a mut Vec<u8>> {
        if cache.as_ref().is_none_or(|(cached, _)| *cached != number) {
            let mut ciphertext = vec![0; ENCRYPTED_CHUNK_BYTES];
            let read = self.file.read_at(self.chunk_offset(number), &mut ciphertext)?;
            let plaintext = match &ciphertext[..read] {
                [] => Vec::new(),
                ciphertext => self.key.decrypt(&self.header.aad(number), ciphertext).ok_or_else(corrupt)?,
            };
            *cache = Some((number, plaintext));
        }
        Ok(&mut cache.as_mut().expect("the chunk was cached above").1)
    }
}

impl File for EncryptedFile {
    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<usize> {
        let mut cache = self.cache.lock();
        let mut read = 0;
        while read < buffer.len() {
            let position = offset + read as u64;
            let chunk = self.load(&mut cache, position / CHUNK_BYTES as u64)?;
            let rest = chunk.get(position as usize % CHUNK_BYTES..).unwrap_or_default();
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
            return Err(io::Error::new(io::ErrorKind::InvalidInput, "cannot write past the end of an encrypted file"));
        }
        let mut cache = self.cache.lock();
        let mut written = 0;
        while written < bytes.len() {
            let position = offset + written as u64;
            let (number, from) = (position / CHUNK_BYTES as u64, position as usize % CHUNK_BYTES);
            let part = (CHUNK_BYTES - from).min(bytes.len() - written);
            let chunk = self.load(&mut cache, number)?;
            chunk.resize(chunk.len().max(from + part), 0);
            chunk[from..from + part].copy_from_slice(&bytes[written..written + part]);
            // Every rewrite of a chunk uses a fresh nonce.
            let ciphertext = self.key.encrypt(&self.header.aad(number), chunk);
            if let Err(error) = self.file.write_at(self.chunk_offset(number), &ciphertext) {
                *cache = None;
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

    fn len(&self) -> io::Result<u64> {
        let body_bytes = self.file.len()?.saturating_sub(self.header.bytes() as u64);
        let (full_chunks, rest) =
            (body_bytes / ENCRYPTED_CHUNK_BYTES as u64, body_bytes % ENCRYPTED_CHUNK_BYTES as u64);
        Ok(full_chunks * CHUNK_BYTES as u64 + rest.saturating_sub(OVERHEAD_BYTES as u64))
    }
}

impl Disk for EncryptedDisk {
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Arc<dyn File>> {
        let file = self.disk.open(path, mode)?;
        let (header, key) = if mode == OpenMode::Create {
            let Some(key) = self.cipher.as_ref().and_then(Cipher::current) else { return Ok(file) };
            let header = Header::new(&key);
            file.write_at(0, &header.encode())?;
            (header, key)
        } else {
            let Some(header) = Header::read(&*file)? else { return Ok(file) };
            let key = header.data_key(self.cipher.as_ref())?;
            (header, key)
        };
        Ok(Arc::new(EncryptedFile { file, key, header, cache: Mutex::new(None) }))
    }

    fn create_sequential(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        match self.cipher.as_ref().and_then(Cipher::current) {
            // Writes are not sequential, because each append rewrites the last chunk.
            Some(_) => self.open(path, OpenMode::Create),
            None => self.disk.create_sequential(path),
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
        fn file_round_trips_and_contains_no_plaintext(
            writes in prop::collection::vec((0_usize..=100, 1_usize..100_000), 1..8),
            reads in prop::collection::vec((0_usize..300_000, 0_usize..100_000), 4),
        ) {
            let raw_disk: Arc<dyn Disk> = Arc::new(SimDisk::new());
            let path = Path::new("/file");
            let disk = wrap(raw_disk.clone(), Some(&cipher(KEY)));
            let file = disk.open(path, OpenMode::Create).unwrap();
            let mut expected = Vec::new();
            for (write, (percent, bytes)) in writes.into_iter().enumerate() {
                let offset = expected.len() * percent / 100;
                let plaintext: Vec<u8> = b"plain text ".iter().map(|byte| byte + write as u8).cycle().take(bytes).collect();
                file.write_at(offset as u64, &plaintext).unwrap();
                expected.resize(expected.len().max(offset + bytes), 0);
                expected[offset..offset + bytes].copy_from_slice(&plaintext);
            }
            let reopened = disk.open(path, OpenMode::Read).unwrap();
            prop_assert_eq!(reopened.len().unwrap(), expected.len() as u64);
            for (offset, bytes) in reads {
                let mut read = vec![0; bytes];
                let count = reopened.read_at(offset as u64, &mut read).unwrap();
                let tail = expected.get(offset..).unwrap_or_default();
                prop_assert_eq!(&read[..count], &tail[..bytes.min(tail.len())]);
            }
            let ciphertext = crate::storage::fs::read(&*raw_disk, path).unwrap();
            prop_assert!(!ciphertext.windows(6).any(|part| part == b"plain "));
            prop_assert!(key_of_bytes(&crate::storage::fs::read(&*raw_disk, path).unwrap()).unwrap().is_some());
        }
    }

    #[test]
    fn plaintext_passes_through_and_bit_flips_are_detected() {
        let raw_disk: Arc<dyn Disk> = Arc::new(SimDisk::new());
        let (path, cipher) = (Path::new("/file"), cipher(KEY));
        raw_disk.open(path, OpenMode::Create).unwrap().write_at(0, b"raw text").unwrap();
        let disk = wrap(raw_disk.clone(), Some(&cipher));
        assert_eq!(crate::storage::fs::read(&*disk, path).unwrap(), b"raw text");
        assert!(key_of_bytes(&crate::storage::fs::read(&*raw_disk, path).unwrap()).unwrap().is_none());
        let good = encode(&cipher.current().unwrap(), b"secret");
        assert_eq!(decode(Some(&cipher), good.clone()).unwrap(), b"secret");
        assert_eq!(decode(None, b"raw text".to_vec()).unwrap(), b"raw text");
        let error = decode(None, good.clone()).unwrap_err().to_string();
        assert!(error.contains("--encryption-key-file"), "{error}");
        let body_offset = good.len() - 6 - OVERHEAD_BYTES;
        for offset in (8..64).chain(body_offset..good.len()) {
            let mut bad = good.clone();
            bad[offset] ^= 1;
            assert!(decode(Some(&cipher), bad).is_err(), "byte {offset}");
        }
    }
}
