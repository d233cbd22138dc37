//! The sink for ClickHouse, which inserts rows in the format `JSONEachRow` over HTTP.
//!
//! ClickHouse parses a batch before it stores any of it, so a refused batch leaves no rows.

use std::fmt::Write as _;
use std::ops::RangeInclusive;

use bytes::Bytes;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde::Deserialize;
use serde_json::json;
use service::now_ms;
use service::task::{Rejection, TaskError};

use super::Findings;
use super::cell::{Cell, ColumnType, RawField, date, rfc3339};
use super::column::Column;
use super::http::{Endpoint, Response};
use super::lines::{self, Answer, Discard, Insert, TYPES_CHANGED};
use super::mapper::{Mapper, Row};
use crate::Remote;
use crate::sink::{Outgoing, Rejections, Sink};

/// The error codes that blame a row: those of the parsers of values, of ranges and of constraints.
const ROW_ERRORS: [u32; 28] = [
    6, 25, 26, 27, 36, 38, 41, 53, 69, 70, 72, 117, 128, 130, 131, 153, 190, 306, 321, 349, 376,
    395, 407, 467, 469, 675, 676, 691,
];
/// `TOO_MANY_PARTS`, which is also the answer to a batch with rows for too many partitions.
const TOO_MANY_PARTS: u32 = 252;
/// `LOGICAL_ERROR`, which older versions also report for an unknown element of an `Enum`.
const LOGICAL_ERROR: u32 = 49;
/// The times of `Date`, and those of `Date32` and `DateTime64`, in seconds since the Unix epoch.
const DATE_SECONDS: RangeInclusive<i64> = 0..=5_662_310_399;
const DATE32_SECONDS: RangeInclusive<i64> = -2_208_988_800..=10_413_791_999;

/// The temporary table of a test, which exists only in its session.
const TEST_TABLE: &str = "robustmq_test";
const UNCHECKED_CONSTRAINTS: &str = "ClickHouse has parsed the rows in a temporary table, so the \
                                     constraints and the materialized views were not checked.";
const UNCHECKED_VALUES: &str = "ClickHouse did not allow a temporary table, so it has not parsed the \
                                rows. It can still refuse a value such as an enum or a UUID.";

/// Inserts rows into a table.
#[derive(Debug)]
pub(super) struct ClickHouseSink<'a> {
    inserter: Inserter<'a>,
    mapper: Mapper,
    fields: Vec<Field>,
    /// The columns that `"*"` could fill at the start, if the sink uses it.
    fillable: Option<Vec<String>>,
}

#[derive(Debug)]
struct Inserter<'a> {
    endpoint: Endpoint<'a>,
    table: &'a str,
    /// The path with the `INSERT` statement.
    path: String,
}

/// A column of the table.
#[derive(Debug, PartialEq, Eq)]
struct Field {
    /// The name as a JSON string.
    key: String,
    /// The name of the type, without its parameters and wrappers such as `Nullable`.
    family: String,
}

/// A row of `DESCRIBE TABLE`.
#[derive(Deserialize)]
struct Description {
    name: String,
    r#type: String,
    #[serde(default)]
    default_type: String,
}

impl<'a> ClickHouseSink<'a> {
    /// Reads the types of the columns.
    pub(super) async fn connect(
        remote: &'a Remote,
        table: &'a str,
        mut mapper: Mapper,
    ) -> Result<Self, TaskError> {
        let endpoint = Endpoint::new(remote);
        let operation = format!("open table {table}");
        let described = describe(&endpoint, table).await?;
        let fillable = mapper.has_wildcard().then(|| fillable_columns(&described));
        mapper = mapper.expand(fillable.as_deref().unwrap_or_default())?;
        let fields = find_fields(&described, &mapper.columns)
            .map_err(|reason| endpoint.error(&operation, reason))?;
        mapper.assign_types(|index| fields.get(index).map(|field| column_type(&field.family)));

        let columns =
            Vec::from_iter(mapper.columns.iter().map(|column| quote(&column.name))).join(", ");
        let insert = format!("INSERT INTO {} ({columns}) FORMAT JSONEachRow", quote(table));
        let path = query_path(remote, &insert);

        // An insert without rows checks the permission, and that no column is computed.
        let response = endpoint.post(&path, Bytes::from_static(b"\n")).await?;
        if !response.status.is_success() {
            return Err(endpoint.error(&operation, response.describe()));
        }
        Ok(Self { inserter: Inserter { endpoint, table, path }, mapper, fields, fillable })
    }

    /// Converts the records, and lets ClickHouse parse their rows in a temporary table if it can.
    pub(super) async fn test(mut self, batch: &[Outgoing]) -> Result<Findings, TaskError> {
        let (rejections, unchecked) = match self.insert_temporarily(batch).await {
            Ok(rejections) => (rejections, UNCHECKED_CONSTRAINTS),
            // The sink itself needs neither a session nor the permission for such a table.
            Err(_) => {
                let Self { mapper, fields, .. } = &mut self;
                let format =
                    |line: &mut String, row: Row<'_>, _: &Outgoing| format_row(line, row, fields);
                (lines::deliver(&mut Discard, mapper, batch, format).await?, UNCHECKED_VALUES)
            }
        };
        Ok(Findings { rejections, unchecked: vec![unchecked], mapper: Some(self.mapper) })
    }

