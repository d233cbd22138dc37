//! A group whose partitions the coordinator assigns: a consumer group (KIP-848) or a share group
//! (KIP-932).
//!
//! Each change of the members or their topics raises the group's epoch and gives a new target
//! assignment. Members reach it independently. A member of a consumer group first revokes the
//! partitions that it loses, and gets a partition only when its previous owner has revoked it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use kafka_codec::{ErrorCode, Text, Uuid};

use super::assignor::{self, Partition, Partitions, Subscribed};
use super::command::ClientIdentity;
use super::context::Context;
use super::member::Member;
use super::timers::{Timer, TimerKind};
use crate::internal::Topic;

/// The estimated memory of a member, of a topic name and of an assigned partition.
pub(super) const MEMBER_BYTES: usize = 1536;
pub(super) const NAME_BYTES: usize = 128;
pub(super) const PARTITION_BYTES: usize = 128;
/// The epoch of a static member that has left and is expected to return.
pub(super) const ABSENT_EPOCH: i32 = -2;

#[derive(Debug, Default)]
pub(super) struct AssignedGroup {
    pub(super) is_share: bool,
    pub(super) epoch: i32,
    pub(super) members: BTreeMap<Text, AssignedMember>,
    /// The existing topics that members subscribe to, by name.
    pub(super) topics: BTreeMap<Text, Topic>,
    /// The topics in which a share group can have a position. They are stored.
    pub(super) consumed: BTreeMap<Text, ConsumedTopic>,
    /// The partitions that a member of a consumer group has or is revoking.
    pub(super) owned: Partitions,
    /// The estimated memory of the members, as of the last change of the target assignment.
    pub(super) bytes: usize,
    /// The members that the current operation may have added, changed or removed.
    pub(super) members_to_store: Vec<Text>,
}

#[derive(Debug, Default)]
pub(super) struct AssignedMember {
    pub(super) instance: Option<Text>,
    pub(super) rack: Option<Text>,
    pub(super) client: ClientIdentity,
    pub(super) epoch: i32,
    pub(super) previous_epoch: i32,
    /// The sorted names that the member subscribes to.
    pub(super) names: Vec<Text>,
    pub(super) regex: Text,
    /// The topics that `regex` has matched, and the time of that search.
    pub(super) matches: Vec<Text>,
    pub(super) matched_at: Option<Instant>,
    pub(super) assignor: Option<Text>,
    pub(super) rebalance_timeout: Duration,
    pub(super) target: Partitions,
    /// The partitions that the member has, and those that it must give up, each with the epoch in
    /// which it got them.
    pub(super) assigned: BTreeMap<Partition, i32>,
    pub(super) revoking: BTreeMap<Partition, i32>,
    pub(super) session: Timer,
    pub(super) revocation: Timer,
    /// The state of a member that uses the classic protocol.
    pub(super) classic: Option<Member>,
}

impl AssignedMember {
    /// Estimates the memory of the member, without its partitions.
    pub(super) fn memory_bytes(&self) -> usize {
        let names: usize =
            self.names.iter().chain(&self.matches).map(|name| NAME_BYTES + name.len()).sum();
        let texts =
            self.client.id.len() + self.regex.len() + self.rack.as_ref().map_or(0, Text::len);
        MEMBER_BYTES + names + texts + self.classic.as_ref().map_or(0, Member::memory_bytes)
    }

    /// Returns `true` if no revocation remains to be confirmed. A consumer confirms by leaving the
    /// partitions out of `reported`. A member of a share group need not confirm.
    fn has_revoked(&self, reported: Option<&Partitions>, is_share: bool) -> bool {
        is_share
            || self.revoking.is_empty()
            || reported.is_some_and(|owned| {
                self.revoking.keys().all(|partition| !owned.contains(partition))
            })
    }

    /// Ends the revocation. Its partitions leave the group's `owned`, so others can claim them.
    pub(super) fn release_revoked(&mut self, owned: &mut Partitions) {
        for partition in std::mem::take(&mut self.revoking).keys() {
            owned.remove(partition);
        }
    }

