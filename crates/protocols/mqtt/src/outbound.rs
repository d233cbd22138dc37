//! Outbound PUBLISH packets: the send window, packet identifiers, and the sender side of QoS 1 and
//! 2.
//!
//! ```text
//! QoS 1            Published --PUBACK--> done
//! QoS 2  Storing -> Published --PUBREC--> Releasing -> Released --PUBCOMP--> done
//!          '- writes the state row          '- updates the state row
//! resumed          Expected --redelivery--> Resend --window has capacity--> Published
//! ```
//!
//! A message has a *tag* if the broker redelivers it until the session settles it. An *exchange* is
//! the sequence of packets for one QoS 1 or 2 message.
//!
//! State rows are written only for persistent sessions. After a crash they give the packet
//! identifier of each message and whether the client has received it. A message that the broker
//! will not redeliver, such as a retained message, is recorded as received from the start.
//! Otherwise the client would mistake the next message with that identifier for a duplicate. Other
//! sessions pass through the states without waiting.
//!
//! A row that is refused for lack of capacity is written again from the reserve of the storage
//! engine, because deliveries are the way to free capacity. Rows can therefore complete in any order.

mod encode;
mod send_queue;
mod takeover;

use std::collections::VecDeque;
use std::sync::Arc;

use broker_api::{
    Delivery, DeliveryTag, Message, PartitionOffset, PutSessionState, ReadRequest, Scope,
    SessionRequest, detached,
};
use model::limits::Limits;
use mqtt_codec::publish::PublishQos;
use mqtt_codec::{Ack, Packet, PacketId, Qos, ReasonCode};

use crate::aliases::OutboundAliases;
use crate::context::{Context, DisconnectCause, PacketWriter, RequestKind};
use crate::resume;
use crate::subscriptions::DeliveryOptions;
pub(crate) use encode::send_once;
use encode::{Transmission, drop_unsendable, write};
pub(crate) use send_queue::SendQueue;
pub(crate) use takeover::TakeoverState;

/// Maximum number of QoS 1 and 2 messages in flight to a client, even if it allows more.
pub(crate) const WINDOW_MAX: u16 = 256;

/// Size of the unacknowledged messages above which no more are sent, unless the broker paces them.
const WINDOW_BYTES: usize = 4 << 20;

/// Maximum number of packet identifiers in use, including inherited ones. They are searched
/// linearly.
const IN_FLIGHT_MAX: usize = 4 * WINDOW_MAX as usize;

/// Capacity that an empty queue keeps.
const MIN_CAPACITY: usize = 4;

/// A message to be sent to the client.
#[derive(Debug)]
pub(crate) struct Outgoing {
    message: Arc<Message>,
    /// Present if the broker redelivers the message until it is settled.
    tag: Option<DeliveryTag>,
    options: DeliveryOptions,
    dup: bool,
    /// The message is neither paced by the broker nor can it be read again.
    is_transient: bool,
    /// The memory charged for the message while it is queued.
    memory: u32,
}

/// The state of one packet identifier in use.
#[derive(Debug)]
pub(crate) struct InFlight {
    id: PacketId,
    state: SendState,
    row: RowState,
    qos: Qos,
    /// See [`Outgoing::tag`].
    tag: Option<DeliveryTag>,
    /// Whether a previous connection started this exchange.
    inherited: bool,
    /// Whether this connection has received the delivery from the broker.
    delivery_seen: bool,
    /// See [`DeliveryOptions::shared`].
    shared: bool,
    /// The size that the message counts towards [`WINDOW_BYTES`].
    bytes: usize,
    /// The message, kept while it may have to be sent and the broker will not redeliver it.
    outgoing: Option<Box<Outgoing>>,
}

/// The state row of an outbound QoS 2 message.
#[derive(Debug)]
pub(crate) struct OutboundRow {
    pub(crate) id: PacketId,
    pub(crate) tag: Option<DeliveryTag>,
    /// Whether the message is recorded as received, so that PUBREL is the next packet.
    pub(crate) released: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SendState {
    /// Sent by a previous connection and not yet redelivered by the broker.
    Expected,
    /// Waiting to be resent with its original packet identifier.
    Resend,
    /// The state row is being written.
    Storing,
    /// PUBLISH was sent.
    Published,
    /// PUBREC was received and the state row is being updated.
    Releasing,
    /// PUBREL was sent.
    Released,
}

/// The progress of the latest write of a state row.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RowState {
    /// No write is in flight.
    Idle,
    Writing,
    /// The first write was refused, and the second one is in flight.
    WritingFromReserve,
}

impl SendState {
    /// Returns `true` if a message in this state counts against the send window.
    const fn occupies_window(self) -> bool {
        match self {
            Self::Storing | Self::Published | Self::Releasing | Self::Released => true,
            Self::Expected | Self::Resend => false,
        }
    }
}

