//! Value types of the configuration, with their TOML and text forms.

use std::net::SocketAddr;
use std::path::PathBuf;

use admin_api::Discard;
use broker::BalanceStrategy;
use broker_api::Durability;
use toml::de::DeValue;

/// A type that configuration keys can have.
pub trait ConfigValue: Sized + PartialEq {
    /// A description of the valid values, for error messages and the reference page.
    const EXPECTED: &'static str;

    /// Parses the text of an environment variable or flag.
    fn from_text(text: &str) -> Option<Self>;

    /// Parses a TOML value. By default, the value must be a string in the text form.
    fn from_toml(value: &DeValue<'_>) -> Option<Self> {
        value.as_str().and_then(Self::from_text)
    }

    /// Formats the value as TOML.
    fn to_toml(&self) -> String;
}

/// Implements [`ConfigValue`] for an enum whose variants are written as words.
macro_rules! keyword_value {
    ($kind:ty, $($variant:ident = $word:literal),+) => {
        impl $crate::ConfigValue for $kind {
            const EXPECTED: &'static str = $crate::value::alternatives!($($word),+);

            fn from_text(text: &str) -> Option<Self> {
                match text.trim() {
                    $($word => Some(Self::$variant),)+
                    _ => None,
                }
            }

            fn to_toml(&self) -> String {
                match self {
                    $(Self::$variant => concat!("\"", $word, "\"").to_owned(),)+
                }
            }
        }
    };
}

/// Joins words as in `"a", "b" or "c"`.
macro_rules! alternatives {
    ($word:literal, $last:literal) => {
        concat!("\"", $word, "\" or \"", $last, "\"")
    };
    ($word:literal, $($rest:literal),+) => {
        concat!("\"", $word, "\", ", $crate::value::alternatives!($($rest),+))
    };
}

/// Implements [`ConfigValue`] for a newtype around a list whose items are parsed from text. The
/// functions that read and write an item default to `FromStr` and `Display`.
macro_rules! list_value {
    ($kind:ty, $expected:literal) => {
        $crate::value::list_value!($kind, $expected, |item| item.parse().ok(), ToString::to_string);
    };
    ($kind:ty, $expected:literal, $read:expr, $write:expr) => {
        impl $crate::ConfigValue for $kind {
            const EXPECTED: &'static str = $expected;

            fn from_text(text: &str) -> Option<Self> {
                let items = Vec::<String>::from_text(text)?;
                items.iter().map(String::as_str).map($read).collect::<Option<_>>().map(Self)
            }

            fn from_toml(value: &toml::de::DeValue<'_>) -> Option<Self> {
                let items = Vec::<String>::from_toml(value)?;
                items.iter().map(String::as_str).map($read).collect::<Option<_>>().map(Self)
            }

            fn to_toml(&self) -> String {
                self.0.iter().map($write).collect::<Vec<String>>().to_toml()
            }
        }
    };
}

pub(crate) use {alternatives, keyword_value, list_value};

/// A size in bytes, written as `64MiB` or as a number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ByteSize(pub u64);

/// A duration in milliseconds, written as `7d`, `90s` or `250ms`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ConfigDuration(pub u64);

/// An optional limit; its absence is written as `none`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OptionalLimit<T>(pub Option<T>);

impl<T> Default for OptionalLimit<T> {
    fn default() -> Self {
        Self(None)
    }
}

/// A list of IP listen addresses. An empty list disables the listener.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Addresses(pub Vec<SocketAddr>);

/// The storage engine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EngineKind {
    /// Files in the data directory.
    Journal,
    /// Memory only: all data is lost when the process exits.
    Memory,
    /// A RocksDB database in the data directory.
    RocksDb,
}

/// The format of log lines.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogFormat {
    /// Human-readable text.
    Text,
    /// One JSON object per line, with `timestamp`, `level`, `target`, `message` and the event's
    /// fields.
    Json,
}

const SIZE_UNITS: [(&str, u64); 7] = [
    ("B", 1),
    ("KiB", 1 << 10),
    ("MiB", 1 << 20),
    ("GiB", 1 << 30),
    ("TiB", 1 << 40),
    ("kB", 1_000),
    ("MB", 1_000_000),
];

const DURATION_UNITS: [(&str, u64); 5] =
    [("ms", 1), ("s", 1_000), ("m", 60_000), ("h", 3_600_000), ("d", 86_400_000)];

/// Parses an integer followed by a unit.
fn with_unit(text: &str, units: &[(&str, u64)]) -> Option<u64> {
    let text = text.trim();
    let digits = text.find(|c: char| !c.is_ascii_digit() && c != '_').unwrap_or(text.len());
    let (number, unit) = text.split_at(digits);
    let number: u64 = number.replace('_', "").parse().ok()?;
    let unit = unit.trim();
    let (_, factor) = units.iter().find(|(name, _)| name.eq_ignore_ascii_case(unit))?;
    number.checked_mul(*factor)
}

