//! Checks the existing consumers of a stream before its `consumer_limits` change.
//!
//! As in nats-server, a consumer without a limit of its own does not prevent the change.

use broker_api::{Call, ConsumerCounts, ConsumerName, ConsumerPage, ConsumerStatus};
use bytes::Bytes;

use super::config::ConsumerLimits;
use crate::error::{ApiError, ErrorCode};
use crate::json::nanos_to_ms;
use crate::name::StreamName;

/// The number of consumers that are checked in one step.
const PAGE: usize = 256;

/// Returns the request for the consumers after the first `skip`.
pub(super) fn list(name: &StreamName, skip: usize) -> Call<ConsumerPage> {
    let consumer = ConsumerName {
        stream: name.stream.clone(),
        partition: name.partition(),
        name: Bytes::new(),
    };
    Call::list_consumers(consumer, skip, PAGE, ConsumerCounts::Estimated)
}

/// Returns an error that names the consumers which exceed the limits, if there are any.
pub(super) fn check(limits: ConsumerLimits, consumers: &[ConsumerStatus]) -> Result<(), ApiError> {
    let max_pending = u64::try_from(limits.max_ack_pending).ok().filter(|limit| *limit > 0);
    let inactive_ms = nanos_to_ms(limits.inactive_threshold);
    let exceeds = |value: Option<u64>, limit: Option<u64>| limit.is_some() && value > limit;

    let names: Vec<_> = consumers
        .iter()
        .filter(|status| {
            exceeds(status.config.max_pending.map(u64::from), max_pending)
                || exceeds(status.config.inactive_ms, inactive_ms)
        })
        .map(|status| String::from_utf8_lossy(&status.consumer.name))
        .collect();
    if names.is_empty() {
        return Ok(());
    }
    let names = names.join(", ");
    Err(ErrorCode::STREAM_UPDATE.with(format_args!("change to limits violates consumers: {names}")))
}
