//! Publisher confirms. Consecutive confirms of a channel share one basic.ack frame.

use amqp_codec::basic;
use broker_api::ChannelTotals;

use crate::session::Context;

/// The confirms of one channel.
#[derive(Debug, Default)]
pub(crate) struct Confirms {
    /// The sequence number of the last publish.
    published: u64,
    /// The number of confirmed or rejected publishes, and the highest of their sequence numbers.
    answered: u64,
    highest: u64,
    /// The publishes and the confirms that the totals include.
    reported_published: u64,
    reported_confirmed: u64,
}

impl Confirms {
    /// Returns the number of publishes that wait for their answer.
    pub(crate) fn unanswered(&self) -> u64 {
        self.published.saturating_sub(self.answered)
    }

    /// Updates the totals. `confirmed` is the number of all confirms of the channel.
    pub(crate) fn report(&mut self, totals: &ChannelTotals, confirmed: u64) {
        totals.confirms_requested.add(self.published - self.reported_published);
        totals.confirmed.add(confirmed - self.reported_confirmed);
        self.reported_published = self.published;
        self.reported_confirmed = confirmed;
    }

    /// Returns the sequence number of a new publish.
    pub(crate) fn next_sequence(&mut self) -> u64 {
        self.published += 1;
        self.published
    }

    /// Records the answer to a publish. Returns `true` if exactly the publishes up to it are answered.
    pub(crate) fn answer(&mut self, sequence: u64) -> bool {
        self.answered += 1;
        self.highest = self.highest.max(sequence);
        self.answered == sequence && self.highest == sequence
    }
}

/// The channel of the basic.ack that the previous input produced, and the length of the output
/// buffer after it. The driver empties that buffer before it serves another connection.
#[derive(Debug, Default)]
pub(crate) struct LastAck(Option<(u16, usize)>);

impl LastAck {
    /// Forgets the frame, because other output can follow it.
    pub(crate) fn clear(&mut self) {
        self.0 = None;
    }

    /// Sends basic.ack. If it `covers_earlier` publishes, it replaces an ack of the same channel that
    /// is still the end of the output.
    pub(crate) fn send(
        &mut self,
        cx: &mut Context<'_>,
        channel: u16,
        delivery_tag: u64,
        covers_earlier: bool,
    ) {
        let buffer = cx.out.buffer();
        // If nothing was written since this channel's last ack, overwrite the end of that frame:
        // the 8 bytes of the tag and the flag `multiple`.
        if covers_earlier
            && self.0 == Some((channel, buffer.len()))
            && let Some([tag @ .., multiple, _frame_end]) = buffer.last_chunk_mut::<10>()
        {
            *tag = delivery_tag.to_be_bytes();
            *multiple = 1;
            return;
        }

        cx.send(channel, basic::Ack { delivery_tag, multiple: false });
        self.0 = Some((channel, cx.out.buffer().len()));
    }
}
