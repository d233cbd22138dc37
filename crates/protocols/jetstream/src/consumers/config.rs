//! The configuration of a consumer: its JSON form, nats-server's defaults and checks, and its
//! translation to the broker's settings. The broker stores the JSON form with the consumer.

use std::collections::BTreeMap;

use broker_api::{
    AckPolicy, CONSUMER_FILTERS_MAX, ConsumerConfig, ConsumerStart, ConsumerStatus, DeliveryMode,
    Inbox, Node, PullConfig, PullSelection, PushConfig, StreamDeclaration,
};
use bytes::Bytes;
use model::filter::{Filter, FilterToken};
use model::record::Exchange;
use model::render;
use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::{Map, Value};

use super::invalid;
use crate::error::{ApiError, ErrorCode};
use crate::json::{Timestamp, compact, duration_text, is_default, nanos_to_ms, parse_filter};
use crate::name::offset;
use crate::streams::config::{RetentionPolicy, StreamConfig};

const SECOND: i64 = 1_000_000_000;
const MILLISECOND: i64 = 1_000_000;
/// The defaults of nats-server.
const ACK_WAIT: i64 = 30 * SECOND;
const MAX_ACK_PENDING: i64 = 1_000;
const MAX_WAITING: i64 = 512;
const EPHEMERAL_INACTIVITY: i64 = 5 * SECOND;
const PRIORITY_TIMEOUT: i64 = 120 * SECOND;
/// The size limits of nats-server in bytes.
const NAME_MAX: usize = 255;
const DESCRIPTION_MAX: usize = 4 << 10;
const METADATA_MAX: usize = 128 << 10;
const GROUP_MAX: usize = 16;
/// The prefix of the metadata keys that belong to the server (NATS ADR-44).
const SERVER_KEYS: &str = "_nats.";

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "snake_case")]
enum DeliverPolicy {
    #[default]
    #[serde(alias = "undefined")]
    All,
    Last,
    New,
    ByStartSequence,
    ByStartTime,
    LastPerSubject,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "snake_case")]
enum Acks {
    #[default]
    None,
    All,
    Explicit,
    FlowControl,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "snake_case")]
enum ReplayPolicy {
    #[default]
    Instant,
    Original,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "snake_case")]
enum PriorityPolicy {
    #[default]
    #[serde(alias = "")]
    None,
    Overflow,
    PinnedClient,
    Prioritized,
}

/// The configuration of a consumer. Durations are nanoseconds, and -1 means no limit.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct Config {
    #[serde(skip_serializing_if = "is_default")]
    durable_name: String,
    #[serde(skip_serializing_if = "is_default")]
    name: String,
    #[serde(skip_serializing_if = "is_default")]
    description: String,
    deliver_policy: DeliverPolicy,
    #[serde(skip_serializing_if = "is_default")]
    opt_start_seq: u64,
    #[serde(skip_serializing_if = "is_default")]
    opt_start_time: Option<String>,
    ack_policy: Acks,
    #[serde(skip_serializing_if = "is_default")]
    ack_wait: i64,
    #[serde(skip_serializing_if = "is_default")]
    max_deliver: i64,
    #[serde(skip_serializing_if = "is_default")]
    backoff: Vec<i64>,
    #[serde(skip_serializing_if = "is_default")]
    filter_subject: String,
    #[serde(skip_serializing_if = "is_default")]
    filter_subjects: Vec<String>,
    replay_policy: ReplayPolicy,
    #[serde(skip_serializing_if = "is_default")]
    rate_limit_bps: u64,
    #[serde(skip_serializing_if = "is_default")]
    sample_freq: String,
    #[serde(skip_serializing_if = "is_default")]
    max_waiting: i64,
    #[serde(skip_serializing_if = "is_default")]
    max_ack_pending: i64,
    #[serde(skip_serializing_if = "is_default")]
    flow_control: bool,
    #[serde(skip_serializing_if = "is_default")]
    headers_only: bool,
    #[serde(skip_serializing_if = "is_default")]
    max_batch: i64,
    #[serde(skip_serializing_if = "is_default")]
    max_expires: i64,
    #[serde(skip_serializing_if = "is_default")]
    max_bytes: i64,
    #[serde(skip_serializing_if = "is_default")]
    deliver_subject: String,
    #[serde(skip_serializing_if = "is_default")]
    deliver_group: String,
    #[serde(skip_serializing_if = "is_default")]
    idle_heartbeat: i64,
    #[serde(skip_serializing_if = "is_default")]
    inactive_threshold: i64,
    num_replicas: i64,
    #[serde(skip_serializing_if = "is_default")]
    mem_storage: bool,
    #[serde(skip_serializing_if = "is_default")]
    direct: bool,
    #[serde(skip_serializing_if = "is_default")]
    sourcing: bool,
    #[serde(skip_serializing_if = "is_default")]
    metadata: BTreeMap<String, String>,
    #[serde(skip_serializing_if = "is_default")]
    pause_until: Option<String>,
    #[serde(skip_serializing_if = "is_default")]
    priority_groups: Vec<String>,
    #[serde(skip_serializing_if = "is_default")]
    priority_policy: PriorityPolicy,
    #[serde(skip_serializing_if = "is_default")]
    priority_timeout: i64,
}

