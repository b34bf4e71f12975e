//! Tokens: what a client shows after he has logged in, so that nobody looks at his password again.
//!
//! *Simple* ones are 16 letters that every member knows: a login goes through the log, and each keeps it in memory for as long
//! as it is used, `--auth-token-ttl` seconds after the last time. They go with the process, and clients log in again.

use std::collections::HashMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::RwLock;

use super::claims::Found;
use super::jwt::{self, Jwt};
use crate::base::clock::Clock;
use crate::config::{AuthToken, Config};
use crate::state::Store;
use crate::state::auth::{Auth, Login};

/// Letters of a simple token.
const LETTERS: usize = 16;
const ALPHABET: &[u8; 52] = b"abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ";
/// How often new logins are taken over, at the latest, and how often old ones are looked for.
const TICK: Duration = Duration::from_secs(1);
const TICKS_BETWEEN_SWEEPS: u32 = 30;
/// Tokens that are kept at once; one more is not, and whoever has it logs in again.
const TOKENS_MAX: usize = 1 << 20;

/// The tokens that count on this member.
pub enum Tokens {
    /// Remembered.
    Simple(Simple),
    /// Signed.
    Jwt(Box<Jwt>),
}

impl Tokens {
    /// As the configuration has them.
    ///
    /// # Errors
    /// When their keys cannot be used.
    pub fn open(config: &Config, clock: Clock) -> Result<Self, jwt::Error> {
        Ok(match &config.auth_token {
            AuthToken::Simple => Self::Simple(Simple { clock, ttl: config.auth_token_ttl, known: RwLock::default() }),
            AuthToken::Jwt(options) => Self::Jwt(Box::new(Jwt::open(options, config, clock)?)),
        })
    }

    /// Whose a token is, if it counts.
    pub fn find(&self, token: &str, auth: &Auth, store: &Store) -> Option<Found> {
        match self {
            Self::Simple(simple) => simple.find(token, auth, store),
            Self::Jwt(jwt) => jwt.find(token),
        }
    }

    /// Follows the logins, for ever.
    pub async fn run(&self, store: &Store) -> Infallible {
        match self {
            Self::Simple(simple) => simple.run(store).await,
            Self::Jwt(_) => std::future::pending().await,
        }
    }
}

/// Tokens that are remembered.
pub struct Simple {
    clock: Clock,
    ttl: Duration,
    // Guards the tokens. Whoever shows one reads; a login writes.
    known: RwLock<HashMap<String, Known>>,
}

struct Known {
    user: Arc<str>,
    login: u64,
    /// When it was last shown, by the clock, in milliseconds.
    used_ms: AtomicU64,
}

/// Forgets half of the tokens of whoever has most, those that were not used for longest.
fn make_room(known: &mut HashMap<String, Known>) {
    let mut users: HashMap<Arc<str>, usize> = HashMap::new();
    known.values().for_each(|token| *users.entry(token.user.clone()).or_default() += 1);
    let Some((user, count)) = users.into_iter().max_by_key(|(_, count)| *count) else { return };
    let used = |token: &Known| token.used_ms.load(Ordering::Relaxed);
    let mut times: Vec<u64> = known.values().filter(|token| token.user == user).map(used).collect();
    let (older, &mut middle, _) = times.select_nth_unstable(count / 2);
    // Many may have been used in the same millisecond as the middle one: of these go as many as the half still lacks.
    let mut lacking = older.iter().filter(|&&time| time == middle).count();
    known.retain(|_, token| {
        let fills_up = lacking > 0 && token.user == user && used(token) == middle;
        lacking -= usize::from(fills_up);
        !(fills_up || token.user == user && used(token) < middle)
    });
}

impl Simple {
    /// Draws a new token.
    pub fn draw() -> String {
        let mut bytes = [0; LETTERS];
        getrandom::fill(&mut bytes).expect("the kernel has random numbers");
        // 256 is no multiple of 52, so that some letters come a little more often; 90 bits are left.
        bytes.map(|byte| char::from(ALPHABET[usize::from(byte) % ALPHABET.len()])).iter().collect()
    }

    /// Whose a token is, if it counts. It is written as letters, a dot, and the entry of the log behind which every member
    /// knows it.
    fn find(&self, token: &str, auth: &Auth, store: &Store) -> Option<Found> {
        let (letters, index) = token.split_once('.')?;
        index.parse::<u64>().ok()?;
        let found = self.look_up(letters).or_else(|| {
            self.take_over(store);
            self.look_up(letters)
        });
        let (user, login) = found?;
        auth.holds(&user, login).then(|| Found { user, revision: auth.revision(), login: Some(login) })
    }

    fn look_up(&self, letters: &str) -> Option<(Arc<str>, u64)> {
        let known = self.known.read();
        let token = known.get(letters)?;
        let now = self.now_ms();
        if self.is_over(token, now) {
            return None;
        }
        token.used_ms.store(now, Ordering::Relaxed);
        Some((token.user.clone(), token.login))
    }

    fn is_over(&self, token: &Known, now_ms: u64) -> bool {
        u128::from(now_ms.saturating_sub(token.used_ms.load(Ordering::Relaxed))) > self.ttl.as_millis()
    }

    fn now_ms(&self) -> u64 {
        self.clock.now().as_millis() as u64
    }

    /// Takes over the logins that were applied since the last time.
    fn take_over(&self, store: &Store) {
        let logins = store.auth().take_logins();
        if logins.is_empty() {
            return;
        }
        let now = self.now_ms();
        let mut known = self.known.write();
        for Login { user, token, revision } in logins {
            if known.len() >= TOKENS_MAX {
                make_room(&mut known);
            }
            known.insert(token, Known { user: user.into(), login: revision, used_ms: AtomicU64::new(now) });
        }
    }

    fn sweep(&self) {
        let now = self.now_ms();
        self.known.write().retain(|_, token| !self.is_over(token, now));
    }

    /// Follows the logins, so that their time begins, and forgets what nobody uses; for ever.
    async fn run(&self, store: &Store) -> Infallible {
        loop {
            for _ in 0..TICKS_BETWEEN_SWEEPS {
                tokio::time::sleep(TICK).await;
                self.take_over(store);
            }
            self.sweep();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn who_logs_in_without_end_forgets_his_own_logins_only() {
        let token = |user: &str, used| Known { user: user.into(), login: 7, used_ms: AtomicU64::new(used) };
        // So many tokens were used in each millisecond.
        for together in [100, 40, 1] {
            let used = |number: u64| number / together;
            let mut known: HashMap<String, Known> =
                (0..100).map(|number| (number.to_string(), token("often", used(number)))).collect();
            known.insert("first".to_owned(), token("once", 0));
            make_room(&mut known);
            assert!(known.contains_key("first") && known.len() == 51, "{}", known.len());
            for number in (0..100).filter(|&number| used(number) != used(50)) {
                assert_eq!(known.contains_key(&number.to_string()), number > 50, "{number} of {together} together");
            }
        }
    }
}