/// The sending half of a connection.
#[derive(Debug, Default)]
pub(crate) struct Outbound {
    /// The lower of the client's Receive Maximum and [`WINDOW_MAX`].
    window: u16,
    last_id: u16,
    /// Number of identifiers after `last_id` that are known to be unused.
    unused_ids: u16,
    /// Number of in-flight messages that count against the window.
    window_used: u16,
    /// Total size of the in-flight messages that the broker does not pace.
    window_bytes: usize,
    /// Number of messages whose PUBLISH waits for their state row.
    storing: u16,
    /// Number of in-flight messages inherited from a previous connection.
    inherited: usize,
    /// Whether the session is persistent, so that state rows are written.
    durable: bool,
    /// Ordered by first transmission.
    in_flight: VecDeque<InFlight>,
    /// Tags of messages that completed before their redelivery arrived.
    completed_early: Vec<DeliveryTag>,
    /// Messages that wait for capacity in the window.
    pending: SendQueue,
    /// Present if the client accepts topic aliases.
    aliases: Option<Box<OutboundAliases>>,
}

impl Outgoing {
    pub(crate) fn new(delivery: &Delivery, options: DeliveryOptions) -> Self {
        let dup = delivery.redelivered && options.qos == Qos::AtLeastOnce;
        let message = Arc::clone(&delivery.message);
        Self { message, tag: delivery.tag, options, dup, is_transient: false, memory: 0 }
    }

    /// Returns `true` for a message that the broker delivers without flow control.
    fn is_live(&self) -> bool {
        self.tag.is_none() && self.options.stream_offset.is_none()
    }
}

impl Outbound {
    pub(crate) fn new(window: u16, durable: bool, aliases: Option<Box<OutboundAliases>>) -> Self {
        Self { window, durable, aliases, ..Self::default() }
    }

    /// Sends a delivery, or queues it until the window has capacity. `options` is `None` if all
    /// matching subscriptions are gone. Fails if a QoS 1 or 2 message would be lost.
    pub(crate) fn deliver(
        &mut self,
        delivery: &Delivery,
        options: Option<DeliveryOptions>,
        limits: &Limits,
        writer: PacketWriter,
        cx: &mut Context<'_>,
    ) -> Result<(), DisconnectCause> {
        if let Some(tag) = self.take_completed_early(delivery.tag) {
            // The client has acknowledged this message before its redelivery, so do not send it.
            // Settle it again, because after a restart the queue did not know it the first time.
            cx.settle(tag);
            self.send_waiting(writer, cx);
            return Ok(());
        }

        let is_inherited = self.match_inherited(delivery, options.as_ref());
        if is_inherited {
            self.send_waiting(writer, cx);
            return Ok(());
        }

        let Some(options) = options else {
            if let Some(tag) = delivery.tag {
                cx.return_delivery(tag);
            }
            self.send_waiting(writer, cx);
            return Ok(());
        };

        // The message can skip the queue if it overtakes no other.
        if !self.has_unsent() {
            if options.is_unacknowledged() {
                send_once(delivery, &options, self.aliases.as_deref_mut(), writer, cx);
                return Ok(());
            }
            if self.has_window() && !delivery.message.record.is_expired(cx.now.unix_ms) {
                self.start(Outgoing::new(delivery, options), writer, cx);
                return Ok(());
            }
        }

        self.enqueue(delivery, options, limits, cx)?;
        self.send_waiting(writer, cx);
        Ok(())
    }

    /// Returns `true` if a message that is sent now would overtake an earlier one.
    fn has_unsent(&self) -> bool {
        !self.pending.is_empty() || self.storing > 0 || self.next_resend().is_some()
    }

    /// Returns `true` if the window has capacity for another message.
    fn has_window(&self) -> bool {
        self.window_used < self.window && self.window_bytes < WINDOW_BYTES
    }

    /// Returns the index of the first message that waits to be resent.
    fn next_resend(&self) -> Option<usize> {
        if self.in_flight.len() == usize::from(self.window_used) {
            return None;
        }
        self.in_flight.iter().position(|sent| sent.state == SendState::Resend)
    }

