//! Merges rows in PostgreSQL and applies defaults to single cells, which `COPY` cannot do.
//!
//! An upsert gives the result that its records would give one after the other, however they are divided
//! into batches. Each record changes only the columns for which it has a value.
//!
//! With `order_by`, a record is skipped if its row has a higher value in that column. Otherwise the table
//! `robustmq_versions` has the timestamp and the offset of the last record of each key, so that a
//! replayed dead letter changes only an older row.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use tokio_postgres::types::Type;

use super::Upsert;
use super::cell::Cell;
use super::column::Column;
use super::mapper::Row;
use crate::sink::Outgoing;

/// The cell for a value that the record lacks. The text format of `COPY` has no such escape sequence.
pub(super) const ABSENT: &str = "\\A";
/// The rows of `$1`, which is the result of [`parameter`].
const ROWS: &str = "jsonb_array_elements($1::jsonb) WITH ORDINALITY AS batch (cells, line)";
/// The size of the header that PostgreSQL adds to the modifier of `numeric`.
const MODIFIER_OFFSET: i32 = 4;

/// The columns that `"*"` can fill, each with the SQL expression of its default.
pub(super) type Fillable = BTreeMap<String, Option<String>>;

/// The type of a column in the database.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct SqlType {
    pub(super) kind: Type,
    /// The encoded precision, or -1.
    pub(super) modifier: i32,
}

impl SqlType {
    /// Returns the type for a cast. It rounds as the column does, so that a key finds its row. The length
    /// of a text is left out, because a cast would truncate a text that the column refuses.
    fn to_sql(&self) -> String {
        let Self { kind, modifier } = self;
        let name = format!("{}.{}", quote(kind.schema()), quote(kind.name()));
        if *kind == Type::NUMERIC && *modifier >= MODIFIER_OFFSET {
            // The precision is in the upper half, and the scale is a signed number of 11 bits.
            let bits = modifier - MODIFIER_OFFSET;
            format!("{name}({}, {})", bits >> 16, ((bits & 0x7ff) ^ 0x400) - 0x400)
        } else if [Type::TIMESTAMP, Type::TIMESTAMPTZ, Type::TIME].contains(kind) && *modifier >= 0
        {
            format!("{name}({modifier})")
        } else {
            name
        }
    }
}

pub(super) fn quote(identifier: &str) -> String {
    format!("\"{}\"", identifier.replace('"', "\"\""))
}

/// Fails if a row has no value in a column of the key, or in the one that orders the rows.
pub(super) fn check_row(row: Row<'_>, Upsert { key, order_by }: &Upsert) -> Result<(), String> {
    for (column, _) in row.iter().filter(|(_, cell)| **cell == Cell::Null) {
        if key.contains(&column.name) {
            return Err(column.refuse("a column of `upsert` needs a value"));
        } else if order_by.as_ref() == Some(&column.name) {
            return Err(column.refuse("the column `order_by` needs a value"));
        }
    }
    Ok(())
}

/// Appends the two cells that end each line of a sink with a table of versions.
pub(super) fn append_version(line: &mut String, outgoing: &Outgoing) {
    let input = &outgoing.input;
    let is_replayed = outgoing.is_replayed();
    _ = write!(line, "\t{{{},{}}}\t{is_replayed}", input.record.timestamp_ms, input.offset);
}

/// A column as a statement uses it.
struct Field<'a> {
    column: &'a Column,
    /// The position of its cell in a row, and its quoted name.
    index: usize,
    name: String,
    kind: String,
    default: Option<&'a str>,
}

