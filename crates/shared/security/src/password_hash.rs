//! Password hashes in the formats of this server, `mosquitto_passwd`, RabbitMQ and EMQX.
//!
//! ```text
//! $argon2id$v=19$m=..,t=..,p=..$SALT$HASH
//! $salted-DIGEST$SALT$HASH         the digest of salt and password
//! $suffixed-DIGEST$SALT$HASH       the digest of password and salt; $6$ is that with sha512
//! $pbkdf2-DIGEST$ROUNDS$SALT$HASH  PBKDF2 with HMAC; $7$ is that with sha512
//! $2b$COST$SALTHASH                bcrypt; also $2a$ and $2y$
//! ```
//!
//! `DIGEST` is `md5`, `sha1`, `sha256` or `sha512`. Salts and hashes are in base64.

use argon2::{Algorithm, Argon2, Params, Version};
use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, STANDARD_NO_PAD};
use md5::Md5;
use pbkdf2::pbkdf2_hmac;
use sha1_hmac::Sha1;
use sha2::{Digest, Sha256, Sha512};
use subtle::ConstantTimeEq;

/// Maximum number of PBKDF2 rounds, and maximum bcrypt cost. More would let logins exhaust the CPU.
const ROUNDS_MAX: u32 = 2_000_000;
const BCRYPT_COST_MAX: u32 = 13;
/// The same limits for the administrator of a tenant. The first one also applies to SCRAM keys.
pub(crate) const TENANT_ROUNDS_MAX: u32 = 50_000;
const TENANT_BCRYPT_COST_MAX: u32 = 10;
/// The number of characters of a bcrypt salt.
const BCRYPT_SALT_LENGTH: usize = 22;
/// Maximum argon2 memory for one verification, in KiB.
const MEMORY_MAX: u32 = 262_144;
/// Maximum numbers of argon2 passes and lanes.
const PASSES_MAX: u32 = 100;
const LANES_MAX: u32 = 16;
/// The accepted lengths of a hash whose algorithm can produce any length, in bytes.
const DERIVED_BYTES: std::ops::RangeInclusive<usize> = 16..=64;

/// A parsed password hash.
#[derive(Clone)]
pub struct PasswordHash {
    algorithm: HashAlgorithm,
    pub(crate) salt: Vec<u8>,
    hash: Vec<u8>,
}

#[derive(Clone)]
enum HashAlgorithm {
    SaltFirst(HashFunction),
    SaltLast(HashFunction),
    Pbkdf2(HashFunction, u32),
    Argon2(Params),
    /// The library verifies a password against the whole text.
    Bcrypt(String),
}

#[derive(Clone, Copy)]
struct HashFunction {
    digest: fn(&[u8]) -> Vec<u8>,
    pbkdf2: fn(&[u8], &[u8], u32, &mut [u8]),
}

impl HashFunction {
    fn named(name: &str) -> Option<Self> {
        fn digest<D: Digest>(data: &[u8]) -> Vec<u8> {
            D::digest(data).to_vec()
        }
        match name {
            "md5" => Some(Self { digest: digest::<Md5>, pbkdf2: pbkdf2_hmac::<Md5> }),
            "sha1" => Some(Self { digest: digest::<Sha1>, pbkdf2: pbkdf2_hmac::<Sha1> }),
            "sha256" => Some(Self { digest: digest::<Sha256>, pbkdf2: pbkdf2_hmac::<Sha256> }),
            "sha512" => Some(Self { digest: digest::<Sha512>, pbkdf2: pbkdf2_hmac::<Sha512> }),
            _ => None,
        }
    }
}

impl std::fmt::Debug for PasswordHash {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Crypt")
    }
}

impl PasswordHash {
    /// Parses a hash. Returns `None` if the format is unknown or its cost exceeds the limits.
    pub fn parse(text: &str) -> Option<Self> {
        let mut parts = text.strip_prefix('$')?.split('$');
        let (scheme, digest) = match parts.next()? {
            "2a" | "2b" | "2y" => return Self::parse_bcrypt(text),
            // These two are the formats of Mosquitto's password files.
            "6" => ("suffixed", "sha512"),
            "7" => ("pbkdf2", "sha512"),
            name => name.split_once('-').unwrap_or((name, "")),
        };

        let algorithm = match scheme {
            "salted" => HashAlgorithm::SaltFirst(HashFunction::named(digest)?),
            "suffixed" => HashAlgorithm::SaltLast(HashFunction::named(digest)?),
            "pbkdf2" => {
                let rounds: u32 = parts.next()?.parse().ok()?;
                if !(1..=ROUNDS_MAX).contains(&rounds) {
                    return None;
                }
                HashAlgorithm::Pbkdf2(HashFunction::named(digest)?, rounds)
            }
            _ if text.starts_with("$argon2id$v=19$") => {
                let _version = parts.next()?;
                HashAlgorithm::Argon2(parse_argon2_params(parts.next()?)?)
            }
            _ => return None,
        };

        let base64 = if scheme == "argon2id" { &STANDARD_NO_PAD } else { &STANDARD };
        let salt = base64.decode(parts.next()?).ok()?;
        let hash = base64.decode(parts.next()?).ok()?;

        let has_valid_length = match &algorithm {
            HashAlgorithm::SaltFirst(function) | HashAlgorithm::SaltLast(function) => {
                hash.len() == (function.digest)(b"").len()
            }
            HashAlgorithm::Pbkdf2(..) | HashAlgorithm::Argon2(_) | HashAlgorithm::Bcrypt(_) => {
                DERIVED_BYTES.contains(&hash.len())
            }
        };
        if !has_valid_length || parts.next().is_some() {
            return None;
        }
        Some(Self { algorithm, salt, hash })
    }

