//! The `Telemetry` stream: a client sends its settings and gets the server's, and a producer is asked
//! for the outcome of its transactions.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};

use rocketmq_codec::grpc::{
    CustomizedBackoff, Duration, ExponentialBackoff, Metric, RecoverOrphanedTransactionCommand,
    Resource, RetryPolicy, Settings, SubscriptionEntry, SystemProperties, TelemetryCommand,
};
use tokio::sync::mpsc;

use super::convert::{self, OK, name_of, status};
use super::transport::Call;
use super::{Caller, calls};
use crate::commands::{self, ClientDetails, Command, GroupSettings, Subscription};
use crate::connection::{Charge, lock};
use crate::error::{Argument, ErrorKind, Result};
use crate::events::{self, Callback};
use crate::{pop, registrations, topic, transaction};

/// Maximum number of checks that wait for one stream. Further ones are repeated later.
const CHECKS_MAX: usize = 256;
/// Maximum number of topics in the settings of a client that are registered.
const TOPICS_MAX: usize = 1024;
/// The approximate memory of a registration in bytes.
const PRODUCER_BYTES: usize = 1024;

type Checks = mpsc::Sender<(RecoverOrphanedTransactionCommand, Charge)>;

/// The telemetry streams of one connection.
#[derive(Default)]
pub(super) struct TelemetryStreams {
    /// The stream of each client id.
    streams: Mutex<HashMap<String, Checks>>,
    /// For each topic, the client id that gets its checks and the name by which it knows the topic.
    producers: Mutex<HashMap<String, (String, Resource, Charge)>>,
}

impl TelemetryStreams {
    /// Passes a transaction check to the producer of its topic. gRPC has no other callbacks.
    fn send(&self, client: &crate::client::Client, callback: Callback) {
        let Callback::Check(half) = callback else { return };
        let producers = lock(&self.producers);
        let Some((id, resource, _)) = producers.get(&half.topic.name) else { return };

        let charge = client.charge(half.stored.message.body.len());
        let message =
            Some(convert::for_client(resource.clone(), half.stored, SystemProperties::default()));
        let command = RecoverOrphanedTransactionCommand {
            message,
            transaction_id: format!("{:016X}", half.id),
        };

        if let Some(stream) = lock(&self.streams).get(id) {
            // If the stream is full or closed, the coordinator repeats the check later.
            let _ = stream.try_send((command, charge));
        }
    }
}

/// Makes the caller answer the checks of a topic. Returns the owner of its transactions.
pub(super) async fn register_producer(caller: &Caller, resource: Resource) -> Result<String> {
    let client = &caller.client;
    let name = name_of(Some(&resource));
    topic::check_name(&name, Argument::Topic)?;
    let owner = transaction::owner(client, &format!("topic:{name}"));
    if !lock(&caller.streams.producers).contains_key(&name) {
        let streams = caller.streams.clone();
        let own = Arc::clone(client);
        events::start(client, move |callback| streams.send(&own, callback));
        registrations::add_producer(client, &owner, None).await?;
    }
    lock(&caller.streams.producers)
        .insert(name, (caller.id.clone(), resource, client.charge(PRODUCER_BYTES)));
    Ok(owner)
}

/// Answers the settings of a client and sends it transaction checks, until the stream ends.
pub(super) async fn serve(caller: &Caller, call: &mut Call) -> Result<()> {
    let (sender, mut checks) = mpsc::channel(CHECKS_MAX);
    lock(&caller.streams.streams).insert(caller.id.clone(), sender.clone());

    let result = loop {
        let response = tokio::select! {
            biased;
            command = call.next::<TelemetryCommand>() => match command {
                Ok(Some(command)) => {
                    let Some(settings) = command.settings else { continue };
                    match register_and_complete(caller, settings).await {
                        Ok(settings) => TelemetryCommand {
                            status: status(OK),
                            settings: Some(settings),
                            ..TelemetryCommand::default()
                        },
                        Err(error) => break Err(error),
                    }
                }
                Ok(None) => break Ok(()),
                Err(error) => break Err(error),
            },
            Some((check, _charge)) = checks.recv() => TelemetryCommand {
                recover_orphaned_transaction_command: Some(check),
                ..TelemetryCommand::default()
            },
        };

        call.push(&response);
        let is_cancelled = call.flush().await.is_none();
        if is_cancelled {
            break Ok(());
        }
    };

    // Unregister by channel and not by client id, because the client may already have opened
    // another stream.
    lock(&caller.streams.streams).retain(|_, stream| !stream.same_channel(&sender));
    result
}

