//! The options of `robust-ctl consumer create` and `consumer set`, as a JetStream configuration.

use std::time::{Duration, UNIX_EPOCH};

use clap::Args;
use serde_json::{Map, Value, json};

use crate::ctl::units;

/// The settings that cannot change after the creation of a consumer.
#[derive(Clone, Debug, Args)]
pub(crate) struct PermanentSettings {
    /// The first messages to deliver [default: all]
    #[arg(long, value_name = "START", group = "start")]
    #[arg(value_parser = ["all", "last", "new", "last_per_subject"])]
    deliver: Option<String>,
    /// Start at this offset, which is the JetStream sequence number minus 1.
    #[arg(long, value_name = "N", group = "start")]
    offset: Option<u64>,
    /// Start at a time, such as 2026-01-31T10:00:00Z, or 10m for ten minutes ago.
    #[arg(long, value_name = "TIME", value_parser = start_time, group = "start")]
    time: Option<String>,
    /// The acknowledgement policy.
    #[arg(long, value_name = "POLICY", default_value = "explicit")]
    #[arg(value_parser = ["explicit", "all", "none"])]
    ack: String,
    /// Push the messages to this NATS subject [default: clients pull them]
    #[arg(long, value_name = "SUBJECT")]
    push_subject: Option<String>,
}

/// The settings that can change.
#[derive(Clone, Debug, Args)]
pub(crate) struct Settings {
    /// Deliver only the subjects of this NATS filter, such as 'orders.eu.>'. Can be repeated.
    #[arg(long = "filter", value_name = "FILTER")]
    filters: Vec<String>,
    /// Deliver a message again if it is not acknowledged within this time, such as 30s.
    #[arg(long, value_name = "TIME", value_parser = units::time)]
    ack_wait: Option<Duration>,
    /// Give a message up after this many deliveries, or `none`.
    #[arg(long, value_name = "N", value_parser = units::count_limit)]
    max_deliveries: Option<Value>,
    /// Stop delivering at this many unacknowledged messages, or `none`.
    #[arg(long, value_name = "N", value_parser = units::count_limit)]
    max_unacked: Option<Value>,
    /// Any other field of JetStream's consumer configuration, such as headers_only=true. Can be
    /// repeated.
    #[arg(long = "field", value_name = "NAME=JSON", value_parser = units::json_field)]
    fields: Vec<(String, Value)>,
}

/// Parses a time into the form of RFC 3339.
fn start_time(text: &str) -> Result<String, String> {
    let time = UNIX_EPOCH + Duration::from_millis(units::instant(text)?.unsigned_abs());
    Ok(humantime::format_rfc3339_millis(time).to_string())
}

fn present(fields: impl IntoIterator<Item = (&'static str, Option<Value>)>) -> Map<String, Value> {
    fields.into_iter().filter_map(|(name, value)| Some((name.to_owned(), value?))).collect()
}

impl PermanentSettings {
    /// Returns the fields of the configuration.
    pub(crate) fn fields(&self) -> Map<String, Value> {
        // The options for the start exclude each other.
        let deliver_policy = if self.offset.is_some() {
            Some("by_start_sequence")
        } else if self.time.is_some() {
            Some("by_start_time")
        } else {
            self.deliver.as_deref()
        };

        present([
            ("deliver_policy", deliver_policy.map(Value::from)),
            ("opt_start_seq", self.offset.map(|offset| offset.saturating_add(1).into())),
            ("opt_start_time", self.time.as_deref().map(Value::from)),
            ("ack_policy", Some(self.ack.as_str().into())),
            ("deliver_subject", self.push_subject.as_deref().map(Value::from)),
        ])
    }
}

impl Settings {
    /// Returns the fields of the configuration that the options have given.
    pub(crate) fn fields(&self) -> Map<String, Value> {
        // JetStream writes the absence of a limit as -1.
        let limit = |value: &Value| if value.is_null() { json!(-1) } else { value.clone() };
        let nanos = |time: Duration| json!(i64::try_from(time.as_nanos()).unwrap_or(i64::MAX));
        let mut fields = present([
            ("filter_subjects", (!self.filters.is_empty()).then(|| json!(self.filters))),
            ("ack_wait", self.ack_wait.map(nanos)),
            ("max_deliver", self.max_deliveries.as_ref().map(limit)),
            ("max_ack_pending", self.max_unacked.as_ref().map(limit)),
        ]);
        fields.extend(self.fields.iter().cloned());
        fields
    }
}
