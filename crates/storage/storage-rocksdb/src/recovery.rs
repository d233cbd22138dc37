//! Rebuilds the state from its rows, the index of batches, and the groups after the checkpoint.

use bytes::{Buf, Bytes};
use storage::state::State;
use storage::state::mutation::BatchMeta;
use storage_journal::parts::{self, Clocks};

use crate::database::{
    BatchLocation, Database, Garbage, OpenError, StepKind, VERSION, batch_key, prefix,
};

/// The contents of a database.
pub(crate) struct Recovered {
    pub(crate) state: State<BatchLocation>,
    /// The last group whose effects the rows include.
    pub(crate) checkpoint_lsn: u64,
    /// The clocks at the last write, unless the database is new.
    pub(crate) clocks: Option<Clocks>,
}

pub(crate) fn recover(database: &Database, garbage: &Garbage) -> Result<Recovered, OpenError> {
    let mut checkpoint_lsn = 0;
    let mut clocks = None;
    database.scan(prefix::HEADER, |_, mut header| {
        if header.try_get_u8()? != VERSION {
            return Err(OpenError::Layout);
        }
        checkpoint_lsn = header.try_get_u64()?;
        clocks = Some(Clocks { engine_ms: header.try_get_i64()?, wall_ms: header.try_get_i64()? });
        Ok(())
    })?;

    let mut state = State::new();
    database.scan(prefix::ROW, |key, value| {
        let (key, value) = parts::decode_row(&key, value)?;
        state.load(key, value);
        Ok(())
    })?;
    state.loaded(checkpoint_lsn);

    // Restore the locations of the batches up to the checkpoint, which the rows lack. Later batches
    // get theirs when their groups are replayed below.
    database.scan(prefix::INDEX, |_, mut value| {
        let lsn = value.try_get_u64()?;
        if lsn <= checkpoint_lsn {
            let (meta, location) = decode_batch(value, garbage)?;
            state.restore_batch_location(&meta, location);
        }
        Ok(())
    })?;

    database.scan(prefix::GROUP, |mut key, group| {
        state.begin(key.try_get_u64()?);
        replay_group(&mut state, group, garbage)
    })?;
    state.finish_replay();
    Ok(Recovered { state, checkpoint_lsn, clocks })
}

/// Applies the steps of a stored group.
fn replay_group(
    state: &mut State<BatchLocation>,
    mut group: Bytes,
    garbage: &Garbage,
) -> Result<(), OpenError> {
    while !group.is_empty() {
        let is_batch = group.try_get_u8()? == StepKind::Batch as u8;
        let length = group.try_get_u32()? as usize;
        if length > group.len() {
            return Err(OpenError::Layout);
        }

        let mut step = group.split_to(length);
        if is_batch {
            // Skip the LSN with which a batch step begins. It equals that of the group.
            step.try_get_u64()?;
            let (meta, location) = decode_batch(step, garbage)?;
            state.apply_batch(&meta, location);
        } else {
            parts::decode_mutations(step)?.iter().for_each(|mutation| state.apply(mutation));
        }
    }
    Ok(())
}

/// Decodes an index entry after its LSN.
fn decode_batch(
    mut entry: Bytes,
    garbage: &Garbage,
) -> Result<(BatchMeta, BatchLocation), OpenError> {
    let appended_ms = entry.try_get_i64()?;
    let length = entry.try_get_u64()?;
    let meta = parts::decode_batch_meta(entry, appended_ms)?;
    let location = BatchLocation::stored(batch_key(meta.log, meta.base), length, garbage);
    Ok((meta, location))
}
