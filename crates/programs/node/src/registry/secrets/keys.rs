//! Loads the keys, checks them against the stored secrets, and moves these to the current key.

use std::cell::{Cell, RefCell};
use std::process::{Command, Stdio};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use broker::{ChangeSecret, OpenError};
use broker_api::ShardId;
use config::{Secret, SecurityConfig};
use mq9::agents::{OpenedSecret, SecretCipher};
use storage::Engine;
use storage_object::Keys;

use super::{PREFIX, SecretError};

/// The name and the content of a value that is stored like a secret. It reveals a wrong key even if no
/// table has a secret.
const KEY_CHECK: &str = "key-check";

/// The keys of the stored secrets. The default encrypts nothing.
#[derive(Debug, Default)]
pub struct SecretKeys {
    keys: Keys,
    ignores_unreadable: bool,
}

/// Reads the current and the previous encryption keys, from the settings or from the key command.
fn read_keys(config: &SecurityConfig) -> Result<Keys, String> {
    let read = |name: &str, secret: &Secret| {
        secret
            .read()
            .map(Option::unwrap_or_default)
            .map_err(|reason| format!("security.{name}: {reason}"))
    };

    let mut given = read("encryption_key", &config.encryption_key)?;
    let is_single_key = split(&given).eq([&given[..]]);
    if !given.is_empty() && !is_single_key {
        return Err("security.encryption_key: it must not contain spaces or commas".to_owned());
    }
    if let Some((program, arguments)) = config.encryption_key_command.split_first() {
        if !given.is_empty() {
            return Err(
                "set only one of security.encryption_key and encryption_key_command".to_owned()
            );
        }
        given = run(program, arguments)
            .map_err(|reason| format!("security.encryption_key_command: {program} {reason}"))?;
    }

    // The command can print several keys. The first is current, and the others are previous ones.
    let previous = read("previous_encryption_keys", &config.previous_encryption_keys)?;
    let previous: Vec<_> = split(&given).skip(1).chain(split(&previous)).collect();
    let allow_unencrypted = false;
    Keys::new(split(&given).next(), &previous, allow_unencrypted)
        .map_err(|reason| format!("[security]: {reason}"))
}

fn split(keys: &[u8]) -> impl Iterator<Item = &[u8]> {
    keys.split(|byte| *byte == b',' || byte.is_ascii_whitespace()).filter(|key| !key.is_empty())
}

/// Returns the output of the key command. Its own errors go to the server's standard error.
fn run(program: &str, arguments: &[String]) -> Result<Vec<u8>, String> {
    tracing::info!("waiting for the encryption key from {program}");
    let output = Command::new(program).args(arguments).stderr(Stdio::inherit()).output();
    let output = output.map_err(|error| format!("cannot be started: {error}"))?;
    if !output.status.success() {
        return Err(format!("has failed with {}", output.status));
    }
    if split(&output.stdout).next().is_none() {
        return Err("has printed no key".to_owned());
    }
    Ok(output.stdout)
}

/// Visits the secrets in the tables. A data shard gets the changed users from shard 0.
fn each_secret(
    engine: &dyn Engine,
    shard: ShardId,
    change: ChangeSecret<'_>,
) -> Result<(), OpenError> {
    if shard == ShardId::META {
        broker::rewrite_access_keys(engine, change)?;
    }
    broker::rewrite_rule_secrets(engine, change)
}

fn stored_check(engine: &dyn Engine) -> String {
    let stored = broker::server_value(engine, KEY_CHECK);
    stored.map_or_else(|| KEY_CHECK.to_owned(), |text| String::from_utf8_lossy(&text).into_owned())
}

impl SecretKeys {
    /// Reads the keys of a server. Fails if a key cannot be read or is invalid.
    pub(crate) fn load(config: &SecurityConfig) -> Result<Self, SecretError> {
        let keys = read_keys(config).map_err(SecretError)?;
        if let Some(id) = keys.current_id() {
            tracing::info!("stored secrets are encrypted with the key {id:08x}");
        }
        Ok(Self { keys, ignores_unreadable: config.ignore_unreadable_secrets })
    }

    /// Returns the text to store for a secret of `owner`.
    ///
    /// # Errors
    ///
    /// Fails if the system provides no random numbers.
    pub fn encrypt(&self, owner: &str, secret: String) -> Result<String, SecretError> {
        self.seal(owner, secret).map_err(SecretError)
    }

    /// Reverses [`Self::encrypt`]. Returns `None` if the key is lost, which the server has logged at its start.
    pub(crate) fn decrypt(&self, owner: &str, stored: &str) -> Option<String> {
        self.open(owner, stored).ok().map(|opened| opened.secret)
    }

    /// Fails if a starting server could not lead shard 0 with its keys.
    pub(crate) fn check_replica(&self, engine: &dyn Engine) -> Result<(), SecretError> {
        self.check(engine, ShardId::META)
    }

    /// Returns a text that only a node with the current key of this one can decrypt.
    pub fn key_check(&self) -> String {
        self.seal(KEY_CHECK, KEY_CHECK.to_owned()).unwrap_or_default()
    }

    /// Logs an error if this node cannot decrypt the [`Self::key_check`] of its leader.
    pub fn report_wrong_key(&self, of_leader: &str) {
        if let Err(reason) = self.open(KEY_CHECK, of_leader) {
            tracing::error!(
                "this node lacks the cluster's key, so it cannot lead a shard: {reason}"
            );
        }
    }