/// Formats a number with the largest unit that divides it.
fn in_units(number: u64, units: &[(&str, u64)]) -> String {
    let fits = |factor: u64| number != 0 && number.is_multiple_of(factor);
    let unit = units.iter().filter(|(_, factor)| fits(*factor)).max_by_key(|(_, factor)| *factor);
    match unit {
        Some((name, factor)) => format!("\"{}{name}\"", number / factor),
        None => format!("\"0{}\"", units[0].0),
    }
}

pub(crate) fn integer(value: &DeValue<'_>) -> Option<u64> {
    let number = value.as_integer()?;
    u64::from_str_radix(&number.as_str().replace('_', ""), number.radix()).ok()
}

/// Formats text as a TOML string.
fn quoted(text: &str) -> String {
    toml::Value::String(text.to_owned()).to_string()
}

impl ConfigValue for ByteSize {
    const EXPECTED: &'static str = "a size such as \"64MiB\" or a number of bytes";

    fn from_text(text: &str) -> Option<Self> {
        let bytes = text.trim().parse().ok().or_else(|| with_unit(text, &SIZE_UNITS));
        bytes.map(Self)
    }

    fn from_toml(value: &DeValue<'_>) -> Option<Self> {
        integer(value).map(Self).or_else(|| Self::from_text(value.as_str()?))
    }

    fn to_toml(&self) -> String {
        self.0.to_string()
    }
}

impl ConfigValue for ConfigDuration {
    const EXPECTED: &'static str = "a duration such as \"7d\", \"12h\", \"90s\" or \"250ms\"";

    fn from_text(text: &str) -> Option<Self> {
        with_unit(text, &DURATION_UNITS).map(Self)
    }

    fn to_toml(&self) -> String {
        in_units(self.0, &DURATION_UNITS)
    }
}

/// Implements [`ConfigValue`] for an [`OptionalLimit`], whose limit `$write` formats.
macro_rules! optional_value {
    ($kind:ty, $expected:literal, $write:expr) => {
        impl ConfigValue for OptionalLimit<$kind> {
            const EXPECTED: &'static str = concat!($expected, ", or \"none\"");

            fn from_text(text: &str) -> Option<Self> {
                if text.trim() == "none" {
                    return Some(Self(None));
                }
                <$kind>::from_text(text).map(|limit| Self(Some(limit)))
            }

            fn from_toml(value: &DeValue<'_>) -> Option<Self> {
                let limit = <$kind>::from_toml(value).map(|limit| Self(Some(limit)));
                limit.or_else(|| Self::from_text(value.as_str()?))
            }

            fn to_toml(&self) -> String {
                self.0.map_or_else(|| quoted("none"), $write)
            }
        }
    };
}

optional_value!(ByteSize, "a size such as \"10GiB\"", |size| in_units(size.0, &SIZE_UNITS[..5]));
optional_value!(ConfigDuration, "a duration such as \"7d\"", |span| span.to_toml());
optional_value!(u32, "a whole number", |number| number.to_toml());

impl ConfigValue for u32 {
    const EXPECTED: &'static str = "a whole number";

    fn from_text(text: &str) -> Option<Self> {
        text.trim().replace('_', "").parse().ok()
    }

    fn from_toml(value: &DeValue<'_>) -> Option<Self> {
        Self::try_from(integer(value)?).ok()
    }

    fn to_toml(&self) -> String {
        self.to_string()
    }
}

impl ConfigValue for bool {
    const EXPECTED: &'static str = "true or false";

    fn from_text(text: &str) -> Option<Self> {
        text.trim().parse().ok()
    }

    fn from_toml(value: &DeValue<'_>) -> Option<Self> {
        value.as_bool()
    }

    fn to_toml(&self) -> String {
        self.to_string()
    }
}

impl ConfigValue for String {
    const EXPECTED: &'static str = "text";

    fn from_text(text: &str) -> Option<Self> {
        Some(text.to_owned())
    }

    fn to_toml(&self) -> String {
        quoted(self)
    }
}

impl ConfigValue for PathBuf {
    const EXPECTED: &'static str = "the path of a directory";

    fn from_text(text: &str) -> Option<Self> {
        (!text.is_empty()).then(|| Self::from(text))
    }

    fn to_toml(&self) -> String {
        quoted(&self.to_string_lossy())
    }
}

impl ConfigValue for f64 {
    const EXPECTED: &'static str = "a fraction from 0 to 1, such as 0.01";

    fn from_text(text: &str) -> Option<Self> {
        text.trim().parse().ok().filter(|part| (0.0..=1.0).contains(part))
    }

    fn from_toml(value: &DeValue<'_>) -> Option<Self> {
        match value {
            DeValue::Float(number) => Self::from_text(number.as_str()),
            DeValue::Integer(number) => Self::from_text(number.as_str()),
            DeValue::String(text) => Self::from_text(text),
            DeValue::Boolean(_) | DeValue::Datetime(_) | DeValue::Array(_) | DeValue::Table(_) => {
                None
            }
        }
    }

