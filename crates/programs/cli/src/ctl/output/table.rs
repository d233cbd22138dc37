//! Formats JSON objects from the API as tables.
//!
//! Clients choose many of the displayed names, so terminal control characters are escaped.

use std::time::{Duration, SystemTime};

use comfy_table::{CellAlignment, Table, TableStyle};
use serde_json::Value;

/// A table column.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Column {
    /// The JSON field; `a.b` selects a nested field.
    pub(crate) field: &'static str,
    unit: Unit,
    /// The title, if the last part of `field` is ambiguous.
    title: Option<&'static str>,
    /// Whether the column appears only with `-o wide`.
    pub(crate) is_wide: bool,
}

/// The unit that determines how a value is formatted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Unit {
    /// Text, or a number that serves as an identifier.
    Text,
    /// A count.
    Count,
    /// A size in bytes.
    Bytes,
    /// A timestamp in milliseconds since the Unix epoch.
    Time,
    /// A duration in milliseconds.
    Span,
}

/// Creates a text column.
pub(crate) const fn text(field: &'static str) -> Column {
    Column { field, unit: Unit::Text, is_wide: false, title: None }
}

/// Creates a count column.
pub(crate) const fn count(field: &'static str) -> Column {
    Column { field, unit: Unit::Count, is_wide: false, title: None }
}

/// Creates a size column.
pub(crate) const fn bytes(field: &'static str) -> Column {
    Column { field, unit: Unit::Bytes, is_wide: false, title: None }
}

/// Creates a timestamp column.
pub(crate) const fn time(field: &'static str) -> Column {
    Column { field, unit: Unit::Time, is_wide: false, title: None }
}

/// Creates a duration column.
pub(crate) const fn span(field: &'static str) -> Column {
    Column { field, unit: Unit::Span, is_wide: false, title: None }
}

impl Column {
    /// Restricts the column to `-o wide`.
    pub(crate) const fn wide(self) -> Self {
        Self { is_wide: true, ..self }
    }

    /// Gives the column another title than its field.
    pub(crate) const fn titled(self, title: &'static str) -> Self {
        Self { title: Some(title), ..self }
    }

    pub(crate) fn title(&self) -> String {
        let name = self.title.or_else(|| self.field.rsplit('.').next()).unwrap_or_default();
        name.trim_end_matches("_ms").replace("_per_second", "/s").replace('_', " ").to_uppercase()
    }

    fn value<'a>(&self, item: &'a Value) -> &'a Value {
        self.field.split('.').fold(item, |value, field| value.get(field).unwrap_or(&Value::Null))
    }

    /// Formats the cell for people.
    fn cell(&self, item: &Value) -> String {
        let value = self.value(item);
        match (self.unit, value.as_u64()) {
            (Unit::Bytes, Some(bytes)) => size(bytes),
            (Unit::Time, Some(ms)) => instant(ms),
            (Unit::Span, Some(ms)) => duration(ms),
            _ => plain(value),
        }
    }

    /// Formats the cell for programs: without units, and empty for a missing value.
    pub(crate) fn raw(&self, item: &Value) -> String {
        match self.value(item) {
            Value::Null => String::new(),
            Value::String(text) => text.clone(),
            Value::Bool(yes) => yes.to_string(),
            other @ (Value::Number(_) | Value::Array(_) | Value::Object(_)) => plain(other),
        }
    }
}

/// Formats items as aligned rows under a header.
pub(crate) fn rows(items: &[Value], columns: &[Column], is_wide: bool) -> String {
    let columns: Vec<_> = columns.iter().filter(|column| is_wide || !column.is_wide).collect();
    let mut table = Table::new();
    table.load_style(TableStyle::new());
    table.set_header(columns.iter().map(|column| column.title()).collect::<Vec<_>>());
    for item in items {
        table.add_row(columns.iter().map(|column| column.cell(item)).collect::<Vec<_>>());
    }

    for (shown, column) in table.column_iter_mut().zip(&columns) {
        shown.set_padding((0, 2));
        if column.unit != Unit::Text {
            shown.set_cell_alignment(CellAlignment::Right);
        }
    }
    lines(&table)
}

/// Formats one object with one field per line. Nested fields are named `a.b`.
///
/// The `leading` fields come first, in that order.
pub(crate) fn fields(item: &Value, leading: &[&str]) -> String {
    let mut rows = Vec::new();
    flatten("", item, &mut rows);
    let rank = |name: &str| leading.iter().position(|field| *field == name);
    rows.sort_by_key(|(name, _)| rank(name).unwrap_or(leading.len()));

    // A `Table` would pad every line to the longest value, which can have megabytes.
    let width = rows.iter().map(|(name, _)| name.chars().count()).max().unwrap_or(0);
    let line = |(name, value): (String, String)| {
        format!("{:width$}  {value}", name.replace('_', " ")).trim_end().to_owned() + "\n"
    };
    rows.into_iter().map(line).collect()
}

