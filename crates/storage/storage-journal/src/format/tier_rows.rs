//! The rows that describe the object tier. They are ordinary table rows, so they are replicated.
//!
//! ```text
//! table         key                    value, after [version: u8 = 3]
//! tier          "epoch"                [namespace: u128][epoch: u32]
//! tier          "origin"               the epoch from whose namespace the objects are being copied
//! tier          "reserved"             [object: u64], the highest id whose upload has begun
//! tier          "adopted"              [number: u32], the number of links so far
//! tier          "claim"                [namespace: u128][number: u32][token: u128][directory: u64]
//! tier.objects  [object: u64]          [length: u64][delete at: i64][source: u8]
//!                                      [n: u32]([log: u64][last: u64])*[link][stale since: i64, optional]
//! tier.extents  [log: u64][last: u64]  [base: u64][object: u64][object length: u64]
//!                                      [section: u64, u32][bytes: u32][compressed bytes: u32]
//!                                      [max timestamp: i64]
//!                                      [newest append: i64][oldest append: i64][live records: u64]
//!                                      [link]
//!
//! link          only for ids of epoch 0: [directory: u128][pack: u64][clock shift: i64][mixed: u8]
//! ```
//!
//! Integers in keys are big-endian, and those in values little-endian. An object is a
//! [pack](crate::files::data_file) with the name `<namespace>/<shard>/<epoch>-<number>.4k.pack`.
//! A staged object has such a name too, but consists of batches alone, and no extent refers to it.
//! The extents of a log in objects do not overlap.

use std::ops::Range;

use bytes::{Buf, BufMut, Bytes};
use storage::state::Extent;
use storage::{Engine, LogId, Offset, Op, Table};

use crate::format::codec::{EntryError, FieldReader, put_length};
use crate::objects::{ObjectInfo, SMALL_BLOCKS_SUFFIX};
use crate::tier::PlannedObject;

pub(crate) const EPOCH: Table = "tier";
pub(crate) const EPOCH_KEY: &[u8] = b"epoch";
pub(crate) const ORIGIN_KEY: &[u8] = b"origin";
const ADOPTED_KEY: &[u8] = b"adopted";
const CLAIM_KEY: &[u8] = b"claim";
const RESERVED_KEY: &[u8] = b"reserved";
pub(crate) const OBJECTS: Table = "tier.objects";
pub(crate) const EXTENTS: Table = "tier.extents";

const VERSION: u8 = 3;
/// The bit that distinguishes the id of an object from the id of a local file.
const OBJECT_BIT: u64 = 1 << 63;

/// A row of the object tier is invalid, or a newer version has written it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("a row of the object tier is corrupt or requires a newer server version")]
pub struct TierRowError;

impl From<EntryError> for TierRowError {
    fn from(_: EntryError) -> Self {
        Self
    }
}

/// Returns `true` for the tables of this module.
pub(crate) fn is_tier_table(table: &str) -> bool {
    matches!(table, EPOCH | OBJECTS | EXTENTS)
}

fn fields(value: Bytes) -> Result<FieldReader, TierRowError> {
    let mut fields = FieldReader { rest: value, field: "tier row" };
    if fields.u8()? == VERSION { Ok(fields) } else { Err(TierRowError) }
}

/// The directory of the objects, and the number of the uploader that may add to it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TierEpoch {
    /// The random name of the directory, which no other cluster or restored copy shares.
    pub namespace: u128,
    /// A number that each uploader increments, with a committed write, before its first upload.
    pub epoch: u32,
}

impl TierEpoch {
    /// Reads the row. Returns `None` if nothing has ever been uploaded.
    ///
    /// # Errors
    ///
    /// Returns [`TierRowError`] if the row cannot be decoded.
    pub fn of(engine: &dyn Engine) -> Result<Option<Self>, TierRowError> {
        engine.get(EPOCH, EPOCH_KEY).map(Self::decode).transpose()
    }

    /// Reads the epoch from which the objects are being copied, if a copy is in progress.
    pub(crate) fn origin(engine: &dyn Engine) -> Result<Option<Self>, TierRowError> {
        engine.get(EPOCH, ORIGIN_KEY).map(Self::decode).transpose()
    }

