//! Streaming bbolt reader underneath `SnapshotReader`. Pages are read on demand, so the image can
//! be of any size.
//!
//! The input is untrusted. Every offset is bounds-checked, and a cursor visits no more pages than
//! the file has, so a cycle of pages cannot cause an endless loop.

use std::cmp::Ordering;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::bolt_writer::sha256;
use super::layout::{
    BRANCH, BUCKET, BUCKET_HEADER_BYTES, ELEMENT_BYTES, HASH_BYTES, LEAF, META_BYTES, Meta, PAGE_HEADER_BYTES, u16_at,
    u32_at, u64_at,
};
use super::{Error, io_error};
use crate::storage::fs::{Disk, File, OpenMode, Stream, compressed};

/// Size limit for a page including its overflow pages. etcd's value limit is far lower.
const NODE_BYTES_MAX: u64 = 1 << 30;
/// Limit on tree depth. Even a valid tree of 2^64 pages is shallower.
const DEPTH_MAX: usize = 64;
/// The range of page sizes found on real hardware.
const PAGE_BYTES_MIN: u64 = 512;
const PAGE_BYTES_MAX: u64 = 1 << 16;
/// Maximum read-ahead for sequential pages.
const READ_AHEAD_BYTES_MAX: u64 = 128 << 10;
/// As in etcd, a file has a trailing hash if its length modulo this value is the hash length.
const SECTOR_BYTES: u64 = 512;

/// A read-only bbolt file.
#[derive(Debug)]
pub(crate) struct BoltFile {
    file: Arc<dyn File>,
    path: PathBuf,
    meta: Meta,
    image_bytes: u64,
    has_hash: bool,
}

impl BoltFile {
    /// Opens an image, with or without a trailing hash, using its newest valid meta page.
    ///
    /// # Errors
    /// Fails if the file is unreadable, truncated or not a bbolt database.
    pub(crate) fn open(disk: &dyn Disk, path: &Path) -> Result<Self, Error> {
        let file = disk.open(path, OpenMode::Read).and_then(compressed::reader).map_err(io_error("open", path))?;
        Self::from_file(file, path)
    }

    /// Like [`BoltFile::open`], for an open file. `path` is for errors.
    fn from_file(file: Arc<dyn File>, path: &Path) -> Result<Self, Error> {
        let bytes = file.len().map_err(io_error("stat", path))?;
        let has_hash = bytes % SECTOR_BYTES == HASH_BYTES as u64;
        let image_bytes = if has_hash { bytes - HASH_BYTES as u64 } else { bytes };
        let metas = meta_offsets().filter_map(|offset| {
            let mut body = [0; META_BYTES];
            let read = file.read_at(offset + PAGE_HEADER_BYTES as u64, &mut body).ok()?;
            Meta::decode(&body)
                .filter(|_| read == META_BYTES)
                .filter(|meta| offset == 0 || offset == u64::from(meta.page_bytes))
        });
        let Some(meta) = metas.max_by_key(|meta| meta.transaction) else {
            return Err(Error::corrupt(path, "no valid meta page; this is not a bbolt version 2 file"));
        };
        let page_bytes = u64::from(meta.page_bytes);
        if !page_bytes.is_power_of_two() || !(PAGE_BYTES_MIN..=PAGE_BYTES_MAX).contains(&page_bytes) {
            return Err(Error::corrupt(path, format!("invalid page size {page_bytes}")));
        }
        if meta.pages.checked_mul(page_bytes).is_none_or(|used| used > image_bytes) {
            let reason = format!(
                "the file is truncated: expected {} pages of {page_bytes} bytes, found {image_bytes} bytes",
                meta.pages
            );
            return Err(Error::corrupt(path, reason));
        }
        Ok(Self { file, path: path.to_owned(), meta, image_bytes, has_hash })
    }

    /// Returns true if the file's length indicates a trailing hash.
    pub(crate) fn has_hash(&self) -> bool {
        self.has_hash
    }

    /// Returns the size of the file, without a complete trailing hash.
    pub(crate) fn image_bytes(&self) -> u64 {
        self.image_bytes
    }

    /// Returns the size of the image up to its high-water mark.
    pub(crate) fn used_bytes(&self) -> u64 {
        self.meta.pages * u64::from(self.meta.page_bytes)
    }

