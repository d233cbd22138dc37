//! The metrics of the mailboxes of agents.

use std::fmt;

use mq9::mailbox::Metrics;

use super::encoder::MetricsEncoder;

pub(super) fn encode(out: &mut MetricsEncoder<'_>, metrics: &Metrics) -> fmt::Result {
    out.gauge("mailboxes", "Mailboxes of agents.", &metrics.mailboxes)?;
    let help = "Messages in mailboxes, including delayed ones.";
    out.gauge("mailbox_messages", help, &metrics.messages)?;
    out.gauge("mailbox_bytes", "Size of the messages in mailboxes.", &metrics.bytes)?;

    let help = "Messages that have entered a mailbox.";
    out.counter("mailbox_messages_sent_total", help, &metrics.sent)?;
    let help = "Messages that fetches and subscriptions have returned.";
    out.counter("mailbox_messages_fetched_total", help, &metrics.fetched)?;
    let help = "Messages that a mailbox did not accept.";
    out.counter("mailbox_messages_rejected_total", help, &metrics.rejected)?;
    let help = "Messages that expired, or whose mailbox expired.";
    out.counter("mailbox_messages_expired_total", help, &metrics.expired)?;
    let help = "Messages that were copied to a dead-letter mailbox.";
    out.counter("mailbox_messages_dead_lettered_total", help, &metrics.dead_lettered)?;
    let help = "Messages that a group gave up on without a dead-letter mailbox.";
    out.counter("mailbox_messages_abandoned_total", help, &metrics.abandoned)
}
