//! SUBSCRIBE and UNSUBSCRIBE. Each filter becomes one broker request, and the acknowledgement is
//! sent when all replies have arrived.
//!
//! The *table* has the connection's subscriptions. A persistent (`durable`) session keeps those
//! that the broker does not store in *state rows*, which one more request per packet writes.

use std::collections::BTreeMap;

use broker_api::{PutSessionState, Reply, Request, RequestError, SendRetained, SessionRequest};
use bytes::{Bytes, BytesMut};
use model::limits::Limits;
use mqtt_codec::{
    MqttString, Packet, PacketId, Properties, Qos, ReasonCode, RetainHandling, SubAck, Subscribe,
    Subscription, SubscriptionOptions, UnsubAck, Unsubscribe,
};

use crate::context::{Context, DisconnectCause, PacketWriter, RequestKind};
use crate::error::ErrorClass;
use crate::resume;
use crate::stream_subscription::{self, StreamFilter};
use crate::subscriptions::{self, GrantedOptions, ParsedFilter, Subscriptions};

/// A SUBACK or UNSUBACK that waits for broker replies.
#[derive(Debug)]
struct PendingSubAck {
    number: u32,
    /// `None` for automatic subscriptions, which are not acknowledged.
    packet_id: Option<PacketId>,
    /// `true` for a SUBACK, and `false` for an UNSUBACK.
    subscribe: bool,
    items: Vec<FilterResult>,
    /// Number of requests in flight.
    outstanding: usize,
    /// The reason string of the first rejected filter.
    reason: Option<String>,
    /// The subscriptions that an UNSUBSCRIBE removes, by number, and whether each is shared.
    ending: BTreeMap<u32, (GrantedOptions, bool)>,
}

#[derive(Debug)]
struct FilterResult {
    code: ReasonCode,
    /// The subscription number, unless the filter was rejected.
    number: Option<u32>,
    /// Whether the subscription is new, and so must be removed if the broker rejects it.
    is_new: bool,
    /// Whether a state row is being written for the subscription.
    has_row: bool,
}

/// The pending acknowledgements of a connection; usually at most one.
#[derive(Debug, Default)]
pub(crate) struct PendingSubAcks {
    pending: Vec<PendingSubAck>,
    next: u32,
}

const fn granted(qos: Qos) -> ReasonCode {
    match qos {
        Qos::AtMostOnce => ReasonCode::Success,
        Qos::AtLeastOnce => ReasonCode::GrantedQos1,
        Qos::ExactlyOnce => ReasonCode::GrantedQos2,
    }
}

/// The connection settings that subscribing needs.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SubscribeContext<'a> {
    pub(crate) writer: PacketWriter,
    /// The session outlives its connection.
    pub(crate) durable: bool,
    pub(crate) limits: &'a Limits,
}

/// Changes of session state rows, by key. `None` deletes the row.
type Rows = Vec<(Bytes, Option<Bytes>)>;

