//! Removes the secrets from table rows that are uploaded without encryption (ADR 113).
//!
//! A row is left out unless it is declared to be public, so an omission cannot disclose a secret.

use std::collections::BTreeSet;

use bytes::Bytes;

use crate::auth::policy_store::redact_policy_row;
use crate::context::tables::{RULE_SECRETS, Secrets, secrets_of};

/// The public rows of the node table. An entry that ends with `/` is a prefix.
const PUBLIC_KEYS: &[&[u8]] = &[
    b"catalog_copy",
    b"cluster-id",
    b"default_stream",
    b"epoch/",
    b"handover",
    b"meta_copy",
    b"producers",
    b"server/leader-epoch",
    b"server/replaced-sites",
];
/// The rows of the node table that the server creates again by itself.
const RECREATED_KEYS: &[&[u8]] = &[
    b"clean-shutdown",
    b"secret",
    b"server/definitions",
    b"server/definitions-permissions",
    b"server/definitions-users",
    b"server/fenced-loss",
    b"server/key-check",
];

/// Returns the value of a row of the shared engine without its secrets, or `None` if the row must be
/// left out. Adds a description of what an operator must set again to `omitted`.
pub fn redact_row(
    table: &str,
    key: &[u8],
    value: Bytes,
    omitted: &mut BTreeSet<String>,
) -> Option<Bytes> {
    let (table, key) = storage::row_in_tenant(table, key);
    // A known key that ends with a slash stands for all keys with that prefix.
    let is_listed =
        |known: &&[u8]| key == *known || (known.ends_with(b"/") && key.starts_with(known));

    // The arms that do not return describe a row that is left out and must be set again.
    let description = match secrets_of(table) {
        Some(Secrets::None) => return Some(value),
        Some(Secrets::Credentials) => return redact_policy_row(key, value, omitted),
        Some(Secrets::ByKey) if PUBLIC_KEYS.iter().any(is_listed) => return Some(value),
        Some(Secrets::ByKey) if RECREATED_KEYS.contains(&key) => return None,
        Some(Secrets::ByKey) => format!("the stored value {}", key.escape_ascii()),
        Some(Secrets::OfRules) => match key.strip_prefix(RULE_SECRETS) {
            Some(rule) => format!("the secrets of {}", rule.escape_ascii()),
            None => return Some(value),
        },
        None => format!("the rows of table {table}"),
    };
    omitted.insert(description);
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn row_that_is_not_declared_public_is_left_out_and_named() {
        let mut omitted = BTreeSet::new();
        let mut is_kept = |table, key: &str| {
            redact_row(table, key.as_bytes(), Bytes::new(), &mut omitted).is_some()
        };
        assert!(is_kept("node", "epoch/3") && is_kept("tenant_rows", "\0\0\0\x01sessions\0key"));
        assert!(!is_kept("future", "key") && !is_kept("tenant_rows", "\0\0\0\x01other\0key"));
        assert!(!is_kept("node", "secret") && !is_kept("node", "producers-key"));
        assert!(!is_kept("security", "xname"));
        assert!(is_kept("rules", "connector a") && !is_kept("rules", "secrets/connector a"));
        assert_eq!(omitted.len(), 5, "{omitted:?}");
    }
}
