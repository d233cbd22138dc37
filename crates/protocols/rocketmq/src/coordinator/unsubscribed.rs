//! The streams that no member of a running group subscribes to.
//!
//! Their lag is no risk. The mark is stored, because a group that runs only at night has no
//! subscriptions during the day. A read by the group removes it.

use std::collections::{BTreeSet, VecDeque};
use std::time::Instant;

use broker_api::UnsubscribedStream;
use bytes::Bytes;

use super::clients::Clients;
use super::rows::{KIND, OFFSET, Rows, STREAM, UNSUBSCRIBED, key, stream_key};
use crate::topic::{RETRY_PREFIX, stream_of};

/// Maximum number of groups that one timeout compares.
const COMPARISONS_PER_STEP: usize = 256;

/// The groups whose subscriptions will be compared with their positions.
#[derive(Default)]
pub(super) struct Comparisons {
    /// All have the same delay, so the earliest is the first.
    due: VecDeque<(Instant, String)>,
    groups: BTreeSet<String>,
}

impl Comparisons {
    pub(super) fn len(&self) -> usize {
        self.due.len()
    }

    pub(super) fn deadline(&self) -> Option<Instant> {
        self.due.front().map(|(at, _)| *at)
    }

    /// Schedules the comparison of a group, unless it already waits for one.
    pub(super) fn schedule(&mut self, now: Instant, group: &str) {
        if self.groups.insert(group.to_owned()) {
            self.due.push_back((now + UnsubscribedStream::DELAY, group.to_owned()));
        }
    }

    /// Updates the marks of the groups that are due.
    pub(super) fn run_due(&mut self, now: Instant, clients: &Clients, rows: &mut Rows) {
        for _ in 0..COMPARISONS_PER_STEP {
            let Some((_, group)) = self.due.pop_front_if(|(at, _)| *at <= now) else { return };
            self.groups.remove(&group);
            if let Some(subscribed) = subscribed_streams(clients, &group) {
                mark(rows, &group, &subscribed);
            }
        }
    }
}

/// Returns the streams that a group subscribes to, or `None` if it is stopped or they are unknown.
fn subscribed_streams(clients: &Clients, group: &str) -> Option<BTreeSet<Bytes>> {
    let retry_topic = format!("{RETRY_PREFIX}{group}");
    let mut topics = BTreeSet::new();
    for subscriptions in clients.subscriptions(group) {
        // A member that chooses its own queues names no topic, apart from that of the retries.
        if subscriptions.iter().all(|subscription| subscription.topic == retry_topic) {
            return None;
        }
        topics.extend(subscriptions.iter().map(|subscription| &subscription.topic));
    }
    if topics.is_empty() {
        return None;
    }

    // A group never leaves its own retries.
    topics.insert(&retry_topic);
    Some(topics.into_iter().filter_map(|topic| Some(stream_of(topic).ok()?.0)).collect())
}

/// Returns the group and the stream in a key that starts with `[kind][group] 0 [stream]`.
fn group_and_stream(key: &[u8]) -> Option<(&[u8], &[u8])> {
    let mut parts = key.get(1..)?.split(|byte| *byte == 0);
    parts.next().zip(parts.next())
}

/// Marks the streams of a group's positions that are not among `subscribed`, and unmarks the others.
fn mark(rows: &mut Rows, group: &str, subscribed: &BTreeSet<Bytes>) {
    let own = |kind| rows.with_prefix(stream_key(kind, group, ""));
    let keys = [OFFSET, STREAM, UNSUBSCRIBED].into_iter().flat_map(own).map(|(key, _)| key);
    let streams: BTreeSet<Bytes> =
        keys.filter_map(|key| Some(key.slice_ref(group_and_stream(key)?.1))).collect();

    for stream in streams {
        let row = (!subscribed.contains(&stream)).then(Bytes::new);
        rows.set(key(&[UNSUBSCRIBED, group.as_bytes(), b"\0", &stream]), row);
    }
}

/// Removes the mark of a stream that a group reads again.
pub(super) fn unmark(rows: &mut Rows, group: &str, stream: &str) {
    rows.set(stream_key(UNSUBSCRIBED, group, stream), None);
}

/// Records that a member begins to read a stream.
pub(super) fn on_open(rows: &mut Rows, clients: &mut Clients, group: &str, stream: &str) {
    unmark(rows, group, stream);
    // A gRPC client sends its subscriptions only every five minutes, even if it has added one.
    if subscribed_streams(clients, group).is_none_or(|known| !known.contains(stream.as_bytes())) {
        clients.invalidate_subscriptions(group);
    }
}

/// Implements [`broker_api::Coordinator::unsubscribed_streams`].
pub(super) fn marked(rows: &Rows) -> Vec<UnsubscribedStream<'_>> {
    let marks = rows.with_prefix(UNSUBSCRIBED.into()).filter_map(|(key, _)| group_and_stream(key));
    marks.map(|(group, stream)| UnsubscribedStream { kind: KIND, group, stream }).collect()
}