    /// Verifies the image against its trailing hash, and returns the hash.
    ///
    /// # Errors
    /// Fails if the file is unreadable, or the hash is missing or does not match.
    pub(crate) fn verify_hash(&self) -> Result<[u8; HASH_BYTES], Error> {
        let [stored, computed] = self.hashes()?;
        if computed != stored { Err(self.corrupt("the SHA-256 does not match")) } else { Ok(computed) }
    }

    /// Returns the stored hash and the computed hash.
    ///
    /// # Errors
    /// Fails if the file is unreadable or has no hash.
    pub(crate) fn hashes(&self) -> Result<[[u8; HASH_BYTES]; 2], Error> {
        if !self.has_hash {
            return Err(self.corrupt("there is no hash at the end of the file"));
        }
        let mut image = Stream::new(self.file.clone(), 0, self.image_bytes);
        let computed = sha256(&mut image).map_err(io_error("read", &self.path))?;
        let mut stored = [0; HASH_BYTES];
        self.read_at(&mut stored, self.image_bytes)?;
        Ok([stored, computed])
    }

    /// Returns the bucket names in ascending order.
    ///
    /// # Errors
    /// Fails on I/O errors or corruption.
    pub(crate) fn buckets(&self) -> Result<Vec<Vec<u8>>, Error> {
        let mut names = Vec::new();
        let mut cursor = self.root()?;
        while cursor.step()? {
            names.push(cursor.current().0.to_vec());
        }
        Ok(names)
    }

    /// Returns a cursor over a bucket, or `None` if the bucket does not exist.
    ///
    /// # Errors
    /// Fails on I/O errors or corruption.
    pub(crate) fn bucket(&self, name: &[u8]) -> Result<Option<Cursor<'_>>, Error> {
        let mut root = self.root()?;
        while root.step()? {
            let (key, header) = root.current();
            if key != name {
                continue;
            }
            let page = u64_at(header, 0).filter(|_| header.len() >= BUCKET_HEADER_BYTES);
            return match page {
                Some(0) => {
                    let leaf = Node::new(header[BUCKET_HEADER_BYTES..].to_vec());
                    let leaf = leaf.filter(|leaf| leaf.is_leaf).ok_or_else(|| self.corrupt("invalid inline bucket"))?;
                    Ok(Some(Cursor::new(self, leaf, 0)))
                }
                Some(page) => Cursor::at_page(self, page, 0).map(Some),
                None => Err(self.corrupt("invalid bucket header")),
            };
        }
        Ok(None)
    }

    fn root(&self) -> Result<Cursor<'_>, Error> {
        Cursor::at_page(self, self.meta.root, BUCKET)
    }

    /// Reads a page and its overflow pages, reusing the buffer `bytes`.
    fn read_node(&self, page: u64, mut bytes: Vec<u8>, read_ahead: &mut ReadAhead) -> Result<Node, Error> {
        let corrupt = |reason: &str| self.corrupt(format!("page {page}: {reason}"));
        let page_bytes = u64::from(self.meta.page_bytes);
        if page < 2 || page >= self.meta.pages {
            return Err(corrupt("page ID out of range"));
        }
        let read = page_bytes as usize;
        bytes.resize(bytes.len().max(read), 0);
        read_ahead.read(self, &mut bytes[..read], page * page_bytes)?;
        if u64_at(&bytes, 0) != Some(page) {
            return Err(corrupt("the header has a different page ID"));
        }
        let overflow = u64::from(u32_at(&bytes, 12).ok_or_else(|| corrupt("truncated header"))?);
        if overflow >= self.meta.pages - page {
            return Err(corrupt("overflow pages extend past the end of the file"));
        }
        let node_bytes = (1 + overflow) * page_bytes;
        let node_bytes =
            usize::try_from(node_bytes.min(NODE_BYTES_MAX + 1)).map_err(|_| corrupt("exceeds the node size limit"))?;
        if node_bytes as u64 > NODE_BYTES_MAX {
            return Err(corrupt("exceeds the node size limit"));
        }
        bytes.resize(node_bytes, 0);
        if node_bytes > read {
            read_ahead.read(self, &mut bytes[read..], page * page_bytes + read as u64)?;
        }
        Node::new(bytes).ok_or_else(|| corrupt("neither leaf nor branch"))
    }

    fn read_at(&self, buffer: &mut [u8], offset: u64) -> Result<(), Error> {
        let read = self.file.read_at(offset, buffer).map_err(io_error("read", &self.path))?;
        if read == buffer.len() { Ok(()) } else { Err(self.corrupt("the file was truncated while it was being read")) }
    }

    fn corrupt(&self, reason: impl Into<String>) -> Error {
        Error::corrupt(&self.path, reason)
    }
}