    pub(crate) fn decode(value: Bytes) -> Result<Self, TierRowError> {
        let mut fields = fields(value)?;
        Ok(Self { namespace: fields.u128()?, epoch: fields.u32()? })
    }

    /// Returns the operation that stores the row.
    pub fn put(&self) -> Op {
        self.put_at(EPOCH_KEY)
    }

    /// Returns the operation that records that the objects up to this epoch are copied from here.
    pub(crate) fn put_as_origin(&self) -> Op {
        self.put_at(ORIGIN_KEY)
    }

    fn put_at(&self, key: &'static [u8]) -> Op {
        let mut value = vec![VERSION];
        value.put_u128_le(self.namespace);
        value.put_u32_le(self.epoch);
        Op::Put { table: EPOCH, key: Bytes::from_static(key), value: value.into() }
    }

    /// Returns the directory of the objects. There is only shard 0.
    pub(crate) fn directory(&self) -> String {
        format!("{:032x}/0", self.namespace)
    }

    /// Returns the id of the object with a number in this epoch.
    pub(crate) fn object_id(&self, number: u32) -> u64 {
        OBJECT_BIT | u64::from(self.epoch) << 32 | u64::from(number)
    }

    /// Returns the name and the length of an object of any epoch.
    pub fn object(&self, id: u64, length: u64) -> ObjectInfo {
        let directory = self.directory();
        let epoch = epoch_of(id);
        let number = id as u32;
        let name = format!("{directory}/{epoch:010}-{number:010}{SMALL_BLOCKS_SUFFIX}");
        ObjectInfo { name, length }
    }

    /// Returns the namespace and the id under which the object of a row is stored.
    pub fn locate(self, id: u64, link: Option<Link>) -> (Self, u64) {
        let Some(link) = link else { return (self, id) };
        (Self { namespace: self.namespace ^ link.directory, ..self }, link.pack)
    }

    /// Returns the id of the object with a name, or `None` if no uploader creates this name.
    pub fn parse_name(&self, name: &str) -> Option<u64> {
        let (_, file_name) = name.rsplit_once('/')?;
        let (stem, _) = file_name.split_once('.')?;
        let (epoch, number) = stem.split_once('-')?;
        let id = Self { epoch: epoch.parse().ok()?, ..*self }.object_id(number.parse().ok()?);
        (epoch_of(id) > 0 && self.object(id, 0).name == name).then_some(id)
    }
}

/// Returns the operation that precedes the upload of the object with an id.
pub(crate) fn reserve(id: u64) -> Op {
    let mut value = vec![VERSION];
    value.put_u64_le(id);
    Op::Put { table: EPOCH, key: Bytes::from_static(RESERVED_KEY), value: value.into() }
}

/// Returns the highest id that an uploader of this data can have used.
pub(crate) fn reserved(engine: &dyn Engine, epoch: TierEpoch) -> Result<u64, TierRowError> {
    let Some(value) = engine.get(EPOCH, RESERVED_KEY) else { return Ok(epoch.object_id(u32::MAX)) };
    Ok(fields(value)?.u64()?)
}

/// Returns new ids for links, and the operation that uses them up. No upload has epoch 0.
pub(crate) fn link_ids(engine: &dyn Engine, count: u32) -> Result<(Range<u64>, Op), TierRowError> {
    let used = match engine.get(EPOCH, ADOPTED_KEY) {
        Some(value) => fields(value)?.u32()?,
        None => 0,
    };
    let end = used.checked_add(count).ok_or(TierRowError)?;
    let value = [&[VERSION][..], &end.to_le_bytes()].concat().into();
    let op = Op::Put { table: EPOCH, key: Bytes::from_static(ADOPTED_KEY), value };
    Ok((OBJECT_BIT + u64::from(used)..OBJECT_BIT + u64::from(end), op))
}

/// The place of an object from which a shard has adopted one extent (ADR 148).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Link {
    /// The XOR of its namespace and that of the shard. A restored shard has a new namespace, so it
    /// shares no object with the original.
    pub(crate) directory: u128,
    /// The id with which it was uploaded.
    pub(crate) pack: u64,
    /// The value that converts its append times to the clock of the shard.
    pub(crate) clock_shift_ms: i64,
    /// `true` if it also has the records of other logs.
    pub(crate) is_mixed: bool,
}

