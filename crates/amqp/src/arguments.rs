//! Validates and compares the x-arguments of queues, exchanges and consumers.
//!
//! An argument with an invalid type or value gets RabbitMQ's error (406). An argument that requests
//! an unsupported feature is rejected with 540, unless its value disables the feature. As in
//! RabbitMQ, unknown arguments are accepted and ignored, also in equivalence checks.
//!
//! Classic and quorum queues have the same implementation: one copy that is synced before it is
//! confirmed. Each type therefore accepts the other's arguments (`x-max-priority`,
//! `x-delivery-limit`). A quorum queue also stores transient messages.

use amqp_codec::{Table, TableRef, TableWriter, Value};
use bytes::Bytes;
use model::record::Address;
use protocol::{DeadLetter, ExchangeDeclaration, Overflow, QueueDeclaration, QueueOptions};

use crate::error::{AmqpError, Resource, quoted};
use crate::exchange;

/// The maximum TTL: ten years, as in RabbitMQ.
const MILLISECONDS_MAX: i64 = 315_360_000_000;

/// The type and range of an argument's value.
#[derive(Clone, Copy, Debug)]
enum ArgumentType {
    /// An integer with this minimum.
    Integer(i64),
    /// A duration in milliseconds with this minimum.
    Milliseconds(i64),
    /// A priority of at most 255.
    Priority,
    Text,
    /// The name of an exchange.
    Exchange,
    Bool,
    /// One of the listed strings, with RabbitMQ's error name for any other string.
    Enumerated(&'static [&'static str], &'static str),
}