/// Returns the candidate offsets of the meta pages. Page 1 starts at the page size, which is
/// unknown if page 0 is corrupt.
fn meta_offsets() -> impl Iterator<Item = u64> {
    let sizes = PAGE_BYTES_MIN.trailing_zeros()..=PAGE_BYTES_MAX.trailing_zeros();
    std::iter::once(0).chain(sizes.map(|bits| 1 << bits))
}

/// Adaptive read-ahead that saves system calls on sequential pages. The window never exceeds the
/// sequential run so far, so read amplification is at most 2x.
#[derive(Debug, Default)]
struct ReadAhead {
    offset: u64,
    bytes: Vec<u8>,
    /// Byte range of the current run of sequential reads.
    run: Range<u64>,
}

impl ReadAhead {
    fn read(&mut self, file: &BoltFile, buffer: &mut [u8], offset: u64) -> Result<(), Error> {
        let end = offset + buffer.len() as u64;
        // Allow a one-page gap, because a branch page can separate two leaves.
        let is_sequential = (self.run.end..=self.run.end + u64::from(file.meta.page_bytes)).contains(&offset);
        self.run = if is_sequential { self.run.start } else { offset }..end;
        if offset < self.offset || end > self.offset + self.bytes.len() as u64 {
            let window_bytes =
                (offset - self.run.start).min(READ_AHEAD_BYTES_MAX).min(file.used_bytes() - offset) as usize;
            if window_bytes < 4 * buffer.len() {
                return file.read_at(buffer, offset);
            }
            self.offset = offset;
            self.bytes.resize(window_bytes, 0);
            if file.read_at(&mut self.bytes, offset).is_err() {
                // The error may be in a page that is never needed.
                self.bytes.clear();
                return file.read_at(buffer, offset);
            }
        }
        buffer.copy_from_slice(&self.bytes[(offset - self.offset) as usize..(end - self.offset) as usize]);
        Ok(())
    }
}

/// A page with its overflow pages, or an inline leaf.
#[derive(Debug)]
struct Node {
    bytes: Vec<u8>,
    is_leaf: bool,
    count: usize,
}

impl Node {
    fn new(bytes: Vec<u8>) -> Option<Self> {
        let is_leaf = match u16_at(&bytes, 8)? {
            LEAF => true,
            BRANCH => false,
            _ => return None,
        };
        let count = usize::from(u16_at(&bytes, 10)?);
        (bytes.len() >= PAGE_HEADER_BYTES + count * ELEMENT_BYTES).then_some(Self { bytes, is_leaf, count })
    }

    /// Returns the flags, key and value of a leaf element.
    fn entry(&self, index: usize) -> Option<(u32, &[u8], &[u8])> {
        let offset = PAGE_HEADER_BYTES + index * ELEMENT_BYTES;
        let field = |number: usize| u32_at(&self.bytes, offset + 4 * number);
        let (key_bytes, value_bytes) = (field(2)? as usize, field(3)? as usize);
        let start = offset.checked_add(field(1)? as usize)?;
        let key_end = start.checked_add(key_bytes)?;
        let key = self.bytes.get(start..key_end)?;
        let value = self.bytes.get(key_end..key_end.checked_add(value_bytes)?)?;
        Some((field(0)?, key, value))
    }

    /// Returns the child page of a branch element.
    fn child(&self, index: usize) -> Option<u64> {
        u64_at(&self.bytes, PAGE_HEADER_BYTES + index * ELEMENT_BYTES + 8)
    }
}

/// A key and value, valid until the cursor advances.
pub type Entry<'a> = (&'a [u8], &'a [u8]);

/// Iterates over the entries of one bucket in key order.
#[derive(Debug)]
pub struct Cursor<'a> {
    file: &'a BoltFile,
    /// The nodes from the root down, each with the index of its next element.
    path: Vec<(Node, usize)>,
    /// Required element flags: [`BUCKET`] in the root bucket, 0 elsewhere.
    flags: u32,
    last_key: Option<Vec<u8>>,
    pages_left: u64,
    /// Buffer of the last finished node, reused for the next read.
    spare_buffer: Vec<u8>,
    read_ahead: ReadAhead,
}