    /// Adds a delivery to the send queue. Beyond the limits, a stored message is queued as its
    /// offset, a QoS 0 message is dropped, and any other message closes the connection.
    fn enqueue(
        &mut self,
        delivery: &Delivery,
        options: DeliveryOptions,
        limits: &Limits,
        cx: &mut Context<'_>,
    ) -> Result<(), DisconnectCause> {
        let outgoing = Outgoing::new(delivery, options);
        let is_qos0 = outgoing.options.is_unacknowledged();
        // The limits apply only to messages that arrive without flow control (live ones). The
        // broker paces the others, and retained messages too.
        if !outgoing.is_live() || delivery.retained {
            self.pending.push(outgoing);
            return Ok(());
        }

        // A delivery that arrives `settled` needs no acknowledgement to the broker. If its message
        // is stored, the offset is enough to read it again. A persistent session cannot use that,
        // because it passes its queue to the next connection, which takes no offsets.
        let can_reread = delivery.settled && !is_qos0 && !self.durable;
        let stored_position = if can_reread { delivery.message.position.get() } else { None };
        if let Some(position) = stored_position {
            if self.pending.has_capacity(&outgoing, limits) {
                self.pending.push(outgoing);
                return Ok(());
            }
            let is_offset_queued = self.pending.push_offset(position, limits);
            if is_offset_queued {
                return Ok(());
            }
        } else {
            let is_queued = self.enqueue_transient(outgoing, limits);
            if is_queued {
                return Ok(());
            }
        }

        cx.out.dropped.push((Arc::clone(&delivery.message), "its send queue is full"));
        let reason = "slow consumer: the send queue exceeds limits.max_pending_bytes";
        if is_qos0 {
            Ok(())
        } else {
            Err(DisconnectCause::Rejected(ReasonCode::QuotaExceeded, reason))
        }
    }

    /// Queues a message that cannot be read again. Returns `false` if it exceeds the limits.
    #[inline]
    fn enqueue_transient(&mut self, mut outgoing: Outgoing, limits: &Limits) -> bool {
        outgoing.is_transient = true;
        if !self.pending.has_transient_capacity(&outgoing, limits) {
            return false;
        }

        if outgoing.options.is_unacknowledged() {
            // Copy the message, so that it does not keep the publisher's read buffer alive.
            outgoing.message = detached(&outgoing.message);
        }
        self.pending.push(outgoing);
        true
    }

    /// Sends the messages that were read again for the first `covered` offsets of the send queue.
    pub(crate) fn on_reread(
        &mut self,
        covered: usize,
        messages: Vec<Outgoing>,
        writer: PacketWriter,
        cx: &mut Context<'_>,
    ) {
        self.pending.on_reread(covered, messages);
        self.send_waiting(writer, cx);
    }

    /// Matches a delivery to an exchange that a previous connection started, and returns `true` if
    /// there is one. Such an exchange continues even if the subscription is gone or the message has
    /// expired [MQTT-3.10.4-3] [MQTT-4.3.3-7].
    fn match_inherited(&mut self, delivery: &Delivery, options: Option<&DeliveryOptions>) -> bool {
        // Compare tags, because the redelivered flag is not reliable after a crash.
        if delivery.tag.is_none() || self.inherited == 0 {
            return false;
        }
        let sent = self.in_flight.iter_mut().find(|sent| sent.tag == delivery.tag);
        let Some(sent) = sent else { return false };

        sent.delivery_seen = true;
        if sent.state == SendState::Expected {
            sent.state = SendState::Resend;
            // If the subscription is gone, only the options of the exchange remain.
            let options = options.cloned().unwrap_or_else(|| DeliveryOptions {
                qos: sent.qos,
                retain: false,
                ids: Vec::new(),
                stream_offset: None,
                shared: sent.shared,
            });
            sent.outgoing =
                Some(Box::new(Outgoing { dup: true, ..Outgoing::new(delivery, options) }));
        }
        true
    }

    /// Returns the approximate size in bytes of the topic aliases and the send window, without the
    /// queue.
    pub(crate) fn memory(&self) -> usize {
        // Only a persistent session keeps messages after it has sent them.
        let kept_bytes: usize = if self.durable {
            let kept = self.in_flight.iter().filter_map(|sent| sent.outgoing.as_deref());
            kept.map(|outgoing| size_of::<Outgoing>() + outgoing.message.record.size()).sum()
        } else {
            0
        };
        kept_bytes
            + self.in_flight.capacity() * size_of::<InFlight>()
            + self.aliases.as_ref().map_or(0, |aliases| aliases.memory())
    }

    /// Returns the queue of messages that wait for the window.
    pub(crate) fn queue(&self) -> &SendQueue {
        &self.pending
    }

    /// Lowers the read offsets of a stream subscription to its first unacknowledged message in each
    /// partition.
    pub(crate) fn acked_offsets(
        &self,
        number: u32,
        mut offsets: Vec<PartitionOffset>,
    ) -> Vec<PartitionOffset> {
        let sent = self.in_flight.iter().filter_map(|sent| sent.outgoing.as_deref());
        for outgoing in sent.chain(self.pending.iter()) {
            if let Some((subscription, unacked)) = outgoing.options.stream_offset
                && subscription == number
                && let Some(next) =
                    offsets.iter_mut().find(|next| next.partition == unacked.partition)
            {
                next.offset = next.offset.min(unacked.offset);
            }
        }
        offsets
    }

