//! The group memberships and producer registrations of a connection. The coordinator keeps them in
//! memory, so the connection repeats them for the next leader of a cluster (ADR 118).

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::future::join_all;

use crate::client::Client;
use crate::commands::{self, ClientDetails, Command};
use crate::connection::{Charge, lock};
use crate::error::Result;

/// The time in which the members on other nodes join their groups again.
const REJOIN_TIME: Duration = Duration::from_secs(1);
/// The approximate memory of a registration and of its repetition, in bytes.
const REGISTRATION_BYTES: usize = 1024;

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Registration {
    Member { group: String, client: String, rebalances: bool },
    Producer { owner: String },
}

impl Registration {
    async fn send(&self, connection: &Client, details: Option<ClientDetails>) -> Result<()> {
        match self.clone() {
            Self::Member { group, client, rebalances } => {
                let command = Command::Join { client, rebalances, details };
                commands::for_group(connection.broker(), &group, &command).await
            }
            Self::Producer { owner } => {
                let command = Command::Produce { owner, is_active: true, details };
                commands::for_connection(connection.broker(), &command).await
            }
        }
    }
}

/// The registrations that the coordinator has accepted. It limits their number.
#[derive(Default)]
pub(crate) struct Registrations {
    accepted: Mutex<BTreeMap<Registration, (Option<ClientDetails>, Charge)>>,
    /// Held while the groups of this connection can still lack members.
    restoring: tokio::sync::Mutex<()>,
}

impl Registrations {
    /// Returns the id of a client on this connection, or an empty text. A classic client names itself
    /// only in its heartbeats.
    pub(crate) fn client_id(&self) -> String {
        let accepted = lock(&self.accepted);
        let id = accepted.iter().find_map(|(registration, (details, _))| match registration {
            Registration::Member { client, .. } => Some(client.clone()),
            Registration::Producer { .. } => details.as_ref().map(|details| details.id.clone()),
        });
        id.unwrap_or_default()
    }
}

/// Without `details`, those of an earlier registration remain.
async fn register(
    client: &Client,
    registration: Registration,
    details: Option<ClientDetails>,
) -> Result<()> {
    registration.send(client, details.clone()).await?;
    let mut accepted = lock(&client.registrations.accepted);
    let details = details.or_else(|| accepted.remove(&registration)?.0);
    let bytes = REGISTRATION_BYTES + details.as_ref().map_or(0, ClientDetails::memory);
    accepted.insert(registration, (details, client.charge(bytes)));
    Ok(())
}

/// The way in which a member shares a topic with the others.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Balancing {
    /// The members divide the queues, as classic clients do.
    ByQueue,
    /// The broker divides the messages.
    ByMessage,
}

/// Adds a client to a group.
pub(crate) async fn join(
    client: &Client,
    group: &str,
    id: &str,
    balancing: Balancing,
    details: Option<ClientDetails>,
) -> Result<()> {
    let group = group.to_owned();
    let id = id.to_owned();
    let rebalances = balancing == Balancing::ByQueue;
    register(client, Registration::Member { group, client: id, rebalances }, details).await
}

/// Removes a client from a group.
pub(crate) async fn leave(client: &Client, group: &str, id: &str) -> Result<()> {
    for rebalances in [false, true] {
        let member =
            Registration::Member { group: group.to_owned(), client: id.to_owned(), rebalances };
        lock(&client.registrations.accepted).remove(&member);
    }
    commands::for_group(client.broker(), group, &Command::Leave { client: id.to_owned() }).await
}

/// Starts the checks of an owner's transactions on this connection.
pub(crate) async fn add_producer(
    client: &Client,
    owner: &str,
    details: Option<ClientDetails>,
) -> Result<()> {
    register(client, Registration::Producer { owner: owner.to_owned() }, details).await
}

/// Stops the checks of an owner's transactions on this connection.
pub(crate) async fn remove_producer(client: &Client, owner: &str) -> Result<()> {
    let producer = Registration::Producer { owner: owner.to_owned() };
    lock(&client.registrations.accepted).remove(&producer);
    let command = Command::Produce { owner: owner.to_owned(), is_active: false, details: None };
    commands::for_connection(client.broker(), &command).await
}

/// Returns the members of a group that divide its queues. After a change of the leader, it waits until
/// they have joined again, because a part of the list would make the client take the others' queues.
pub(crate) async fn members(client: &Client, group: &str) -> Result<Vec<String>> {
    loop {
        drop(client.registrations.restoring.lock().await);
        let members = commands::for_group(client.broker(), group, &Command::Members).await;
        if client.registrations.restoring.try_lock().is_ok() {
            return members;
        }
    }
}

/// Repeats all registrations, because a leader has changed.
pub(crate) fn restore(client: &Arc<Client>) {
    if lock(&client.registrations.accepted).is_empty() {
        return;
    }
    client.spawn(register_again(client.clone()));
}

async fn register_again(client: Arc<Client>) {
    let _restoring = client.registrations.restoring.lock().await;
    let accepted: Vec<_> = lock(&client.registrations.accepted)
        .iter()
        .map(|(registration, (details, _))| (registration.clone(), details.clone()))
        .collect();

    let sends =
        accepted.iter().map(|(registration, details)| registration.send(&client, details.clone()));
    let results = join_all(sends).await;
    if let Some(error) = results.into_iter().find_map(Result::err) {
        client.warn(format_args!(
            "failed to register a client with the next leader: {error}; its next heartbeat or the \
             next change of the leader repeats that"
        ));
    }

    // The lock keeps `members` waiting while the other connections join again.
    client.sleep(REJOIN_TIME).await;
}
