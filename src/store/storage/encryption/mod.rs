//! Key management for encryption at rest. File formats are defined elsewhere: `storage` and
//! `backup` get a [`DataKey`] here and encrypt with it.
//!
//! The scheme is envelope encryption. Data is encrypted with data keys. Each data key is wrapped by
//! a key-encryption key (KEK) from a [key provider](key_provider), either a key file or a KMS.
//! kelson never stores a KEK. A new data key is generated whenever the primary KEK changes, and new
//! writes use the newest data key. [`data_key`] explains why nonces never repeat.
//!
//! Key rotation works like enabling or disabling encryption: all data is rewritten through the
//! normal write paths, and then the old data keys are dropped. See `maintenance::key_rotation`.

pub(crate) mod data_key;
mod error;
pub mod key_provider;
mod kms;
pub mod piped_keys;

use std::io;
use std::sync::Arc;

use parking_lot::RwLock;
use prost::Message;

use data_key::KEY_BYTES;
use kelson_base::config::Encryption;
use kelson_base::proto::keys::{Keeper, WrappedKey, WrappedKeys};
use key_provider::KeyProviders;

pub(crate) use data_key::{DataKey, OVERHEAD_BYTES};
pub use error::Error;
pub(crate) use key_provider::missing_key_error;

const MAGIC: &[u8; 8] = b"kelsonky";

/// Callback that durably stores the encoded key list. The slice is empty if there are no keys.
pub type PersistKeys = Box<dyn Fn(&[u8]) -> io::Result<()> + Send + Sync>;

/// The data keys of one member. Clones share the same keys.
#[derive(Clone)]
pub struct Cipher(Arc<Inner>);

struct Inner {
    encryption: Encryption,
    persist: PersistKeys,
    // Held briefly, and while the list is persisted, so that a key is durable before it is used.
    keys: RwLock<Keys>,
}

#[derive(Default)]
struct Keys {
    /// The key for new data. `None` if new data is unencrypted.
    current: Option<Arc<DataKey>>,
    /// This member's keys, oldest first.
    all: Vec<Arc<DataKey>>,
    /// Cached keys of files that were written elsewhere.
    foreign: Vec<Arc<DataKey>>,
}

impl std::fmt::Debug for Cipher {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Cipher").field(&self.current()).finish()
    }
}

impl Cipher {
    /// Unwraps the keys in `list`, as stored by `persist`, and generates a new data key if the
    /// primary KEK has changed. Returns `None` if there are neither keys nor key providers. Blocks
    /// on KMS calls.
    ///
    /// If the KMS fails after unwrapping the existing keys, the newest of them stays current and
    /// [`Cipher::refresh`] retries later.
    ///
    /// # Errors
    /// Fails if the keys are unavailable, in which case no encrypted data can be read.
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

    /// Creates a cipher for files that embed their wrapped key, such as backups and temporary
    /// files. Returns `None` if no key provider is configured. Blocks on KMS calls.
    ///
    /// # Errors
    /// Fails if the key provider is invalid or unavailable.
    pub fn for_files(encryption: &Encryption) -> Result<Option<Self>, Error> {
        Self::open(encryption, None, Box::new(|_| Ok(())))
    }

    /// Creates a cipher for temporary files. Its key is random and wrapped by no provider, so the
    /// files are unreadable once the cipher is dropped.
    pub fn ephemeral() -> Self {
        let wrapped = WrappedKey { id: u64::from_ne_bytes(random_bytes()).max(1), ..WrappedKey::default() };
        let key = Arc::new(DataKey::new(&random_bytes(), wrapped));
        let keys = RwLock::new(Keys { current: Some(key.clone()), all: vec![key], ..Keys::default() });
        Self(Arc::new(Inner { encryption: Encryption::default(), persist: Box::new(|_| Ok(())), keys }))
    }

    /// Returns the key for new data, or `None` if new data is unencrypted.
    pub fn current(&self) -> Option<Arc<DataKey>> {
        self.0.keys.read().current.clone()
    }

    /// Returns the ID of [`Cipher::current`], or 0 if there is no current key.
    pub fn current_id(&self) -> u64 {
        id_of(self.0.keys.read().current.as_deref())
    }

    /// Looks up one of this member's data keys.
    pub fn key(&self, id: u64) -> Option<Arc<DataKey>> {
        self.0.keys.read().all.iter().find(|key| key.id() == id).cloned()
    }

    /// Returns the data key for the wrapped key embedded in a file. An unknown key is unwrapped by
    /// a provider, which may block.
    ///
    /// # Errors
    /// Returns [`Error::Missing`] or another provider error.
    pub(crate) fn unwrap_key(&self, wrapped: &WrappedKey) -> Result<Arc<DataKey>, Error> {
        let known = |keys: &Keys| keys.all.iter().chain(&keys.foreign).find(|key| key.wrapped() == wrapped).cloned();
        if let Some(key) = known(&self.0.keys.read()) {
            return Ok(key);
        }
        let data_key = KeyProviders::load(&self.0.encryption)?.unwrap(wrapped)?;
        let key = Arc::new(DataKey::new(&data_key, wrapped.clone()));
        self.0.keys.write().foreign.push(key.clone());
        Ok(key)
    }

