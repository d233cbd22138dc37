//! The byte rates of client ids (KIP-546): their administration and their enforcement.
//!
//! A rate applies to all connections with a client id together. Each connection reports its bytes
//! to the settings coordinator, which answers with the time to wait.

use std::time::{Duration, Instant};

use broker_api::{Call, Operation, Outbox, Reply, RequestId};
use bytes::Bytes;
use kafka_codec::messages::alter_client_quotas_response as altered;
use kafka_codec::messages::describe_client_quotas_request::ComponentData;
use kafka_codec::messages::describe_client_quotas_response as described;
use kafka_codec::messages::describe_configs_response::DescribeConfigsResult;
use kafka_codec::messages::incremental_alter_configs_request::AlterableConfig;
use kafka_codec::messages::{AlterClientQuotasRequest, AlterClientQuotasResponse};
use kafka_codec::{ErrorCode, Text};

use crate::settings::CLIENT;
use crate::settings::command::{Command, DELETE, PAUSE_MS, SET, Verb, decode_reply};
use crate::settings::keys::CLIENT_KEYS;
use crate::settings::usage::RateUsage;
use crate::task::TaskContext;

/// The entity type of a client id.
pub(crate) const CLIENT_ID: &str = "client-id";
/// The id of the request with which a session reports its bytes and learns its rates.
pub(crate) const LOOKUP_ID: RequestId = RequestId(u64::MAX);
/// A connection without rates reports after it has transferred this much, at most once per interval.
const LOOKUP_BYTES: u64 = 64 << 10;
const LOOKUP_INTERVAL: Duration = Duration::from_secs(5);
/// The highest rate in bytes per second. A higher one is lowered, so that it fits an integer.
const RATE_MAX: f64 = 1e18;

/// Kafka's match types of a filter component.
pub(crate) const MATCH_EXACT: i8 = 0;
pub(crate) const MATCH_DEFAULT: i8 = 1;

/// Returns the resource name of a client id. That of the default client id is empty.
fn resource_name(client_id: Option<&Text>) -> Text {
    client_id.map(|id| Text::from(format!("={id}"))).unwrap_or_default()
}

/// Returns the request for the rates of all client ids.
pub(crate) fn list_request() -> Call<Bytes> {
    Command::new(Verb::List, CLIENT, Text::default()).into_request(Operation::InspectSettings)
}

/// Converts the listed client ids that match all components of a filter.
pub(crate) fn entries(
    listed: Vec<DescribeConfigsResult>,
    components: &[ComponentData],
) -> impl Iterator<Item = described::EntryData> {
    listed.into_iter().filter_map(move |resource| {
        let name = resource.resource_name.strip_prefix('=');
        let matches = |component: &ComponentData| {
            component.entity_type == CLIENT_ID
                && match component.match_type {
                    MATCH_EXACT => name.is_some() && component.r#match.as_deref() == name,
                    MATCH_DEFAULT => name.is_none(),
                    _ => true,
                }
        };

        let values = resource.configs.iter().filter_map(|config| {
            let value: f64 = config.value.as_deref()?.parse().ok()?;
            Some(described::ValueData { key: config.name.clone(), value: value.into() })
        });
        let entity_name = name.map(Text::from);
        let entity = vec![described::EntityData { entity_type: CLIENT_ID.into(), entity_name }];
        let entry = described::EntryData { entity, values: values.collect() };
        components.iter().all(matches).then_some(entry)
    })
}

/// Returns `true` if all entries of a request are for a client id alone.
pub(crate) fn is_for_client_ids(request: &AlterClientQuotasRequest) -> bool {
    let mut entities = request.entries.iter().map(|entry| &entry.entity[..]);
    !request.entries.is_empty()
        && entities.all(|entity| matches!(entity, [one] if one.entity_type == CLIENT_ID))
}

/// Returns a rate as the value of a config, in whole bytes per second.
fn rate_text(rate: f64) -> Option<Text> {
    if rate.is_nan() { None } else { Some(rate.min(RATE_MAX).floor().to_string().into()) }
}

/// Handles a request for which [`is_for_client_ids`] is `true`.
pub(crate) async fn alter(
    request: AlterClientQuotasRequest,
    cx: TaskContext,
) -> AlterClientQuotasResponse {
    let mut entries = Vec::new();
    let mut commands = Vec::new();
    for entry in request.entries {
        let entity_name = entry.entity.into_iter().next().and_then(|entity| entity.entity_name);
        let changes = entry.ops.into_iter().map(|op| AlterableConfig {
            name: op.key,
            config_operation: if op.remove { DELETE } else { SET },
            value: rate_text(op.value.into()),
        });
        let command = Command {
            changes: changes.collect(),
            dry_run: request.validate_only,
            ..Command::new(Verb::Alter, CLIENT, resource_name(entity_name.as_ref()))
        };
        commands.push(command.into_request(Operation::Configure));

        let entity = vec![altered::EntityData { entity_type: CLIENT_ID.into(), entity_name }];
        entries.push(altered::EntryData { error_code: 0, error_message: None, entity });
    }

    for (reply, entry) in cx.calls.call_all(commands).await.into_iter().zip(&mut entries) {
        if let Err((code, text)) = decode_reply(reply, ErrorCode::ClusterAuthorizationFailed) {
            entry.error_code = code.into();
            entry.error_message = Some(text.into());
        }
    }
    AlterClientQuotasResponse { entries, ..Default::default() }
}

