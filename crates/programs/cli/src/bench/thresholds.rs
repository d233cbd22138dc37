//! `--fail-if` conditions on a result, or on the change between two results.

use std::fmt::Write;
use std::str::FromStr;

use serde_json::Value;

/// A value in a result that a condition can refer to.
#[derive(Debug, PartialEq)]
struct Metric {
    name: &'static str,
    /// JSON pointer to the value.
    pointer: &'static str,
    /// Whether the value is in microseconds, so that limits can be written as `5ms`.
    is_latency: bool,
}

const fn metric(name: &'static str, pointer: &'static str) -> Metric {
    Metric { name, pointer, is_latency: false }
}

const fn latency(name: &'static str, pointer: &'static str) -> Metric {
    Metric { name, pointer, is_latency: true }
}

const METRICS: &[Metric] = &[
    metric("rate", "/traffic/arrived_per_second"),
    latency("mean", "/traffic/latency/mean_us"),
    latency("p50", "/traffic/latency/p50_us"),
    latency("p90", "/traffic/latency/p90_us"),
    latency("p99", "/traffic/latency/p99_us"),
    latency("p99.9", "/traffic/latency/p999_us"),
    latency("p99.99", "/traffic/latency/p9999_us"),
    latency("max", "/traffic/latency/max_us"),
    metric("lost", "/traffic/lost"),
    metric("duplicates", "/traffic/duplicates"),
    metric("reordered", "/traffic/reordered"),
    metric("corrupt", "/traffic/corrupt"),
    metric("cpu", "/server/cpu_seconds_per_million"),
    metric("memory", "/server/rss_bytes"),
    metric("connects", "/connections/connects_per_second"),
    metric("connection-bytes", "/connections/bytes_per_connection"),
];

/// The limit of a condition: an absolute value, an absolute change or a relative change.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Limit {
    Value(f64),
    Change(f64),
    Percent(f64),
}

impl Limit {
    /// Parses the text after the operator. A sign makes it a change from the baseline.
    fn parse(value: &str, metric: &Metric) -> Result<Self, String> {
        let is_change = value.starts_with(['+', '-']);
        let number = |text: &str| {
            let parsed = text.trim().parse::<f64>().ok().filter(|value| value.is_finite());
            parsed.ok_or_else(|| format!("{value:?} is not a number"))
        };

        if let Some(percent) = value.strip_suffix('%') {
            if !is_change {
                return Err(format!("a percentage needs a sign, as in +{value}"));
            }
            return Ok(Self::Percent(number(percent)?));
        }

        let units = [("us", 1.0), ("ms", 1e3), ("s", 1e6)];
        let unit = units.iter().find(|(unit, _)| metric.is_latency && value.ends_with(unit));
        let amount = match unit {
            Some((unit, microseconds)) => number(value.trim_end_matches(unit))? * microseconds,
            None => number(value)?,
        };
        Ok(if is_change { Self::Change(amount) } else { Self::Value(amount) })
    }
}

/// A condition such as `p99>+10%`.
#[derive(Clone, Debug, PartialEq)]
pub struct Threshold {
    text: String,
    metric: &'static Metric,
    above: bool,
    limit: Limit,
}

impl FromStr for Threshold {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let operator_index = text
            .find(['<', '>'])
            .ok_or("expected a condition such as p99>5ms, lost>0 or p99>+10%")?;
        let (name, rest) = text.split_at(operator_index);
        let (operator, value) = rest.split_at(1);
        let name = name.trim();
        let value = value.trim();

        let metric = METRICS.iter().find(|metric| metric.name == name).ok_or_else(|| {
            let names: Vec<&str> = METRICS.iter().map(|metric| metric.name).collect();
            format!("unknown metric {name:?}; expected one of {}", names.join(", "))
        })?;
        let limit = Limit::parse(value, metric)?;
        Ok(Self { text: text.to_owned(), metric, above: operator == ">", limit })
    }
}

impl Threshold {
    /// Returns a description if the result `after` meets the condition, which fails the run.
    /// `before` is the baseline for a condition on a change.
    ///
    /// A missing metric also counts as a violation, so that a condition cannot pass unchecked.
    fn violation(&self, before: Option<&Value>, after: &Value) -> Option<String> {
        let Self { text, metric, .. } = self;
        let read = |result: &Value| result.pointer(metric.pointer).and_then(Value::as_f64);
        let Some(now) = read(after) else {
            return Some(format!("{text}: the result has no {}", metric.name));
        };

        let past = before.and_then(read);
        let (value, limit) = match (self.limit, past) {
            (Limit::Value(limit), _) => (now, limit),
            (Limit::Change(_) | Limit::Percent(_), None) => {
                return Some(format!(
                    "{text}: there is no baseline {} to compare with",
                    metric.name
                ));
            }
            (Limit::Change(limit), Some(past)) => (now - past, limit),
            (Limit::Percent(limit), Some(past)) => (percent(past, now), limit),
        };

        let is_violated = if self.above { value > limit } else { value < limit };
        if !is_violated {
            return None;
        }
        let baseline = past.map_or_else(String::new, |past| format!(", was {past:.1}"));
        Some(format!("{text}: {} is {now:.1}{baseline}", metric.name))
    }
}

