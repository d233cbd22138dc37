//! Gives policies RabbitMQ's meaning. Their settings are merged into the declared arguments, which
//! are then parsed again (ADR 82).
//!
//! One policy and one operator policy apply to a resource. For a limit, the lowest of the three values
//! wins. Otherwise the argument wins over the operator policy, and that over the policy.

use amqp_codec::{Table, TableRef, TableWriter, Value};
use broker_api::{AppliedPolicies, Declare, PolicyDefinition, PolicyValue, ResourcePolicy};

use crate::{arguments, exchange_arguments};

/// The types of resources, as the values of `apply-to` that select only them.
const CLASSIC: &str = "classic_queues";
const QUORUM: &str = "quorum_queues";
const STREAM: &str = "streams";
const EXCHANGE: &str = "exchanges";

/// Maximum length of a text value in bytes.
const TEXT_MAX: usize = 255;

/// Each key with an effect: its argument, its types of resources, and whether an operator policy can
/// have it.
const KEYS: &[(&str, &str, &[&str], bool)] = &[
    ("expires", "x-expires", &[CLASSIC, QUORUM], true),
    ("message-ttl", "x-message-ttl", &[CLASSIC, QUORUM], true),
    ("max-length", "x-max-length", &[CLASSIC, QUORUM], true),
    ("max-length-bytes", "x-max-length-bytes", &[CLASSIC, QUORUM, STREAM], true),
    ("overflow", "x-overflow", &[CLASSIC, QUORUM], true),
    ("dead-letter-exchange", DEAD_LETTER_EXCHANGE, &[CLASSIC, QUORUM], false),
    ("dead-letter-routing-key", DEAD_LETTER_KEY, &[CLASSIC, QUORUM], false),
    ("dead-letter-strategy", "x-dead-letter-strategy", &[QUORUM], false),
    ("delivery-limit", "x-delivery-limit", &[QUORUM], true),
    ("consumer-timeout", "x-consumer-timeout", &[CLASSIC, QUORUM, STREAM], false),
    ("max-age", "x-max-age", &[STREAM], false),
    ("alternate-exchange", "alternate-exchange", &[EXCHANGE], false),
];
const DEAD_LETTER_EXCHANGE: &str = "x-dead-letter-exchange";
const DEAD_LETTER_KEY: &str = "x-dead-letter-routing-key";

/// The keys that tune where and how RabbitMQ stores a queue. Clients cannot observe them, and here
/// every queue is stored and replicated in the same way.
const STORAGE_HINTS: &[&str] = &[
    "initial-cluster-size",
    "max-in-memory-bytes",
    "max-in-memory-length",
    "queue-leader-locator",
    "queue-master-locator",
    "queue-mode",
    "queue-version",
    "stream-filter-size-bytes",
    "stream-max-segment-size-bytes",
    "target-group-size",
];

/// Checks that a key is supported.
///
/// # Errors
///
/// Returns the reason if it is not.
pub fn check_policy_key(key: &str, is_operator: bool) -> Result<(), String> {
    match KEYS.iter().find(|(known, ..)| *known == key) {
        Some((.., false)) if is_operator => Err(format!("an operator policy cannot set {key}")),
        Some(_) => Ok(()),
        None if STORAGE_HINTS.contains(&key) => Ok(()),
        None if key.starts_with("ha-") => {
            Err(format!("{key} is not supported, because a cluster replicates every durable queue"))
        }
        None => Err(format!("{key} is not a supported policy setting")),
    }
}

/// Checks the keys, the values and the `apply-to` of a policy.
///
/// # Errors
///
/// Returns the reason for the first invalid one.
pub fn check_policy(policy: &ResourcePolicy) -> Result<(), String> {
    let apply_to = &*policy.apply_to;
    if !["all", "queues", CLASSIC, QUORUM, STREAM, EXCHANGE].contains(&apply_to) {
        return Err(format!(
            "cannot apply a policy to {apply_to:?}; use all, queues, {CLASSIC}, {QUORUM}, {STREAM} \
             or {EXCHANGE}"
        ));
    }
    for (key, value) in &policy.definition {
        check_policy_key(key, policy.is_operator)?;
        if matches!(value, PolicyValue::Text(text) if text.len() > TEXT_MAX) {
            return Err(format!("the value of {key} is longer than {TEXT_MAX} bytes"));
        }
        let Some((_, argument, kinds, _)) = KEYS.iter().find(|(known, ..)| known == key) else {
            continue;
        };
        let mut table = TableWriter::new().with(argument, to_value(value));
        if *argument == DEAD_LETTER_KEY {
            table.push(DEAD_LETTER_EXCHANGE.as_bytes(), Value::LongStr(b""));
        }
        if *kinds == [QUORUM] {
            table.push(b"x-queue-type", Value::LongStr(b"quorum"));
        } else if *kinds == [STREAM] {
            table.push(b"x-queue-type", Value::LongStr(b"stream"));
        }
        let error = match *kinds == [EXCHANGE] {
            true => exchange_arguments::exchange(table.view(), b"x", b"direct").err(),
            false => arguments::queue(table.view(), b"q", true, false).err(),
        };
        if let Some(error) = error {
            let reason = error.text.rsplit_once("': ").map_or(&*error.text, |(_, reason)| reason);
            return Err(format!("invalid value of {key}: {reason}"));
        }
    }
    Ok(())
}

fn to_value(value: &PolicyValue) -> Value<'_> {
    match value {
        PolicyValue::Number(number) => Value::I64(*number),
        PolicyValue::Text(text) => Value::LongStr(text.as_bytes()),
    }
}

