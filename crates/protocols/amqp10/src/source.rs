//! Finds the queue that a link receives from, and starts its consumer.

use std::time::Duration;

use amqp::rules::{AmqpError, JMS_DEAD_LETTER_QUEUE, Resource, StreamReader};
use amqp_codec::table::ArrayWriter;
use amqp_codec::{ReplyCode, ShortStr, Table, TableWriter, Value as Field, basic};
use amqp10_codec::Descriptor;
use amqp10_codec::types::messaging::{self, DistributionMode, FilterSet, Modified, Outcome};
use amqp10_codec::types::primitives::{Symbol, Value};
use broker_api::{
    Browse, Consume, QueueDeclaration, QueueRequest, RequestError, StartPosition, TailBatch,
    log_client,
};
use bytes::Bytes;
use model::log_throttle::KeyedLogThrottle;

use crate::address::{JmsKind, MANAGEMENT, Node, has, supported};
use crate::error::{invalid_field, not_implemented};
use crate::filter::{
    APPLICATION_PROPERTIES, PROPERTIES, PropertyFilter, SELECTOR, SELECTOR_CODE, SELECTOR_KEY,
};
use crate::link::{Attaching, Lifetime};
use crate::subscription;

/// The maximum number of unsettled deliveries of a session, whatever the credit of its links.
const UNSETTLED_MAX: u32 = 100_000;
/// The method of AMQP 0-9-1 whose permission an error names.
const CONSUME: (u16, u16) = (basic::CLASS_ID, basic::Consume::METHOD_ID);

/// The origin of the messages of a link.
#[derive(Debug)]
pub(crate) enum Source {
    /// A queue, with the time within which a delivery must be settled.
    Queue {
        timeout: Option<Duration>,
    },
    Stream(Box<Stream>),
    Browser(Box<Browser>),
    /// The responses to management requests.
    Management,
}

/// Whether a queue can have other consumers beside that of a link.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Access {
    Shared,
    Exclusive,
}

/// A link that reads the messages of a queue without taking them.
#[derive(Debug)]
pub(crate) struct Browser {
    /// The request for the next page.
    pub(crate) next: Browse,
    pub(crate) state: BrowserState,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum BrowserState {
    Idle,
    /// A request is in flight.
    Reading,
    /// The queue had no further message. The next flow asks it again.
    AtEnd,
}

/// The reader of a stream queue.
#[derive(Debug)]
pub(crate) struct Stream {
    pub(crate) name: Bytes,
    pub(crate) reader: StreamReader,
    pub(crate) filter: PropertyFilter,
    /// The offset at which the next read starts.
    pub(crate) next_offset: u64,
    /// The end of the stream at the time of the last drain.
    pub(crate) drain_offset: u64,
}

impl Stream {
    pub(crate) fn on_read(&mut self, batch: TailBatch) {
        self.next_offset = batch.next_offsets.first().map_or(0, |next| next.offset);
        self.reader.seek(StartPosition::Offsets(batch.next_offsets));
        self.reader.push(batch.messages);
    }
}

/// The filters of a source. All but the selector are for streams.
struct Filters {
    selector: Option<String>,
    /// The equivalent consumer arguments of AMQP 0-9-1.
    arguments: Table,
    /// The start time, which is more precise than the timestamps in such arguments.
    start_ms: Option<i64>,
    properties: PropertyFilter,
}

#[expect(clippy::wildcard_enum_match_arm, reason = "the other types are not integers")]
fn integer(value: &Value) -> Option<i64> {
    match *value {
        Value::Ubyte(number) => Some(number.into()),
        Value::Ushort(number) => Some(number.into()),
        Value::Uint(number) => Some(number.into()),
        Value::Ulong(number) => number.try_into().ok(),
        Value::Byte(number) => Some(number.into()),
        Value::Short(number) => Some(number.into()),
        Value::Int(number) => Some(number.into()),
        Value::Long(number) => Some(number),
        _ => None,
    }
}

fn text(value: &Value) -> Option<Field<'_>> {
    let (Value::String(text) | Value::Symbol(Symbol(text))) = value else { return None };
    Some(Field::LongStr(text.as_bytes()))
}

