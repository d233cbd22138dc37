//! Validates the settings that a user chooses for a stream, and converts them to and from the
//! broker's types. The configuration and the admin API both use it.

use std::ops::RangeInclusive;
use std::sync::Arc;

use admin_api::{Cleanup, Discard, MessageTtl, RetentionPolicy, StreamSettings};
use broker_api::{
    Compaction, Consumption, PER_SUBJECT_MAX, Republish, Retention, StreamDeclaration,
    StreamOptions,
};
use model::filter::Filter;
use model::transform::SubjectTransform;

/// A setting that is out of range or contradicts another.
#[derive(Debug, thiserror::Error)]
#[error("{field} {problem}")]
pub struct InvalidSetting {
    /// The field of [`StreamSettings`].
    pub field: &'static str,
    /// The rest of a sentence that starts with the field.
    pub problem: String,
}

/// Returns the settings of a stream.
pub fn of(retention: &Retention, options: &StreamOptions) -> StreamSettings {
    let transform = options.transform.as_ref();
    let republish = options.republish.as_deref();
    let text = |text: &str| (!text.is_empty()).then(|| text.to_owned());

    StreamSettings {
        retention_policy: match options.consumption {
            Consumption::Limits => RetentionPolicy::Limits,
            Consumption::Interest => RetentionPolicy::Interest,
            Consumption::WorkQueue => RetentionPolicy::WorkQueue,
        },
        max_age_ms: retention.max_age_ms,
        max_bytes: retention.max_bytes,
        max_pinned_bytes: retention.max_pinned_bytes,
        max_pinned_age_ms: retention.max_pinned_age_ms,
        local_max_age_ms: retention.local_max_age_ms,
        local_max_bytes: retention.local_max_bytes,
        bucket: retention.is_bucket_stream,
        max_records: retention.max_records,
        max_per_subject: retention.max_per_subject.map(u64::from),
        max_message_bytes: retention.max_message_bytes.map(u64::from),
        discard: if retention.discard_new { Discard::New } else { Discard::Old },
        discard_unread: options.consumption == Consumption::Interest && !retention.keep_unread,
        cleanup: match retention.cleanup {
            broker_api::Cleanup::Delete => Cleanup::Delete,
            broker_api::Cleanup::Compact => Cleanup::Compact,
            broker_api::Cleanup::Both => Cleanup::Both,
        },
        delete_retention_ms: retention.compaction.delete_retention_ms,
        min_compaction_lag_ms: retention.compaction.min_lag_ms,
        max_compaction_lag_ms: retention.compaction.max_lag_ms,
        min_dirty_percent: retention.compaction.min_dirty_percent.map(u64::from),
        schema: retention.rules.as_ref().and_then(|rules| rules.schema.clone()),
        max_consumers: options.max_consumers.map(u64::from),
        dedup_window_ms: (options.dedup_window_ms > 0).then_some(options.dedup_window_ms),
        first_offset: (options.first_offset > 0).then_some(options.first_offset),
        message_ttl: match options.message_ttl {
            broker_api::MessageTtl::Skip => MessageTtl::Skip,
            broker_api::MessageTtl::Reject => MessageTtl::Reject,
            broker_api::MessageTtl::Remove => MessageTtl::Remove,
        },
        transform_source: transform.and_then(|rule| text(rule.source_text())),
        transform_destination: transform.and_then(|rule| text(rule.destination_text())),
        republish_source: republish.and_then(|rule| text(rule.transform.source_text())),
        republish_destination: republish.and_then(|rule| text(rule.transform.destination_text())),
        republish_headers_only: republish.is_some_and(|rule| rule.headers_only),
        discard_new_per_subject: options.discard_new_per_subject,
        compress: options.compress,
        allow_rollup: options.allow_rollup,
        allow_schedules: options.allow_schedules,
        allow_direct: options.allow_direct,
        no_ack: options.no_ack,
        counter: options.counter,
        deny_delete: options.deny_delete,
        deny_purge: options.deny_purge,
        sealed: options.sealed,
    }
}

