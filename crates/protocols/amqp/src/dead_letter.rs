//! The headers that the server adds to deliveries: the dead-letter history and the delivery count.
//!
//! | header | value |
//! |---|---|
//! | `x-death` | an array of tables, most recent first: count, exchange, original-expiration, queue, reason, routing-keys, time |
//! | `x-first-death-*`, `x-last-death-*` | the exchange, queue and reason of the first and the most recent event |
//! | `x-delivery-count` | the number of earlier deliveries, unless it is 0 |
//!
//! Headers with these names that the publisher set are replaced. As in RabbitMQ 4.0 and later, they
//! do not count as history.

use amqp_codec::table::ArrayWriter;
use amqp_codec::{Properties, PropertyView, Table, TableRef, TableWriter, Value};
use broker_api::Message;
use bytes::Bytes;
use model::record::{DeadLetterReason, Death};

use crate::bind;
use crate::exchange;
use crate::extra_keys;
use crate::field_map;

const DEATH: &[u8] = b"x-death";
const DELIVERY_COUNT: &[u8] = b"x-delivery-count";

/// Returns RabbitMQ's name of a reason.
pub fn reason(cause: DeadLetterReason) -> &'static [u8] {
    match cause {
        DeadLetterReason::Rejected => b"rejected",
        DeadLetterReason::Expired => b"expired",
        DeadLetterReason::MaxLength => b"maxlen",
        DeadLetterReason::DeliveryLimit => b"delivery_limit",
    }
}

/// Returns the dead-letter history, newest first.
pub fn deaths(message: &Message) -> &[Death] {
    message.record.properties.as_ref().map_or(&[], |properties| &properties.deaths)
}

/// Returns the properties with the dead-letter history and the delivery count added, where they
/// apply.
pub(crate) fn with_server_headers(
    plain: Properties,
    message: &Message,
    delivery_count: Option<u32>,
) -> Properties {
    let deaths = deaths(message);
    let delivery_count = delivery_count.filter(|count| *count > 0);
    if !has_server_headers(message, delivery_count) {
        return plain;
    }

    let mut view = plain.view();
    let mut headers = TableWriter::new();
    for (name, value) in view.headers.into_iter().flatten() {
        let replaced = (delivery_count.is_some() && name == DELIVERY_COUNT)
            || (!deaths.is_empty() && is_history(name));
        if !replaced {
            headers.push(name, value);
        }
    }

    if let Some(delivery_count) = delivery_count {
        headers.push(DELIVERY_COUNT, Value::I64(i64::from(delivery_count)));
    }
    if !deaths.is_empty() {
        put_history(&mut headers, deaths, view.headers);
        // A dead letter has no expiration. A message from AMQP still has it, because its properties
        // are stored as they were published.
        let is_from_amqp = field_map::raw_properties(&message.record).is_some();
        if is_from_amqp {
            view.expiration = None;
        }
    }
    let headers = headers.finish();
    PropertyView { headers: Some(headers.view()), ..view }.encode()
}

/// Returns `true` for the headers that the history replaces.
pub fn is_history(name: &[u8]) -> bool {
    name == DEATH || name.starts_with(b"x-first-death-") || name.starts_with(b"x-last-death-")
}

/// Adds `x-death` and the headers of the first and the last event. `deaths` has the newest event
/// first, and `original` has the publisher's headers.
fn put_history(headers: &mut TableWriter, deaths: &[Death], original: Option<TableRef<'_>>) {
    let mut entries = ArrayWriter::new();
    for death in deaths {
        // Only the first event lists the publisher's `CC` keys.
        let entry = entry(death, if death.first { original } else { None });
        entries.push(Value::Table(entry.view()));
    }
    headers.push(DEATH, Value::Array(entries.view()));

    let oldest = deaths.iter().find(|death| death.first).or(deaths.last());
    let newest = deaths.first();
    for (which, death) in [("first", oldest), ("last", newest)] {
        let Some(death) = death else { continue };
        let (exchange, _) = exchange::origin(&death.address);
        for (field, value) in
            [("exchange", exchange), ("queue", &death.queue[..]), ("reason", reason(death.reason))]
        {
            let name = format!("x-{which}-death-{field}");
            headers.push(name.as_bytes(), Value::LongStr(value));
        }
    }
}

/// Encodes one entry of `x-death`. Its routing keys include those in the `CC` of `headers`.
fn entry(death: &Death, headers: Option<TableRef<'_>>) -> Table {
    let (exchange, key) = exchange::origin(&death.address);
    let mut keys = ArrayWriter::new();
    keys.push(Value::LongStr(&key));
    if let Some(headers) = headers {
        for cc_key in extra_keys::visible(headers) {
            keys.push(Value::LongStr(cc_key));
        }
    }

    let mut entry = TableWriter::new()
        .with("count", Value::I64(i64::try_from(death.count).unwrap_or(i64::MAX)))
        .with("exchange", Value::LongStr(exchange));
    if let Some(ttl_ms) = death.ttl_ms {
        entry.push(b"original-expiration", Value::LongStr(ttl_ms.to_string().as_bytes()));
    }
    entry.push(b"queue", Value::LongStr(&death.queue));
    entry.push(b"reason", Value::LongStr(reason(death.reason)));
    entry.push(b"routing-keys", Value::Array(keys.view()));
    let seconds = u64::try_from(death.time_ms / 1000).unwrap_or(0);
    entry.push(b"time", Value::Timestamp(seconds));
    entry.finish()
}

