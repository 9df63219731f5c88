//! Rate-limits password guesses without locking out legitimate users.
//!
//! Guesses are counted per client address and user name, and a repeat of the last guess is not counted. So a
//! client with an outdated password does not delay other clients behind the same address.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use super::passwords::Guess;

/// Guesses or failures allowed before throttling starts.
const FREE_ATTEMPTS: u32 = 5;

/// Interval between throttled guesses of one address and user.
const GUESS_EVERY: Duration = Duration::from_millis(500);

/// A guess that would wait longer than this is refused without being checked.
const WAIT_MAX: Duration = Duration::from_secs(5);

/// Delay of the response to a throttled failure. It is shorter than the Rust client's timeout for a node's
/// status.
const FAILURE_PAUSE: Duration = Duration::from_millis(250);

/// An address that has not guessed or failed for this long is forgotten.
const FORGET_AFTER: Duration = Duration::from_secs(60);

/// Maximum tracked addresses, and maximum unknown user names per address. Further ones share one entry.
const ADDRESSES_MAX: usize = 1_024;

const USERS_MAX: usize = 64;

#[derive(Default)]
pub(super) struct Throttle(Mutex<BTreeMap<Option<IpAddr>, Arc<Source>>>);

/// The login attempts of one address.
pub(super) struct Source {
    /// Held while one of its passwords is hashed, so that an address takes only one place in the hashing
    /// queue.
    pub(super) hashing: tokio::sync::Mutex<()>,
    state: Mutex<Attempts>,
}

struct Attempts {
    last_at: Instant,
    failures: u32,
    users: BTreeMap<String, Guesses>,
}

struct Guesses {
    count: u32,
    last: Option<Guess>,
    is_last_wrong: bool,
    next_at: Instant,
    /// The guesses that wait, and their turns. Equal guesses share one.
    turns: Vec<(Guess, Instant)>,
}

impl Throttle {
    pub(super) fn of(&self, address: IpAddr) -> Arc<Source> {
        let mut sources = self.0.lock();
        sources.retain(|_, source| source.state.lock().last_at.elapsed() < FORGET_AFTER);
        let key = Some(address)
            .filter(|address| sources.len() < ADDRESSES_MAX || sources.contains_key(&Some(*address)));
        let new = || Source {
            hashing: tokio::sync::Mutex::default(),
            state: Mutex::new(Attempts {
                last_at: Instant::now(),
                failures: 0,
                users: BTreeMap::new(),
            }),
        };
        sources.entry(key).or_insert_with(|| Arc::new(new())).clone()
    }
}

impl Guesses {
    fn new() -> Self {
        Self {
            count: 0,
            last: None,
            is_last_wrong: false,
            next_at: Instant::now(),
            turns: Vec::new(),
        }
    }
}

impl Source {
    /// Gives an existing user a separate entry, so that guesses with invented names do not delay that user.
    pub(super) fn count_apart(&self, user: &str) {
        self.state
            .lock()
            .users
            .entry(user.to_owned())
            .or_insert_with(Guesses::new);
    }

    /// Waits until a password may be checked, even against the cache. Returns false if too many guesses are
    /// waiting.
    ///
    /// A password that `is_verified` takes no turn while no guess waits. If it never waited, the speed of a response would
    /// tell a guesser whether a guess is right.
    pub(super) async fn wait_for_turn(&self, user: &str, guess: Guess, is_verified: bool) -> bool {
        let now = Instant::now();
        let turn = self.with(user, |guesses| {
            if guesses.count < FREE_ATTEMPTS
                || guesses.last == Some(guess)
                || (is_verified && guesses.next_at <= now)
            {
                return Some(now);
            }
            guesses.turns.retain(|(_, at)| *at + GUESS_EVERY > now);
            if let Some((_, at)) = guesses.turns.iter().find(|(waiting, _)| *waiting == guess) {
                return Some(*at);
            }
            let at = Some(guesses.next_at.max(now)).filter(|at| *at <= now + WAIT_MAX)?;
            guesses.next_at = at + GUESS_EVERY;
            guesses.turns.push((guess, at));
            Some(at)
        });
        if let Some(at) = turn.filter(|at| *at > now) {
            tokio::time::sleep_until(at).await;
        }
        turn.is_some()
    }

