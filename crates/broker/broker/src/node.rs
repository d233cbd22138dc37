//! Values that identify a data directory: the cluster id, the node secret and the server's own.

use bytes::Bytes;
use storage::{Engine, Op};

use crate::context::tables::{OpenError, SCAN_PAGE_ROWS, each_row, table, write_blocking};

/// Returns the cluster id, generating it from `fresh` and storing it on first use. Blocks.
///
/// # Errors
///
/// Returns [`OpenError`] if the stored id is malformed or the write fails.
pub fn cluster_id(engine: &dyn Engine, fresh: [u8; 16]) -> Result<String, OpenError> {
    const KEY: &[u8] = b"cluster-id";
    if let Some(id) = engine.get(table::NODE, KEY) {
        return String::from_utf8(id.to_vec()).map_err(|_| OpenError::Row(table::NODE));
    }

    const ALPHABET: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_";
    // The 128 bits become 22 characters of 6 bits each.
    let number = u128::from_be_bytes(fresh);
    let id: String = (0..22)
        .map(|i| char::from(ALPHABET[usize::try_from((number >> (6 * i)) & 63).unwrap_or(0)]))
        .collect();

    let key = Bytes::from_static(KEY);
    let op = Op::Put { table: table::NODE, key, value: Bytes::from(id.clone()) };
    write_blocking(engine, vec![op])?;
    Ok(id)
}

/// Returns the secret of this data directory, storing `fresh` on first use. Values that must be
/// unguessable and stable across restarts are derived from it.
///
/// # Errors
///
/// Returns [`OpenError`] if the write fails.
pub fn node_secret(engine: &dyn Engine, fresh: [u8; 32]) -> Result<Bytes, OpenError> {
    const KEY: Bytes = Bytes::from_static(b"secret");
    if let Some(secret) = engine.get(table::NODE, &KEY) {
        return Ok(secret);
    }
    let value = Bytes::copy_from_slice(&fresh);
    write_blocking(engine, vec![Op::Put { table: table::NODE, key: KEY, value: value.clone() }])?;
    Ok(value)
}

/// Returns a value that the server has stored with [`put_server_value`].
pub fn server_value(engine: &dyn Engine, name: &str) -> Option<Bytes> {
    engine.get(table::NODE, &server_key(name))
}

/// Stores a value of the server durably, so that every later leader of a cluster has it. Blocks.
///
/// # Errors
///
/// Returns [`OpenError`] if the write fails.
pub fn put_server_value(engine: &dyn Engine, name: &str, value: Bytes) -> Result<(), OpenError> {
    // These values are few, and include the settings with which an operator frees a full disk.
    let row = Op::Put { table: table::NODE, key: server_key(name), value };
    write_blocking(engine, vec![Op::UseReserve, row])
}

/// Replaces the rows of a table in all tenants for which `change` returns a value. No kernel may be open
/// on the engine. Blocks.
///
/// # Errors
///
/// Returns [`OpenError`] if a write fails.
pub fn rewrite_rows(
    engine: &dyn Engine,
    name: storage::Table,
    change: impl Fn(&[u8], &[u8]) -> Option<Bytes>,
) -> Result<(), OpenError> {
    let mut ops = Vec::new();
    for table in [name, storage::TENANT_ROWS_TABLE] {
        each_row(engine, table, |key, value| {
            let (tenant_table, tenant_key) = storage::row_in_tenant(table, &key);
            if tenant_table == name
                && let Some(value) = change(tenant_key, &value)
            {
                ops.push(Op::Put { table, key, value });
            }
            true
        })?;
    }
    ops.chunks(SCAN_PAGE_ROWS).try_for_each(|page| write_blocking(engine, page.to_vec()))
}

/// Returns `true` if a server has run on this storage, or if it has a user.
pub fn has_metadata(engine: &dyn Engine) -> bool {
    [table::NODE, table::SECURITY].into_iter().any(|table| !engine.scan(table, b"", 1).is_empty())
}

/// Returns `true` for the keys of this module. The other rows of their table belong to a tenant.
pub(crate) fn is_of_server(key: &[u8]) -> bool {
    matches!(key, b"cluster-id" | b"secret") || key.starts_with(b"server/")
}

fn server_key(name: &str) -> Bytes {
    format!("server/{name}").into()
}
