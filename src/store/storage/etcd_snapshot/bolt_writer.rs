//! Bulk loader for bbolt images, underneath `SnapshotWriter`. It builds each tree bottom-up in one
//! pass over sorted entries, writing each leaf and branch as it fills. No page is ever modified or
//! freed.
//!
//! The two meta pages come first in the file but refer to the last page. Where iterating is cheap,
//! the caller makes a measuring pass to compute them in advance. Otherwise they are written last,
//! and the file is read back to compute the hash.

use std::io::{BufWriter, Read, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::{SyncSender, sync_channel};
use std::thread::JoinHandle;

use aws_lc_rs::digest::{Context, SHA256};

use super::layout::{
    BRANCH, BUCKET, BUCKET_HEADER_BYTES, ELEMENT_BYTES, HASH_BYTES, LEAF, META, Meta, PAGE_HEADER_BYTES,
};
use super::{Error, io_error};
use crate::storage::fs::{File, Stream};

/// bbolt's page size on all common platforms.
const PAGE_BYTES: usize = 4096;
/// Pages 0 and 1 are the meta pages.
const FIRST_PAGE: u64 = 2;
/// bbolt's size limits for keys and values.
const KEY_BYTES_MAX: usize = 32768;
const VALUE_BYTES_MAX: usize = (1 << 31) - 2;
/// Small enough that the data stays in the CPU cache while it is copied and hashed.
const BUFFER_BYTES: usize = 256 << 10;
/// A leaf grows to at most this many pages while more than `1 / LEAF_SLACK_DIVISOR` of it would be
/// unused. Otherwise each 2 KiB record would take a full page.
const LEAF_PAGES_MAX: usize = 16;
const LEAF_SLACK_DIVISOR: usize = 32;

/// Writes a bbolt image to a file or stream, or only measures it.
pub(crate) struct BoltWriter {
    /// `None` during a measuring pass.
    out: Option<BufWriter<Output>>,
    /// Used in error messages.
    path: PathBuf,
    next_page: u64,
    /// Finished buckets: name and root page.
    buckets: Vec<(Vec<u8>, u64)>,
    open: Option<OpenBucket>,
    /// The layout in the meta pages, if they were written in advance.
    measured: Option<Layout>,
}

/// The destination of the image.
enum Output {
    /// A file and its running hash. There is no hash if the meta pages are written last.
    File(Stream, Option<Box<Context>>),
    Parallel(ParallelWriter),
    Stream(Box<dyn Write + Send>),
}

/// Capacity of the write and hash queues, in chunks of [`BUFFER_BYTES`].
const QUEUED_CHUNKS_MAX: usize = 32;

/// Writes and hashes a file on two threads, for use when there is CPU to spare. Each of the two
/// takes about as long as building the image.
struct ParallelWriter {
    /// Queues to the writer and the hasher. `None` once finished.
    senders: Option<[SyncSender<Arc<Vec<u8>>>; 2]>,
    writer: Option<JoinHandle<std::io::Result<Arc<dyn File>>>>,
    hasher: Option<JoinHandle<[u8; HASH_BYTES]>>,
}

impl ParallelWriter {
    /// Returns `None` if the threads cannot be created.
    fn new(file: Arc<dyn File>) -> Option<Self> {
        let (write_tx, write_rx) = sync_channel::<Arc<Vec<u8>>>(QUEUED_CHUNKS_MAX);
        let (hash_tx, hash_rx) = sync_channel::<Arc<Vec<u8>>>(QUEUED_CHUNKS_MAX);
        let writer = std::thread::Builder::new().spawn(move || -> std::io::Result<Arc<dyn File>> {
            write_rx
                .into_iter()
                .try_fold(0, |offset, chunk| file.write_at(offset, &chunk).map(|()| offset + chunk.len() as u64))?;
            Ok(file)
        });
        let hasher = std::thread::Builder::new().spawn(move || {
            let mut hash = Context::new(&SHA256);
            hash_rx.into_iter().for_each(|chunk| hash.update(&chunk));
            finish_hash(hash)
        });
        Some(Self { senders: Some([write_tx, hash_tx]), writer: Some(writer.ok()?), hasher: Some(hasher.ok()?) })
    }

    fn write(&mut self, bytes: &[u8]) -> std::io::Result<()> {
        let chunk = Arc::new(bytes.to_vec());
        let send = |sender: &SyncSender<Arc<Vec<u8>>>| sender.send(chunk.clone()).is_ok();
        if self.senders.as_ref().is_some_and(|senders| senders.iter().all(send)) {
            return Ok(());
        }
        // A thread has exited early. Join it to get its error.
        self.finish().and(Err(incomplete_write()))
    }

    /// Waits for both threads and returns the file and its hash.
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
        // Stop the writer thread before the caller deletes the file.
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

/// The root page and page count of an image, as recorded in its meta pages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Layout {
    /// Root page of the root bucket.
    root: u64,
    pages: u64,
}

impl Layout {
    /// Returns the length of the image in bytes.
    pub fn bytes(&self) -> u64 {
        self.pages * PAGE_BYTES as u64
    }

    /// Encodes the two meta pages.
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

/// The bucket that is currently being written.
#[derive(Default)]
struct OpenBucket {
    name: Vec<u8>,
    leaf: Node,
    /// The open branch at each level, from the leaves up. Each collects the pages of the level
    /// below.
    branches: Vec<Level>,
    last_key: Option<Vec<u8>>,
}

#[derive(Default)]
struct Level {
    node: Node,
    pages_written: u64,
}

/// A node under construction.
#[derive(Default)]
struct Node {
    elements: Vec<Element>,
    /// Keys and values of all elements. A measuring pass keeps only the first key.
    data: Vec<u8>,
    data_bytes: usize,
}

struct Element {
    /// Offset of the key in the node's data. The value, if any, follows the key.
    start: usize,
    key_bytes: usize,
    value_bytes: usize,
    /// The flags of a leaf element, or the child page of a branch element.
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

    /// Returns true if an entry of `entry_bytes` should be added to this leaf instead of starting a
    /// new one.
    fn can_append(&self, entry_bytes: usize) -> bool {
        let (bytes, pages) = (self.bytes(), self.pages());
        let capacity = pages * PAGE_BYTES;
        let is_wasteful = pages < LEAF_PAGES_MAX && capacity - bytes > capacity / LEAF_SLACK_DIVISOR;
        bytes + ELEMENT_BYTES + entry_bytes <= capacity || is_wasteful
    }

    fn first_key(&self) -> &[u8] {
        self.elements.first().map_or(&[], |first| &self.data[first.start..first.start + first.key_bytes])
    }

    /// Writes the node, padded to a page boundary.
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
    /// Starts writing to `file`, which must be empty.
    ///
    /// # Errors
    /// Fails if a write fails.
    pub(crate) fn new(file: Arc<dyn File>, path: &Path) -> Result<Self, Error> {
        let placeholder = [0; FIRST_PAGE as usize * PAGE_BYTES];
        Self::with_output(Output::File(Stream::new(file, 0, 0), None), path, &placeholder)
    }

    /// Like [`BoltWriter::new`], for entries whose `layout` has been measured. With
    /// `hash_in_parallel`, writing and hashing each get a thread.
    ///
    /// # Errors
    /// Fails if a write fails.
    pub(crate) fn measured(
        file: Arc<dyn File>,
        path: &Path,
        layout: &Layout,
        hash_in_parallel: bool,
    ) -> Result<Self, Error> {
        let out = match hash_in_parallel.then(|| ParallelWriter::new(file.clone())).flatten() {
            Some(writer) => Output::Parallel(writer),
            None => Output::File(Stream::background_writer(file), Some(Box::new(Context::new(&SHA256)))),
        };
        Ok(Self { measured: Some(*layout), ..Self::with_output(out, path, &layout.encode())? })
    }

    fn with_output(out: Output, path: &Path, meta_pages: &[u8]) -> Result<Self, Error> {
        let buffer_bytes = if matches!(out, Output::Stream(_)) { 0 } else { BUFFER_BYTES };
        let mut out = BufWriter::with_capacity(buffer_bytes, out);
        out.write_all(meta_pages).map_err(io_error("write", path))?;
        Ok(Self { out: Some(out), ..Self::measuring(path) })
    }

    /// Creates a dry-run writer, whose [`BoltWriter::finish_image`] returns the layout of the
    /// entries.
    pub(crate) fn measuring(path: &Path) -> Self {
        let path = path.to_owned();
        Self { out: None, path, next_page: FIRST_PAGE, buckets: Vec::new(), open: None, measured: None }
    }

    /// Writes an image with a measured `layout` to `stream`. Writes can be smaller than a page, so
    /// the stream should do its own buffering.
    ///
    /// # Errors
    /// Fails if a write fails.
    pub(crate) fn streaming(stream: Box<dyn Write + Send>, path: &Path, layout: &Layout) -> Result<Self, Error> {
        Self::with_output(Output::Stream(stream), path, &layout.encode())
    }

    /// Returns true if a bucket with this name has been started.
    pub(crate) fn has_bucket(&self, name: &[u8]) -> bool {
        self.buckets.iter().any(|(bucket, _)| bucket == name)
            || self.open.as_ref().is_some_and(|open| open.name == name)
    }

    /// Finishes the current bucket and starts a new one. Buckets may come in any order.
    ///
    /// # Errors
    /// Fails if a write fails.
    ///
    /// # Panics
    /// Panics if a bucket with this name already exists.
    pub(crate) fn start_bucket(&mut self, name: &[u8]) -> Result<(), Error> {
        assert!(!self.has_bucket(name), "bucket {} was started twice", name.escape_ascii());
        self.finish_bucket()?;
        self.open = Some(OpenBucket { name: name.to_owned(), ..OpenBucket::default() });
        Ok(())
    }

    /// Appends an entry to the current bucket.
    ///
    /// # Errors
    /// Fails if a write fails, or the entry exceeds bbolt's limits.
    ///
    /// # Panics
    /// Panics if no bucket is open, or `key` is not greater than the previous key.
    pub(crate) fn put(&mut self, key: &[u8], value: &[u8]) -> Result<(), Error> {
        let open = self.open.as_mut().expect("a bucket was started");
        // The names of users and roles are keys, and those of a restored snapshot have any length.
        if key.is_empty() || key.len() > KEY_BYTES_MAX || value.len() > VALUE_BYTES_MAX {
            let reason =
                format!("bbolt cannot store a key of {} bytes with a value of {} bytes", key.len(), value.len());
            return Err(io_error("write", &self.path)(std::io::Error::new(std::io::ErrorKind::InvalidInput, reason)));
        }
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

    /// Writes the root bucket, which completes the image except for its meta pages.
    ///
    /// # Errors
    /// Fails if a write fails.
    pub(crate) fn finish_image(&mut self) -> Result<Layout, Error> {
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

    /// Completes the image and its meta pages, appends the SHA-256 and syncs the file. Returns the
    /// file length and the hash.
    ///
    /// # Errors
    /// Fails on I/O errors, or with [`Error::Corrupt`] if the entries do not match the measured
    /// layout.
    ///
    /// # Panics
    /// Panics on a measuring or streaming writer.
    pub(crate) fn finish(mut self) -> Result<(u64, [u8; HASH_BYTES]), Error> {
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

    /// Adds `page` to the branch at `level`, first writing that branch if it is full. A branch
    /// takes at least two children regardless of key size, or the tree would never converge to a
    /// root.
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

/// Finalizes a SHA-256 context.
pub(crate) fn finish_hash(context: Context) -> [u8; HASH_BYTES] {
    context.finish().as_ref().try_into().expect("a SHA-256 has 32 bytes")
}

/// Returns the SHA-256 of the rest of a stream.
pub(crate) fn sha256(reader: &mut impl Read) -> std::io::Result<[u8; HASH_BYTES]> {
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
