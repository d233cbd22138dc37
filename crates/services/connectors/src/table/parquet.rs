//! The sink for Parquet files. It collects rows in memory, and writes one file for each date.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use object_store::{ObjectStore, ObjectStoreExt as _, PutMode};
use parquet::basic::{Compression, LogicalType, Repetition, TimeUnit, Type as PhysicalType};
use parquet::data_type::{BoolType, ByteArray, ByteArrayType, DoubleType, Int64Type};
use parquet::errors::ParquetError;
use parquet::file::properties::WriterProperties;
use parquet::file::writer::{SerializedColumnWriter, SerializedFileWriter};
use parquet::schema::types::Type;
use service::task::{ReadPosition, TaskError};
use service::{MemoryCharge, now_ms};
use storage_object::StoreOptions;
use tokio::task::spawn_blocking;
use tokio::time::Instant;

use super::cell::{Cell, ColumnType, NOT_A_TIME, date, timestamp};
use super::column::Column;
use super::commit_log::{CommitLog, File};
use super::mapper::{Mapper, Row};
use super::{Files, Findings};
use crate::Remote;
use crate::sink::{ExactlyOnce, Outgoing, Rejections, Sink};

/// The key in the names of the directories, which readers present as a column.
const PARTITION_KEY: &str = "date";
const DAY_US: i64 = 86_400_000_000;
/// The number of different dates at which the waiting rows are written.
const DATES_MAX: usize = 32;
/// The memory of a cell without its text.
const CELL_BYTES: usize = 10;
/// The number of rows that are passed to the library at once.
const CHUNK_ROWS: usize = 4_096;
/// The definition levels of a cell in an optional column.
const LEVEL_NULL: i16 = 0;
const LEVEL_PRESENT: i16 = 1;

/// Writes rows to files.
#[derive(Debug)]
pub(super) struct ParquetSink<'a> {
    settings: &'a Files,
    log: CommitLog,
    mapper: Mapper,
    schema: Arc<Type>,
    /// The waiting rows, by the day of their records since the Unix epoch.
    days: BTreeMap<i64, Vec<ColumnBuffer>>,
    bytes: usize,
    due_at: Option<Instant>,
    memory: Option<MemoryCharge>,
}

/// The cells of one column. Only the list for its type is used.
#[derive(Clone, Debug, Default)]
struct ColumnBuffer {
    /// The definition level of each cell: 0 for null, and otherwise 1.
    levels: Vec<i16>,
    booleans: Vec<bool>,
    longs: Vec<i64>,
    doubles: Vec<f64>,
    /// The concatenated texts or byte strings, and the length of each.
    content: Vec<u8>,
    lengths: Vec<usize>,
}

impl<'a> ParquetSink<'a> {
    /// Opens the store, and returns the position that it has.
    pub(super) async fn open(
        remote: &Remote,
        id: String,
        settings: &'a Files,
        mut mapper: Mapper,
        memory: Option<MemoryCharge>,
    ) -> Result<(Self, Option<ReadPosition>), TaskError> {
        let schema = Arc::new(define_files(&mut mapper)?);
        let store = open_store(remote, settings).await?;
        let (log, stored) =
            CommitLog::open(store, remote.to_string(), id, remote.input.charge()).await?;
        let days = BTreeMap::new();
        Ok((Self { settings, log, mapper, schema, days, bytes: 0, due_at: None, memory }, stored))
    }
}

impl Sink for ParquetSink<'_> {
    async fn send(&mut self, batch: &[Outgoing]) -> Result<Rejections, TaskError> {
        let mut added = 0;
        let mapped = self.mapper.map(batch, |_, row| {
            added += add_row(&mut self.days, row)?;
            Ok(())
        });
        let rejections = mapped.await?;
        self.bytes += added;

        // A list can have twice the memory that it uses.
        let has_room = self.memory.as_mut().is_none_or(|memory| memory.try_add(2 * added).is_ok());
        if !has_room || self.bytes >= self.settings.flush_bytes || self.days.len() >= DATES_MAX {
            self.due_at = Some(Instant::now());
        } else if added > 0 && self.due_at.is_none() {
            self.due_at = Some(Instant::now() + self.settings.flush_interval);
        }
        Ok(rejections)
    }

    fn due_at(&self) -> Option<Instant> {
        self.due_at
    }

    async fn commit(&mut self, position: &ReadPosition) -> Result<(), TaskError> {
        if self.due_at.is_some() { self.store(position).await } else { Ok(()) }
    }

    fn commits(&self) -> Option<u64> {
        Some(self.log.commits)
    }
}

