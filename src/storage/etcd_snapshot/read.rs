//! Reads a bbolt image page by page, whatever its length, without trusting a byte of it: every offset is checked, and a
//! bucket is left after as many pages as the file has, so that pages pointing at each other end.

use std::cmp::Ordering;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::layout::{
    BRANCH, BUCKET, BUCKET_HEADER_BYTES, ELEMENT_BYTES, HASH_BYTES, LEAF, META_BYTES, Meta, PAGE_HEADER_BYTES, u16_at,
    u32_at, u64_at,
};
use super::write::sha256;
use super::{Error, io_error};
use crate::storage::fs::compressed;
use crate::storage::fs::{Disk, File, OpenMode, Stream};

/// Longest page with its overflow that is read into memory; values in etcd are limited far below.
const NODE_BYTES_MAX: u64 = 1 << 30;
/// Levels of a tree; a real one of 2^64 pages has fewer.
const DEPTH_MAX: usize = 64;
/// Page sizes that exist on machines.
const PAGE_BYTES_MIN: u64 = 512;
const PAGE_BYTES_MAX: u64 = 1 << 16;
/// Where pages follow each other in the file, so many bytes of them are read together at most.
const READ_AHEAD_BYTES_MAX: u64 = 128 << 10;
/// etcd's own test for a hash behind the image.
const SECTOR_BYTES: u64 = 512;

/// See the module.
#[derive(Debug)]
pub struct BoltFile {
    file: Arc<dyn File>,
    path: PathBuf,
    meta: Meta,
    image_bytes: u64,
    has_hash: bool,
}

impl BoltFile {
    /// Opens an image, with or without etcd's hash behind it, by the later of its valid meta pages.
    ///
    /// # Errors
    /// [`Error`]
    pub fn open(disk: &dyn Disk, path: &Path) -> Result<Self, Error> {
        let file = disk.open(path, OpenMode::Read).and_then(compressed::reader).map_err(io_error("open", path))?;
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

    /// Whether there is a hash behind the image, by etcd's test.
    pub fn has_hash(&self) -> bool {
        self.has_hash
    }

    /// Bytes up to the last page ever used.
    pub fn used_bytes(&self) -> u64 {
        self.meta.pages * u64::from(self.meta.page_bytes)
    }

    /// Compares the image with the hash behind it.
    ///
    /// # Errors
    /// [`Error::Corrupt`] also when there is no hash.
    pub fn verify_hash(&self) -> Result<[u8; HASH_BYTES], Error> {
        let [stored, computed] = self.hashes()?;
        if computed != stored { Err(self.corrupt("the SHA-256 does not match")) } else { Ok(computed) }
    }

    /// The hash behind the image, and the one that the image has.
    ///
    /// # Errors
    /// [`Error::Corrupt`] also when there is none behind it.
    pub fn hashes(&self) -> Result<[[u8; HASH_BYTES]; 2], Error> {
        if !self.has_hash {
            return Err(self.corrupt("there is no hash at the end of the file"));
        }
        let mut image = Stream::new(self.file.clone(), 0, self.image_bytes);
        let computed = sha256(&mut image).map_err(io_error("read", &self.path))?;
        let mut stored = [0; HASH_BYTES];
        self.read_at(&mut stored, self.image_bytes)?;
        Ok([stored, computed])
    }

    /// Names of the buckets, ascending.
    ///
    /// # Errors
    /// [`Error`]
    pub fn buckets(&self) -> Result<Vec<Vec<u8>>, Error> {
        let mut names = Vec::new();
        let mut cursor = self.root()?;
        while cursor.step()? {
            names.push(cursor.current().0.to_vec());
        }
        Ok(names)
    }

    /// Entries of a bucket; `None` when there is no such bucket.
    ///
    /// # Errors
    /// [`Error`]
    pub fn bucket(&self, name: &[u8]) -> Result<Option<Cursor<'_>>, Error> {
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

    /// Reads a page with its overflow into the memory of another one.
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

/// Meta page 0 is at the start; meta page 1 at the page size, which may be known from nowhere else.
fn meta_offsets() -> impl Iterator<Item = u64> {
    let sizes = PAGE_BYTES_MIN.trailing_zeros()..=PAGE_BYTES_MAX.trailing_zeros();
    std::iter::once(0).chain(sizes.map(|bits| 1 << bits))
}

/// Saves calls of the system where pages follow each other. No more is read ahead than has followed so far, so that a file whose pages lie
/// anywhere is read twice at worst.
#[derive(Debug, Default)]
struct ReadAhead {
    offset: u64,
    bytes: Vec<u8>,
    /// What was asked for last, with all before it that it follows.
    run: Range<u64>,
}

impl ReadAhead {
    fn read(&mut self, file: &BoltFile, buffer: &mut [u8], offset: u64) -> Result<(), Error> {
        let end = offset + buffer.len() as u64;
        // A branch may lie between two leaves.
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
                // The fault may be in a page that nobody wants.
                self.bytes.clear();
                return file.read_at(buffer, offset);
            }
        }
        buffer.copy_from_slice(&self.bytes[(offset - self.offset) as usize..(end - self.offset) as usize]);
        Ok(())
    }
}

