//! Stored credentials. They contain hashes and public keys. Only an access key contains its secret,
//! because a signature cannot be verified without it.

use std::fmt;
use std::sync::Arc;

use argon2::password_hash::PasswordHasher;
use argon2::password_hash::phc::PasswordHash;
use argon2::{Algorithm, Argon2, Params, Version};
use hmac::{Hmac, KeyInit, Mac};
use nkeys::{KeyPair, KeyPairType};
use serde::{Deserialize, Serialize};
use sha1_hmac::Sha1;
use sha2::{Digest, Sha256, Sha512};
use subtle::ConstantTimeEq;
use thiserror::Error;

/// The length of a salt in bytes.
pub const SALT_BYTES: usize = 16;
/// The default SCRAM iteration count, which is also Kafka's default.
pub const SCRAM_ITERATIONS: u32 = 4096;
/// The accepted iteration counts. Fewer make guessing cheap; more let logins exhaust the CPU.
const ITERATIONS: std::ops::RangeInclusive<u32> = 4096..=1_000_000;
/// Minimum number of characters of a new password.
const PASSWORD_MIN: usize = 8;
/// Maximum length of a password in bytes.
const PASSWORD_MAX: usize = 1024;
/// The argon2id parameters: memory in KiB, passes and parallelism. This is the OWASP recommendation
/// with the least memory (7 MiB, 5 passes), so that edge devices can afford it.
const ARGON2: (u32, u32, u32) = (7168, 5, 1);

/// The prefixes of the server's own hashes, for chosen passwords and for generated secrets.
const CHOSEN: &str = "$argon2id$";
const GENERATED: &str = "$generated$";

/// A SCRAM mechanism.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize, wire::Wire)]
pub enum Mechanism {
    /// SCRAM-SHA-256 (RFC 7677).
    #[serde(rename = "SCRAM-SHA-256")]
    Sha256,
    /// SCRAM-SHA-512.
    #[serde(rename = "SCRAM-SHA-512")]
    Sha512,
}

impl Mechanism {
    /// Returns the registered SASL name.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Sha256 => "SCRAM-SHA-256",
            Self::Sha512 => "SCRAM-SHA-512",
        }
    }

    /// Returns the mechanism with this SASL name.
    pub fn of(name: &str) -> Option<Self> {
        [Self::Sha256, Self::Sha512].into_iter().find(|mechanism| mechanism.as_str() == name)
    }

    pub(crate) fn hash(self, data: &[u8]) -> Vec<u8> {
        match self {
            Self::Sha256 => Sha256::digest(data).to_vec(),
            Self::Sha512 => Sha512::digest(data).to_vec(),
        }
    }

    pub(crate) fn hmac(self, key: &[u8], data: &[u8]) -> Vec<u8> {
        const ANY_LENGTH: &str = "HMAC accepts keys of any length";
        match self {
            Self::Sha256 => {
                let mut mac = Hmac::<Sha256>::new_from_slice(key).expect(ANY_LENGTH);
                mac.update(data);
                mac.finalize().into_bytes().to_vec()
            }
            Self::Sha512 => {
                let mut mac = Hmac::<Sha512>::new_from_slice(key).expect(ANY_LENGTH);
                mac.update(data);
                mac.finalize().into_bytes().to_vec()
            }
        }
    }

    fn derive(self, password: &[u8], salt: &[u8], iterations: u32) -> Vec<u8> {
        let mut key = vec![0; self.hash(b"").len()];
        match self {
            Self::Sha256 => pbkdf2::pbkdf2_hmac::<Sha256>(password, salt, iterations, &mut key),
            Self::Sha512 => pbkdf2::pbkdf2_hmac::<Sha512>(password, salt, iterations, &mut key),
        }
        key
    }
}

/// Serializes bytes as base64 in stored rows.
mod base64_bytes {
    use base64::Engine as _;
    use base64::engine::general_purpose::STANDARD;
    use serde::{Deserialize, Deserializer, Serializer, de};

