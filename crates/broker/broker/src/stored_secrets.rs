//! Finds the secrets in the tables, so that the server can encrypt them. The broker treats them as
//! opaque text.

use bytes::Bytes;
use security::{Credential, User};
use storage::{Engine, Op, WriteBatch, WriteMode};

use crate::context::tables::{OpenError, RULE_SECRETS, table};
use crate::node::rewrite_rows;

/// Receives the name of a secret's owner and the stored text. Returns the new text, if it changes.
pub type ChangeSecret<'a> = &'a dyn Fn(&str, &str) -> Option<String>;

/// Starts the erasure of the replaced secrets of all tenants. If the write fails, the usual limit applies.
pub fn erase_replaced_secrets(engine: &dyn Engine) {
    let write = WriteBatch { ops: vec![Op::request_erasure()], mode: WriteMode::Durable };
    engine.submit(write, Box::new(drop));
}

/// Changes the secrets of the rules of all tenants. No kernel may be open on the engine. Blocks.
///
/// # Errors
///
/// Returns [`OpenError`] if a write fails.
pub fn rewrite_rule_secrets(
    engine: &dyn Engine,
    change: ChangeSecret<'_>,
) -> Result<(), OpenError> {
    rewrite_rows(engine, table::RULES, |key, value| {
        let rule = str::from_utf8(key.strip_prefix(RULE_SECRETS)?).ok()?;
        change(rule, str::from_utf8(value).ok()?).map(Bytes::from)
    })
}

/// Like [`rewrite_rule_secrets`], for the access keys of all users.
///
/// # Errors
///
/// Returns [`OpenError`] if a write fails.
pub fn rewrite_access_keys(engine: &dyn Engine, change: ChangeSecret<'_>) -> Result<(), OpenError> {
    rewrite_rows(engine, table::SECURITY, |_, value| {
        // Decoding all users would slow down the start.
        memchr::memmem::find(value, b"\"secret\"")?;
        let mut user = User::decode(value).ok()?;

        let mut is_changed = false;
        for credential in &mut user.credentials {
            if let Credential::AccessKey { key, secret } = credential
                && let Some(new) = change(key, secret)
            {
                *secret = new;
                is_changed = true;
            }
        }
        is_changed.then(|| user.encode().into())
    })
}
