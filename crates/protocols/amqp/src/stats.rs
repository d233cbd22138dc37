//! Reports the channels and consumers of a connection, for monitoring.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use broker_api::{ChannelDetails, ChannelStats, ConsumerStats, MessageEvent, SessionStats};

use crate::channel::{Channel, ChannelSlot};
use crate::confirm::Confirms;
use crate::connection::OpenConnection;
use crate::session::Context;

/// The interval at which a channel adds its confirms to the totals, so that a message causes no work there.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);

/// Maximum number of channels, and of consumers, that one connection reports.
const REPORTED_MAX: usize = 128;
/// Maximum length of the reported connection name in bytes.
const NAME_MAX: usize = 255;

impl OpenConnection {
    /// Counts events of a channel.
    pub(crate) fn count(&mut self, cx: &Context<'_>, number: u16, event: MessageEvent, n: usize) {
        if let Some(channel) = self.channel(number) {
            channel.meter.add(cx.now.unix_ms, event, n);
        }
    }

    /// Reports the confirms of all channels if that is due, and otherwise schedules it. It is called
    /// after each input.
    pub(crate) fn report_confirms(&mut self, now: Instant) {
        if self.report_due.take_if(|due| *due <= now).is_some() {
            for slot in self.channels.values_mut() {
                if let ChannelSlot::Open(channel) = slot {
                    channel.report_confirms();
                }
            }
        } else if self.uses_confirms && self.report_due.is_none() {
            self.report_due = Some(now + REPORT_INTERVAL);
        }
    }

    /// Describes at most `max` consumers of a channel.
    fn consumer_stats(&self, channel: &Channel, max: usize) -> Vec<ConsumerStats> {
        let consumers = channel.consumers.iter().take(max).filter_map(|(tag, number)| {
            let consumer = self.consumers.get(number)?;
            Some(ConsumerStats {
                number: *number,
                tag: tag.to_string(),
                no_ack: consumer.no_ack,
                timeout_ms: consumer
                    .timeout
                    .and_then(|timeout| timeout.as_millis().try_into().ok()),
                arguments: consumer.arguments.clone().into(),
            })
        });
        consumers.collect()
    }

    /// Describes the connection with at most `REPORTED_MAX` channels, and as many consumers in
    /// total. AMQP announces no connection id and counts messages per channel, so those fields are
    /// 0.
    pub(crate) fn stats(&self, local_address: SocketAddr) -> SessionStats {
        let open = self.channels.iter().filter_map(|(number, slot)| match slot {
            ChannelSlot::Open(channel) => Some((*number, channel)),
            ChannelSlot::Closing => None,
        });
        let mut open: Vec<_> = open.collect();
        open.sort_unstable_by_key(|(number, _)| *number);

        let mut channels = Vec::new();
        let mut consumer_budget = REPORTED_MAX;
        for (number, channel) in open.iter().take(REPORTED_MAX) {
            let consumers = self.consumer_stats(channel, consumer_budget);
            consumer_budget -= consumers.len();
            let transaction = channel.transaction.as_deref();
            channels.push(ChannelStats {
                number: *number,
                confirms: channel.confirms.is_some(),
                prefetch: channel.prefetch,
                unacked: channel.unacked.count() as u64,
                unconfirmed: channel.confirms.as_ref().map_or(0, Confirms::unanswered),
                transactional: transaction.is_some(),
                uncommitted_publishes: transaction.map_or(0, |open| open.publish_count() as u64),
                uncommitted_acks: transaction.map_or(0, |open| open.settled.len() as u64),
                meter: channel.meter.clone(),
                consumers,
            });
        }

        let [language, version] = self.client.library.clone().map(String::from);
        let name = &self.client.name[..self.client.name.len().min(NAME_MAX)];
        let heartbeat_secs = self.params.heartbeat;
        let count = open.len() as u64;
        SessionStats {
            id: 0,
            name: String::from_utf8_lossy(name).into_owned(),
            language,
            version,
            subscriptions: self.consumers.len(),
            messages_in: 0,
            messages_out: 0,
            last_activity_ms: 0,
            channels: Some(ChannelDetails {
                heartbeat_secs,
                count,
                channels,
                protocol_version: "0-9-1".to_owned(),
                frame_max: self.params.frame_max.into(),
                channel_max: self.params.channel_max,
                mechanism: self.client.mechanism.clone(),
                local_address: local_address.to_string(),
                client_properties: self.client.properties.clone(),
            }),
        }
    }
}
