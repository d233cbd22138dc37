//! The state of the coordinator that ends with a connection: members, producers and their events.

use std::collections::{BTreeMap, BTreeSet};

use broker_api::{ConnId, Effects, Requester};
use model::reached_limits::exceeds;

use crate::commands::{Event, Rejection, json};

/// Maximum number of memberships, and of producer registrations, of one connection.
const REGISTRATIONS_MAX: usize = 4096;
/// Maximum number of transaction checks that wait for one connection.
const CHECKS_MAX: usize = 256;
/// The approximate memory of a membership, a registration, a lock or an event, in bytes.
pub(super) const ENTRY_BYTES: usize = 768;

#[derive(Default)]
struct ConnectionState {
    /// The groups and client ids.
    memberships: BTreeSet<(String, String)>,
    owners: BTreeSet<String>,
    events: Vec<Event>,
    poll: Option<Requester>,
}

#[derive(Default)]
pub(super) struct Clients {
    connections: BTreeMap<ConnId, ConnectionState>,
    /// The client ids and connections of each group, and whether they divide the queues.
    members: BTreeMap<String, BTreeMap<(String, ConnId), bool>>,
    producers: BTreeMap<String, BTreeSet<ConnId>>,
    /// The number of memberships, registrations and events.
    entries: usize,
}

impl Clients {
    pub(super) fn memory(&self) -> usize {
        (self.connections.len() + self.entries) * ENTRY_BYTES
    }

    pub(super) fn is_member(&self, conn: ConnId, group: &str, client: &str) -> bool {
        self.members
            .get(group)
            .is_some_and(|members| members.contains_key(&(client.to_owned(), conn)))
    }

    pub(super) fn member_count(&self, group: &str) -> usize {
        self.members.get(group).map_or(0, BTreeMap::len)
    }

    /// Returns the ids of the members that divide the queues.
    pub(super) fn rebalancing(&self, group: &str) -> BTreeSet<&str> {
        let members = self.members.get(group).into_iter().flatten();
        members.filter(|(_, rebalances)| **rebalances).map(|((id, _), _)| id.as_str()).collect()
    }

    pub(super) fn join(
        &mut self,
        conn: ConnId,
        group: &str,
        client: String,
        rebalances: bool,
        out: &mut Effects,
    ) -> Result<(), Rejection> {
        let own = &mut self.connections.entry(conn).or_default().memberships;
        if exceeds("groups per connection", own.len() + 1, REGISTRATIONS_MAX) {
            return Err(Rejection::Limit);
        }
        self.entries += usize::from(own.insert((group.to_owned(), client.clone())));
        self.members.entry(group.to_owned()).or_default().insert((client, conn), rebalances);
        if rebalances {
            self.announce(group, out);
        }
        Ok(())
    }

    pub(super) fn leave(&mut self, conn: ConnId, group: &str, client: String, out: &mut Effects) {
        if let Some(own) = self.connections.get_mut(&conn) {
            own.memberships.remove(&(group.to_owned(), client.clone()));
        }
        let Some(members) = self.members.get_mut(group) else { return };
        let Some(rebalances) = members.remove(&(client, conn)) else { return };
        self.entries -= 1;
        if members.is_empty() {
            self.members.remove(group);
        } else if rebalances {
            self.announce(group, out);
        }
    }

    /// Tells the members of a group to divide the queues again.
    fn announce(&mut self, group: &str, out: &mut Effects) {
        let members =
            self.members.get(group).into_iter().flatten().filter(|(_, rebalances)| **rebalances);
        for conn in members.map(|((_, conn), _)| *conn).collect::<Vec<_>>() {
            self.post(conn, Event::Rebalance(group.to_owned()), out);
        }
    }

    pub(super) fn post(&mut self, conn: ConnId, event: Event, out: &mut Effects) {
        let Some(own) = self.connections.get_mut(&conn).filter(|own| !own.events.contains(&event))
        else {
            return;
        };
        own.events.push(event);
        self.entries += 1;
        if let Some(from) = own.poll.take() {
            self.poll(from, out);
        }
    }

    /// Answers with the events of a connection, now or when it has one.
    pub(super) fn poll(&mut self, from: Requester, out: &mut Effects) {
        let own = self.connections.entry(from.conn).or_default();
        if own.events.is_empty() {
            own.poll = Some(from);
            return;
        }
        let events = std::mem::take(&mut own.events);
        self.entries -= events.len();
        out.replies.push((from, json(&Ok::<_, Rejection>(events))));
    }

    pub(super) fn add_producer(&mut self, conn: ConnId, owner: &str) -> Result<(), Rejection> {
        let own = &mut self.connections.entry(conn).or_default().owners;
        if exceeds("groups per connection", own.len() + 1, REGISTRATIONS_MAX) {
            return Err(Rejection::Limit);
        }
        self.entries += usize::from(own.insert(owner.to_owned()));
        self.producers.entry(owner.to_owned()).or_default().insert(conn);
        Ok(())
    }

    pub(super) fn remove_producer(&mut self, conn: ConnId, owner: &str) {
        if let Some(own) = self.connections.get_mut(&conn) {
            own.owners.remove(owner);
        }
        let Some(conns) = self.producers.get_mut(owner) else { return };
        self.entries -= usize::from(conns.remove(&conn));
        if conns.is_empty() {
            self.producers.remove(owner);
        }
    }

    /// Chooses the connection for a check, in turn. Returns it with `false` if it has no room.
    pub(super) fn producer(&self, owner: &str, turn: u32) -> Option<(ConnId, bool)> {
        let conns = self.producers.get(owner)?;
        let conn = *conns.iter().nth(turn as usize % conns.len().max(1))?;
        Some((conn, self.connections.get(&conn)?.events.len() < CHECKS_MAX))
    }

    /// Removes a connection.
    pub(super) fn on_disconnect(&mut self, conn: ConnId, out: &mut Effects) {
        let Some(own) = self.connections.remove(&conn) else { return };
        self.entries -= own.events.len();
        own.memberships
            .into_iter()
            .for_each(|(group, client)| self.leave(conn, &group, client, out));
        own.owners.iter().for_each(|owner| self.remove_producer(conn, owner));
    }
}