impl<'a> Cursor<'a> {
    fn new(file: &'a BoltFile, root: Node, flags: u32) -> Self {
        let pages_left = file.meta.pages;
        Self {
            file,
            path: vec![(root, 0)],
            flags,
            last_key: None,
            pages_left,
            spare_buffer: Vec::new(),
            read_ahead: ReadAhead::default(),
        }
    }

    fn at_page(file: &'a BoltFile, page: u64, flags: u32) -> Result<Self, Error> {
        Ok(Self::new(file, file.read_node(page, Vec::new(), &mut ReadAhead::default())?, flags))
    }

    /// Returns the next entry, or `None` at the end.
    ///
    /// # Errors
    /// Fails on I/O errors or corruption. The cursor must not be used afterwards.
    pub fn advance(&mut self) -> Result<Option<Entry<'_>>, Error> {
        Ok(if self.step()? { Some(self.current()) } else { None })
    }

    /// Returns the last key by descending the right edge of the tree. The cursor must not have
    /// advanced.
    ///
    /// # Errors
    /// Fails on I/O errors or corruption.
    pub(crate) fn last_key(mut self) -> Result<Option<Vec<u8>>, Error> {
        loop {
            let depth = self.path.len();
            let Some((node, next)) = self.path.last_mut() else { return Ok(None) };
            // Only the root of an empty bucket may have no elements.
            if node.count == 0 && depth > 1 {
                return Err(self.file.corrupt("the last page is empty"));
            }
            *next = node.count.saturating_sub(1);
            if node.is_leaf {
                break;
            }
            let child = node.child(*next).ok_or_else(|| self.file.corrupt("invalid branch element"))?;
            self.descend(child, depth)?;
        }
        Ok(if self.step()? { Some(self.current().0.to_vec()) } else { None })
    }

    /// Moves to the next entry. Returns false at the end.
    fn step(&mut self) -> Result<bool, Error> {
        loop {
            let depth = self.path.len();
            let Some((node, next)) = self.path.last_mut() else { return Ok(false) };
            if *next == node.count {
                self.spare_buffer = self.path.pop().map(|(node, _)| node.bytes).unwrap_or_default();
                continue;
            }
            let index = *next;
            *next += 1;
            if node.is_leaf {
                return self.check(index).map(|()| true);
            }
            let child = node.child(index).ok_or_else(|| self.file.corrupt("invalid branch element"))?;
            self.descend(child, depth)?;
        }
    }

    /// Descends into the child `page`.
    fn descend(&mut self, page: u64, depth: usize) -> Result<(), Error> {
        let node = self.file.read_node(page, std::mem::take(&mut self.spare_buffer), &mut self.read_ahead)?;
        // Count overflow pages too. In a valid tree, no page belongs to two nodes.
        let pages = node.bytes.len() as u64 / u64::from(self.file.meta.page_bytes);
        let remaining = self.pages_left.checked_sub(pages).filter(|_| depth < DEPTH_MAX);
        self.pages_left =
            remaining.ok_or_else(|| self.file.corrupt(format!("the ancestors of page {page} form a cycle")))?;
        self.path.push((node, 0));
        Ok(())
    }

    /// Validates the bounds, flags and key order of the current leaf element.
    fn check(&mut self, index: usize) -> Result<(), Error> {
        let leaf = &self.path.last().expect("step has found a leaf").0;
        let Some((flags, key, _)) = leaf.entry(index) else {
            return Err(self.file.corrupt("an element points outside of its page"));
        };
        if flags != self.flags {
            return Err(self.file.corrupt(format!("unexpected element flags {flags}")));
        }
        match &mut self.last_key {
            Some(last) if last[..].cmp(key) != Ordering::Less => {
                return Err(self.file.corrupt(format!(
                    "keys out of order: {} follows {}",
                    key.escape_ascii(),
                    last.escape_ascii()
                )));
            }
            Some(last) => {
                last.clear();
                last.extend_from_slice(key);
            }
            last => *last = Some(key.to_vec()),
        }
        Ok(())
    }

    /// Returns the entry that [`Cursor::step`] has validated.
    fn current(&self) -> Entry<'_> {
        let (leaf, next) = self.path.last().expect("step has found an entry");
        let (_, key, value) = leaf.entry(next - 1).expect("step has checked the entry");
        (key, value)
    }
}
