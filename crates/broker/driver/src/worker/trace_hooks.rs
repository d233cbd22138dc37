//! Hooks that pass a connection's requests, replies and deliveries to the OpenTelemetry tracer and
//! to client traces.

use broker_api::{ConnId, Reply, Request, RequestId};

use crate::broker_access::BrokerApi;
use crate::client_trace::{TraceEvent, TraceReceiver, format};
use crate::connection::Inbox;
use crate::transport::close::CloseReason;
use crate::worker::Worker;
use crate::worker_queue::{WorkerMessage, trace_event_size};

impl<R: BrokerApi> Worker<R> {
    pub(super) fn otel_requests(
        &mut self,
        slot: u32,
        requests: &mut [(Option<RequestId>, Request)],
    ) {
        let conn = self.id(slot);
        let protocol = self.protocol_of(slot);
        let Some(tracing) = &mut self.tracing else { return };
        for (token, request) in requests {
            tracing.request(conn, protocol, *token, request);
        }
    }

    pub(super) fn otel_inbox(&mut self, slot: u32, inbox: &Inbox) {
        let conn = self.id(slot);
        let protocol = self.protocol_of(slot);
        let Some(tracing) = &mut self.tracing else { return };
        inbox.for_each_reply(|token, reply| {
            tracing.reply(conn, token, reply);
            if let Reply::Read(outcomes) = reply {
                tracing.read(protocol, outcomes, |stream| self.broker.stream_name(conn, stream));
            }
        });
        tracing.deliver(protocol, inbox.messages());
    }

    fn protocol_of(&mut self, slot: u32) -> &'static str {
        let index = self.table.slab.get(slot).map(|connection| usize::from(connection.protocol));
        let protocols = &self.table.shared.settings.protocols;
        index.and_then(|index| protocols.get(index)).map_or("", |protocol| protocol.name())
    }
}

impl<R: BrokerApi> Worker<R> {
    pub(super) fn trace_client_requests(
        &mut self,
        slot: u32,
        requests: &[(Option<RequestId>, Request)],
    ) {
        let conn = self.id(slot);
        for (tracer, trace) in self.table.traces().iter() {
            for (_, request) in requests {
                trace.identify(conn, request);
                if format::is_from_client(request) && trace.matches(conn, format::subject(request))
                {
                    self.emit_trace_event(*tracer, conn, format::request(request));
                }
            }
        }
    }

    pub(super) fn trace_client_inbox(&mut self, slot: u32, inbox: &Inbox) {
        let conn = self.id(slot);
        for (tracer, trace) in self.table.traces().iter() {
            inbox.for_each_reply(|_, reply| {
                if let Some(description) = format::reply(reply)
                    && trace.matches(conn, None)
                {
                    self.emit_trace_event(*tracer, conn, description);
                }
            });
            for delivery in inbox.messages() {
                if trace.matches(conn, delivery.message.subject()) {
                    self.emit_trace_event(*tracer, conn, format::delivery(delivery));
                }
            }
        }
    }

    pub(super) fn trace_client_close(&mut self, conn: ConnId, reason: &CloseReason) {
        for (tracer, trace) in self.table.traces().iter() {
            if trace.remove(conn) {
                self.emit_trace_event(*tracer, conn, format::close(reason));
            }
        }
    }

    fn emit_trace_event(&mut self, tracer: TraceReceiver, conn: ConnId, description: String) {
        let event = Box::new(TraceEvent { time_ms: self.now.unix_ms, conn, description });
        let bytes = trace_event_size(&event);
        self.table.post(
            usize::from(tracer.conn.worker),
            WorkerMessage::Trace(tracer, event),
            bytes,
        );
    }
}
