//! Limits the rate at which credentials can be guessed (ADR 108).
//!
//! The throttle decides before a credential is examined, so its decision is the same for a right
//! and a wrong one. Repeating a wrong secret is not guessing, so it counts only once.
//!
//! A user is *exempt* at an address for 30 days after a successful login from there. The failures
//! of other users and at other addresses then do not count against it.

use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};
use std::net::IpAddr;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use broker_api::{ClientLabel, Credentials, LoggedClient, log_client};
use model::log_throttle::LogThrottle;

/// Maximum number of failure counters, of secrets, and of pairs of a user and an address. At the
/// limit, the half that expires first is removed.
const KEYS_MAX: usize = 50_000;

/// The time after its last login for which a user is exempt at an address.
const EXEMPTION_TIME: Duration = Duration::from_secs(30 * 86_400);

/// The time after its last use for which a wrong secret is remembered.
const WRONG_SECRET_TIME: Duration = Duration::from_secs(86_400);

/// Maximum number of new secrets of one user that are verified at the same time.
const PARALLEL_GUESSES: usize = 16;

/// A rate of failures: a burst, and then one per interval.
#[derive(Clone, Copy, Debug)]
struct Rate {
    burst: u32,
    /// The failures beyond the burst that still count. Attempts that run in parallel cause them.
    overshoot: u32,
    interval: Duration,
}

// The rates increase in this order, so that one source alone does not use up the next limit.
const SAME_SECRET: Rate = Rate { burst: 10, overshoot: 20, interval: Duration::from_secs(4) };
const USER_AT_ADDRESS: Rate = Rate { burst: 10, overshoot: 20, interval: Duration::from_secs(2) };
const USER: Rate = Rate { burst: 30, overshoot: 20, interval: Duration::from_secs(1) };
const ADDRESS: Rate = Rate { burst: 100, overshoot: 256, interval: Duration::from_millis(100) };

/// The name under which a client tries to log in.
#[derive(Clone, Copy, Debug, Hash)]
enum Name<'a> {
    User(&'a [u8]),
    /// A token names its user only after it has been verified, so all tokens share this name.
    Token,
}

/// One failure counter.
#[derive(Clone, Copy, Debug)]
struct Counter {
    key: u64,
    rate: Rate,
}

impl Counter {
    /// Returns the counter of cache misses for the same source.
    fn of_cache_misses(self) -> Self {
        Self { key: !self.key, ..self }
    }
}

/// The facts on which the result for a secret depends.
#[derive(Clone, Copy, Debug)]
pub enum Verifier<'a> {
    /// A wrong secret stays wrong until the stored credentials change.
    Local {
        /// The stored credentials.
        stored: &'a [u8],
    },
    /// Another server decides, so a wrong secret is verified again at a limited rate.
    Remote {
        /// The client id, on which the decision can depend.
        client: &'a [u8],
    },
}

/// The keyed digests of a password or token.
#[derive(Clone, Copy, Debug)]
struct SecretKeys {
    /// The digest with the user name, which is the same for all clients.
    digest: u64,
    /// The failures of this secret from this client.
    from_client: Counter,
    /// The failures from this address including repetitions, for [`Verifier::Remote`].
    repeats: Option<Counter>,
}

/// The counters that apply to one attempt.
#[derive(Clone, Copy, Debug)]
pub struct ThrottleKeys {
    network: Option<IpAddr>,
    exemption: u64,
    secret: Option<SecretKeys>,
    user_at_address: Counter,
    user: Option<Counter>,
    address: Counter,
}

impl ThrottleKeys {
    /// Returns the counters that limit the guesses of this source.
    fn counters(&self, is_exempt: bool) -> impl Iterator<Item = Counter> + use<> {
        let shared = if is_exempt { [None, None] } else { [self.user, Some(self.address)] };
        shared.into_iter().flatten().chain([self.user_at_address])
    }
}

/// The decision about an attempt whose credentials have not been examined yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ThrottleDecision {
    /// The credentials may be verified.
    Verify,
    /// The user is exempt at this address, but has failed there too often. The credentials may be
    /// verified only at a limited rate.
    Pace,
    /// The credentials must not be examined.
    Refuse,
}

/// A bounded set of keys with their expiry times.
#[derive(Debug, Default)]
struct ExpiringKeys(HashMap<u64, Instant>);

impl ExpiringKeys {
    fn remaining(&self, key: u64, now: Instant) -> Duration {
        self.0.get(&key).map_or(Duration::ZERO, |until| until.saturating_duration_since(now))
    }

