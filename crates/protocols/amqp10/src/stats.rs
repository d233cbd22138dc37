//! Reports the sessions of a connection as channels, for monitoring.

use std::net::SocketAddr;

use amqp::rules::Context;
use broker_api::{ChannelDetails, ChannelStats, ConsumerStats, MessageEvent, SessionStats};
use bytes::Bytes;

use crate::connection::{CHANNEL_MAX, Connection};
use crate::lifecycle::IDLE_TIMEOUT;
use crate::source::Source;

/// Maximum number of sessions, and of consumers, that one connection reports.
const REPORTED_MAX: usize = 128;

impl Connection {
    /// Counts events of a session.
    pub(crate) fn count(
        &mut self,
        cx: &Context<'_>,
        channel: u16,
        event: MessageEvent,
        count: usize,
    ) {
        if let Some(session) = self.sessions.get_mut(&channel) {
            session.meter.add(cx.now.unix_ms, event, count);
        }
    }

    fn consumer_stats(&self, number: u32) -> Option<ConsumerStats> {
        let consumer = self
            .consumers
            .get(&number)
            .filter(|it| !matches!(it.source, Source::Management | Source::Browser(_)))?;
        Some(ConsumerStats {
            number,
            tag: consumer.link.name.clone(),
            no_ack: consumer.is_settled,
            timeout_ms: consumer.timeout().and_then(|timeout| timeout.as_millis().try_into().ok()),
            arguments: Bytes::new(),
        })
    }

    pub(crate) fn stats(&self, local_address: SocketAddr) -> SessionStats {
        let mut sessions: Vec<_> = self.sessions.iter().collect();
        sessions.sort_unstable_by_key(|(channel, _)| **channel);

        let mut channels = Vec::new();
        let mut consumers_left = REPORTED_MAX;
        for (channel, session) in sessions.into_iter().take(REPORTED_MAX) {
            let consumers =
                session.links.values().filter_map(|number| self.consumer_stats(*number));
            let consumers: Vec<_> = consumers.take(consumers_left).collect();
            consumers_left -= consumers.len();

            let publishers =
                session.links.values().filter_map(|number| self.publishers.get(number));
            channels.push(ChannelStats {
                number: *channel,
                confirms: true,
                prefetch: 0,
                unacked: session.unsettled.len() as u64,
                unconfirmed: publishers.map(|publisher| u64::from(publisher.in_flight)).sum(),
                // A transaction belongs to the connection, and not to one of its sessions.
                transactional: false,
                uncommitted_publishes: 0,
                uncommitted_acks: 0,
                meter: session.meter.clone(),
                consumers,
            });
        }

        let [language, version] = self.client.library.clone();
        SessionStats {
            name: self.client.name.clone(),
            language,
            version,
            subscriptions: self
                .consumers
                .values()
                .filter(|consumer| {
                    !matches!(consumer.source, Source::Management | Source::Browser(_))
                })
                .count(),
            channels: Some(ChannelDetails {
                protocol_version: "1.0".to_owned(),
                frame_max: self.client.frame_max as u64,
                channel_max: CHANNEL_MAX,
                mechanism: self.client.mechanism.clone(),
                local_address: local_address.to_string(),
                client_properties: Bytes::new(),
                heartbeat_secs: IDLE_TIMEOUT.as_secs() as u16 / 2,
                count: self.sessions.len() as u64,
                channels,
            }),
            ..SessionStats::default()
        }
    }
}
