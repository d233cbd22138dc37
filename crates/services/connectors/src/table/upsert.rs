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

/// Returns the statement for a quoted table, which takes the result of [`parameter`] and the table's name.
/// It keeps only the last row of each key, because one statement cannot change a row twice. Returns `None`
/// if `COPY` suffices.
pub(super) fn statement(
    table: &str,
    versions: Option<&str>,
    columns: &[Column],
    types: &[Type],
    key: &[String],
    fillable: Option<&Fillable>,
) -> Option<String> {
    let mut has_defaults = false;
    let mut names = Vec::new();
    let mut values = Vec::new();
    let mut updates = Vec::new();
    let mut key_values = Vec::new();
    for (index, (column, kind)) in columns.iter().zip(types).enumerate() {
        let name = quote(&column.name);
        let kind = format!("{}.{}", quote(kind.schema()), quote(kind.name()));
        let default = match fillable {
            Some(defaults) if column.is_implied => {
                defaults.get(&column.name).and_then(Option::as_ref)
            }
            Some(_) | None => None,
        };
        has_defaults |= default.is_some();
        let value = match default {
            Some(default) => format!("COALESCE((cells->>{index})::{kind}, ({default})::{kind})"),
            None => format!("(cells->>{index})::{kind}"),
        };

        if key.contains(&column.name) {
            key_values.push(value.clone());
        }
        values.push(value);
        updates.push(format!("{name} = EXCLUDED.{name}"));
        names.push(name);
    }

    let names = names.join(", ");
    let values = values.join(", ");
    let rows = "jsonb_array_elements($1::jsonb) WITH ORDINALITY AS batch (cells, line)";
    // Only a sink with a key has a table of versions.
    let Some(versions) = versions else {
        if !has_defaults {
            return None;
        }
        return Some(format!("INSERT INTO {table} ({names}) SELECT {values} FROM {rows}"));
    };

    let updates = updates.join(", ");
    let distinct = key_values.join(", ");
    let key = Vec::from_iter(key.iter().map(|name| quote(name))).join(", ");
    // `keyed` gives each row its key and the two cells of `append_version`. `latest` drops the
    // replayed rows that are older than the stored version, and keeps one row of each key. `noted`
    // stores the versions of these rows.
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