    pub(super) fn serialize<S: Serializer>(bytes: &[u8], to: S) -> Result<S::Ok, S::Error> {
        to.serialize_str(&STANDARD.encode(bytes))
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Vec<u8>, D::Error> {
        STANDARD.decode(String::deserialize(from)?).map_err(de::Error::custom)
    }
}

/// A stored credential of a user.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, wire::Wire)]
#[serde(tag = "type", rename_all = "snake_case", deny_unknown_fields)]
pub enum Credential {
    /// A password, stored as an argon2id hash in PHC format or as an imported hash, or the digest
    /// of a generated secret.
    Password {
        /// `$argon2id$v=19$...`
        hash: String,
    },
    /// A password, stored as SCRAM keys (RFC 5802 §3).
    Scram {
        /// The hash function.
        mechanism: Mechanism,
        /// The salt.
        #[serde(with = "base64_bytes")]
        salt: Vec<u8>,
        /// The iteration count.
        iterations: u32,
        /// `H(ClientKey)`.
        #[serde(with = "base64_bytes")]
        stored_key: Vec<u8>,
        /// `ServerKey`.
        #[serde(with = "base64_bytes")]
        server_key: Vec<u8>,
    },
    /// A random token, stored as its SHA-256 digest.
    Token {
        /// A label chosen by the token's owner.
        #[serde(default)]
        name: String,
        /// The digest.
        #[serde(with = "base64_bytes")]
        sha256: Vec<u8>,
        /// The expiry as Unix time in milliseconds.
        #[serde(default)]
        expires_ms: Option<i64>,
        /// If set, restricts the token to these of the user's roles.
        #[serde(default)]
        roles: Option<Vec<String>>,
    },
    /// A NATS nkey, stored as its public key (`U...`).
    Nkey {
        /// The public key, in base32 with its prefix and checksum.
        key: String,
    },
    /// An access key, whose secret signs requests with HMAC-SHA1 (ADR 85).
    AccessKey {
        /// The public name of the key.
        key: String,
        /// The secret, which is encrypted if the server has a key.
        /// No API returns it after the key was created.
        secret: String,
    },
}

impl fmt::Debug for Credential {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// The reason why a credential cannot be created.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum CredentialError {
    /// The password is empty, too long, or contains characters that SASLprep prohibits (RFC 4013).
    #[error(
        "invalid password: use at most {PASSWORD_MAX} bytes without control or unassigned characters"
    )]
    Password,
    /// The new password is too short.
    #[error("the password is too short: use at least {PASSWORD_MIN} characters")]
    TooShort,
    /// The iteration count is out of range.
    #[error("invalid SCRAM iteration count: use {} to {}", ITERATIONS.start(), ITERATIONS.end())]
    Iterations,
    /// The salt or the salted password has an invalid length.
    #[error(
        "invalid SCRAM credential: the salt must have 8 to 64 bytes and the salted password \
         the length of the hash"
    )]
    Salt,
    /// The key is not a public user nkey.
    #[error(
        "invalid nkey: expected a public user key (56 characters, starting with U), not a \
             seed (SU...)"
    )]
    Nkey,
}

impl Credential {
    /// Hashes a password with argon2id. This deliberately takes several milliseconds.
    ///
    /// # Errors
    ///
    /// Returns [`CredentialError::Password`] if the password is empty or too long.
    pub fn password(password: &[u8], salt: &[u8; SALT_BYTES]) -> Result<Self, CredentialError> {
        if password.is_empty() || password.len() > PASSWORD_MAX {
            return Err(CredentialError::Password);
        }
        let hash: PasswordHash = argon2()
            .hash_password_with_salt(password, salt)
            .map_err(|_| CredentialError::Password)?;
        Ok(Self::Password { hash: hash.to_string() })
    }

    /// Creates the credential of a hash such as `$salted-sha256$SALT$HASH`. Returns `None` for an
    /// unknown format, and for argon2id, whose parameters could exhaust the memory.
    pub fn imported(hash: &str) -> Option<Self> {
        crate::PasswordHash::parse(hash)?;
        if hash.starts_with(CHOSEN) || hash.len() > PASSWORD_MAX {
            return None;
        }
        Some(Self::Password { hash: hash.to_owned() })
    }

