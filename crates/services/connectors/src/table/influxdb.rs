//! The sink for InfluxDB's line protocol over HTTP.
//!
//! A point replaces one with the same measurement, tags and time. The line of a record is always the
//! same, so a repeated or partly written batch adds no points.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use bytes::Bytes;
use serde_json::value::RawValue;
use service::task::{Rejection, TaskError};

use super::Findings;
use super::cell::{Cell, ColumnType, NOT_A_TIME, RawField};
use super::column::{ALL_FIELDS, COLUMNS_MAX};
use super::http::{Endpoint, Response};
use super::lines::{self, Answer, Discard, Insert, escape};
use super::mapper::{Mapper, Row};
use crate::Remote;
use crate::sink::{Outgoing, Rejections, Sink};

/// The column that has the time of a point.
const TIME: &str = "time";
/// The statuses that blame the content of a request.
const REFUSING_STATUSES: [u16; 3] = [400, 413, 422];
/// The phrases with which InfluxDB explains the frequent refusals.
const REFUSAL_CAUSES: [&str; 3] =
    ["field type conflict", "beyond retention policy", "unable to parse"];
/// The characters that are escaped in the key of a tag or field, and in the value of a tag.
const KEY_SPECIAL: &[u8] = b", =";
/// The distance between the times of records that differ only in their partition, in nanoseconds.
const PARTITION_STEP_NS: i128 = 10_007;
/// Maximum depth of the objects that `"*"` turns into fields, and maximum length of their names in bytes.
const OBJECT_DEPTH_MAX: usize = 8;
const FIELD_NAME_BYTES_MAX: usize = 255;

const UNCHECKED_POINTS: &str = "InfluxDB cannot roll back, so it got no point. It can still refuse a \
                                field that it has with another type, or a time outside its retention.";
const UNCHECKED_DATABASE: &str =
    "The server refuses a request without points, so the database or bucket was not checked.";

/// Writes points of one measurement.
#[derive(Debug)]
pub(super) struct InfluxDbSink<'a> {
    writer: Writer<'a>,
    mapper: Mapper,
    measurement: &'a str,
    /// The number of leading columns that are tags.
    tags: usize,
}

#[derive(Debug)]
struct Writer<'a> {
    endpoint: Endpoint<'a>,
    /// The body with which a request without points was refused. The same answer to a point blames the
    /// settings, such as a missing database or plain HTTP on a port for TLS.
    empty_refusal: Option<String>,
}

impl<'a> InfluxDbSink<'a> {
    /// Checks the credentials and the database.
    pub(super) async fn connect(
        remote: &'a Remote,
        measurement: &'a str,
        tags: usize,
        mut mapper: Mapper,
    ) -> Result<Self, TaskError> {
        let time_index = mapper.columns.iter().position(|column| column.name == TIME);
        mapper.assign_types(|index| {
            if index < tags {
                Some(ColumnType::String)
            } else if Some(index) == time_index {
                Some(ColumnType::TIMESTAMP)
            } else {
                None
            }
        });

        // Test with a request without points. Some versions accept it and others refuse only its
        // content, so remember that refusal instead of failing.
        let mut writer = Writer { endpoint: Endpoint::new(remote), empty_refusal: None };
        let response = writer.post(Bytes::new()).await?;
        if let Answer::Refused(_) = writer.answer(&response)? {
            writer.empty_refusal = Some(response.body);
        }
        Ok(Self { writer, mapper, measurement, tags })
    }

    /// Converts the records to points, and writes none.
    pub(super) async fn test(self, batch: &[Outgoing]) -> Result<Findings, TaskError> {
        let Self { writer, mut mapper, measurement, tags } = self;
        let format = |line: &mut String, row: Row<'_>, _: &Outgoing| {
            format_point(line, measurement, tags, row)
        };
        let rejections = lines::deliver(&mut Discard, &mut mapper, batch, format).await?;

        let mut unchecked = vec![UNCHECKED_POINTS];
        if writer.empty_refusal.is_some() {
            unchecked.push(UNCHECKED_DATABASE);
        }
        Ok(Findings { rejections, unchecked, mapper: Some(mapper) })
    }
}

impl Writer<'_> {
    async fn post(&self, lines: Bytes) -> Result<Response, TaskError> {
        let path = &self.endpoint.remote.path;
        let mut response = self.endpoint.post(path, lines).await?;
        // An error page can repeat the URL, whose parameters can be secrets.
        for pair in path.split(['?', '&']).filter(|pair| pair.contains('=')) {
            response.body = response.body.replace(pair, "***");
        }
        Ok(response)
    }

    fn answer(&self, response: &Response) -> Result<Answer, TaskError> {
        let blames_settings = self.empty_refusal.as_ref() == Some(&response.body);
        if response.status.is_success() {
            Ok(Answer::Accepted)
        } else if REFUSING_STATUSES.contains(&response.status.as_u16()) && !blames_settings {
            // The response can quote the point, so the reason takes only a known phrase from it.
            let cause = REFUSAL_CAUSES.into_iter().find(|cause| response.body.contains(cause));
            let cause = cause.map(|cause| format!(": {cause}")).unwrap_or_default();
            let reason = format!("InfluxDB refused the point{cause}");
            Ok(Answer::Refused(Rejection::Refused { reason, detail: Some(response.describe()) }))
        } else {
            Err(self.endpoint.error("write points", response.describe()))
        }
    }
}

impl Insert for Writer<'_> {
    async fn insert(&mut self, lines: Bytes) -> Result<Answer, TaskError> {
        let response = self.post(lines).await?;
        self.answer(&response)
    }
}

