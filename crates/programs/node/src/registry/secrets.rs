//! Encrypts the secrets that the server must be able to read again: those of connectors, access keys
//! and push notifications.
//!
//! A secret is encrypted before it reaches the broker, so no log, replica or backup has its plain text.
//! The stored text is `encrypted:` and the Base64 of an object envelope that is named after the owner of
//! the secret. The edge build has no such secrets, and no cipher.

#![cfg_attr(not(feature = "standard"), allow(unused_variables, reason = "the build has no cipher"))]

#[cfg(feature = "standard")]
mod keys;

#[cfg(feature = "standard")]
use mq9::agents::SecretCipher;
use security::Credential;

#[cfg(feature = "standard")]
pub(crate) use self::keys::check_replica;
#[cfg(feature = "standard")]
pub(super) use self::keys::keys;
#[cfg(feature = "standard")]
pub use self::keys::{key_check, load, prepare, report_wrong_key};

const PREFIX: &str = "encrypted:";

/// A key is invalid or wrong. Contains a message for the operator.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct SecretError(String);

/// Returns the text to store for a secret of `owner`.
///
/// # Errors
///
/// Fails if the system provides no random numbers.
pub fn encrypt(owner: &str, secret: String) -> Result<String, SecretError> {
    #[cfg(feature = "standard")]
    let secret = keys().seal(owner, secret).map_err(SecretError)?;
    Ok(secret)
}

/// Reverses [`encrypt`]. Returns `None` if the key is lost, which the server has logged at its start.
pub fn decrypt(owner: &str, stored: &str) -> Option<String> {
    #[cfg(feature = "standard")]
    return keys().open(owner, stored).ok().map(|opened| opened.secret);
    #[cfg(not(feature = "standard"))]
    (!stored.starts_with(PREFIX)).then(|| stored.to_owned())
}

/// Like [`Credential::is_signature`], for a credential whose secret can be encrypted.
pub(crate) fn is_signature(credential: &Credential, nonce: &[u8], signature: &[u8]) -> bool {
    let Credential::AccessKey { key, secret } = credential else {
        return credential.is_signature(nonce, signature);
    };
    let plain =
        decrypt(key, secret).map(|secret| Credential::AccessKey { key: key.clone(), secret });
    plain.is_some_and(|plain| plain.is_signature(nonce, signature))
}

/// Rejects a key.
///
/// # Errors
///
/// Fails if a key is configured.
#[cfg(not(feature = "standard"))]
pub fn load(config: &config::SecurityConfig) -> Result<(), SecretError> {
    if config.encryption_key == config::Secret::default()
        && config.encryption_key_command.is_empty()
    {
        return Ok(());
    }
    Err(SecretError(
        "this build of the server cannot encrypt secrets; remove the key from [security]"
            .to_owned(),
    ))
}