    /// Creates the credential of a generated secret, which takes the place of a password. Returns
    /// `None` for any other text.
    pub fn generated(secret: &[u8]) -> Option<Self> {
        crate::is_generated_secret(secret).then(|| Self::Password { hash: generated_hash(secret) })
    }

    /// Returns `true` for a result of [`Self::generated`].
    pub fn is_generated(&self) -> bool {
        matches!(self, Self::Password { hash } if hash.starts_with(GENERATED))
    }

    /// Returns `true` for a result of [`Self::imported`].
    pub fn is_imported(&self) -> bool {
        let Self::Password { hash } = self else { return false };
        hash.starts_with('$') && !hash.starts_with(CHOSEN) && !hash.starts_with(GENERATED)
    }

    /// Returns a value that tells this password of a user from earlier and later ones. For argon2id,
    /// it is the salt. An imported hash is replaced with this value as the new salt, so that the
    /// replacement does not count as a change of the password.
    pub fn password_id(&self, user: &str) -> Option<[u8; SALT_BYTES]> {
        let unique = match self {
            Self::Password { hash } => match crate::PasswordHash::parse(hash) {
                Some(parsed) if hash.starts_with(CHOSEN) => return parsed.salt.try_into().ok(),
                // The new salt must reveal nothing about the weaker hash.
                Some(parsed) => parsed.salt,
                None => hash.clone().into_bytes(),
            },
            Self::Scram { stored_key, .. } => stored_key.clone(),
            Self::Token { .. } | Self::Nkey { .. } | Self::AccessKey { .. } => return None,
        };
        Sha256::new().chain_update(user).chain_update(unique).finalize().first_chunk().copied()
    }

    /// Derives the SCRAM keys from a password.
    ///
    /// # Errors
    ///
    /// Returns [`CredentialError`] if the password, salt or iteration count is invalid.
    pub fn scram(
        mechanism: Mechanism,
        password: &str,
        salt: &[u8],
        iterations: u32,
    ) -> Result<Self, CredentialError> {
        let prepared = stringprep::saslprep(password).map_err(|_| CredentialError::Password)?;
        if prepared.is_empty() || prepared.len() > PASSWORD_MAX {
            return Err(CredentialError::Password);
        }
        check_scram_params(salt, iterations)?;

        let salted = mechanism.derive(prepared.as_bytes(), salt, iterations);
        Self::scram_salted(mechanism, &salted, salt, iterations)
    }

    /// Derives the SCRAM keys from a salted password, as sent in Kafka's AlterUserScramCredentials.
    ///
    /// # Errors
    ///
    /// Returns [`CredentialError`] if a length or the iteration count is invalid.
    pub fn scram_salted(
        mechanism: Mechanism,
        salted: &[u8],
        salt: &[u8],
        iterations: u32,
    ) -> Result<Self, CredentialError> {
        check_scram_params(salt, iterations)?;
        if salted.len() != mechanism.hash(b"").len() {
            return Err(CredentialError::Salt);
        }

        let client_key = mechanism.hmac(salted, b"Client Key");
        Ok(Self::Scram {
            mechanism,
            salt: salt.to_vec(),
            iterations,
            stored_key: mechanism.hash(&client_key),
            server_key: mechanism.hmac(salted, b"Server Key"),
        })
    }

    /// Creates the credential of a token. Tokens are long and random, so a fast digest is
    /// sufficient.
    pub fn token(name: &str, token: &[u8], expires_ms: Option<i64>) -> Self {
        let name = name.to_owned();
        let sha256 = token_digest(token);
        Self::Token { name, sha256, expires_ms, roles: None }
    }

    /// Creates the credential of a public nkey.
    ///
    /// # Errors
    ///
    /// Returns [`CredentialError::Nkey`] if `key` is not a public user key.
    pub fn nkey(key: &str) -> Result<Self, CredentialError> {
        match KeyPair::from_public_key(key) {
            Ok(pair) if pair.key_pair_type() == KeyPairType::User => {
                Ok(Self::Nkey { key: key.to_owned() })
            }
            _ => Err(CredentialError::Nkey),
        }
    }

