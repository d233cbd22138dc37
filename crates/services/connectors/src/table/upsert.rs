//! Replaces rows in PostgreSQL and applies defaults to single cells, which `COPY` cannot do.
//!
//! The table `robustmq_versions` has the timestamp and the offset of the last record of each key, so that
//! a replayed dead letter replaces only an older row.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use tokio_postgres::types::Type;

use super::column::Column;
use crate::sink::Outgoing;

/// The columns that `"*"` can fill, each with the SQL expression of its default.
pub(super) type Fillable = BTreeMap<String, Option<String>>;

pub(super) fn quote(identifier: &str) -> String {
    format!("\"{}\"", identifier.replace('"', "\"\""))
}

/// Appends the two cells that end each line of a sink with a key.
pub(super) fn append_version(line: &mut String, Outgoing { input, place, .. }: &Outgoing) {
    let is_replayed = place.is_none();
    _ = write!(line, "\t{{{},{}}}\t{is_replayed}", input.record.timestamp_ms, input.offset);
}

/// Returns the SQL that inserts a batch into the quoted `table`, or `None` if `COPY` suffices
/// because there is neither a key nor a default to apply. With a key, it is an upsert of only the
/// last row of each key, because one statement cannot change a row twice.
///
/// `$1` is the result of [`parameter`], in which each row is a JSON array (`cells`). `$2` is the
/// name of the table. `versions` names a second table with the last written version of each key,
/// which keeps a replayed dead letter from overwriting a newer row.
pub(super) fn statement(
    table: &str,
    versions: Option<&str>,
    columns: &[Column],
    types: &[Type],
    key: &[String],
    fillable: Option<&Fillable>,
) -> Option<String> {
    let mut values = Vec::new();
    let mut key_values = Vec::new();
    for (index, (column, kind)) in columns.iter().zip(types).enumerate() {
        let value = cell_expression(index, kind, default_of(column, fillable));
        if key.contains(&column.name) {
            key_values.push(value.clone());
        }
        values.push(value);
    }

    let quoted_names = Vec::from_iter(columns.iter().map(|column| quote(&column.name)));
    let names = quoted_names.join(", ");
    let values = values.join(", ");
    let rows = "jsonb_array_elements($1::jsonb) WITH ORDINALITY AS batch (cells, line)";
    // Only a sink with a key has a table of versions.
    let Some(versions) = versions else {
        let has_defaults = columns.iter().any(|column| default_of(column, fillable).is_some());
        if !has_defaults {
            return None;
        }
        return Some(format!("INSERT INTO {table} ({names}) SELECT {values} FROM {rows}"));
    };

    let updates = quoted_names.iter().map(|name| format!("{name} = EXCLUDED.{name}"));
    let updates = Vec::from_iter(updates).join(", ");
    let distinct = key_values.join(", ");
    let key = Vec::from_iter(key.iter().map(|name| quote(name))).join(", ");
    // 1. `keyed` gives each row its key and the two cells of `append_version`.
    // 2. `latest` drops the replayed rows that are older than the stored version. Of each key, it
    //    keeps the last row that is not replayed, or else the newest replayed one.
    // 3. `noted` stores the versions of these rows.
    Some(format!(
        "WITH keyed AS (SELECT *, ROW($2::text, {distinct})::text AS key, \
           (cells->>(-2))::bigint[] AS version, (cells->>(-1))::bool AS replayed FROM {rows}), \
         latest AS (SELECT DISTINCT ON ({distinct}) * FROM keyed WHERE NOT replayed \
           OR version >= ALL (SELECT version FROM {versions} WHERE key = keyed.key) \
           ORDER BY {distinct}, replayed, CASE WHEN replayed THEN version END DESC, line DESC), \
         noted AS (INSERT INTO {versions} SELECT key, version FROM latest \
           ON CONFLICT (key) DO UPDATE SET version = EXCLUDED.version) \
         INSERT INTO {table} ({names}) SELECT {values} FROM latest \
         ON CONFLICT ({key}) DO UPDATE SET {updates}"
    ))
}

/// Returns the SQL of the default that replaces a null in a column. Only the columns that `"*"` has
/// added (implied ones) use their default.
fn default_of<'a>(column: &Column, fillable: Option<&'a Fillable>) -> Option<&'a str> {
    if column.is_implied { fillable?.get(&column.name)?.as_deref() } else { None }
}

/// Returns the SQL that reads the cell at `index` of a row as a value of its column's type.
fn cell_expression(index: usize, kind: &Type, default: Option<&str>) -> String {
    let kind = format!("{}.{}", quote(kind.schema()), quote(kind.name()));
    match default {
        Some(default) => format!("COALESCE((cells->>{index})::{kind}, ({default})::{kind})"),
        None => format!("(cells->>{index})::{kind}"),
    }
}

/// Converts lines for `COPY` to a JSON array with an array of texts for each. Their escape sequences
/// have the same meaning in JSON.
pub(super) fn parameter(lines: &[u8]) -> String {
    let cell = |text: &str| {
        let mut json = String::new();
        for letter in text.chars() {
            match letter {
                '"' | '\0'..='\x1f' => _ = write!(json, "\\u{:04x}", u32::from(letter)),
                _ => json.push(letter),
            }
        }
        if text == "\\N" { "null".to_owned() } else { format!("\"{json}\"") }
    };

    let row = |line: &str| format!("[{}]", Vec::from_iter(line.split('\t').map(cell)).join(","));
    let lines = String::from_utf8_lossy(lines);
    format!("[{}]", Vec::from_iter(lines.lines().map(row)).join(","))
}