    fn contains(&self, key: u64, now: Instant) -> bool {
        !self.remaining(key, now).is_zero()
    }

    fn set(&mut self, key: u64, until: Instant) {
        if self.0.len() >= KEYS_MAX && !self.0.contains_key(&key) {
            let mut all: Vec<_> = self.0.drain().collect();
            all.select_nth_unstable_by_key(KEYS_MAX / 2, |(_, until)| *until);
            self.0.extend(all.drain(KEYS_MAX / 2..));
        }
        self.0.insert(key, until);
    }
}

#[derive(Debug, Default)]
struct ThrottleState {
    /// Each failure extends the expiry of its counters by one interval.
    counters: ExpiringKeys,
    exemptions: ExpiringKeys,
    /// Both digests of the secrets that have succeeded.
    known_secrets: ExpiringKeys,
    wrong_secrets: ExpiringKeys,
    /// The user of each [`GuessPermit`].
    guesses: Vec<u64>,
}

impl ThrottleState {
    fn is_exempt(&self, keys: &ThrottleKeys, now: Instant) -> bool {
        self.exemptions.contains(keys.exemption, now)
    }

    /// Returns `true` if a remote verifier has been asked about wrong secrets too often.
    fn is_repeated_too_often(&self, secret: SecretKeys, now: Instant) -> bool {
        // A secret that is right for other clients must not be refused for the whole address.
        let is_always_wrong = self.wrong_secrets.contains(secret.digest, now)
            && !self.known_secrets.contains(secret.digest, now);
        let is_address_exceeded =
            is_always_wrong && secret.repeats.is_some_and(|repeats| self.is_exceeded(repeats, now));
        is_address_exceeded || self.is_exceeded(secret.from_client, now)
    }

    fn is_exceeded(&self, Counter { key, rate }: Counter, now: Instant) -> bool {
        self.counters.remaining(key, now) > rate.interval * rate.burst
    }

    fn count(&mut self, Counter { key, rate }: Counter, now: Instant) {
        let remaining = self.counters.remaining(key, now) + rate.interval;
        self.counters.set(key, now + remaining.min(rate.interval * (rate.burst + rate.overshoot)));
    }
}

/// Counts failed logins, and remembers the addresses from which users have logged in.
#[derive(Debug, Default)]
pub struct LoginThrottle {
    /// The hash has a random key, so that a client cannot construct collisions.
    hasher: RandomState,
    state: Mutex<ThrottleState>,
    guess_ended: Condvar,
    refused: Arc<model::counter::Counter>,
}

/// One of the [`PARALLEL_GUESSES`] of a user.
pub(super) struct GuessPermit<'a> {
    throttle: &'a LoginThrottle,
    user: u64,
}

impl Drop for GuessPermit<'_> {
    fn drop(&mut self) {
        let guesses = &mut self.throttle.lock().guesses;
        if let Some(index) = guesses.iter().position(|user| *user == self.user) {
            guesses.swap_remove(index);
        }
        self.throttle.guess_ended.notify_all();
    }
}

impl LoginThrottle {
    /// Creates a throttle that adds its refusals to a counter.
    pub(super) fn new(refused: Arc<model::counter::Counter>) -> Self {
        Self { refused, ..Self::default() }
    }

    /// Returns the keys of the failure counters for a password or token. Returns `None` for other
    /// credentials, which cannot be guessed or are a step of SASL.
    pub fn keys(
        &self,
        address: Option<IpAddr>,
        credentials: &Credentials,
        verifier: Verifier<'_>,
    ) -> Option<ThrottleKeys> {
        let (name, secret) = match credentials {
            Credentials::Password { user, password } => (Name::User(user), &password.0),
            Credentials::Token(token) => (Name::Token, &token.0),
            Credentials::None
            | Credentials::Nkey { .. }
            | Credentials::UserJwt(_)
            | Credentials::Sasl { .. }
            | Credentials::Verified(_) => return None,
        };

        // A successful login exempts its user name from refusals. A client can send any name with a
        // JWT, so such a login counts as that of a token without a name.
        let keys = self.keys_of(address, if is_jwt(secret) { Name::Token } else { name });

        // The same secret can get another result after the stored credentials have changed, or if a
        // remote backend sees another client id. It then gets other keys, like a new guess.
        let (stored, client) = match verifier {
            Verifier::Local { stored } => (Some(stored), None),
            Verifier::Remote { client } => (None, Some(client)),
        };
        let from_client_key = self.hasher.hash_one(("client", keys.exemption, secret, client));
        let repeats_key = self.hasher.hash_one(("repeats", keys.network));
        let is_remote = client.is_some();
        let secret_keys = SecretKeys {
            // This recognizes the same guess from any client.
            digest: self.hasher.hash_one(("secret", name, secret, stored)),
            from_client: Counter { key: from_client_key, rate: SAME_SECRET },
            // With a remote backend, repetitions of a wrong secret also count against the address.
            repeats: is_remote.then_some(Counter { key: repeats_key, rate: ADDRESS }),
        };
        Some(ThrottleKeys { secret: Some(secret_keys), ..keys })
    }

