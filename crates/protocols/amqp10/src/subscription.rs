//! The subscriptions of topics, each of which is a bound queue (AMQP JMS Mapping, "Subscriptions").
//!
//! ```text
//! neither durable nor shared  amq.gen-...              ends with the link
//! shared                      jms.shared.CLIENT.NAME   ends with its last link
//! durable, also if shared     jms.durable.CLIENT.NAME  ends when its last link is closed
//! ```
//!
//! `NAME` is the link name up to a `|`. `CLIENT` is the container id, or empty with the capability `global`.

use amqp::rules::{AmqpError, Resource, SUBSCRIPTION_TOPIC};
use amqp_codec::{ReplyCode, ShortStr, Table, TableWriter, Value, queue};
use amqp10_codec::types::messaging::{Source, TerminusDurability, TerminusExpiryPolicy};
use percent_encoding::{AsciiSet, CONTROLS, percent_encode};

use crate::address::{Capabilities, has, symbols};
use crate::error::invalid_field;
use crate::link::{Attaching, Lifetime};

/// The characters that are escaped in the parts of an address, and of a queue name.
const IN_ADDRESS: &AsciiSet = &CONTROLS.add(b'%').add(b'/');
const IN_NAME: &AsciiSet = &IN_ADDRESS.add(b'.');

fn queue_name(
    attaching: &Attaching,
    durable: bool,
    capabilities: &Capabilities,
) -> Result<ShortStr, AmqpError> {
    let kind = if durable { "durable" } else { "shared" };
    let client = if has(capabilities, "global") { "" } else { &attaching.container };
    let name = attaching.attach.name.split('|').next().unwrap_or_default();

    let client = percent_encode(client.as_bytes(), IN_NAME);
    let name = percent_encode(name.as_bytes(), IN_ADDRESS);
    ShortStr::new(format!("jms.{kind}.{client}.{name}")).ok_or_else(|| {
        invalid_field(
            "the client id and the subscription name must have at most 242 bytes together",
        )
    })
}

/// Returns the topic of a subscription, or `None` if the client sees no such subscription.
async fn topic_of(attaching: &Attaching, queue: &ShortStr) -> Result<Option<String>, AmqpError> {
    let creates = false;
    let declaration = match attaching.topology.find_queue(queue, creates).await {
        Err(error) if error.code == ReplyCode::NotFound => return Ok(None),
        found => found?.unwrap_or_default(),
    };

    let arguments = Table::checked(declaration.arguments).unwrap_or_default();
    let Some(Value::LongStr(topic)) = arguments.view().get(SUBSCRIPTION_TOPIC) else {
        return Ok(None);
    };
    Ok(Some(String::from_utf8_lossy(topic).into_owned()))
}

/// Returns the source of the durable subscription that a link without a source names. JMS clients
/// unsubscribe by closing such a link.
pub(crate) async fn find(attaching: &Attaching) -> Result<Source, AmqpError> {
    let desired = &attaching.attach.desired_capabilities;
    let durable = true;
    let queue = queue_name(attaching, durable, desired)?;
    let topic = topic_of(attaching, &queue)
        .await?
        .ok_or_else(|| Resource::Queue(queue.as_bytes()).not_found())?;

    let mut capabilities = vec!["topic"];
    capabilities.extend(["shared", "global"].into_iter().filter(|name| has(desired, name)));
    Ok(Source {
        address: Some(topic),
        durable: TerminusDurability::Configuration,
        expiry_policy: TerminusExpiryPolicy::Never,
        capabilities: Some(symbols(&capabilities)),
        ..Source::default()
    })
}

/// Creates or joins the subscription of a link, and returns its queue.
pub(crate) async fn open(
    attaching: &mut Attaching,
    source: &Source,
    exchange: ShortStr,
    routing_key: ShortStr,
) -> Result<ShortStr, AmqpError> {
    let [name, key] =
        [&exchange, &routing_key].map(|part| percent_encode(part.as_bytes(), IN_ADDRESS));
    let topic = format!("/exchanges/{name}/{key}");
    let bind = |queue: &ShortStr| queue::Bind {
        queue: queue.clone(),
        exchange,
        routing_key,
        ..Default::default()
    };

    let durable = !matches!(source.durable, TerminusDurability::None);
    if !durable && !has(&source.capabilities, "shared") {
        let queue = attaching.create_temporary_queue().await?;
        attaching.topology.execute(bind(&queue).into()).await?;
        return Ok(queue);
    }

    // A durable or shared subscription has a named queue, which records the topic that it is for.
    let queue = queue_name(attaching, durable, &source.capabilities)?;
    let topology = &attaching.topology;
    let previous_topic = topic_of(attaching, &queue).await?;
    let is_new = previous_topic.as_ref() != Some(&topic);
    if is_new {
        if previous_topic.is_some() {
            // Another topic replaces a subscription that has no consumers (Jakarta Messaging 3.1 §8.3.3).
            let delete =
                queue::Delete { queue: queue.clone(), if_unused: true, ..Default::default() };
            topology.execute(delete.into()).await?;
        }
        topology.execute(queue_declaration(&queue, &topic, durable).into()).await?;
    }

    // Each link binds again, which checks its permission and completes an interrupted creation.
    if let Err(refusal) = topology.execute(bind(&queue).into()).await {
        if is_new {
            let delete =
                queue::Delete { queue, if_unused: true, if_empty: true, ..Default::default() };
            // The client gets the error of the binding, whether or not the cleanup succeeds.
            topology.execute(delete.into()).await.ok();
        }
        return Err(refusal);
    }

    if durable {
        attaching.link.lifetime = Lifetime::DurableSubscription(queue.clone().into_bytes());
    }
    Ok(queue)
}

/// Builds the method that creates the queue of a subscription to `topic`.
fn queue_declaration(queue: &ShortStr, topic: &str, durable: bool) -> queue::Declare {
    // Ask for a classic queue explicitly. The default type could be a stream, which keeps no
    // position for a subscription.
    let arguments = TableWriter::new().with("x-queue-type", Value::LongStr(b"classic"));
    let arguments = arguments.with(SUBSCRIPTION_TOPIC, Value::LongStr(topic.as_bytes())).finish();
    queue::Declare {
        queue: queue.clone(),
        durable,
        auto_delete: !durable,
        arguments,
        ..Default::default()
    }
}
