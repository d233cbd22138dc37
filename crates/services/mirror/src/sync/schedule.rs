//! The times of day at which a site uploads.

use std::time::Duration;

const MINUTE_MS: i64 = 60_000;
const DAY_MS: i64 = 24 * 60 * MINUTE_MS;

/// A set of daily time windows. An empty schedule is always open.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Schedule {
    /// The start of each window after midnight UTC, and its length, in milliseconds.
    windows: Vec<(i64, i64)>,
}

impl Schedule {
    /// Parses windows such as `22:00-06:00`, which is in UTC, and `22:00-06:00+08:00`.
    ///
    /// # Errors
    ///
    /// Returns a message that names the first invalid window.
    pub fn parse(texts: &[String]) -> Result<Self, String> {
        let parse = |text: &String| {
            parse_window(text).ok_or_else(|| {
                format!(
                    "expected a window such as 22:00-06:00 or 22:00-06:00+08:00, found {text:?}"
                )
            })
        };
        Ok(Self { windows: texts.iter().map(parse).collect::<Result<_, _>>()? })
    }

    /// Returns the time until the next window opens, or `None` if one is open at this Unix time.
    pub(super) fn closed_for(&self, unix_ms: i64) -> Option<Duration> {
        let wait = |(start, length): &(i64, i64)| {
            let since = (unix_ms - start).rem_euclid(DAY_MS);
            if since < *length { 0 } else { DAY_MS - since }
        };
        let ms = self.windows.iter().map(wait).min().filter(|ms| *ms > 0)?;
        Some(Duration::from_millis(ms.unsigned_abs()))
    }
}

/// Returns the start of a window after midnight UTC, and its length, in milliseconds.
fn parse_window(text: &str) -> Option<(i64, i64)> {
    let (start, rest) = text.split_once('-')?;
    let (end, zone) = rest.split_at_checked("HH:MM".len())?;
    let zone = match zone.split_at_checked(1) {
        None if zone.is_empty() => 0,
        Some(("+", zone)) => parse_time(zone)?,
        Some(("-", zone)) => -parse_time(zone)?,
        _ => return None,
    };

    let start = parse_time(start)?;
    let end = parse_time(end)?;
    let length = if end > start { end - start } else { end - start + DAY_MS };
    (start != end && length > 0).then_some((start - zone, length))
}

/// Parses `HH:MM`, up to `24:00`.
fn parse_time(text: &str) -> Option<i64> {
    if text.len() != "HH:MM".len() {
        return None;
    }
    let (hours, minutes) = text.split_once(':')?;
    let hours = hours.parse::<u8>().ok()?;
    let minutes = minutes.parse::<u8>().ok()?;
    let ms = (i64::from(hours) * 60 + i64::from(minutes)) * MINUTE_MS;
    (minutes < 60 && ms <= DAY_MS).then_some(ms)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn minutes_closed(window: &str, hour: i64) -> Option<u64> {
        let schedule = Schedule::parse(&[window.to_owned()]).unwrap();
        schedule.closed_for(5 * DAY_MS + hour * 60 * MINUTE_MS).map(|time| time.as_secs() / 60)
    }

    #[test]
    fn window_spans_midnight_and_has_a_time_zone() {
        assert_eq!(minutes_closed("22:00-06:00", 23), None);
        assert_eq!(minutes_closed("22:00-06:00", 5), None);
        assert_eq!(minutes_closed("22:00-06:00", 6), Some(16 * 60));
        assert_eq!(minutes_closed("22:00-06:00+08:00", 14), None);
        assert_eq!(minutes_closed("01:00-02:00-05:30", 6), Some(30));
        assert_eq!(minutes_closed("00:00-24:00", 12), None);
        assert_eq!(Schedule::default().closed_for(0), None);
    }

    #[test]
    fn invalid_windows_are_rejected() {
        for text in ["", "22:00", "9:00-10:00", "10:00-10:00", "10:60-11:00", "01:00-02:00Z"] {
            assert!(Schedule::parse(&[text.to_owned()]).is_err(), "{text:?}");
        }
    }

    #[test]
    fn schedule_waits_for_its_nearest_window() {
        let schedule = Schedule::parse(&["05:00-06:00", "01:00-02:00"].map(str::to_owned)).unwrap();

        assert_eq!(schedule.closed_for(60 * MINUTE_MS - 1), Some(Duration::from_millis(1)));
        assert_eq!(schedule.closed_for(60 * MINUTE_MS), None);
        assert_eq!(schedule.closed_for(120 * MINUTE_MS), Some(Duration::from_secs(3 * 3_600)));
    }
}
