//! Auth tokens, which a client sends after `Authenticate` so that its password is verified only
//! once. `authn` resolves each request's token to a user here.
//!
//! A *simple* token is 16 random letters. Logins are replicated through the Raft log, so every
//! member knows the token. It expires `--auth-token-ttl` seconds after its last use. Simple tokens
//! live only in memory; after a restart, clients log in again.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use kelson_base::clock::Clock;
use kelson_base::config::{AuthToken, Config};
use kelson_store::state::Store;
use kelson_store::state::auth::{Auth, Login};
use parking_lot::RwLock;

use super::claims::UserClaims;
use super::jwt::{self, Jwt};

/// Length of a simple token's random prefix.
const TOKEN_LEN: usize = 16;
const ALPHABET: &[u8; 52] = b"abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ";
/// Longest delay before newly applied logins are imported into the token table.
const TICK: Duration = Duration::from_secs(1);
const TICKS_BETWEEN_SWEEPS: u32 = 30;
/// Capacity of the token table. Clients whose tokens are evicted must log in again.
const TOKENS_MAX: usize = 1 << 20;

/// The token provider selected by `--auth-token`.
pub enum Tokens {
    /// Random tokens, stored in memory.
    Simple(SimpleTokens),
    /// Signed, stateless tokens.
    Jwt(Box<Jwt>),
}

impl Tokens {
    /// Creates the configured provider.
    ///
    /// # Errors
    /// Fails if the JWT keys cannot be loaded.
    pub fn open(config: &Config, clock: Clock) -> Result<Self, jwt::Error> {
        Ok(match &config.auth_token {
            AuthToken::Simple => {
                Self::Simple(SimpleTokens { clock, ttl: config.auth_token_ttl, tokens: RwLock::default() })
            }
            AuthToken::Jwt(options) => Self::Jwt(Box::new(Jwt::open(options, config, clock)?)),
        })
    }

    /// Returns the claims of `token`, or `None` if it is invalid or has expired.
    pub(crate) fn verify(&self, token: &str, auth: &Auth, store: &Store) -> Option<UserClaims> {
        match self {
            Self::Simple(simple) => simple.verify(token, auth, store),
            Self::Jwt(jwt) => jwt.validate(token),
        }
    }

    /// Runs the provider's background task, which imports and expires simple tokens.
    pub(crate) async fn run(&self, store: &Store) -> ! {
        match self {
            Self::Simple(simple) => simple.run(store).await,
            Self::Jwt(_) => std::future::pending().await,
        }
    }
}

/// In-memory table of simple tokens.
pub struct SimpleTokens {
    clock: Clock,
    ttl: Duration,
    // Keyed by the random prefix. Requests take the read lock; imports and sweeps take the write
    // lock.
    tokens: RwLock<HashMap<String, TokenEntry>>,
}

struct TokenEntry {
    user: Arc<str>,
    login_revision: u64,
    /// Clock time of the last use.
    last_used_ms: AtomicU64,
}

/// Evicts the least recently used half of the tokens of the user who holds the most.
fn evict_tokens(tokens: &mut HashMap<String, TokenEntry>) {
    let mut users: HashMap<Arc<str>, usize> = HashMap::new();
    tokens.values().for_each(|token| *users.entry(token.user.clone()).or_default() += 1);
    let Some((user, count)) = users.into_iter().max_by_key(|(_, count)| *count) else { return };
    let last_used = |token: &TokenEntry| token.last_used_ms.load(Ordering::Relaxed);
    let mut times: Vec<u64> = tokens.values().filter(|token| token.user == user).map(last_used).collect();
    let (older, &mut median, _) = times.select_nth_unstable(count / 2);
    // Many tokens may tie with the median. Evict only enough of them to reach half.
    let mut ties_to_evict = older.iter().filter(|&&time| time == median).count();
    tokens.retain(|_, token| {
        let evict_tie = ties_to_evict > 0 && token.user == user && last_used(token) == median;
        ties_to_evict -= usize::from(evict_tie);
        !(evict_tie || token.user == user && last_used(token) < median)
    });
}