/// Whether this server implements an argument.
#[derive(Clone, Copy, Debug)]
enum Support {
    /// The argument is supported and is part of the equivalence check.
    Compared,
    /// The argument is not supported.
    Unsupported,
    /// The argument is accepted only with this value, which disables the feature.
    OnlyText(&'static str),
}

/// The known queue arguments, in the order in which RabbitMQ validates and compares them.
const QUEUE_ARGUMENTS: &[(&str, ArgumentType, Support)] = &[
    ("x-expires", ArgumentType::Milliseconds(1), Support::Compared),
    ("x-message-ttl", ArgumentType::Milliseconds(0), Support::Compared),
    ("x-dead-letter-exchange", ArgumentType::Exchange, Support::Compared),
    ("x-dead-letter-routing-key", ArgumentType::Text, Support::Compared),
    (
        "x-dead-letter-strategy",
        ArgumentType::Enumerated(&["at-most-once", "at-least-once"], "invalid_dlx_strategy"),
        Support::Compared,
    ),
    ("x-max-length", ArgumentType::Integer(0), Support::Compared),
    ("x-max-length-bytes", ArgumentType::Integer(0), Support::Compared),
    ("x-max-priority", ArgumentType::Priority, Support::Compared),
    (
        "x-overflow",
        ArgumentType::Enumerated(
            &["drop-head", "reject-publish", "reject-publish-dlx"],
            "invalid_overflow",
        ),
        Support::Compared,
    ),
    ("x-single-active-consumer", ArgumentType::Bool, Support::Compared),
    ("x-delivery-limit", ArgumentType::Integer(-1), Support::Compared),
    ("x-delayed-retry-type", ArgumentType::Text, Support::OnlyText("disabled")),
    ("x-consumer-timeout", ArgumentType::Integer(0), Support::Unsupported),
    ("x-consumer-disconnected-timeout", ArgumentType::Integer(0), Support::Unsupported),
    ("x-max-age", ArgumentType::Text, Support::Unsupported),
    ("x-stream-max-segment-size-bytes", ArgumentType::Integer(0), Support::Unsupported),
    ("x-stream-filter-size-bytes", ArgumentType::Integer(0), Support::Unsupported),
];

/// The consumer arguments that RabbitMQ rejects on classic and quorum queues.
const STREAM_CONSUMER_ARGUMENTS: [&str; 3] =
    ["x-stream-offset", "x-stream-filter", "x-stream-match-unfiltered"];

/// The argument that selects one of RabbitMQ's queue types.
const QUEUE_TYPE: &str = "x-queue-type";
const CLASSIC: &[u8] = b"classic";
const QUORUM: &[u8] = b"quorum";
const STREAM: &[u8] = b"stream";

fn check_type(
    object: &Resource<'_>,
    name: &str,
    argument_type: ArgumentType,
    value: Value<'_>,
) -> Result<(), AmqpError> {
    let invalid = |reason: &str| Err(object.invalid_argument(name, reason));
    let unacceptable = || invalid(&format!("{{unacceptable_type,{}}}", value.type_name()));
    let integer = |min: i64| match value.as_integer() {
        None => invalid(&format!("\"expected integer, got {}\"", value.type_name())).map(|()| 0),
        Some(number) if number < 0 && number < min => {
            invalid(&format!("{{value_negative,{number}}}")).map(|()| 0)
        }
        Some(number) => Ok(number),
    };
    match argument_type {
        ArgumentType::Integer(min) => integer(min).map(|_| ()),
        ArgumentType::Milliseconds(min) => match integer(0)? {
            0 if min > 0 => invalid("{value_zero,0}"),
            number if number > MILLISECONDS_MAX => {
                invalid(&format!("{{value_too_large,{number}}}"))
            }
            _ => Ok(()),
        },
        ArgumentType::Priority => match integer(0)? {
            number if number > 255 => invalid(&format!("{{max_value_exceeded,{number}}}")),
            _ => Ok(()),
        },
        ArgumentType::Text if text_of(value).is_some() => Ok(()),
        ArgumentType::Text => unacceptable(),
        ArgumentType::Exchange if text_of(value).is_some() => Ok(()),
        ArgumentType::Exchange => Err(object.invalid_type(name, value.type_name())),
        ArgumentType::Enumerated(allowed, otherwise) => match text_of(value) {
            Some(text) if allowed.iter().any(|one| one.as_bytes() == text) => Ok(()),
            Some(_) => invalid(otherwise),
            None => unacceptable(),
        },
        ArgumentType::Bool if matches!(value, Value::Bool(_)) => Ok(()),
        ArgumentType::Bool => unacceptable(),
    }
}

fn text_of(value: Value<'_>) -> Option<&[u8]> {
    if let Value::LongStr(text) = value { Some(text) } else { None }
}

fn is_supported(support: Support, value: Value<'_>) -> bool {
    match support {
        Support::Compared => true,
        Support::Unsupported => false,
        Support::OnlyText(text) => value == Value::LongStr(text.as_bytes()),
    }
}

/// The validated arguments of a queue.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct QueueArguments {
    /// The arguments that are part of the equivalence check, in canonical order.
    pub(crate) compared: Bytes,
    pub(crate) options: Option<Box<QueueOptions>>,
}

/// Validates the arguments of a queue.
///
/// # Errors
///
/// Returns 406 for an invalid value and 540 for an unsupported feature.
pub(crate) fn queue(
    arguments: TableRef<'_>,
    name: &[u8],
    durable: bool,
    exclusive: bool,
) -> Result<QueueArguments, AmqpError> {
    let object = Resource::Queue(name);
    for (argument, argument_type, _) in QUEUE_ARGUMENTS {
        if let Some(value) = arguments.get(argument) {
            check_type(&object, argument, *argument_type, value)?;
        }
    }
    if arguments.get("x-dead-letter-routing-key").is_some()
        && arguments.get("x-dead-letter-exchange").is_none()
    {
        let argument = "x-dead-letter-routing-key";
        return Err(object.invalid_argument(argument, "routing_key_but_no_dlx_defined"));
    }
    let quorum = is_quorum(&object, arguments)?;
    for (argument, _, support) in QUEUE_ARGUMENTS {
        if let Some(value) = arguments.get(argument)
            && !is_supported(*support, value)
        {
            return Err(object.unsupported_argument(argument));
        }
    }
    for (property, wrong) in [("exclusive-owner", exclusive), ("non-durable", !durable)] {
        if quorum && wrong {
            return Err(object.invalid_property(property));
        }
    }
    let mut compared = TableWriter::new();
    for (argument, _, support) in QUEUE_ARGUMENTS {
        if let (Some(value), Support::Compared) = (arguments.get(argument), support) {
            compared.push(argument.as_bytes(), value);
        }
    }
    if quorum {
        compared.push(QUEUE_TYPE.as_bytes(), Value::LongStr(QUORUM));
    }
    let options = options(arguments, quorum)?;
    Ok(QueueArguments {
        compared: compared.finish().as_bytes().clone(),
        options: (options != QueueOptions::default()).then(|| Box::new(options)),
    })
}

