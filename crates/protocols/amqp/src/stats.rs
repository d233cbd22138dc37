//! Reports the channels and consumers of a connection, for monitoring.

use broker_api::{ChannelDetails, ChannelStats, ConsumerStats, MessageEvent, SessionStats};

use crate::channel::ChannelSlot;
use crate::connection::OpenConnection;
use crate::session::Context;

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

    pub(crate) fn stats(&self) -> SessionStats {
        let open = self.channels.iter().filter_map(|(number, slot)| match slot {
            ChannelSlot::Open(channel) => Some((*number, channel)),
            ChannelSlot::Closing => None,
        });
        let mut open: Vec<_> = open.collect();
        open.sort_unstable_by_key(|(number, _)| *number);
        let (mut channels, mut room) = (Vec::new(), REPORTED_MAX);
        for (number, channel) in open.iter().take(REPORTED_MAX) {
            let consumers = channel.consumers.iter().take(room).filter_map(|(tag, number)| {
                let no_ack = self.consumers.get(number)?.no_ack;
                Some(ConsumerStats { number: *number, tag: tag.to_string(), no_ack })
            });
            let consumers: Vec<_> = consumers.collect();
            room -= consumers.len();
            channels.push(ChannelStats {
                number: *number,
                confirms: channel.confirms.is_some(),
                prefetch: channel.prefetch,
                unacked: channel.unacked.count() as u64,
                meter: channel.meter.clone(),
                consumers,
            });
        }
        let [language, version] = self.client.library.clone().map(String::from);
        let name = &self.client.name[..self.client.name.len().min(NAME_MAX)];
        let (heartbeat_secs, count) = (self.params.heartbeat, open.len() as u64);
        SessionStats {
            id: 0,
            name: String::from_utf8_lossy(name).into_owned(),
            language,
            version,
            subscriptions: self.consumers.len(),
            messages_in: 0,
            messages_out: 0,
            last_activity_ms: 0,
            channels: Some(ChannelDetails { heartbeat_secs, count, channels }),
        }
    }
}