/// Returns the headers to match against header bindings, as a consumer would see them. Returns
/// `None` for messages from other protocols.
pub(crate) fn routing_headers(message: &Message) -> Option<Vec<(Bytes, Bytes)>> {
    field_map::raw_properties(&message.record)?;
    let block = with_server_headers(field_map::properties(message, 0), message, None);
    Some(block.view().headers.map(bind::routing_headers).unwrap_or_default())
}

/// Returns `true` if [`with_server_headers`] changes the properties of a delivery.
pub(crate) fn has_server_headers(message: &Message, deliveries: Option<u32>) -> bool {
    !deaths(message).is_empty() || deliveries.is_some_and(|count| count > 0)
}

#[cfg(test)]
mod tests {
    use model::record::{Address, Exchange, Record};
    use model::render;

    use super::*;

    fn message(view: &PropertyView<'_>, deaths: Vec<Death>) -> Message {
        let mut record = field_map::to_record(&view.encode(), Bytes::from("x"), 0);
        record.properties_mut().deaths = deaths;
        Message::new(Address::Queue(Bytes::from("q")), record, None)
    }

    fn delivered_properties(message: &Message, deliveries: Option<u32>) -> Properties {
        with_server_headers(field_map::properties(message, 0), message, deliveries)
    }

    fn rejected() -> Death {
        let subject = render::amqp::parse(b"k.1").expect("a subject");
        Death {
            queue: Bytes::from("jobs"),
            reason: DeadLetterReason::Rejected,
            count: 2,
            time_ms: 1_700_000_000_999,
            address: Address::Subject(Exchange::named("exchange/work"), subject),
            ttl_ms: Some(500),
            first: true,
        }
    }

    #[test]
    fn x_death_has_rabbitmq_format() {
        let later = Death {
            queue: Bytes::from("retry"),
            reason: DeadLetterReason::Expired,
            count: 1,
            time_ms: 1_700_000_001_000,
            address: Address::Queue(Bytes::from("retry")),
            ttl_ms: None,
            first: false,
        };
        let own = TableWriter::new()
            .with("mine", Value::I8(1))
            .with("x-death", Value::LongStr(b"made up"))
            .finish();
        let view = PropertyView {
            headers: Some(own.view()),
            expiration: Some(b"500"),
            delivery_mode: Some(2),
            ..PropertyView::default()
        };
        let block = delivered_properties(&message(&view, vec![later, rejected()]), None);
        let view = block.view();
        assert_eq!((view.expiration, view.delivery_mode), (None, Some(2)));
        let headers = view.headers.expect("headers");
        assert_eq!(headers.get("mine"), Some(Value::I8(1)));
        let text = |name: &str| match headers.get(name) {
            Some(Value::LongStr(text)) => String::from_utf8_lossy(text).into_owned(),
            other => panic!("{name}: {other:?}"),
        };
        assert_eq!(text("x-first-death-exchange"), "work");
        assert_eq!(text("x-first-death-queue"), "jobs");
        assert_eq!(text("x-first-death-reason"), "rejected");
        assert_eq!(text("x-last-death-queue"), "retry");
        let Some(Value::Array(entries)) = headers.get("x-death") else { panic!("x-death") };
        let tables: Vec<_> = entries.iter().collect();
        let Some(Value::Table(table)) = tables.get(1).copied() else { panic!("two tables") };
        let names: Vec<_> = table.iter().map(|(name, _)| name).collect();
        let expected: [&[u8]; 7] = [
            b"count",
            b"exchange",
            b"original-expiration",
            b"queue",
            b"reason",
            b"routing-keys",
            b"time",
        ];
        assert_eq!(names, expected);
        assert_eq!(table.get("count"), Some(Value::I64(2)));
        assert_eq!(table.get("time"), Some(Value::Timestamp(1_700_000_000)));
        assert_eq!(table.get("original-expiration"), Some(Value::LongStr(b"500")));
        let Some(Value::Array(keys)) = table.get("routing-keys") else { panic!("keys") };
        assert_eq!(keys.iter().collect::<Vec<_>>(), [Value::LongStr(b"k.1")]);
    }

    #[test]
    fn delivery_count_header_is_added_when_the_queue_reports_it() {
        let plain = message(&PropertyView::default(), Vec::new());
        assert_eq!(delivered_properties(&plain, None).view().headers, None);
        assert_eq!(delivered_properties(&plain, Some(0)).view().headers, None);
        for count in [1, 3] {
            let block = delivered_properties(&plain, Some(count));
            let headers = block.view().headers.expect("headers");
            assert_eq!(headers.get("x-delivery-count"), Some(Value::I64(count.into())));
        }
    }

    #[test]
    fn routing_headers_include_dead_letter_history_of_amqp_messages() {
        let dead = message(&PropertyView::default(), vec![rejected()]);
        let attributes = routing_headers(&dead).expect("an AMQP message");
        let names: Vec<_> = attributes.iter().map(|(name, _)| &name[..]).collect();
        assert!(names.contains(&&b"x-first-death-reason"[..]), "{names:?}");
        let subject = render::amqp::parse(b"a").expect("a subject");
        let foreign = Message::new(Address::shared(subject), Record::default(), None);
        assert_eq!(routing_headers(&foreign), None);
    }
}
