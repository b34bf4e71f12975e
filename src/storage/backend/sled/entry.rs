//! Encodes values as sled entries. The [parent module](super) shows the format.

use std::borrow::Cow;

use super::{Db, SledBackend};
use crate::storage::backend::Error;

const TAG_INLINE: u8 = 0;

impl SledBackend {
    /// Returns the entry for `value`, encrypted if the backend has a key.
    pub(super) fn encode_entry(&self, key: &[u8], value: &[u8]) -> Vec<u8> {
        let encrypted = self.key.as_ref().map(|data_key| data_key.encrypt(key, value));
        [&[TAG_INLINE][..], encrypted.as_deref().unwrap_or(value)].concat()
    }

    /// Resolves an entry to its decrypted value.
    pub(super) fn read_value<'a>(&self, db: &Db, key: &[u8], entry: &'a [u8]) -> Result<Cow<'a, [u8]>, Error> {
        let value = match entry {
            [TAG_INLINE, value @ ..] => Cow::Borrowed(value),
            _ => Cow::Owned(self.read_legacy(db, key, entry)?),
        };
        let Some(data_key) = &self.key else { return Ok(value) };
        let decrypted = data_key.decrypt(key, &value).map(Cow::from);
        decrypted.ok_or_else(|| self.corrupt("a value failed to decrypt".to_owned()))
    }
}
