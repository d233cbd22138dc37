//! Describes what a change has changed, as in `max_records: none -> 5; grants: +allow all queue a`.
//!
//! A new object is compared with the default settings.

use std::collections::BTreeSet;
use std::fmt::{Debug, Display};

use broker_api::{
    BindTarget, Binding, ConsumerConfig, DeadLetter, PurgeSelector, PurgeStream, QueueOptions,
    RecordRules, Retention, StreamOptions,
};
use bytes::Bytes;
use catalog::Stream;
use model::filter::Filter;
use model::record::{Address, Exchange};
use security::{AccessPolicy, Credential, Grantee, User};

use crate::routing::bindings::declared_name;
use crate::routing::groups::queue_label;

/// Maximum number of offsets that the event of a deletion lists.
const OFFSETS_MAX: usize = 32;

#[derive(Default)]
struct Differences(Vec<String>);

impl Differences {
    fn add(&mut self, name: &str, old: &dyn Debug, new: &dyn Debug) {
        self.0.push(format!("{name}: {} -> {}", value_text(old), value_text(new)));
    }

    fn add_set(&mut self, name: &str, old: &BTreeSet<String>, new: &BTreeSet<String>) {
        let added = new.difference(old).map(|item| format!("+{item}"));
        let removed = old.difference(new).map(|item| format!("-{item}"));
        let items: Vec<_> = added.chain(removed).collect();
        if !items.is_empty() {
            self.0.push(format!("{name}: {}", items.join(", ")));
        }
    }

    fn finish(self) -> String {
        self.0.join("; ")
    }
}

/// Adds those of the listed fields that differ.
macro_rules! compare {
    ($changes:ident, $old:expr, $new:expr; $($field:ident)*) => {$(
        if $old.$field != $new.$field {
            $changes.add(stringify!($field), &$old.$field, &$new.$field);
        }
    )*};
}

fn value_text(value: &dyn Debug) -> String {
    let text = format!("{value:?}");
    let inner = text.strip_prefix("Some(").and_then(|rest| rest.strip_suffix(')'));
    inner.unwrap_or(if text == "None" { "none" } else { &text }).to_owned()
}

fn texts(items: impl IntoIterator<Item = impl Display>) -> BTreeSet<String> {
    items.into_iter().map(|item| item.to_string()).collect()
}

/// Returns a filter in the spelling of a protocol, or else in the canonical one.
fn spelled(filter: &Filter, spelling: Option<Bytes>) -> String {
    spelling.map_or_else(|| filter.to_string(), |text| String::from_utf8_lossy(&text).into_owned())
}

fn dotted(filters: &[Filter]) -> BTreeSet<String> {
    filters.iter().map(|filter| spelled(filter, filter.to_nats().ok())).collect()
}

/// Describes the changed settings of a stream for its audit event. A new stream has no `old`
/// version, and is compared with the defaults.
pub(crate) fn of_stream(old: Option<&Stream>, new: &Stream) -> String {
    let mut changes = Differences::default();
    if old.is_none() {
        changes.0.push(format!("partitions: {}; durability: {:?}", new.logs.len(), new.durability));
    }

    let filters = |stream: &Stream| match new.options.private_exchange {
        Some(_) => dotted(&stream.filters),
        None => texts(&stream.filters),
    };
    changes.add_set("filters", &old.map(filters).unwrap_or_default(), &filters(new));

    let retention = old.map_or_else(Retention::default, |old| old.retention.clone());
    compare!(changes, retention, new.retention;
        max_age_ms max_bytes max_records max_per_subject discard_new keep_unread cleanup compaction
        max_message_bytes max_pinned_bytes max_pinned_age_ms local_max_age_ms local_max_bytes
        is_bucket_stream);

    let no_rules = RecordRules::default();
    let rules = retention.rules.as_deref().unwrap_or(&no_rules);
    let new_rules = new.retention.rules.as_deref().unwrap_or(&no_rules);
    compare!(changes, rules, new_rules;
        compression uses_append_time max_past_ms max_future_ms min_in_sync_replicas erase_within_ms
        producer_expiration_ms schema);

    let options = old.map(|old| old.options.clone()).unwrap_or_default();
    changes.add_set("sources", &sources_of(&options), &sources_of(&new.options));
    compare!(changes, options, new.options;
        consumption max_consumers dedup_window_ms discard_new_per_subject allow_rollup allow_schedules
        allow_direct sealed deny_delete deny_purge no_ack message_ttl counter compress first_offset);
    changes.add_set("rules", &rules_of(&options), &rules_of(&new.options));
    changes.finish()
}

fn sources_of(options: &StreamOptions) -> BTreeSet<String> {
    let sources = options.sources.iter().flat_map(|own| &own.sources);
    texts(sources.map(|source| String::from_utf8_lossy(&source.stream)))
}

