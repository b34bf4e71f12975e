//! Writes a bbolt image in one pass over sorted entries: leaves as they fill, the branches above them as those fill.
//!
//! The two meta pages come first and say where the last page is. So the entries are gone through twice where that is cheap: the first
//! time they are only measured. Where it is not, a file gets these pages last, and is read once more for the hash.
//!
//! Bulk writing only: no page is ever changed, none is free.

use std::io::{BufWriter, Read, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::{SyncSender, sync_channel};
use std::thread::JoinHandle;

use ring::digest::{Context, SHA256};

use super::layout::{BRANCH, BUCKET, BUCKET_HEADER, ELEMENT, HASH_BYTES, LEAF, META, Meta, PAGE_HEADER};
use super::{Error, io};
use crate::storage::fs::{File, Stream};

/// bbolt's usual page size, which etcd's files have on every common machine.
const PAGE_BYTES: usize = 4096;
/// Pages 0 and 1 are the meta pages.
const FIRST_PAGE: u64 = 2;
/// bbolt's own limits.
const KEY_BYTES_MAX: usize = 32768;
const VALUE_BYTES_MAX: usize = (1 << 31) - 2;
/// What is copied and hashed at a time stays in the processor's cache.
const BUFFER_BYTES: usize = 256 << 10;
/// A leaf takes further pages, up to so many, while more than this part of it would be left empty: of records of 2 KiB only one
/// fits into a page.
const LEAF_PAGES_MAX: usize = 16;
const EMPTY_ONE_IN: usize = 32;

/// See the module.
pub struct BoltWriter {
    /// `None` while entries are only measured.
    out: Option<BufWriter<Out>>,
    /// For errors.
    path: PathBuf,
    next_page: u64,
    /// Finished buckets: name and root page.
    buckets: Vec<(Vec<u8>, u64)>,
    open: Option<OpenBucket>,
    /// What the first pages say already.
    measured: Option<Layout>,
}

/// Where the image goes.
enum Out {
    /// With the hash of what is written, unless the first pages are still to come.
    File(Stream, Option<Box<Context>>),
    Beside(Beside),
    Stream(Box<dyn Write + Send>),
}

/// Parts of [`BUFFER_BYTES`] that may wait to be written, or hashed.
const PARTS_MAX: usize = 32;

/// A file that is written and hashed by a thread each, where nobody else needs the processor: either takes as long as all the rest.
struct Beside {
    /// To the one, and to the other; `None` at the end.
    parts: Option<[SyncSender<Arc<Vec<u8>>>; 2]>,
    writing: Option<JoinHandle<std::io::Result<Arc<dyn File>>>>,
    hashing: Option<JoinHandle<[u8; HASH_BYTES]>>,
}

impl Beside {
    fn new(file: Arc<dyn File>) -> Self {
        let (to_disk, written) = sync_channel::<Arc<Vec<u8>>>(PARTS_MAX);
        let (to_hash, hashed) = sync_channel::<Arc<Vec<u8>>>(PARTS_MAX);
        let writing = std::thread::spawn(move || -> std::io::Result<Arc<dyn File>> {
            written.into_iter().try_fold(0, |at, part| file.write_at(at, &part).map(|()| at + part.len() as u64))?;
            Ok(file)
        });
        let hashing = std::thread::spawn(move || {
            let mut hash = Context::new(&SHA256);
            hashed.into_iter().for_each(|part| hash.update(&part));
            end_hash(hash)
        });
        Self { parts: Some([to_disk, to_hash]), writing: Some(writing), hashing: Some(hashing) }
    }

    fn write(&mut self, bytes: &[u8]) -> std::io::Result<()> {
        let part = Arc::new(bytes.to_vec());
        let takes = |to: &SyncSender<Arc<Vec<u8>>>| to.send(part.clone()).is_ok();
        if self.parts.as_ref().is_some_and(|parts| parts.iter().all(takes)) {
            return Ok(());
        }
        // Whoever has ended early says why.
        self.end().and(Err(not_written()))
    }

    /// The file with everything in it, and the hash of that.
    fn end(&mut self) -> std::io::Result<(Arc<dyn File>, [u8; HASH_BYTES])> {
        self.parts = None;
        let hash = self.hashing.take().and_then(|hashing| hashing.join().ok());
        let file = self.writing.take().and_then(|writing| writing.join().ok()).unwrap_or_else(|| Err(not_written()))?;
        Ok((file, hash.ok_or_else(not_written)?))
    }
}

impl Drop for Beside {
    fn drop(&mut self) {
        // Nobody writes to a file any more that is removed.
        drop(self.end());
    }
}

fn not_written() -> std::io::Error {
    std::io::Error::other("not all of it was written")
}

impl Write for Out {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        match self {
            Self::File(file, hash) => {
                let written = file.write(bytes)?;
                if let Some(hash) = hash {
                    hash.update(&bytes[..written]);
                }
                Ok(written)
            }
            Self::Beside(file) => file.write(bytes).map(|()| bytes.len()),
            Self::Stream(stream) => stream.write(bytes),
        }
    }

    fn flush(&mut self) -> std::io::Result<()> {
        match self {
            Self::File(file, _) => file.flush(),
            Self::Beside(_) => Ok(()),
            Self::Stream(stream) => stream.flush(),
        }
    }
}

