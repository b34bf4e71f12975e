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

use super::layout::{
    BRANCH, BUCKET, BUCKET_HEADER_BYTES, ELEMENT_BYTES, HASH_BYTES, LEAF, META, Meta, PAGE_HEADER_BYTES,
};
use super::{Error, io_error};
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
const LEAF_SLACK_DIVISOR: usize = 32;

/// See the module.
pub struct BoltWriter {
    /// `None` while entries are only measured.
    out: Option<BufWriter<Output>>,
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
enum Output {
    /// With the hash of what is written, unless the first pages are still to come.
    File(Stream, Option<Box<Context>>),
    Parallel(ParallelWriter),
    Stream(Box<dyn Write + Send>),
}

/// Parts of [`BUFFER_BYTES`] that may wait to be written, or hashed.
const QUEUED_CHUNKS_MAX: usize = 32;

/// A file that is written and hashed by a thread each, where nobody else needs the processor: either takes as long as all the rest.
struct ParallelWriter {
    /// To the one, and to the other; `None` at the end.
    senders: Option<[SyncSender<Arc<Vec<u8>>>; 2]>,
    writer: Option<JoinHandle<std::io::Result<Arc<dyn File>>>>,
    hasher: Option<JoinHandle<[u8; HASH_BYTES]>>,
}

impl ParallelWriter {
    fn new(file: Arc<dyn File>) -> Self {
        let (write_tx, write_rx) = sync_channel::<Arc<Vec<u8>>>(QUEUED_CHUNKS_MAX);
        let (hash_tx, hash_rx) = sync_channel::<Arc<Vec<u8>>>(QUEUED_CHUNKS_MAX);
        let writer = std::thread::spawn(move || -> std::io::Result<Arc<dyn File>> {
            write_rx
                .into_iter()
                .try_fold(0, |offset, chunk| file.write_at(offset, &chunk).map(|()| offset + chunk.len() as u64))?;
            Ok(file)
        });
        let hasher = std::thread::spawn(move || {
            let mut hash = Context::new(&SHA256);
            hash_rx.into_iter().for_each(|chunk| hash.update(&chunk));
            finish_hash(hash)
        });
        Self { senders: Some([write_tx, hash_tx]), writer: Some(writer), hasher: Some(hasher) }
    }

    fn write(&mut self, bytes: &[u8]) -> std::io::Result<()> {
        let chunk = Arc::new(bytes.to_vec());
        let send = |sender: &SyncSender<Arc<Vec<u8>>>| sender.send(chunk.clone()).is_ok();
        if self.senders.as_ref().is_some_and(|senders| senders.iter().all(send)) {
            return Ok(());
        }
        // Whoever has ended early says why.
        self.finish().and(Err(incomplete_write()))
    }

    /// The file with everything in it, and the hash of that.
    fn finish(&mut self) -> std::io::Result<(Arc<dyn File>, [u8; HASH_BYTES])> {
        self.senders = None;
        let hash = self.hasher.take().and_then(|hasher| hasher.join().ok());
        let file =
            self.writer.take().and_then(|writer| writer.join().ok()).unwrap_or_else(|| Err(incomplete_write()))?;
        Ok((file, hash.ok_or_else(incomplete_write)?))
    }
}

impl Drop for ParallelWriter {
    fn drop(&mut self) {
        // Nobody writes to a file any more that is removed.
        drop(self.finish());
    }
}

fn incomplete_write() -> std::io::Error {
    std::io::Error::other("the snapshot was not written completely")
}

impl Write for Output {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        match self {
            Self::File(file, hash) => {
                let written = file.write(bytes)?;
                if let Some(hash) = hash {
                    hash.update(&bytes[..written]);
                }
                Ok(written)
            }
            Self::Parallel(file) => file.write(bytes).map(|()| bytes.len()),
            Self::Stream(stream) => stream.write(bytes),
        }
    }