fn rules_of(options: &StreamOptions) -> BTreeSet<String> {
    let transform = options.transform.iter().map(|rule| ("transform", rule));
    let republish = options.republish.iter().map(|rule| ("republish", &rule.transform));
    texts(
        transform.chain(republish).map(|(verb, rule)| format!("{verb} to {}", rule.destination())),
    )
}

pub(crate) fn of_queue(new: &QueueOptions) -> String {
    let mut changes = Differences::default();
    let old = QueueOptions::default();
    compare!(changes, old, new;
        is_stream message_ttl_ms unused_ms max_messages max_bytes max_age_ms overflow
        max_priority single_active delivery_limit consumer_timeout_ms);
    if let Some(delay) = new.redelivery_delay {
        let retry_type = delay.retry_type.name();
        changes.0.push(format!(
            "redelivery_delay: {retry_type}, {} to {} ms",
            delay.min_ms, delay.max_ms
        ));
    }
    if let Some(to) = &new.dead_letter {
        changes.0.push(format!("dead_letter: {}", destination(to)));
    }
    changes.finish()
}

fn destination(to: &DeadLetter) -> String {
    match to {
        DeadLetter::To(Address::Queue(name)) => {
            format!("queue {}", String::from_utf8_lossy(&queue_label(name)))
        }
        DeadLetter::To(Address::Subject(exchange, subject)) => {
            format!("{subject}{}", of_exchange(exchange))
        }
        DeadLetter::Within { exchange, .. } => format!("the same subject{}", of_exchange(exchange)),
        DeadLetter::ByName => "the queue that the routing key names".to_owned(),
    }
}

fn of_exchange(exchange: &Exchange) -> String {
    let name = declared_name(exchange).map(String::from_utf8_lossy);
    name.map_or_else(String::new, |name| format!(" of exchange {name}"))
}

pub(crate) fn of_consumer(old: Option<&ConsumerConfig>, new: &ConsumerConfig) -> String {
    let mut changes = Differences::default();
    let default = ConsumerConfig::default();
    let old = old.unwrap_or(&default);
    changes.add_set("filters", &dotted(&old.filters), &dotted(&new.filters));
    compare!(changes, old, new;
        start ack_policy ack_wait_ms max_deliveries max_pending max_rate headers_only inactive_ms
        paused_until_ms);
    changes.finish()
}

/// Names the partition only with offsets, so that the purges of all partitions merge into one event.
pub(crate) fn of_purge(PurgeStream { partition, selector, .. }: &PurgeStream) -> String {
    let range = |below: &Option<u64>| {
        below
            .map_or_else(String::new, |end| format!(" of partition {partition} below offset {end}"))
    };
    match selector {
        PurgeSelector::Below(below) => format!("all records{}", range(below)),
        PurgeSelector::Lost(below) => format!("the lost records{}", range(below)),
        PurgeSelector::Matching { filter, below, keep } => {
            format!("the records{} that match {filter}; keep: {keep}", range(below))
        }
        PurgeSelector::Offsets(offsets) => {
            let first = &offsets[..offsets.len().min(OFFSETS_MAX)];
            format!("records: {}; partition: {partition}; offsets: {first:?}", offsets.len())
        }
    }
}

/// Names a binding, as in `queue jobs to orders.# of exchange shop`.
pub(crate) fn binding_name(binding: &Binding) -> String {
    let (kind, name) = match &binding.target {
        BindTarget::Queue(name) => ("queue", queue_label(name)),
        BindTarget::Exchange(name) => ("exchange", name[..].into()),
    };
    let key = spelled(&binding.filter, binding.filter.to_amqp().ok());
    format!("{kind} {} to {key}{}", String::from_utf8_lossy(&name), of_exchange(&binding.source))
}

/// Compares a user or a role in two policies. Of the credentials, it names only public keys.
pub(crate) fn of_grantee(old: &AccessPolicy, new: &AccessPolicy, grantee: &Grantee) -> String {
    let mut changes = Differences::default();
    match grantee {
        Grantee::User(name) => {
            let empty = User::new(name);
            let old = old.user(name).map_or(&empty, |user| &**user);
            let new = new.user(name).map_or(&empty, |user| &**user);
            compare!(changes, old, new; enabled tenant);
            changes.add_set("roles", &texts(&old.roles), &texts(&new.roles));
            changes.add_set("keys", &public_keys(old), &public_keys(new));
            changes.add_set("grants", &texts(&old.grants), &texts(&new.grants));
        }
        Grantee::Role(name) => {
            let old_grants = texts(old.role(name).iter().flat_map(|role| &role.grants));
            let new_grants = texts(new.role(name).iter().flat_map(|role| &role.grants));
            changes.add_set("grants", &old_grants, &new_grants);
        }
        Grantee::Tenant(_) => {}
    }
    changes.finish()
}

fn public_keys(user: &User) -> BTreeSet<String> {
    texts(user.credentials.iter().filter_map(|credential| match credential {
        Credential::Nkey { key } | Credential::AccessKey { key, .. } => Some(key),
        Credential::Password { .. } | Credential::Scram { .. } | Credential::Token { .. } => None,
    }))
}
