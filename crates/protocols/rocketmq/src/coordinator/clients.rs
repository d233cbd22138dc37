//! The state of the coordinator that ends with a connection: members, producers and their events.

use std::collections::{BTreeMap, BTreeSet};

use broker_api::{ConnId, Effects, GroupInfo, MemberFilter, Requester};
use bytes::Bytes;
use model::reached_limits::exceeds;

use super::rows::KIND;
use crate::commands::{ClientDetails, Event, Queue, Rejection, Subscription, json};

/// Maximum number of memberships, and of producer registrations, of one connection.
const REGISTRATIONS_MAX: usize = 4096;
/// Maximum number of transaction checks that wait for one connection.
const CHECKS_MAX: usize = 256;
/// The size in bytes of the frames that wait for one connection, at which further ones are refused.
const FRAME_BYTES_MAX: usize = 8 << 20;
/// The approximate memory of a membership, a registration, a lock or an event, in bytes.
pub(super) const ENTRY_BYTES: usize = 768;

#[derive(Default)]
struct ConnectionState {
    /// The groups and client ids.
    memberships: BTreeSet<(String, String)>,
    owners: BTreeSet<String>,
    events: Vec<Event>,
    /// The memory of the frames in `events`, in bytes.
    frame_bytes: usize,
    poll: Option<Requester>,
}

struct Member {
    /// `true` if the member divides the queues with the others.
    rebalances: bool,
    details: Option<ClientDetails>,
    /// `true` if the group has begun to read another stream since the member has sent its details.
    may_have_subscribed: bool,
}

fn memory_of(details: Option<&ClientDetails>) -> usize {
    details.map_or(0, ClientDetails::memory)
}

fn reader_memory(queue: &Queue) -> usize {
    128 + queue.stream.len()
}

#[derive(Default)]
pub(super) struct Clients {
    connections: BTreeMap<ConnId, ConnectionState>,
    /// The client ids and connections of each group.
    members: BTreeMap<String, BTreeMap<(String, ConnId), Member>>,
    producers: BTreeMap<String, BTreeMap<ConnId, Option<ClientDetails>>>,
    /// The member that has committed the offset of each queue last, by group. Classic members divide
    /// the queues themselves, so this is all that the server knows about their assignments.
    readers: BTreeMap<String, BTreeMap<Queue, ConnId>>,
    /// The memory of all details, readers and frames, in bytes.
    bytes: usize,
    /// The number of memberships, registrations and events.
    entries: usize,
}

impl Clients {
    pub(super) fn memory(&self) -> usize {
        (self.connections.len() + self.entries) * ENTRY_BYTES + self.bytes
    }

    pub(super) fn is_member(&self, conn: ConnId, group: &str, client: &str) -> bool {
        self.members
            .get(group)
            .is_some_and(|members| members.contains_key(&(client.to_owned(), conn)))
    }

    pub(super) fn member_count(&self, group: &str) -> usize {
        self.members.get(group).map_or(0, BTreeMap::len)
    }

