//! Password hashing for the Auth service. bcrypt is deliberately slow, so it runs on separate
//! threads. A verified password is cached as a keyed digest, which makes repeated logins fast.

use std::collections::HashMap;
use std::sync::Arc;

use aws_lc_rs::hmac;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use kelson_base::blocking::Pool;
use kelson_store::state::{Store, auth};
use parking_lot::Mutex;

use crate::api::grpc::Error;

/// bcrypt ignores input beyond this length.
const PASSWORD_BYTES_MAX: usize = 72;
/// Number of hashing threads.
const HASH_THREADS: usize = 2;
/// Maximum number of queued passwords. After a restart all clients log in at once, and queue behind
/// the first check of their password.
const QUEUED_MAX: usize = 1 << 14;
/// Capacity of the cache of verified passwords.
const CACHED_USERS_MAX: usize = 1 << 16;

/// Hashes and verifies passwords.
#[derive(Clone)]
pub(crate) struct PasswordHasher {
    cost: u32,
    pool: Pool,
    /// A random per-process HMAC key, so that cached digests are useless outside this process.
    key: [u8; 32],
    // Maps each user to the digest of the last verified password.
    cache: Arc<Mutex<HashMap<String, [u8; 32]>>>,
}

impl PasswordHasher {
    /// Creates a hasher with the given `--bcrypt-cost`.
    pub(crate) fn new(cost: u32) -> Self {
        let mut key = [0; 32];
        getrandom::fill(&mut key).expect("the OS provides random bytes");
        Self { cost, pool: Pool::new(HASH_THREADS, QUEUED_MAX), key, cache: Arc::default() }
    }

    /// Checks that a password is short enough for bcrypt.
    ///
    /// # Errors
    /// [`Error::PasswordTooLong`] if it is not.
    pub(crate) fn check_length(password: &str) -> Result<(), Error> {
        if password.len() > PASSWORD_BYTES_MAX { Err(Error::PasswordTooLong) } else { Ok(()) }
    }

    /// Hashes a new password and encodes the result in base64, as requests carry it.
    ///
    /// # Errors
    /// Fails if the password is too long or the queue is full.
    pub(crate) async fn hash(&self, password: String) -> Result<String, Error> {
        Self::check_length(&password)?;
        let cost = self.cost;
        let hash = move || bcrypt::hash_with_result(password, cost).map(|parts| parts.format_for_version(VERSION));
        let hash = self.pool.run(hash).await?;
        Ok(BASE64.encode(hash.map_err(|error| Error::Bcrypt(error.to_string()))?))
    }

    /// Verifies a user's password and returns the auth revision that it was checked against.
    ///
    /// # Errors
    /// Fails if authentication is disabled, the user or password is wrong, or the queue is full.
    pub(crate) async fn verify(&self, store: &Store, user: &str, password: String) -> Result<u64, Error> {
        let (hash, revision) = {
            let auth = store.auth().load();
            if !auth.is_enabled() {
                return Err(auth::Error::NotEnabled.into());
            }
            let record = auth.user(user).ok_or(auth::Error::Failed)?;
            if record.has_no_password() {
                return Err(auth::Error::NoPasswordUser.into());
            }
            (record.password().clone(), auth.revision())
        };
        let digest = self.digest(&hash, password.as_bytes());
        if self.is_cached(user, &digest) {
            return Ok(revision);
        }
        let (hasher, name) = (self.clone(), user.to_owned());
        let is_match = self.pool.run(move || {
            // A request earlier in the queue may have verified the same password.
            if hasher.is_cached(&name, &digest) {
                return true;
            }
            let is_match = std::str::from_utf8(&hash).is_ok_and(|hash| bcrypt::verify(password, hash).unwrap_or(false));
            if is_match {
                hasher.insert_cached(name, digest);
            }
            is_match
        });
        if is_match.await? { Ok(revision) } else { Err(auth::Error::Failed.into()) }
    }

    /// Computes the cache entry for a password. It covers the salted bcrypt hash, so a password
    /// change invalidates it.
    fn digest(&self, hash: &[u8], password: &[u8]) -> [u8; 32] {
        let mut mac = hmac::Context::with_key(&hmac::Key::new(hmac::HMAC_SHA256, &self.key));
        mac.update(&(hash.len() as u64).to_le_bytes());
        mac.update(hash);
        mac.update(password);
        mac.sign().as_ref().try_into().expect("an HMAC-SHA-256 tag has 32 bytes")
    }

    fn is_cached(&self, user: &str, digest: &[u8; 32]) -> bool {
        // The comparison need not be constant-time, because a keyed digest reveals nothing about
        // the password.
        self.cache.lock().get(user) == Some(digest)
    }

    fn insert_cached(&self, user: String, digest: [u8; 32]) {
        let mut cache = self.cache.lock();
        if cache.len() >= CACHED_USERS_MAX {
            cache.clear();
        }
        cache.insert(user, digest);
    }
}

/// The `$2a$` prefix that Go's bcrypt writes.
const VERSION: bcrypt::Version = bcrypt::Version::TwoA;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cached_password_is_bound_to_hash_and_user() {
        let hasher = PasswordHasher::new(4);
        let digest = hasher.digest(b"$2a$1", b"secret");
        hasher.insert_cached("u".into(), digest);
        assert!(hasher.is_cached("u", &hasher.digest(b"$2a$1", b"secret")));
        assert!(!hasher.is_cached("u", &hasher.digest(b"$2a$1", b"other")));
        assert!(!hasher.is_cached("u", &hasher.digest(b"$2a$2", b"secret")), "the password was reset");
        assert!(!hasher.is_cached("v", &digest));
        assert_ne!(digest, PasswordHasher::new(4).digest(b"$2a$1", b"secret"), "each hasher has its own key");
    }

    #[tokio::test]
    async fn burst_of_passwords_is_queued() {
        let hasher = PasswordHasher::new(4);
        let mut queued: Vec<_> = (0..3000).map(|_| Box::pin(hasher.hash("x".into()))).collect();
        for hash in &mut queued {
            assert!(futures_util::FutureExt::now_or_never(hash).is_none_or(|hash| hash.is_ok()));
        }
    }

    #[tokio::test]
    async fn hash_format_matches_go() {
        let hash = BASE64.decode(PasswordHasher::new(4).hash("x".repeat(72)).await.unwrap()).unwrap();
        assert!(hash.starts_with(b"$2a$04$") && hash.len() == 60);
        assert!(bcrypt::verify("x".repeat(72), std::str::from_utf8(&hash).unwrap()).unwrap());
        assert_eq!(PasswordHasher::new(4).hash("x".repeat(73)).await, Err(Error::PasswordTooLong));
    }
}