/// Adds the name and the text of each nested value to `rows`. The suffix of a name gives the unit.
fn flatten(name: &str, value: &Value, rows: &mut Vec<(String, String)>) {
    let Value::Object(fields) = value else {
        let (name, text) = match (name.rsplit_once('_'), value.as_u64()) {
            (Some((_, "bytes")), Some(bytes)) => (name, size(bytes)),
            (None, Some(bytes)) if name == "bytes" => (name, size(bytes)),
            (Some((name, "ms")), Some(ms)) if ms > MIN_TIMESTAMP_MS => (name, instant(ms)),
            (Some((name, "ms")), Some(ms)) => (name, duration(ms)),
            (Some((name, "ms")), None) => (name, plain(value)),
            _ => (name, plain(value)),
        };
        rows.push((name.to_owned(), text));
        return;
    };

    for (field, value) in fields {
        // A field does not repeat the name of its object: `a.a_b` is shown as `a.b`.
        let field = field.strip_prefix(&format!("{name}_")).unwrap_or(field);
        let name = if name.is_empty() { field.to_owned() } else { format!("{name}.{field}") };
        flatten(&name, value, rows);
    }
}

/// Millisecond values above this (September 2001) are timestamps; smaller ones are durations.
const MIN_TIMESTAMP_MS: u64 = 1_000_000_000_000;

fn lines(table: &Table) -> String {
    table.lines().map(|line| line.trim_end().to_owned() + "\n").collect()
}

fn plain(value: &Value) -> String {
    match value {
        Value::Null => "-".to_owned(),
        Value::String(text) if text.is_empty() => "-".to_owned(),
        Value::Bool(true) => "yes".to_owned(),
        Value::Bool(false) => "no".to_owned(),
        Value::Number(number) => number.to_string(),
        Value::String(text) => escape(text),
        Value::Array(items) if items.is_empty() => "-".to_owned(),
        Value::Array(items) => items.iter().map(plain).collect::<Vec<_>>().join(", "),
        Value::Object(_) => escape(&value.to_string()),
    }
}

/// Escapes characters that would control a terminal or break a line.
pub(crate) fn escape(text: &str) -> String {
    let mut shown = String::with_capacity(text.len());
    for letter in text.chars() {
        // Bidirectional control characters can make one name look like another.
        if letter.is_control()
            || matches!(letter, '\u{200E}'..='\u{200F}' | '\u{2028}'..='\u{202E}' | '\u{2066}'..='\u{2069}')
        {
            shown.extend(letter.escape_default());
        } else {
            shown.push(letter);
        }
    }
    shown
}

/// Formats bytes in the largest binary unit that keeps the value at 1 or more.
pub(crate) fn size(bytes: u64) -> String {
    const UNITS: [&str; 6] = ["KiB", "MiB", "GiB", "TiB", "PiB", "EiB"];
    let mut whole = bytes;
    let mut tenths = 0;
    let mut shown = "B";
    for unit in UNITS {
        if whole < 1024 {
            break;
        }
        tenths = whole % 1024 * 10 / 1024;
        whole /= 1024;
        shown = unit;
    }
    if shown == "B" { format!("{whole} B") } else { format!("{whole}.{tenths} {shown}") }
}

/// Formats milliseconds since the Unix epoch as an RFC 3339 timestamp in UTC.
pub(crate) fn instant(ms: u64) -> String {
    /// The end of the year 9999.
    const LAST: u64 = 253_402_300_799_999;
    let time = SystemTime::UNIX_EPOCH + Duration::from_millis(ms.min(LAST));
    humantime::format_rfc3339_millis(time).to_string()
}

/// Formats a duration with its two largest units.
pub(crate) fn duration(ms: u64) -> String {
    let text = humantime::format_duration(Duration::from_millis(ms)).to_string();
    text.split(' ').take(2).collect::<Vec<_>>().join(" ")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn table_has_header_and_aligned_cells() {
        let items = [
            json!({ "name": "a", "size": 1536, "at": { "first": 7 } }),
            json!({ "name": "long\u{1b}[31m", "size": 5, "at": {} }),
        ];
        let columns = [text("name"), bytes("size"), count("at.first").wide()];
        let expected = "\
NAME               SIZE
a               1.5 KiB
long\\u{1b}[31m      5 B
";
        assert_eq!(rows(&items, &columns, false), expected);
        assert!(rows(&items, &columns, true).starts_with("NAME               SIZE  FIRST\n"));
        assert_eq!(columns[2].raw(&items[1]), "");
        assert_eq!(columns[1].raw(&items[0]), "1536");
    }

    #[test]
    fn object_fields_are_formatted_with_units() {
        let item = json!({ "limits": { "max_age_ms": 90_000, "max_bytes": 1024 }, "on": true });
        let expected = "\
limits.max age    1m 30s
limits.max bytes  1.0 KiB
on                yes
";
        assert_eq!(fields(&item, &[]), expected);
    }

    #[test]
    fn leading_fields_are_listed_first() {
        let item = json!({ "a": 1, "b": 2, "c": 3, "d": 4 });
        assert_eq!(fields(&item, &["d", "b"]), "d  4\nb  2\na  1\nc  3\n");
    }

    #[test]
    fn sizes_and_timestamps_are_formatted() {
        assert_eq!(
            [0, 1023, 1024, 10 << 30, u64::MAX].map(size),
            ["0 B", "1023 B", "1.0 KiB", "10.0 GiB", "15.9 EiB"]
        );
        assert_eq!(instant(1_700_000_000_123), "2023-11-14T22:13:20.123Z");
        assert!(instant(u64::MAX).starts_with("9999-"));
        assert_eq!(duration(0), "0s");
    }
}
