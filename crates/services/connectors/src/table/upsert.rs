//! Inserts or replaces rows in PostgreSQL, which `COPY` cannot do.

use std::fmt::Write as _;

use tokio_postgres::types::Type;

use super::column::Column;

pub(super) fn quote(identifier: &str) -> String {
    format!("\"{}\"", identifier.replace('"', "\"\""))
}

/// Returns the statement for a quoted table, which takes the result of [`parameter`]. It keeps only the
/// last row of each key, because one statement cannot change a row twice.
pub(super) fn statement(table: &str, columns: &[Column], types: &[Type], key: &[String]) -> String {
    let (mut names, mut values, mut updates, mut distinct) =
        (Vec::new(), Vec::new(), Vec::new(), Vec::new());
    for (index, (column, kind)) in columns.iter().zip(types).enumerate() {
        let name = quote(&column.name);
        values.push(format!("(cells->>{index})::{}.{}", quote(kind.schema()), quote(kind.name())));
        updates.push(format!("{name} = EXCLUDED.{name}"));
        distinct.extend(key.contains(&column.name).then(|| (index + 1).to_string()));
        names.push(name);
    }
    let key = key.iter().map(|name| quote(name)).collect();
    let [names, values, updates, distinct, key] =
        [names, values, updates, distinct, key].map(|list: Vec<String>| list.join(", "));
    format!(
        "INSERT INTO {table} ({names}) SELECT DISTINCT ON ({distinct}) {values} \
         FROM jsonb_array_elements($1::jsonb) WITH ORDINALITY AS batch (cells, line) \
         ORDER BY {distinct}, batch.line DESC ON CONFLICT ({key}) DO UPDATE SET {updates}"
    )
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