/// Reads a configuration in which `null` stands for the default of a field, as in Go.
pub(super) fn without_nulls<'de, D: Deserializer<'de>>(input: D) -> Result<Config, D::Error> {
    let mut fields = Map::<String, Value>::deserialize(input)?;
    fields.retain(|_, value| !value.is_null());
    serde_json::from_value(fields.into()).map_err(D::Error::custom)
}

fn parse_time(text: &str) -> Result<Timestamp, ApiError> {
    let invalid = |error| ErrorCode::INVALID_JSON.with(format_args!("invalid time: {error}"));
    serde_json::from_value(text.into()).map_err(invalid)
}

/// Parses a start time. It is rounded down, so that no message is missed. The exception is a stored
/// timestamp plus one nanosecond, with which clients ask for the messages after that one.
fn parse_start_time(text: &str) -> Result<Timestamp, ApiError> {
    let below_ms = text.split_once('.').and_then(|(_, fraction)| fraction.get(3..9));
    let Timestamp(ms) = parse_time(text)?;
    Ok(Timestamp(if below_ms == Some("000001") { ms + 1 } else { ms }))
}

/// Converts the end of a pause to Unix milliseconds. Go's zero time stands for no pause.
pub(super) fn pause_time(text: Option<&str>) -> Result<Option<i64>, ApiError> {
    let time = text.map(parse_time).transpose()?;
    Ok(time.filter(|time| *time != Timestamp::ZERO).map(|time| time.0))
}

/// Checks the name of a priority group.
pub(super) fn check_group(name: &str) -> Result<(), ApiError> {
    let is_valid = |byte: u8| byte.is_ascii_alphanumeric() || b"-_/=".contains(&byte);
    first_error([
        (name.is_empty(), 10161, "Group name cannot be an empty string"),
        (
            name.len() > GROUP_MAX || !name.bytes().all(is_valid),
            10162,
            "Valid priority group name must match A-Z, a-z, 0-9, -_/=)+ and may not exceed 16 \
             characters",
        ),
    ])
}

/// Returns the error of the first check whose condition holds. A check is a row of a table: the
/// condition, nats-server's error code and its description.
fn first_error<const N: usize>(checks: [(bool, u16, &str); N]) -> Result<(), ApiError> {
    let failed = checks.into_iter().find(|(is_wrong, ..)| *is_wrong);
    failed.map_or(Ok(()), |(_, code, description)| Err(invalid(code, description)))
}

/// Gives a field its default if it is 0, which means "not set".
fn set_default(value: &mut i64, default: i64) {
    if *value == 0 {
        *value = default;
    }
}

fn positive(number: i64) -> Option<u64> {
    u64::try_from(number).ok().filter(|number| *number > 0)
}

fn positive_u32(number: i64) -> Option<u32> {
    positive(number).map(|number| u32::try_from(number).unwrap_or(u32::MAX))
}

/// Returns `true` if `wide` matches every subject that `narrow` matches.
fn contains(wide: &str, narrow: &str) -> bool {
    let mut narrow = narrow.split('.');
    for token in wide.split('.') {
        match (token, narrow.next()) {
            (">", Some(_)) => return true,
            ("*", Some(other)) if other != ">" => {}
            (token, other) if other == Some(token) => {}
            _ => return false,
        }
    }
    narrow.next().is_none()
}