    /// Drops the unsent messages that the client is no longer permitted to receive. Those of shared
    /// subscriptions return to their groups.
    pub(crate) fn retain_permitted(
        &mut self,
        scope: &Scope,
        writer: PacketWriter,
        cx: &mut Context<'_>,
    ) {
        let is_denied =
            |message: &Message| message.subject().is_some_and(|subject| !scope.contains(subject));
        self.pending.retain(|waiting| {
            let drops = is_denied(&waiting.message);
            match waiting.tag {
                Some(tag) if drops && waiting.options.shared => cx.return_delivery(tag),
                Some(tag) if drops => cx.discard(tag),
                Some(_) | None => {}
            }
            !drops
        });

        // Of the messages in flight, drop only those whose row is still being written, because the
        // client may have seen the others.
        let is_unsent_and_denied = |sent: &InFlight| {
            sent.state == SendState::Storing
                && sent.outgoing.as_ref().is_some_and(|outgoing| is_denied(&outgoing.message))
        };
        while let Some(index) = self.in_flight.iter().position(is_unsent_and_denied) {
            let sent = &mut self.in_flight[index];
            // The tag is taken so that `finish` does not settle it.
            match sent.tag.take() {
                Some(tag) if sent.shared => cx.return_delivery(tag),
                Some(tag) => cx.discard(tag),
                None => {}
            }
            self.finish(index, cx);
        }

        // Later messages can have waited for the rows of the dropped ones.
        self.publish_stored(writer, cx);
    }

    /// Returns the unsent messages of shared subscriptions after a failover or a cancellation. The
    /// broker may no longer know that they are here, and can give them to another member.
    pub(crate) fn return_unsent_shared(&mut self, writer: PacketWriter, cx: &mut Context<'_>) {
        self.pending.retain(|waiting| {
            if waiting.options.shared
                && let Some(tag) = waiting.tag
            {
                cx.return_delivery(tag);
                return false;
            }
            true
        });

        let is_unsent = |sent: &InFlight| sent.state == SendState::Storing && sent.shared;
        while let Some(index) = self.in_flight.iter().position(is_unsent) {
            // The tag is taken so that `finish` does not settle it.
            if let Some(tag) = self.in_flight[index].tag.take() {
                cx.return_delivery(tag);
            }
            self.finish(index, cx);
        }
        self.publish_stored(writer, cx);
    }

    /// Sends messages in order until one of them has to wait: first those that a previous
    /// connection left unacknowledged, and then the queued ones.
    fn send_waiting(&mut self, writer: PacketWriter, cx: &mut Context<'_>) {
        while let Some(index) = self.next_resend() {
            // Also wait for the rows being written, to keep the order: after a crash, an earlier
            // message can lack the row that a later one has.
            if self.window_used >= self.window || self.storing > 0 {
                return;
            }
            self.window_used += 1;
            self.publish(index, writer, cx);
        }

        while let Some(outgoing) = self.take_sendable() {
            self.send_dequeued(outgoing, writer, cx);
        }

        // If the next messages are queued only as offsets, ask the broker for their content.
        if let Some(reread) = self.pending.next_reread() {
            cx.out.send_request(RequestKind::Reread.request_id(0), ReadRequest::Reread(reread));
        }
    }

    /// Sends a message that has waited in the queue, unless it has expired there.
    #[inline(always)]
    fn send_dequeued(&mut self, outgoing: Outgoing, writer: PacketWriter, cx: &mut Context<'_>) {
        // Expiry applies only until the delivery has started [MQTT-3.3.2-5].
        if outgoing.message.record.is_expired(cx.now.unix_ms) && !outgoing.dup {
            drop_unsendable(&outgoing.message, cx);
        } else if outgoing.options.is_unacknowledged() {
            let aliases = self.aliases.as_deref_mut();
            write(&outgoing, Transmission::AT_MOST_ONCE, aliases, writer, cx);
        } else {
            self.start(outgoing, writer, cx);
            return;
        }

        // The client acknowledges neither a dropped message nor one with QoS 0.
        if let Some(tag) = outgoing.tag {
            cx.discard(tag);
        }
    }

    /// Takes the first queued message if it can be sent. While a QoS 2 message waits for its state
    /// row, only messages that also wait for one can follow it.
    fn take_sendable(&mut self) -> Option<Outgoing> {
        let has_window = self.has_window();
        let is_storing = self.storing > 0;
        self.pending.pop_if(|next| match next.options.qos {
            Qos::AtMostOnce => !is_storing,
            Qos::AtLeastOnce => has_window && !is_storing,
            Qos::ExactlyOnce => has_window,
        })
    }

