//! Data keys, which encrypt everything stored on disk with AES-256-GCM.
//!
//! # Nonce uniqueness
//! Reusing a nonce under one GCM key exposes both plaintexts. The nonce is a counter, but a
//! persistent counter could be rolled back by a crash or by reusing a copied data directory. The
//! counter is therefore never stored. Instead, each process generates a random 128-bit salt per
//! data key, and encrypts with a subkey derived from the key and the salt. The subkey's counter
//! starts at 0, lives in memory and only increases. The salt precedes each ciphertext so that other
//! processes can derive the subkey, which they use only to decrypt.
//!
//! Among 2^40 processes, the probability of a salt collision is below 2^-48. A counter is
//! duplicated only if a running machine is cloned with its memory. An operator who starts several
//! machines from such an image must restart the process.
//!
//! ```text
//! encrypted := salt (16)  counter:u64be  ciphertext (as long as the plaintext)  tag (16)
//! subkey    := HMAC-SHA256(data key, "kelson at rest" salt)
//! nonce     := 0:u32  counter:u64be
//! ```

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use aws_lc_rs::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use aws_lc_rs::hmac;
use kelson_base::proto::keys::WrappedKey;
use parking_lot::RwLock;

/// Length of an AES-256 key.
pub(crate) const KEY_BYTES: usize = 32;
/// Number of bytes that encryption adds to a plaintext.
pub(crate) const OVERHEAD_BYTES: usize = SALT_BYTES + COUNTER_BYTES + TAG_BYTES;

const SALT_BYTES: usize = 16;
const COUNTER_BYTES: usize = 8;
const TAG_BYTES: usize = 16;
const KDF_LABEL: &[u8] = b"kelson at rest";
/// Capacity of the subkey cache. The data files can hold data written by many processes.
const CACHED_SUBKEYS_MAX: usize = 1024;

type Salt = [u8; SALT_BYTES];

/// An unwrapped data key, with this process's subkey and nonce counter.
pub struct DataKey {
    wrapped: WrappedKey,
    root: hmac::Key,
    salt: Salt,
    subkey: Arc<LessSafeKey>,
    /// Number of messages encrypted with `subkey`.
    counter: AtomicU64,
    // Subkeys for other salts, used only to decrypt. The lock is held briefly.
    subkey_cache: RwLock<HashMap<Salt, Arc<LessSafeKey>>>,
}

impl std::fmt::Debug for DataKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "DataKey({:016x})", self.id())
    }
}

impl DataKey {
    /// Creates an instance of `key` with a fresh salt.
    pub fn new(key: &[u8; KEY_BYTES], wrapped: WrappedKey) -> Self {
        let root = hmac::Key::new(hmac::HMAC_SHA256, key);
        let salt = super::random_bytes();
        let subkey = Arc::new(derive_subkey(&root, &salt));
        Self { wrapped, root, salt, subkey, counter: AtomicU64::new(0), subkey_cache: RwLock::default() }
    }

    /// Returns the key ID, which is never 0.
    pub(crate) fn id(&self) -> u64 {
        self.wrapped.id
    }

    /// Returns the wrapped form of the key, which is safe to store with the data.
    pub fn wrapped(&self) -> &WrappedKey {
        &self.wrapped
    }

    /// Encrypts `plaintext`. Decryption requires the same associated data `aad`.
    pub(crate) fn encrypt(&self, aad: &[u8], plaintext: &[u8]) -> Vec<u8> {
        const HEADER_BYTES: usize = SALT_BYTES + COUNTER_BYTES;
        let counter = self.counter.fetch_add(1, Ordering::Relaxed);
        let mut out = Vec::with_capacity(plaintext.len() + OVERHEAD_BYTES);
        out.extend_from_slice(&self.salt);
        out.extend_from_slice(&counter.to_be_bytes());
        out.extend_from_slice(plaintext);
        let tag = self.subkey.seal_in_place_separate_tag(nonce(counter), Aad::from(aad), &mut out[HEADER_BYTES..]);
        out.extend_from_slice(tag.expect("the plaintext is below GCM's 64 GiB limit").as_ref());
        out
    }