/// Replaces the settings of a stream, and keeps its internal options.
///
/// # Errors
///
/// Returns the first invalid setting, and leaves the stream unchanged.
pub fn apply(
    settings: &StreamSettings,
    stream: &mut StreamDeclaration,
) -> Result<(), InvalidSetting> {
    let retention = retention(settings, &stream.retention)?;
    let options = options(settings, &stream.options)?;
    check_limits(settings)?;
    check_options(settings, &stream.options)?;
    check_new_options(&retention, &options, stream)?;
    check_new_rules(&options, stream)?;

    // The node's default can be more than the one partition that schedules need.
    if options.allow_schedules && stream.partitions == 0 {
        stream.partitions = 1;
    }
    stream.retention = retention;
    stream.options = options;
    Ok(())
}

/// Checks a change of an existing stream. The broker checks the other permanent settings.
///
/// # Errors
///
/// Returns the first setting that cannot be changed.
pub fn check_change(old: &StreamSettings, new: &StreamSettings) -> Result<(), InvalidSetting> {
    let moves_start = old.first_offset.unwrap_or(0) != new.first_offset.unwrap_or(0);
    // Stored records can rely on their TTLs and schedules.
    let ends_ttl = old.message_ttl == MessageTtl::Remove && new.message_ttl != MessageTtl::Remove;
    let ends_schedules = old.allow_schedules && !new.allow_schedules;

    let is_protected = old.deny_delete || old.deny_purge;
    let has_interest = new.retention_policy == RetentionPolicy::Interest;
    let starts_interest = has_interest && old.retention_policy != RetentionPolicy::Interest;
    let starts_discarding = has_interest && new.discard_unread && !old.discard_unread;
    let deletes = "would delete records that deny_delete or deny_purge protects";
    reject_any(&[
        (is_protected && starts_interest, "retention_policy", deletes),
        (is_protected && starts_discarding, "discard_unread", deletes),
        (moves_start, "first_offset", "cannot be changed once the stream exists"),
        (ends_ttl, "message_ttl", "cannot be changed once it is \"remove\""),
        (ends_schedules, "allow_schedules", "cannot be switched off"),
    ])
}

/// Converts the settings of retention. The rules of `old` are kept, except for their schema.
fn retention(settings: &StreamSettings, old: &Retention) -> Result<Retention, InvalidSetting> {
    let mut rules = old.rules.clone();
    if rules.is_some() || settings.schema.is_some() {
        Arc::make_mut(rules.get_or_insert_default()).schema.clone_from(&settings.schema);
    }

    Ok(Retention {
        max_age_ms: settings.max_age_ms,
        max_bytes: settings.max_bytes,
        max_pinned_bytes: settings.max_pinned_bytes,
        max_pinned_age_ms: settings.max_pinned_age_ms,
        local_max_age_ms: settings.local_max_age_ms,
        local_max_bytes: settings.local_max_bytes,
        is_bucket_stream: settings.bucket,
        max_records: settings.max_records,
        max_per_subject: in_range(
            "max_per_subject",
            settings.max_per_subject,
            1..=PER_SUBJECT_MAX,
        )?,
        max_message_bytes: in_range("max_message_bytes", settings.max_message_bytes, 0..=u32::MAX)?,
        discard_new: settings.discard == Discard::New,
        keep_unread: settings.retention_policy == RetentionPolicy::Interest
            && !settings.discard_unread,
        cleanup: match settings.cleanup {
            Cleanup::Delete => broker_api::Cleanup::Delete,
            Cleanup::Compact => broker_api::Cleanup::Compact,
            Cleanup::Both => broker_api::Cleanup::Both,
        },
        compaction: Compaction {
            delete_retention_ms: settings.delete_retention_ms,
            min_lag_ms: settings.min_compaction_lag_ms,
            max_lag_ms: settings.max_compaction_lag_ms,
            min_dirty_percent: in_range("min_dirty_percent", settings.min_dirty_percent, 0..=100)?,
        },
        rules,
    })
}