/// Returns the encoded arguments with which a client would request these length, size and TTL
/// limits, and this dead-letter queue.
pub fn queue_arguments(limits: &QueueOptions) -> Bytes {
    let number = |number: u64| Value::I64(i64::try_from(number).unwrap_or(i64::MAX));
    let dead_letter_queue = match &limits.dead_letter {
        Some(DeadLetter::To(Address::Queue(name))) => Some(&name[..]),
        Some(_) | None => None,
    };
    let arguments = [
        ("x-message-ttl", limits.message_ttl_ms.map(number)),
        ("x-dead-letter-exchange", dead_letter_queue.map(|_| Value::LongStr(b""))),
        ("x-dead-letter-routing-key", dead_letter_queue.map(Value::LongStr)),
        ("x-max-length", limits.max_messages.map(number)),
        ("x-max-length-bytes", limits.max_bytes.map(number)),
    ];
    let mut compared = TableWriter::new();
    for (name, value) in arguments {
        if let Some(value) = value {
            compared.push(name.as_bytes(), value);
        }
    }
    if limits.overflow == Overflow::RejectPublish {
        compared.push(b"x-overflow", Value::LongStr(b"reject-publish"));
    }
    compared.finish().as_bytes().clone()
}

fn is_quorum(object: &Resource<'_>, arguments: TableRef<'_>) -> Result<bool, AmqpError> {
    match arguments.get(QUEUE_TYPE) {
        None | Some(Value::LongStr(CLASSIC)) => Ok(false),
        Some(Value::LongStr(QUORUM)) => Ok(true),
        Some(Value::LongStr(STREAM)) => Err(object.unsupported_argument(QUEUE_TYPE)),
        Some(Value::LongStr(other)) => {
            let other = String::from_utf8_lossy(other);
            let reason = format!("\"unsupported queue type '{other}'\"");
            Err(object.invalid_argument(QUEUE_TYPE, &reason))
        }
        Some(value) => {
            let reason = format!("{{unacceptable_type,{}}}", value.type_name());
            Err(object.invalid_argument(QUEUE_TYPE, &reason))
        }
    }
}

/// Converts validated arguments to queue options.
fn options(arguments: TableRef<'_>, quorum: bool) -> Result<QueueOptions, AmqpError> {
    let number = |name: &str| {
        let number = arguments.get(name).and_then(|value| value.as_integer());
        number.and_then(|number| u64::try_from(number).ok())
    };
    let text = |name: &str| arguments.get(name).and_then(text_of);
    let single_active = arguments.get("x-single-active-consumer") == Some(Value::Bool(true));
    let delivery_limit = number("x-delivery-limit");
    let key = text("x-dead-letter-routing-key");
    let dead_letter = text("x-dead-letter-exchange")
        .map(|exchange| exchange::dead_letter(exchange, key))
        .transpose()?;
    Ok(QueueOptions {
        message_ttl_ms: number("x-message-ttl"),
        unused_ms: number("x-expires"),
        dead_letter,
        max_messages: number("x-max-length"),
        max_bytes: number("x-max-length-bytes"),
        overflow: match text("x-overflow") {
            Some(b"reject-publish") => Overflow::RejectPublish,
            Some(b"reject-publish-dlx") => Overflow::RejectPublishDlx,
            Some(_) | None => Overflow::DropHead,
        },
        max_priority: number("x-max-priority")
            .and_then(|max| u8::try_from(max).ok())
            .filter(|max| *max > 0),
        single_active,
        no_pull: single_active && quorum,
        delivery_limit: delivery_limit.map(|limit| u32::try_from(limit).unwrap_or(u32::MAX)),
        report_delivery_count: quorum || delivery_limit.is_some(),
        store_all: quorum,
        keep_dead_letters: text("x-dead-letter-strategy") == Some(&b"at-least-once"[..]),
    })
}