/// What an image's first pages say of all the others.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Layout {
    /// The page of the bucket of buckets.
    root: u64,
    pages: u64,
}

impl Layout {
    /// Length of the image.
    pub fn bytes(&self) -> u64 {
        self.pages * PAGE_BYTES as u64
    }

    /// The two meta pages.
    fn encode(&self) -> Vec<u8> {
        let mut pages = Vec::with_capacity(FIRST_PAGE as usize * PAGE_BYTES);
        for (id, transaction) in [(0u64, 2), (1, 1)] {
            pages.extend_from_slice(&id.to_le_bytes());
            pages.extend_from_slice(&META.to_le_bytes());
            pages.resize(id as usize * PAGE_BYTES + PAGE_HEADER, 0);
            let meta = Meta { page_bytes: PAGE_BYTES as u32, root: self.root, pages: self.pages, transaction };
            pages.extend_from_slice(&meta.encode());
            pages.resize((id as usize + 1) * PAGE_BYTES, 0);
        }
        pages
    }
}

/// A bucket that takes entries.
#[derive(Default)]
struct OpenBucket {
    name: Vec<u8>,
    leaf: Node,
    /// Branches from the leaves up; each collects the pages of the level below.
    branches: Vec<Level>,
    last_key: Option<Vec<u8>>,
}

#[derive(Default)]
struct Level {
    node: Node,
    pages_written: u64,
}

/// A page that fills: its elements, and the bytes they point to.
#[derive(Default)]
struct Node {
    elements: Vec<Element>,
    /// Of all elements; of the first one's key only, while they are measured.
    data: Vec<u8>,
    data_bytes: usize,
}

struct Element {
    /// Where its key starts in the node's data; the value, if any, follows.
    start: usize,
    key_bytes: usize,
    value_bytes: usize,
    /// Of a leaf's element: its flags; of a branch's: the page it points to.
    flags_or_page: u64,
}

impl Node {
    fn push(&mut self, key: &[u8], value: &[u8], flags_or_page: u64, is_measured: bool) {
        let start = self.data_bytes;
        if !is_measured {
            self.data.extend_from_slice(key);
            self.data.extend_from_slice(value);
        } else if self.elements.is_empty() {
            self.data.extend_from_slice(key);
        }
        self.data_bytes += key.len() + value.len();
        self.elements.push(Element { start, key_bytes: key.len(), value_bytes: value.len(), flags_or_page });
    }

    fn bytes(&self) -> usize {
        PAGE_HEADER + self.elements.len() * ELEMENT + self.data_bytes
    }