impl ExactlyOnce for ParquetSink<'_> {
    async fn store(&mut self, position: &ReadPosition) -> Result<(), TaskError> {
        let schema = self.schema.clone();
        let days = std::mem::take(&mut self.days);
        let encoded = spawn_blocking(move || {
            let files = days.into_iter().map(|(day, columns)| {
                let directory = format!("{PARTITION_KEY}={}", date(day * DAY_US));
                encode(&schema, columns).map(|content| File { directory, content })
            });
            files.collect::<Result<Vec<_>, _>>()
        });
        let files = encoded.await.map_err(|error| TaskError::failed("encode a file", error))?;
        let files = files.map_err(|error| TaskError::failed("encode a file", error))?;

        self.log.append(position, files).await?;
        self.bytes = 0;
        self.due_at = None;
        if let Some(memory) = &mut self.memory {
            memory.set(0);
        }
        Ok(())
    }
}

/// Checks the columns, the records and the permission to write files, and leaves no file.
pub(super) async fn test(
    remote: &Remote,
    settings: &Files,
    mut mapper: Mapper,
    batch: &[Outgoing],
) -> Result<Findings, TaskError> {
    define_files(&mut mapper)?;
    let rejections =
        mapper.map(batch, |_, row| add_row(&mut BTreeMap::new(), row).map(drop)).await?;

    // Opening a local store creates its directory.
    let directory = (remote.scheme == "file").then(|| PathBuf::from(&remote.path));
    let missing = spawn_blocking(move || missing_directories(directory.as_deref())).await;
    let written = try_write(remote, settings).await;
    let missing = missing.unwrap_or_default();
    // A directory that a connector has begun to use is not empty, and stays.
    let _ = spawn_blocking(move || missing.iter().try_for_each(std::fs::remove_dir)).await;

    written.map(|()| Findings { rejections, unchecked: Vec::new(), mapper: Some(mapper) })
}

/// Returns a directory and its parents as far as they do not exist, starting with the innermost one.
fn missing_directories(directory: Option<&Path>) -> Vec<PathBuf> {
    let ancestors = directory.into_iter().flat_map(Path::ancestors);
    ancestors.take_while(|path| !path.exists()).map(Path::to_owned).collect()
}

/// Lists the commits, and creates and deletes an empty file in the way of a commit.
async fn try_write(remote: &Remote, settings: &Files) -> Result<(), TaskError> {
    let store = open_store(remote, settings).await?;
    CommitLog::open(store.clone(), remote.to_string(), "test".to_owned(), remote.input.charge())
        .await?;

    let path = format!("_robustmq-test-{}", now_ms()).into();
    let written = async {
        store.put_opts(&path, Vec::new().into(), PutMode::Create.into()).await?;
        store.delete(&path).await
    };
    written.await.map_err(|error| {
        TaskError::failed(format!("write a file in {remote}"), storage_object::describe(&error))
    })
}

/// Completes the types of the columns, and returns the schema of the files.
fn define_files(mapper: &mut Mapper) -> Result<Type, TaskError> {
    mapper.assign_types(|_| None);
    file_schema(&mapper.columns).map_err(|reason| TaskError::failed("define the files", reason))
}

async fn open_store(remote: &Remote, settings: &Files) -> Result<Arc<dyn ObjectStore>, TaskError> {
    let failed = |reason: String| TaskError::failed(format!("open {remote}"), reason);
    let options = settings.store.clone().ok_or_else(|| failed("it is not allowed".to_owned()))?;
    let options = StoreOptions { request_timeout: remote.timeout, ..options };
    let url = remote.to_string();
    let store = spawn_blocking(move || storage_object::open_plain(&url, &options)).await;
    store.map_err(|error| failed(error.to_string()))?.map_err(failed)
}

/// Adds all cells of a row or none, and returns their size in bytes.
fn add_row(days: &mut BTreeMap<i64, Vec<ColumnBuffer>>, row: Row<'_>) -> Result<usize, String> {
    for (column, cell) in row.iter() {
        let Cell::Text(text) = cell else { continue };
        if matches!(column.kind, Some(ColumnType::Timestamp { .. })) {
            return Err(column.refuse(NOT_A_TIME));
        } else if column.kind == Some(ColumnType::Json) && has_unpaired_surrogate(text) {
            // One such value makes every query of DuckDB for this column fail.
            return Err(column.refuse("a string has half of a UTF-16 surrogate pair"));
        }
    }

    let micros = row.input.record.timestamp_ms.saturating_mul(1_000);
    timestamp(micros).map_err(|reason| format!("invalid timestamp of the record: {reason}"))?;
    let empty = || vec![ColumnBuffer::default(); row.cells.len()];
    let buffers = days.entry(micros.div_euclid(DAY_US)).or_insert_with(empty);
    Ok(buffers.iter_mut().zip(row.cells).map(|(buffer, cell)| buffer.push(cell)).sum())
}