impl Config {
    /// Returns the configuration of an existing consumer.
    pub(super) fn of(status: &ConsumerStatus) -> Self {
        let stored: Self = serde_json::from_slice(&status.config.metadata).unwrap_or_default();
        let pause_until = status.config.paused_until_ms.map(|ms| Timestamp(ms).to_string());
        let name = String::from_utf8_lossy(&status.consumer.name).into_owned();
        let mut config = Self { name, pause_until, ..stored };
        for (value, usual) in config.usual_values() {
            set_default(value, usual);
        }

        // Pauses and priority groups require the API level 1, and all else the level 0.
        let needs_level = config.pause_until.is_some() || !config.priority_groups.is_empty();
        let values = [
            ("level", crate::API_LEVEL.to_string()),
            ("req.level", u32::from(needs_level).to_string()),
            ("ver", nats_codec::NATS_SERVER_VERSION.to_owned()),
        ];
        config.metadata.extend(values.map(|(key, value)| (format!("{SERVER_KEYS}{key}"), value)));
        config
    }

    /// Returns the fields that normalization never leaves at 0, each with the value that 0 stands
    /// for in the stored form. This makes that form smaller.
    fn usual_values(&mut self) -> impl Iterator<Item = (&mut i64, i64)> {
        let has_acks = self.ack_policy != Acks::None;
        let has_wait = has_acks && self.ack_policy != Acks::FlowControl && self.backoff.is_empty();
        let fields = [
            Some((&mut self.max_deliver, -1)),
            has_wait.then_some((&mut self.ack_wait, ACK_WAIT)),
            has_acks.then_some((&mut self.max_ack_pending, MAX_ACK_PENDING)),
            self.deliver_subject.is_empty().then_some((&mut self.max_waiting, MAX_WAITING)),
        ];
        fields.into_iter().flatten()
    }

    /// Returns `true` for the consumer of a mirror or a source of nats-server.
    pub(super) fn is_for_mirror_or_source(&self) -> bool {
        self.direct || self.sourcing
    }

    /// Returns `true` if the answers to flow control requests acknowledge messages.
    pub(super) fn has_flow_control_acks(&self) -> bool {
        self.ack_policy == Acks::FlowControl
    }

    /// Returns the name that the client has chosen.
    pub(super) fn name(&self) -> Option<&str> {
        [&self.durable_name, &self.name].into_iter().find(|name| !name.is_empty()).map(|n| &n[..])
    }

    pub(super) fn first_group(&self) -> Option<&str> {
        self.priority_groups.first().map(String::as_str)
    }

    /// Checks a request whose subject names no consumer.
    pub(super) fn check_ephemeral(&self) -> Result<(), ApiError> {
        let text = "consumer expected to be ephemeral but a durable name was set in request";
        first_error([(!self.durable_name.is_empty(), 10020, text)])
    }

    /// Checks a request whose subject demands a durable consumer.
    pub(super) fn check_durable(&self) -> Result<(), ApiError> {
        let text = "consumer expected to be durable but a durable name was not set";
        first_error([(self.durable_name.is_empty(), 10018, text)])
    }

    /// Checks a request against the consumer name and the filter in its subject, and adopts the
    /// name.
    pub(super) fn check_subject(&mut self, name: &str, filter: &str) -> Result<(), ApiError> {
        let durable = &self.durable_name;
        let has_filter = !filter.is_empty();
        first_error([
            (
                !durable.is_empty() && durable != name,
                10017,
                "consumer name in subject does not match durable name in request",
            ),
            (
                has_filter && !self.filter_subjects.is_empty(),
                10137,
                "consumer with multiple subject filters cannot use subject based API",
            ),
            (
                has_filter && self.filter_subject != filter,
                10131,
                "Consumer create request did not match filtered subject from create subject",
            ),
        ])?;
        name.clone_into(&mut self.name);
        Ok(())
    }

