//! The positions in topics that no member of a running group subscribes to.
//!
//! Their lag is no risk, and such offsets expire although the group has members (KIP-496). The mark is
//! stored with each offset, or with each topic of a share group, because a group that runs only at
//! night has no subscriptions during the day.

use std::collections::BTreeSet;

use broker_api::UnsubscribedStream;
use kafka_codec::Text;

use super::context::Context;
use super::monitoring::{GROUP, SHARE_GROUP};
use super::offsets::{CommittedOffset, row_key};
use super::state::{Group, GroupState};

impl Group {
    /// Returns a number that changes with the subscriptions, or `None` unless the group is running.
    fn subscription_epoch(&self) -> Option<i32> {
        match &self.assigned {
            Some(assigned) => (!assigned.members.is_empty()).then_some(assigned.epoch),
            None => (self.state == GroupState::Stable).then_some(self.generation),
        }
    }

    /// Returns `true` if the marks can differ from the subscriptions.
    pub(super) fn has_outdated_marks(&self) -> bool {
        let epoch = self.subscription_epoch();
        let has_positions = !self.offsets.is_empty()
            || self.assigned.as_ref().is_some_and(|assigned| !assigned.consumed.is_empty());
        epoch.is_some() && epoch != self.marked_epoch && has_positions
    }

    /// Marks the positions in the topics that no member subscribes to, and unmarks the others.
    pub(super) fn mark_unsubscribed(&mut self, cx: &mut Context<'_>) {
        self.marked_epoch = self.subscription_epoch();
        if self.marked_epoch.is_none() {
            return;
        }
        // Members without any topic are about to leave, or wait for the matches of a pattern.
        let Some(subscribed) = self.subscribed_topics().filter(|it| !it.is_empty()) else { return };
        self.mark_offsets(&subscribed, cx);
        self.mark_consumed(&subscribed, cx);
    }

    fn mark_consumed(&mut self, subscribed: &BTreeSet<Text>, cx: &mut Context<'_>) {
        let mut has_changed = false;
        for (name, topic) in self.assigned.iter_mut().flat_map(|assigned| &mut assigned.consumed) {
            let is_unsubscribed = !subscribed.contains(name);
            has_changed |= topic.is_unsubscribed != is_unsubscribed;
            topic.is_unsubscribed = is_unsubscribed;
        }
        if has_changed {
            self.store_consumed(cx);
        }
    }

    fn mark_offsets(&mut self, subscribed: &BTreeSet<Text>, cx: &mut Context<'_>) {
        let mut changes = Vec::new();
        for (topic, partitions) in self.offsets.topics() {
            let is_unsubscribed = !subscribed.contains(topic);
            for (partition, old) in partitions {
                if old.is_unsubscribed != is_unsubscribed {
                    // Kafka counts the retention from the last commit. It would thus delete the offset
                    // of a quiet topic while the only member that reads it restarts.
                    let committed_ms = cx.now.unix_ms;
                    let new = CommittedOffset { is_unsubscribed, committed_ms, ..old.clone() };
                    changes.push((topic.clone(), *partition, new));
                }
            }
        }

        for (topic, partition, committed) in changes {
            let key = row_key(&self.id, &topic, partition);
            cx.out.rows.push((key, Some(committed.to_row())));
            self.offsets.put(&topic, partition, committed);
        }
    }

    /// Implements [`broker_api::Coordinator::unsubscribed_streams`] for this group.
    pub(super) fn unsubscribed_streams(&self) -> Vec<UnsubscribedStream<'_>> {
        let group = self.id.as_bytes();
        let Some(share) = self.assigned.as_ref().filter(|assigned| assigned.is_share) else {
            let topics = self.offsets.topics();
            let marked =
                topics.filter(|(_, offsets)| offsets.values().all(|it| it.is_unsubscribed));
            let streams = marked.map(|(topic, _)| topic.as_bytes());
            return streams
                .map(|stream| UnsubscribedStream { kind: GROUP, group, stream })
                .collect();
        };

        let marked = share.consumed.iter().filter(|(_, topic)| topic.is_unsubscribed);
        let streams = marked.map(|(name, _)| name.as_bytes());
        streams.map(|stream| UnsubscribedStream { kind: SHARE_GROUP, group, stream }).collect()
    }
}