/// Validates the arguments of an exchange. None of them is part of the equivalence check.
///
/// # Errors
///
/// Returns 406 for an invalid value and 540 for an unsupported feature.
pub(crate) fn exchange(arguments: TableRef<'_>, name: &[u8]) -> Result<Bytes, AmqpError> {
    let object = Resource::Exchange(name);
    let argument = "alternate-exchange";
    if let Some(value) = arguments.get(argument) {
        check_type(&object, argument, ArgumentType::Text, value)?;
        return Err(object.unsupported_argument(argument));
    }
    Ok(Bytes::new())
}

/// Validates the arguments of a consumer and returns its priority.
///
/// # Errors
///
/// Returns 406 if the priority is not an integer or an argument needs a stream queue, and 540 for
/// an unsupported feature.
pub(crate) fn consumer(arguments: TableRef<'_>, queue: &[u8]) -> Result<i32, AmqpError> {
    let object = Resource::Queue(queue);
    if arguments.get("x-consumer-timeout").is_some() {
        return Err(object.unsupported_argument("x-consumer-timeout"));
    }
    if let Some(name) = STREAM_CONSUMER_ARGUMENTS.iter().find(|name| arguments.get(name).is_some())
    {
        return Err(object.invalid_argument(name, "only stream queues support it"));
    }
    let Some(value) = arguments.get("x-priority") else { return Ok(0) };
    check_type(&object, "x-priority", ArgumentType::Integer(i64::MIN), value)?;
    let priority = value.as_integer().unwrap_or_default();
    Ok(i32::try_from(priority).unwrap_or(if priority < 0 { i32::MIN } else { i32::MAX }))
}

/// Returns the error for the first difference between a declaration and the existing queue, or
/// `None` if they are equivalent.
pub(crate) fn queue_difference(
    requested: &QueueDeclaration,
    current: &QueueDeclaration,
) -> Option<AmqpError> {
    let object = Resource::Queue(&requested.name);
    if requested.exclusive != current.exclusive {
        return Some(object.locked());
    }
    let flags = [
        ("durable", requested.durable, current.durable),
        ("auto_delete", requested.auto_delete, current.auto_delete),
    ];
    for (field, received, existing) in flags {
        if received != existing {
            return Some(object.inequivalent(field, &quoted(received), &quoted(existing)));
        }
    }
    let tables = [&requested.arguments, &current.arguments]
        .map(|arguments| Table::checked(arguments.clone()).unwrap_or_default());
    let names = QUEUE_ARGUMENTS.iter().map(|(name, ..)| *name).chain([QUEUE_TYPE]);
    for name in names {
        let [received, existing] = [tables[0].view().get(name), tables[1].view().get(name)];
        match (received, existing) {
            (None, None) => {}
            (Some(received), Some(existing)) => {
                if !is_same(received, existing) {
                    let (received, existing) = (display_value(received), display_value(existing));
                    return Some(object.inequivalent(name, &quoted(received), &quoted(existing)));
                }
            }
            (received, existing) => {
                return Some(object.inequivalent(name, &with_type(received), &with_type(existing)));
            }
        }
    }
    None
}

/// Compares two values, treating integers of different widths as equal.
fn is_same(one: Value<'_>, other: Value<'_>) -> bool {
    match (one.as_integer(), other.as_integer()) {
        (Some(one), Some(other)) => one == other,
        _ => one == other,
    }
}