    /// Takes the free partitions of the target that the member lacks. Returns `true` if it got any.
    ///
    /// In a consumer group, a partition stays in the group's `owned` until its previous owner has
    /// revoked it. In a share group, it can have several owners.
    fn claim_target(&mut self, owned: &mut Partitions, epoch: i32, is_share: bool) -> bool {
        if self.assigned.len() >= self.target.len() {
            return false;
        }

        let mut has_gained = false;
        for partition in &self.target {
            if self.assigned.contains_key(partition) {
                continue;
            }
            let is_claimed = is_share || owned.insert(*partition);
            if is_claimed {
                self.assigned.insert(*partition, epoch);
                has_gained = true;
            }
        }
        has_gained
    }

    /// Returns `true` if the member has exactly its target assignment.
    fn is_reconciled(&self, epoch: i32) -> bool {
        // A classic member gets a new epoch only by rejoining, which it does if its target changes.
        let is_current = self.epoch == epoch
            || (self.classic.is_some() && self.assigned.keys().eq(&self.target));
        is_current && self.revoking.is_empty() && self.assigned.len() == self.target.len()
    }
}

/// A topic in which a share group can have a position.
#[derive(Debug)]
pub(super) struct ConsumedTopic {
    pub(super) topic: Topic,
    /// The number of its partitions when the group began to read it.
    pub(super) initial_partitions: i32,
    /// `true` if the group has last run with only other topics.
    pub(super) is_unsubscribed: bool,
}

/// The partitions of one topic in an assignment.
#[derive(Debug, Default)]
pub(super) struct AssignedTopic {
    pub(super) id: Uuid,
    pub(super) name: Text,
    pub(super) partitions: Vec<i32>,
}

impl AssignedGroup {
    pub(super) fn memory_bytes(&self) -> usize {
        self.bytes + self.consumed.keys().map(|name| 3 * (NAME_BYTES + name.len())).sum::<usize>()
    }

    pub(super) fn is_stable(&self) -> bool {
        self.is_share
            || self
                .members
                .values()
                .all(|member| member.epoch == ABSENT_EPOCH || member.is_reconciled(self.epoch))
    }

    pub(super) fn state_name(&self) -> Text {
        Text::from_static(match (self.members.is_empty(), self.is_stable()) {
            (true, _) => "Empty",
            (false, true) => "Stable",
            (false, false) => "Reconciling",
        })
    }

