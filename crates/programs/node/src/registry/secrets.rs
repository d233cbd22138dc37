//! Encrypts the secrets that the server must be able to read again: those of connectors, access keys
//! and push notifications.
//!
//! A secret is encrypted before it reaches the broker, so no log, replica or backup has its plain text.
//! The stored text is `encrypted:` and the Base64 of an object envelope that is named after the owner of
//! the secret. The edge build has no such secrets, and no cipher.

#[cfg(feature = "standard")]
mod keys;
#[cfg(not(feature = "standard"))]
mod keys_disabled;

use security::Credential;

#[cfg(feature = "standard")]
pub use self::keys::SecretKeys;
#[cfg(not(feature = "standard"))]
pub use self::keys_disabled::SecretKeys;

const PREFIX: &str = "encrypted:";

/// A key is invalid or wrong. Contains a message for the operator.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct SecretError(String);

/// Like [`Credential::is_signature`], for a credential whose secret can be encrypted.
pub(crate) fn is_signature(
    keys: &SecretKeys,
    credential: &Credential,
    nonce: &[u8],
    signature: &[u8],
) -> bool {
    let Credential::AccessKey { key, secret } = credential else {
        return credential.is_signature(nonce, signature);
    };
    let plain =
        keys.decrypt(key, secret).map(|secret| Credential::AccessKey { key: key.clone(), secret });
    plain.is_some_and(|plain| plain.is_signature(nonce, signature))
}
