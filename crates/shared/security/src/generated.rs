//! The form of the secrets and tokens that the server generates (ADR 21).
//!
//! ```text
//! rmq_ [160 random bits] [32 bits of their SHA-256 digest]     in hexadecimal
//! ```
//!
//! Such a secret cannot be guessed, so it needs neither a slow hash nor a throttle. The checksum
//! keeps a password that a person has chosen from being treated like one.

use sha2::{Digest, Sha256};

/// The prefix, by which secret scanners can recognize a secret.
const PREFIX: &str = "rmq_";
const RANDOM_BYTES: usize = 20;
const CHECKSUM_BYTES: usize = 4;

/// Formats the output of a cryptographic generator as a secret.
pub fn generated_secret(random: &[u8; RANDOM_BYTES]) -> String {
    let checksum = hex::encode(&Sha256::digest(random)[..CHECKSUM_BYTES]);
    format!("{PREFIX}{}{checksum}", hex::encode(random))
}

/// Returns `true` if the text is a result of [`generated_secret`].
pub fn is_generated_secret(text: &[u8]) -> bool {
    let mut random = [0; RANDOM_BYTES];
    let digits = text.strip_prefix(PREFIX.as_bytes()).and_then(|rest| rest.get(..2 * RANDOM_BYTES));
    digits.is_some_and(|digits| hex::decode_to_slice(digits, &mut random).is_ok())
        && generated_secret(&random).as_bytes() == text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secret_needs_its_checksum() {
        let secret = generated_secret(&[0; RANDOM_BYTES]);
        assert!(is_generated_secret(secret.as_bytes()));
        for other in ["rmq_", &format!("rmq_{:048}", 0), &format!("{secret}0")] {
            assert!(!is_generated_secret(other.as_bytes()), "{other}");
        }
    }
}
