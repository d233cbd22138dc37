//! `/events`: a WebSocket with live messages, metrics and connection events.
//!
//! A slow reader does not block other clients. Its buffer is bounded, and it is told how many
//! messages were dropped.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::time::Duration;

use admin_api::{Event, EventQuery, RATE, RATE_MAX};
use axum::extract::ws::rejection::WebSocketUpgradeRejection;
use axum::extract::ws::{Message, WebSocket, WebSocketUpgrade};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use broker_api::{Delivery, Notice, Request, SessionRequest, ShardId, Subscribe};
use bytes::Bytes;
use driver::{PROTOCOL_COUNTERS, read_clocks};
use model::filter::Filter;
use model::record::Exchange;
use node::registry::protocols::public_name;
use tokio::time::MissedTickBehavior;

use super::connections::id_of;
use super::prelude::*;
use crate::api::encoding::{content_type_of, filter, headers_of, spelled, to_content};
use crate::metrics::broker_metric_name;
use crate::metrics::totals::{self, Totals};

/// Maximum number of payload bytes in an event.
const PAYLOAD_MAX: usize = 64 * 1024;

/// Maximum size of a frame from the client, which is not expected to send data.
const FRAME_MAX: usize = 4096;

/// Maximum number of messages that are read from the client in a second. The library buffers a pong for
/// each ping, even if the client reads nothing, until our own next message waits for the socket.
const RECEIVED_MAX: u32 = 16;

/// The WebSocket subprotocol, for clients that offer one.
const PROTOCOL: &str = "robustmq.events";

/// Seconds between pings, which keep both sides from timing out.
const PING_EVERY: u64 = 10;

define_routes!(events);

/// Streams events over a WebSocket as JSON frames.
#[route(
    get,
    "/events",
    AnsweredBy::HomeForTail,
    status = 101,
    description = "Each frame is an `Event`.",
    body = Event
)]
async fn events(
    mut cx: ApiContext,
    PlainQuery(request): PlainQuery<EventQuery>,
    upgrade: Result<WebSocketUpgrade, WebSocketUpgradeRejection>,
) -> ApiResult<Response> {
    let rate = up_to("rate", request.rate.unwrap_or(RATE), RATE_MAX)?;
    cx.select_tenant(request.tenant.as_deref().unwrap_or_default()).await?;

    // The events of connections cover all tenants, as the metrics do.
    if request.metrics || (request.connections && cx.confined_to().is_some()) {
        cx.require_describe("metrics")?;
    }
    if request.connections && cx.require_describe("connections")?.tenants.shard() != ShardId::META {
        let text = "in a cluster, the shard that has the messages has no events of connections";
        return Err(HttpError::invalid(text).hint("ask for them on a WebSocket without tail"));
    }

    if request.tail.is_some() || request.connections {
        cx.reserve_events()?;
    }
    let filter = request.tail.as_deref().map(filter).transpose()?;
    if let Some(filter) = filter {
        let name = spelled(&filter);
        let subscribed =
            cx.request(Request::Session(SessionRequest::Subscribe(tail(filter)))).await;
        subscribed.map_err(|error| error.for_resource("filter", &name))?;
    }

    // This check comes last, because a browser repeats a failed upgrade as a plain request to read
    // the error.
    let upgrade = upgrade.map_err(|error| {
        HttpError::invalid(error.body_text())
            .hint("this path is a WebSocket; connect with ws:// or wss://")
    })?;

    cx.client().watch(request.connections);
    let feed = EventStream { cx, rate, remaining: rate, dropped: 0, metrics: request.metrics };
    // A browser that offers subprotocols requires the server to select one.
    let upgrade = upgrade.protocols([PROTOCOL]).max_message_size(FRAME_MAX);
    let upgrade = upgrade.max_frame_size(FRAME_MAX).read_buffer_size(FRAME_MAX);
    Ok(upgrade.on_upgrade(move |socket| feed.run(socket)))
}

fn tail(filter: Filter) -> Subscribe {
    Subscribe::live(1, Exchange::SHARED, filter)
}

/// The state of one WebSocket.
struct EventStream {
    cx: ApiContext,
    /// Maximum number of messages per second.
    rate: u32,
    /// Messages that may still be sent in this second.
    remaining: u32,
    dropped: u64,
    metrics: bool,
}

impl EventStream {
    /// Sends frames, except those that do not fit in the user's memory for responses.
    async fn send_frames(
        &mut self,
        socket: &mut WebSocket,
        frames: Vec<Event>,
    ) -> Result<(), axum::Error> {
        for frame in frames {
            let Ok(text) = serde_json::to_string(&frame) else { continue };
            drop(frame);

            // Charge the text until it is sent, because the key and headers can be large.
            let user = self.cx.user().into();
            let Ok(_charge) = self.cx.status().responses.reserve(&user, text.len()) else {
                self.dropped += 1;
                continue;
            };
            socket.send(Message::Text(text.into())).await?;
        }
        Ok(())
    }

