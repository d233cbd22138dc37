//! An AMQP session: its links, its window and its unsettled deliveries (AMQP 1.0 §2.5).
//!
//! All counters are serial numbers, which wrap around.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Instant;

use amqp::rules::{Context, settle};
use amqp10_codec::send::{self, TRANSFER_OVERHEAD, TransferHead};
use amqp10_codec::types::definitions::{Handle, SessionError};
use amqp10_codec::types::performatives::{Begin, Flow, Performative};
use broker_api::{ChannelTotals, DeliveryTag, MessageMeter, Outbox, Settlement};
use bytes::Bytes;
use hashbrown::HashMap;
use model::budget::slot_bytes;

use crate::error::{Error, error};
use crate::link::Link;

/// The highest link handle.
pub(crate) const HANDLE_MAX: u32 = 1023;
/// The server's windows, which each flow renews. Link credit alone limits publishers.
const WINDOW: u32 = u32::MAX / 2;
/// The number of deliveries among which an earlier one of the same link is searched.
const EARLIER_DELIVERIES_MAX: usize = 4096;

/// A delivery whose outcome the client has not sent yet.
#[derive(Debug)]
pub(crate) struct Unsettled {
    pub(crate) tag: DeliveryTag,
    pub(crate) consumer: u32,
    /// The end of the consumer timeout.
    pub(crate) due: Option<Instant>,
}

#[derive(Debug)]
pub(crate) struct Session {
    channel: u16,
    /// The counters of the server.
    totals: Arc<ChannelTotals>,
    /// The number of message bytes that fit into a frame.
    payload_max: usize,
    /// The link numbers by handle. A link that the server has detached stays until the client answers.
    pub(crate) links: HashMap<u32, u32>,
    pub(crate) next_incoming_id: u32,
    next_outgoing_id: u32,
    next_delivery_id: u32,
    /// The number of further transfer frames that the client accepts.
    remote_window: u32,
    /// The rest of a message during which the window has closed.
    unfinished: Option<(TransferHead, [Bytes; 3])>,
    /// The consumers that wait for the window, in the order in which they are served.
    blocked: VecDeque<u32>,
    /// The deliveries by their ids.
    pub(crate) unsettled: BTreeMap<u32, Unsettled>,
    /// Whether a link to the transaction coordinator was ever attached.
    pub(crate) is_transacted: bool,
    pub(crate) meter: MessageMeter,
}

/// Returns the rest of a window or of credit that the peer has granted when it had seen the count
/// `seen`, now that the count is `sent` (§2.5.6 and §2.6.7). The server's counts start at 0.
pub(crate) fn remaining(granted: u32, seen: Option<u32>, sent: u32) -> u32 {
    let in_flight = sent.wrapping_sub(seen.unwrap_or(0)).cast_signed();
    granted.saturating_sub_signed(in_flight)
}

impl Session {
    /// Creates a session and answers the client's begin.
    pub(crate) fn begin(
        out: &mut Outbox,
        channel: u16,
        begin: &Begin,
        frame_max: usize,
        totals: Arc<ChannelTotals>,
    ) -> Self {
        let answer = Begin {
            remote_channel: Some(channel),
            next_outgoing_id: 0,
            incoming_window: WINDOW,
            outgoing_window: WINDOW,
            handle_max: Handle(HANDLE_MAX.min(begin.handle_max.0)),
            offered_capabilities: None,
            desired_capabilities: None,
            properties: None,
        };
        send::put(out.buffer(), channel, &Performative::Begin(answer));
        totals.channels_opened.add(1);

        Self {
            channel,
            totals,
            payload_max: frame_max - TRANSFER_OVERHEAD,
            links: HashMap::new(),
            next_incoming_id: begin.next_outgoing_id,
            next_outgoing_id: 0,
            next_delivery_id: 0,
            remote_window: begin.incoming_window,
            unfinished: None,
            blocked: VecDeque::new(),
            unsettled: BTreeMap::new(),
            is_transacted: false,
            meter: MessageMeter::default(),
        }
    }

    /// Returns the number of the link with a handle.
    pub(crate) fn link(&self, handle: u32) -> Result<u32, Error> {
        let missing =
            || error(SessionError::UnattachedHandle, format!("handle {handle} has no link"));
        self.links.get(&handle).copied().ok_or_else(missing)
    }

    pub(crate) fn send_flow(&self, out: &mut Outbox, link: Option<&Link>) {
        let flow = Flow {
            next_incoming_id: Some(self.next_incoming_id),
            incoming_window: WINDOW,
            next_outgoing_id: self.next_outgoing_id,
            outgoing_window: WINDOW,
            handle: link.map(|link| Handle(link.handle)),
            delivery_count: link.map(|link| link.delivery_count),
            link_credit: link.map(|link| link.credit),
            available: None,
            drain: link.is_some_and(|link| link.drain),
            echo: false,
            properties: None,
        };
        send::put_flow(out.buffer(), self.channel, &flow);
    }

    /// Applies the client's window. Returns the link whose message was waiting for it.
    pub(crate) fn update_window(&mut self, out: &mut Outbox, flow: &Flow) -> Option<u32> {
        self.remote_window =
            remaining(flow.incoming_window, flow.next_incoming_id, self.next_outgoing_id);
        let (head, _) = self.unfinished.as_ref()?;
        let handle = head.handle;
        self.continue_message(out);
        self.links.get(&handle).copied()
    }