/// Describes a consumer for the tools of operators.
fn details(caller: &Caller, subscriptions: &[SubscriptionEntry]) -> ClientDetails {
    let subscription = |entry: &SubscriptionEntry| {
        let filter = entry.expression.clone().unwrap_or_default();
        Subscription::new(
            name_of(entry.topic.as_ref()),
            filter.kind == calls::SQL,
            &filter.expression,
        )
    };
    ClientDetails {
        id: caller.id.clone(),
        address: caller.client.peer.remote.to_string(),
        language: caller.library.language().to_owned(),
        version: caller.library.version,
        consume_type: Some("CONSUME_POP".to_owned()),
        message_model: Some("CLUSTERING".to_owned()),
        consume_from_where: Some("CONSUME_FROM_FIRST_OFFSET".to_owned()),
        subscriptions: subscriptions.iter().take(TOPICS_MAX).map(subscription).collect(),
    }
}

/// Registers a client as a producer of its topics or a member of its group, and returns its
/// settings with the server's limits and retry policy added.
async fn register_and_complete(caller: &Caller, mut settings: Settings) -> Result<Settings> {
    let client = &caller.client;
    settings.metric = Some(Metric { on: false });

    if let Some(publishing) = &mut settings.publishing {
        let limit = client.peer.node.limits.max_message_bytes;
        let limit = limit.min(client.shared.settings().max_body_bytes);
        publishing.max_body_size = i32::try_from(limit).unwrap_or(i32::MAX);
        publishing.validate_message_type = false;

        let initial = Some(Duration::from_ms(10));
        let max = Some(Duration::from_ms(1000));
        let exponential_backoff = Some(ExponentialBackoff { initial, max, multiplier: 2.0 });
        settings.backoff_policy =
            Some(RetryPolicy { max_attempts: 3, exponential_backoff, customized_backoff: None });

        for resource in publishing.topics.iter().take(TOPICS_MAX) {
            // Register the producer only for topics that it can access, because a registration uses
            // the coordinator's memory.
            match topic::open(client, &name_of(Some(resource)), None).await {
                Ok(_) => drop(register_producer(caller, resource.clone()).await?),
                Err(error)
                    if matches!(error.kind, ErrorKind::Denied | ErrorKind::TopicNotFound) => {}
                Err(error) => return Err(error),
            }
        }
    }

    if let Some(subscription) = &mut settings.subscription {
        let name = name_of(subscription.group.as_ref());
        let group: GroupSettings =
            commands::for_group(client.broker(), &name, &Command::Open { stream: None }).await?;
        calls::join(caller, &name, Some(details(caller, &subscription.subscriptions))).await?;

        subscription.fifo = Some(group.fifo);
        subscription.receive_batch_size = Some(pop::BATCH_MAX.cast_signed());
        subscription.long_polling_timeout = Some(Duration::from_ms(calls::POLL_MS));
        let next =
            group.retry_delays_ms.iter().map(|ms| Duration::from_ms(ms.cast_signed())).collect();
        settings.backoff_policy = Some(RetryPolicy {
            max_attempts: group.max_retries.cast_signed() + 1,
            exponential_backoff: None,
            customized_backoff: Some(CustomizedBackoff { next }),
        });
    }
    Ok(settings)
}