impl Link {
    fn decode(id: u64, fields: &mut FieldReader) -> Result<Option<Self>, TierRowError> {
        if epoch_of(id) > 0 {
            return Ok(None);
        }
        let directory = fields.u128()?;
        let pack = fields.u64()?;
        let clock_shift_ms = fields.i64()?;
        Ok(Some(Self { directory, pack, clock_shift_ms, is_mixed: fields.u8()? != 0 }))
    }

    fn put(&self, value: &mut Vec<u8>) {
        value.put_u128_le(self.directory);
        value.put_u64_le(self.pack);
        value.put_i64_le(self.clock_shift_ms);
        value.put_u8(self.is_mixed.into());
    }
}

/// The right of one process to change the objects of a namespace (ADR 113).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Claim {
    pub(crate) namespace: u128,
    /// The number of claims so far.
    pub(crate) number: u32,
    /// The random id of the process.
    pub(crate) token: u128,
    /// A value that a copy of the data directory does not share, or 0 if there is none.
    pub(crate) directory_id: u64,
}

impl Claim {
    /// Reads the last claim of a namespace. Its number is 0 if there is none.
    pub(crate) fn of(engine: &dyn Engine, namespace: u128) -> Result<Self, TierRowError> {
        let none = Self { namespace, ..Self::default() };
        let Some(value) = engine.get(EPOCH, CLAIM_KEY) else { return Ok(none) };
        let mut fields = fields(value)?;
        if fields.u128()? != namespace {
            return Ok(none);
        }
        let number = fields.u32()?;
        let token = fields.u128()?;
        Ok(Self { namespace, number, token, directory_id: fields.u64()? })
    }

    pub(crate) fn put(&self) -> Op {
        let mut value = vec![VERSION];
        value.put_u128_le(self.namespace);
        value.put_u32_le(self.number);
        value.put_u128_le(self.token);
        value.put_u64_le(self.directory_id);
        Op::Put { table: EPOCH, key: Bytes::from_static(CLAIM_KEY), value: value.into() }
    }
}

/// Returns the epoch in which an object was uploaded.
pub(crate) fn epoch_of(object: u64) -> u32 {
    ((object & !OBJECT_BIT) >> 32) as u32
}

/// The source of the records of an object.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ObjectSource {
    /// They were copied from the log to a pack.
    #[default]
    DataFiles = 0,
    /// The pack replaces extents of other packs.
    Rewrite = 1,
    /// They are the writes of bucket streams, for which the logs have placeholders (ADR 176).
    Staging = 2,
}

impl ObjectSource {
    fn decode(code: u8) -> Result<Self, TierRowError> {
        let all = [Self::DataFiles, Self::Rewrite, Self::Staging];
        all.into_iter().find(|source| *source as u8 == code).ok_or(TierRowError)
    }
}

/// An object that has been committed and not deleted.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct ObjectRow {
    /// The id. Without a link, it is the file id of the pack, and later objects have higher ids.
    pub id: u64,
    /// The place of an adopted object.
    pub link: Option<Link>,
    /// The length in bytes.
    pub length: u64,
    /// The engine time from which the object can be deleted, or `None` while extents refer to it.
    pub delete_at_ms: Option<i64>,
    /// The engine time at which the object was first seen with deleted records.
    pub(crate) stale_since_ms: Option<i64>,
    /// The source of its records.
    pub source: ObjectSource,
    /// The log and the last offset of each extent at the time of the upload. Merges move extents to
    /// other objects, so only [`Self::current_extents`] tells which ones the object still serves.
    /// A staged object has the offset of its last record in each log instead.
    pub(crate) extents: Vec<(LogId, Offset)>,
}

impl ObjectRow {
    /// Returns the name and the length of the object.
    pub fn object(&self, epoch: TierEpoch) -> ObjectInfo {
        let (place, pack) = epoch.locate(self.id, self.link);
        place.object(pack, self.length)
    }