    /// Returns the assignor that most members have asked for.
    pub(super) fn assignor(&self) -> &'static str {
        let votes = |name: &str| {
            self.members.values().filter(|member| member.assignor.as_deref() == Some(name)).count()
        };
        if self.is_share {
            assignor::SIMPLE
        } else if votes(assignor::RANGE) > votes(assignor::UNIFORM) {
            assignor::RANGE
        } else {
            assignor::UNIFORM
        }
    }

    /// Takes over the results of a lookup. Returns `true` if a topic has changed.
    pub(super) fn update_topics(&mut self, topics: &[Topic]) -> bool {
        let mut has_changed = false;
        for topic in topics {
            if topic.partitions == 0 {
                has_changed |= self.topics.remove(&topic.name).is_some();
            } else if self.topics.get(&topic.name) != Some(topic) {
                let name = topic.name.detached();
                self.topics.insert(name.clone(), Topic { name, ..*topic });
                has_changed = true;
            }
        }
        has_changed
    }

    /// Starts the next epoch, with a new target assignment.
    pub(super) fn start_next_epoch(&mut self) {
        self.epoch = self.epoch.checked_add(1).unwrap_or(1);
        let assignor = self.assignor();

        // Sort static members by instance ID, so that they keep their order, and thus their ranges,
        // when their member IDs change.
        let mut members: Vec<_> = self.members.iter_mut().collect();
        members.sort_by(|(a_id, a), (b_id, b)| {
            a.instance.as_ref().unwrap_or(a_id).cmp(b.instance.as_ref().unwrap_or(b_id))
        });

        // The assignors identify each member by its index in `members`.
        let mut subscribers: BTreeMap<Text, Vec<usize>> = BTreeMap::new();
        for (index, (_, member)) in members.iter().enumerate() {
            for name in member.names.iter().chain(&member.matches) {
                let indexes = subscribers.entry(name.clone()).or_default();
                // The regular expression can match a topic that the member also names.
                if indexes.last() != Some(&index) {
                    indexes.push(index);
                }
            }
        }

        // Only the topics that exist and still have subscribers are assigned.
        self.topics.retain(|name, _| subscribers.contains_key(name));
        let mut topics = Vec::new();
        for topic in self.topics.values() {
            if let Some(members) = subscribers.remove(&topic.name) {
                topics.push(Subscribed { id: topic.id, partitions: topic.partitions, members });
            }
        }

        let old_targets: Vec<_> =
            members.iter_mut().map(|(_, member)| std::mem::take(&mut member.target)).collect();
        let targets = match assignor {
            assignor::SIMPLE => assignor::shared(&topics, members.len()),
            assignor::RANGE => assignor::range(&topics, members.len()),
            _ => assignor::uniform(&topics, &old_targets),
        };

        let changes = targets.into_iter().zip(old_targets);
        for ((id, member), (target, old_target)) in members.into_iter().zip(changes) {
            if target != old_target {
                self.members_to_store.push(id.clone());
            }
            member.target = target;
        }
        self.update_memory_estimate();
    }

    /// Updates the estimated memory of the topics and the members.
    pub(super) fn update_memory_estimate(&mut self) {
        let topics = self.topics.keys().map(|name| NAME_BYTES + name.len());
        let members = self.members.values();
        let members =
            members.map(|member| member.memory_bytes() + member.target.len() * PARTITION_BYTES);
        self.bytes = topics.chain(members).sum();
    }

    /// Moves a member toward its target assignment in three steps: it finishes its last revocation,
    /// revokes what a new epoch takes from it, and gets the free partitions of its target.
    ///
    /// `reported` has the partitions that the member says it owns. It confirms a revocation by
    /// leaving them out. Returns `true` if its assignment has changed.
    pub(super) fn reconcile(
        &mut self,
        group: &Text,
        id: &Text,
        reported: Option<&Partitions>,
        cx: &mut Context<'_>,
    ) -> bool {
        // The timer gets the stored ID, because the argument can refer to the buffer of a request.
        let Some((id, _)) = self.members.get_key_value(id) else { return false };
        let timer = TimerKind::Revocation(id.clone());
        let Some(member) = self.members.get_mut(&id.clone()) else { return false };

        // The member keeps its epoch and gains no partition until it has revoked those it has lost.
        if !member.has_revoked(reported, self.is_share) {
            return false;
        }
        member.release_revoked(&mut self.owned);
        cx.timers.clear(&mut member.revocation, group, &timer);

        let mut has_lost = false;
        if member.epoch != self.epoch {
            // Start to revoke the partitions that are not in the new target.
            member.revoking = member
                .assigned
                .extract_if(.., |partition, _| !member.target.contains(partition))
                .collect();
            has_lost = !member.revoking.is_empty();
            let deadline = cx.now.instant + member.rebalance_timeout;
            cx.timers.set(&mut member.revocation, deadline, group, &timer);
            if !member.has_revoked(reported, self.is_share) {
                return has_lost;
            }

            // There is nothing to wait for, so the member enters the new epoch at once.
            member.release_revoked(&mut self.owned);
            cx.timers.clear(&mut member.revocation, group, &timer);
            member.previous_epoch = std::mem::replace(&mut member.epoch, self.epoch);
        }

        let has_gained = member.claim_target(&mut self.owned, self.epoch, self.is_share);
        has_lost || has_gained
    }

    /// Removes a member and frees its partitions. The caller must start the next epoch.
    pub(super) fn remove(
        &mut self,
        group: &Text,
        id: &Text,
        cx: &mut Context<'_>,
    ) -> Option<AssignedMember> {
        let mut member = self.members.remove(id)?;
        self.members_to_store.push(id.clone());
        cx.timers.clear(&mut member.session, group, &TimerKind::Session(id.clone()));
        cx.timers.clear(&mut member.revocation, group, &TimerKind::Revocation(id.clone()));
        for partition in member.assigned.keys().chain(member.revoking.keys()) {
            self.owned.remove(partition);
        }
        Some(member)
    }

    /// Adds a member that is new or that [`Self::remove`] has returned.
    pub(super) fn insert(&mut self, id: &Text, member: AssignedMember) {
        if !self.is_share {
            self.owned.extend(member.assigned.keys().chain(member.revoking.keys()));
        }
        self.members_to_store.push(id.clone());
        self.members.insert(id.detached(), member);
    }

    /// Restarts the session timer of a member. A classic member has its own timeout, and ignores
    /// `timeout`.
    pub(super) fn restart_session_timer(
        &mut self,
        group: &Text,
        id: &Text,
        timeout: Duration,
        cx: &mut Context<'_>,
    ) {
        if let Some(member) = self.members.get_mut(id) {
            let timeout =
                member.classic.as_ref().map_or(timeout, |classic| classic.session_timeout);
            cx.timers.set(
                &mut member.session,
                cx.now.instant + timeout,
                group,
                &TimerKind::Session(id.detached()),
            );
        }
    }

    /// Returns the ID of the static member with this instance ID.
    pub(super) fn static_member(&self, instance: Option<&Text>) -> Option<Text> {
        let instance = instance?;
        self.members
            .iter()
            .find(|(_, member)| member.instance.as_ref() == Some(instance))
            .map(|(id, _)| id.clone())
    }

    /// Checks an offset commit. An older epoch is accepted for partitions that the member has had
    /// since then (KIP-1251). For a classic member, `epoch` must be the group's `generation`.
    pub(super) fn check_commit<'a>(
        &self,
        id: &Text,
        epoch: i32,
        generation: i32,
        mut partitions: impl Iterator<Item = (&'a Text, i32)>,
    ) -> Result<(), ErrorCode> {
        if self.is_share {
            return Err(ErrorCode::GroupIdNotFound);
        } else if epoch < 0 && self.members.is_empty() {
            // A client that is not a member can commit for an empty group.
            return Ok(());
        }

        let member = self.members.get(id).ok_or(ErrorCode::UnknownMemberId)?;
        if member.classic.is_some() {
            return if epoch == generation { Ok(()) } else { Err(ErrorCode::IllegalGeneration) };
        }

        let is_owned_since_epoch = |(topic, partition): (&Text, i32)| {
            let key = (self.topics.get(topic).map_or(Uuid::ZERO, |known| known.id), partition);
            let assigned_in_epoch = member.assigned.get(&key).or(member.revoking.get(&key));
            assigned_in_epoch.is_some_and(|since| *since <= epoch)
        };
        let is_accepted =
            epoch == member.epoch || (epoch < member.epoch && partitions.all(is_owned_since_epoch));
        if is_accepted { Ok(()) } else { Err(ErrorCode::StaleMemberEpoch) }
    }

    /// Groups ascending partitions by topic. A topic that no longer exists has an empty name.
    pub(super) fn by_topic<'a>(
        &self,
        partitions: impl IntoIterator<Item = &'a Partition>,
    ) -> Vec<AssignedTopic> {
        let mut topics: BTreeMap<Uuid, AssignedTopic> = BTreeMap::new();
        for &(id, partition) in partitions {
            let topic =
                topics.entry(id).or_insert_with(|| AssignedTopic { id, ..Default::default() });
            topic.partitions.push(partition);
        }

        for known in self.topics.values() {
            if let Some(topic) = topics.get_mut(&known.id) {
                topic.name = known.name.clone();
            }
        }
        topics.into_values().collect()
    }
}

/// Returns the distinct names in order, without references to a request.
pub(super) fn sorted_names(names: &[Text]) -> Vec<Text> {
    names.iter().collect::<BTreeSet<_>>().into_iter().map(Text::detached).collect()
}