    /// Fills in the defaults and checks the result. In pedantic mode, a value that would have to be
    /// replaced is an error.
    pub(super) fn normalized(
        mut self,
        name: &str,
        stream: &StreamConfig,
        node: &Node,
        pedantic: bool,
    ) -> Result<Self, ApiError> {
        name.clone_into(&mut self.name);
        self.metadata.retain(|key, _| !key.starts_with(SERVER_KEYS));
        self.apply_flow_control_acks()?;

        let replaced = self.apply_limits(stream, node)?;
        if pedantic && let Some(field) = replaced {
            return Err(
                ErrorCode::PEDANTIC.with(format_args!("pedantic mode: {field} would be replaced"))
            );
        }

        let server_pending = node.stream_limits.max_pending.map(i64::from);
        set_default(&mut self.max_deliver, -1);
        if self.deliver_subject.is_empty() {
            set_default(&mut self.max_waiting, MAX_WAITING);
        }
        if self.ack_policy != Acks::None {
            let pending = MAX_ACK_PENDING.min(server_pending.unwrap_or(i64::MAX));
            set_default(&mut self.max_ack_pending, pending);
        }
        if self.priority_policy == PriorityPolicy::PinnedClient {
            set_default(&mut self.priority_timeout, PRIORITY_TIMEOUT);
        }
        self.check_stream_limits(stream, server_pending, node.replica_count())?;
        if self.durable_name.is_empty() {
            set_default(&mut self.inactive_threshold, EPHEMERAL_INACTIVITY);
        }

        self.check_general()?;
        self.check_mode()?;
        self.check_priorities()?;
        Ok(self)
    }

