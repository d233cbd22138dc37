//! Parses sizes, durations and timestamps in command-line arguments.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use serde_json::{Value, json};

/// Parses a duration such as `500ms`, `10s` or `7d`.
pub(crate) fn time(text: &str) -> Result<Duration, String> {
    match humantime::parse_duration(text) {
        Ok(time) if !time.is_zero() => Ok(time),
        Ok(_) => Err("the duration must be greater than zero".to_owned()),
        Err(_) => Err("expected a duration such as 500ms, 10s or 7d".to_owned()),
    }
}

/// Parses a size such as `64KiB` or `10GiB`, or a number of bytes.
pub(crate) fn size(text: &str) -> Result<u64, String> {
    const UNITS: [(&str, u32); 6] =
        [("TiB", 40), ("GiB", 30), ("MiB", 20), ("KiB", 10), ("B", 0), ("", 0)];
    let found = UNITS.iter().find_map(|(unit, shift)| {
        let number: u64 = text.strip_suffix(unit)?.trim_end().parse().ok()?;
        number.checked_mul(1 << shift)
    });
    found.ok_or_else(|| "expected a size such as 64KiB, 10GiB or 1000".to_owned())
}

/// Parses a timestamp (`2026-01-31T10:00:00Z`) or an age (`10m`) into milliseconds since the Unix
/// epoch.
pub(crate) fn instant(text: &str) -> Result<i64, String> {
    let time = match time(text) {
        Ok(ago) => SystemTime::now().checked_sub(ago),
        Err(_) => humantime::parse_rfc3339_weak(text).ok(),
    };
    time.and_then(|time| time.duration_since(UNIX_EPOCH).ok())
        .and_then(|since| i64::try_from(since.as_millis()).ok())
        .ok_or_else(|| {
            "expected a time such as 2026-01-31T10:00:00Z, or an age such as 10m".to_owned()
        })
}

/// Parses an optional limit, where `none` becomes `null`.
fn limit<T: Into<Value>>(
    text: &str,
    parse: fn(&str) -> Result<T, String>,
) -> Result<Value, String> {
    if text == "none" { Ok(Value::Null) } else { parse(text).map(Into::into) }
}

/// Parses a size or `none`.
pub(crate) fn size_limit(text: &str) -> Result<Value, String> {
    limit(text, size)
}

/// Parses a duration into milliseconds, or `none`.
pub(crate) fn time_limit(text: &str) -> Result<Value, String> {
    limit(text, |text| {
        time(text).map(|time| json!(u64::try_from(time.as_millis()).unwrap_or(u64::MAX)))
    })
}

/// Parses a number or `none`.
pub(crate) fn count_limit(text: &str) -> Result<Value, String> {
    limit(text, |text| text.parse::<u64>().map_err(|_| "expected a number or none".to_owned()))
}

/// Parses a text or `none`.
pub(crate) fn text_or_none(text: &str) -> Result<Value, String> {
    limit(text, |text| Ok(text.to_owned()))
}

/// Parses `NAME=VALUE`. A value that is not JSON, such as a bare word, is a string.
pub(crate) fn json_field(text: &str) -> Result<(String, Value), String> {
    let (name, value) = text.split_once('=').ok_or("expected the form NAME=VALUE")?;
    Ok((name.to_owned(), serde_json::from_str(value).unwrap_or_else(|_| value.into())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_times_and_limits_parse() {
        assert_eq!(size("64KiB"), Ok(65_536));
        assert_eq!(size("1000"), Ok(1000));
        assert_eq!(size("2 GiB"), Ok(2 << 30));
        for wrong in ["", "x", "-1", "1 KB", "99999999TiB"] {
            assert!(size(wrong).is_err(), "{wrong}");
        }
        assert_eq!(size_limit("none"), Ok(Value::Null));
        assert_eq!(time_limit("90s"), Ok(json!(90_000)));
        assert!(count_limit("many").is_err());
        assert_eq!(instant("1970-01-02T00:00:00Z"), Ok(86_400_000));
        assert!(instant("1h").unwrap() > 1_700_000_000_000);
        assert!(instant("yesterday").is_err());
    }
}
