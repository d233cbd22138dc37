//! Receives the coordinator's events for a connection.

use std::sync::Arc;
use std::time::Duration;

use broker_api::Close;

use crate::client::Client;
use crate::commands::{self, Command, Event, Frame};
use crate::error::ErrorKind;
use crate::transaction::{self, HalfMessage};

/// The pause before the connection asks again, after its request has ended with a leader.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// A request that the server sends to a client.
pub(crate) enum Callback {
    /// The members of this group have changed.
    Rebalance(String),
    /// Offsets of this group were reset.
    Reset(String),
    /// Another connection asks the client.
    Question { token: u128, frame: Frame },
    /// An answer that the client waits for has arrived.
    Answer { token: u128, frame: Frame },
    /// The producer must report the outcome of a transaction.
    Check(HalfMessage),
}

/// Starts the task that passes the events of a connection to its front end, unless it is running.
pub(crate) fn start(client: &Arc<Client>, send: impl Fn(Callback) + Send + Sync + 'static) {
    let is_first_call = client.polls_events.set(()).is_ok();
    if is_first_call {
        client.spawn(forward_events(client.clone(), send));
    }
}

/// Polls the coordinator for events and passes them to `send`, until the connection ends. A
/// transaction check is passed on only if the producer must be asked for the outcome.
async fn forward_events(client: Arc<Client>, send: impl Fn(Callback) + Send + Sync) {
    loop {
        let polled = commands::for_connection(client.broker(), &Command::Poll).await;
        let events: Vec<Event> = match polled {
            Ok(events) => events,
            // Keep polling during a failover. The next leader repeats the transaction checks, and
            // announces the members as they join.
            Err(error)
                if error.kind == ErrorKind::Unavailable
                    && client.was_interrupted.get().is_some() =>
            {
                client.sleep(RETRY_DELAY).await;
                continue;
            }
            // Events may be lost, so close the connection. The client then reconnects and registers
            // again.
            Err(error) => {
                client.close(Close::Rejected(error.message));
                return;
            }
        };

        for event in events {
            match event {
                Event::Rebalance(group) => send(Callback::Rebalance(group)),
                Event::Reset(group) => send(Callback::Reset(group)),
                Event::Question { token, frame } => send(Callback::Question { token, frame }),
                Event::Answer { token, frame } => send(Callback::Answer { token, frame }),
                Event::Check { id, transaction, number } => {
                    let check = Box::pin(transaction::check(&client, id, &transaction, number));
                    if let Some(half) = check.await {
                        send(Callback::Check(half));
                    }
                }
            }
        }
    }
}