impl SimpleTokens {
    /// Generates the random prefix of a new token.
    pub(crate) fn generate() -> String {
        let mut bytes = [0; TOKEN_LEN];
        getrandom::fill(&mut bytes).expect("the OS random number generator is available");
        // 256 is not a multiple of 52, but the modulo bias still leaves 90 bits of entropy.
        bytes.map(|byte| char::from(ALPHABET[usize::from(byte) % ALPHABET.len()])).iter().collect()
    }

    /// Returns the claims of a valid token. The format is `<letters>.<index>`; every member that
    /// has applied Raft index `index` knows the token.
    fn verify(&self, token: &str, auth: &Auth, store: &Store) -> Option<UserClaims> {
        let (letters, index) = token.split_once('.')?;
        index.parse::<u64>().ok()?;
        let owner = self.lookup(letters).or_else(|| {
            self.import_logins(store);
            self.lookup(letters)
        });
        let (user, login) = owner?;
        auth.is_login_valid(&user, login).then(|| UserClaims {
            user,
            revision: auth.revision(),
            login_revision: Some(login),
        })
    }

    fn lookup(&self, letters: &str) -> Option<(Arc<str>, u64)> {
        let tokens = self.tokens.read();
        let token = tokens.get(letters)?;
        let now = self.now_ms();
        if self.is_expired(token, now) {
            return None;
        }
        token.last_used_ms.store(now, Ordering::Relaxed);
        Some((token.user.clone(), token.login_revision))
    }

    fn is_expired(&self, token: &TokenEntry, now_ms: u64) -> bool {
        u128::from(now_ms.saturating_sub(token.last_used_ms.load(Ordering::Relaxed))) > self.ttl.as_millis()
    }

    fn now_ms(&self) -> u64 {
        self.clock.now().as_millis() as u64
    }

    /// Adds the logins applied since the last call to the table.
    fn import_logins(&self, store: &Store) {
        let logins = store.auth().take_logins();
        if logins.is_empty() {
            return;
        }
        let now = self.now_ms();
        let mut tokens = self.tokens.write();
        for Login { user, token, revision } in logins {
            if tokens.len() >= TOKENS_MAX {
                evict_tokens(&mut tokens);
            }
            tokens.insert(
                token,
                TokenEntry { user: user.into(), login_revision: revision, last_used_ms: AtomicU64::new(now) },
            );
        }
    }

    fn sweep(&self) {
        let now = self.now_ms();
        self.tokens.write().retain(|_, token| !self.is_expired(token, now));
    }

    /// Periodically imports logins, which starts their TTL, and removes expired tokens.
    async fn run(&self, store: &Store) -> ! {
        loop {
            for _ in 0..TICKS_BETWEEN_SWEEPS {
                tokio::time::sleep(TICK).await;
                self.import_logins(store);
            }
            self.sweep();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn eviction_affects_only_the_user_with_the_most_tokens() {
        let token = |user: &str, last_used| TokenEntry {
            user: user.into(),
            login_revision: 7,
            last_used_ms: AtomicU64::new(last_used),
        };
        // Vary the number of tokens that tie with the median.
        for tokens_per_ms in [100, 40, 1] {
            let last_used = |number: u64| number / tokens_per_ms;
            let mut tokens: HashMap<String, TokenEntry> =
                (0..100).map(|number| (number.to_string(), token("often", last_used(number)))).collect();
            tokens.insert("first".to_owned(), token("once", 0));
            evict_tokens(&mut tokens);
            assert!(tokens.contains_key("first") && tokens.len() == 51, "{}", tokens.len());
            for number in (0..100).filter(|&number| last_used(number) != last_used(50)) {
                assert_eq!(
                    tokens.contains_key(&number.to_string()),
                    number > 50,
                    "token {number}, {tokens_per_ms} per millisecond"
                );
            }
        }
    }
}