/// The reason code for a rejected filter, with a reason string if the code is not specific enough.
type SubscribeError = (ReasonCode, Option<&'static str>);

impl PendingSubAcks {
    /// Returns `true` if no acknowledgement is pending.
    pub(crate) fn is_empty(&self) -> bool {
        self.pending.is_empty()
    }

    /// Returns the options of a subscription whose UNSUBACK is pending, and whether it is shared.
    /// The messages that were already routed to it are still delivered.
    pub(crate) fn ending(&self, number: u32) -> Option<(GrantedOptions, bool)> {
        self.pending.iter().find_map(|suback| suback.ending.get(&number).copied())
    }

    /// Combines the number of an acknowledgement and the index of a filter into a request number.
    fn token(number: u32, item: usize) -> u64 {
        // The codec's `filters_max` keeps items below 2^16.
        u64::from(number) << 16 | item as u64 & 0xFFFF
    }

    /// Handles a SUBSCRIBE.
    pub(crate) fn subscribe(
        &mut self,
        packet: &Subscribe,
        table: &mut Subscriptions,
        scope: SubscribeContext<'_>,
        cx: &mut Context<'_>,
    ) -> Result<(), DisconnectCause> {
        check_syntax(packet.subscriptions.iter().map(|one| &one.filter), scope.writer)?;
        let shared_and_no_local = |subscription: &Subscription| {
            subscription.options.no_local
                && subscriptions::is_shared(subscription.filter.as_bytes())
        };
        if packet.subscriptions.iter().any(shared_and_no_local) {
            let reason = "No Local is not allowed on a shared subscription"; // [MQTT-3.8.3-4]
            return Err(DisconnectCause::violation(ReasonCode::ProtocolError, reason));
        }

        let properties = packet.properties.as_deref();
        self.request_all(
            Some(packet.packet_id),
            properties,
            &packet.subscriptions,
            table,
            scope,
            cx,
        );
        Ok(())
    }

    /// Adds automatic subscriptions, for which no SUBACK is sent.
    pub(crate) fn auto_subscribe(
        &mut self,
        subscriptions: &[Subscription],
        table: &mut Subscriptions,
        scope: SubscribeContext<'_>,
        cx: &mut Context<'_>,
    ) {
        self.request_all(None, None, subscriptions, table, scope, cx);
    }

    /// Sends a broker request for each acceptable filter, and starts waiting for the replies.
    fn request_all(
        &mut self,
        packet_id: Option<PacketId>,
        properties: Option<&Properties>,
        subscriptions: &[Subscription],
        table: &mut Subscriptions,
        scope: SubscribeContext<'_>,
        cx: &mut Context<'_>,
    ) {
        let ack_number = self.next;
        self.next = self.next.wrapping_add(1);

        let mut items = Vec::new();
        let mut rows = Rows::new();
        let mut outstanding = 0;
        let mut reason = None;
        for subscription in subscriptions {
            let result = match stream_subscription::is_stream(subscription.filter.as_bytes()) {
                true => stream_request(subscription, properties, table, scope, &mut rows, cx),
                false => request(subscription, properties, table, scope, &mut rows),
            };
            let item = match result {
                Ok((request, item)) => {
                    let token = RequestKind::Item.request_id(Self::token(ack_number, items.len()));
                    cx.out.send_request(token, request);
                    outstanding += 1;
                    item
                }
                Err((code, detail)) => {
                    if reason.is_none() {
                        reason = detail.map(str::to_owned);
                    }
                    FilterResult { code, number: None, is_new: false, has_row: false }
                }
            };
            items.push(item);
        }

        let suback = PendingSubAck {
            number: ack_number,
            packet_id,
            subscribe: true,
            items,
            outstanding,
            reason,
            ending: BTreeMap::new(),
        };
        self.write_rows_and_queue_ack(suback, rows, scope.writer, cx);
    }

    /// Handles an UNSUBSCRIBE.
    pub(crate) fn unsubscribe(
        &mut self,
        packet: &Unsubscribe,
        table: &mut Subscriptions,
        scope: SubscribeContext<'_>,
        cx: &mut Context<'_>,
    ) {
        let ack_number = self.next;
        self.next = self.next.wrapping_add(1);

        let mut items = Vec::new();
        let mut rows = Rows::new();
        let mut outstanding = 0;
        let mut ending = BTreeMap::new();
        for filter in &packet.filters {
            let is_stream = stream_subscription::is_stream(filter.as_bytes());
            let code = match table.remove(filter.as_bytes()) {
                Some((subscription, grant)) => {
                    let is_shared = subscriptions::is_shared(filter.as_bytes());
                    // Its messages are still delivered until the UNSUBACK, which needs its options.
                    ending.insert(subscription, (grant, is_shared));

                    // Delete its rows. Only QoS 0 and stream subscriptions have any.
                    if scope.durable && (grant.qos == Qos::AtMostOnce || is_stream) {
                        rows.push((resume::subscription_key(subscription), None));
                    }
                    if scope.durable && is_stream {
                        rows.push((stream_subscription::offsets_key(subscription), None));
                    }

                    let token = RequestKind::Item.request_id(Self::token(ack_number, items.len()));
                    cx.out.send_request(token, SessionRequest::Unsubscribe(subscription));
                    outstanding += 1;
                    ReasonCode::Success
                }
                None if !is_stream && ParsedFilter::read(filter.as_bytes()).is_none() => {
                    ReasonCode::TopicFilterInvalid
                }
                None => ReasonCode::NoSubscriptionExisted,
            };
            items.push(FilterResult { code, number: None, is_new: false, has_row: false });
        }

        let packet_id = Some(packet.packet_id);
        let unsuback = PendingSubAck {
            number: ack_number,
            packet_id,
            subscribe: false,
            items,
            outstanding,
            reason: None,
            ending,
        };
        self.write_rows_and_queue_ack(unsuback, rows, scope.writer, cx);
    }

    /// Writes the rows, and keeps the acknowledgement until no request for it is in flight.
    fn write_rows_and_queue_ack(
        &mut self,
        mut suback: PendingSubAck,
        rows: Rows,
        writer: PacketWriter,
        cx: &mut Context<'_>,
    ) {
        if !rows.is_empty() {
            let token = RequestKind::Rows.request_id(Self::token(suback.number, 0));
            cx.out.send_request(token, SessionRequest::PutState(PutSessionState::new(rows)));
            suback.outstanding += 1;
        }
        if suback.outstanding == 0 {
            suback.send(writer, cx);
        } else {
            self.pending.push(suback);
        }
    }

    /// Handles the reply for one filter (`Item`) or for the state rows of the packet (`Rows`). The
    /// last reply sends the SUBACK or UNSUBACK.
    pub(crate) fn on_reply(
        &mut self,
        token: u64,
        kind: RequestKind,
        reply: &Reply,
        table: &mut Subscriptions,
        writer: PacketWriter,
        cx: &mut Context<'_>,
    ) {
        // This reverses `Self::token`.
        let ack_number = token >> 16;
        let filter_index = (token & 0xFFFF) as usize;
        let index = self.pending.iter().position(|suback| u64::from(suback.number) == ack_number);
        let Some(index) = index else {
            debug_assert!(false, "reply to an unknown request: {reply:?}");
            return;
        };
        let suback = &mut self.pending[index];
        suback.outstanding -= 1;

        if suback.subscribe
            && kind == RequestKind::Item
            && let Reply::Error(error) = reply
        {
            suback.reject_filter(filter_index, error, table, cx);
        }

        if suback.outstanding == 0 {
            self.pending.remove(index).send(writer, cx);
        }
    }
}

impl PendingSubAck {
    /// Records that the broker has rejected a filter of the SUBSCRIBE.
    fn reject_filter(
        &mut self,
        index: usize,
        error: &RequestError,
        table: &mut Subscriptions,
        cx: &mut Context<'_>,
    ) {
        let Some(item) = self.items.get_mut(index) else { return };
        item.code = reason_code(error);
        self.reason.get_or_insert_with(|| reason_string(error));

        // A new subscription was added to the table before the broker answered, so undo that.
        let Some(subscription) = item.number.take() else { return };
        if item.is_new {
            table.remove_number(subscription);
            if item.has_row {
                cx.delete_row(resume::subscription_key(subscription));
            }
        }
    }

    fn send(self, writer: PacketWriter, cx: &mut Context<'_>) {
        let Some(packet_id) = self.packet_id else { return };
        let codes: Vec<_> = self.items.into_iter().map(|item| item.code).collect();
        if !self.subscribe {
            let unsuback = UnsubAck { packet_id, codes, properties: None };
            writer.send(&Packet::UnsubAck(unsuback), cx);
            return;
        }

        let packet =
            |properties| Packet::SubAck(SubAck { packet_id, codes: codes.clone(), properties });
        match self.reason {
            Some(reason) if writer.wants_reasons => writer.send_with_reason(&reason, packet, cx),
            Some(_) | None => writer.send(&packet(None), cx),
        }
    }
}

/// Checks the wildcards of topic filters. Before MQTT 5, which has a reason code for it, a misplaced
/// wildcard is a protocol violation [MQTT311-4.7.1-2] [MQTT311-4.7.1-3] [MQTT311-4.8.0-1].
pub(crate) fn check_syntax<'a>(
    filters: impl IntoIterator<Item = &'a MqttString>,
    writer: PacketWriter,
) -> Result<(), DisconnectCause> {
    let is_valid = |filter: &MqttString| {
        let mut levels = filter.as_bytes().rsplit(|byte| *byte == b'/').enumerate();
        !filter.as_bytes().is_empty()
            && levels.all(|(from_end, level)| match level {
                b"+" => true,
                b"#" => from_end == 0,
                _ => !level.iter().any(|byte| matches!(byte, b'+' | b'#')),
            })
    };
    if writer.version.is_v5() || filters.into_iter().all(is_valid) {
        return Ok(());
    }
    let reason = "a topic filter is empty or has a misplaced wildcard";
    Err(DisconnectCause::violation(ReasonCode::TopicFilterInvalid, reason))
}