    /// Waits until a guess may be verified, or until the deadline. Guesses are counted only when they
    /// have failed, so their number would otherwise grow with the number of threads. A secret that
    /// was verified before is no guess and needs no permit.
    pub(super) fn begin_guess(
        &self,
        keys: &ThrottleKeys,
        deadline: Instant,
    ) -> Option<GuessPermit<'_>> {
        let digest = keys.secret?.digest;
        let now = Instant::now();
        let user = keys.user.unwrap_or(keys.user_at_address).key;

        let is_guess = |state: &ThrottleState| {
            !state.known_secrets.contains(digest, now) && !state.wrong_secrets.contains(digest, now)
        };
        let must_wait = |state: &mut ThrottleState| {
            is_guess(state)
                && state.guesses.iter().filter(|other| **other == user).count() >= PARALLEL_GUESSES
        };
        let waited = self.guess_ended.wait_timeout_while(self.lock(), deadline - now, must_wait);
        let (mut state, _) = waited.unwrap_or_else(PoisonError::into_inner);

        if !is_guess(&state) {
            return None;
        }
        state.guesses.push(user);
        Some(GuessPermit { throttle: self, user })
    }

    /// Returns the keys of a SCRAM proof, which shares the counters of the user's password.
    pub(super) fn scram_keys(&self, address: Option<IpAddr>, user: &str) -> ThrottleKeys {
        self.keys_of(address, Name::User(user.as_bytes()))
    }

    /// Returns the keys of a single sign-on, which all users at an address share.
    #[cfg(feature = "standard")]
    pub(super) fn single_sign_on_keys(&self, address: IpAddr) -> ThrottleKeys {
        let keys = self.keys_of(Some(address), Name::Token);
        let key = self.hasher.hash_one(("single sign-on", keys.network));
        ThrottleKeys { exemption: key, user_at_address: Counter { key, rate: ADDRESS }, ..keys }
    }

    fn keys_of(&self, address: Option<IpAddr>, name: Name<'_>) -> ThrottleKeys {
        let network = address.map(network);
        let hasher = &self.hasher;
        let user = match name {
            // External backends can accept several spellings of one name.
            Name::User(user) => {
                Some(hasher.hash_one(Name::User(&user.trim_ascii().to_ascii_lowercase())))
            }
            Name::Token => None,
        };

        let pair = hasher.hash_one(("pair", network, user));
        ThrottleKeys {
            network,
            exemption: hasher.hash_one((network, name)),
            secret: None,
            user_at_address: Counter { key: pair, rate: USER_AT_ADDRESS },
            user: user.map(|key| Counter { key, rate: USER }),
            address: Counter { key: hasher.hash_one(("address", network)), rate: ADDRESS },
        }
    }

    /// Decides about an attempt. A refusal is counted and logged.
    /// Over a failure limit, an exempt client is only slowed down, and any other is refused. A
    /// secret that is repeated too often is always refused.
    pub fn decide(&self, keys: &ThrottleKeys, now: Instant) -> ThrottleDecision {
        self.decide_for(keys, now, || ClientLabel::default().at(keys.network))
    }

    /// Like [`Self::decide`], with the client that the log line of a refusal names.
    pub fn decide_for(
        &self,
        keys: &ThrottleKeys,
        now: Instant,
        client: impl FnOnce() -> LoggedClient,
    ) -> ThrottleDecision {
        static LOG: LogThrottle = LogThrottle::new(1);

        let state = self.lock();
        let is_exempt = state.is_exempt(keys, now);
        let is_repeated_too_often =
            keys.secret.is_some_and(|secret| state.is_repeated_too_often(secret, now));
        if !is_repeated_too_often {
            let is_exceeded =
                keys.counters(is_exempt).any(|counter| state.is_exceeded(counter, now));
            if !is_exceeded {
                return ThrottleDecision::Verify;
            }
            if is_exempt {
                return ThrottleDecision::Pace;
            }
        }
        drop(state);

        self.refused.add(1);
        if let Some(suppressed) = LOG.admit(driver::read_clocks().unix_ms) {
            log_client!(
                WARN,
                client(),
                suppressed,
                "login throttled: the address or the user has failed too often; the audit log \
                 lists the failures"
            );
        }
        ThrottleDecision::Refuse
    }

    /// Makes the user exempt at the address. Earlier failures still count.
    pub fn on_success(&self, keys: &ThrottleKeys, now: Instant) {
        let mut state = self.lock();
        state.exemptions.set(keys.exemption, now + EXEMPTION_TIME);
        if let Some(secret) = keys.secret {
            state.known_secrets.set(secret.from_client.key, now + EXEMPTION_TIME);
            state.known_secrets.set(secret.digest, now + EXEMPTION_TIME);
        }
    }

    /// Returns `true` if the secret of an attempt has succeeded before, at the same address.
    pub(super) fn is_known(&self, keys: &ThrottleKeys, now: Instant) -> bool {
        keys.secret.is_some_and(|it| self.lock().known_secrets.contains(it.from_client.key, now))
    }

    /// Returns `true` if the secret of an attempt has failed before, at any address.
    pub(super) fn is_wrong(&self, keys: &ThrottleKeys, now: Instant) -> bool {
        keys.secret.is_some_and(|secret| self.lock().wrong_secrets.contains(secret.digest, now))
    }

    /// Counts a failure as a guess, unless its secret has failed before.
    pub fn on_failure(&self, keys: &ThrottleKeys, now: Instant) {
        let mut state = self.lock();
        if let Some(SecretKeys { digest, from_client, repeats }) = keys.secret {
            let is_repeat = state.wrong_secrets.contains(digest, now);
            state.wrong_secrets.set(digest, now + WRONG_SECRET_TIME);
            if let Some(repeats) = repeats {
                state.count(from_client, now);
                state.count(repeats, now);
            }
            if is_repeat {
                return;
            }
        }

        for counter in keys.counters(state.is_exempt(keys, now)) {
            state.count(counter, now);
        }
    }

    /// Returns the result of a `lookup` in the cache of passwords, or `false` if the source has
    /// missed too often. A miss tells the client that its guess is wrong before the failure is
    /// counted, so misses have the same limits as failures.
    pub(super) fn limit_cache_lookup(
        &self,
        keys: &ThrottleKeys,
        now: Instant,
        lookup: impl FnOnce() -> bool,
    ) -> bool {
        let mut state = self.lock();
        let is_exempt = state.is_exempt(keys, now);
        let misses = || keys.counters(is_exempt).map(Counter::of_cache_misses);
        if misses().any(|counter| state.is_exceeded(counter, now)) {
            return false;
        }

        let is_hit = lookup();
        if !is_hit {
            misses().for_each(|counter| state.count(counter, now));
        }
        is_hit
    }

    fn lock(&self) -> MutexGuard<'_, ThrottleState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Returns `true` if a password has the form of a signed JSON Web Token (RFC 7515 §7.1).