    /// Allocates an unused packet identifier [MQTT-2.2.1-4].
    ///
    /// `unused_ids` counts the identifiers after `last_id` that are known to be free, so the
    /// messages in flight are searched only when it reaches 0.
    fn allocate_id(&mut self, cx: &mut Context<'_>) -> PacketId {
        if self.in_flight.len() >= IN_FLIGHT_MAX {
            self.forget_expected(cx);
        }

        loop {
            self.last_id = self.last_id.wrapping_add(1);
            if self.unused_ids == 0 {
                // All identifiers up to the nearest one in flight are unused.
                let distance = |sent: &InFlight| sent.id.get().wrapping_sub(self.last_id);
                self.unused_ids = self.in_flight.iter().map(distance).min().unwrap_or(u16::MAX);
            }
            if self.unused_ids == 0 {
                continue; // This identifier itself is in flight.
            }

            self.unused_ids -= 1;
            // Zero is not a valid identifier.
            if let Some(id) = PacketId::new(self.last_id) {
                return id;
            }
        }
    }

    /// Abandons the oldest message that has not been redelivered, which retention may have removed.
    /// If it does arrive, it is sent as a new message.
    fn forget_expected(&mut self, cx: &mut Context<'_>) {
        let index = self.in_flight.iter().position(|sent| sent.state == SendState::Expected);
        if let Some(lost) = index.and_then(|index| self.in_flight.remove(index)) {
            self.inherited -= 1;
            if lost.qos == Qos::ExactlyOnce {
                // Delete the row now, because the next message may reuse this identifier and its
                // key.
                let rows = vec![(resume::outbound_key(lost.id), None)];
                cx.out.send_oneway(SessionRequest::PutState(PutSessionState::new(rows)));
            }
        }
    }

    fn find(&self, id: PacketId) -> Option<usize> {
        self.in_flight.iter().position(|sent| sent.id == id)
    }

    fn publish_qos(id: PacketId, qos: Qos) -> PublishQos {
        match qos {
            Qos::AtMostOnce => PublishQos::AtMostOnce,
            Qos::AtLeastOnce => PublishQos::AtLeastOnce(id),
            Qos::ExactlyOnce => PublishQos::ExactlyOnce(id),
        }
    }

    /// Starts a QoS 1 or 2 exchange: sends the PUBLISH, or first writes its state row.
    #[inline(always)]
    fn start(&mut self, outgoing: Outgoing, writer: PacketWriter, cx: &mut Context<'_>) {
        let id = self.allocate_id(cx);
        let tag = outgoing.tag;
        let DeliveryOptions { qos, shared, .. } = outgoing.options;

        // Only messages without a tag count toward `window_bytes`. The broker paces the others.
        let bytes = if tag.is_none() { outgoing.message.record.size() } else { 0 };
        let mut sent = InFlight {
            id,
            state: SendState::Published,
            row: RowState::Idle,
            qos,
            tag,
            inherited: false,
            delivery_seen: true,
            shared,
            bytes,
            outgoing: None,
        };

        let needs_row = qos == Qos::ExactlyOnce && self.durable;
        if needs_row {
            // Keep the message, and send it when the row is stored.
            sent.state = SendState::Storing;
            sent.outgoing = Some(Box::new(outgoing));
            self.storing += 1;
            sent.write_row(RowState::Writing, cx);
        } else {
            let transmission = Transmission { qos: Self::publish_qos(id, qos), dup: outgoing.dup };
            let is_sent = write(&outgoing, transmission, self.aliases.as_deref_mut(), writer, cx);
            if !is_sent {
                // Treat the message as delivered [MQTT-3.1.2-25].
                if let Some(tag) = tag {
                    cx.discard(tag);
                }
                return;
            }
            // The broker does not redeliver a message without a tag, so keep it for the next
            // connection.
            if self.durable && tag.is_none() {
                sent.outgoing = Some(Box::new(outgoing));
            }
        }

        self.in_flight.push_back(sent);
        self.window_used += 1;
        self.window_bytes += bytes;
    }

    /// Sends a message that already has a packet identifier and a slot in the window.
    fn publish(&mut self, index: usize, writer: PacketWriter, cx: &mut Context<'_>) {
        let Some(sent) = self.in_flight.get_mut(index) else {
            debug_assert!(false, "the caller has found the message at this index");
            return;
        };
        let dup = sent.state == SendState::Resend; // [MQTT-3.3.1-1]
        if sent.state == SendState::Storing {
            self.storing -= 1;
        }
        sent.state = SendState::Published;

        let transmission = Transmission { qos: Self::publish_qos(sent.id, sent.qos), dup };
        let is_sent = match &sent.outgoing {
            Some(outgoing) => {
                write(outgoing, transmission, self.aliases.as_deref_mut(), writer, cx)
            }
            None => false,
        };

        // Free a message with a tag, because the broker redelivers it if it is needed again.
        if sent.tag.is_some() {
            sent.outgoing = None;
        }
        // A message that cannot be sent is treated as delivered [MQTT-3.1.2-25].
        if !is_sent {
            if let Some(tag) = sent.tag.take() {
                cx.discard(tag);
            }
            self.finish(index, cx);
        }
    }