    /// Counts a password that is not in the cache, before it is hashed.
    pub(super) fn count(&self, user: &str, guess: Guess) {
        self.state.lock().last_at = Instant::now();
        self.with(user, |guesses| {
            if guesses.last.replace(guess) != Some(guess) {
                (guesses.count, guesses.is_last_wrong) = (guesses.count.saturating_add(1), false);
            }
        });
    }

    pub(super) fn is_known_wrong(&self, user: &str, guess: Guess) -> bool {
        self.with(user, |guesses| {
            guesses.is_last_wrong && guesses.last == Some(guess)
        })
    }

    pub(super) fn set_wrong(&self, user: &str, guess: Guess) {
        self.with(user, |guesses| {
            guesses.is_last_wrong |= guesses.last == Some(guess);
        });
    }

    /// Counts a failed login of any kind, and delays the response if there have been too many.
    pub(super) async fn fail(&self) {
        let failures = {
            let mut state = self.state.lock();
            (state.last_at, state.failures) = (Instant::now(), state.failures.saturating_add(1));
            state.failures
        };
        if failures > FREE_ATTEMPTS {
            tokio::time::sleep(FAILURE_PAUSE).await;
        }
    }

    fn with<T>(&self, user: &str, look: impl FnOnce(&mut Guesses) -> T) -> T {
        let users = &mut self.state.lock().users;
        let user = if users.len() < USERS_MAX || users.contains_key(user) {
            user
        } else {
            ""
        };
        look(users.entry(user.to_owned()).or_insert_with(Guesses::new))
    }
}

#[cfg(test)]
mod tests {
    use futures_util::future::join_all;

    use super::*;

    async fn attempt(source: &Source, user: &str, guess: u8) -> Option<Duration> {
        let start = Instant::now();
        source.wait_for_turn(user, [guess; 32], false).await.then(|| {
            source.count(user, [guess; 32]);
            start.elapsed()
        })
    }

    #[tokio::test(start_paused = true)]
    async fn typos_do_not_delay_the_right_password_and_equal_guesses_share_a_turn() {
        let source = Throttle::default().of([10, 0, 0, 1].into());
        for typo in 1..=7 {
            attempt(&source, "ann", typo).await;
        }
        let right = || join_all((0..100).map(|_| source.wait_for_turn("ann", [0; 32], true)));
        let start = Instant::now();
        assert_eq!(right().await, [true; 100]);
        assert_eq!(start.elapsed(), GUESS_EVERY, "behind the last typo");
        tokio::time::sleep(GUESS_EVERY).await;
        assert_eq!(right().await, [true; 100]);
        assert_eq!(start.elapsed(), 2 * GUESS_EVERY);
    }

    #[tokio::test(start_paused = true)]
    async fn guesses_wait_in_line_and_repeats_and_other_users_do_not() {
        let throttle = Throttle::default();
        let source = throttle.of([10, 0, 0, 1].into());
        for _ in 0..100 {
            assert_eq!(attempt(&source, "ann", 0).await, Some(Duration::ZERO));
        }
        let waits = join_all((1..100).map(|guess| attempt(&source, "ann", guess))).await;
        assert_eq!(waits.iter().flatten().count(), 4 + 11);
        assert_eq!(waits.iter().flatten().max(), Some(&WAIT_MAX));
        assert_eq!(attempt(&source, "bob", 1).await, Some(Duration::ZERO));
        assert_eq!(
            attempt(&throttle.of([10, 0, 0, 2].into()), "ann", 1).await,
            Some(Duration::ZERO)
        );

        tokio::time::sleep(FORGET_AFTER).await;
        assert!(!Arc::ptr_eq(&source, &throttle.of([10, 0, 0, 1].into())));
    }
}
