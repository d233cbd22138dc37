//! Publishes the messages of the reserved subjects: client events and Sparkplug certificates (ADR 143).
//!
//! No other path stores or routes a message with such a subject, so no client can forge one.

use std::sync::Arc;

use broker_api::{ClientEvent, Message, Now, RequestError};
use model::filter::Filter;
use model::record::{Address, Record};
use model::subject::Subject;
use storage::{SubmitError, WriteMode};

use super::builder::WriteBuilder;
use super::route::RoutedPublish;
use super::select_queues::select_queues;
use crate::broker::TenantBroker;
use crate::broker::handle::TenantHandle;
use crate::context::metrics::add;
use crate::context::sink::NullSink;
use crate::presence::WaitingEvent;
use crate::publish::pending::PublishOptions;
use crate::publish::write::WriteEffect;
use crate::request_context::RequestContext;
use crate::routing::conditional::resolve_header_bindings;

impl TenantBroker {
    /// Submits the events that are still waiting at shutdown, such as those of the last disconnects.
    pub(crate) fn flush_client_events(self: &Arc<Self>, now: Now) {
        let mut handle = self.new_handle(0);
        let mut sink = NullSink;
        let mut cx = RequestContext::new(now, &mut sink, &self.shared, 0);
        let is_last = true;
        while handle.write_client_events(&mut cx, is_last) {}
    }
}

impl TenantHandle {
    /// Stores the next client events together with the rows of their clients. Returns `true` if it
    /// has submitted a write. It does nothing while an earlier write is in flight, unless `is_last`
    /// says that the tenant broker is about to end.
    pub(crate) fn write_client_events(
        &mut self,
        cx: &mut RequestContext<'_>,
        is_last: bool,
    ) -> bool {
        if cx.shared.resources.storage_error().is_some() {
            return false;
        }
        let mut events = cx.shared.presence.begin_write(is_last);
        if events.is_empty() {
            return false;
        }

        let mut write = WriteBuilder::new(None, WriteMode::Durable);
        let mut planned = 0;
        for WaitingEvent { event, row, .. } in &events {
            let result = match event {
                Some(event) => self.plan_event(cx, &mut write, event),
                None => Ok(()),
            };
            // Leave an event that does not fit for the next write. If even the first event fails,
            // store only its row, so that the later events are not blocked.
            if result.is_err() && planned > 0 {
                break;
            }
            write.ops.extend(row.clone());
            planned += 1;
        }

        cx.shared.presence.put_back(events.split_off(planned));
        write.effect = WriteEffect::ClientEvents(events);
        write.submit(cx.shared, cx.shared.default_worker());
        true
    }

    /// Routes an event, and adds it to a write.
    fn plan_event(
        &mut self,
        cx: &mut RequestContext<'_>,
        write: &mut WriteBuilder,
        event: &ClientEvent,
    ) -> Result<(), RequestError> {
        let mut protocols = cx.shared.protocols.0.iter();
        let Some(publish) = protocols.find_map(|protocol| protocol.client_event(event)) else {
            return Ok(());
        };

        let mut message = Message::new(publish.to, publish.record, None);
        let route = self.route(cx, &message.address);
        // Follow the bindings that depend on the message, which can lead to the routes of further
        // exchanges (`chained_routes`). Only a publish request has routing headers.
        let routing_headers = &[];
        let (queues, chained_routes) =
            resolve_header_bindings(&route, routing_headers, Some(&message.record));
        let targets = self.broker.inspect(|state| {
            select_queues(&state.queues, &state.reorder, cx, &queues, &mut message)
        });
        // If the selection fails, continue without queues, so that the event still reaches the
        // stream.
        let targets = targets.unwrap_or_default();
        let routed = RoutedPublish {
            reply_to: None,
            message: Arc::new(message),
            route,
            targets,
            chained_routes,
            dead_letter: None,
        };

        let log = Some(cx.shared.default_stream.logs[0]);
        let pending = self.plan_message(cx, write, routed, log, &PublishOptions::default())?;
        write.push_publish(pending);
        Ok(())
    }

    /// Continues with the next events after a write. The sweep repeats one that has failed.
    pub(super) fn on_client_events_written(
        &mut self,
        cx: &mut RequestContext<'_>,
        events: Vec<WaitingEvent>,
        result: &Result<Option<u64>, SubmitError>,
    ) {
        let presence = &cx.shared.presence;
        if result.is_err() {
            presence.put_back(events);
            return presence.end_write();
        }

        let stored = events.iter().filter(|waiting| waiting.event.is_some()).count();
        add(&cx.shared.counters.client_events, stored);
        presence.end_write();
        let is_last = false;
        self.write_client_events(cx, is_last);
    }

    /// Publishes the messages that other messages have caused: certificates and dead letters.
    #[inline(always)]
    pub(crate) fn publish_derived(&mut self, cx: &mut RequestContext<'_>) {
        while !cx.deferred.births.is_empty() {
            let birth = cx.deferred.births.remove(0);
            self.publish_certificate(cx, &birth);
        }
        if cx.deferred.dead_letters {
            self.publish_dead_letters(cx);
        }
    }

    /// Returns the certificate for the subject of a Sparkplug birth. The caller must authorize the read.
    pub fn birth_certificate(&self, birth: &Subject) -> Option<Record> {
        let protocols = &self.broker.shared.protocols.0;
        let retained = &self.broker.shared.retained;
        let birth = Message::new(Address::shared(birth.clone()), Record::default(), None);
        let address = protocols.iter().find_map(|protocol| protocol.birth_certificate(&birth))?.to;
        let Address::Subject(exchange, subject) = address else { return None };
        let page =
            retained.page(&exchange, &Filter::literal(&subject), u64::MAX, None, 1, usize::MAX);
        page.messages.first().map(|(message, _)| message.record.clone())
    }

    /// Retains a client's Sparkplug birth under the subject of its certificate.
    #[cold]
    fn publish_certificate(&mut self, cx: &mut RequestContext<'_>, birth: &Message) {
        // A message of the server has no publisher, and gets no certificate.
        let Some(conn) = birth.publisher else { return };
        if !cx.shared.shards.is_home() {
            return;
        }

        let mut protocols = cx.shared.protocols.0.iter();
        let Some(certificate) = protocols.find_map(|protocol| protocol.birth_certificate(birth))
        else {
            return;
        };
        let principal = cx.shared.authorizer.principal(conn);
        let options = PublishOptions { principal, ..PublishOptions::default() };
        self.publish_admitted(cx, None, options, certificate);
    }
}