/// Returns a description of each condition that is met.
pub(super) fn violations(
    conditions: &[Threshold],
    before: Option<&Value>,
    after: &Value,
) -> Vec<String> {
    conditions.iter().filter_map(|condition| condition.violation(before, after)).collect()
}

/// Returns the change in percent, which is infinite for a change from zero.
fn percent(before: f64, after: f64) -> f64 {
    if before == after { 0.0 } else { (after - before) / before.abs() * 100.0 }
}

/// Formats two results side by side, after a warning for each setting that differs.
pub(super) fn table(before: &Value, after: &Value) -> String {
    let mut text = String::new();
    // Writing to a `String` cannot fail.
    for key in
        ["scenario", "protocol", "consume", "load", "size", "publishers", "subscribers", "machine"]
    {
        if before.get(key) != after.get(key) {
            let shown = |report: &Value| {
                report.get(key).map_or_else(|| "nothing".to_owned(), Value::to_string)
            };
            let _ = writeln!(
                text,
                "warning: {key} differs: {} before, {} after",
                shown(before),
                shown(after)
            );
        }
    }

    let _ = writeln!(text, "{:<17}{:>14}{:>14}{:>10}", "", "before", "after", "change");
    for metric in METRICS {
        let read = |result: &Value| result.pointer(metric.pointer).and_then(Value::as_f64);
        if let (Some(past), Some(now)) = (read(before), read(after)) {
            let unit = if metric.is_latency { " us" } else { "" };
            let name = format!("{}{unit}", metric.name);
            let change = percent(past, now);
            let _ = writeln!(text, "{name:<17}{past:>14.1}{now:>14.1}{change:>+9.1}%");
        }
    }
    text.truncate(text.trim_end().len());
    text
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::{Threshold, table, violations};

    fn result(p99_us: f64, lost: u64) -> Value {
        json!({"scenario": "pairs", "traffic": {"lost": lost, "latency": {"p99_us": p99_us}}})
    }

    fn is_violated(condition: &str, before: Option<&Value>, after: &Value) -> bool {
        let condition: Threshold = condition.parse().expect(condition);
        !violations(&[condition], before, after).is_empty()
    }

    #[test]
    fn threshold_supports_values_units_changes_and_percentages() {
        let before = result(1000.0, 0);
        let after = result(1200.0, 3);
        for (condition, expected) in [
            ("p99>1ms", true),
            ("p99>1200us", false),
            ("p99>1.3ms", false),
            ("p99<1300", true),
            ("lost>0", true),
            ("lost>3", false),
            ("p99>+10%", true),
            ("p99 > +20%", false),
            ("p99<-5%", false),
            ("p99>+100us", true),
            ("lost>+5%", true),
        ] {
            assert_eq!(is_violated(condition, Some(&before), &after), expected, "{condition}");
        }
        assert!(!is_violated("lost>+5%", Some(&before), &before), "zero to zero is no change");
    }

    #[test]
    fn threshold_is_violated_when_metric_is_missing() {
        let after = result(1.0, 0);
        assert!(is_violated("p99>+10%", None, &after), "no baseline");
        assert!(is_violated("cpu>1", None, &after), "not measured");
    }

    #[test]
    fn threshold_parse_error_suggests_valid_syntax() {
        for (condition, word) in [
            ("p99", "p99>5ms"),
            ("p98>1", "p99.9"),
            ("p99>10%", "+10%"),
            ("lost>x", "not a number"),
        ] {
            let message = condition.parse::<Threshold>().expect_err(condition);
            assert!(message.contains(word), "{message}");
        }
    }

    #[test]
    fn comparison_shows_changes_and_differing_settings() {
        let mut after = result(1500.0, 0);
        after["scenario"] = json!("fan-in");
        let text = table(&result(1000.0, 0), &after);
        assert!(text.contains("scenario differs: \"pairs\" before, \"fan-in\" after"), "{text}");
        assert!(text.contains("+50.0%"), "{text}");
    }
}