/// A page with its overflow, or an inline leaf.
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

    /// Flags, key and value of a leaf's element.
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

    /// The page a branch's element points to.
    fn child(&self, index: usize) -> Option<u64> {
        u64_at(&self.bytes, PAGE_HEADER_BYTES + index * ELEMENT_BYTES + 8)
    }
}

/// A key and its value, as long as the cursor stays.
pub type Entry<'a> = (&'a [u8], &'a [u8]);

/// Walks the entries of one bucket in order.
#[derive(Debug)]
pub struct Cursor<'a> {
    file: &'a BoltFile,
    /// From the root down: node and the element to look at next.
    path: Vec<(Node, usize)>,
    /// Every element must have these: [`BUCKET`] in the bucket of buckets, none elsewhere.
    flags: u32,
    last_key: Option<Vec<u8>>,
    pages_left: u64,
    /// The memory of the last leaf that was left behind.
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

    /// The next key and value; `None` at the end.
    ///
    /// # Errors
    /// [`Error`]; the cursor must not be used any more.
    pub fn advance(&mut self) -> Result<Option<Entry<'_>>, Error> {
        Ok(if self.step()? { Some(self.current()) } else { None })
    }

    /// The last key, by the shortest way. For a cursor that has not advanced.
    ///
    /// # Errors
    /// [`Error`]
    pub fn last_key(mut self) -> Result<Option<Vec<u8>>, Error> {
        loop {
            let depth = self.path.len();
            let Some((node, next)) = self.path.last_mut() else { return Ok(None) };
            // Only a bucket without entries has a page without any.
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

    /// Moves to the next entry; whether there is one.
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

    /// Goes to a node below the one at hand.
    fn descend(&mut self, page: u64, depth: usize) -> Result<(), Error> {
        let node = self.file.read_node(page, std::mem::take(&mut self.spare_buffer), &mut self.read_ahead)?;
        // With those that it overflows into: no page belongs to two nodes.
        let pages = node.bytes.len() as u64 / u64::from(self.file.meta.page_bytes);
        let remaining = self.pages_left.checked_sub(pages).filter(|_| depth < DEPTH_MAX);
        self.pages_left =
            remaining.ok_or_else(|| self.file.corrupt(format!("the ancestors of page {page} form a cycle")))?;
        self.path.push((node, 0));
        Ok(())
    }

    /// Checks the element that the cursor has come to.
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

    /// The entry that [`Cursor::step`] has checked.
    fn current(&self) -> Entry<'_> {
        let (leaf, next) = self.path.last().expect("step has found an entry");
        let (_, key, value) = leaf.entry(next - 1).expect("step has checked the entry");
        (key, value)
    }
}