impl Field<'_> {
    /// Returns the SQL that converts the text of a cell. A null gives the default only in a column that
    /// `"*"` has added.
    fn convert(&self, text: &str) -> String {
        let kind = &self.kind;
        match self.default {
            Some(default) if self.column.is_implied => {
                format!("COALESCE(({text})::{kind}, ({default})::{kind})")
            }
            Some(_) | None => format!("({text})::{kind}"),
        }
    }

    /// Returns the value in one of the [`ROWS`].
    fn in_row(&self) -> String {
        self.convert(&format!("cells->>{}", self.index))
    }

    /// Returns the value in the merged row `incoming`, or `fallback` if none of its records has one.
    fn merged_or(&self, fallback: &str) -> String {
        let member = self.index + 1;
        let value = self.convert(&format!("incoming.cells->>'{member}'"));
        format!("CASE WHEN incoming.cells ? '{member}' THEN {value} ELSE {fallback} END")
    }
}

/// The table and the columns of a statement that takes the place of `COPY`.
pub(super) struct Statement<'a> {
    /// The quoted name.
    table: &'a str,
    fields: Vec<Field<'a>>,
}

impl<'a> Statement<'a> {
    pub(super) fn new(
        table: &'a str,
        columns: &'a [Column],
        types: &[SqlType],
        fillable: Option<&'a Fillable>,
    ) -> Self {
        let field = |(index, (column, kind)): (usize, (&'a Column, &SqlType))| Field {
            column,
            index,
            name: quote(&column.name),
            kind: kind.to_sql(),
            default: fillable.and_then(|defaults| defaults.get(&column.name)?.as_deref()),
        };
        Self { table, fields: columns.iter().zip(types).enumerate().map(field).collect() }
    }

    /// Returns the SQL that adds a row for each record, or `None` if `COPY` suffices because there is no
    /// default to apply.
    pub(super) fn insert(&self) -> Option<String> {
        let Self { table, fields } = self;
        let has_defaults =
            fields.iter().any(|field| field.column.is_implied && field.default.is_some());
        let names = list(fields, ", ", |field| field.name.clone());
        let values = list(fields, ", ", Field::in_row);
        has_defaults.then(|| format!("INSERT INTO {table} ({names}) SELECT {values} FROM {ROWS}"))
    }

    /// Returns the SQL that merges a batch into the table. `versions` is the quoted name of the table of
    /// versions, in which `$2` identifies this table.
    ///
    /// Existing rows get an `UPDATE`, because `ON CONFLICT` would first check the constraints of a new
    /// row, which a record with only some fields violates.
    pub(super) fn upsert(&self, upsert: &Upsert, versions: &str) -> String {
        let Self { table, fields } = self;
        let key = Vec::from_iter(fields.iter().filter(|it| upsert.key.contains(&it.column.name)));
        let order = fields.iter().find(|it| upsert.order_by.as_ref() == Some(&it.column.name));

        let key_values = list(&key, ", ", |it| format!("{} AS key{}", it.in_row(), it.index));
        let keys = list(&key, ", ", |it| format!("key{}", it.index));
        let is_same_key =
            list(&key, " AND ", |it| format!("stored.{} = incoming.key{}", it.name, it.index));

        // `robustmq_applied` has the records that count, with a `rank` that ascends within each key.
        let mut is_updated = is_same_key.clone();
        let applied = match order {
            Some(order) => {
                // Another writer can have changed the row since this statement began.
                let name = &order.name;
                let value = order.merged_or("NULL");
                _ = write!(is_updated, " AND (stored.{name} > {value}) IS NOT TRUE");
                self.select_by_column(order, &key_values, &keys, &is_same_key)
            }
            None => select_by_version(versions, &key_values, &keys),
        };

        let names = list(fields, ", ", |it| it.name.clone());
        let changes = list(fields, ", ", |it| {
            format!("{} = {}", it.name, it.merged_or(&format!("stored.{}", it.name)))
        });
        let new_values = list(fields, ", ", |it| {
            it.merged_or(&format!("({})::{}", it.default.unwrap_or("NULL"), it.kind))
        });
        // In an object with several members of one name, the last one counts.
        format!(
            "WITH {applied}, \
             robustmq_merged AS (SELECT {keys}, jsonb_object_agg(member, cell ORDER BY rank) AS cells \
               FROM robustmq_applied, jsonb_array_elements(cells) WITH ORDINALITY AS item (cell, member) \
               WHERE cell <> 'false' GROUP BY {keys}), \
             robustmq_updated AS (UPDATE {table} AS stored SET {changes} \
               FROM robustmq_merged AS incoming WHERE {is_updated}) \
             INSERT INTO {table} ({names}) SELECT {new_values} FROM robustmq_merged AS incoming \
             WHERE NOT EXISTS (SELECT FROM {table} AS stored WHERE {is_same_key})"
        )
    }

    /// Returns the SQL that selects the records which neither the stored row nor an earlier record
    /// exceeds in the column `order`.
    fn select_by_column(
        &self,
        order: &Field<'_>,
        key_values: &str,
        keys: &str,
        is_same_key: &str,
    ) -> String {
        format!(
            "robustmq_rows AS (SELECT cells, line AS rank, {key_values}, {value} AS ordering FROM {ROWS}), \
             robustmq_applied AS (SELECT * FROM (SELECT *, \
                 max(ordering) OVER (PARTITION BY {keys} ORDER BY rank) AS highest FROM robustmq_rows) AS incoming \
               WHERE ordering = highest AND NOT EXISTS \
                 (SELECT FROM {table} AS stored WHERE {is_same_key} AND stored.{name} > incoming.ordering))",
            value = order.in_row(),
            table = self.table,
            name = order.name,
        )
    }

    /// Returns a statement that changes nothing, and fails unless the key has a unique index.
    pub(super) fn check_key(&self, upsert: &Upsert) -> String {
        let key = list(&upsert.key, ", ", |name| quote(name));
        let table = self.table;
        format!(
            "INSERT INTO {table} ({key}) SELECT {key} FROM {table} WHERE false \
             ON CONFLICT ({key}) DO NOTHING"
        )
    }
}

/// Returns the SQL that selects all records except the replayed ones that are older than their row, and
/// stores the version of the last one of each key. The cells come from [`append_version`].
fn select_by_version(versions: &str, key_values: &str, keys: &str) -> String {
    format!(
        "robustmq_rows AS (SELECT *, ROW($2::text, {keys})::text AS key FROM (SELECT cells, line, \
           {key_values}, (cells->>(-2))::bigint[] AS version, (cells->>(-1))::bool AS replayed \
           FROM {ROWS}) AS converted), \
         robustmq_applied AS (SELECT *, \
           row_number() OVER (ORDER BY NOT replayed, CASE WHEN replayed THEN version END, line) AS rank \
           FROM robustmq_rows WHERE NOT replayed \
           OR version >= ALL (SELECT version FROM {versions} WHERE key = robustmq_rows.key)), \
         robustmq_noted AS (INSERT INTO {versions} \
           SELECT DISTINCT ON (key) key, version FROM robustmq_applied ORDER BY key, rank DESC \
           ON CONFLICT (key) DO UPDATE SET version = EXCLUDED.version)"
    )
}

fn list<T>(items: &[T], separator: &str, text: impl Fn(&T) -> String) -> String {
    Vec::from_iter(items.iter().map(text)).join(separator)
}

/// Converts lines for `COPY` to a JSON array with an array of texts for each. Their escape sequences
/// have the same meaning in JSON. An [`ABSENT`] cell becomes `false`.
pub(super) fn parameter(lines: &[u8]) -> String {
    let cell = |text: &str| {
        let mut json = String::new();
        for letter in text.chars() {
            match letter {
                '"' | '\0'..='\x1f' => _ = write!(json, "\\u{:04x}", u32::from(letter)),
                _ => json.push(letter),
            }
        }
        match text {
            "\\N" => "null".to_owned(),
            ABSENT => "false".to_owned(),
            _ => format!("\"{json}\""),
        }
    };

    let row = |line: &str| format!("[{}]", Vec::from_iter(line.split('\t').map(cell)).join(","));
    let lines = String::from_utf8_lossy(lines);
    format!("[{}]", Vec::from_iter(lines.lines().map(row)).join(","))
}