    /// Returns `true` if a message can start. The window is closed while another one is unfinished.
    pub(crate) fn can_send(&self) -> bool {
        self.remote_window > 0
    }

    /// Returns `true` if a message of this link is unfinished.
    pub(crate) fn is_sending(&self, link: &Link) -> bool {
        self.unfinished.as_ref().is_some_and(|(head, _)| head.handle == link.handle)
    }

    /// Makes a consumer wait for the window.
    pub(crate) fn add_blocked(&mut self, consumer: u32) {
        if !self.blocked.contains(&consumer) {
            self.blocked.push_back(consumer);
        }
    }

    /// Returns the next waiting consumer, if the window is open.
    pub(crate) fn next_blocked(&mut self) -> Option<u32> {
        self.blocked.pop_front_if(|_| self.remote_window > 0)
    }

    /// Starts a delivery whose message consists of `parts`, and returns its id.
    pub(crate) fn send_message(
        &mut self,
        out: &mut Outbox,
        handle: u32,
        settled: bool,
        parts: [Bytes; 3],
    ) -> u32 {
        debug_assert!(self.can_send() && self.unfinished.is_none());
        let delivery_id = self.next_delivery_id;
        self.next_delivery_id = delivery_id.wrapping_add(1);
        self.unfinished = Some((TransferHead { handle, delivery_id, settled }, parts));
        self.continue_message(out);
        delivery_id
    }

    /// Sends frames of the unfinished message until it is complete or the window closes.
    fn continue_message(&mut self, out: &mut Outbox) {
        while self.remote_window > 0
            && let Some((head, parts)) = &mut self.unfinished
        {
            self.remote_window -= 1;
            self.next_outgoing_id = self.next_outgoing_id.wrapping_add(1);

            let unsent_bytes: usize = parts.iter().map(Bytes::len).sum();
            let frame_bytes = unsent_bytes.min(self.payload_max);
            let has_more = frame_bytes < unsent_bytes;
            send::put_transfer(out.buffer(), self.channel, *head, has_more, frame_bytes);
            if !has_more {
                parts.iter().for_each(|part| out.frame(part));
                self.unfinished = None;
                return;
            }

            let mut room = frame_bytes;
            for part in parts {
                let chunk = part.split_to(part.len().min(room));
                room -= chunk.len();
                out.frame(&chunk);
            }
        }
    }

    /// Returns `true` if a delivery is the oldest unsettled one of its link.
    pub(crate) fn is_oldest_of_link(&self, id: u32) -> bool {
        let Some(delivery) = self.unsettled.get(&id) else { return false };
        let mut earlier = self.unsettled.range(..id).rev().take(EARLIER_DELIVERIES_MAX);
        earlier.all(|(_, other)| other.consumer != delivery.consumer)
    }

    /// Removes the unsettled deliveries from `first` to `last`, and passes their tags to `take`.
    pub(crate) fn take_range(
        &mut self,
        [first, last]: [u32; 2],
        mut take: impl FnMut(DeliveryTag),
    ) {
        // The ids can wrap around within the range.
        let ranges = if first <= last {
            [Some(first..=last), None]
        } else {
            [Some(first..=u32::MAX), Some(0..=last)]
        };
        for range in ranges.into_iter().flatten() {
            self.unsettled
                .extract_if(range, |_, _| true)
                .for_each(|(_, delivery)| take(delivery.tag));
        }
    }

    /// Returns the deliveries of one consumer or of all to their queues.
    pub(crate) fn requeue(
        &mut self,
        cx: &mut Context<'_>,
        consumer: Option<u32>,
        outcome: Settlement,
    ) {
        let is_affected = |number: u32| consumer.is_none_or(|ended| ended == number);
        self.blocked.retain(|number| !is_affected(*number));
        if let Some((head, _)) = &self.unfinished
            && self.links.get(&head.handle).copied().is_none_or(is_affected)
        {
            self.unfinished = None;
        }

        let deliveries =
            self.unsettled.extract_if(.., |_, delivery| is_affected(delivery.consumer));
        for (_, Unsettled { tag, .. }) in deliveries {
            settle(cx, [tag], outcome);
        }
    }

    pub(crate) fn memory(&self) -> usize {
        let unfinished = self.unfinished.iter().flat_map(|(_, parts)| parts).map(Bytes::len);
        unfinished.sum::<usize>()
            + self.links.allocation_size()
            + self.blocked.capacity() * size_of::<u32>()
            + self.unsettled.len() * slot_bytes::<(u32, Unsettled)>()
            + MessageMeter::HEAP_BYTES
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        self.totals.channels_closed.add(1);
    }
}

#[cfg(test)]
mod tests {
    use super::remaining;

    #[test]
    fn credit_excludes_deliveries_in_flight_when_the_count_wraps() {
        assert_eq!(remaining(10, Some(u32::MAX - 1), 2), 6);
        assert_eq!(remaining(3, Some(u32::MAX - 1), 2), 0);
        assert_eq!(remaining(u32::MAX, None, 0), u32::MAX);
    }
}