    /// Raises the values that are below their range, derives `ack_wait`, and fills unset fields
    /// from the limits of the stream and the server. In these fields, 0 means unset and -1
    /// unlimited. Returns the first field that was replaced, which is an error in pedantic mode.
    fn apply_limits(
        &mut self,
        stream: &StreamConfig,
        node: &Node,
    ) -> Result<Option<&'static str>, ApiError> {
        let mut replaced = None;
        let mut replace = |field: &'static str, value: &mut i64, new: i64| {
            if *value != new {
                *value = new;
                replaced.get_or_insert(field);
            }
        };

        for (field, value, lowest) in [
            ("max_deliver", &mut self.max_deliver, -1),
            ("max_ack_pending", &mut self.max_ack_pending, -1),
            ("max_waiting", &mut self.max_waiting, 0),
            ("max_batch", &mut self.max_batch, 0),
            ("max_expires", &mut self.max_expires, 0),
            ("max_bytes", &mut self.max_bytes, 0),
            ("idle_heartbeat", &mut self.idle_heartbeat, 0),
            ("inactive_threshold", &mut self.inactive_threshold, 0),
            ("priority_timeout", &mut self.priority_timeout, 0),
        ] {
            replace(field, value, lowest.max(*value));
        }

        let has_acks = self.ack_policy != Acks::None;
        if has_acks && self.ack_policy != Acks::FlowControl {
            set_default(&mut self.ack_wait, ACK_WAIT);
        }
        if let Some(first) = self.backoff.first() {
            replace("ack_wait", &mut self.ack_wait, *first);
        }

        let limits = &stream.consumer_limits;
        if self.max_ack_pending == 0 && has_acks {
            replace("max_ack_pending", &mut self.max_ack_pending, limits.max_ack_pending);
        }
        if self.inactive_threshold == 0 {
            replace("inactive_threshold", &mut self.inactive_threshold, limits.inactive_threshold);
        }

        let is_pull = self.deliver_subject.is_empty();
        if is_pull && let Some(limit) = node.stream_limits.max_pull_records.map(i64::from) {
            if self.max_batch == 0 {
                replace("max_batch", &mut self.max_batch, limit);
            } else if self.max_batch > limit {
                let text = format!("consumer max request batch exceeds server limit of {limit}");
                return Err(invalid(10125, text));
            }
        }
        Ok(replaced)
    }

    /// Checks the configuration against the limits and the retention of its stream, which has
    /// `replicas` replicas, and against the server's limit on pending messages.
    fn check_stream_limits(
        &self,
        stream: &StreamConfig,
        server_max_pending: Option<i64>,
        replicas: usize,
    ) -> Result<(), ApiError> {
        let stream_max_pending =
            Some(stream.consumer_limits.max_ack_pending).filter(|limit| *limit > 0);
        let lowest_limit = [stream_max_pending, server_max_pending].into_iter().flatten().min();
        // The value -1 means "unlimited", so it exceeds every limit.
        if let Some(max_pending) = lowest_limit
            && !(0..=max_pending).contains(&self.max_ack_pending)
        {
            let text =
                format_args!("consumer max ack pending exceeds system limit of {max_pending}");
            return Err(invalid(10121, text));
        }

        let max_inactive_nanos = stream.consumer_limits.inactive_threshold;
        if max_inactive_nanos > 0 && self.inactive_threshold > max_inactive_nanos {
            let limit = duration_text(max_inactive_nanos.unsigned_abs().div_ceil(1_000_000));
            let text = format_args!("consumer inactive threshold exceeds system limit of {limit}");
            return Err(invalid(10153, text));
        }

        let is_pull = self.deliver_subject.is_empty();
        first_error([
            (
                usize::try_from(self.num_replicas).is_ok_and(|asked| asked > replicas),
                10126,
                "consumer config replica count exceeds parent stream",
            ),
            (self.num_replicas < 0, 10133, "replicas count cannot be negative"),
            (
                is_pull
                    && self.ack_policy == Acks::None
                    && stream.retention == RetentionPolicy::WorkQueue,
                10084,
                "consumer in pull mode requires explicit ack policy on workqueue stream",
            ),
        ])
    }

    fn check_general(&self) -> Result<(), ApiError> {
        let metadata: usize = self.metadata.iter().map(|(key, text)| key.len() + text.len()).sum();
        let is_reserved = |c: char| c.is_whitespace() || c.is_control() || ".*>".contains(c);
        let has_filters = !self.filter_subjects.is_empty();

        first_error([
            (
                self.name.len() > NAME_MAX,
                10102,
                "consumer name is too long, maximum allowed is 255",
            ),
            (self.name.contains(is_reserved), 10103, "durable name can not contain '.', '*', '>'"),
            (
                self.name.contains(['/', '\\']),
                10127,
                "Consumer name can not contain path separators",
            ),
            (
                self.backoff.iter().any(|wait| *wait < 0),
                10184,
                "consumer backoff needs to be positive",
            ),
            (self.ack_wait < 0, 10183, "consumer ack wait needs to be positive"),
            (
                positive(self.max_deliver).is_some_and(|max| self.backoff.len() as u64 > max),
                10116,
                "max deliver is required to be > length of backoff values",
            ),
            (
                self.description.len() > DESCRIPTION_MAX,
                10107,
                "consumer description is too long, maximum allowed is 4096",
            ),
            (metadata > METADATA_MAX, 10135, "consumer metadata exceeds maximum size of 128KB"),
            (
                has_filters && !self.filter_subject.is_empty(),
                10136,
                "consumer cannot have both FilterSubject and FilterSubjects specified",
            ),
            (
                self.filter_subjects.iter().any(String::is_empty),
                10139,
                "consumer filter in FilterSubjects cannot be empty",
            ),
            (
                self.filter_subjects.len() > CONSUMER_FILTERS_MAX,
                10003,
                "a consumer can have at most 256 filter subjects",
            ),
        ])
    }

    /// Checks the settings that apply only to push consumers or only to pull consumers.
    fn check_mode(&self) -> Result<(), ApiError> {
        let is_pull = self.deliver_subject.is_empty();
        let heartbeat = self.idle_heartbeat;

        first_error([
            (
                !is_pull && self.max_waiting > 0,
                10080,
                "consumer in push mode can not set max waiting",
            ),
            (
                !is_pull && self.max_ack_pending > 0 && self.ack_policy == Acks::None,
                10082,
                "consumer requires ack policy for max ack pending",
            ),
            (
                !is_pull && (1..100 * MILLISECOND).contains(&heartbeat),
                10083,
                "consumer idle heartbeat needs to be >= 100ms",
            ),
            (
                is_pull && self.rate_limit_bps > 0,
                10086,
                "consumer in pull mode can not have rate limit set",
            ),
            (
                is_pull && heartbeat > 0,
                10088,
                "consumer idle heartbeat requires a push based consumer",
            ),
            (
                is_pull && self.flow_control,
                10089,
                "consumer flow control requires a push based consumer",
            ),
            (
                is_pull && (1..MILLISECOND).contains(&self.max_expires),
                10115,
                "consumer max request expires needs to be >= 1ms",
            ),
            (
                self.flow_control && heartbeat == 0,
                10108,
                "consumer with flow control also needs heartbeats",
            ),
            (self.direct && is_pull, 10090, "consumer direct requires a push based consumer"),
            (
                self.direct && !self.durable_name.is_empty(),
                10091,
                "consumer direct requires an ephemeral consumer",
            ),
        ])
    }

    fn check_priorities(&self) -> Result<(), ApiError> {
        let has_policy = self.priority_policy != PriorityPolicy::None;
        first_error([
            (
                has_policy && !self.deliver_subject.is_empty(),
                10178,
                "priority groups can not be used with push consumers",
            ),
            (
                has_policy && self.priority_groups.is_empty(),
                10159,
                "Setting PriorityPolicy requires at least one PriorityGroup to be set",
            ),
            (
                !has_policy && !self.priority_groups.is_empty(),
                10196,
                "consumer can not have priority groups when policy is none",
            ),
            (
                !has_policy && self.priority_timeout > 0,
                10197,
                "PinnedTTL cannot be set when PriorityPolicy is none",
            ),
        ])?;
        self.priority_groups.iter().try_for_each(|group| check_group(group))
    }

    /// Returns `true` for the consumer that nats-server requests for a mirror or a source.
    pub(super) fn is_direct_sourcing(&self) -> bool {
        self.direct && self.sourcing && !self.name.is_empty()
    }

    /// Turns that consumer into a durable one whose messages stay in an interest or work-queue
    /// stream until the other server has stored them (NATS ADR-60).
    pub(super) fn make_durable_sourcing(&mut self, name: &str) {
        *self = Self {
            durable_name: name.to_owned(),
            direct: false,
            ack_policy: Acks::FlowControl,
            ack_wait: 0,
            max_deliver: 0,
            inactive_threshold: 0,
            // The start of a consumer is permanent, and the stream has only unacknowledged messages.
            deliver_policy: DeliverPolicy::All,
            opt_start_seq: 0,
            opt_start_time: None,
            ..std::mem::take(self)
        };
    }

    /// Checks and completes the settings that go with `ack_policy: flow_control`.
    fn apply_flow_control_acks(&mut self) -> Result<(), ApiError> {
        if self.ack_policy != Acks::FlowControl {
            return Ok(());
        }

        self.flow_control = true;
        set_default(&mut self.idle_heartbeat, SECOND);
        first_error([
            (
                self.deliver_subject.is_empty(),
                10218,
                "flow control ack policy requires a push based consumer",
            ),
            (self.max_ack_pending < 0, 10220, "flow control ack policy requires max ack pending"),
            (
                self.ack_wait != 0 || !self.backoff.is_empty(),
                10221,
                "flow control ack policy requires unset ack wait",
            ),
            (self.max_deliver > 0, 10222, "flow control ack policy requires unset max deliver"),
        ])
    }

    /// Translates a normalized configuration. `private` is the exchange of `$` subjects.
    pub(super) fn to_broker(
        &self,
        stream: &StreamDeclaration,
        private: &Exchange,
    ) -> Result<ConsumerConfig, ApiError> {
        let uses_ack_wait = self.backoff.is_empty() && self.ack_policy != Acks::FlowControl;
        let waits =
            if uses_ack_wait { std::slice::from_ref(&self.ack_wait) } else { &self.backoff[..] };

        // Build the copy that the broker stores as metadata. It omits `pause_until`, which the
        // broker tracks itself. To save space, a field with its usual default is stored as 0.
        let mut stored = Self { pause_until: None, ..self.clone() };
        for (value, usual) in stored.usual_values() {
            if *value == usual {
                *value = 0;
            }
        }

        Ok(ConsumerConfig {
            filters: self.filters()?,
            start: self.start()?,
            ack_policy: match self.ack_policy {
                Acks::None => AckPolicy::None,
                Acks::All | Acks::FlowControl => AckPolicy::All,
                Acks::Explicit => AckPolicy::Explicit,
            },
            ack_wait_ms: waits.iter().map(|wait| nanos_to_ms(*wait).unwrap_or(0)).collect(),
            max_deliveries: positive_u32(self.max_deliver),
            max_pending: positive_u32(self.max_ack_pending),
            is_ordered_by_key: false,
            isolation: None,
            mode: match self.deliver_subject.is_empty() {
                true => DeliveryMode::Pull(self.pull_config()),
                false => DeliveryMode::Push(self.push_config(stream, private)?),
            },
            // The API counts bits, and the broker counts bytes.
            max_rate: (self.rate_limit_bps > 0).then(|| self.rate_limit_bps.div_ceil(8)),
            original_pace: self.replay_policy == ReplayPolicy::Original,
            sample_percent: self.sample_percent()?,
            headers_only: self.headers_only,
            is_stored: !self.mem_storage && !self.direct,
            is_ephemeral: self.durable_name.is_empty(),
            // Clients address a stream with one partition by its plain name, and expect all its
            // messages. The consumer must then stop if partitions are added.
            needs_single_partition: stream.partitions == 1,
            inactive_ms: nanos_to_ms(self.inactive_threshold),
            paused_until_ms: pause_time(self.pause_until.as_deref())?,
            metadata: compact(&stored, &["name"]),
        })
    }

    fn sample_percent(&self) -> Result<u8, ApiError> {
        if self.sample_freq.is_empty() {
            return Ok(0);
        }
        let text = self.sample_freq.strip_suffix('%').unwrap_or(&self.sample_freq);
        match text.parse::<u64>() {
            Ok(percent) => Ok(u8::try_from(percent).unwrap_or(u8::MAX).min(100)),
            Err(error) => Err(invalid(
                10095,
                format_args!("failed to parse consumer sampling configuration: {error}"),
            )),
        }
    }

    fn filters(&self) -> Result<Vec<Filter>, ApiError> {
        let single = Some(&self.filter_subject).filter(|subject| !subject.is_empty());
        let subjects: Vec<&String> = single.into_iter().chain(&self.filter_subjects).collect();
        let parse = |subject: &&String| {
            parse_filter(subject)
                .ok_or_else(|| ErrorCode::STREAM_INVALID_CONFIG.with("invalid subject"))
        };
        let filters = subjects.iter().map(parse).collect::<Result<Vec<_>, _>>()?;

        for (index, subject) in subjects.iter().enumerate() {
            let earlier = &subjects[..index];
            if earlier.iter().any(|other| contains(subject, other) || contains(other, subject)) {
                return Err(invalid(10138, "consumer subject filters cannot overlap"));
            }
        }

        // The broker reads and counts faster without a filter.
        let is_everything = |filter: &Filter| filter.tokens().eq([FilterToken::TailOne]);
        Ok(if filters.iter().any(is_everything) { Vec::new() } else { filters })
    }

    /// Returns the start that the deliver policy selects, if the other settings agree with it.
    fn start(&self) -> Result<ConsumerStart, ApiError> {
        let time = self.opt_start_time.as_deref().map(parse_start_time).transpose()?;
        let has_filter = !self.filter_subject.is_empty() || !self.filter_subjects.is_empty();

        let problem = match (self.deliver_policy, offset(self.opt_start_seq), time) {
            (DeliverPolicy::All, None, None) => return Ok(ConsumerStart::First),
            (DeliverPolicy::Last, None, None) => return Ok(ConsumerStart::Last),
            (DeliverPolicy::New, None, None) => return Ok(ConsumerStart::New),
            (DeliverPolicy::LastPerSubject, None, None) if has_filter => {
                return Ok(ConsumerStart::LastPerSubject);
            }
            (DeliverPolicy::ByStartSequence, Some(at), None) => {
                return Ok(ConsumerStart::Offset(at));
            }
            (DeliverPolicy::ByStartTime, None, Some(time)) => {
                return Ok(ConsumerStart::Time(time.0));
            }

            (DeliverPolicy::LastPerSubject, None, None) => "filter subject is not set",
            (DeliverPolicy::ByStartSequence, None, _) => "start sequence is not set",
            (DeliverPolicy::ByStartTime, _, None) => "start time is not set",
            (DeliverPolicy::ByStartSequence, Some(_), Some(_)) | (_, None, Some(_)) => {
                "start time is also set"
            }
            (_, Some(_), _) => "start sequence is also set",
        };

        let policy = match self.deliver_policy {
            DeliverPolicy::All => "all",
            DeliverPolicy::Last => "last",
            DeliverPolicy::New => "new",
            DeliverPolicy::LastPerSubject => "last per subject",
            DeliverPolicy::ByStartSequence => "by start sequence",
            DeliverPolicy::ByStartTime => "by start time",
        };
        Err(invalid(
            10094,
            format_args!("consumer delivery policy is deliver {policy}, but optional {problem}"),
        ))
    }

    fn pull_config(&self) -> PullConfig {
        PullConfig {
            max_waiting: positive_u32(self.max_waiting).unwrap_or(1),
            max_records: positive(self.max_batch),
            max_bytes: positive(self.max_bytes),
            max_wait_ms: nanos_to_ms(self.max_expires),
            selection: match self.priority_policy {
                PriorityPolicy::None => PullSelection::RoundRobin,
                PriorityPolicy::Overflow => PullSelection::Overflow,
                PriorityPolicy::Prioritized => PullSelection::Prioritized,
                PriorityPolicy::PinnedClient => {
                    PullSelection::Pinned(nanos_to_ms(self.priority_timeout).unwrap_or(1))
                }
            },
            groups: self.priority_groups.iter().cloned().map(Bytes::from).collect(),
        }
    }

    fn push_config(
        &self,
        stream: &StreamDeclaration,
        private: &Exchange,
    ) -> Result<PushConfig, ApiError> {
        if self.deliver_subject.split('.').any(|token| token == "*" || token == ">") {
            return Err(invalid(10079, "consumer deliver subject has wildcards"));
        }
        let to = inbox(self.deliver_subject.as_bytes(), private)
            .ok_or_else(|| invalid(10112, "invalid push consumer deliver subject"))?;
        if stream.filters.iter().any(|filter| filter.matches(&to.subject)) {
            return Err(invalid(10081, "consumer deliver subject forms a cycle"));
        }

        Ok(PushConfig {
            to,
            group: Some(self.deliver_group.clone().into()).filter(|name: &Bytes| !name.is_empty()),
            flow_control: self.flow_control,
            heartbeat_ms: nanos_to_ms(self.idle_heartbeat),
        })
    }
}