    /// Sends events until either side closes the WebSocket.
    async fn run(mut self, mut socket: WebSocket) {
        let mut second = tokio::time::interval(Duration::from_secs(1));
        second.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut seconds = 0_u64;
        let mut received_in_second = 0;
        loop {
            let frames: Vec<Event> = tokio::select! {
                event = self.cx.next() => match self.on_event(event) {
                    ControlFlow::Continue(frame) => frame.into_iter().collect(),
                    ControlFlow::Break(()) => break,
                },
                _ = second.tick() => {
                    seconds += 1;
                    received_in_second = 0;
                    if seconds.is_multiple_of(PING_EVERY)
                        && socket.send(Message::Ping(Bytes::new())).await.is_err()
                    {
                        break;
                    }
                    match self.tick().await {
                        Some(frames) => frames,
                        None => break,
                    }
                }
                received = socket.recv(), if received_in_second < RECEIVED_MAX => match received {
                    Some(Ok(Message::Close(_)) | Err(_)) | None => break,
                    Some(Ok(_)) => {
                        received_in_second += 1;
                        continue;
                    }
                },
            };

            if self.send_frames(&mut socket, frames).await.is_err() {
                return;
            }
        }

        // The peer may already have disconnected.
        let _ = socket.send(Message::Close(None)).await;
    }

    /// Returns the frame for an event, if it has one. `Break` closes the WebSocket.
    fn on_event(&mut self, event: driver::LocalEvent) -> ControlFlow<(), Option<Event>> {
        let frame = match event {
            driver::LocalEvent::Delivery(_) if self.remaining == 0 => {
                self.dropped += 1;
                None
            }
            driver::LocalEvent::Delivery(delivery) => {
                self.remaining -= 1;
                message(&delivery)
            }
            driver::LocalEvent::Dropped(messages) => {
                self.dropped += messages;
                None
            }

            driver::LocalEvent::Connected(opened) => {
                let Ok(services) = self.cx.services() else { return ControlFlow::Break(()) };
                let protocol = services.protocols.get(usize::from(opened.protocol));
                Some(Event::Connected {
                    connection: id_of(opened.conn),
                    protocol: public_name(protocol.copied().unwrap_or_default()).to_owned(),
                    address: opened.remote.map(|remote| remote.to_string()),
                })
            }
            driver::LocalEvent::Disconnected(conn) => {
                Some(Event::Disconnected { connection: id_of(conn) })
            }

            driver::LocalEvent::Notice(
                Notice::Kicked
                | Notice::BrokerClosed
                | Notice::Draining
                | Notice::ConsumerCancelled(_),
            ) => return ControlFlow::Break(()),
            driver::LocalEvent::Notice(_) | driver::LocalEvent::Trace(_) => None,
        };
        ControlFlow::Continue(frame)
    }

    /// Returns the frames that are due each second, or `None` if the caller has lost a required
    /// permission.
    async fn tick(&mut self) -> Option<Vec<Event>> {
        self.remaining = self.rate;
        let mut frames = Vec::new();
        if self.dropped > 0 {
            frames.push(Event::Dropped { messages: std::mem::take(&mut self.dropped) });
        }
        if self.metrics {
            let services = self.cx.require_describe("metrics").ok()?;
            frames.push(metrics(&totals::current(self.cx.status(), services).await));
        }
        if self.cx.client().is_watching() {
            self.cx.require_describe("connections").ok()?;
        }
        Some(frames)
    }
}

/// Converts a delivery to an event, or returns `None` if it has no subject.
fn message(delivery: &Delivery) -> Option<Event> {
    let record = &delivery.message.record;
    let payload = record.payload();
    let text = std::str::from_utf8(&payload).ok().filter(|text| text.len() <= PAYLOAD_MAX);
    let bytes = || STANDARD.encode(&payload[..payload.len().min(PAYLOAD_MAX)]);
    Some(Event::Message {
        subject: spelled(delivery.message.subject()?),
        time_ms: record.timestamp_ms,
        payload: text.map(str::to_owned),
        payload_base64: text.is_none().then(bytes),
        size: payload.len() as u64,
        key: record.key.as_ref().map(to_content),
        headers: headers_of(record),
        content_type: content_type_of(record),
    })
}

#[expect(clippy::cast_precision_loss, reason = "JSON numbers are floating point")]
fn metrics(totals: &Totals) -> Event {
    let mut values = BTreeMap::new();
    let counters = PROTOCOL_COUNTERS.iter().map(|(name, ..)| format!("{name}_total"));
    for name in counters.chain(["connections".to_owned()]) {
        let sum = totals.of_clients(&name);
        values.insert(name, sum as f64);
    }
    for name in ["connections_rejected_total", "memory_budget_bytes", "storage_disk_bytes"] {
        values.insert(name.to_owned(), totals.load.sum(name, &[]));
    }
    for entry in totals.tenants.stats.entries() {
        values.insert(broker_metric_name(&entry), entry.value as f64);
    }

    values.insert("missing_nodes".to_owned(), totals.missing_nodes().len() as f64);
    values.insert("missing_shards".to_owned(), totals.missing_shards.len() as f64);
    Event::Metrics { time_ms: read_clocks().unix_ms, values }
}