/// Sets No Local and Retain As Published for a bridge, which cannot request them before MQTT 5.
pub(crate) fn as_bridge(subscriptions: &mut [Subscription]) {
    for Subscription { filter, options } in subscriptions {
        options.no_local = !subscriptions::is_shared(filter.as_bytes());
        options.retain_as_published = true;
    }
}

/// Expands the configured automatic subscriptions for a client. A filter is skipped if a
/// substituted name is empty or contains `/`, `+` or `#`.
pub(crate) fn auto_subscriptions(
    filters: &[String],
    client: &[u8],
    user: &[u8],
) -> Vec<Subscription> {
    let options = SubscriptionOptions {
        qos: Qos::AtLeastOnce,
        no_local: false,
        retain_as_published: false,
        retain_handling: RetainHandling::SendIfNew,
    };

    let expand = |filter: &String| {
        let mut text = filter.clone();
        for (variable, name) in [("${client}", client), ("${user}", user)] {
            if text.contains(variable) {
                let name = std::str::from_utf8(name).ok()?;
                if name.is_empty() || name.contains(['/', '+', '#']) {
                    return None;
                }
                text = text.replace(variable, name);
            }
        }
        let filter = MqttString::new(Bytes::from(text)).ok()?;
        Some(Subscription { filter, options })
    };
    filters.iter().filter_map(expand).collect()
}