    /// Reads all rows.
    ///
    /// # Errors
    ///
    /// Returns [`TierRowError`] if a row cannot be decoded.
    pub fn all(engine: &dyn Engine) -> Result<Vec<Self>, TierRowError> {
        let mut all: Vec<Self> = Vec::new();
        loop {
            let page = Self::page(engine, all.last().map_or(0, |last| last.id + 1), 1_000)?;
            if page.is_empty() {
                return Ok(all);
            }
            all.extend(page.into_iter().map(|row| Self { extents: Vec::new(), ..row }));
        }
    }

    /// Reads up to `limit` rows, starting at the id `from`.
    ///
    /// # Errors
    ///
    /// Returns [`TierRowError`] if a row cannot be decoded.
    pub fn page(engine: &dyn Engine, from: u64, limit: usize) -> Result<Vec<Self>, TierRowError> {
        engine.scan(OBJECTS, &from.to_be_bytes(), limit).into_iter().map(Self::decode).collect()
    }

    /// Returns the row that schedules the deletion of an object whose upload was not committed.
    pub fn orphan(id: u64, delete_at_ms: i64) -> Self {
        Self { id, delete_at_ms: Some(delete_at_ms), ..Self::default() }
    }

    /// Returns the row of a staged object.
    pub(crate) fn staged(PlannedObject { id, length, last_offsets }: PlannedObject) -> Self {
        Self { id, length, source: ObjectSource::Staging, extents: last_offsets, ..Self::default() }
    }

    /// Returns `true` if the value of a row says that its object has not been released.
    pub(crate) fn is_unreleased(value: Bytes) -> bool {
        let delete_at_ms = |mut fields: FieldReader| fields.u64().and_then(|_| fields.i64()).ok();
        fields(value).ok().and_then(delete_at_ms) == Some(i64::MAX)
    }

    /// Reads the row of an object that is in use.
    pub(crate) fn get(engine: &dyn Engine, id: u64) -> Option<Self> {
        Self::in_use(id, engine.get(OBJECTS, &id.to_be_bytes()))
    }

    /// Decodes the row of an object, unless it is absent or the object has been released.
    pub(crate) fn in_use(id: u64, value: Option<Bytes>) -> Option<Self> {
        let row = Self::decode((Bytes::copy_from_slice(&id.to_be_bytes()), value?)).ok();
        row.filter(|row| row.delete_at_ms.is_none())
    }

    pub(crate) fn decode((mut key, value): (Bytes, Bytes)) -> Result<Self, TierRowError> {
        let mut fields = fields(value)?;
        let id = key.try_get_u64().map_err(|_| TierRowError)?;
        Ok(Self {
            id,
            length: fields.u64()?,
            delete_at_ms: Some(fields.i64()?).filter(|at| *at != i64::MAX),
            source: ObjectSource::decode(fields.u8()?)?,
            extents: fields.list(16, |fields| Ok((LogId(fields.u64()?), fields.u64()?)))?,
            link: Link::decode(id, &mut fields)?,
            stale_since_ms: fields.i64().ok(),
        })
    }

    /// Returns the operation that stores the row.
    pub fn put(&self) -> Op {
        let mut value = vec![VERSION];
        value.put_u64_le(self.length);
        value.put_i64_le(self.delete_at_ms.unwrap_or(i64::MAX));
        value.put_u8(self.source as u8);
        put_length(&mut value, self.extents.len());
        for (log, last) in &self.extents {
            value.put_u64_le(log.0);
            value.put_u64_le(*last);
        }
        if let Some(link) = &self.link {
            link.put(&mut value);
        }
        if let Some(since_ms) = self.stale_since_ms {
            value.put_i64_le(since_ms);
        }
        Op::Put { table: OBJECTS, key: self.key(), value: value.into() }
    }