    /// Rereads the key providers and generates a new data key if the primary KEK has changed.
    /// Returns true if the current key changed. Enabling or disabling encryption requires a
    /// restart. Blocks on KMS calls.
    ///
    /// # Errors
    /// After an error, the existing keys remain in use.
    pub fn refresh(&self) -> Result<bool, Error> {
        let previous = self.current_id();
        let providers = KeyProviders::load(&self.0.encryption)?;
        if previous != 0 && providers.primary()?.is_some() {
            self.select_current_key(&providers)?;
        }
        Ok(self.current_id() != previous)
    }

    /// Checks that the providers, as configured now, can unwrap the current key, as a restart or a
    /// restore must. Blocks on KMS calls.
    ///
    /// # Errors
    /// Returns the provider's error.
    pub fn check_providers(&self) -> Result<(), Error> {
        self.current().map_or(Ok(()), |key| KeyProviders::load(&self.0.encryption)?.unwrap(key.wrapped()).map(drop))
    }

    /// Runs the checks of [`Cipher::open`] that call no KMS.
    ///
    /// # Errors
    /// See [`Cipher::open`].
    pub(crate) fn check_offline(encryption: &Encryption, list: Option<&[u8]>) -> Result<(), Error> {
        let providers = KeyProviders::load(encryption)?;
        let wrapped = list.map_or(Some(Vec::new()), decode).ok_or(Error::Damaged)?;
        wrapped.iter().try_for_each(|key| providers.check_offline(key))
    }

    /// Returns true if a restart would find its keys in the key file, or `None` without one. Blocks.
    pub fn is_key_file_usable(&self) -> Option<bool> {
        self.0.encryption.key_file.as_ref()?;
        let Ok(providers) = KeyProviders::load(&self.0.encryption) else { return Some(false) };
        Some(self.0.keys.read().all.iter().all(|key| providers.check_offline(key.wrapped()).is_ok()))
    }

    /// Returns true if any data key other than `current` is retained.
    pub fn has_other_keys(&self, current: u64) -> bool {
        self.0.keys.read().all.iter().any(|key| key.id() != current)
    }

    /// Durably drops all keys except `current`, provided it is still the current key. The caller
    /// guarantees that no data depends on the dropped keys.
    ///
    /// # Errors
    /// Fails if the key list cannot be persisted.
    pub fn retain_only(&self, current: u64) -> io::Result<()> {
        let mut keys = self.0.keys.write();
        if id_of(keys.current.as_deref()) == current && keys.all.iter().any(|key| key.id() != current) {
            let retained: Vec<_> = keys.all.iter().filter(|key| key.id() == current).cloned().collect();
            (self.0.persist)(&encode(&retained))?;
            keys.all = retained;
        }
        Ok(())
    }

    /// Makes the newest data key current if the primary KEK wraps it. Otherwise generates a new
    /// key.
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
        // Wrap outside the lock, so that a slow KMS does not stall the WAL.
        let Some(wrapped) = providers.wrap(id, &data_key)? else { return Ok(()) };
        if wrapped.wrapped_by != wrapped_by {
            // Accepting this key would cause a rotation on every refresh.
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

/// Returns the provider (`file`, `kms` or `none`) and the printable ID of the operator's key that
/// protects new data.
pub fn active_key(cipher: Option<&Cipher>) -> (&'static str, String) {
    let Some(key) = cipher.and_then(Cipher::current) else { return ("none", String::new()) };
    let provider = if key.wrapped().keeper() == Keeper::File { "file" } else { "kms" };
    (provider, kelson_base::escape::name(&key.wrapped().wrapped_by))
}

fn id_of(key: Option<&DataKey>) -> u64 {
    key.map_or(0, DataKey::id)
}

/// Encodes the key list. The CRC covers all preceding bytes.
///
/// ```text
/// list := "kelsonky"  WrappedKeys (proto/kelson/keys.proto)  crc32:u32le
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

/// Returns true if `bytes` is an intact encoded key list.
pub(crate) fn is_valid_key_list(bytes: &[u8]) -> bool {
    decode(bytes).is_some()
}

fn decode(bytes: &[u8]) -> Option<Vec<WrappedKey>> {
    let (body, crc) = bytes.split_last_chunk::<4>()?;
    let list = body.strip_prefix(MAGIC).filter(|_| crc32fast::hash(body) == u32::from_le_bytes(*crc))?;
    Some(WrappedKeys::decode(list).ok()?.keys)
}

/// Returns cryptographically secure random bytes.
pub fn random_bytes<const N: usize>() -> [u8; N] {
    let mut bytes = [0; N];
    getrandom::fill(&mut bytes).expect("the system's random number generator is available");
    bytes
}

/// Creates a test cipher from the key file content `lines`, persisting its key list in `list`.
#[cfg(test)]
pub(crate) fn for_test(lines: &str, list: &Arc<parking_lot::Mutex<Vec<u8>>>) -> Cipher {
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
    /// Switches to a new data key, as if the KEK had been rotated.
    pub(crate) fn force_rotation(&self) {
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