    /// Sends the packets that waited for the state row of `id`, unless an earlier row is missing.
    pub(crate) fn on_row_written(
        &mut self,
        id: PacketId,
        writer: PacketWriter,
        cx: &mut Context<'_>,
    ) {
        // The message can have been dropped or returned while its row was being written.
        let Some(sent) = self.in_flight.iter_mut().find(|sent| sent.id == id) else { return };
        sent.row = RowState::Idle;
        if sent.state == SendState::Releasing {
            self.release(writer, cx);
        } else {
            self.publish_stored(writer, cx);
        }
    }

    /// Sends the messages whose state rows are written, up to the first one that lacks its row.
    fn publish_stored(&mut self, writer: PacketWriter, cx: &mut Context<'_>) {
        let is_storing = |sent: &InFlight| sent.state == SendState::Storing;
        while let Some(index) = self.in_flight.iter().position(is_storing)
            && self.in_flight[index].row == RowState::Idle
        {
            self.publish(index, writer, cx);
        }
        self.send_waiting(writer, cx);
    }

    /// Writes a refused row from the reserve. Returns `false` if that has been refused too.
    pub(crate) fn retry_row(&mut self, id: PacketId, cx: &mut Context<'_>) -> bool {
        let Some(sent) = self.in_flight.iter_mut().find(|sent| sent.id == id) else { return true };
        let is_first_attempt = sent.row == RowState::Writing;
        if is_first_attempt {
            sent.write_row(RowState::WritingFromReserve, cx);
        }
        is_first_attempt
    }

    /// Finds the message that an acknowledgement for `qos` answers. It must have that QoS.
    #[inline]
    fn find_acked(&self, id: PacketId, qos: Qos) -> Result<Option<usize>, DisconnectCause> {
        let index = self.find(id);
        if index.is_none_or(|index| self.in_flight[index].qos == qos) {
            return Ok(index);
        }
        let reason = "the acknowledgement does not match the QoS of the message"; // [MQTT311-4.8.0-1]
        Err(DisconnectCause::violation(ReasonCode::ProtocolError, reason))
    }

    /// Handles a PUBACK.
    pub(crate) fn on_puback(
        &mut self,
        id: PacketId,
        writer: PacketWriter,
        cx: &mut Context<'_>,
    ) -> Result<(), DisconnectCause> {
        let Some(index) = self.find_acked(id, Qos::AtLeastOnce)? else { return Ok(()) };
        self.finish(index, cx);
        if self.has_unsent() {
            self.send_waiting(writer, cx);
        }
        Ok(())
    }

    /// Handles a PUBREC, with which the client confirms or rejects a QoS 2 message. A confirmation
    /// leads to PUBREL, and a rejection ends the exchange.
    pub(crate) fn on_pubrec(
        &mut self,
        ack: &Ack,
        writer: PacketWriter,
        cx: &mut Context<'_>,
    ) -> Result<(), DisconnectCause> {
        let id = ack.packet_id;
        let Some(index) = self.find_acked(id, Qos::ExactlyOnce)? else {
            let unknown = Ack::new(id, ReasonCode::PacketIdentifierNotFound);
            writer.send(&Packet::PubRel(unknown), cx);
            return Ok(());
        };

        let sent = &mut self.in_flight[index];
        match sent.state {
            SendState::Published | SendState::Expected | SendState::Resend
                if ack.code.is_failure() =>
            {
                self.finish(index, cx); // [MQTT-4.3.3-4]
                self.send_waiting(writer, cx);
            }
            SendState::Published | SendState::Expected | SendState::Resend => {
                // The client can acknowledge an inherited message before it is resent.
                if !sent.state.occupies_window() {
                    self.window_used += 1;
                }
                sent.outgoing = None;
                sent.state = SendState::Releasing;

                // A persistent session records the receipt before it sends PUBREL. Skip that for a
                // message without a tag, whose row has recorded the receipt from the start.
                if !self.durable {
                    sent.state = SendState::Released;
                    writer.send(&Packet::PubRel(Ack::new(id, ReasonCode::Success)), cx);
                } else if sent.tag.is_some() {
                    sent.write_row(RowState::Writing, cx);
                } else {
                    self.release(writer, cx);
                }
            }
            SendState::Released => {
                writer.send(&Packet::PubRel(Ack::new(id, ReasonCode::Success)), cx)
            }
            SendState::Storing | SendState::Releasing => {} // PUBREL follows.
        }
        Ok(())
    }