    fn pages(&self) -> usize {
        self.bytes().div_ceil(PAGE_BYTES)
    }

    /// Whether a further element with so many bytes belongs into this leaf.
    fn has_room(&self, more: usize) -> bool {
        let (bytes, pages) = (self.bytes(), self.pages());
        let room = pages * PAGE_BYTES;
        let is_wasteful = pages < LEAF_PAGES_MAX && room - bytes > room / EMPTY_ONE_IN;
        bytes + ELEMENT + more <= room || is_wasteful
    }

    fn first_key(&self) -> &[u8] {
        self.elements.first().map_or(&[], |first| &self.data[first.start..first.start + first.key_bytes])
    }

    /// Writes whole pages.
    fn write(&self, id: u64, flags: u16, out: &mut impl Write) -> std::io::Result<()> {
        let mut head = Vec::with_capacity(PAGE_HEADER + self.elements.len() * ELEMENT);
        head.extend_from_slice(&id.to_le_bytes());
        head.extend_from_slice(&flags.to_le_bytes());
        head.extend_from_slice(&u16::try_from(self.elements.len()).expect("a page's worth of elements").to_le_bytes());
        head.extend_from_slice(&as_u32(self.pages() - 1).to_le_bytes());
        for (index, element) in self.elements.iter().enumerate() {
            let offset = as_u32((self.elements.len() - index) * ELEMENT + element.start).to_le_bytes();
            if flags == LEAF {
                head.extend_from_slice(&(element.flags_or_page as u32).to_le_bytes());
                head.extend_from_slice(&offset);
                head.extend_from_slice(&as_u32(element.key_bytes).to_le_bytes());
                head.extend_from_slice(&as_u32(element.value_bytes).to_le_bytes());
            } else {
                head.extend_from_slice(&offset);
                head.extend_from_slice(&as_u32(element.key_bytes).to_le_bytes());
                head.extend_from_slice(&element.flags_or_page.to_le_bytes());
            }
        }
        out.write_all(&head)?;
        out.write_all(&self.data)?;
        out.write_all(&[0; PAGE_BYTES][..self.pages() * PAGE_BYTES - self.bytes()])
    }

    fn clear(&mut self) {
        self.elements.clear();
        self.data.clear();
        self.data_bytes = 0;
    }
}

impl BoltWriter {
    /// Starts the file, which must be empty.
    ///
    /// # Errors
    /// [`Error::Io`]
    pub fn new(file: Arc<dyn File>, path: &Path) -> Result<Self, Error> {
        let room = [0; FIRST_PAGE as usize * PAGE_BYTES];
        Self::begin(Out::File(Stream::new(file, 0, 0), None), path, &room)
    }

    /// As [`BoltWriter::new`], for the entries that were measured for a layout. Where nobody else has work, two threads do it.
    ///
    /// # Errors
    /// [`Error::Io`]
    pub fn measured(file: Arc<dyn File>, path: &Path, layout: &Layout, is_alone: bool) -> Result<Self, Error> {
        let out = match is_alone {
            true => Out::Beside(Beside::new(file)),
            false => Out::File(Stream::beside_log(file), Some(Box::new(Context::new(&SHA256)))),
        };
        Ok(Self { measured: Some(*layout), ..Self::begin(out, path, &layout.encode())? })
    }

    fn begin(out: Out, path: &Path, first_pages: &[u8]) -> Result<Self, Error> {
        let buffer_bytes = if matches!(out, Out::Stream(_)) { 0 } else { BUFFER_BYTES };
        let mut out = BufWriter::with_capacity(buffer_bytes, out);
        out.write_all(first_pages).map_err(io("write", path))?;
        Ok(Self { out: Some(out), ..Self::measuring(path) })
    }

    /// Writes nothing: [`BoltWriter::end`] says what an image of the same entries looks like.
    pub fn measuring(path: &Path) -> Self {
        let path = path.to_owned();
        Self { out: None, path, next_page: FIRST_PAGE, buckets: Vec::new(), open: None, measured: None }
    }