fn display_value(value: Value<'_>) -> String {
    if let Value::Bool(flag) = value {
        return flag.to_string();
    }
    match (text_of(value), value.as_integer()) {
        (Some(text), _) => String::from_utf8_lossy(text).into_owned(),
        (None, number) => number.map(|number| number.to_string()).unwrap_or_default(),
    }
}

fn with_type(value: Option<Value<'_>>) -> String {
    value.map_or_else(
        || "none".to_owned(),
        |value| format!("the value '{}' of type '{}'", display_value(value), value.type_name()),
    )
}

/// Returns the error for the first difference between a declaration and the existing exchange, or
/// `None` if they are equivalent.
pub(crate) fn exchange_difference(
    requested: &ExchangeDeclaration,
    current: &ExchangeDeclaration,
) -> Option<AmqpError> {
    let object = Resource::Exchange(&requested.name);
    if requested.kind != current.kind {
        let text = |kind: &Bytes| quoted(String::from_utf8_lossy(kind));
        return Some(object.inequivalent("type", &text(&requested.kind), &text(&current.kind)));
    }
    let flags = [
        ("durable", requested.durable, current.durable),
        ("auto_delete", requested.auto_delete, current.auto_delete),
        ("internal", requested.internal, current.internal),
    ];
    flags.into_iter().find(|(_, received, existing)| received != existing).map(
        |(field, received, existing)| {
            object.inequivalent(field, &quoted(received), &quoted(existing))
        },
    )
}

#[cfg(test)]
mod tests {
    use amqp_codec::ReplyCode;
    use model::record::{Address, Exchange};
    use model::render;
    use protocol::DeadLetter;

    use super::*;

    fn checked(table: &TableWriter) -> Result<QueueArguments, (ReplyCode, String)> {
        queue(table.view(), b"q1", true, false).map_err(|error| (error.code, error.text))
    }

    fn declare(name: &str, value: Value<'_>) -> Result<QueueArguments, (ReplyCode, String)> {
        checked(&TableWriter::new().with(name, value))
    }

    fn options_of(table: &TableWriter) -> QueueOptions {
        *checked(table).expect("accepted").options.expect("options")
    }

    #[test]
    fn invalid_queue_arguments_get_rabbitmq_errors() {
        let invalid = |name: &str, value, reason: &str| {
            let text = format!("invalid arg '{name}' for queue 'q1' in vhost '/': {reason}");
            assert_eq!(declare(name, value), Err((ReplyCode::PreconditionFailed, text)));
        };
        let text = Value::LongStr(b"zz");
        let key = "x-dead-letter-routing-key";
        invalid("x-message-ttl", text, "\"expected integer, got longstr\"");
        invalid("x-message-ttl", Value::I32(-1), "{value_negative,-1}");
        invalid("x-message-ttl", Value::I64(1 << 62), "{value_too_large,4611686018427387904}");
        invalid("x-expires", Value::I32(0), "{value_zero,0}");
        invalid("x-max-length", Value::I32(-1), "{value_negative,-1}");
        invalid("x-max-priority", Value::I32(256), "{max_value_exceeded,256}");
        invalid("x-overflow", text, "invalid_overflow");
        invalid("x-overflow", Value::I32(1), "{unacceptable_type,signedint}");
        invalid("x-single-active-consumer", text, "{unacceptable_type,longstr}");
        invalid("x-dead-letter-strategy", text, "invalid_dlx_strategy");
        invalid(key, Value::I32(1), "{unacceptable_type,signedint}");
        invalid(key, text, "routing_key_but_no_dlx_defined");
        invalid("x-delivery-limit", Value::I32(-2), "{value_negative,-2}");
        invalid("x-queue-type", text, "\"unsupported queue type 'zz'\"");
        invalid("x-queue-type", Value::I32(5), "{unacceptable_type,signedint}");
        let text = "invalid type 'signedint' for arg 'x-dead-letter-exchange' in queue 'q1' in \
                    vhost '/'";
        let got = declare("x-dead-letter-exchange", Value::I32(1));
        assert_eq!(got, Err((ReplyCode::PreconditionFailed, text.to_owned())));
    }