    /// Returns `true` if a verification takes much longer than that of the server's own hashes.
    pub(crate) fn is_costly(&self) -> bool {
        match &self.algorithm {
            HashAlgorithm::Pbkdf2(function, rounds) => {
                // All rounds are repeated for each block of the result.
                let blocks = self.hash.len().div_ceil((function.digest)(b"").len());
                *rounds as usize * blocks > TENANT_ROUNDS_MAX as usize
            }
            HashAlgorithm::Bcrypt(text) => text
                .parse::<bcrypt::HashParts>()
                .is_ok_and(|parts| parts.get_cost() > TENANT_BCRYPT_COST_MAX),
            HashAlgorithm::SaltFirst(_) | HashAlgorithm::SaltLast(_) | HashAlgorithm::Argon2(_) => {
                false
            }
        }
    }

    fn parse_bcrypt(text: &str) -> Option<Self> {
        if !text.is_ascii() {
            return None;
        }

        let cost = text.parse::<bcrypt::HashParts>().ok()?.get_cost();
        let salt = text.rsplit('$').next()?.get(..BCRYPT_SALT_LENGTH)?.into();
        let algorithm = HashAlgorithm::Bcrypt(text.to_owned());
        (cost <= BCRYPT_COST_MAX).then_some(Self { algorithm, salt, hash: Vec::new() })
    }

    /// Returns `true` if `password` matches. This deliberately takes several milliseconds.
    pub fn is_password(&self, password: &[u8]) -> bool {
        let salt = &self.salt[..];
        let mut computed = vec![0; self.hash.len()];
        match &self.algorithm {
            HashAlgorithm::SaltFirst(hash) => computed = (hash.digest)(&[salt, password].concat()),
            HashAlgorithm::SaltLast(hash) => computed = (hash.digest)(&[password, salt].concat()),
            HashAlgorithm::Pbkdf2(hash, rounds) => {
                (hash.pbkdf2)(password, salt, *rounds, &mut computed)
            }
            HashAlgorithm::Bcrypt(text) => return bcrypt::verify(password, text).unwrap_or(false),
            HashAlgorithm::Argon2(costs) => {
                let argon2 = Argon2::new(Algorithm::Argon2id, Version::V0x13, costs.clone());
                if argon2.hash_password_into(password, salt, &mut computed).is_err() {
                    return false;
                }
            }
        }

        computed.ct_eq(&self.hash).into()
    }
}

/// Parses argon2 parameters such as `m=47104,t=1,p=1`.
fn parse_argon2_params(text: &str) -> Option<Params> {
    let mut fields = text.split(',');
    let memory: u32 = fields.next()?.strip_prefix("m=")?.parse().ok()?;
    let passes: u32 = fields.next()?.strip_prefix("t=")?.parse().ok()?;
    let lanes: u32 = fields.next()?.strip_prefix("p=")?.parse().ok()?;

    let is_too_costly = memory > MEMORY_MAX || passes > PASSES_MAX || lanes > LANES_MAX;
    if is_too_costly || fields.next().is_some() {
        return None;
    }
    Params::new(memory, passes, lanes, None).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn password_hash_verifies_mosquitto_passwd_formats() {
        for text in [SHA512, PBKDF2, ARGON2] {
            let hash = PasswordHash::parse(text).expect(text);
            assert!(hash.is_password(b"secret"), "{text}");
            assert!(!hash.is_password(b"Secret"));
        }
    }

    const SHA512: &str = "$6$c2FsdHNhbHRzYWx0$3aiBbchfIZo+1WYrkPzJjQxZ79F/NmwLQ+wF073kTd+6ANhaic8G/jWF/X4sqSFUKpLNdm1FZjBck6HQ8knM3A==";
    const PBKDF2: &str = "$7$101$c2FsdHNhbHRzYWx0$Hd71hnNoKcARd6Fkl1rUE+opfs3V78ZJB2AgXXC1kaKQiWfi5S5qX7D1mY5b+bIzvyidWMnS8VA+YAsAygq9EA==";
    const ARGON2: &str = "$argon2id$v=19$m=1024,t=1,p=1$c2FsdHNhbHRzYWx0$SslCIrDPlWWYpEejbDpXkdjTMOIqlad2PspTznTF1rlQBvkn2XgRkmkVOIaifwRzZwIsIO3kuFtPbn3HJnvGeA";

    #[test]
    fn password_hash_rejects_unknown_formats() {
        for text in [
            "",
            "secret",
            "$5$c2FsdHNhbHQ=$AAAA",
            "$7$0$c2FsdHNhbHRzYWx0$AAAA",
            "$7$99999999$c2FsdHNhbHRzYWx0$AAAA",
            "$argon2id$v=19$m=99999999,t=1,p=1$c2FsdHNhbHQ$AAAA",
        ] {
            assert!(PasswordHash::parse(text).is_none(), "{text}");
        }
    }
}