/// Parses the subject to which a consumer sends its output.
pub(super) fn inbox(name: &[u8], private: &Exchange) -> Option<Inbox> {
    let subject = render::nats::parse(name).ok()?;
    let exchange = if subject.is_private() { private.clone() } else { Exchange::SHARED };
    Some(Inbox { exchange, subject })
}

/// Returns `true` if this is the metadata of a consumer that a JetStream client has created. Such
/// metadata has the policy for acknowledgements or a lifetime, and never the name.
pub fn is_client_consumer(metadata: &[u8]) -> bool {
    serde_json::from_slice::<Value>(metadata).is_ok_and(|config| {
        let has = |key| config.get(key).is_some();
        !has("name") && ["ack_policy", "durable_name", "inactive_threshold"].into_iter().any(has)
    })
}

#[cfg(test)]
mod tests {
    use super::{contains, is_client_consumer};

    #[test]
    fn consumers_of_mirrors_and_of_other_protocols_are_not_those_of_clients() {
        assert!(is_client_consumer(br#"{"durable_name":"c"}"#));
        for other in ["", r#"{"description":"group"}"#, r#"{"name":"m","durable_name":"m"}"#] {
            assert!(!is_client_consumer(other.as_bytes()), "{other}");
        }
    }

    #[test]
    fn filter_contains_only_narrower_filters() {
        for (wide, narrow) in [("a.>", "a.*"), ("a.*", "a.b"), ("a.b", "a.b"), (">", "a.b.>")] {
            assert!(contains(wide, narrow), "{wide} {narrow}");
        }
        for (wide, narrow) in [("a.*", "a.>"), ("a.*", "*.b"), ("a.>", "a"), ("a", "a.b")] {
            assert!(!contains(wide, narrow), "{wide} {narrow}");
        }
    }
}
