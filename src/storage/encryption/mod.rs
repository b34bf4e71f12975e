//! Encryption at rest: the keys with which a member encrypts what it writes to a disk. Not a word about how files look: `storage`
//! and `backup` ask for a [`DataKey`] and use it.
//!
//! Data is encrypted with data keys, and these with the keys of a [keeper](keepers), a file or a KMS, which are on no disk of
//! ours. There is one data key for each key that a keeper has had first in the lifetime of the data; [`data_key`] says why none
//! uses a nonce twice. What is written anew has the newest. A change of keys is thus the same as turning encryption on or off:
//! everything is written anew, by the ways on which it is written anyhow, and then the old keys are forgotten
//! (`raft::renewal`).

pub mod data_key;
mod error;
pub mod key_provider;
mod kms;

use std::io;
use std::sync::Arc;

use parking_lot::RwLock;
use prost::Message;
use ring::rand::{SecureRandom, SystemRandom};

pub use data_key::{DataKey, OVERHEAD_BYTES};
pub use error::Error;
pub use key_provider::missing_key_error;

use crate::config::Encryption;
use crate::proto::keys::{WrappedKey, WrappedKeys};
use data_key::KEY_BYTES;
use key_provider::KeyProviders;

const MAGIC: &[u8; 8] = b"kelsonky";

/// Writes the list of data keys down, durably; without any it is empty.
pub type PersistKeys = Box<dyn Fn(&[u8]) -> io::Result<()> + Send + Sync>;

/// The data keys of one member; clones are the same.
#[derive(Clone)]
pub struct Cipher(Arc<Inner>);

struct Inner {
    encryption: Encryption,
    persist: PersistKeys,
    // Guards which keys there are; held for a moment, and while the list is written, so that a key is durable before it is used.
    keys: RwLock<Keys>,
}

#[derive(Default)]
struct Keys {
    /// What is new is encrypted with it; `None` when that is written in clear.
    current: Option<Arc<DataKey>>,
    /// The newest last.
    all: Vec<Arc<DataKey>>,
    /// Of files that came from elsewhere.
    foreign: Vec<Arc<DataKey>>,
}

impl std::fmt::Debug for Cipher {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Cipher").field(&self.current()).finish()
    }
}

impl Cipher {
    /// The keys in a list that `keep` has written, and a new one if the first keeper has another key now. A KMS that decrypted
    /// those and does no more for the moment is asked again by [`Cipher::follow`]. `None` where nothing is encrypted, nor to be.
    /// Blocks.
    ///
    /// # Errors
    /// [`Error`]: nothing can be read then.
    pub fn open(encryption: &Encryption, list: Option<&[u8]>, persist: PersistKeys) -> Result<Option<Self>, Error> {
        let providers = KeyProviders::load(encryption)?;
        let wrapped = list.map_or(Some(Vec::new()), decode).ok_or(Error::Damaged)?;
        if providers.is_empty() && wrapped.is_empty() {
            return Ok(None);
        }
        let unwrap = |wrapped: WrappedKey| Ok(Arc::new(DataKey::new(&providers.unwrap(&wrapped)?, wrapped)));
        let all = wrapped.into_iter().map(unwrap).collect::<Result<_, Error>>()?;
        let keys = RwLock::new(Keys { all, ..Keys::default() });
        let cipher = Self(Arc::new(Inner { encryption: encryption.clone(), persist, keys }));
        if encryption.is_for_reading {
            let mut keys = cipher.0.keys.write();
            keys.current = keys.all.last().cloned();
            drop(keys);
        } else if let Err(error) = cipher.select_current_key(&providers) {
            let mut keys = cipher.0.keys.write();
            let newest = keys.all.last().filter(|_| error.is_kms_error()).cloned();
            keys.current = Some(newest.ok_or(error)?);
        }
        Ok(Some(cipher))
    }

    /// Keys for files that carry their own with them, such as backups and what is put aside for a while; `None` where no keeper
    /// is named. Blocks.
    ///
    /// # Errors
    /// [`Error`]
    pub fn for_files(encryption: &Encryption) -> Result<Option<Self>, Error> {
        Self::open(encryption, None, Box::new(|_| Ok(())))
    }

    /// What is written now is encrypted with this; `None` when it is to be in clear.
    pub fn current(&self) -> Option<Arc<DataKey>> {
        self.0.keys.read().current.clone()
    }

    /// The id of [`Cipher::current`]; 0 without one.
    pub fn current_id(&self) -> u64 {
        id_of(self.0.keys.read().current.as_deref())
    }

