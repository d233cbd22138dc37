//! The position of a tenant's number in the log ids and row keys of a shared engine (ADR 28).

use crate::engine::{LogId, Table};

/// The table that stores the rows of all tenants.
pub(crate) const ROWS: Table = "parts";
/// The number of bits of a log id that are local to the tenant.
pub(crate) const LOG_BITS: u32 = 40;

/// Returns the tenant that owns a log of the shared engine.
pub fn tenant_of_log(LogId(log): LogId) -> u32 {
    (log >> LOG_BITS) as u32
}

/// Returns the tenant that owns a row of the shared engine.
pub(crate) fn tenant_of_row(table: &str, key: &[u8]) -> u32 {
    key.first_chunk().filter(|_| table == ROWS).map_or(0, |number| u32::from_be_bytes(*number))
}

/// Returns the table and the key under which its tenant knows a row of the shared engine.
pub fn row_in_tenant<'a>(table: &'a str, key: &'a [u8]) -> (&'a str, &'a [u8]) {
    let split = |rest: &'a [u8]| {
        let end = rest.iter().position(|byte| *byte == 0)?;
        Some((str::from_utf8(&rest[..end]).ok()?, &rest[end + 1..]))
    };
    key.get(size_of::<u32>()..).filter(|_| table == ROWS).and_then(split).unwrap_or((table, key))
}