    fn to_toml(&self) -> String {
        format!("{self:?}")
    }
}

keyword_value!(EngineKind, Journal = "journal", Memory = "memory", RocksDb = "rocksdb");
keyword_value!(LogFormat, Text = "text", Json = "json");
keyword_value!(Discard, Old = "old", New = "new");
keyword_value!(Durability, Durable = "durable", Async = "async", Memory = "memory");

impl ConfigValue for BalanceStrategy {
    const EXPECTED: &'static str = "\"round_robin\", \"random\", \"sticky\", \"hash_client\", \
                                    \"hash_topic\" or \"least_inflight\"";

    fn from_text(text: &str) -> Option<Self> {
        Self::ALL.iter().find(|(name, _)| *name == text.trim()).map(|(_, strategy)| *strategy)
    }

    fn to_toml(&self) -> String {
        let name = Self::ALL.iter().find(|(_, strategy)| strategy == self).map(|(name, _)| *name);
        quoted(name.unwrap_or_default())
    }
}

/// Splits a list that is written as `a, b` or `["a", "b"]`.
fn list(text: &str) -> Vec<String> {
    let text = text.trim();
    // A single IPv6 address also has brackets, but no quotes or commas inside them.
    let inner = match text.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')) {
        Some(inner) if inner.is_empty() || inner.contains(['"', '\'', ',']) => inner,
        Some(_) | None => text,
    };
    inner
        .split(',')
        .map(|item| item.trim().trim_matches(['"', '\'']).to_owned())
        .filter(|item| !item.is_empty())
        .collect()
}

impl ConfigValue for Vec<String> {
    const EXPECTED: &'static str = "a list of strings";

    fn from_text(text: &str) -> Option<Self> {
        Some(list(text))
    }

    fn from_toml(value: &DeValue<'_>) -> Option<Self> {
        match value.as_array() {
            Some(array) => {
                array.iter().map(|item| item.get_ref().as_str().map(str::to_owned)).collect()
            }
            None => value.as_str().map(|one| vec![one.to_owned()]),
        }
    }

    fn to_toml(&self) -> String {
        format!("[{}]", self.iter().map(|item| quoted(item)).collect::<Self>().join(", "))
    }
}

list_value!(
    Addresses,
    "a list of IP addresses with ports such as [\"127.0.0.1:1234\", \"[::1]:1234\"]"
);

/// Parses `host:port`. The result has an IPv6 address without its brackets.
pub(crate) fn host_and_port(text: &str) -> Option<(String, u16)> {
    let (host, port) = text.rsplit_once(':')?;
    let host = host.trim_start_matches('[').trim_end_matches(']');
    let port: u16 = port.parse().ok()?;
    (!host.is_empty() && port != 0).then(|| (host.to_owned(), port))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn size_parses_with_and_without_unit() {
        let read = |text| ByteSize::from_text(text).map(|size| size.0);
        assert_eq!(read("1048576"), Some(1_048_576));
        assert_eq!(read("1MiB"), Some(1_048_576));
        assert_eq!(read("64 KiB"), Some(65_536));
        assert_eq!(read("10gib"), Some(10 << 30));
        assert_eq!(read("5MB"), Some(5_000_000));
        assert_eq!(read("lots"), None);
        assert_eq!(read("-1"), None);
        assert_eq!(read("99999999999TiB"), None, "the value overflows");
        assert_eq!(ByteSize(1024).to_toml(), "1024");
        assert_eq!(OptionalLimit(Some(ByteSize(64 << 20))).to_toml(), "\"64MiB\"");
        assert_eq!(OptionalLimit(Some(ByteSize(1500))).to_toml(), "\"1500B\"");
    }

    #[test]
    fn duration_requires_unit() {
        let read = |text| ConfigDuration::from_text(text).map(|span| span.0);
        assert_eq!(read("7d"), Some(604_800_000));
        assert_eq!(read("250ms"), Some(250));
        assert_eq!(read("90"), None);
        assert_eq!(ConfigDuration(604_800_000).to_toml(), "\"7d\"");
        assert_eq!(OptionalLimit::<ConfigDuration>::from_text("none"), Some(OptionalLimit(None)));
    }

    #[test]
    fn address_list_parses_in_all_forms() {
        let both = Addresses(vec!["127.0.0.1:1".parse().unwrap(), "[::1]:2".parse().unwrap()]);
        for text in ["127.0.0.1:1,[::1]:2", "[\"127.0.0.1:1\", \"[::1]:2\"]"] {
            assert_eq!(Addresses::from_text(text), Some(both.clone()), "{text}");
        }
        assert_eq!(Addresses::from_text(""), Some(Addresses::default()));
        assert_eq!(Addresses::from_text("[]"), Some(Addresses::default()));
        assert_eq!(Addresses::from_text("[::1]:2").map(|a| a.0.len()), Some(1));
        assert_eq!(Addresses::from_text("localhost"), None);
    }
}
