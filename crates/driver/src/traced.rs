//! What traces see of a connection: its requests on their way to the broker, and what comes back.

use protocol::{Reply, Request, RequestId};

use super::connection::{Inbox, InboxEvent};
use super::requests::BrokerApi;
use super::worker::Worker;

impl<R: BrokerApi> Worker<R> {
    pub(super) fn otel_requests(
        &mut self,
        slot: u32,
        requests: &mut [(Option<RequestId>, Request)],
    ) {
        let (conn, protocol) = (self.id(slot), self.protocol_of(slot));
        let Some(tracing) = &mut self.tracing else { return };
        for (token, request) in requests {
            tracing.request(conn, protocol, *token, request);
        }
    }

    pub(super) fn otel_inbox(&mut self, slot: u32, inbox: &Inbox) {
        let (conn, protocol) = (self.id(slot), self.protocol_of(slot));
        let Some(tracing) = &mut self.tracing else { return };
        for entry in &inbox.events {
            if let InboxEvent::Reply(token, reply) = &entry.event {
                tracing.reply(conn, *token, reply);
                if let Reply::Read(outcomes) = reply {
                    tracing
                        .read(protocol, outcomes, |stream| self.broker.stream_name(conn, stream));
                }
            }
        }
        tracing.deliver(protocol, inbox.messages());
    }

    fn protocol_of(&mut self, slot: u32) -> &'static str {
        let index = self.table.slab.get(slot).map(|connection| usize::from(connection.protocol));
        let protocols = &self.table.shared.settings.protocols;
        index.and_then(|index| protocols.get(index)).map_or("", |protocol| protocol.name())
    }
}
