//! Idempotency keys: a repeated request finds the result of the first one (ADR 140).

use std::collections::HashSet;
use std::sync::{Mutex, MutexGuard, PoisonError};

use sha2::{Digest, Sha256};
use tokio::sync::Notify;

use crate::error::{Error, Result};

/// Maximum length of an idempotency key in bytes.
const KEY_BYTES_MAX: usize = 256;

/// Fails if a key is empty or too long.
pub(super) fn check_key(key: &str) -> Result<()> {
    match (1..=KEY_BYTES_MAX).contains(&key.len()) {
        true => Ok(()),
        false => {
            Err(Error::invalid(format!("idempotency_key must have 1 to {KEY_BYTES_MAX} bytes")))
        }
    }
}

/// Returns 96 bits of the SHA-256 hash of some texts in hexadecimal, the form of a random id.
pub(super) fn derive_id(parts: &[&str]) -> String {
    hash_id(parts.iter().map(|part| part.as_bytes()))
}

/// Like [`derive_id`], for any bytes.
pub(super) fn hash_id<'a>(parts: impl IntoIterator<Item = &'a [u8]>) -> String {
    format!("{:024x}", hash_96_bits(parts))
}

/// Returns the number whose digits [`hash_id`] returns.
pub(super) fn hash_96_bits<'a>(parts: impl IntoIterator<Item = &'a [u8]>) -> u128 {
    let mut hash = Sha256::new();
    for part in parts {
        hash.update((part.len() as u64).to_be_bytes());
        hash.update(part);
    }
    hash.finalize().iter().take(12).fold(0, |sum, byte| sum << 8 | u128::from(*byte))
}

/// Lets one request at a time use a key, so that concurrent repetitions start only one task or run.
#[derive(Debug, Default)]
pub(super) struct KeyLocks {
    held: Mutex<HashSet<String>>,
    released: Notify,
}

/// The use of a key. Dropping it admits the next request.
#[derive(Debug)]
pub(super) struct KeyGuard<'a> {
    locks: &'a KeyLocks,
    key: String,
}

impl KeyLocks {
    fn held(&self) -> MutexGuard<'_, HashSet<String>> {
        self.held.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) async fn lock(&self, key: &str) -> KeyGuard<'_> {
        loop {
            let released = self.released.notified();
            if self.held().insert(key.to_owned()) {
                return KeyGuard { locks: self, key: key.to_owned() };
            }
            released.await;
        }
    }
}

impl Drop for KeyGuard<'_> {
    fn drop(&mut self) {
        self.locks.held().remove(&self.key);
        self.locks.released.notify_waiters();
    }
}

#[cfg(test)]
mod tests {
    use super::derive_id;

    #[test]
    fn derived_id_depends_on_the_boundaries_of_its_parts() {
        assert_ne!(derive_id(&["ab", "c"]), derive_id(&["a", "bc"]));
        assert_eq!(derive_id(&[]), "e3b0c44298fc1c149afbf4c8");
    }
}