    /// Writes to a stream the image of a layout, and so the entries that were measured for it. It is given parts of pages, which it
    /// has to gather itself.
    ///
    /// # Errors
    /// [`Error::Io`]
    pub fn streaming(stream: Box<dyn Write + Send>, path: &Path, layout: &Layout) -> Result<Self, Error> {
        Self::begin(Out::Stream(stream), path, &layout.encode())
    }

    /// Whether a bucket of this name was started.
    pub fn has(&self, name: &[u8]) -> bool {
        self.buckets.iter().any(|(bucket, _)| bucket == name)
            || self.open.as_ref().is_some_and(|open| open.name == name)
    }

    /// Ends the bucket before and starts one; the order of buckets does not matter.
    ///
    /// # Errors
    /// [`Error::Io`]
    ///
    /// # Panics
    /// When there is a bucket of this name.
    pub fn start(&mut self, name: &[u8]) -> Result<(), Error> {
        assert!(!self.has(name), "bucket {} twice", name.escape_ascii());
        self.end_bucket()?;
        self.open = Some(OpenBucket { name: name.to_owned(), ..OpenBucket::default() });
        Ok(())
    }

    /// Adds an entry to the open bucket.
    ///
    /// # Errors
    /// [`Error::Io`]
    ///
    /// # Panics
    /// When no bucket is open, the key is not greater than the one before, or an entry is longer than bbolt allows.
    pub fn put(&mut self, key: &[u8], value: &[u8]) -> Result<(), Error> {
        let open = self.open.as_mut().expect("a bucket was started");
        assert!(!key.is_empty() && key.len() <= KEY_BYTES_MAX && value.len() <= VALUE_BYTES_MAX, "bbolt's limits");
        match &mut open.last_key {
            Some(last) => {
                assert!(&last[..] < key, "keys ascend: {} after {}", key.escape_ascii(), last.escape_ascii());
                last.clear();
                last.extend_from_slice(key);
            }
            last => *last = Some(key.to_owned()),
        }
        if !open.leaf.elements.is_empty() && !open.leaf.has_room(key.len() + value.len()) {
            let mut open = self.open.take().expect("it was looked at just now");
            self.write_leaf(&mut open)?;
            self.open.insert(open).leaf.push(key, value, 0, self.out.is_none());
        } else {
            open.leaf.push(key, value, 0, self.out.is_none());
        }
        Ok(())
    }

    /// Ends the image with the bucket of buckets, all but its meta pages.
    ///
    /// # Errors
    /// [`Error::Io`]
    pub fn end(&mut self) -> Result<Layout, Error> {
        self.end_bucket()?;
        self.buckets.sort();
        let mut node = Node::default();
        for (name, root) in &self.buckets {
            let mut header = [0; BUCKET_HEADER];
            header[..8].copy_from_slice(&root.to_le_bytes());
            node.push(name, &header, u64::from(BUCKET), self.out.is_none());
        }
        let root = self.write_node(&mut node, LEAF)?;
        self.out.as_mut().map_or(Ok(()), Write::flush).map_err(io("write", &self.path))?;
        Ok(Layout { root, pages: self.next_page })
    }

    /// Ends a file: the image, its meta pages, SHA-256, fsync. Returns the file's length and the hash.
    ///
    /// # Errors
    /// [`Error::Io`]; [`Error::Corrupt`] when other entries were measured.
    ///
    /// # Panics
    /// When it is no file.
    pub fn finish(mut self) -> Result<(u64, [u8; HASH_BYTES]), Error> {
        let layout = self.end()?;
        let (bytes, path) = (layout.bytes(), self.path);
        if self.measured.is_some_and(|measured| measured != layout) {
            return Err(Error::corrupt(&path, "what is to be written has changed meanwhile"));
        }
        let out = self.out.map(|out| out.into_inner().map_err(|error| io("write", &path)(error.into_error())));
        let (file, hash) = match out.transpose()? {
            Some(Out::File(stream, hash)) => (stream.into_file(), hash.map(|hash| end_hash(*hash))),
            Some(Out::Beside(mut file)) => {
                let (file, hash) = file.end().map_err(io("write", &path))?;
                (file, Some(hash))
            }
            Some(Out::Stream(_)) | None => panic!("only a file is finished"),
        };
        let hash = match hash {
            Some(hash) => hash,
            None => {
                file.write_at(0, &layout.encode()).map_err(io("write", &path))?;
                sha256(&mut Stream::new(file.clone(), 0, bytes)).map_err(io("read", &path))?
            }
        };
        file.write_at(bytes, &hash).map_err(io("write", &path))?;
        file.sync_all().map_err(io("sync", &path))?;
        Ok((bytes + HASH_BYTES as u64, hash))
    }