    /// One of this member's keys.
    pub fn key(&self, id: u64) -> Option<Arc<DataKey>> {
        self.0.keys.read().all.iter().find(|key| key.id() == id).cloned()
    }

    /// The key that a file has with it. Blocks if it is somebody else's.
    ///
    /// # Errors
    /// [`Error::Missing`] and others of a keeper.
    pub fn unwrap_key(&self, wrapped: &WrappedKey) -> Result<Arc<DataKey>, Error> {
        let known = |keys: &Keys| keys.all.iter().chain(&keys.foreign).find(|key| key.wrapped() == wrapped).cloned();
        if let Some(key) = known(&self.0.keys.read()) {
            return Ok(key);
        }
        let data_key = KeyProviders::load(&self.0.encryption)?.unwrap(wrapped)?;
        let key = Arc::new(DataKey::new(&data_key, wrapped.clone()));
        self.0.keys.write().foreign.push(key.clone());
        Ok(key)
    }

    /// Looks whether the first keeper has another key now; whether there is a new data key for that. To begin and to end with
    /// encryption takes a new start. Blocks.
    ///
    /// # Errors
    /// [`Error`]; everything goes on with the keys there are.
    pub fn refresh(&self) -> Result<bool, Error> {
        let previous = self.current_id();
        let providers = KeyProviders::load(&self.0.encryption)?;
        if previous != 0 && providers.primary()?.is_some() {
            self.select_current_key(&providers)?;
        }
        Ok(self.current_id() != previous)
    }

    /// Returns whether a data key other than `current` is still kept.
    pub fn has_other_keys(&self, current: u64) -> bool {
        self.0.keys.read().all.iter().any(|key| key.id() != current)
    }

    /// Forgets all keys but the current one, durably, if that is `current` still: nothing is encrypted with them any more.
    ///
    /// # Errors
    /// The disk's.
    pub fn retain_only(&self, current: u64) -> io::Result<()> {
        let mut keys = self.0.keys.write();
        if id_of(keys.current.as_deref()) == current && keys.all.iter().any(|key| key.id() != current) {
            let retained: Vec<_> = keys.all.iter().filter(|key| key.id() == current).cloned().collect();
            (self.0.persist)(&encode(&retained))?;
            keys.all = retained;
        }
        Ok(())
    }

    /// Takes the data key that the first keeper's key has encrypted, or makes one.
    fn select_current_key(&self, providers: &KeyProviders) -> Result<(), Error> {
        let Some((provider, wrapped_by)) = providers.primary()? else {
            self.0.keys.write().current = None;
            return Ok(());
        };
        let is_wrapped_by_primary = |key: &&Arc<DataKey>| {
            let wrapped = key.wrapped();
            wrapped.keeper() == provider && wrapped.wrapped_by == wrapped_by
        };
        {
            let mut keys = self.0.keys.write();
            if let Some(key) = keys.all.last().filter(is_wrapped_by_primary).cloned() {
                keys.current = Some(key);
                return Ok(());
            }
        }
        let id = u64::from_ne_bytes(random_bytes()).max(1);
        let data_key: [u8; KEY_BYTES] = random_bytes();
        // A KMS may take its time, and the log must not wait for that.
        let Some(wrapped) = providers.wrap(id, &data_key)? else { return Ok(()) };
        if wrapped.wrapped_by != wrapped_by {
            // Else there would be a new key at each look.
            return Err(Error::Changing { says: wrapped_by, uses: wrapped.wrapped_by });
        }
        let key = Arc::new(DataKey::new(&data_key, wrapped));
        let mut keys = self.0.keys.write();
        let all = [&keys.all[..], std::slice::from_ref(&key)].concat();
        (self.0.persist)(&encode(&all))?;
        (keys.all, keys.current) = (all, Some(key));
        Ok(())
    }
}

fn id_of(key: Option<&DataKey>) -> u64 {
    key.map_or(0, DataKey::id)
}

/// ```text
/// list := "kelsonky"  WrappedKeys (proto/kelson/keys.proto)  crc32:u32le (of all before)
/// ```
fn encode(keys: &[Arc<DataKey>]) -> Vec<u8> {
    if keys.is_empty() {
        return Vec::new();
    }
    let list = WrappedKeys { keys: keys.iter().map(|key| key.wrapped().clone()).collect() };
    let mut bytes = [&MAGIC[..], &list.encode_to_vec()].concat();
    bytes.extend_from_slice(&crc32fast::hash(&bytes).to_le_bytes());
    bytes
}

