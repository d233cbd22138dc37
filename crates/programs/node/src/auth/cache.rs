//! A cache of recently verified passwords, so that a reconnecting client needs no slow hash.
//!
//! An entry is a keyed digest of the presented credentials and the stored user. A changed password,
//! role or grant therefore misses the cache. The key is random and lasts as long as the process.

use std::collections::HashSet;
use std::io;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use hmac::{Hmac, KeyInit, Mac};
use sha2::Sha256;

/// Maximum number of entries in each of the two generations.
const GENERATION: usize = 32_768;
/// Time after which the generations rotate.
const AGE: Duration = Duration::from_secs(1800);

/// A digest, truncated to a length that still resists second preimages.
pub(super) type CredentialDigest = [u8; 16];

/// The digests of recently verified credentials.
pub(super) struct CredentialCache {
    key: Hmac<Sha256>,
    generations: Mutex<Generations>,
}

struct Generations {
    young: HashSet<CredentialDigest>,
    old: HashSet<CredentialDigest>,
    since: Instant,
}

impl Generations {
    fn rotate(&mut self, now: Instant) {
        if self.young.len() >= GENERATION || now.duration_since(self.since) >= AGE {
            self.old = std::mem::take(&mut self.young);
            self.since = now;
        }
    }
}

impl CredentialCache {
    pub(super) fn new() -> io::Result<Self> {
        let mut key = [0; 32];
        getrandom::fill(&mut key).map_err(io::Error::other)?;
        let key = Hmac::new_from_slice(&key).expect("HMAC accepts keys of any length");
        let generations =
            Generations { young: HashSet::new(), old: HashSet::new(), since: Instant::now() };
        Ok(Self { key, generations: Mutex::new(generations) })
    }

    /// Computes the digest of a sequence of parts.
    pub(super) fn digest(&self, parts: &[&[u8]]) -> CredentialDigest {
        let mut mac = self.key.clone();
        for part in parts {
            mac.update(&part.len().to_be_bytes());
            mac.update(part);
        }
        let digest = mac.finalize().into_bytes();
        std::array::from_fn(|index| digest[index])
    }

    pub(super) fn contains(&self, proof: &CredentialDigest, now: Instant) -> bool {
        let mut generations = self.generations.lock().expect("no panic under this lock");
        generations.rotate(now);
        generations.young.contains(proof) || generations.old.contains(proof)
    }

    pub(super) fn add(&self, proof: CredentialDigest, now: Instant) {
        let mut generations = self.generations.lock().expect("no panic under this lock");
        generations.rotate(now);
        generations.young.insert(proof);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn digest_covers_all_parts_and_expires() {
        let cache = CredentialCache::new().unwrap();
        let proof = cache.digest(&[b"ada", b"secret"]);
        let now = Instant::now();
        assert!(!cache.contains(&proof, now));
        cache.add(proof, now);
        assert!(cache.contains(&cache.digest(&[b"ada", b"secret"]), now));
        assert!(!cache.contains(&cache.digest(&[b"adas", b"ecret"]), now));
        assert!(cache.contains(&proof, now + AGE));
        assert!(!cache.contains(&proof, now + 2 * AGE));
    }

    #[test]
    fn cache_is_bounded() {
        let cache = CredentialCache::new().unwrap();
        let now = Instant::now();
        for number in 0..3 * GENERATION {
            cache.add(cache.digest(&[&number.to_be_bytes()]), now);
        }
        let generations = cache.generations.lock().unwrap();
        assert!(generations.young.len() <= GENERATION && generations.old.len() <= GENERATION);
    }
}