    /// Returns the extents that refer to this object. `get` reads a row of [`EXTENTS`].
    pub(crate) fn current_extents(
        &self,
        get: impl Fn(&[u8]) -> Option<Bytes>,
    ) -> Result<Vec<ObjectExtent>, TierRowError> {
        let keys = self.extents.iter().map(|(log, last)| extent_key(*log, *last));
        let rows = keys.filter_map(|key| Some((Bytes::copy_from_slice(&key), get(&key)?)));
        let mut extents = rows.map(ObjectExtent::decode).collect::<Result<Vec<_>, _>>()?;
        extents.retain(|found| found.extent.file == self.id);
        Ok(extents)
    }

    pub(crate) fn key(&self) -> Bytes {
        Bytes::copy_from_slice(&self.id.to_be_bytes())
    }
}

/// The batches of one log in one object.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ObjectExtent {
    pub(crate) log: LogId,
    /// The offsets and the position. Its `file` is the id of the object.
    pub(crate) extent: Extent,
    pub(crate) object_length: u64,
    pub(crate) link: Option<Link>,
    pub(crate) oldest_appended_ms: i64,
    /// The number of live records at the time of the upload.
    pub(crate) live_records: u64,
}

/// Returns the key of the extent that ends at `last`. A scan from it finds the first extent that
/// ends at or after `last`.
pub(crate) fn extent_key(log: LogId, last: Offset) -> [u8; 16] {
    (u128::from(log.0) << 64 | u128::from(last)).to_be_bytes()
}

impl ObjectExtent {
    pub(crate) fn object(&self, epoch: TierEpoch) -> ObjectInfo {
        let (place, pack) = epoch.locate(self.extent.file, self.link);
        place.object(pack, self.object_length)
    }

    /// Returns the offsets that the object serves. After a salvage, its index has further ones.
    pub(crate) fn offsets(&self) -> Range<Offset> {
        self.extent.base..self.extent.last + 1
    }

    pub(crate) fn decode((mut key, value): (Bytes, Bytes)) -> Result<Self, TierRowError> {
        let log = LogId(key.try_get_u64().map_err(|_| TierRowError)?);
        let last = key.try_get_u64().map_err(|_| TierRowError)?;

        let mut fields = fields(value)?;
        let base = fields.u64()?;
        let file = fields.u64()?;
        let object_length = fields.u64()?;
        let extent = Extent {
            base,
            last,
            file,
            section: (fields.u64()?, fields.u32()?),
            bytes: fields.u32()?,
            compressed_bytes: fields.u32()?,
            max_timestamp_ms: fields.i64()?,
            appended_ms: fields.i64()?,
        };
        let oldest_appended_ms = fields.i64()?;
        let live_records = fields.u64()?;
        let link = Link::decode(file, &mut fields)?;
        Ok(Self { log, extent, object_length, link, oldest_appended_ms, live_records })
    }

    pub(crate) fn put(&self) -> Op {
        let Extent {
            base,
            last,
            file,
            section,
            bytes,
            compressed_bytes,
            max_timestamp_ms,
            appended_ms,
        } = self.extent;
        let (section_position, section_length) = section;

        let mut value = vec![VERSION];
        for number in [base, file, self.object_length, section_position] {
            value.put_u64_le(number);
        }
        value.put_u32_le(section_length);
        value.put_u32_le(bytes);
        value.put_u32_le(compressed_bytes);
        for time in [max_timestamp_ms, appended_ms, self.oldest_appended_ms] {
            value.put_i64_le(time);
        }
        value.put_u64_le(self.live_records);
        if let Some(link) = &self.link {
            link.put(&mut value);
        }

        let key = Bytes::copy_from_slice(&extent_key(self.log, last));
        Op::Put { table: EXTENTS, key, value: value.into() }
    }

    pub(crate) fn remove(&self) -> Op {
        let key = Bytes::copy_from_slice(&extent_key(self.log, self.extent.last));
        Op::Remove { table: EXTENTS, key }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn object_name_round_trips_and_selects_small_blocks() {
        let epoch = TierEpoch { namespace: 1, epoch: 2 };
        let name = epoch.object(epoch.object_id(3), 0).name;
        assert!(name.ends_with("/0000000002-0000000003.4k.pack"), "{name}");
        assert_eq!(epoch.parse_name(&name), Some(epoch.object_id(3)));
        assert_eq!(crate::objects::block_bytes(&name), 4 << 10);
    }
}