/// Converts the other settings. An option that has no setting keeps its value from `old`.
fn options(
    settings: &StreamSettings,
    old: &StreamOptions,
) -> Result<StreamOptions, InvalidSetting> {
    let transform = mapping(
        "transform_destination",
        settings.transform_source.as_deref(),
        settings.transform_destination.as_deref(),
    )?;
    let republish = mapping(
        "republish_destination",
        settings.republish_source.as_deref(),
        settings.republish_destination.as_deref(),
    )?;
    let headers_only = settings.republish_headers_only;

    Ok(StreamOptions {
        consumption: match settings.retention_policy {
            RetentionPolicy::Limits => Consumption::Limits,
            RetentionPolicy::Interest => Consumption::Interest,
            RetentionPolicy::WorkQueue => Consumption::WorkQueue,
        },
        max_consumers: in_range("max_consumers", settings.max_consumers, 1..=u32::MAX)?,
        dedup_window_ms: settings.dedup_window_ms.unwrap_or(0),
        first_offset: settings.first_offset.unwrap_or(0),
        message_ttl: match settings.message_ttl {
            MessageTtl::Skip => broker_api::MessageTtl::Skip,
            MessageTtl::Reject => broker_api::MessageTtl::Reject,
            MessageTtl::Remove => broker_api::MessageTtl::Remove,
        },
        transform,
        republish: republish.map(|transform| Box::new(Republish { transform, headers_only })),
        discard_new_per_subject: settings.discard_new_per_subject,
        compress: settings.compress,
        allow_rollup: settings.allow_rollup,
        allow_schedules: settings.allow_schedules,
        allow_direct: settings.allow_direct,
        no_ack: settings.no_ack,
        counter: settings.counter,
        deny_delete: settings.deny_delete,
        deny_purge: settings.deny_purge,
        sealed: settings.sealed,
        ..old.clone()
    })
}

/// Checks that the limits of retention do not contradict each other.
fn check_limits(settings: &StreamSettings) -> Result<(), InvalidSetting> {
    let is_bounded = settings.max_bytes.is_some() || settings.max_records.is_some();
    let discards_new = settings.discard == Discard::New;
    let per_subject = settings.discard_new_per_subject;
    let min_lag_ms = settings.min_compaction_lag_ms.unwrap_or(0);

    reject_any(&[
        (settings.max_records == Some(0), "max_records", "must be at least 1"),
        (
            discards_new && !is_bounded,
            "discard",
            "\"new\" requires max_bytes or max_records; set one of them",
        ),
        (
            per_subject && settings.max_per_subject.is_none(),
            "discard_new_per_subject",
            "requires max_per_subject",
        ),
        (
            per_subject && is_bounded && !discards_new,
            "discard_new_per_subject",
            "requires discard \"new\"",
        ),
        (
            settings.max_compaction_lag_ms.is_some_and(|max| max < min_lag_ms),
            "max_compaction_lag_ms",
            "must not be less than the minimum compaction lag",
        ),
        (
            settings.sealed && settings.max_age_ms.is_some(),
            "sealed",
            "excludes a maximum age, which would delete records",
        ),
    ])
}