    /// Sends PUBREL for the received messages in order, up to the first one whose row does not
    /// record the receipt yet [MQTT-4.6.0-4].
    fn release(&mut self, writer: PacketWriter, cx: &mut Context<'_>) {
        let releasing = self.in_flight.iter_mut().filter(|sent| sent.state == SendState::Releasing);
        for sent in releasing.take_while(|sent| sent.row == RowState::Idle) {
            sent.state = SendState::Released;
            writer.send(&Packet::PubRel(Ack::new(sent.id, ReasonCode::Success)), cx);
        }
    }

    /// Handles a PUBCOMP.
    pub(crate) fn on_pubcomp(
        &mut self,
        id: PacketId,
        writer: PacketWriter,
        cx: &mut Context<'_>,
    ) -> Result<(), DisconnectCause> {
        let Some(index) = self.find_acked(id, Qos::ExactlyOnce)? else { return Ok(()) };
        if self.in_flight[index].state == SendState::Released {
            self.finish(index, cx);
            self.send_waiting(writer, cx);
        }
        Ok(())
    }

    /// Removes and returns the tag, if this delivery's exchange has already completed.
    fn take_completed_early(&mut self, tag: Option<DeliveryTag>) -> Option<DeliveryTag> {
        let index = self.completed_early.iter().position(|completed| Some(*completed) == tag)?;
        Some(self.completed_early.swap_remove(index))
    }

    /// Completes an exchange: settles the message and frees its packet identifier.
    fn finish(&mut self, index: usize, cx: &mut Context<'_>) {
        let sent =
            if index == 0 { self.in_flight.pop_front() } else { self.in_flight.remove(index) };
        let Some(sent) = sent else {
            debug_assert!(false, "the caller has found the message at this index");
            return;
        };

        self.window_bytes -= sent.bytes;
        if sent.state.occupies_window() {
            self.window_used -= 1;
        }
        if sent.state == SendState::Storing {
            self.storing -= 1;
        }
        if sent.inherited {
            self.inherited -= 1;
        }

        if let Some(tag) = sent.tag {
            // A redelivery that is still on its way must not be sent as a new message.
            if !sent.delivery_seen {
                self.completed_early.push(tag);
            }
            cx.settle(tag);
        }
        if self.durable && sent.qos == Qos::ExactlyOnce {
            cx.delete_row(resume::outbound_key(sent.id));
        }

        if self.in_flight.is_empty() && self.in_flight.capacity() > MIN_CAPACITY {
            self.in_flight.shrink_to(MIN_CAPACITY);
        }
    }

    /// Returns the tags of the QoS 2 messages that the client may have received. They must not go
    /// to another subscriber [MQTT-4.8.2-4] [MQTT-4.8.2-5].
    ///
    /// DEVIATES from the latter if a crash ends a non-persistent session, which has no state rows.
    pub(crate) fn inflight_tags(&self) -> Vec<DeliveryTag> {
        let sent = self.in_flight.iter().filter(|sent| sent.state != SendState::Storing);
        sent.filter(|sent| sent.qos == Qos::ExactlyOnce).filter_map(|sent| sent.tag).collect()
    }

    /// Deletes the rows of messages that were never sent. This must happen before another
    /// subscriber can get them.
    pub(crate) fn forget_unsent(&self, cx: &mut Context<'_>) {
        let unsent = self
            .in_flight
            .iter()
            .filter(|sent| sent.state == SendState::Storing && sent.tag.is_some());
        let rows: Vec<_> = unsent.map(|sent| (resume::outbound_key(sent.id), None)).collect();
        if !rows.is_empty() {
            cx.out.send_oneway(SessionRequest::PutState(PutSessionState::new(rows)));
        }
    }

    /// Takes the state that the session's next connection needs.
    pub(crate) fn take_state(&mut self) -> TakeoverState {
        let in_flight = self.in_flight.drain(..).filter_map(InFlight::into_inherited).collect();
        let mut pending = std::mem::take(&mut self.pending);
        // A QoS 0 message would overtake the messages that the broker redelivers.
        let is_kept = |next: &Outgoing| !(next.is_live() && next.options.is_unacknowledged());
        pending.retain(|pending| pending.tag.is_none() && is_kept(pending));

        self.window_used = 0;
        self.window_bytes = 0;
        self.storing = 0;
        self.inherited = 0;
        TakeoverState { in_flight, pending, last_id: self.last_id, streams: Vec::new() }
    }

