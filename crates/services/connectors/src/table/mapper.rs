//! Turns records into rows. The schema of their stream, if it has one, decodes the payloads and
//! gives types to the columns.

use std::any::Any;
use std::borrow::Cow;
use std::collections::BTreeSet;
use std::sync::Arc;

use schema_registry::{FieldType, PayloadSchema, Registry};
use security::Action;
use service::LocalClient;
use service::task::{Input, InputRecord, TaskError, find_streams};

use super::cell::{Cell, ColumnType};
use super::column::{ALL_FIELDS, COLUMNS_MAX, Column, PathTree, Source};
use crate::sink::{Outgoing, Rejections, invalid};

/// The columns of a sink, for one version of the stream's schema.
#[derive(Debug)]
pub(super) struct Mapper {
    pub(super) columns: Vec<Column>,
    paths: PathTree,
    /// `None` if no column depends on the schema.
    origin: Option<SchemaOrigin>,
    schema: Option<PayloadSchema>,
    /// The type that the schema or the source gives to each column.
    own_types: Vec<Option<ColumnType>>,
}

/// Finds the schema of the streams that a connector reads.
#[derive(Debug)]
pub(super) struct SchemaOrigin {
    pub(super) input: Input,
    pub(super) system: Arc<LocalClient>,
    /// The client with the permissions of the connector.
    pub(super) client: Arc<LocalClient>,
}

impl Mapper {
    /// Creates a mapper for the current schema, which fails when that changes.
    pub(super) async fn open(columns: &[Column], origin: SchemaOrigin) -> Result<Self, TaskError> {
        // No column reads a field of the payload, so the schema does not matter.
        if !columns.is_empty() && PathTree::new(columns).is_empty() {
            return Self::new(columns, None);
        }
        let schema = origin.find().await?;
        Ok(Self { origin: Some(origin), ..Self::new(columns, schema)? })
    }

    /// Without `columns`, a row has the subject, the timestamp, and the fields of the schema or else
    /// the payload.
    pub(super) fn new(
        columns: &[Column],
        schema: Option<PayloadSchema>,
    ) -> Result<Self, TaskError> {
        let fields = schema.as_ref().map(PayloadSchema::fields).transpose();
        let fields = fields.map_err(|reason| unusable_schema(&reason))?.unwrap_or_default();
        let columns = if columns.is_empty() { default_columns(&fields)? } else { columns.to_vec() };

        let own_type = |column: &Column| {
            let Source::Value(steps) = &column.source else { return column.source.own_type() };
            // The schema gives types only to the fields at its top level.
            let field = fields.iter().find(|(name, _)| steps[..] == *std::slice::from_ref(name));
            field.map(|(_, kind)| column_type(*kind))
        };
        let paths = PathTree::new(&columns);
        let own_types = columns.iter().map(own_type).collect();
        Ok(Self { columns, paths, origin: None, schema, own_types })
    }

    /// Returns `true` if a column stands for all fields of its source.
    pub(super) fn has_wildcard(&self) -> bool {
        self.columns.iter().any(|column| column.name == ALL_FIELDS)
    }

    /// Replaces the column `"*"` with one for each of the target's `names` that has none yet.
    pub(super) fn expand(mut self, names: &[String]) -> Result<Self, TaskError> {
        let wildcard = self.columns.iter().position(|column| column.name == ALL_FIELDS);
        let Some(index) = wildcard else { return Ok(self) };
        let Source::Value(parent) = self.columns.remove(index).source else { return Ok(self) };

        for name in names {
            if self.columns.iter().all(|column| column.name != *name) {
                let source = Source::Value(parent.iter().chain([name]).cloned().collect());
                self.columns.push(Column {
                    source,
                    is_implied: true,
                    ..Column::new(name, "value").map_err(TaskError)?
                });
            }
        }

        if !(1..=COLUMNS_MAX).contains(&self.columns.len()) {
            return Err(TaskError(format!(
                "\"*\" must give 1 to {COLUMNS_MAX} columns; list them instead"
            )));
        }
        Ok(Self { origin: self.origin, ..Self::new(&self.columns, self.schema)? })
    }

    /// Completes the types of the columns. `in_target` returns the type of the column with an index,
    /// if the target has one. Only the unit of a time then comes from the schema.
    pub(super) fn assign_types(&mut self, in_target: impl Fn(usize) -> Option<ColumnType>) {
        for (index, (column, own)) in self.columns.iter_mut().zip(&self.own_types).enumerate() {
            column.kind = column.kind.or(match (in_target(index), *own) {
                (Some(ColumnType::Timestamp { .. }), Some(ColumnType::Timestamp { .. })) => *own,
                (kind, own) => kind.or(own),
            });
        }
    }