/// Validates a selector. An empty one selects all messages (Jakarta Messaging 3.1 §3.8.1.1).
fn checked_selector(text: &str) -> Result<Option<String>, AmqpError> {
    if text.trim().is_empty() {
        return Ok(None);
    }
    match selector::Selector::parse(text) {
        Ok(_) => Ok(Some(text.to_owned())),
        Err(cause) => Err(invalid_field(format!("invalid selector \"{text:.100}\": {cause}"))),
    }
}

impl Filters {
    /// Converts the filters of a source, mostly to the consumer arguments of AMQP 0-9-1.
    fn parse(filters: Option<&FilterSet>) -> Result<Self, AmqpError> {
        let mut arguments = TableWriter::new();
        let mut start_ms = None;
        let mut selector = None;
        let mut properties = PropertyFilter::default();

        for (key, mut value) in filters.into_iter().flat_map(|all| all.iter()) {
            // A descriptor names the filter, whatever its key in the map.
            let mut name = key.0.as_str();
            if let Value::Described(described) = value {
                value = &described.value;
                match &described.descriptor {
                    Descriptor::Name(descriptor) => name = descriptor.0.as_str(),
                    Descriptor::Code(SELECTOR_CODE) => name = SELECTOR,
                    Descriptor::Code(_) => {}
                }
            }

            let invalid =
                || invalid_field(format!("the filter '{name}' has a value of the wrong type"));
            match (name, value) {
                (SELECTOR | SELECTOR_KEY, Value::String(text)) if selector.is_none() => {
                    selector = checked_selector(text)?
                }
                (SELECTOR | SELECTOR_KEY, _) => {
                    return Err(invalid_field("a source can have one selector, which is a string"));
                }
                ("rabbitmq:stream-offset-spec", Value::Timestamp(time)) => {
                    start_ms = Some(time.milliseconds())
                }
                ("rabbitmq:stream-offset-spec", _) => {
                    let offset = text(value).or(integer(value).map(Field::I64));
                    arguments.push(b"x-stream-offset", offset.ok_or_else(invalid)?);
                }
                ("rabbitmq:stream-filter", Value::List(values)) => {
                    let mut array = ArrayWriter::new();
                    for value in values {
                        array.push(text(value).ok_or_else(invalid)?);
                    }
                    arguments.push(b"x-stream-filter", Field::Array(array.view()));
                }
                ("rabbitmq:stream-filter", _) => {
                    arguments.push(b"x-stream-filter", text(value).ok_or_else(invalid)?)
                }
                ("rabbitmq:stream-match-unfiltered", Value::Bool(flag)) => {
                    arguments.push(b"x-stream-match-unfiltered", Field::Bool(*flag));
                }
                (name @ (PROPERTIES | APPLICATION_PROPERTIES), _) => {
                    properties.add(name, &amqp10_codec::send::encode_value(value))?;
                }
                (name, _) => {
                    return Err(not_implemented(format!(
                        "the filter '{name}' is not supported; use a selector instead"
                    )));
                }
            }
        }

        Ok(Self { selector, arguments: arguments.finish(), start_ms, properties })
    }

    fn check_no_stream_filters(&self) -> Result<(), AmqpError> {
        let is_empty =
            self.arguments.is_empty() && self.start_ms.is_none() && self.properties.is_empty();
        if !is_empty {
            return Err(invalid_field("the source has stream filters, but is not a stream queue"));
        }
        Ok(())
    }
}