    fn flush(&mut self) -> std::io::Result<()> {
        match self {
            Self::File(file, _) => file.flush(),
            Self::Parallel(_) => Ok(()),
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
            pages.resize(id as usize * PAGE_BYTES + PAGE_HEADER_BYTES, 0);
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
    fn push(&mut self, key: &[u8], value: &[u8], flags_or_page: u64, is_measuring: bool) {
        let start = self.data_bytes;
        if !is_measuring {
            self.data.extend_from_slice(key);
            self.data.extend_from_slice(value);
        } else if self.elements.is_empty() {
            self.data.extend_from_slice(key);
        }
        self.data_bytes += key.len() + value.len();
        self.elements.push(Element { start, key_bytes: key.len(), value_bytes: value.len(), flags_or_page });
    }

    fn bytes(&self) -> usize {
        PAGE_HEADER_BYTES + self.elements.len() * ELEMENT_BYTES + self.data_bytes
    }

    fn pages(&self) -> usize {
        self.bytes().div_ceil(PAGE_BYTES)
    }

    /// Whether a further element with so many bytes belongs into this leaf.
    fn can_append(&self, entry_bytes: usize) -> bool {
        let (bytes, pages) = (self.bytes(), self.pages());
        let capacity = pages * PAGE_BYTES;
        let is_wasteful = pages < LEAF_PAGES_MAX && capacity - bytes > capacity / LEAF_SLACK_DIVISOR;
        bytes + ELEMENT_BYTES + entry_bytes <= capacity || is_wasteful
    }

    fn first_key(&self) -> &[u8] {
        self.elements.first().map_or(&[], |first| &self.data[first.start..first.start + first.key_bytes])
    }

    /// Writes whole pages.
    fn write(&self, id: u64, flags: u16, out: &mut impl Write) -> std::io::Result<()> {
        let mut header = Vec::with_capacity(PAGE_HEADER_BYTES + self.elements.len() * ELEMENT_BYTES);
        header.extend_from_slice(&id.to_le_bytes());
        header.extend_from_slice(&flags.to_le_bytes());
        header.extend_from_slice(
            &u16::try_from(self.elements.len()).expect("a node has fewer than 65,536 elements").to_le_bytes(),
        );
        header.extend_from_slice(&as_u32(self.pages() - 1).to_le_bytes());
        for (index, element) in self.elements.iter().enumerate() {
            let offset = as_u32((self.elements.len() - index) * ELEMENT_BYTES + element.start).to_le_bytes();
            if flags == LEAF {
                header.extend_from_slice(&(element.flags_or_page as u32).to_le_bytes());
                header.extend_from_slice(&offset);
                header.extend_from_slice(&as_u32(element.key_bytes).to_le_bytes());
                header.extend_from_slice(&as_u32(element.value_bytes).to_le_bytes());
            } else {
                header.extend_from_slice(&offset);
                header.extend_from_slice(&as_u32(element.key_bytes).to_le_bytes());
                header.extend_from_slice(&element.flags_or_page.to_le_bytes());
            }
        }
        out.write_all(&header)?;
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
        let placeholder = [0; FIRST_PAGE as usize * PAGE_BYTES];
        Self::with_output(Output::File(Stream::new(file, 0, 0), None), path, &placeholder)
    }

    /// As [`BoltWriter::new`], for the entries that were measured for a layout. Where nobody else has work, two threads do it.
    ///
    /// # Errors
    /// [`Error::Io`]
    pub fn measured(file: Arc<dyn File>, path: &Path, layout: &Layout, hash_in_parallel: bool) -> Result<Self, Error> {
        let out = match hash_in_parallel {
            true => Output::Parallel(ParallelWriter::new(file)),
            false => Output::File(Stream::background_writer(file), Some(Box::new(Context::new(&SHA256)))),
        };
        Ok(Self { measured: Some(*layout), ..Self::with_output(out, path, &layout.encode())? })
    }

    fn with_output(out: Output, path: &Path, meta_pages: &[u8]) -> Result<Self, Error> {
        let buffer_bytes = if matches!(out, Output::Stream(_)) { 0 } else { BUFFER_BYTES };
        let mut out = BufWriter::with_capacity(buffer_bytes, out);
        out.write_all(meta_pages).map_err(io_error("write", path))?;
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
        Self::with_output(Output::Stream(stream), path, &layout.encode())
    }

    /// Whether a bucket of this name was started.
    pub fn has_bucket(&self, name: &[u8]) -> bool {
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
    pub fn start_bucket(&mut self, name: &[u8]) -> Result<(), Error> {
        assert!(!self.has_bucket(name), "bucket {} was started twice", name.escape_ascii());
        self.finish_bucket()?;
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
        assert!(
            !key.is_empty() && key.len() <= KEY_BYTES_MAX && value.len() <= VALUE_BYTES_MAX,
            "the entry is outside bbolt's size limits"
        );
        match &mut open.last_key {
            Some(last) => {
                assert!(&last[..] < key, "keys must ascend: {} after {}", key.escape_ascii(), last.escape_ascii());
                last.clear();
                last.extend_from_slice(key);
            }
            last => *last = Some(key.to_owned()),
        }
        if !open.leaf.elements.is_empty() && !open.leaf.can_append(key.len() + value.len()) {
            let mut open = self.open.take().expect("a bucket is open");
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
    pub fn finish_image(&mut self) -> Result<Layout, Error> {
        self.finish_bucket()?;
        self.buckets.sort();
        let mut node = Node::default();
        for (name, root) in &self.buckets {
            let mut header = [0; BUCKET_HEADER_BYTES];
            header[..8].copy_from_slice(&root.to_le_bytes());
            node.push(name, &header, u64::from(BUCKET), self.out.is_none());
        }
        let root = self.write_node(&mut node, LEAF)?;
        self.out.as_mut().map_or(Ok(()), Write::flush).map_err(io_error("write", &self.path))?;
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
        let layout = self.finish_image()?;
        let (bytes, path) = (layout.bytes(), self.path);
        if self.measured.is_some_and(|measured| measured != layout) {
            return Err(Error::corrupt(&path, "the snapshot content changed between measuring and writing"));
        }
        let out = self.out.map(|out| out.into_inner().map_err(|error| io_error("write", &path)(error.into_error())));
        let (file, hash) = match out.transpose()? {
            Some(Output::File(stream, hash)) => (stream.into_file(), hash.map(|hash| finish_hash(*hash))),
            Some(Output::Parallel(mut file)) => {
                let (file, hash) = file.finish().map_err(io_error("write", &path))?;
                (file, Some(hash))
            }
            Some(Output::Stream(_)) | None => panic!("finish requires a file writer"),
        };
        let hash = match hash {
            Some(hash) => hash,
            None => {
                file.write_at(0, &layout.encode()).map_err(io_error("write", &path))?;
                sha256(&mut Stream::new(file.clone(), 0, bytes)).map_err(io_error("read", &path))?
            }
        };
        file.write_at(bytes, &hash).map_err(io_error("write", &path))?;
        file.sync_all().map_err(io_error("sync", &path))?;
        Ok((bytes + HASH_BYTES as u64, hash))
    }

    fn finish_bucket(&mut self) -> Result<(), Error> {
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
        self.add_child(&mut open.branches, 0, &first_key, page)
    }

    fn write_branch(&mut self, branches: &mut Vec<Level>, level: usize) -> Result<(), Error> {
        let first_key = branches[level].node.first_key().to_owned();
        let page = self.write_node(&mut branches[level].node, BRANCH)?;
        branches[level].pages_written += 1;
        self.add_child(branches, level + 1, &first_key, page)
    }

    /// Adds a page to the branch above it, which is written when full. It takes two at least, however long their keys:
    /// with one child each, levels would never come to an end.
    fn add_child(&mut self, branches: &mut Vec<Level>, level: usize, key: &[u8], page: u64) -> Result<(), Error> {
        if branches.len() == level {
            branches.push(Level::default());
        }
        let node = &branches[level].node;
        if node.elements.len() >= 2 && node.bytes() + ELEMENT_BYTES + key.len() > PAGE_BYTES {
            self.write_branch(branches, level)?;
        }
        branches[level].node.push(key, &[], page, self.out.is_none());
        Ok(())
    }

    fn write_node(&mut self, node: &mut Node, flags: u16) -> Result<u64, Error> {
        let id = self.next_page;
        self.next_page += node.pages() as u64;
        if let Some(out) = &mut self.out {
            node.write(id, flags, out).map_err(io_error("write", &self.path))?;
        }
        node.clear();
        Ok(id)
    }
}

/// The hash of everything that a context was given.
pub fn finish_hash(context: Context) -> [u8; HASH_BYTES] {
    context.finish().as_ref().try_into().expect("a SHA-256 has 32 bytes")
}

/// Hashes a stream to its end.
pub fn sha256(reader: &mut impl Read) -> std::io::Result<[u8; HASH_BYTES]> {
    let mut hash = Context::new(&SHA256);
    let mut buffer = vec![0; BUFFER_BYTES];
    loop {
        match reader.read(&mut buffer)? {
            0 => return Ok(finish_hash(hash)),
            bytes => hash.update(&buffer[..bytes]),
        }
    }
}

fn as_u32(value: usize) -> u32 {
    u32::try_from(value).expect("entries are below 2 GiB, so offsets within a node fit in u32")
}