    async fn insert_temporarily(&mut self, batch: &[Outgoing]) -> Result<Rejections, TaskError> {
        let Self { inserter, mapper, fields, .. } = self;
        let remote = inserter.endpoint.remote;
        let mut columns = Vec::new();
        for Description { name, r#type, .. } in describe(&inserter.endpoint, inserter.table).await?
        {
            if mapper.columns.iter().any(|column| column.name == name) {
                columns.push(format!("{} {type}", quote(&name)));
            }
        }

        // The table ends with the session, a few seconds after its last request.
        let session = format!("&session_id={TEST_TABLE}_{}&session_timeout=3", now_ms());
        let create = format!("CREATE TEMPORARY TABLE {TEST_TABLE} ({})", columns.join(", "));
        let response =
            inserter.endpoint.post(&(query_path(remote, "") + &session), create.into()).await?;
        if !response.status.is_success() {
            return Err(inserter.endpoint.error("create a temporary table", response.describe()));
        }

        let insert = format!("INSERT INTO {TEST_TABLE} FORMAT JSONEachRow");
        inserter.path = query_path(remote, &insert) + &session;
        lines::deliver(inserter, mapper, batch, |line, row, _| format_row(line, row, fields)).await
    }
}

fn query_path(remote: &Remote, query: &str) -> String {
    let [database, query] =
        [remote.path.as_str(), query].map(|text| utf8_percent_encode(text, NON_ALPHANUMERIC));
    format!("/?database={database}&query={query}")
}

/// Returns the table's current definition of each column.
async fn describe(endpoint: &Endpoint<'_>, table: &str) -> Result<Vec<Description>, TaskError> {
    let operation = format!("open table {table}");
    let describe = format!("DESCRIBE TABLE {} FORMAT JSONEachRow", quote(table));
    let response = endpoint.post(&query_path(endpoint.remote, &describe), Bytes::new()).await?;
    if !response.status.is_success() {
        return Err(endpoint.error(&operation, response.describe()));
    }
    Ok(response.body.lines().filter_map(|line| serde_json::from_str(line).ok()).collect())
}

/// Returns the columns that are not computed.
fn fillable_columns(described: &[Description]) -> Vec<String> {
    let stored =
        described.iter().filter(|column| matches!(column.default_type.as_str(), "" | "DEFAULT"));
    stored.map(|column| column.name.clone()).collect()
}

fn find_fields(described: &[Description], columns: &[Column]) -> Result<Vec<Field>, String> {
    let mut fields = Vec::new();
    for name in columns.iter().map(|column| &column.name) {
        let column = described.iter().find(|column| column.name == *name);
        let column = column.ok_or_else(|| format!("it has no column {name}"))?;
        let family = family(&column.r#type).to_owned();
        fields.push(Field { key: json!(name).to_string(), family });
    }
    Ok(fields)
}

impl Insert for Inserter<'_> {
    async fn insert(&mut self, lines: Bytes) -> Result<Answer, TaskError> {
        let response = self.endpoint.post(&self.path, lines).await?;
        let operation = format!("insert into table {}", self.table);
        let is_in_value = response.body.contains("the value of key");
        match error_code(&response) {
            None if response.status.is_success() => Ok(Answer::Accepted),
            Some(code) if ROW_ERRORS.contains(&code) || (code == LOGICAL_ERROR && is_in_value) => {
                let reason = format!("ClickHouse refused the row with code {code}");
                Ok(Answer::Refused(Rejection::Refused {
                    reason,
                    detail: Some(response.describe()),
                }))
            }
            Some(TOO_MANY_PARTS) => {
                Ok(Answer::TooMany(self.endpoint.error(&operation, response.describe())))
            }
            Some(_) | None => Err(self.endpoint.error(&operation, response.describe())),
        }
    }
}

impl Sink for ClickHouseSink<'_> {
    async fn send(&mut self, batch: &[Outgoing]) -> Result<Rejections, TaskError> {
        let Self { inserter, mapper, fields, fillable } = self;
        let described = describe(&inserter.endpoint, inserter.table).await?;
        let is_unchanged = find_fields(&described, &mapper.columns)
            .is_ok_and(|current| current == *fields)
            && fillable.as_ref().is_none_or(|names| *names == fillable_columns(&described));
        if !is_unchanged {
            let operation = format!("insert into table {}", inserter.table);
            return Err(inserter.endpoint.error(&operation, TYPES_CHANGED));
        }

        lines::deliver(inserter, mapper, batch, |line, row, _| format_row(line, row, fields)).await
    }
}