/// Finds or creates the source of a link on which the client receives.
/// Also starts its consumer, if it needs one, and puts the opened source into `attaching.attach`.
pub(crate) async fn open(attaching: &mut Attaching) -> Result<Source, AmqpError> {
    let mut terminus = match attaching.attach.source.take() {
        Some(requested) => *requested,
        None => subscription::find(attaching).await?,
    };
    let filters = Filters::parse(terminus.filter.as_ref())?;
    let kind = JmsKind::of(&terminus.capabilities);
    attaching.topology.is_jms |= kind.is_some();
    if terminus.dynamic {
        terminus.address = Some(format!("/queues/{}", attaching.create_temporary_queue().await?));
    }

    let source = match terminus.address.as_deref().unwrap_or_default() {
        MANAGEMENT => {
            filters.check_no_stream_filters()?;
            Source::Management
        }
        address => match Node::parse(address.as_bytes(), kind)? {
            Node::Queue { name, creates } => {
                let is_copy = matches!(terminus.distribution_mode, Some(DistributionMode::Copy));
                open_queue(attaching, name, creates, is_copy, &filters).await?
            }
            Node::Exchange { name, key, .. } => {
                filters.check_no_stream_filters()?;
                open_subscription(
                    attaching,
                    &terminus,
                    name,
                    key.unwrap_or_default(),
                    filters.selector,
                )
                .await?
            }
        },
    };

    // The server's attach frame describes the source as it was opened.
    let failed = Modified {
        delivery_failed: Some(true),
        undeliverable_here: None,
        message_annotations: None,
    };
    attaching.attach.source = Some(Box::new(messaging::Source {
        dynamic_node_properties: None,
        default_outcome: Some(Outcome::Modified(failed)),
        capabilities: supported(&terminus.capabilities),
        ..terminus
    }));
    Ok(source)
}

/// Subscribes to an exchange, and consumes from the queue of the subscription.
async fn open_subscription(
    attaching: &mut Attaching,
    terminus: &messaging::Source,
    exchange: ShortStr,
    routing_key: ShortStr,
    selector: Option<String>,
) -> Result<Source, AmqpError> {
    let queue = subscription::open(attaching, terminus, exchange, routing_key, selector).await?;
    let creates = false;
    let declaration = attaching.topology.find_queue(&queue, creates).await?.unwrap_or_default();

    let is_durable = matches!(attaching.link.lifetime, Lifetime::DurableSubscription(_));
    let is_shared = has(&terminus.capabilities, "shared");
    let access = if is_durable && !is_shared { Access::Exclusive } else { Access::Shared };
    // The queue has the selector, so its consumer needs none.
    consume(attaching, &queue, access, None).await?;

    let timeout = declaration.options().consumer_timeout_ms.map(Duration::from_millis);
    Ok(Source::Queue { timeout })
}

/// Consumes from a queue. `creates` allows to create a missing one, and `is_copy` means that the
/// client wants to read messages without removing them.
async fn open_queue(
    attaching: &Attaching,
    name: ShortStr,
    creates: bool,
    is_copy: bool,
    filters: &Filters,
) -> Result<Source, AmqpError> {
    let declaration = attaching.topology.find_queue(&name, creates).await?.unwrap_or_default();
    if declaration.options().is_stream {
        return open_stream(attaching, &name, declaration.name, filters).await;
    }

    filters.check_no_stream_filters()?;
    if is_copy {
        return open_browser(attaching, &name, filters.selector.clone()).await;
    }

    consume(attaching, &name, Access::Shared, filters.selector.clone()).await?;
    if attaching.topology.is_jms {
        report_missing_defaults(&declaration, attaching);
    }
    let timeout = declaration.options().consumer_timeout_ms.map(Duration::from_millis);
    Ok(Source::Queue { timeout })
}

/// Logs what a JMS consumer lacks on a queue that was declared in another way.
fn report_missing_defaults(queue: &QueueDeclaration, attaching: &Attaching) {
    static THROTTLE: KeyedLogThrottle = KeyedLogThrottle::new(1);
    let options = queue.options();
    let lacks_limit = options.delivery_limit.is_none() && options.fallback_queue.is_none();
    let lacks_priorities = options.max_priority.is_none() && !options.fair_priorities;
    let missing = match (lacks_limit, lacks_priorities) {
        (true, true) => "delivery limit and no priorities",
        (true, false) => "delivery limit",
        (false, true) => "priorities",
        (false, false) => return,
    };

    // The declaration is empty if the client may not describe the queue.
    let is_exempt = queue.name.is_empty() || queue.name == JMS_DEAD_LETTER_QUEUE;
    if !is_exempt && THROTTLE.admit(&queue.name, attaching.topology.now.unix_ms).is_some() {
        log_client!(
            INFO,
            attaching.label.clone().into(),
            "a JMS client consumes queue {}, which has no {missing}; let JMS create the queue, or \
             declare it with the argument x-jms=true",
            queue.name.escape_ascii()
        );
    }
}

