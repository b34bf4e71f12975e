//! Reads the dictionary of a data file. No compressed record is readable without it, so a file has
//! two copies, one on each side of its records. `training` creates it.

use std::io;
use std::sync::Arc;

use bytes::Bytes;

use super::compression::{self, Dictionary};
use super::format::{COMPRESSED_DICTIONARY, DICTIONARY};
use super::reader::Blocking;
use super::{DataFile, is_data_loss};

/// Returns the dictionary in `block`, or `None` if that is another or a malformed block.
pub(super) fn parse_block(block: &Bytes) -> Option<Bytes> {
    match block.split_first()? {
        (&DICTIONARY, _) => Some(block.slice(1..)),
        (&COMPRESSED_DICTIONARY, rest) => compression::decompress(rest, None).map(Bytes::from),
        _ => None,
    }
}

impl DataFile {
    /// Returns true if the file's records are compressed with a dictionary.
    pub(crate) fn has_dictionary(&self) -> bool {
        self.index.dictionary_blocks().is_some()
    }

    /// Reads an intact copy of the dictionary, if the file has a dictionary. Bypasses the cache.
    pub(super) fn read_dictionary(&self, blocking: Blocking) -> io::Result<Option<Bytes>> {
        let Some([first, second]) = self.index.dictionary_blocks() else { return Ok(None) };
        let read = |number| {
            let block = self.decode(number, &self.read_frames(number..number + 1, blocking)?)?;
            parse_block(&block).map(Some).ok_or_else(|| self.corrupt_block(number))
        };
        match read(first) {
            Err(error) if is_data_loss(&error) => read(second).inspect(|_| self.report_damage(&error)),
            result => result,
        }
    }

    /// Returns the dictionary, if the file has one, and caches it.
    pub(super) fn load_dictionary(&self, blocking: Blocking) -> io::Result<Option<Arc<Dictionary>>> {
        let cache = &self.frames.dir.dictionaries;
        if let Some(cached) = cache.lock().get(self.meta().number) {
            return Ok(Some(cached));
        }
        let Some(bytes) = self.read_dictionary(blocking)? else { return Ok(None) };
        let dictionary = Arc::new(Dictionary::try_create(&bytes).ok_or_else(|| self.corrupt_block(0))?);
        cache.lock().insert(self.meta().number, dictionary.clone(), dictionary.sizeof());
        Ok(Some(dictionary))
    }
}