    /// Restores the state of a previous connection, and adds the exchanges known only from state
    /// rows.
    pub(crate) fn resume(
        &mut self,
        takeover: TakeoverState,
        mut rows: Vec<OutboundRow>,
        writer: PacketWriter,
        cx: &mut Context<'_>,
    ) {
        self.last_id = takeover.last_id;
        self.unused_ids = 0;
        self.in_flight = takeover.in_flight.into();
        self.pending = takeover.pending;

        // Sort by tag: identifiers restart after a crash, so they do not reflect the message order.
        rows.sort_unstable_by_key(|row| (row.tag, row.id));
        if self.last_id == 0 {
            // After a crash, continue above the highest identifier in use. Otherwise that
            // identifier could be reused as soon as it is free, and the deletion of its old row
            // would remove the new one.
            self.last_id = rows.iter().map(|row| row.id.get()).max().unwrap_or(0);
        }

        self.reconcile_with_rows(&rows, cx);
        for row in &rows {
            if self.find(row.id).is_none() {
                self.in_flight.push_back(InFlight::from_row(row));
            }
        }
        self.inherited = self.in_flight.len();

        // A PUBREL without a PUBCOMP must be sent again [MQTT-4.4.0-1].
        for sent in self.in_flight.iter().filter(|sent| sent.state == SendState::Released) {
            self.window_used += 1;
            writer.send(&Packet::PubRel(Ack::new(sent.id, ReasonCode::Success)), cx);
        }
        self.send_waiting(writer, cx);
    }

    /// Makes the inherited QoS 2 exchanges agree with the stored rows. The previous connection can
    /// have ended before it learned the outcome of a write.
    fn reconcile_with_rows(&mut self, rows: &[OutboundRow], cx: &mut Context<'_>) {
        for sent in self.in_flight.iter_mut().filter(|sent| sent.qos == Qos::ExactlyOnce) {
            let row = rows.iter().find(|row| row.id == sent.id);
            if sent.state == SendState::Expected && row.is_some_and(|row| row.released) {
                sent.state = SendState::Released;
            } else if sent.state == SendState::Resend && row.is_none() && self.durable {
                sent.state = SendState::Storing;
                sent.write_row(RowState::Writing, cx);
                self.storing += 1;
                self.window_used += 1;
            }
        }
    }
}

impl InFlight {
    /// Restores an exchange that is known only from its state row.
    fn from_row(row: &OutboundRow) -> Self {
        Self {
            id: row.id,
            state: if row.released { SendState::Released } else { SendState::Expected },
            row: RowState::Idle,
            qos: Qos::ExactlyOnce,
            tag: row.tag,
            inherited: true,
            delivery_seen: false,
            shared: false,
            bytes: 0,
            outgoing: None,
        }
    }

    /// Requests the write of the row for the state `Storing` or `Releasing`.
    fn write_row(&mut self, attempt: RowState, cx: &mut Context<'_>) {
        self.row = attempt;
        let is_received = self.state == SendState::Releasing;
        let rows = vec![resume::outbound_row(self.id, self.tag, is_received || self.tag.is_none())];
        let uses_reserve = attempt == RowState::WritingFromReserve;
        let kind = if is_received { RequestKind::Received } else { RequestKind::Sending };
        cx.out.send_request(
            kind.request_id(u64::from(self.id.get())),
            SessionRequest::PutState(PutSessionState {
                uses_reserve,
                ..PutSessionState::new(rows)
            }),
        );
    }

    /// Converts the entry to the state in which the next connection inherits it. Returns `None` if
    /// the exchange is abandoned, and the broker delivers the message as a new one.
    fn into_inherited(mut self) -> Option<Self> {
        self.state = match self.state {
            // The client has not seen the message, and `forget_unsent` deletes its row.
            SendState::Storing if self.tag.is_some() => return None,
            // The next connection sends PUBREL only if the row records the receipt.
            SendState::Releasing if self.row != RowState::Idle => SendState::Expected,
            SendState::Releasing | SendState::Released => SendState::Released,
            // The broker redelivers a message with a tag.
            SendState::Expected | SendState::Resend | SendState::Published
                if self.tag.is_some() =>
            {
                if self.shared && self.qos == Qos::AtLeastOnce {
                    return None; // Any group member may get it now, as a new message.
                }
                self.outgoing = None;
                SendState::Expected
            }
            // Any other message is resent from the copy in this entry.
            SendState::Storing | SendState::Expected | SendState::Resend | SendState::Published => {
                SendState::Resend
            }
        };

        self.inherited = true;
        self.delivery_seen = false;
        // The entry has not been counted in the next connection's `window_bytes`.
        self.bytes = 0;
        self.row = RowState::Idle;
        Some(self)
    }
}
