//! Moves a restored or copied engine to a new namespace, and copies its objects meanwhile (ADR 151).
//!
//! ```text
//!  inherit  put the markers of the origins -> commit the new namespace and its origin -> put the hold
//!  copy     list the new namespace -> copy a few of the missing objects in each step -> list again
//!  end      delete the hold -> remove the row of the origin
//! ```

use std::collections::BTreeSet;

use storage::{Engine, Op};

use super::ownership::{self, Claims};
use super::sharing::put_holders;
use super::{UploadError, commit};
use crate::format::tier_rows::{self, Claim, ObjectRow, TierEpoch, TierRowError};
use crate::objects::{ObjectError, ObjectStore, PendingRequest, request_each};
use crate::tier::{ObjectTier, Origin};

fn rows_in_use(engine: &dyn Engine) -> Result<Vec<ObjectRow>, TierRowError> {
    Ok(ObjectRow::all(engine)?.into_iter().filter(|row| row.delete_at_ms.is_none()).collect())
}

/// Gives an engine a new namespace, into which its uploader will copy the objects. Blocks, but sends
/// no request for any of the objects.
///
/// # Errors
///
/// Fails if the store is unavailable or the write fails.
pub fn inherit_objects(
    store: &dyn ObjectStore,
    engine: &dyn Engine,
    namespace: u128,
) -> Result<(), UploadError> {
    let Some(old) = TierEpoch::of(engine)? else { return Ok(()) };

    let rows = rows_in_use(engine)?;
    // Put a marker that names the origin for each directory with objects in use. A link, the row of
    // another shard's object, stores its directory as an XOR with the namespace. So 0 is this
    // shard's directory, and the XORs below give the old and the new name of each.
    let directories = rows.iter().map(|row| row.link.map_or(0, |link| link.directory));
    for directory in directories.collect::<BTreeSet<_>>() {
        // In this shard's directory, later epochs are new uploads. In that of another shard, the
        // objects of all epochs are copies.
        let last_epoch = if directory == 0 { old.epoch } else { u32::MAX };
        let origin = Origin { namespace: old.namespace ^ directory, last_epoch };
        ownership::put_marker(store, &origin.marker(namespace ^ directory))?;
    }

    // Put an empty claim, because a namespace without any object looks like an unmounted store.
    ownership::put_claim(store, &Claim { namespace, ..Claim::default() })?;
    Ok(commit(engine, vec![old.put_as_origin(), TierEpoch { namespace, ..old }.put()])?)
}

/// Keeps the owner of the inherited objects from deleting any until they are copied. Blocks.
///
/// # Errors
///
/// Fails if the store is unavailable.
pub fn hold_origin(store: &dyn ObjectStore, engine: &dyn Engine) -> Result<(), UploadError> {
    if let Some((origin, own)) = TierEpoch::origin(engine)?.zip(TierEpoch::of(engine)?) {
        ownership::put_marker(store, &ownership::hold_name(origin, own))?;
    }
    Ok(())
}

/// Copies objects into this server's namespace from its origin, which is the namespace of the
/// server that it was restored or copied from.
///
/// A missing or corrupt object is recorded as lost and skipped. An outage fails the call.
pub(super) fn copy_objects(
    tier: &ObjectTier,
    epoch: TierEpoch,
    rows: &[ObjectRow],
) -> Result<(), ObjectError> {
    // A `get` and a `put` of the same name make a copy, because this store is a `FallbackStore`: it
    // answers a `get` for a missing object with the original in the origin.
    let store = &*tier.store;
    let read = |row: &ObjectRow| {
        PendingRequest::start(|done| store.get(&row.object(epoch), 0..row.length, done))
    };
    // All reads start before the first is awaited, so that they run in parallel.
    let reads: Vec<_> = rows.iter().map(read).collect();

    let mut puts = Vec::new();
    for (row, request) in rows.iter().zip(reads) {
        match request.wait() {
            Ok(bytes) => {
                let name = row.object(epoch).name;
                puts.push((row.id, PendingRequest::start(|done| store.put(&name, bytes, done))));
            }
            Err(error) if error.is_permanent() => tier.report_failure(row.id, &error),
            Err(error) => return Err(error),
        }
    }

    for (id, put) in puts {
        put.wait()?;
        tier.lost().mark_not_lost(id);
    }
    Ok(())
}

