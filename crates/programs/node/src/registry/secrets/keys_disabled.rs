//! Replaces the keys in a build that has no cipher.

#![allow(clippy::unused_self, reason = "the methods match those of the real keys")]

use config::{Secret, SecurityConfig};

use super::{PREFIX, SecretError};

/// Stores secrets as plain text.
#[derive(Debug, Default)]
pub struct SecretKeys;

impl SecretKeys {
    /// Fails if a key is configured.
    pub(crate) fn load(config: &SecurityConfig) -> Result<Self, SecretError> {
        if config.encryption_key == Secret::default() && config.encryption_key_command.is_empty() {
            return Ok(Self);
        }
        Err(SecretError(
            "this build of the server cannot encrypt secrets; remove the key from [security]"
                .to_owned(),
        ))
    }

    /// Returns the secret unchanged.
    ///
    /// # Errors
    ///
    /// Never fails in this build.
    pub fn encrypt(&self, _owner: &str, secret: String) -> Result<String, SecretError> {
        Ok(secret)
    }

    /// Returns the secret, or `None` if another build has encrypted it.
    pub(crate) fn decrypt(&self, _owner: &str, stored: &str) -> Option<String> {
        (!stored.starts_with(PREFIX)).then(|| stored.to_owned())
    }
}