    /// Moves the secrets in the tables of a shard to the current key, before its kernel opens. Blocks.
    ///
    /// # Errors
    ///
    /// Fails if the key of a secret is missing. Nothing changes then.
    pub fn prepare(&self, engine: &dyn Engine, shard: ShardId) -> Result<(), SecretError> {
        self.check(engine, shard)?;
        match self.rewrite(engine, shard) {
            Ok(0) => {}
            Ok(count) => tracing::info!(%shard, count, "moved stored secrets to the current key"),
            // The server must start on a full disk, so that an operator can delete data.
            Err(error) => tracing::error!(
                "failed to move the stored secrets to the current key: {error}; keep the previous keys \
                 until the next start"
            ),
        }
        Ok(())
    }

    /// Returns `true` if the tables can have an encrypted secret, or are to get one. Otherwise they are
    /// not searched, because that delays a failover.
    fn is_in_use(&self, engine: &dyn Engine) -> bool {
        self.keys.current_id().is_some() || broker::server_value(engine, KEY_CHECK).is_some()
    }

    /// Fails if a stored secret cannot be decrypted, unless such secrets are to be ignored.
    fn check(&self, engine: &dyn Engine, shard: ShardId) -> Result<(), SecretError> {
        let unreadable = RefCell::new(Vec::new());
        let inspect = |owner: &str, stored: &str| {
            if let Err(reason) = self.open(owner, stored) {
                unreadable.borrow_mut().push(reason);
            }
            // The secret stays unchanged.
            None
        };
        if self.is_in_use(engine) {
            each_secret(engine, shard, &inspect).map_err(|error| SecretError(error.to_string()))?;
            inspect(KEY_CHECK, &stored_check(engine));
        }

        for reason in unreadable.into_inner() {
            if !self.ignores_unreadable {
                return Err(SecretError(reason));
            }
            tracing::warn!("{reason}");
        }
        Ok(())
    }

    /// Encrypts the secrets and the key check with the current key, and has their old forms erased.
    /// Returns the number of changed secrets. `open` decrypts a value, and `seal` encrypts it.
    fn rewrite(&self, engine: &dyn Engine, shard: ShardId) -> Result<usize, OpenError> {
        if !self.is_in_use(engine) {
            return Ok(0);
        }

        // The key check is a known text that is stored encrypted, and so shows which key was used.
        let check_has_current_key =
            self.open(KEY_CHECK, &stored_check(engine)).is_ok_and(|check| check.is_current);
        if !check_has_current_key && let Ok(check) = self.seal(KEY_CHECK, KEY_CHECK.to_owned()) {
            broker::put_server_value(engine, KEY_CHECK, check.into())?;
        }

        let reencrypted = Cell::new(0);
        // The closure returns the new stored form of a secret, or `None` to leave it unchanged.
        each_secret(engine, shard, &|owner, stored| {
            let opened = self.open(owner, stored).ok().filter(|opened| !opened.is_current)?;
            reencrypted.set(reencrypted.get() + 1);
            self.seal(owner, opened.secret).ok()
        })?;

        // The storage files can still contain replaced or deleted secrets under the old key.
        if reencrypted.get() > 0 || !check_has_current_key {
            broker::erase_replaced_secrets(engine);
        }
        Ok(reencrypted.get())
    }
}

impl SecretCipher for SecretKeys {
    fn seal(&self, owner: &str, secret: String) -> Result<String, String> {
        if self.keys.current_id().is_none() {
            return Ok(secret);
        }
        let sealed = self.keys.seal(owner, secret.as_bytes());
        let sealed =
            sealed.map_err(|reason| format!("cannot store the secret of {owner}: {reason}"))?;
        Ok(format!("{PREFIX}{}", STANDARD.encode(sealed)))
    }

    fn open(&self, owner: &str, stored: &str) -> Result<OpenedSecret, String> {
        let current = self.keys.current_id();
        let Some(text) = stored.strip_prefix(PREFIX) else {
            return Ok(OpenedSecret { secret: stored.to_owned(), is_current: current.is_none() });
        };

        let sealed = STANDARD.decode(text).unwrap_or_default();
        let id = sealed.first_chunk().copied().map_or(0, u32::from_be_bytes);
        let secret =
            self.keys.decrypt(owner, &sealed).and_then(|bytes| String::from_utf8(bytes).ok());
        let secret = secret.ok_or_else(|| {
            format!(
                "failed to decrypt the stored secret {owner:?}: it needs the key {id:08x}; set that key \
                 as security.encryption_key, or add it to security.previous_encryption_keys"
            )
        })?;
        Ok(OpenedSecret { secret, is_current: current == Some(id) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn from_command(command: &[&str]) -> Result<SecretKeys, String> {
        let encryption_key_command = command.iter().map(|word| (*word).to_owned()).collect();
        let keys =
            read_keys(&SecurityConfig { encryption_key_command, ..SecurityConfig::default() })?;
        Ok(SecretKeys { keys, ignores_unreadable: false })
    }

    #[test]
    fn secret_needs_its_key_and_its_owner() {
        let old = "a".repeat(32);
        let new = "b".repeat(32);
        let stored =
            from_command(&["echo", &old]).unwrap().seal("ada", "sesame".to_owned()).unwrap();
        let rotated = from_command(&["echo", &new, &old]).unwrap();
        let opened = rotated.open("ada", &stored).unwrap();
        assert_eq!((&*opened.secret, opened.is_current), ("sesame", false));
        assert!(rotated.open("bob", &stored).is_err());
        assert!(from_command(&["echo", &new]).unwrap().open("ada", &stored).is_err());
        assert!(
            (PREFIX.len()..stored.len()).all(|end| rotated.open("ada", &stored[..end]).is_err())
        );
    }

    #[test]
    fn command_without_a_valid_key_is_rejected() {
        for command in [&["false"][..], &["true"], &["echo", "short"], &["/no/such/program"]] {
            assert!(from_command(command).is_err(), "{command:?}");
        }
    }
}