/// Returns the code of an exception. All versions have it at the start of the body, which can also
/// follow the status 200.
fn error_code(response: &Response) -> Option<u32> {
    let (_, rest) = response.body.split_once("Code: ")?;
    rest.split(|letter: char| !letter.is_ascii_digit()).next()?.parse().ok()
}

/// The name of a column or table has no backslash.
fn quote(identifier: &str) -> String {
    format!("`{}`", identifier.replace('`', "\\`"))
}

fn family(full_type: &str) -> &str {
    let mut names = full_type.split(['(', ')']);
    names.find(|name| !["Nullable", "LowCardinality"].contains(name)).unwrap_or_default()
}

fn column_type(family: &str) -> ColumnType {
    match family {
        "Int8" | "Int16" | "Int32" | "Int64" | "UInt8" | "UInt16" | "UInt32" => ColumnType::Long,
        "Float32" | "Float64" => ColumnType::Double,
        "Bool" => ColumnType::Boolean,
        "Date" | "Date32" | "DateTime" | "DateTime64" => ColumnType::TIMESTAMP,
        "String" | "FixedString" | "UUID" | "IPv4" | "IPv6" | "Enum8" | "Enum16" => {
            ColumnType::String
        }
        // A `Long` has only half of these values.
        "UInt64" => ColumnType::String,
        _ => ColumnType::Json,
    }
}

/// Returns `false` for a number that ClickHouse would silently wrap around.
fn fits(number: i64, family: &str) -> bool {
    match family {
        "Int8" => i8::try_from(number).is_ok(),
        "Int16" => i16::try_from(number).is_ok(),
        "Int32" => i32::try_from(number).is_ok(),
        "UInt8" => u8::try_from(number).is_ok(),
        "UInt16" => u16::try_from(number).is_ok(),
        "UInt32" | "DateTime" => u32::try_from(number).is_ok(),
        "UInt64" => number >= 0,
        "Date" => DATE_SECONDS.contains(&number),
        "Date32" | "DateTime64" => DATE32_SECONDS.contains(&number),
        _ => true,
    }
}

/// Reads a `UInt64`, also from the forms that a `Long` accepts.
fn unsigned(text: &str) -> Option<u64> {
    match RawField::Bytes(text.as_bytes().into()).convert(Some(ColumnType::Long)) {
        Ok(Cell::Long(number)) => u64::try_from(number).ok(),
        Ok(_) | Err(_) => text.trim().parse().ok(),
    }
}

/// Appends a row as a JSON object. A null is left out, so that the column gets its default.
fn format_row(line: &mut String, row: Row<'_>, fields: &[Field]) -> Result<(), String> {
    let mut separator = "";
    line.push('{');
    for ((column, cell), Field { key, family }) in row.iter().zip(fields) {
        if let Some(value) = format_cell(column, cell, family)? {
            _ = write!(line, "{separator}{key}:{value}");
            separator = ",";
        }
    }
    line.push('}');
    Ok(())
}

/// Returns a cell as JSON for a column of this type family, or `None` for a null.
#[inline]
fn format_cell(column: &Column, cell: &Cell<'_>, family: &str) -> Result<Option<String>, String> {
    let in_range = |number: i64| {
        if fits(number, family) {
            Ok(number)
        } else {
            Err(column.refuse(&format!("it is out of the range of {family}")))
        }
    };
    let is_json =
        || column.kind == Some(ColumnType::Json) && column_type(family) == ColumnType::Json;

    let value = match (cell, family) {
        (Cell::Null, _) => return Ok(None),
        (Cell::Boolean(value), _) => u8::from(*value).to_string(),
        (Cell::Long(value), _) => in_range(*value)?.to_string(),
        (Cell::Double(value), _) => json!(value).to_string(),
        (Cell::Timestamp(micros), "Date" | "Date32") => {
            in_range(micros.div_euclid(1_000_000))?;
            json!(date(*micros)).to_string()
        }
        // A Unix time does not depend on the time zone of the column.
        (Cell::Timestamp(micros), "DateTime" | "DateTime64") => {
            let seconds = in_range(micros.div_euclid(1_000_000))?;
            if seconds < 0 {
                return Err(column.refuse("the time is before 1970"));
            } else if family == "DateTime" {
                format!("\"{seconds:010}\"")
            } else {
                format!("\"{seconds:010}.{:06}\"", micros % 1_000_000)
            }
        }
        (Cell::Timestamp(micros), _) => json!(rfc3339(*micros)).to_string(),
        (Cell::Text(text), "UInt64") => {
            let error = || column.refuse("expected an integer in the range of UInt64");
            unsigned(text).ok_or_else(error)?.to_string()
        }
        // A line break in JSON text can only be white space.
        (Cell::Text(json), _) if is_json() => json.replace(['\n', '\r'], " "),
        (Cell::Text(text), _) => json!(text).to_string(),
        (Cell::Bytes(bytes), _) => {
            let text = str::from_utf8(bytes).map_err(|_| column.refuse("expected UTF-8 text"))?;
            json!(text).to_string()
        }
    };
    Ok(Some(value))
}