    fn end_bucket(&mut self) -> Result<(), Error> {
        let Some(mut open) = self.open.take() else { return Ok(()) };
        if open.last_key.is_none() {
            let root = self.write_node(&mut open.leaf, LEAF)?;
            self.buckets.push((open.name, root));
            return Ok(());
        }
        self.write_leaf(&mut open)?;
        let mut level = 0;
        loop {
            let top = level + 1 == open.branches.len();
            let branch = &mut open.branches[level];
            if let (true, 0, [only]) = (top, branch.pages_written, &branch.node.elements[..]) {
                self.buckets.push((open.name, only.flags_or_page));
                return Ok(());
            }
            if !branch.node.elements.is_empty() {
                self.write_branch(&mut open.branches, level)?;
            }
            level += 1;
        }
    }

    fn write_leaf(&mut self, open: &mut OpenBucket) -> Result<(), Error> {
        let first_key = open.leaf.first_key().to_owned();
        let page = self.write_node(&mut open.leaf, LEAF)?;
        self.push_up(&mut open.branches, 0, &first_key, page)
    }

    fn write_branch(&mut self, branches: &mut Vec<Level>, level: usize) -> Result<(), Error> {
        let first_key = branches[level].node.first_key().to_owned();
        let page = self.write_node(&mut branches[level].node, BRANCH)?;
        branches[level].pages_written += 1;
        self.push_up(branches, level + 1, &first_key, page)
    }

    /// Adds a page to the branch above it, which is written when full. It takes two at least, however long their keys:
    /// with one child each, levels would never come to an end.
    fn push_up(&mut self, branches: &mut Vec<Level>, level: usize, key: &[u8], page: u64) -> Result<(), Error> {
        if branches.len() == level {
            branches.push(Level::default());
        }
        let node = &branches[level].node;
        if node.elements.len() >= 2 && node.bytes() + ELEMENT + key.len() > PAGE_BYTES {
            self.write_branch(branches, level)?;
        }
        branches[level].node.push(key, &[], page, self.out.is_none());
        Ok(())
    }

    fn write_node(&mut self, node: &mut Node, flags: u16) -> Result<u64, Error> {
        let id = self.next_page;
        self.next_page += node.pages() as u64;
        if let Some(out) = &mut self.out {
            node.write(id, flags, out).map_err(io("write", &self.path))?;
        }
        node.clear();
        Ok(id)
    }
}

/// The hash of everything that a context was given.
pub fn end_hash(context: Context) -> [u8; HASH_BYTES] {
    context.finish().as_ref().try_into().expect("a SHA-256 has 32 bytes")
}

/// Hashes a stream to its end.
pub fn sha256(from: &mut impl Read) -> std::io::Result<[u8; HASH_BYTES]> {
    let mut hash = Context::new(&SHA256);
    let mut buffer = vec![0; BUFFER_BYTES];
    loop {
        match from.read(&mut buffer)? {
            0 => return Ok(end_hash(hash)),
            bytes => hash.update(&buffer[..bytes]),
        }
    }
}

fn as_u32(value: usize) -> u32 {
    u32::try_from(value).expect("entries are below 2 GiB, and a page holds little beside one such")
}
