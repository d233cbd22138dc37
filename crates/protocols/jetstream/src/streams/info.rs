//! Builds the description of a stream that most stream calls respond with.

use broker_api::{LISTED_MAX, PartitionContents, StreamDetails};
use model::render;
use serde_json::{Map, Value, json};

use super::config::StreamConfig;
use crate::json::Timestamp;
use crate::name::sequence;

/// Returns the configuration and the state of a stream at the Unix time `now_ms`.
pub(crate) fn stream_info(details: &StreamDetails, now_ms: i64) -> Value {
    json!({
        "config": StreamConfig::of(details).with_server_metadata(),
        "created": Timestamp(details.created_ms),
        "state": state(&details.contents),
        "ts": Timestamp(now_ms),
    })
}

fn state(contents: &PartitionContents) -> Value {
    let time = |ms: Option<i64>| ms.map_or(Timestamp::ZERO, Timestamp);
    let mut state = json!({
        "messages": contents.records,
        "bytes": contents.bytes,
        // A stream that never had a message has the first sequence 0.
        "first_seq": if contents.end == 0 { 0 } else { sequence(contents.first) },
        "first_ts": time(contents.first_timestamp_ms),
        "last_seq": contents.end,
        "last_ts": time(contents.last_timestamp_ms),
        "consumer_count": contents.consumers,
    });

    let deleted = contents.end.saturating_sub(contents.first).saturating_sub(contents.records);
    for (key, count) in [("num_subjects", contents.subject_count), ("num_deleted", deleted)] {
        if count > 0 {
            state[key] = count.into();
        }
    }

    if !contents.subjects.is_empty() {
        let mut subjects = Map::new();
        for (subject, count) in &contents.subjects {
            let name = String::from_utf8_lossy(&render::nats::to_bytes(subject)).into_owned();
            subjects.insert(name, (*count).into());
        }
        state["subjects"] = subjects.into();
    }
    if !contents.deleted.is_empty() {
        let offsets = contents.deleted.iter().cloned().flatten().take(LISTED_MAX);
        state["deleted"] = offsets.map(sequence).collect();
    }
    state
}
