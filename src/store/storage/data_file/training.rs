//! Trains the dictionary of a new data file, for `writer`. The result depends only on the records, so
//! a rebuilt file equals the original.
//!
//! The algorithm is zstd's fastCover, after Liao et al., "Effective Construction of Relative
//! Lempel-Ziv Dictionaries" (2016).

use std::io;

use kelson_base::proto::Record;
use zstd_sys::{ZDICT_fastCover_params_t, ZDICT_params_t, ZDICT_trainFromBuffer_fastCover};

use super::compression::{LEVEL, RECORD_BYTES_MIN, RecordCompressor, looks_random};

/// A larger record gains little from a dictionary.
const RECORD_BYTES_MAX: usize = 64 << 10;
/// Fewer records and bytes cannot repay a dictionary.
const RECORDS_MIN: usize = 8;
const TOTAL_BYTES_MIN: usize = 64 << 10;
/// A dictionary takes 1/N of its records' size, up to the maximum.
const DICTIONARY_DIVISOR: usize = 64;
const DICTIONARY_BYTES_MAX: usize = 64 << 10;
/// Beyond this size, it takes at most 1/N of a full file. A member with little memory writes many
/// small files, and its cache must hold their dictionaries.
const SMALL_DICTIONARY_BYTES: usize = 16 << 10;
const FILE_DIVISOR: usize = 256;
/// The sizes of the samples for training and for testing, as multiples of the dictionary's.
const TRAINING_FACTOR: usize = 12;
const TEST_FACTOR: usize = 2;
/// A file stores its dictionary this many times.
const COPIES: usize = 2;
/// 2^32 divided by the golden ratio. Its multiples spread evenly, whatever the period of the writes.
const GOLDEN_STEP: u32 = 0x9e37_79b9;

const PARAMETERS: ZDICT_fastCover_params_t = ZDICT_fastCover_params_t {
    // The sizes of a segment of the dictionary, and of the substrings that score it.
    k: 1000,
    d: 8,
    // The table of frequencies has 2^f slots of six bytes.
    f: 18,
    steps: 0,
    nbThreads: 0,
    splitPoint: 0.0,
    accel: 0,
    shrinkDict: 0,
    shrinkDictMaxRegression: 0,
    zParams: ZDICT_params_t { compressionLevel: LEVEL, notificationLevel: 0, dictID: 0 },
};

/// Returns true if a dictionary may help `record`.
pub(super) fn is_candidate(record: &Record) -> bool {
    (RECORD_BYTES_MIN.get()..=RECORD_BYTES_MAX).contains(&record.size()) && !looks_random(record)
}

/// Returns a dictionary for `candidates`. It is empty unless it saves more space than it takes.
/// `file_bytes` is the target size of a file.
pub(super) fn train(candidates: &[Record], file_bytes: usize) -> io::Result<Vec<u8>> {
    let total_bytes: usize = candidates.iter().map(Record::size).sum();
    if candidates.len() < RECORDS_MIN || total_bytes < TOTAL_BYTES_MIN {
        return Ok(Vec::new());
    }
    // Copies of a large value shrink only if the dictionary can hold all of it.
    let two_records_bytes = 2 * total_bytes / candidates.len();
    let share_bytes = (total_bytes / DICTIONARY_DIVISOR).min((file_bytes / FILE_DIVISOR).max(SMALL_DICTIONARY_BYTES));
    let capacity = share_bytes.max(two_records_bytes).min(DICTIONARY_BYTES_MAX);
    let mut fraction = 0_u32;
    let mut sample = |bytes_min: usize| {
        let mut records = Vec::new();
        let mut bytes = 0;
        while bytes < bytes_min {
            fraction = fraction.wrapping_add(GOLDEN_STEP);
            let record = &candidates[((u64::from(fraction) * candidates.len() as u64) >> u32::BITS) as usize];
            bytes += record.size();
            records.push(record);
        }
        records
    };
    let Some(dictionary) = fast_cover(&sample(capacity * TRAINING_FACTOR), capacity) else { return Ok(Vec::new()) };
    let tested = sample(capacity * TEST_FACTOR);
    let saved_bytes = (size_ratio(&tested, &[])? - size_ratio(&tested, &dictionary)?) * total_bytes as f64;
    Ok(if saved_bytes > (COPIES * dictionary.len()) as f64 { dictionary } else { Vec::new() })
}

/// Returns the stored size of `records` as a fraction of their size.
fn size_ratio(records: &[&Record], dictionary: &[u8]) -> io::Result<f64> {
    let mut compressor = RecordCompressor::new(dictionary)?;
    let mut stored_bytes = 0;
    for record in records {
        stored_bytes += compressor.compress(record)?.map_or(record.size(), <[u8]>::len);
    }
    Ok(stored_bytes as f64 / records.iter().map(|record| record.size()).sum::<usize>() as f64)
}

/// Returns a dictionary of at most `capacity` bytes, or `None` if there are too few samples.
#[expect(unsafe_code, reason = "the safe wrapper searches for parameters, which costs more than all compression")]
fn fast_cover(samples: &[&Record], capacity: usize) -> Option<Vec<u8>> {
    let samples: Vec<_> = samples.iter().map(|record| record.as_bytes()).collect();
    let sizes: Vec<_> = samples.iter().map(|sample| sample.len()).collect();
    let count = u32::try_from(sizes.len()).ok()?;
    let content = samples.concat();
    let mut dictionary = vec![0_u8; capacity];
    // SAFETY: `dictionary` has `capacity` bytes, `sizes` has `count` elements, and their sum is the
    // length of `content`. The function keeps no pointer.
    let size = unsafe {
        ZDICT_trainFromBuffer_fastCover(
            dictionary.as_mut_ptr().cast(),
            capacity,
            content.as_ptr().cast(),
            sizes.as_ptr(),
            count,
            PARAMETERS,
        )
    };
    // An error code is near `usize::MAX`.
    dictionary.get(..size).map(<[u8]>::to_vec)
}