    #[test]
    fn unsupported_queue_arguments_are_rejected_and_neutral_ones_accepted() {
        let rejected = |name, value| declare(name, value).expect_err("rejected").0;
        for (name, value) in [
            ("x-max-age", Value::LongStr(b"7D")),
            ("x-consumer-timeout", Value::I32(60_000)),
            ("x-queue-type", Value::LongStr(b"stream")),
        ] {
            assert_eq!(rejected(name, value), ReplyCode::NotImplemented, "{name}");
        }
        for (name, value) in [
            ("x-queue-mode", Value::LongStr(b"lazy")),
            ("x-queue-type", Value::LongStr(b"classic")),
            ("x-something-of-mine", Value::Void),
        ] {
            assert_eq!(declare(name, value), Ok(QueueArguments::default()), "{name}");
        }
        for (name, value) in [
            ("x-single-active-consumer", Value::Bool(false)),
            ("x-overflow", Value::LongStr(b"drop-head")),
            ("x-delivery-limit", Value::I32(-1)),
            ("x-max-priority", Value::I32(0)),
        ] {
            let got = declare(name, value).expect("accepted");
            assert_eq!(got.options, None, "{name} sets no option");
            assert!(!got.compared.is_empty(), "{name} is still compared");
        }
    }

    #[test]
    fn queue_arguments_map_to_options() {
        let table = TableWriter::new()
            .with("x-message-ttl", Value::I32(0))
            .with("x-expires", Value::I64(60_000))
            .with("x-max-length", Value::U8(3))
            .with("x-max-length-bytes", Value::I32(4))
            .with("x-overflow", Value::LongStr(b"reject-publish-dlx"))
            .with("x-max-priority", Value::I32(10))
            .with("x-delivery-limit", Value::I32(5))
            .with("x-single-active-consumer", Value::Bool(true));
        let expected = QueueOptions {
            message_ttl_ms: Some(0),
            unused_ms: Some(60_000),
            dead_letter: None,
            max_messages: Some(3),
            max_bytes: Some(4),
            overflow: Overflow::RejectPublishDlx,
            max_priority: Some(10),
            single_active: true,
            no_pull: false,
            delivery_limit: Some(5),
            report_delivery_count: true,
            store_all: false,
            keep_dead_letters: false,
        };
        assert_eq!(options_of(&table), expected);
        let quorum = TableWriter::new()
            .with("x-queue-type", Value::LongStr(b"quorum"))
            .with("x-single-active-consumer", Value::Bool(true));
        let quorum = quorum.with("x-dead-letter-strategy", Value::LongStr(b"at-least-once"));
        let quorum = options_of(&quorum);
        assert!(quorum.store_all && quorum.keep_dead_letters);
        assert!(quorum.report_delivery_count && quorum.no_pull && quorum.delivery_limit.is_none());
    }

    #[test]
    fn dead_letter_arguments_select_the_destination() {
        let to = |exchange: &[u8], key: Option<&[u8]>| {
            let mut table =
                TableWriter::new().with("x-dead-letter-exchange", Value::LongStr(exchange));
            if let Some(key) = key {
                table.push(b"x-dead-letter-routing-key", Value::LongStr(key));
            }
            options_of(&table).dead_letter.expect("a destination")
        };
        let subject = render::amqp::parse(b"a.b").expect("a subject");
        let (dlx, private) = (Exchange::named("exchange/dlx"), Exchange::named("amqp"));
        let within = |exchange| DeadLetter::Within { exchange, private: private.clone() };
        assert_eq!(to(b"", None), DeadLetter::ByName);
        assert_eq!(to(b"", Some(b"q")), DeadLetter::To(Address::Queue(Bytes::from("q"))));
        assert_eq!(to(b"dlx", None), within(dlx.clone()));
        assert_eq!(to(b"amq.topic", None), within(Exchange::SHARED));
        assert_eq!(to(b"dlx", Some(b"a.b")), DeadLetter::To(Address::Subject(dlx, subject)));
    }

