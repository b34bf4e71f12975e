//! Compresses single records with zstd, for the writer and the readers of data files.

use std::cell::RefCell;
use std::io;

use kelson_base::proto::{Record, take_varint};
use kelson_base::tunable::Tunable;
use prost::encoding::encode_varint;
use zstd::bulk::Compressor;
use zstd::zstd_safe::{CParameter, DCtx, DDict, WriteBuf, compress_bound};

use crate::storage::wal::PAYLOAD_BYTES_MAX;

/// The fastest of zstd's standard levels.
pub(super) const LEVEL: i32 = 1;
/// Smaller records are not compressed. Decompressing one would cost more than the rest of its read.
pub(super) const RECORD_BYTES_MIN: Tunable<usize> = Tunable::small_in_simulation(512, 32);
/// Fewer and longer matches decompress faster, and this is the most that zstd allows.
const MATCH_BYTES_MIN: u32 = 7;
/// A record stays compressed if that saves 1/N of it.
const SAVING_DIVISOR: usize = 16;
/// A block holds a few small records and at most one large one, which came from a WAL entry.
const DECOMPRESSED_BYTES_MAX: usize = PAYLOAD_BYTES_MAX + (1 << 20);
/// zstd needs at least four bytes for each 128 KiB.
const RATIO_MAX: usize = 32 << 10;
/// The bytes of a value that [`looks_random`] examines.
const PROBED_BYTES: usize = 256;
/// They come in runs, because single bytes could all fall on one field of an array.
const PROBED_RUN_BYTES: usize = 32;
/// So many random bytes have 162 distinct values, with a standard deviation of 5. Text has under 100.
const RANDOM_DISTINCT_MIN: usize = 140;
/// After a record has not shrunk, records that look random are not attempted for N times its size.
const SKIP_FACTOR: usize = 63;

/// A dictionary whose decoding tables are built.
pub(super) type Dictionary = DDict<'static>;

/// Compresses the records of one file.
pub(super) struct RecordCompressor {
    compressor: Compressor<'static>,
    /// The size of the random-looking records that are still to be skipped.
    skip_bytes: usize,
    frame: Vec<u8>,
    output: Vec<u8>,
}

impl RecordCompressor {
    /// An empty `dictionary` stands for none.
    pub(crate) fn new(dictionary: &[u8]) -> io::Result<Self> {
        let mut compressor = Compressor::with_dictionary(LEVEL, dictionary)?;
        compressor.set_parameter(CParameter::DictIdFlag(false))?;
        if !dictionary.is_empty() {
            compressor.set_parameter(CParameter::MinMatch(MATCH_BYTES_MIN))?;
        }
        Ok(Self { compressor, skip_bytes: 0, frame: Vec::new(), output: Vec::new() })
    }

    /// Returns the compressed form of `record`, or `None` if it is better stored as it is.
    pub(crate) fn compress(&mut self, record: &Record) -> io::Result<Option<&[u8]>> {
        let size = record.size();
        if size < RECORD_BYTES_MIN.get() {
            return Ok(None);
        }
        if self.skip_bytes >= size && looks_random(record) {
            self.skip_bytes -= size;
            return Ok(None);
        }
        self.frame.clear();
        self.frame.reserve(compress_bound(size));
        if self.compressor.compress_to_buffer(record.as_bytes(), &mut self.frame)? >= size - size / SAVING_DIVISOR {
            self.skip_bytes = size.saturating_mul(SKIP_FACTOR);
            return Ok(None);
        }
        self.output.clear();
        encode_varint(size as u64, &mut self.output);
        self.output.extend_from_slice(&self.frame);
        Ok(Some(&self.output))
    }
}

/// Returns true if bytes from all over the value are as varied as those of ciphertext.
pub(super) fn looks_random(record: &Record) -> bool {
    let value = record.value();
    let mut is_seen = [false; 1 << u8::BITS];
    // From the end, because an encrypted value begins with the name of its key.
    let runs = value.rchunks(PROBED_RUN_BYTES).step_by((value.len() / PROBED_BYTES).max(1));
    for byte in runs.flatten().take(PROBED_BYTES) {
        is_seen[usize::from(*byte)] = true;
    }
    is_seen.iter().filter(|is_seen| **is_seen).count() >= RANDOM_DISTINCT_MIN
}

/// Returns a block of this `kind` with the compressed form of `bytes`.
pub(super) fn compress_block(kind: u8, bytes: &[u8]) -> io::Result<Vec<u8>> {
    let mut block = vec![kind];
    encode_varint(bytes.len() as u64, &mut block);
    block.extend_from_slice(&zstd::bulk::compress(bytes, LEVEL)?);
    Ok(block)
}

thread_local! {
    // Creating a context costs more than decompressing a record.
    static CONTEXT: RefCell<DCtx<'static>> = RefCell::default();
}

/// Returns the content of `compressed`, or `None` if it is malformed.
pub(super) fn decompress(mut compressed: &[u8], dictionary: Option<&Dictionary>) -> Option<Vec<u8>> {
    let size_max = DECOMPRESSED_BYTES_MAX.min(compressed.len().saturating_mul(RATIO_MAX));
    let size = usize::try_from(take_varint(&mut compressed)?).ok().filter(|size| *size <= size_max)?;
    let mut content = Vec::with_capacity(size);
    (decompress_frame(compressed, dictionary, &mut content) == Some(size)).then_some(content)
}

/// Like [`decompress`], for content that must fill `out` exactly.
pub(super) fn decompress_into(mut compressed: &[u8], dictionary: Option<&Dictionary>, out: &mut [u8]) -> Option<()> {
    let size = usize::try_from(take_varint(&mut compressed)?).ok().filter(|size| *size == out.len())?;
    (decompress_frame(compressed, dictionary, out) == Some(size)).then_some(())
}

fn decompress_frame(
    frame: &[u8],
    dictionary: Option<&Dictionary>,
    out: &mut (impl WriteBuf + ?Sized),
) -> Option<usize> {
    CONTEXT.with_borrow_mut(|context| match dictionary {
        Some(dictionary) => context.decompress_using_ddict(out, frame, dictionary).ok(),
        None => context.decompress(out, frame).ok(),
    })
}