/// The progress of a copy. It is derived from the store, so a restart or a new leader continues it.
#[derive(Debug)]
pub(super) struct OriginCopy {
    origin: TierEpoch,
    own: TierEpoch,
    /// The ids of the objects to copy. The oldest are taken last, because they can expire meanwhile.
    missing: Vec<u64>,
}

impl OriginCopy {
    /// Returns the copy that an engine has not completed, if there is one.
    pub(super) fn resume(
        store: &dyn ObjectStore,
        engine: &dyn Engine,
        own: TierEpoch,
    ) -> Result<Option<Self>, UploadError> {
        let Some(origin) = TierEpoch::origin(engine)? else { return Ok(None) };
        hold_origin(store, engine)?;
        put_holders(store, own, rows_in_use(engine)?.iter().filter(|row| row.link.is_some()))?;
        Ok(Some(Self { origin, own, missing: find_missing(store, engine, own)? }))
    }

    /// Describes the copy for the alarm.
    pub(super) fn describe(&self) -> String {
        format!(
            "{} objects are still to be copied from directory {:032x} of the store; keep the old \
             directories until this alarm ends",
            self.missing.len(),
            self.origin.namespace
        )
    }

    /// Copies the next objects. Returns `true` if there were any.
    pub(super) fn advance(
        &mut self,
        tier: &ObjectTier,
        engine: &dyn Engine,
    ) -> Result<bool, UploadError> {
        let ids = std::iter::from_fn(|| self.missing.pop());
        let rows = ids.filter_map(|id| ObjectRow::get(engine, id));
        let rows: Vec<_> = rows.take(tier.options.upload_concurrency).collect();
        copy_objects(tier, self.own, &rows)?;
        Ok(!rows.is_empty())
    }

    /// Ends the copy if this server no longer needs the origin's objects. Returns `true` if it has.
    pub(super) fn try_finish(
        &mut self,
        tier: &ObjectTier,
        engine: &dyn Engine,
    ) -> Result<bool, UploadError> {
        let store = &*tier.store;
        let lacks_objects = !self.missing.is_empty() || tier.lost().first().is_some();
        if lacks_objects {
            return Ok(false);
        }

        // A backup or a copy of this server can be in progress, and suspends deletions with a hold.
        // It can need objects that were awaiting deletion, which only the origin has.
        let is_being_copied = tier.is_deletion_held()
            || Claims::list(store, Claim::of(engine, self.own.namespace)?)?.hold().is_some();
        if is_being_copied {
            return Ok(false);
        }

        // A new listing must confirm that the copy is complete.
        self.missing = find_missing(store, engine, self.own)?;
        if !self.missing.is_empty() {
            return Ok(false);
        }

        // Delete this server's own hold, which has kept the origin from deleting objects.
        let hold = ownership::hold_name(self.origin, self.own);
        PendingRequest::start(|done| store.delete(&hold, done)).wait()?;
        let key = tier_rows::ORIGIN_KEY.into();
        commit(engine, vec![Op::Remove { table: tier_rows::EPOCH, key }])?;
        tracing::warn!(
            "all objects have been copied; if no other server or shard uses directory {:032x} of the \
             store, delete it",
            self.origin.namespace
        );
        Ok(true)
    }
}

/// Returns the id of one row for each object that the new namespace lacks.
fn find_missing(
    store: &dyn ObjectStore,
    engine: &dyn Engine,
    own: TierEpoch,
) -> Result<Vec<u64>, UploadError> {
    let rows = rows_in_use(engine)?;
    let directories = rows.iter().map(|row| own.locate(row.id, row.link).0.directory());
    let listed =
        request_each(directories.collect::<BTreeSet<_>>(), |name, done| store.list(&name, done))?;
    let mut names: BTreeSet<_> = listed.into_iter().flatten().map(|object| object.name).collect();

    // Several rows can link to one object. The insertion succeeds only for the first of them.
    Ok(rows.iter().filter(|row| names.insert(row.object(own).name)).map(|row| row.id).collect())
}