/// Checks that the options fit each other and the internal options in `old`.
fn check_options(settings: &StreamSettings, old: &StreamOptions) -> Result<(), InvalidSetting> {
    // A sealed stream gets no records to which the options could apply.
    if settings.sealed {
        return Ok(());
    }

    let needs_rollup = settings.allow_schedules || old.markers.is_some();
    let is_copy = old.sources.as_ref().is_some_and(|copied| !copied.sources.is_empty());
    let allows_counter = settings.retention_policy == RetentionPolicy::Limits
        && settings.discard == Discard::Old
        && settings.message_ttl != MessageTtl::Remove
        && !settings.allow_schedules;
    reject_any(&[
        (
            needs_rollup && !settings.allow_rollup,
            "allow_rollup",
            "is required for schedules and delete markers",
        ),
        (settings.allow_rollup && settings.deny_purge, "allow_rollup", "excludes deny_purge"),
        (settings.allow_schedules && is_copy, "allow_schedules", "excludes mirrors and sources"),
        (
            settings.counter && !allows_counter,
            "counter",
            "requires limits retention and discard \"old\", and excludes TTLs and schedules",
        ),
        (
            settings.republish_headers_only && settings.republish_destination.is_none(),
            "republish_headers_only",
            "requires republish_destination",
        ),
    ])
}

/// Checks the options that change. A protocol can have allowed the existing ones.
fn check_new_options(
    retention: &Retention,
    options: &StreamOptions,
    old: &StreamDeclaration,
) -> Result<(), InvalidSetting> {
    let starts_schedules = options.allow_schedules && !old.options.allow_schedules;
    let has_new_window = options.dedup_window_ms != old.options.dedup_window_ms;
    let has_new_age = retention.max_age_ms != old.retention.max_age_ms;
    let exceeds_age = retention.max_age_ms.is_some_and(|max| options.dedup_window_ms > max);
    // Retention finds the readers by the stored subject, but they subscribe to the published one.
    let hides_readers = retention.keep_unread && options.transform.is_some();

    reject_any(&[
        (starts_schedules && old.partitions > 1, "allow_schedules", "requires one partition"),
        (has_new_window && exceeds_age, "dedup_window_ms", "must not exceed the maximum age"),
        (has_new_age && exceeds_age, "dedup_window_ms", "must be lowered with the maximum age"),
        (
            hides_readers,
            "transform_destination",
            "requires discard_unread under interest retention",
        ),
    ])
}

/// Returns the filters of the subjects that a stream stores once it has these `options`.
fn captured_filters(stream: &StreamDeclaration, options: &StreamOptions) -> Vec<Filter> {
    // A stream without filters stores the subject that equals its name, unless it only receives
    // copies from other streams (`no_capture`).
    if stream.filters.is_empty()
        && !options.no_capture
        && let Ok(subject) = model::render::stream_name::parse(&stream.name)
    {
        return vec![Filter::literal(&subject)];
    }
    stream.filters.clone()
}

/// Checks the two subject mappings of a stream: `transform` renames a record before it is stored,
/// and `republish` publishes the stored record again.
///
/// An unchanged mapping is skipped. The protocol that set it has checked it, and may have allowed
/// its own private subjects, which start with `$`.
fn check_new_rules(options: &StreamOptions, old: &StreamDeclaration) -> Result<(), InvalidSetting> {
    const NO_MATCH: &str = "matches no subject of the stream; use NATS spelling, as in orders.>";

    let filters = captured_filters(old, options);
    let overlaps_stream = |filter: &Filter| filters.iter().any(|own| own.overlaps(filter));
    // Copied records can have any subject.
    let has_copies = options.no_capture || options.sources.is_some();
    let can_match_records = |rule: &SubjectTransform| {
        has_copies || rule.source_text().is_empty() || overlaps_stream(rule.source())
    };

    if let Some(rule) = &options.transform
        && options.transform != old.options.transform
    {
        reject_any(&[(!can_match_records(rule), "transform_source", NO_MATCH)])?;
    }

    if let Some(republish) = &options.republish
        && options.republish != old.options.republish
    {
        let rule = &republish.transform;
        let matches_transformed_subjects = options
            .transform
            .as_ref()
            .is_some_and(|transform| transform.destination().overlaps(rule.source()));
        let can_match = can_match_records(rule) || matches_transformed_subjects;
        let is_cycle = overlaps_stream(rule.destination());
        let is_private = rule.destination_text().starts_with('$');
        reject_any(&[
            (is_cycle, "republish_destination", "must not overlap the subjects of the stream"),
            (is_private, "republish_destination", "must not start with $"),
            (!can_match, "republish_source", NO_MATCH),
        ])?;
    }
    Ok(())
}

