//! A key with which files are encrypted, by AES-256-GCM, and why it never uses a nonce twice.
//!
//! With this cipher two texts under one key and one nonce give both away. A nonce is a number that is counted up, and a count
//! can be turned back: by a crash, if it is kept on a disk, and by a directory that was copied and is used again, wherever it is
//! kept. So no count is kept. Each process draws 128 bits by lot for each key, its *life*, and encrypts with a key of its own,
//! which is derived from key and life; the count begins at 0 with the life, lies in memory, only grows, and ends with it. The
//! life stands before what was encrypted, so that others can derive the same key to read it. They never encrypt with it.
//!
//! What remains is chance: two of 2^40 processes draw the same life with a probability below 2^-48. Only a machine that is
//! copied while it runs, with its memory, goes on twice with one count: whoever starts several from such an image has to
//! start the process anew.
//!
//! ```text
//! encrypted := life (16)  number:u64be  AES-256-GCM of the text, as long as that  tag (16)
//! key       := HMAC-SHA256(data key, "kelson at rest" life)         nonce := 0:u32  number:u64be
//! ```

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::RwLock;
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::hmac;

use crate::proto::keys::WrappedKey;

/// Bytes of a key.
pub const KEY_BYTES: usize = 32;
/// By so many bytes is a text longer that was encrypted.
pub const OVERHEAD_BYTES: usize = LIFE_BYTES + NUMBER_BYTES + TAG_BYTES;

const LIFE_BYTES: usize = 16;
const NUMBER_BYTES: usize = 8;
const TAG_BYTES: usize = 16;
const PURPOSE: &[u8] = b"kelson at rest";
/// Keys of other lives that are remembered; a checkpoint may hold what many have written.
const LIVES_MAX: usize = 1024;

type Life = [u8; LIFE_BYTES];

/// See the module.
pub struct DataKey {
    wrapped: WrappedKey,
    root: hmac::Key,
    life: Life,
    own: Arc<LessSafeKey>,
    /// How many texts were encrypted in this life.
    used: AtomicU64,
    // Guards the keys of other lives, for reading; held for a moment.
    others: RwLock<HashMap<Life, Arc<LessSafeKey>>>,
}

impl std::fmt::Debug for DataKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "DataKey({:016x})", self.id())
    }
}

impl DataKey {
    /// Begins a new life of a key.
    pub fn new(key: &[u8; KEY_BYTES], wrapped: WrappedKey) -> Self {
        let root = hmac::Key::new(hmac::HMAC_SHA256, key);
        let life = super::draw();
        let own = Arc::new(derive(&root, &life));
        Self { wrapped, root, life, own, used: AtomicU64::new(0), others: RwLock::default() }
    }

    /// Which it is; never 0.
    pub fn id(&self) -> u64 {
        self.wrapped.id
    }

    /// The form in which it may lie beside the data.
    pub fn wrapped(&self) -> &WrappedKey {
        &self.wrapped
    }

    /// Encrypts a text. Nobody can read it as one `about` something else.
    pub fn encrypt(&self, about: &[u8], text: &[u8]) -> Vec<u8> {
        const BEGIN: usize = LIFE_BYTES + NUMBER_BYTES;
        let number = self.used.fetch_add(1, Ordering::Relaxed);
        let mut out = Vec::with_capacity(text.len() + OVERHEAD_BYTES);
        out.extend_from_slice(&self.life);
        out.extend_from_slice(&number.to_be_bytes());
        out.extend_from_slice(text);
        let tag = self.own.seal_in_place_separate_tag(nonce(number), Aad::from(about), &mut out[BEGIN..]);
        out.extend_from_slice(tag.expect("no text has 64 GiB").as_ref());
        out
    }

    /// The text again; `None` if it is not as this key encrypted it, or about something else.
    pub fn decrypt(&self, about: &[u8], encrypted: &[u8]) -> Option<Vec<u8>> {
        let (life, rest) = encrypted.split_first_chunk::<LIFE_BYTES>()?;
        let (number, rest) = rest.split_first_chunk::<NUMBER_BYTES>()?;
        let mut text = rest.to_vec();
        let number = u64::from_be_bytes(*number);
        let bytes = self.of(life).open_in_place(nonce(number), Aad::from(about), &mut text).ok()?.len();
        text.truncate(bytes);
        Some(text)
    }

    fn of(&self, life: &Life) -> Arc<LessSafeKey> {
        if *life == self.life {
            return self.own.clone();
        }
        if let Some(known) = self.others.read().get(life) {
            return known.clone();
        }
        let key = Arc::new(derive(&self.root, life));
        let mut others = self.others.write();
        if others.len() >= LIVES_MAX {
            others.clear();
        }
        others.insert(*life, key.clone());
        key
    }
}

fn derive(root: &hmac::Key, life: &Life) -> LessSafeKey {
    let derived = hmac::sign(root, &[PURPOSE, life].concat());
    LessSafeKey::new(UnboundKey::new(&AES_256_GCM, derived.as_ref()).expect("it has the length of a key"))
}

fn nonce(number: u64) -> Nonce {
    let mut nonce = [0; NONCE_LEN];
    nonce[NONCE_LEN - NUMBER_BYTES..].copy_from_slice(&number.to_be_bytes());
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
    fn what_was_encrypted_is_read_by_every_life_of_the_key_and_by_no_other_key() {
        let (one, again, other) = (key(1), key(1), key(2));
        for text in [&b""[..], b"secret", &[0; 100_000]] {
            let encrypted = one.encrypt(b"a", text);
            assert_eq!(encrypted.len(), text.len() + OVERHEAD_BYTES);
            assert_eq!(one.decrypt(b"a", &encrypted).as_deref(), Some(text));
            assert_eq!(again.decrypt(b"a", &encrypted).as_deref(), Some(text));
            assert_eq!(one.decrypt(b"b", &encrypted), None, "it is about something else");
            assert_eq!(other.decrypt(b"a", &encrypted), None);
        }
        let encrypted = one.encrypt(b"a", b"secret");
        for at in 0..encrypted.len() {
            let mut flipped = encrypted.clone();
            flipped[at] ^= 1;
            assert_eq!(one.decrypt(b"a", &flipped), None, "byte {at}");
            assert_eq!(one.decrypt(b"a", &encrypted[..at]), None, "cut at {at}");
        }
    }

    #[test]
    fn no_life_and_number_come_twice_whoever_starts_and_however_many_encrypt() {
        let keys: Vec<_> = (0..20).map(|_| key(1)).collect();
        let mut seen = BTreeSet::new();
        std::thread::scope(|scope| {
            let workers = keys.iter().chain(&keys).map(|key| {
                scope.spawn(|| (0..100).map(|_| key.encrypt(b"", b"x")[..LIFE_BYTES + NUMBER_BYTES].to_vec()).collect())
            });
            for worker in workers.collect::<Vec<_>>() {
                let pairs: Vec<Vec<u8>> = worker.join().unwrap();
                seen.extend(pairs);
            }
        });
        assert_eq!(seen.len(), 20 * 2 * 100);
    }
}
