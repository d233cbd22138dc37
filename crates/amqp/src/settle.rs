//! basic.ack, basic.nack, basic.reject and basic.recover.

use amqp_codec::basic;
use protocol::{Delivery, DeliveryTag, Request, Settle, Settlement};

use crate::connection::OpenConnection;
use crate::error::{AmqpError, not_implemented, unknown_delivery_tag};
use crate::session::Context;

/// Settles deliveries. Consecutive settlements of the same kind are merged into one request.
pub(crate) fn settle(cx: &mut Context<'_>, mut tags: Vec<DeliveryTag>, outcome: Settlement) {
    if tags.is_empty() {
        return;
    }
    if let Some((None, Request::Settle(last))) = cx.out.requests.last_mut()
        && last.outcome == outcome
    {
        last.tags.append(&mut tags);
        return;
    }
    cx.out.send_oneway(Request::Settle(Settle { tags, outcome }));
}

/// Requeues deliveries that were never sent to a consumer.
pub(crate) fn requeue_all(cx: &mut Context<'_>, deliveries: &[Delivery]) {
    let tags = deliveries.iter().filter_map(|delivery| delivery.tag).collect();
    settle(cx, tags, Settlement::RequeueUndelivered);
}

impl OpenConnection {
    pub(crate) fn ack(
        &mut self,
        cx: &mut Context<'_>,
        number: u16,
        ack: &basic::Ack,
    ) -> Result<(), AmqpError> {
        let tags = self.collect(number, ack.delivery_tag, ack.multiple)?;
        settle(cx, tags, Settlement::Ack);
        Ok(())
    }

    pub(crate) fn nack(
        &mut self,
        cx: &mut Context<'_>,
        number: u16,
        nack: &basic::Nack,
    ) -> Result<(), AmqpError> {
        let tags = self.collect(number, nack.delivery_tag, nack.multiple)?;
        settle(cx, tags, negative_settlement(nack.requeue));
        Ok(())
    }

    pub(crate) fn reject(
        &mut self,
        cx: &mut Context<'_>,
        number: u16,
        reject: &basic::Reject,
    ) -> Result<(), AmqpError> {
        let tags = self.collect(number, reject.delivery_tag, false)?;
        settle(cx, tags, negative_settlement(reject.requeue));
        Ok(())
    }

    /// Requeues all unacknowledged deliveries of the channel.
    pub(crate) fn recover(
        &mut self,
        cx: &mut Context<'_>,
        number: u16,
        requeue: bool,
    ) -> Result<(), AmqpError> {
        if !requeue {
            return Err(not_implemented("requeue=false"));
        }
        let Some(channel) = self.channel(number) else { return Ok(()) };
        let tags = channel.unacked.take_all();
        settle(cx, tags, Settlement::Requeue);
        Ok(())
    }

    /// Removes and returns the deliveries that a delivery tag selects. Tag 0 with `multiple`
    /// selects all.
    fn collect(
        &mut self,
        number: u16,
        delivery_tag: u64,
        multiple: bool,
    ) -> Result<Vec<DeliveryTag>, AmqpError> {
        let Some(channel) = self.channel(number) else { return Ok(Vec::new()) };
        let unsettled = &mut channel.unacked;
        if multiple && delivery_tag == 0 {
            return Ok(unsettled.take_all());
        }
        let unknown = || unknown_delivery_tag(delivery_tag);
        if !multiple {
            return unsettled.take(delivery_tag).map(|tag| vec![tag]).ok_or_else(unknown);
        }
        let mut tags = Vec::new();
        if unsettled.take_through(delivery_tag, &mut tags) { Ok(tags) } else { Err(unknown()) }
    }
}

fn negative_settlement(requeue: bool) -> Settlement {
    if requeue { Settlement::Requeue } else { Settlement::Reject }
}