    /// Returns `true` if `signature` is the signature of `nonce` by this nkey or access key.
    pub fn is_signature(&self, nonce: &[u8], signature: &[u8]) -> bool {
        match self {
            Self::Nkey { key } => KeyPair::from_public_key(key)
                .is_ok_and(|pair| pair.verify(nonce, signature).is_ok()),
            Self::AccessKey { secret, .. } => Hmac::<Sha1>::new_from_slice(secret.as_bytes())
                .is_ok_and(|mac| mac.chain_update(nonce).verify_slice(signature).is_ok()),
            Self::Password { .. } | Self::Scram { .. } | Self::Token { .. } => false,
        }
    }

    /// Returns the digest by which a token or key is looked up, because its client sends no user
    /// name. Returns `None` for passwords.
    pub fn digest(&self) -> Option<Vec<u8>> {
        match self {
            Self::Token { sha256, .. } => Some(sha256.clone()),
            Self::Nkey { key } | Self::AccessKey { key, .. } => Some(token_digest(key.as_bytes())),
            Self::Password { .. } | Self::Scram { .. } => None,
        }
    }

    /// Returns `true` if `password` matches. This deliberately takes several milliseconds.
    pub fn is_password(&self, password: &[u8]) -> bool {
        if password.len() > PASSWORD_MAX {
            return false;
        }

        match self {
            Self::Password { hash } if self.is_generated() => {
                generated_hash(password).as_bytes().ct_eq(hash.as_bytes()).into()
            }
            Self::Password { hash } => {
                crate::PasswordHash::parse(hash).is_some_and(|hash| hash.is_password(password))
            }
            Self::Scram { mechanism, salt, iterations, stored_key, .. } => {
                let Ok(text) = std::str::from_utf8(password) else { return false };
                let Ok(prepared) = stringprep::saslprep(text) else { return false };
                let salted = mechanism.derive(prepared.as_bytes(), salt, *iterations);
                let client_key = mechanism.hmac(&salted, b"Client Key");
                mechanism.hash(&client_key).ct_eq(stored_key).into()
            }
            Self::Token { .. } | Self::Nkey { .. } | Self::AccessKey { .. } => false,
        }
    }

    /// Returns `true` if `token` matches and has not expired at `unix_ms`.
    pub fn is_token(&self, token: &[u8], unix_ms: i64) -> bool {
        match self {
            Self::Token { sha256, expires_ms, .. } => {
                let matches: bool = token_digest(token).ct_eq(sha256).into();
                matches && expires_ms.is_none_or(|end| unix_ms < end)
            }
            Self::Password { .. }
            | Self::Scram { .. }
            | Self::Nkey { .. }
            | Self::AccessKey { .. } => false,
        }
    }

    /// Returns the roles that the credential is restricted to, or `None` for all of the user's
    /// roles.
    pub fn scope(&self) -> Option<Arc<[String]>> {
        match self {
            Self::Token { roles, .. } => roles.as_deref().map(Arc::from),
            Self::Password { .. }
            | Self::Scram { .. }
            | Self::Nkey { .. }
            | Self::AccessKey { .. } => None,
        }
    }

    /// Returns the name of the credential type.
    pub fn name(&self) -> &'static str {
        match self {
            Self::Password { .. } if self.is_generated() => "generated_secret",
            Self::Password { .. } if self.is_imported() => "imported_password",
            Self::Password { .. } => "password",
            Self::Scram { mechanism, .. } => mechanism.as_str(),
            Self::Token { .. } => "token",
            Self::Nkey { .. } => "nkey",
            Self::AccessKey { .. } => "access_key",
        }
    }
}

/// Checks the length of a password that is about to be set.
///
/// # Errors
///
/// Returns [`CredentialError::TooShort`] if it has too few characters.
pub fn check_new_password(password: &str) -> Result<(), CredentialError> {
    if password.chars().count() < PASSWORD_MIN { Err(CredentialError::TooShort) } else { Ok(()) }
}