impl Sink for InfluxDbSink<'_> {
    async fn send(&mut self, batch: &[Outgoing]) -> Result<Rejections, TaskError> {
        let measurement = self.measurement;
        let tags = self.tags;
        let format = |line: &mut String, row: Row<'_>, _: &Outgoing| {
            format_point(line, measurement, tags, row)
        };
        lines::deliver(&mut self.writer, &mut self.mapper, batch, format).await
    }
}

/// Appends a row as `measurement,tag=value field=value time`. The first `tags` columns are tags.
fn format_point(
    line: &mut String,
    measurement: &str,
    tags: usize,
    row: Row<'_>,
) -> Result<(), String> {
    escape(line, measurement, b", ");
    push_tags(line, tags, row)?;
    let mut time_ns = default_time_ns(row);

    // A space precedes the first field. `push_field` changes it to a comma for the others.
    let mut separator = ' ';
    for (column, cell) in row.iter().skip(tags).filter(|(_, cell)| **cell != Cell::Null) {
        if column.name == TIME {
            let Cell::Timestamp(micros) = cell else { return Err(column.refuse(NOT_A_TIME)) };
            time_ns = i128::from(*micros) * 1_000;
        } else if column.name == ALL_FIELDS {
            let Cell::Text(json) = cell else { return Err(column.refuse("expected an object")) };
            push_object(line, &mut separator, json, row).map_err(|reason| column.refuse(reason))?;
        } else {
            push_field(line, &mut separator, &column.name, cell)
                .map_err(|reason| column.refuse(reason))?;
        }
    }

    let has_fields = separator != ' ';
    if !has_fields {
        return Err("the record has no value for any field".to_owned());
    }
    _ = write!(line, " {time_ns}");
    Ok(())
}

/// Appends the first `tags` columns, each as `,tag=value`.
#[inline]
fn push_tags(line: &mut String, tags: usize, row: Row<'_>) -> Result<(), String> {
    for (column, cell) in row.iter().take(tags) {
        // A tag that is null or empty is left out.
        let Cell::Text(text) = cell else { continue };
        // The protocol cannot escape these characters.
        if text.contains(['\n', '\r', '\\']) {
            return Err(column.refuse("a tag cannot have a line break or a backslash"));
        } else if !text.is_empty() {
            line.push(',');
            escape(line, &column.name, KEY_SPECIAL);
            line.push('=');
            escape(line, text, KEY_SPECIAL);
        }
    }
    Ok(())
}

/// Returns the time of a point for which no column supplies one.
#[inline]
fn default_time_ns(row: Row<'_>) -> i128 {
    // Derive the nanoseconds from the partition and offset, so that the points of one millisecond
    // do not replace each other.
    let position =
        i128::from(row.input.partition) * PARTITION_STEP_NS + i128::from(row.input.offset);
    let record_time = i128::from(row.input.record.timestamp_ms) * 1_000_000;
    record_time + position % 1_000_000
}

/// Appends the flattened members of a JSON object as fields.
#[inline]
fn push_object(
    line: &mut String,
    separator: &mut char,
    json: &str,
    row: Row<'_>,
) -> Result<(), &'static str> {
    let mut fields = BTreeMap::new();
    flatten(json, "", 1, &mut fields)?;
    // A listed column takes precedence over a field with its name.
    fields.retain(|name, _| name != TIME && row.columns.iter().all(|listed| listed.name != *name));
    for (name, cell) in &fields {
        push_field(line, separator, name, cell)?;
    }
    Ok(())
}

/// Appends `name=value` after the separator, and sets the separator for the next field.
fn push_field(
    line: &mut String,
    separator: &mut char,
    name: &str,
    cell: &Cell<'_>,
) -> Result<(), &'static str> {
    line.push(*separator);
    *separator = ',';
    escape(line, name, KEY_SPECIAL);
    line.push('=');

    match cell {
        Cell::Null => {}
        Cell::Boolean(value) => _ = write!(line, "{value}"),
        Cell::Long(value) => _ = write!(line, "{value}i"),
        Cell::Timestamp(micros) => _ = write!(line, "{}i", micros.div_euclid(1_000)),
        Cell::Double(value) => _ = write!(line, "{value:?}"),
        Cell::Text(text) => quote(line, text),
        Cell::Bytes(bytes) => {
            quote(line, str::from_utf8(bytes).map_err(|_| "expected UTF-8 text")?)
        }
    }
    Ok(())
}

/// Collects the values of a JSON object. The names of nested ones are joined with `_`, as in Telegraf.
fn flatten<'a>(
    json: &'a str,
    prefix: &str,
    depth: usize,
    fields: &mut BTreeMap<String, Cell<'a>>,
) -> Result<(), &'static str> {
    let object: BTreeMap<String, &'a RawValue> =
        serde_json::from_str(json).map_err(|_| "expected an object")?;
    for (name, value) in object {
        let name = format!("{prefix}{name}");
        let value = value.get();
        if name.len() > FIELD_NAME_BYTES_MAX
            || name.contains(|letter: char| letter.is_control() || letter == '\\')
        {
            return Err(
                "the name of a field is too long, or has a control character or a backslash",
            );
        }
        if fields.len() >= COLUMNS_MAX {
            return Err("the object has too many fields");
        }

        if value.starts_with('{') && depth < OBJECT_DEPTH_MAX {
            flatten(value, &format!("{name}_"), depth + 1, fields)?;
        } else if value != "null" {
            fields.insert(name, RawField::Json(value).convert(None)?);
        }
    }
    Ok(())
}

fn quote(line: &mut String, text: &str) {
    line.push('"');
    escape(line, text, b"\"\\\n");
    line.push('"');
}