/// The direction of the bytes that a rate limits, in the order of [`CLIENT_KEYS`].
#[derive(Clone, Copy, Debug)]
pub(crate) enum Direction {
    Produce,
    Fetch,
}

/// Applies the rates of a connection's client id.
#[derive(Debug, Default)]
pub(crate) struct ClientThrottle {
    /// The bytes per second in each direction.
    rates: [Option<u64>; 2],
    /// The connection's own usage, which limits it until the coordinator has answered.
    usage: [RateUsage; 2],
    /// The bytes in each direction that the coordinator has not been told about.
    unreported: [u64; 2],
    is_report_in_flight: bool,
    next_lookup: Option<Instant>,
    /// The time until which no request is read.
    pub(crate) paused_until: Option<Instant>,
}

impl ClientThrottle {
    /// Charges transferred bytes to the client id, and extends `paused_until` if they exceed its
    /// rate. Also reports them to the coordinator, whose reply has the current rates.
    pub(crate) fn charge_and_report(
        &mut self,
        now: Instant,
        direction: Direction,
        bytes: usize,
        client_id: Option<&Text>,
        out: &mut Outbox,
    ) {
        let index = direction as usize;
        let bytes = bytes as u64;
        self.unreported[index] += bytes;
        if let Some(rate) = self.rates[index] {
            let pause = self.usage[index].charge(now, bytes, rate);
            self.pause(now, pause);
        }

        // With a rate, report as often as possible. Without one, report only occasionally, to learn
        // from the reply whether a rate has been set.
        let has_rate = self.rates[index].is_some();
        let must_ask_for_rate =
            self.unreported[index] >= LOOKUP_BYTES && self.next_lookup.is_none_or(|due| due <= now);
        let must_report = has_rate || must_ask_for_rate;
        if must_report && !self.is_report_in_flight {
            // Cap the report while no rate is known, so that a new rate is not charged with all
            // earlier traffic.
            let max_reported_bytes = if has_rate { u64::MAX } else { bytes.max(LOOKUP_BYTES) };
            let reported = std::mem::take(&mut self.unreported[index]).min(max_reported_bytes);
            self.send_report(now, index, reported, client_id, out);
        }
    }

    /// Reports bytes to the coordinator. `index` is that of their [`Direction`].
    #[inline]
    fn send_report(
        &mut self,
        now: Instant,
        index: usize,
        bytes: u64,
        client_id: Option<&Text>,
        out: &mut Outbox,
    ) {
        self.is_report_in_flight = true;
        self.next_lookup = Some(now + LOOKUP_INTERVAL);

        // A report has the form of a config change, with the byte count as its value.
        let change = AlterableConfig {
            name: CLIENT_KEYS[index].name.into(),
            config_operation: SET,
            value: Some(bytes.to_string().into()),
        };
        let command = Command::new(Verb::Charge, CLIENT, resource_name(client_id));
        let command = Command { changes: vec![change], ..command };
        out.send_request(LOOKUP_ID, command.into_request(Operation::ReadSettings));
    }

    fn pause(&mut self, now: Instant, time: Duration) {
        if !time.is_zero() {
            self.paused_until = self.paused_until.max(Some(now + time));
        }
    }

    /// Handles the reply to a report.
    pub(crate) fn on_rates(&mut self, now: Instant, reply: Reply) {
        self.is_report_in_flight = false;
        // After a failed report, the known rates stay in effect.
        let Reply::Coordinator(body) = reply else { return };
        let Ok(results) = decode_reply(Ok(body), ErrorCode::ClusterAuthorizationFailed) else {
            return;
        };

        let number = |name: &str| -> Option<u64> {
            let mut configs = results.iter().flat_map(|result| &result.configs);
            configs.find(|config| config.name == name)?.value.as_deref()?.parse().ok()
        };
        for (index, key) in CLIENT_KEYS.iter().enumerate() {
            let rate = number(key.name);
            // A new rate must not be charged with all that was sent before it was known.
            if self.rates[index].is_none() && rate.is_some() {
                self.unreported[index] = self.unreported[index].min(LOOKUP_BYTES);
            }
            self.rates[index] = rate;
        }
        self.pause(now, Duration::from_millis(number(PAUSE_MS).unwrap_or(0)));
    }
}