async fn open_browser(
    attaching: &Attaching,
    queue: &ShortStr,
    selector: Option<String>,
) -> Result<Source, AmqpError> {
    // A request for no messages checks the permission before the attach is answered.
    let probe = Browse { queue: queue.clone().into_bytes(), selector: None, from: 0, limit: 0 };
    let next = Browse { selector, ..probe.clone() };
    match attaching.topology.calls.call(QueueRequest::Browse(Box::new(probe))).await {
        Ok(_) => Ok(Source::Browser(Box::new(Browser { next, state: BrowserState::Idle }))),
        Err(cause) => Err(browse_error(queue.as_bytes(), &cause)),
    }
}

pub(crate) fn browse_error(queue: &[u8], cause: &RequestError) -> AmqpError {
    Resource::Queue(queue).rejected(cause).with_method(CONSUME)
}

/// Starts to read a stream queue at the position that the filters select.
async fn open_stream(
    attaching: &Attaching,
    name: &ShortStr,
    declared_name: Bytes,
    filters: &Filters,
) -> Result<Source, AmqpError> {
    if filters.selector.is_some() {
        return Err(not_implemented(format!(
            "queue '{name}' is a stream, which has no selectors; use the filter {APPLICATION_PROPERTIES}"
        )));
    }

    let Attaching { topology, number, .. } = attaching;
    // The link's credit limits the deliveries, but the reader refuses a prefetch count of 0.
    let unused_prefetch = 1;
    let mut reader = StreamReader::new(
        declared_name.clone(),
        &filters.arguments,
        unused_prefetch,
        topology.now.unix_ms,
    )?;
    if let Some(start_ms) = filters.start_ms {
        reader.seek(StartPosition::Time(start_ms));
    }

    // The messages are read from the stream, but the queue must still count and cancel this
    // consumer.
    consume(attaching, name, Access::Shared, None).await?;
    let filter = filters.properties.clone();
    let mut stream =
        Stream { name: declared_name, reader, filter, next_offset: 0, drain_offset: 0 };

    // Read once before answering the attach. That fixes the start position, so the link gets every
    // message that is published afterward.
    while let Some(read) = stream.reader.take_read(*number) {
        match topology.calls.call(read).await {
            Ok(batch) => {
                stream.on_read(batch);
                break;
            }
            // As in RabbitMQ, an offset beyond the end selects the next message.
            Err(RequestError::OutOfRange) => stream.reader.seek(StartPosition::Next),
            Err(cause) => {
                topology.calls.send_oneway(QueueRequest::Cancel(*number));
                return Err(Resource::Queue(name.as_bytes()).rejected(&cause).with_method(CONSUME));
            }
        }
    }
    Ok(Source::Stream(Box::new(stream)))
}

/// Starts the consumer of a link, without credit.
async fn consume(
    attaching: &Attaching,
    queue: &ShortStr,
    access: Access,
    selector: Option<String>,
) -> Result<(), AmqpError> {
    let properties = attaching.attach.properties.as_ref();
    let priority = match properties.and_then(|map| map.get(&Symbol::from("rabbitmq:priority"))) {
        Some(value) => integer(value)
            .and_then(|number| i32::try_from(number).ok())
            .ok_or_else(|| invalid_field("rabbitmq:priority must be a 32-bit integer"))?,
        None => 0,
    };

    let calls = &attaching.topology.calls;
    // The links of a session share one prefetch limit.
    let prefetch_id = u32::from(attaching.link.channel) + 1;
    calls.send_oneway(QueueRequest::SetPrefetch { prefetch_id, size: UNSETTLED_MAX });
    let consume = Consume {
        number: attaching.number,
        queue: queue.clone().into_bytes(),
        // Even if the client acknowledges nothing, a message can wait here and must be able to
        // return to its queue. The session acknowledges it when it is sent.
        no_ack: false,
        exclusive: access == Access::Exclusive,
        priority,
        prefetch_ids: vec![prefetch_id],
        needs_credit: true,
        selector,
    };

    let Err(cause) = calls.call(QueueRequest::Consume(consume)).await else {
        return Ok(());
    };
    let resource = Resource::Queue(queue.as_bytes());
    Err(if cause == RequestError::InUse {
        AmqpError::new(ReplyCode::ResourceLocked, resource.in_exclusive_use().text)
    } else {
        resource.rejected(&cause).with_method(CONSUME)
    })
}
