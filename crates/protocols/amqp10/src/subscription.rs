//! The subscriptions of topics, each of which is a bound queue (AMQP JMS Mapping, "Subscriptions").
//!
//! ```text
//! neither durable nor shared  amq.gen-...              ends with the link
//! shared                      jms.shared.CLIENT.NAME   ends with its last link
//! durable, also if shared     jms.durable.CLIENT.NAME  ends when its last link is closed
//! ```
//!
//! `NAME` is the link name up to a `|`. `CLIENT` is the container id, or empty with the capability `global`.

use amqp::rules::{AmqpError, Resource, SUBSCRIPTION_SELECTOR, SUBSCRIPTION_TOPIC};
use amqp_codec::{ReplyCode, ShortStr, Table, TableWriter, Value, queue};
use amqp10_codec::types::messaging::{FilterSet, Source, TerminusDurability, TerminusExpiryPolicy};
use amqp10_codec::types::primitives;
use amqp10_codec::{Described, Descriptor};
use percent_encoding::{AsciiSet, CONTROLS, percent_encode};

use crate::address::{Capabilities, has, symbols};
use crate::error::invalid_field;
use crate::filter::{SELECTOR_CODE, SELECTOR_KEY};
use crate::link::{Attaching, Lifetime};

/// The characters that are escaped in the parts of an address, and of a queue name.
const IN_ADDRESS: &AsciiSet = &CONTROLS.add(b'%').add(b'/');
const IN_NAME: &AsciiSet = &IN_ADDRESS.add(b'.');

/// The messages that a subscription is for.
#[derive(PartialEq, Eq)]
struct Definition {
    topic: String,
    selector: Option<String>,
}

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

/// Returns the definition of a subscription, or `None` if the client sees no such subscription.
async fn definition_of(
    attaching: &Attaching,
    queue: &ShortStr,
) -> Result<Option<Definition>, AmqpError> {
    let creates = false;
    let declaration = match attaching.topology.find_queue(queue, creates).await {
        Err(error) if error.code == ReplyCode::NotFound => return Ok(None),
        found => found?.unwrap_or_default(),
    };

    let selector = declaration.options().selector.clone();
    let arguments = Table::checked(declaration.arguments).unwrap_or_default();
    let Some(Value::LongStr(topic)) = arguments.view().get(SUBSCRIPTION_TOPIC) else {
        return Ok(None);
    };
    Ok(Some(Definition { topic: String::from_utf8_lossy(topic).into_owned(), selector }))
}

fn selector_filter(selector: String) -> FilterSet {
    let value = primitives::Value::String(selector);
    let described = Described { descriptor: Descriptor::Code(SELECTOR_CODE), value };
    let mut filters = FilterSet::new();
    filters.insert(SELECTOR_KEY.into(), primitives::Value::Described(Box::new(described)));
    filters
}

/// Returns the source of the durable subscription that a link without a source names. JMS clients
/// unsubscribe by closing such a link.
pub(crate) async fn find(attaching: &Attaching) -> Result<Source, AmqpError> {
    let desired = &attaching.attach.desired_capabilities;
    let durable = true;
    let queue = queue_name(attaching, durable, desired)?;
    let Definition { topic, selector } = definition_of(attaching, &queue)
        .await?
        .ok_or_else(|| Resource::Queue(queue.as_bytes()).not_found())?;

    let mut capabilities = vec!["topic"];
    capabilities.extend(["shared", "global"].into_iter().filter(|name| has(desired, name)));
    Ok(Source {
        address: Some(topic),
        filter: selector.map(selector_filter),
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
    selector: Option<String>,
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

    let mut arguments = attaching.topology.default_arguments();
    if let Some(selector) = &selector {
        arguments.push(SUBSCRIPTION_SELECTOR.as_bytes(), Value::LongStr(selector.as_bytes()));
    }

    let durable = !matches!(source.durable, TerminusDurability::None);
    if !durable && !has(&source.capabilities, "shared") {
        let queue = attaching.create_temporary_queue_with(arguments).await?;
        attaching.topology.execute(bind(&queue).into()).await?;
        return Ok(queue);
    }

    // A durable or shared subscription has a named queue, which records its definition.
    let queue = queue_name(attaching, durable, &source.capabilities)?;
    let topology = &attaching.topology;
    let definition = Definition { topic, selector };
    let previous = definition_of(attaching, &queue).await?;
    let is_new = previous.as_ref() != Some(&definition);
    if is_new {
        if previous.is_some() {
            // Another topic or selector replaces a subscription that has no consumers
            // (Jakarta Messaging 3.1 §8.3.3).
            let delete =
                queue::Delete { queue: queue.clone(), if_unused: true, ..Default::default() };
            topology.execute(delete.into()).await?;
        }
        topology
            .execute(queue_declaration(&queue, &definition.topic, durable, arguments).into())
            .await?;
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
fn queue_declaration(
    queue: &ShortStr,
    topic: &str,
    durable: bool,
    arguments: TableWriter,
) -> queue::Declare {
    // Ask for a classic queue explicitly. The default type could be a stream, which keeps no
    // position for a subscription.
    let arguments = arguments.with("x-queue-type", Value::LongStr(b"classic"));
    let arguments = arguments.with(SUBSCRIPTION_TOPIC, Value::LongStr(topic.as_bytes())).finish();
    queue::Declare {
        queue: queue.clone(),
        durable,
        auto_delete: !durable,
        arguments,
        ..Default::default()
    }
}
