//! The position of a tenant's number in the log ids and row keys of a shared engine (ADR 28).

use bytes::{BufMut, Bytes, BytesMut};

use crate::engine::{LogId, Table};

/// The table of the positions that writers commit together with records. Each key starts with the
/// big-endian id under which the tenant knows the log.
pub const BOOKMARKS_TABLE: Table = "bookmarks";
/// The table that stores the rows of all tenants.
pub const ROWS: Table = "tenant_rows";
/// The number of bits of a log id that are local to the tenant.
pub(crate) const LOG_BITS: u32 = 40;

/// Returns the tenant that owns a log of the shared engine.
pub fn tenant_of_log(LogId(log): LogId) -> u32 {
    (log >> LOG_BITS) as u32
}

/// Returns the key of a tenant's row in [`ROWS`].
pub(crate) fn shared_key(tenant: u32, table: Table, key: &[u8]) -> Bytes {
    let mut row = BytesMut::with_capacity(5 + table.len() + key.len());
    row.put_u32(tenant);
    row.put_slice(table.as_bytes());
    row.put_u8(0);
    row.put_slice(key);
    row.freeze()
}

/// Returns the table and the key prefix of a log's [bookmarks](BOOKMARKS_TABLE) in the shared
/// engine.
pub fn bookmarks_of_log(log: LogId) -> (Table, Bytes) {
    let prefix = (log.0 & ((1 << LOG_BITS) - 1)).to_be_bytes();
    match tenant_of_log(log) {
        0 => (BOOKMARKS_TABLE, Bytes::copy_from_slice(&prefix)),
        tenant => (ROWS, shared_key(tenant, BOOKMARKS_TABLE, &prefix)),
    }
}

/// Returns the tenant that owns a row of the shared engine.
pub(crate) fn tenant_of_row(table: &str, key: &[u8]) -> u32 {
    if table != ROWS {
        return 0;
    }
    key.first_chunk().map_or(0, |number| u32::from_be_bytes(*number))
}

/// Returns the table and the key under which its tenant knows a row of the shared engine.
pub fn row_in_tenant<'a>(table: &'a str, key: &'a [u8]) -> (&'a str, &'a [u8]) {
    if table == ROWS
        && let Some(row) = split_shared_key(key)
    {
        row
    } else {
        (table, key)
    }
}

/// Returns the key under which its tenant knows a row of the shared engine, if the row is in the
/// tenant's table `wanted`. It is cheaper than [`row_in_tenant`].
#[inline]
pub(crate) fn key_in_table<'a>(wanted: Table, table: &str, key: &'a [u8]) -> Option<&'a [u8]> {
    if table != ROWS {
        return (table == wanted).then_some(key);
    }
    key.get(size_of::<u32>()..)?.strip_prefix(wanted.as_bytes())?.strip_prefix(&[0])
}

/// Returns the table and the key in a result of [`shared_key`].
fn split_shared_key(key: &[u8]) -> Option<(&str, &[u8])> {
    let rest = key.get(size_of::<u32>()..)?;
    let end = rest.iter().position(|byte| *byte == 0)?;
    Some((str::from_utf8(&rest[..end]).ok()?, &rest[end + 1..]))
}