    /// Returns the plaintext, or `None` if the key or `aad` is wrong or the message was modified.
    pub(crate) fn decrypt(&self, aad: &[u8], encrypted: &[u8]) -> Option<Vec<u8>> {
        let (salt, rest) = encrypted.split_first_chunk::<SALT_BYTES>()?;
        let (counter, rest) = rest.split_first_chunk::<COUNTER_BYTES>()?;
        let mut plaintext = rest.to_vec();
        let counter = u64::from_be_bytes(*counter);
        let bytes = self.subkey_for(salt).open_in_place(nonce(counter), Aad::from(aad), &mut plaintext).ok()?.len();
        plaintext.truncate(bytes);
        Some(plaintext)
    }

    fn subkey_for(&self, salt: &Salt) -> Arc<LessSafeKey> {
        if *salt == self.salt {
            return self.subkey.clone();
        }
        if let Some(cached) = self.subkey_cache.read().get(salt) {
            return cached.clone();
        }
        let key = Arc::new(derive_subkey(&self.root, salt));
        let mut subkey_cache = self.subkey_cache.write();
        if subkey_cache.len() >= CACHED_SUBKEYS_MAX {
            subkey_cache.clear();
        }
        subkey_cache.insert(*salt, key.clone());
        key
    }
}

fn derive_subkey(root: &hmac::Key, salt: &Salt) -> LessSafeKey {
    let derived = hmac::sign(root, &[KDF_LABEL, salt].concat());
    LessSafeKey::new(
        UnboundKey::new(&AES_256_GCM, derived.as_ref()).expect("an HMAC-SHA256 tag is as long as an AES-256 key"),
    )
}

fn nonce(counter: u64) -> Nonce {
    let mut nonce = [0; NONCE_LEN];
    nonce[NONCE_LEN - COUNTER_BYTES..].copy_from_slice(&counter.to_be_bytes());
    Nonce::assume_unique_for_key(nonce)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    fn key(byte: u8) -> DataKey {
        DataKey::new(&[byte; KEY_BYTES], WrappedKey { id: 7, ..WrappedKey::default() })
    }

    #[test]
    fn any_instance_of_the_key_decrypts_and_no_other_key_does() {
        let (original, reopened, other) = (key(1), key(1), key(2));
        for plaintext in [&b""[..], b"secret", &[0; 100_000]] {
            let encrypted = original.encrypt(b"a", plaintext);
            assert_eq!(encrypted.len(), plaintext.len() + OVERHEAD_BYTES);
            assert_eq!(original.decrypt(b"a", &encrypted).as_deref(), Some(plaintext));
            assert_eq!(reopened.decrypt(b"a", &encrypted).as_deref(), Some(plaintext));
            assert_eq!(original.decrypt(b"b", &encrypted), None, "the associated data differs");
            assert_eq!(other.decrypt(b"a", &encrypted), None);
        }
        let encrypted = original.encrypt(b"a", b"secret");
        for offset in 0..encrypted.len() {
            let mut flipped = encrypted.clone();
            flipped[offset] ^= 1;
            assert_eq!(original.decrypt(b"a", &flipped), None, "byte {offset}");
            assert_eq!(original.decrypt(b"a", &encrypted[..offset]), None, "truncated at {offset}");
        }
    }

    #[test]
    fn salt_and_counter_are_unique_across_instances_and_threads() {
        let keys: Vec<_> = (0..20).map(|_| key(1)).collect();
        let mut seen = BTreeSet::new();
        std::thread::scope(|scope| {
            let workers = keys.iter().chain(&keys).map(|key| {
                scope
                    .spawn(|| (0..100).map(|_| key.encrypt(b"", b"x")[..SALT_BYTES + COUNTER_BYTES].to_vec()).collect())
            });
            for worker in workers.collect::<Vec<_>>() {
                let pairs: Vec<Vec<u8>> = worker.join().unwrap();
                seen.extend(pairs);
            }
        });
        assert_eq!(seen.len(), 20 * 2 * 100);
    }
}