/// Returns the lower limit. A negative number means no limit.
fn lower(one: i64, other: i64) -> i64 {
    one.cast_unsigned().min(other.cast_unsigned()).cast_signed()
}

/// Returns the declared arguments and the type of a resource to which policies can apply.
fn arguments_and_kind(declared: &Declare) -> Option<(Table, &'static str)> {
    let arguments = match declared {
        Declare::Queue(queue) => &queue.arguments,
        // The exchange that all protocols share has no options.
        Declare::Exchange(exchange) if exchange.name == "amq.topic" => return None,
        Declare::Exchange(exchange) => &exchange.arguments,
    };
    let arguments = Table::checked(arguments.clone()).ok()?;
    let kind = match arguments.view().get("x-queue-type") {
        _ if matches!(declared, Declare::Exchange(_)) => EXCHANGE,
        Some(Value::LongStr(b"quorum")) => QUORUM,
        Some(Value::LongStr(b"stream")) => STREAM,
        Some(_) | None => CLASSIC,
    };
    Some((arguments, kind))
}

/// Checks that a resource gets the value that the first of the `matching` policies has for `key`.
///
/// # Errors
///
/// Returns the reason if the resource's type, its arguments or an operator policy prevent that.
pub fn check_policy_effect(
    declared: &Declare,
    matching: &[&ResourcePolicy],
    key: &str,
) -> Result<(), String> {
    let (Some((arguments, kind)), Some(applied)) =
        (arguments_and_kind(declared), apply(declared, matching))
    else {
        return Err("no policy can apply to it".to_owned());
    };
    let Some(&(_, argument, ..)) =
        KEYS.iter().find(|(known, _, kinds, _)| *known == key && kinds.contains(&kind))
    else {
        return Err(format!("{key} has no effect on the type {kind}"));
    };
    let wanted = matching.first().and_then(|policy| policy.definition.get(key));
    if applied.definition.get(key) != wanted {
        let operator = applied.operator_policy.unwrap_or_default();
        return Err(format!("the operator policy {operator} overrides {key}"));
    }
    let merged = merge(arguments.view(), &applied.definition, kind);
    match merged.view().get(argument) {
        value if value == wanted.map(to_value) => Ok(()),
        Some(_) => Err(format!(
            "it was declared with {argument}, which a policy cannot replace and can only lower if \
             it is a limit"
        )),
        None => Err(format!("this value of {key} has no effect with its other settings")),
    }
}

/// Applies the first policy and the first operator policy that select the type of a resource.
pub(crate) fn apply(declared: &Declare, matching: &[&ResourcePolicy]) -> Option<AppliedPolicies> {
    let (arguments, kind) = arguments_and_kind(declared)?;
    let selects = |to: &str| to == kind || to == "all" || (to == "queues" && kind != EXCHANGE);
    let first = |flag| matching.iter().find(|it| it.is_operator == flag && selects(&it.apply_to));
    let policy = first(false);
    let operator = first(true).filter(|_| kind != EXCHANGE);
    policy.or(operator)?;
    let mut definition = policy.map(|policy| policy.definition.clone()).unwrap_or_default();
    for (key, value) in operator.iter().flat_map(|policy| &policy.definition) {
        let value = match (definition.get(key), value) {
            (Some(PolicyValue::Number(one)), PolicyValue::Number(other)) => {
                PolicyValue::Number(lower(*one, *other))
            }
            _ => value.clone(),
        };
        definition.insert(key.clone(), value);
    }
    let merged = merge(arguments.view(), &definition, kind);
    let mut effective = declared.clone();
    if let Declare::Queue(queue) = &mut effective {
        queue.options = arguments::queue(merged.view(), &queue.name, true, false).ok()?.options;
    } else if let Declare::Exchange(exchange) = &mut effective {
        let parsed = exchange_arguments::exchange(merged.view(), &exchange.name, &exchange.kind);
        exchange.options = parsed.ok()?.options;
    }
    let name = |policy: &&ResourcePolicy| policy.name.clone();
    let policy = policy.map(name);
    let operator_policy = operator.map(name);
    Some(AppliedPolicies { policy, operator_policy, definition, effective })
}

/// Returns the arguments with the settings that apply to a type of resource.
fn merge(arguments: TableRef<'_>, definition: &PolicyDefinition, kind: &str) -> TableWriter {
    let mut merged: Vec<_> = arguments.iter().filter(|(_, value)| *value != Value::Void).collect();
    for (key, argument, ..) in KEYS.iter().filter(|(_, _, kinds, _)| kinds.contains(&kind)) {
        let Some(value) = definition.get(*key).map(to_value) else { continue };
        let position = |name: &str| merged.iter().position(|(own, _)| *own == name.as_bytes());
        // A quorum queue cannot dead-letter the messages that it rejects.
        let is_unsupported = (kind == QUORUM && value == Value::LongStr(b"reject-publish-dlx"))
            || (*argument == DEAD_LETTER_KEY && position(DEAD_LETTER_EXCHANGE).is_none());
        match position(argument) {
            _ if is_unsupported => {}
            None => merged.push((argument.as_bytes(), value)),
            Some(at) => {
                if let (Some(one), Some(other)) = (merged[at].1.as_integer(), value.as_integer()) {
                    merged[at].1 = Value::I64(lower(one, other));
                }
            }
        }
    }
    let mut table = TableWriter::new();
    merged.into_iter().for_each(|(name, value)| table.push(name, value));
    table
}