fn generated_hash(secret: &[u8]) -> String {
    format!("{GENERATED}{}", hex::encode(token_digest(secret)))
}

/// Returns the stored digest of a token.
pub(crate) fn token_digest(token: &[u8]) -> Vec<u8> {
    Sha256::digest(token).to_vec()
}

fn check_scram_params(salt: &[u8], iterations: u32) -> Result<(), CredentialError> {
    if !ITERATIONS.contains(&iterations) {
        return Err(CredentialError::Iterations);
    }
    if (8..=64).contains(&salt.len()) { Ok(()) } else { Err(CredentialError::Salt) }
}

fn argon2() -> Argon2<'static> {
    let (memory, passes, lanes) = ARGON2;
    let params = Params::new(memory, passes, lanes, None).expect("within argon2's limits");
    Argon2::new(Algorithm::Argon2id, Version::V0x13, params)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn credential_verifies_only_its_own_secret() {
        let argon = Credential::password(b"secret", &[1; SALT_BYTES]).expect("hashed");
        let scram = Credential::scram(Mechanism::Sha512, "secret", &[2; 16], 4096).expect("hashed");
        for credential in [argon, scram] {
            assert!(credential.is_password(b"secret"));
            assert!(!credential.is_password(b"Secret") && !credential.is_password(b""));
            assert!(!credential.is_token(b"secret", 0));
        }
        let token = Credential::token("laptop", b"t", Some(1000));
        assert!(token.is_token(b"t", 999) && !token.is_token(b"u", 999));
        assert!(!token.is_token(b"t", 1000), "the token has expired");
    }

    #[test]
    fn nkey_verifies_only_signatures_of_its_seed() {
        let ada = KeyPair::new_user();
        let bob = KeyPair::new_user();
        let nkey = Credential::nkey(&ada.public_key()).expect("a public key");
        let signed = |pair: &KeyPair, nonce| pair.sign(nonce).expect("a seed");
        assert!(nkey.is_signature(b"nonce", &signed(&ada, b"nonce")));
        assert!(!nkey.is_signature(b"nonce", &signed(&bob, b"nonce")));
        assert!(!nkey.is_signature(b"nonce", &signed(&ada, b"another")));
        assert!(!nkey.is_signature(b"nonce", b"short"));
        assert!(!nkey.is_token(ada.public_key().as_bytes(), 0));
        let seed = ada.seed().expect("a seed");
        for none in ["", &seed, &KeyPair::new_account().public_key()] {
            assert_eq!(Credential::nkey(none), Err(CredentialError::Nkey));
        }
    }

    #[test]
    fn access_key_verifies_hmac_sha1() {
        // RFC 2202, test case 2.
        let key = Credential::AccessKey { key: "key".to_owned(), secret: "Jefe".to_owned() };
        let signature =
            b"\xef\xfc\xdf\x6a\xe5\xeb\x2f\xa2\xd2\x74\x16\xd5\xf1\x84\xdf\x9c\x25\x9a\x7c\x79";
        assert!(key.is_signature(b"what do ya want for nothing?", signature));
        assert!(!key.is_signature(b"another text", signature));
        assert!(!key.is_signature(b"what do ya want for nothing?", &signature[..10]));
        assert!(!key.is_password(b"Jefe") && !key.is_token(b"key", 0));
    }

    #[test]
    fn invalid_credential_parameters_are_rejected() {
        assert_eq!(Credential::password(b"", &[1; 16]), Err(CredentialError::Password));
        let long = vec![b'a'; PASSWORD_MAX + 1];
        assert_eq!(Credential::password(&long, &[1; 16]), Err(CredentialError::Password));
        let scram = |password, salt: &[u8], rounds| {
            Credential::scram(Mechanism::Sha256, password, salt, rounds)
        };
        assert_eq!(scram("a", &[1; 16], 1000), Err(CredentialError::Iterations));
        assert_eq!(scram("a", &[1; 4], 4096), Err(CredentialError::Salt));
        assert_eq!(scram("a\u{7}", &[1; 16], 4096), Err(CredentialError::Password));
    }
}