/// Adds a subscription to the table. Returns the broker request and the result to report if it
/// succeeds.
fn request(
    subscription: &Subscription,
    properties: Option<&Properties>,
    table: &mut Subscriptions,
    scope: SubscribeContext<'_>,
    rows: &mut Rows,
) -> Result<(Request, FilterResult), SubscribeError> {
    let Subscription { filter, options } = subscription;
    let text = filter.as_bytes();
    let parsed = ParsedFilter::read(text).ok_or((ReasonCode::TopicFilterInvalid, None))?;
    if table.len() >= scope.limits.max_subscriptions && !table.contains(text) {
        model::reached_limits::report("subscriptions per connection");
        return Err((ReasonCode::QuotaExceeded, None));
    }

    let grant = GrantedOptions {
        qos: options.qos,
        retain_as_published: options.retain_as_published,
        no_local: options.no_local,
        exclusive: parsed.exclusive,
        all_partitions: false,
        id: properties.and_then(|properties| properties.subscription_id),
    };
    let (number, is_new) = table.insert(text, grant);

    // The broker stores the subscriptions that stay in effect while the client is offline.
    // A persistent session keeps the others in state rows.
    let is_stored_by_broker = scope.durable && (grant.qos != Qos::AtMostOnce || grant.exclusive);
    let has_row = scope.durable && !is_stored_by_broker;
    if has_row {
        rows.push(resume::subscription_row(number, grant, text));
    } else if scope.durable && !is_new {
        // The subscription that is replaced can have had a row.
        rows.push((resume::subscription_key(number), None));
    }

    let send_retained = match options.retain_handling {
        // Shared subscriptions get no retained messages (MQTT 5.0 §4.8.2).
        _ if parsed.group.is_some() => SendRetained::Never,
        RetainHandling::Send => SendRetained::Always,
        RetainHandling::SendIfNew => SendRetained::IfNew,
        RetainHandling::DoNotSend => SendRetained::Never,
    };
    let request = Request::Session(SessionRequest::Subscribe(broker_api::Subscribe {
        durable: is_stored_by_broker,
        send_retained,
        ..subscribe(number, parsed, grant)
    }));
    let code = granted(grant.qos);
    Ok((request, FilterResult { code, number: Some(number), is_new, has_row }))
}