/// Fails with the field and the problem of the first condition that is true.
fn reject_any(conditions: &[(bool, &'static str, &str)]) -> Result<(), InvalidSetting> {
    match conditions.iter().find(|(is_met, ..)| *is_met) {
        Some(&(_, field, problem)) => Err(InvalidSetting { field, problem: problem.to_owned() }),
        None => Ok(()),
    }
}

fn in_range<T: TryFrom<u64> + PartialOrd + std::fmt::Display>(
    field: &'static str,
    value: Option<u64>,
    range: RangeInclusive<T>,
) -> Result<Option<T>, InvalidSetting> {
    let Some(value) = value else { return Ok(None) };
    if let Ok(number) = T::try_from(value)
        && range.contains(&number)
    {
        return Ok(Some(number));
    }

    let problem = format!("must be between {} and {}, found {value}", range.start(), range.end());
    Err(InvalidSetting { field, problem })
}

/// Parses a subject mapping. `field` is the setting with its destination.
fn mapping(
    field: &'static str,
    source: Option<&str>,
    destination: Option<&str>,
) -> Result<Option<SubjectTransform>, InvalidSetting> {
    let Some(destination) = destination else {
        reject_any(&[(source.is_some(), field, "is required while the source is set")])?;
        return Ok(None);
    };

    SubjectTransform::parse(source.unwrap_or_default(), destination).map(Some).map_err(|error| {
        InvalidSetting { field, problem: format!("gives no valid mapping: {error}") }
    })
}

#[cfg(test)]
mod tests {
    use admin_api::{STREAM_SETTINGS, SettingKind};
    use serde_json::{Value, json};

    use super::*;

    fn settings(fields: Value) -> StreamSettings {
        serde_json::from_value(fields).unwrap()
    }

    #[test]
    fn every_setting_round_trips_through_the_types_of_the_broker() {
        for setting in STREAM_SETTINGS {
            let values = match setting.kind {
                SettingKind::Duration | SettingKind::Size | SettingKind::Count => vec![json!(7)],
                SettingKind::Text => vec![json!("text.>")],
                SettingKind::Flag => vec![json!(true)],
                SettingKind::Choice { words, .. } => words.iter().map(|word| json!(word)).collect(),
            };
            for value in values {
                // Some settings have an effect only together with these.
                let mut fields = json!({
                    "retention_policy": "interest",
                    "transform_destination": "a.>",
                    "republish_destination": "b.>",
                });
                fields[setting.field] = value;
                let chosen = settings(fields);

                let retention = retention(&chosen, &Retention::default()).unwrap();
                let options = options(&chosen, &StreamOptions::default()).unwrap();
                assert_eq!(of(&retention, &options), chosen, "{}", setting.field);
                assert_eq!(options.with_internal_of(&StreamOptions::default()), options);
            }
        }
    }

    #[test]
    fn invalid_setting_is_named() {
        for (field, fields) in [
            ("min_dirty_percent", json!({ "min_dirty_percent": 300 })),
            ("discard_new_per_subject", json!({ "discard_new_per_subject": true })),
            ("sealed", json!({ "sealed": true, "max_age_ms": 1 })),
            ("allow_rollup", json!({ "allow_schedules": true })),
            ("counter", json!({ "counter": true, "retention_policy": "work_queue" })),
            ("transform_destination", json!({ "transform_source": "a.>" })),
            ("republish_destination", json!({ "republish_destination": "own.>" })),
            ("republish_destination", json!({ "republish_destination": "$SYS.>" })),
        ] {
            let filters = vec![crate::spelling::filter("own.>").unwrap()];
            let mut stream = StreamDeclaration { filters, ..StreamDeclaration::default() };
            assert_eq!(apply(&settings(fields), &mut stream).unwrap_err().field, field);
        }
    }
}