/// Whether bytes are such a list, undamaged.
pub fn is_valid_key_list(bytes: &[u8]) -> bool {
    decode(bytes).is_some()
}

fn decode(bytes: &[u8]) -> Option<Vec<WrappedKey>> {
    let (body, crc) = bytes.split_last_chunk::<4>()?;
    let list = body.strip_prefix(MAGIC).filter(|_| crc32fast::hash(body) == u32::from_le_bytes(*crc))?;
    Some(WrappedKeys::decode(list).ok()?.keys)
}

/// Bytes that nobody can guess.
pub fn random_bytes<const N: usize>() -> [u8; N] {
    let mut bytes = [0; N];
    SystemRandom::new().fill(&mut bytes).expect("the system's random number generator is available");
    bytes
}

/// Keys for the tests of those who use them.
#[cfg(test)]
pub fn for_test(lines: &str, list: &Arc<parking_lot::Mutex<Vec<u8>>>) -> Cipher {
    let dir = tempfile::tempdir().expect("create a temporary directory");
    let path = dir.path().join("keys");
    std::fs::write(&path, lines).expect("write the key file");
    let encryption = Encryption { key_file: Some(path), ..Encryption::default() };
    let (shared_list, previous) = (list.clone(), list.lock().clone());
    let persist = Box::new(move |bytes: &[u8]| {
        *shared_list.lock() = bytes.to_vec();
        Ok(())
    });
    let previous = Some(&previous[..]).filter(|previous| !previous.is_empty());
    Cipher::open(&encryption, previous, persist)
        .expect("the key file unwraps the list")
        .expect("encryption is configured")
}

#[cfg(test)]
impl Cipher {
    /// Makes a new data key the current one, as if the keeper had another key.
    pub fn force_rotation(&self) {
        let wrapped = WrappedKey { id: u64::from_ne_bytes(random_bytes()).max(1), ..WrappedKey::default() };
        let key = Arc::new(DataKey::new(&random_bytes(), wrapped));
        let mut keys = self.0.keys.write();
        keys.all.push(key.clone());
        keys.current = Some(key);
    }
}

#[cfg(test)]
mod tests {
    use base64::Engine;
    use base64::engine::general_purpose::STANDARD;
    use parking_lot::Mutex;

    use super::*;

    fn line(byte: u8) -> String {
        format!("{}\n", STANDARD.encode([byte; KEY_BYTES]))
    }

    #[test]
    fn new_primary_key_rotates_data_key_and_retains_old_keys() {
        let list = Arc::new(Mutex::new(Vec::new()));
        let first = for_test(&line(1), &list);
        let old = first.current().unwrap();
        let ciphertext = old.encrypt(b"", b"secret");
        assert_eq!(for_test(&line(1), &list).current_id(), old.id(), "an unchanged KEK keeps its data key");
        let second = for_test(&(line(2) + &line(1)), &list);
        assert_ne!(second.current_id(), old.id());
        assert_eq!(second.key(old.id()).unwrap().decrypt(b"", &ciphertext).as_deref(), Some(&b"secret"[..]));
        assert_eq!(second.unwrap_key(old.wrapped()).unwrap().id(), old.id());
        second.retain_only(old.id()).unwrap();
        assert!(second.key(old.id()).is_some());
        second.retain_only(second.current_id()).unwrap();
        assert!(second.key(old.id()).is_none());
        assert_eq!(for_test(&line(2), &list).current_id(), second.current_id(), "the old key is not needed any more");
        let off = for_test(&("none\n".to_owned() + &line(2)), &list);
        assert_eq!((off.current_id(), off.key(second.current_id()).is_some()), (0, true));
        off.retain_only(0).unwrap();
        assert!(list.lock().is_empty());
    }

    #[test]
    fn key_list_round_trips_and_rejects_bit_flips() {
        let list = Arc::new(Mutex::new(Vec::new()));
        let cipher = for_test(&line(1), &list);
        let good = list.lock().clone();
        assert_eq!(decode(&good).unwrap(), [cipher.current().unwrap().wrapped().clone()]);
        for offset in 0..good.len() {
            let mut bad = good.clone();
            bad[offset] ^= 1;
            assert_eq!(decode(&bad), None, "byte {offset}");
        }
        assert!(Cipher::open(&Encryption::default(), None, Box::new(|_| Ok(()))).unwrap().is_none());
    }
}