/// Like [`request`], for a stream subscription.
///
/// The subscription always gets a new number, so that late batches of its predecessor are ignored.
/// Its rows are written once its start offsets are known. QoS is capped at 1 because messages can
/// be repeated after a crash.
fn stream_request(
    subscription: &Subscription,
    properties: Option<&Properties>,
    table: &mut Subscriptions,
    scope: SubscribeContext<'_>,
    rows: &mut Rows,
    cx: &mut Context<'_>,
) -> Result<(Request, FilterResult), SubscribeError> {
    let Subscription { filter, options } = subscription;
    let text = filter.as_bytes();
    let stream_filter = StreamFilter::read(text, properties)
        .map_err(|reason| (ReasonCode::TopicFilterInvalid, Some(reason)))?;

    if let Some((old, _)) = table.remove(text) {
        cx.out.send_oneway(SessionRequest::Unsubscribe(old));
        if scope.durable {
            rows.extend([
                (resume::subscription_key(old), None),
                (stream_subscription::offsets_key(old), None),
            ]);
        }
    }

    if table.len() >= scope.limits.max_subscriptions {
        model::reached_limits::report("subscriptions per connection");
        return Err((ReasonCode::QuotaExceeded, None));
    }

    let grant = GrantedOptions {
        qos: options.qos.min(Qos::AtLeastOnce),
        retain_as_published: options.retain_as_published,
        no_local: false,
        exclusive: false,
        all_partitions: stream_filter.has_all_partitions(),
        id: properties.and_then(|properties| properties.subscription_id),
    };
    let (number, _) = table.insert(text, grant);
    let code = granted(grant.qos);
    let item = FilterResult { code, number: Some(number), is_new: true, has_row: false };
    Ok((stream_filter.request(number, None), item))
}

/// Builds the broker request for a subscription that is not durable and gets no retained messages.
pub(crate) fn subscribe(
    number: u32,
    parsed: ParsedFilter,
    grant: GrantedOptions,
) -> broker_api::Subscribe {
    let mut options_blob = BytesMut::new();
    grant.write(&mut options_blob);
    broker_api::Subscribe {
        number,
        exchange: parsed.exchange,
        filter: parsed.filter,
        group: parsed.group,
        manual_ack: grant.qos != Qos::AtMostOnce,
        durable: false,
        no_local: grant.no_local,
        exclusive: grant.exclusive,
        send_retained: SendRetained::Never,
        options_blob: options_blob.freeze(),
    }
}

/// Returns the reason string for a rejected filter.
fn reason_string(error: &RequestError) -> String {
    if *error == RequestError::NotFound {
        "stream not found".to_owned()
    } else if *error == RequestError::InvalidNumber {
        "the stream has several partitions; specify PARTITION:OFFSET".to_owned()
    } else {
        error.to_string()
    }
}

fn reason_code(error: &RequestError) -> ReasonCode {
    if *error == RequestError::InUse {
        return ReasonCode::QuotaExceeded; // Another client holds the exclusive subscription.
    }
    if *error == RequestError::NotFound {
        return ReasonCode::TopicFilterInvalid; // The stream does not exist.
    }
    if let RequestError::OutOfRange | RequestError::InvalidNumber = error {
        return ReasonCode::ImplementationSpecific; // The start position is invalid for the stream.
    }
    match ErrorClass::of(error) {
        ErrorClass::Permission => ReasonCode::NotAuthorized,
        ErrorClass::Limit | ErrorClass::Storage => ReasonCode::QuotaExceeded,
        ErrorClass::Name => ReasonCode::TopicFilterInvalid,
        ErrorClass::Unmatched | ErrorClass::Other => ReasonCode::UnspecifiedError,
    }
}