    #[test]
    fn quorum_queue_must_be_durable_and_not_exclusive() {
        let table = TableWriter::new().with("x-queue-type", Value::LongStr(b"quorum"));
        let text = |durable, exclusive| {
            let checked = queue(table.view(), b"q", durable, exclusive);
            checked.map_err(|error| error.text)
        };
        assert!(text(true, false).is_ok());
        let invalid = |property: &str| {
            Err(format!("invalid property '{property}' for queue 'q' in vhost '/'"))
        };
        assert_eq!(text(false, false), invalid("non-durable"));
        assert_eq!(text(true, true), invalid("exclusive-owner"));
    }

    fn declaration(table: &TableWriter) -> QueueDeclaration {
        let arguments = checked(table).expect("accepted");
        QueueDeclaration {
            name: Bytes::from("pq"),
            durable: true,
            exclusive: false,
            auto_delete: false,
            arguments: arguments.compared,
            options: arguments.options,
        }
    }

    #[test]
    fn inequivalent_arguments_get_rabbitmq_errors() {
        let differs = |requested: &QueueDeclaration, current: &QueueDeclaration| {
            let error = queue_difference(requested, current).expect("differs");
            let (_, text) =
                error.text.split_once("'pq' in vhost '/': ").expect("the error names the queue");
            text.to_owned()
        };
        let plain = declaration(&TableWriter::new());
        let transient = QueueDeclaration { durable: false, ..plain.clone() };
        assert_eq!(differs(&transient, &plain), "received 'false' but current is 'true'");
        assert_eq!(queue_difference(&plain, &plain), None);
        let with = |name, value| declaration(&TableWriter::new().with(name, value));
        let quorum = with("x-queue-type", Value::LongStr(b"quorum"));
        assert_eq!(
            differs(&quorum, &plain),
            "received the value 'quorum' of type 'longstr' but current is none"
        );
        let ttl = |value| with("x-message-ttl", value);
        assert_eq!(
            differs(&plain, &ttl(Value::I32(5000))),
            "received none but current is the value '5000' of type 'signedint'"
        );
        assert_eq!(
            differs(&ttl(Value::I32(6000)), &ttl(Value::I32(5000))),
            "received '6000' but current is '5000'"
        );
        assert_eq!(queue_difference(&ttl(Value::I64(5000)), &ttl(Value::I32(5000))), None);
        let single = |flag| with("x-single-active-consumer", Value::Bool(flag));
        assert_eq!(
            differs(&single(false), &single(true)),
            "received 'false' but current is 'true'"
        );
    }

    #[test]
    fn encoded_limits_equal_the_arguments_of_a_client() {
        let table = TableWriter::new()
            .with("x-overflow", Value::LongStr(b"reject-publish"))
            .with("x-max-length", Value::I64(7))
            .with("x-max-length-bytes", Value::I64(70))
            .with("x-message-ttl", Value::I64(700));
        let parsed = checked(&table).expect("accepted");
        let limits = parsed.options.expect("limits");
        assert_eq!(queue_arguments(&limits), parsed.compared);
        let plain = checked(&TableWriter::new()).expect("accepted");
        assert_eq!(queue_arguments(&QueueOptions::default()), plain.compared);
    }

    #[test]
    fn stream_consumer_arguments_are_rejected() {
        for name in STREAM_CONSUMER_ARGUMENTS {
            let table = TableWriter::new().with(name, Value::LongStr(b"first"));
            let error = consumer(table.view(), b"q").expect_err("rejected");
            assert_eq!(error.code, ReplyCode::PreconditionFailed, "{name}");
        }
    }

    #[test]
    fn consumer_priority_accepts_any_integer_width() {
        let of = |value| consumer(TableWriter::new().with("x-priority", value).view(), b"q");
        assert_eq!(of(Value::I8(-3)), Ok(-3));
        assert_eq!(of(Value::I64(i64::MAX)), Ok(i32::MAX));
        assert!(of(Value::LongStr(b"1")).is_err());
    }
}
