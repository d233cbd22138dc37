//! What proved right lately, so that a client that comes back costs no slow hash.
//!
//! Kept is a keyed digest of what was presented together with all that its user was then: a changed
//! password, role or grant is another entry. The key lives as long as the process.

use std::collections::HashSet;
use std::io;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use hmac::{Hmac, KeyInit, Mac};
use sha2::Sha256;

/// Most entries of a generation; there are two.
const GENERATION: usize = 32_768;
/// How long a generation takes in entries.
const AGE: Duration = Duration::from_secs(1800);

/// A digest, cut to what nobody can find a second of.
pub(super) type CredentialDigest = [u8; 16];

/// The proofs of the last hour at most.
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
        let key = Hmac::new_from_slice(&key).expect("a key of any length is a key");
        let generations =
            Generations { young: HashSet::new(), old: HashSet::new(), since: Instant::now() };
        Ok(Self { key, generations: Mutex::new(generations) })
    }

    /// The proof that these parts make together.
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
    fn a_proof_is_of_all_its_parts_and_is_forgotten() {
        let cache = CredentialCache::new().unwrap();
        let (proof, now) = (cache.digest(&[b"ada", b"secret"]), Instant::now());
        assert!(!cache.contains(&proof, now));
        cache.add(proof, now);
        assert!(cache.contains(&cache.digest(&[b"ada", b"secret"]), now));
        assert!(!cache.contains(&cache.digest(&[b"adas", b"ecret"]), now));
        assert!(cache.contains(&proof, now + AGE));
        assert!(!cache.contains(&proof, now + 2 * AGE));
    }

    #[test]
    fn what_is_kept_is_bounded() {
        let (cache, now) = (CredentialCache::new().unwrap(), Instant::now());
        for number in 0..3 * GENERATION {
            cache.add(cache.digest(&[&number.to_be_bytes()]), now);
        }
        let generations = cache.generations.lock().unwrap();
        assert!(generations.young.len() <= GENERATION && generations.old.len() <= GENERATION);
    }
}