    /// Passes the index and the cells of each record to `write`, and returns the records that have no
    /// row, or that `write` has refused.
    pub(super) async fn map(
        &mut self,
        batch: &[Outgoing],
        mut write: impl FnMut(usize, Row<'_>) -> Result<(), String> + Send,
    ) -> Result<Rejections, TaskError> {
        if let Some(origin) = &self.origin {
            let current = origin.find().await?;
            if current.as_ref().map(PayloadSchema::id)
                != self.schema.as_ref().map(PayloadSchema::id)
            {
                return Err(TaskError("the schema of the stream has changed".to_owned()));
            }
            self.schema = current;
        }

        let rejections = batch.iter().enumerate().filter_map(|(index, Outgoing { input, .. })| {
            self.map_record(input, |row| write(index, row)).err().map(|reason| (index, reason))
        });
        Ok(invalid(rejections.collect()))
    }

    /// Converts one record to a row, and passes it to `write`.
    pub(super) fn map_record<T>(
        &self,
        input: &InputRecord,
        write: impl FnOnce(Row<'_>) -> Result<T, String>,
    ) -> Result<T, String> {
        let payload = input.record.value.as_deref().unwrap_or_default();
        // `paths` has the JSON paths that the columns read. Without any, the payload is not
        // decoded.
        let json = match &self.schema {
            Some(schema) if !self.paths.is_empty() => schema.to_json(payload)?,
            Some(_) | None => Cow::Borrowed(payload),
        };

        let mut json_by_column = vec![None; self.columns.len()];
        if !self.paths.is_empty() {
            let found = self.paths.find(&json, &mut json_by_column);
            found.map_err(|error| format!("failed to read the payload as JSON: {error}"))?;
        }
        // Implied columns come from `"*"`. A payload that fills no column suggests a wrong path.
        if json_by_column.iter().all(Option::is_none)
            && self.columns.iter().any(|column| column.is_implied)
        {
            return Err("no field has the name of a column; check the path of \"*\"".to_owned());
        }

        let mut cells = Vec::with_capacity(json_by_column.len());
        for (column, column_json) in self.columns.iter().zip(json_by_column) {
            let cell = match column.source.get(input, column_json) {
                Some(field) => {
                    field.convert(column.kind).map_err(|reason| column.refuse(reason))?
                }
                None => Cell::Null,
            };
            cells.push(cell);
        }
        write(Row { input, columns: &self.columns, cells: &cells })
    }
}

/// A record with a cell for each column.
#[derive(Clone, Copy, Debug)]
pub(super) struct Row<'a> {
    pub(super) input: &'a InputRecord,
    pub(super) columns: &'a [Column],
    pub(super) cells: &'a [Cell<'a>],
}

impl<'a> Row<'a> {
    pub(super) fn iter(self) -> impl Iterator<Item = (&'a Column, &'a Cell<'a>)> {
        self.columns.iter().zip(self.cells)
    }
}

fn unusable_schema(reason: &str) -> TaskError {
    TaskError::failed("use the schema of the stream", reason)
}

impl SchemaOrigin {
    /// Returns the schema that the streams require, if any. Fails if they name different subjects
    /// of the schema registry, or if the connector may not describe that subject.
    async fn find(&self) -> Result<Option<PayloadSchema>, TaskError> {
        let streams = find_streams(&self.system, &self.input).await?;
        let (mut schema_subjects, registry) = self.system.with_handle(|handle, conn| {
            let schema_subjects = streams.iter().filter_map(|stream| {
                handle.stream(conn, &stream.name)?.retention.rules?.schema.clone()
            });
            (BTreeSet::from_iter(schema_subjects), handle.schemas())
        });
        let registry = registry.and_then(|registry| {
            let registry: Arc<dyn Any + Send + Sync> = registry;
            registry.downcast::<Registry>().ok()
        });
        let Some(registry) = registry else { return Ok(None) };
        let Some(subject) = schema_subjects.pop_first() else { return Ok(None) };

        let permissions = self.client.with_handle(|handle, conn| handle.caller(conn).permissions);
        let has_other_subjects = !schema_subjects.is_empty();
        if has_other_subjects {
            return Err(unusable_schema("the streams of `from` differ; choose one with `stream`"));
        } else if !schema_registry::allows(&permissions, Action::Describe, &subject) {
            return Err(unusable_schema(&format!("the connector may not describe {subject}")));
        }
        registry.payload_schema(subject).map(Some).map_err(|reason| unusable_schema(&reason))
    }
}

/// Returns columns for the subject, the timestamp and each field of the schema. If there are no
/// fields, one column holds the whole payload.
fn default_columns(fields: &[(String, FieldType)]) -> Result<Vec<Column>, TaskError> {
    if fields.len() > COLUMNS_MAX {
        return Err(unusable_schema(&format!("it has over {COLUMNS_MAX} fields; set `columns`")));
    }

    let column = |name: &str, source| Column {
        name: name.to_owned(),
        kind: None,
        source,
        is_implied: false,
    };
    let mut columns =
        vec![column("subject", Source::Subject), column("timestamp", Source::Timestamp)];
    // A field of the schema takes precedence over a standard column with its name.
    columns.retain(|standard| {
        fields.iter().all(|(name, _)| !name.eq_ignore_ascii_case(&standard.name))
    });
    columns.extend(fields.iter().map(|(name, _)| column(name, Source::Value(vec![name.clone()]))));
    if fields.is_empty() {
        columns.push(column("payload", Source::Payload));
    }
    Ok(columns)
}

fn column_type(field: FieldType) -> ColumnType {
    match field {
        FieldType::Boolean => ColumnType::Boolean,
        FieldType::Integer => ColumnType::Long,
        FieldType::Number => ColumnType::Double,
        FieldType::String => ColumnType::String,
        FieldType::Timestamp { unit_us } => ColumnType::Timestamp { unit_us: Some(unit_us) },
        FieldType::Other => ColumnType::Json,
    }
}
