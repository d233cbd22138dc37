//! The stored form of a tenant's settings (ADR 128).

use broker_api::TenantSettings;
use bytes::Bytes;
use catalog::row::{decode, encode};
use storage::{Engine, Op};

use crate::context::tables::{OpenError, each_row, table};

const KEY: Bytes = Bytes::from_static(b"tenant");

/// Reads the settings of a tenant, which has the defaults until it stores others.
pub(crate) fn restore(engine: &dyn Engine) -> Result<TenantSettings, OpenError> {
    let mut settings = TenantSettings::default();
    each_row(engine, table::SETTINGS, |key, row| {
        if key == KEY {
            let Ok(stored) = decode(row) else { return false };
            settings = stored;
        }
        true
    })?;
    Ok(settings)
}

/// Returns the operation that stores the settings.
pub(crate) fn put_op(settings: &TenantSettings) -> Op {
    Op::Put { table: table::SETTINGS, key: KEY, value: encode(settings) }
}