pub(super) fn is_jwt(password: &[u8]) -> bool {
    // The shortest signature, that of HS256, has 43 characters.
    let mut parts = password.split(|byte| *byte == b'.');
    parts.nth(2).is_some_and(|signature| signature.len() >= 43) && parts.next().is_none()
}

/// Returns the part of an address that a client cannot choose freely: the /64 network for IPv6.
fn network(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(address) => IpAddr::V6((u128::from(address) >> 64 << 64).into()),
        four @ IpAddr::V4(_) => four,
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU64, Ordering};

    use broker_api::Secret;

    use super::ThrottleDecision::{Pace, Refuse, Verify};
    use super::*;

    fn keys(
        throttle: &LoginThrottle,
        host: u32,
        user: &str,
        secret: impl ToString,
    ) -> ThrottleKeys {
        let user = user.to_owned().into();
        let password = Secret(secret.to_string().into());
        let credentials = Credentials::Password { user, password };
        throttle
            .keys(Some(IpAddr::V4(host.into())), &credentials, Verifier::Remote { client: b"" })
            .unwrap()
    }

    /// Makes 200 wrong attempts with new numbers, and returns how many are verified at once.
    fn guess(throttle: &LoginThrottle, now: Instant, nth: impl Fn(u32) -> ThrottleKeys) -> usize {
        static NEXT: AtomicU64 = AtomicU64::new(1_000_000);
        let first = NEXT.fetch_add(200, Ordering::Relaxed) as u32;
        let verified =
            (first..first + 200).map(nth).filter(|keys| throttle.decide(keys, now) == Verify);
        verified.inspect(|keys| throttle.on_failure(keys, now)).count()
    }

    #[test]
    fn each_limit_allows_a_burst_and_then_its_rate() {
        let throttle = &LoginThrottle::default();
        let start = Instant::now();
        let verified = |now| {
            [
                guess(throttle, now, |_| keys(throttle, 1, "ada", "old")),
                guess(throttle, now, |n| keys(throttle, 2, "bob", n)),
                guess(throttle, now, |n| keys(throttle, 9 + n, ["cy", "CY "][n as usize % 2], n)),
                guess(throttle, now, |n| keys(throttle, 3, &n.to_string(), n)),
            ]
        };
        assert_eq!(verified(start), [11, 11, 31, 101]);
        assert_eq!(verified(start + Duration::from_secs(4)), [1, 2, 4, 40]);
    }

    #[test]
    fn repeated_secret_is_one_guess() {
        let throttle = &LoginThrottle::default();
        let now = Instant::now();
        assert_eq!(guess(throttle, now, |n| keys(throttle, n, "fleet", "old")), 200);
        assert_eq!(guess(throttle, now, |n| keys(throttle, n, "fleet", n)), 30);
        let behind_nat = |n: u32| keys(throttle, 1, &(n % 50).to_string(), "old");
        assert_eq!(guess(throttle, now, behind_nat), 101, "the backend's load is limited");
        assert_eq!(throttle.decide(&keys(throttle, 1, "ada", "right"), now), Verify);
    }

    #[test]
    fn new_secrets_of_one_user_wait_for_each_other() {
        let throttle = &LoginThrottle::default();
        let now = Instant::now();
        let deadline = now + Duration::from_millis(50);
        let begin =
            |secret: usize| throttle.begin_guess(&keys(throttle, 1, "ada", secret), deadline);
        throttle.on_success(&keys(throttle, 2, "ada", 99), now);
        let permits: Vec<_> = (0..PARALLEL_GUESSES).map(begin).collect();
        assert!(begin(99).is_none());
        assert!(begin(100).is_some() && Instant::now() >= deadline);
        drop(permits);
        assert!(throttle.lock().guesses.is_empty());
    }

    #[test]
    fn user_is_exempt_only_where_it_has_logged_in() {
        let throttle = &LoginThrottle::default();
        let now = Instant::now();
        let right = |host| keys(throttle, host, "ada", "right");
        throttle.on_success(&right(1), now);
        throttle.on_success(&keys(throttle, 2, "ADA", "of another user"), now);
        throttle.on_success(&keys(throttle, 2, "ada", format!("a.b.{}", "c".repeat(43))), now);
        guess(throttle, now, |n| keys(throttle, 9 + n, "ada", n));
        guess(throttle, now, |n| keys(throttle, 1, &n.to_string(), n));
        assert_eq!([1, 2].map(|host| throttle.decide(&right(host), now)), [Verify, Refuse]);
        guess(throttle, now, |n| keys(throttle, 1, "ada", n));
        assert_eq!(throttle.decide(&right(1), now), Pace);
    }

    #[test]
    fn cache_is_not_consulted_after_many_misses() {
        let throttle = &LoginThrottle::default();
        let now = Instant::now();
        let look_up =
            |is_hit| throttle.limit_cache_lookup(&keys(throttle, 1, "ada", is_hit), now, || is_hit);
        assert!((0..100).all(|_| look_up(true)));
        assert!((0..11).all(|_| !look_up(false)));
        assert!(!look_up(true));
    }

    #[test]
    fn full_table_keeps_throttled_sources_and_counts_new_ones() {
        let throttle = &LoginThrottle::default();
        let now = Instant::now();
        guess(throttle, now, |n| keys(throttle, 1, "ada", n));
        for n in 9..KEYS_MAX as u32 / 2 {
            throttle.on_failure(&keys(throttle, n, &n.to_string(), n), now);
        }
        assert!(throttle.lock().counters.0.len() <= KEYS_MAX);
        assert_eq!(guess(throttle, now, |n| keys(throttle, 1, "ada", n)), 0);
        assert_eq!(guess(throttle, now, |n| keys(throttle, 2, "bob", n)), 11);
    }

    #[test]
    fn ipv6_addresses_share_their_64_bit_network() {
        let network = |text: &str| network(text.parse().unwrap());
        assert_eq!(network("2001:db8::1"), network("2001:db8::ffff:2"));
        assert_ne!(network("2001:db8::1"), network("2001:db8:0:1::1"));
        assert_ne!(network("10.0.0.1"), network("10.0.0.2"));
        assert_eq!(network("::ffff:10.0.0.1"), network("10.0.0.1"));
    }
}