/// Returns `true` if valid JSON text has an escape sequence that is no character (RFC 8259 §8.2).
fn has_unpaired_surrogate(mut json: &str) -> bool {
    let unit = |escape: &str| u16::from_str_radix(escape.strip_prefix('u')?.get(..4)?, 16).ok();
    while let Some((_, escape)) = json.split_once('\\') {
        json = match unit(escape) {
            // A high surrogate must be followed by a low one, as in `ud83d\ude00`.
            Some(0xd800..=0xdbff) => match escape[5..].strip_prefix('\\').and_then(unit) {
                Some(0xdc00..=0xdfff) => &escape[11..],
                Some(_) | None => return true,
            },
            Some(0xdc00..=0xdfff) => return true,
            Some(_) | None => escape.get(1..).unwrap_or_default(),
        };
    }
    false
}

impl ColumnBuffer {
    /// Adds a cell, and returns its size in bytes.
    fn push(&mut self, cell: &Cell<'_>) -> usize {
        let before = self.content.len();
        self.levels.push(if matches!(cell, Cell::Null) { LEVEL_NULL } else { LEVEL_PRESENT });
        match cell {
            Cell::Null => {}
            Cell::Boolean(value) => self.booleans.push(*value),
            Cell::Long(value) | Cell::Timestamp(value) => self.longs.push(*value),
            Cell::Double(value) => self.doubles.push(*value),
            Cell::Text(text) => self.push_bytes(text.as_bytes()),
            Cell::Bytes(bytes) => self.push_bytes(bytes),
        }
        CELL_BYTES + self.content.len() - before
    }

    fn push_bytes(&mut self, bytes: &[u8]) {
        self.content.extend_from_slice(bytes);
        self.lengths.push(bytes.len());
    }

    fn write(
        self,
        kind: PhysicalType,
        writer: &mut SerializedColumnWriter<'_>,
    ) -> Result<(), ParquetError> {
        let levels = Some(&self.levels[..]);
        if kind == PhysicalType::BOOLEAN {
            writer.typed::<BoolType>().write_batch(&self.booleans, levels, None)?;
        } else if kind == PhysicalType::INT64 {
            writer.typed::<Int64Type>().write_batch(&self.longs, levels, None)?;
        } else if kind == PhysicalType::DOUBLE {
            writer.typed::<DoubleType>().write_batch(&self.doubles, levels, None)?;
        } else {
            let mut content = Bytes::from(self.content);
            let mut values =
                self.lengths.iter().map(|length| ByteArray::from(content.split_to(*length)));
            for levels in self.levels.chunks(CHUNK_ROWS) {
                // A null has a level, but no value.
                let count = levels.iter().filter(|level| **level == LEVEL_PRESENT).count();
                let values = Vec::from_iter(values.by_ref().take(count));
                writer.typed::<ByteArrayType>().write_batch(&values, Some(levels), None)?;
            }
        }
        Ok(())
    }
}

/// Returns the schema of the files, in which every column is optional.
fn file_schema(columns: &[Column]) -> Result<Type, String> {
    let mut fields = Vec::new();
    for Column { name, kind, .. } in columns {
        if name.eq_ignore_ascii_case(PARTITION_KEY) {
            return Err(format!("readers take {name} from the directory; rename it in `columns`"));
        }

        let (physical, logical) = match kind {
            None => return Err(format!("column {name} has no type; add it to `types`")),
            Some(ColumnType::Boolean) => (PhysicalType::BOOLEAN, None),
            Some(ColumnType::Long) => (PhysicalType::INT64, None),
            Some(ColumnType::Double) => (PhysicalType::DOUBLE, None),
            Some(ColumnType::String) => (PhysicalType::BYTE_ARRAY, Some(LogicalType::String)),
            Some(ColumnType::Json) => (PhysicalType::BYTE_ARRAY, Some(LogicalType::Json)),
            Some(ColumnType::Bytes) => (PhysicalType::BYTE_ARRAY, None),
            Some(ColumnType::Timestamp { .. }) => {
                let is_utc = true;
                (PhysicalType::INT64, Some(LogicalType::timestamp(is_utc, TimeUnit::MICROS)))
            }
        };
        let field = Type::primitive_type_builder(name, physical).with_logical_type(logical);
        let field = field.with_repetition(Repetition::OPTIONAL).build();
        fields.push(Arc::new(field.map_err(|error| error.to_string())?));
    }

    Type::group_type_builder("schema")
        .with_fields(fields)
        .build()
        .map_err(|error| error.to_string())
}

/// Returns a file with one row group.
fn encode(schema: &Arc<Type>, columns: Vec<ColumnBuffer>) -> Result<Vec<u8>, ParquetError> {
    let properties = WriterProperties::builder().set_compression(Compression::SNAPPY).build();
    let mut file = SerializedFileWriter::new(Vec::new(), schema.clone(), Arc::new(properties))?;
    let mut group = file.next_row_group()?;
    for (field, buffer) in schema.get_fields().iter().zip(columns) {
        let Some(mut writer) = group.next_column()? else { break };
        buffer.write(field.get_physical_type(), &mut writer)?;
        writer.close()?;
    }
    group.close()?;
    file.into_inner()
}
