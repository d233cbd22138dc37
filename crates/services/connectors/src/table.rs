//! The sinks that turn each record into a row (ADR 144).
//!
//! ```text
//! cell        the types and values of columns
//! column      the source of a column, and the search for it in a payload
//! template    the body of a webhook, whose placeholders have the same sources
//! mapper      turns records into rows, with the schema of their stream
//! lines       inserts rows in a text format, and finds those that the target refuses
//! http        requests to a database
//! commit_log  publishes files and a position atomically in an object store
//! upsert      the statement that replaces rows in PostgreSQL
//! postgres, clickhouse, influxdb, parquet
//!             one target each
//! ```

mod cell;
mod clickhouse;
mod column;
mod commit_log;
pub(crate) mod http;
mod influxdb;
mod lines;
mod mapper;
mod parquet;
mod postgres;
mod template;
mod upsert;

use std::time::Duration;

use serde_json::Value as Json;
use service::ServiceContext;
use service::task::{Input, InputRecord, StreamReader, TaskError};
use storage_object::StoreOptions;

use self::cell::Cell;
use self::clickhouse::ClickHouseSink;
use self::column::Source;
use self::influxdb::InfluxDbSink;
use self::mapper::{Mapper, SchemaOrigin};
use self::parquet::ParquetSink;
use self::postgres::PostgresSink;
use crate::connector_client::ConnectorClient;
use crate::{Definition, sink};

pub use self::cell::ColumnType;
pub use self::column::{COLUMNS_MAX, Column};
pub use self::template::BodyTemplate;

/// The destination of rows, and their columns.
#[derive(Debug)]
pub struct Table {
    /// The kind of system.
    pub target: Target,
    /// The table or measurement; empty for Parquet.
    pub name: String,
    /// The columns. Without any, Parquet files get the fields of the stream's schema.
    pub columns: Vec<Column>,
}

/// A system that stores rows.
#[derive(Debug)]
pub enum Target {
    /// PostgreSQL or TimescaleDB.
    Postgres {
        /// The columns of a unique key. If there are any, a row replaces the one with the same key.
        upsert: Vec<String>,
    },
    /// ClickHouse, through its HTTP interface.
    ClickHouse,
    /// A receiver of InfluxDB's line protocol.
    InfluxDb {
        /// The number of leading columns that are tags.
        tags: usize,
    },
    /// Parquet files in an object store.
    Parquet(Files),
}

/// The settings of Parquet files.
#[derive(Debug)]
pub struct Files {
    /// The access to the store, or `None` if the configuration has not granted it.
    pub store: Option<StoreOptions>,
    /// Maximum time for which a row waits for its file.
    pub flush_interval: Duration,
    /// The uncompressed size of the waiting rows at which they are written, in bytes.
    pub flush_bytes: usize,
}

impl Table {
    /// Returns `true` if a column has the client id or the user of a record's sender.
    pub(crate) fn needs_sender(&self) -> bool {
        self.columns.iter().any(|column| matches!(column.source, Source::ClientId | Source::User))
    }

    /// Returns the kind of the connector in its status.
    pub(crate) fn kind(&self) -> &'static str {
        match self.target {
            Target::Postgres { .. } => "postgres_sink",
            Target::ClickHouse => "clickhouse_sink",
            Target::InfluxDb { .. } => "influxdb_sink",
            Target::Parquet(_) => "parquet_sink",
        }
    }
}

/// Runs a sink until it fails. `reader` is at the local position.
pub(crate) async fn run(
    context: &ServiceContext,
    local: &mut ConnectorClient,
    reader: StreamReader,
    input: &Input,
    table: &Table,
) -> Result<(), TaskError> {
    let definition = local.definition.clone();
    let remote = &definition.remote;
    let memory = context.memory(&definition.tenant);
    // Several servers and tenants can have connectors of one name with the same target.
    let id = format!("{}-{}", definition.state_name, local.server_id);

    let system = local.system.clone();
    let client = local.client.clone();
    let origin = SchemaOrigin { input: input.clone(), system, client };
    let mapper = Mapper::open(&table.columns, origin).await?;

    match &table.target {
        Target::Postgres { upsert } => {
            let mut sink = PostgresSink::connect(remote, id, &table.name, upsert, mapper).await?;
            let stored = sink.read_position().await?;
            sink::resume(local, reader, input, stored, sink, memory).await
        }
        Target::ClickHouse => {
            let sink = ClickHouseSink::connect(remote, &table.name, mapper).await?;
            sink::run(local, reader, sink, memory).await
        }
        Target::InfluxDb { tags } => {
            let sink = InfluxDbSink::connect(remote, &table.name, *tags, mapper).await?;
            sink::run(local, reader, sink, memory).await
        }
        Target::Parquet(files) => {
            local.monitor.set_intended_delay(files.flush_interval);
            // The rows that wait for their file outlive a batch, so they have their own charge.
            let charge = context.memory(&definition.tenant);
            let (sink, stored) = ParquetSink::open(remote, id, files, mapper, charge).await?;
            sink::resume(local, reader, input, stored, sink, memory).await
        }
    }
}

/// Checks the credentials and the table, and stores nothing.
pub(crate) async fn probe(definition: &Definition, table: &Table) -> Result<(), TaskError> {
    let remote = &definition.remote;
    let name = &table.name;
    let mapper = Mapper::new(&table.columns, None)?;
    match &table.target {
        Target::Postgres { upsert } => {
            PostgresSink::connect(remote, String::new(), name, upsert, mapper).await.map(drop)
        }
        Target::ClickHouse => ClickHouseSink::connect(remote, name, mapper).await.map(drop),
        Target::InfluxDb { tags } => {
            InfluxDbSink::connect(remote, name, *tags, mapper).await.map(drop)
        }
        Target::Parquet(files) => {
            parquet::open_log(remote, "probe".to_owned(), files).await.map(drop)
        }
    }
}

/// Returns the row of a record as a JSON object. It knows neither the types of the target nor the schema
/// of the stream.
pub(crate) fn preview(table: &Table, input: &InputRecord) -> Result<String, String> {
    let mut mapper = Mapper::new(&table.columns, None).map_err(|error| error.0)?;
    mapper.assign_types(|_| None);

    let value = |cell: &Cell<'_>| match cell {
        Cell::Null => Json::Null,
        Cell::Boolean(value) => Json::from(*value),
        Cell::Long(value) => Json::from(*value),
        Cell::Double(value) => Json::from(*value),
        Cell::Text(text) => Json::from(&**text),
        Cell::Bytes(bytes) => Json::from(String::from_utf8_lossy(bytes)),
        Cell::Timestamp(micros) => Json::from(cell::rfc3339(*micros)),
    };
    mapper.map_record(input, |row| {
        let fields = row.iter().map(|(column, cell)| (column.name.clone(), value(cell)));
        Ok(fields.collect::<Json>().to_string())
    })
}