    pub(super) fn info<'a>(&self, group: &'a str) -> GroupInfo<'a> {
        GroupInfo { kind: KIND, name: group.as_bytes(), members: self.member_count(group) }
    }

    /// Describes the selected members for monitoring.
    pub(super) fn describe(
        &self,
        filter: MemberFilter<'_>,
    ) -> Vec<(GroupInfo<'_>, broker_api::Member)> {
        let mut selected = Vec::new();
        match filter {
            MemberFilter::Group(name) => {
                if let Ok(name) = str::from_utf8(name)
                    && let Some((group, members)) = self.members.get_key_value(name)
                {
                    for (client, conn) in members.keys() {
                        selected.push((self.info(group), self.member_view(*conn, group, client)));
                    }
                }
            }
            MemberFilter::Connection(conn) => {
                if let Some(state) = self.connections.get(&conn) {
                    for (group, client) in &state.memberships {
                        selected.push((self.info(group), self.member_view(conn, group, client)));
                    }
                }
            }
        }
        selected
    }

    /// Describes a member, with the queues whose offsets its connection has committed last.
    fn member_view(&self, conn: ConnId, group: &str, client: &str) -> broker_api::Member {
        let readers = self.readers.get(group).into_iter().flatten();
        let queues = readers.filter(|(_, reader)| **reader == conn).map(|(queue, _)| queue);
        let assignment =
            queues.map(|Queue { stream, queue }| (Bytes::from(stream.clone()), *queue));
        broker_api::Member {
            conn: Some(conn),
            client: client.to_owned(),
            assignment: assignment.collect(),
            ..broker_api::Member::default()
        }
    }

    fn has_joined(&self, conn: ConnId, group: &str) -> bool {
        let first = (group.to_owned(), String::new());
        let next =
            self.connections.get(&conn).and_then(|state| state.memberships.range(first..).next());
        next.is_some_and(|(joined, _)| joined == group)
    }

    /// Notes who has committed the offset of a queue, unless it is a tool that has not joined the group.
    pub(super) fn set_reader(&mut self, conn: ConnId, group: &str, queue: Queue) {
        if self.has_joined(conn, group) {
            let bytes = reader_memory(&queue);
            if self.readers.entry(group.to_owned()).or_default().insert(queue, conn).is_none() {
                self.bytes += bytes;
            }
        }
    }

    /// Forgets the readers of the selected streams.
    pub(super) fn remove_readers(&mut self, selects: impl Fn(&[u8]) -> bool) {
        for readers in self.readers.values_mut() {
            let removed = readers.extract_if(.., |at, _| selects(at.stream.as_bytes()));
            self.bytes -= removed.map(|(at, _)| reader_memory(&at)).sum::<usize>();
        }
    }

    /// Returns the ids of the members that divide the queues.
    pub(super) fn rebalancing(&self, group: &str) -> BTreeSet<&str> {
        self.classic(group).map(|(id, _)| id.as_str()).collect()
    }

    /// Returns the ids and connections of the members that divide the queues.
    pub(super) fn classic(&self, group: &str) -> impl Iterator<Item = &(String, ConnId)> {
        let members = self.members.get(group).into_iter().flatten();
        members.filter(|(_, member)| member.rebalances).map(|(key, _)| key)
    }

    /// Describes the members of a group. Only the first subscriber of a topic lists it.
    pub(super) fn consumers(&self, group: &str) -> Vec<ClientDetails> {
        let members = self.members.get(group).into_iter().flatten();
        let mut topics = BTreeSet::new();
        let describe = |((id, _), member): (&(String, ConnId), &Member)| {
            let unknown = || ClientDetails { id: id.clone(), ..ClientDetails::default() };
            let mut details = member.details.clone().unwrap_or_else(unknown);
            details.subscriptions.retain(|one| topics.insert(one.topic.clone()));
            details.subscriptions.shrink_to_fit();
            details
        };
        members.map(describe).collect()
    }

    /// Returns the subscriptions of each member of a group, which are empty if they are unknown.
    pub(super) fn subscriptions(&self, group: &str) -> impl Iterator<Item = &[Subscription]> {
        let members = self.members.get(group).into_iter().flat_map(BTreeMap::values);
        members.map(|member| match &member.details {
            Some(details) if !member.may_have_subscribed => &details.subscriptions[..],
            Some(_) | None => &[],
        })
    }

    /// Makes the subscriptions of each member of a group unknown, until it sends them again.
    pub(super) fn invalidate_subscriptions(&mut self, group: &str) {
        for member in self.members.get_mut(group).into_iter().flat_map(BTreeMap::values_mut) {
            member.may_have_subscribed = true;
        }
    }

    /// Describes the producers of the owners whose names start with a prefix.
    pub(super) fn producers(&self, prefix: &str) -> Vec<&ClientDetails> {
        let rest = self.producers.range(prefix.to_owned()..);
        let owners = rest.take_while(|(owner, _)| owner.starts_with(prefix));
        owners.flat_map(|(_, conns)| conns.values().flatten()).collect()
    }

    /// Replaces the details of a member, unless they grow by more than `room` bytes.
    pub(super) fn describe_member(
        &mut self,
        conn: ConnId,
        group: &str,
        client: String,
        details: ClientDetails,
        room: usize,
    ) {
        let member = self.members.get_mut(group).and_then(|all| all.get_mut(&(client, conn)));
        let Some(member) = member else { return };
        let old = memory_of(member.details.as_ref());
        let new = details.memory();
        if new.saturating_sub(old) <= room {
            self.bytes = self.bytes + new - old;
            member.details = Some(details);
            member.may_have_subscribed = false;
        }
    }

    pub(super) fn join(
        &mut self,
        conn: ConnId,
        group: &str,
        client: String,
        rebalances: bool,
        out: &mut Effects,
    ) -> Result<(), Rejection> {
        let memberships = &mut self.connections.entry(conn).or_default().memberships;
        if exceeds("groups per connection", memberships.len() + 1, REGISTRATIONS_MAX) {
            return Err(Rejection::Limit);
        }
        if memberships.insert((group.to_owned(), client.clone())) {
            self.entries += 1;
        }

        let member = Member { rebalances, details: None, may_have_subscribed: false };
        self.members.entry(group.to_owned()).or_default().insert((client, conn), member);
        if rebalances {
            self.announce(group, Event::Rebalance, out);
        }
        Ok(())
    }

    pub(super) fn leave(&mut self, conn: ConnId, group: &str, client: String, out: &mut Effects) {
        if let Some(state) = self.connections.get_mut(&conn) {
            state.memberships.remove(&(group.to_owned(), client.clone()));
        }

        // A client can ask to leave a group that it has not joined.
        let Some(members) = self.members.get_mut(group) else { return };
        let Some(Member { rebalances, details, .. }) = members.remove(&(client, conn)) else {
            return;
        };
        self.bytes -= memory_of(details.as_ref());
        self.entries -= 1;
        if let Some(readers) = self.readers.get_mut(group) {
            let removed = readers.extract_if(.., |_, reader| *reader == conn);
            self.bytes -= removed.map(|(at, _)| reader_memory(&at)).sum::<usize>();
        }

        if members.is_empty() {
            self.members.remove(group);
            self.readers.remove(group);
        } else if rebalances {
            self.announce(group, Event::Rebalance, out);
        }
    }

    /// Sends an event about a group to its members that divide the queues.
    pub(super) fn announce(&mut self, group: &str, event: fn(String) -> Event, out: &mut Effects) {
        for conn in self.classic(group).map(|(_, conn)| *conn).collect::<Vec<_>>() {
            self.post(conn, event(group.to_owned()), out);
        }
    }

    /// Sends an event with a frame of this size in bytes, unless the connection has too many waiting.
    pub(super) fn post_frame(
        &mut self,
        conn: ConnId,
        event: Event,
        bytes: usize,
        out: &mut Effects,
    ) -> Result<(), Rejection> {
        let state = self.connections.entry(conn).or_default();
        if exceeds("bytes of waiting replies", state.frame_bytes, FRAME_BYTES_MAX) {
            return Err(Rejection::Limit);
        }
        state.frame_bytes += bytes + ENTRY_BYTES;
        self.bytes += bytes + ENTRY_BYTES;
        self.post(conn, event, out);
        Ok(())
    }

    /// Sends an event, unless the connection has closed or the same event is already waiting.
    pub(super) fn post(&mut self, conn: ConnId, event: Event, out: &mut Effects) {
        let Some(state) =
            self.connections.get_mut(&conn).filter(|state| !state.events.contains(&event))
        else {
            return;
        };
        state.events.push(event);
        self.entries += 1;
        if let Some(from) = state.poll.take() {
            self.poll(from, out);
        }
    }

    /// Answers with the events of a connection, now or when it has one.
    pub(super) fn poll(&mut self, from: Requester, out: &mut Effects) {
        let state = self.connections.entry(from.conn).or_default();
        if state.events.is_empty() {
            state.poll = Some(from);
            return;
        }
        let events = std::mem::take(&mut state.events);
        self.entries -= events.len();
        self.bytes -= std::mem::take(&mut state.frame_bytes);
        out.replies.push((from, json(&Ok::<_, Rejection>(events))));
    }

    pub(super) fn add_producer(
        &mut self,
        conn: ConnId,
        owner: &str,
        details: Option<ClientDetails>,
    ) -> Result<(), Rejection> {
        let owners = &mut self.connections.entry(conn).or_default().owners;
        if exceeds("groups per connection", owners.len() + 1, REGISTRATIONS_MAX) {
            return Err(Rejection::Limit);
        }
        if owners.insert(owner.to_owned()) {
            self.entries += 1;
        }

        let known = self.producers.entry(owner.to_owned()).or_default().entry(conn).or_default();
        if let Some(details) = details {
            self.bytes = self.bytes + details.memory() - memory_of(known.as_ref());
            *known = Some(details);
        }
        Ok(())
    }

    pub(super) fn remove_producer(&mut self, conn: ConnId, owner: &str) {
        if let Some(state) = self.connections.get_mut(&conn) {
            state.owners.remove(owner);
        }
        let Some(conns) = self.producers.get_mut(owner) else { return };
        if let Some(details) = conns.remove(&conn) {
            self.entries -= 1;
            self.bytes -= memory_of(details.as_ref());
        }
        if conns.is_empty() {
            self.producers.remove(owner);
        }
    }

    /// Chooses the connection for a check, in turn. Returns it with `false` if it has no room.
    pub(super) fn producer(&self, owner: &str, turn: u32) -> Option<(ConnId, bool)> {
        let conns = self.producers.get(owner)?;
        let conn = *conns.keys().nth(turn as usize % conns.len().max(1))?;
        Some((conn, self.connections.get(&conn)?.events.len() < CHECKS_MAX))
    }

    /// Removes a connection.
    pub(super) fn on_disconnect(&mut self, conn: ConnId, out: &mut Effects) {
        let Some(state) = self.connections.remove(&conn) else { return };
        self.entries -= state.events.len();
        self.bytes -= state.frame_bytes;

        for (group, client) in state.memberships {
            self.leave(conn, &group, client, out);
        }
        for owner in &state.owners {
            self.remove_producer(conn, owner);
        }
    }
}
