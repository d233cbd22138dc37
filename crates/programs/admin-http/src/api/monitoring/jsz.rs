//! `/jsz`: the streams of one tenant that the caller can describe, and their consumers.

use admin_api::Code;
use axum::response::Response;
use broker_api::{
    Call, ConsumerCounts, ConsumerName, Durability, InspectStreams, StreamDetail, StreamDetails,
    StreamSelector,
};
use driver::read_clocks;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::{LISTED_MAX, is_set, timestamp};
use crate::api::extract::PlainQuery;
use crate::api::routes::consumers;
use crate::api::{ApiContext, ApiResult, HttpError};
use node::registry::protocols;

/// The number of consumers that one broker request lists.
const CONSUMER_BATCH: usize = 256;

/// The query of `/jsz`. The other parameters of nats-server are rejected.
#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct JszQuery {
    accounts: String,
    streams: String,
    consumers: String,
    /// Adds the configurations of the streams and consumers.
    config: String,
    /// Adds the Raft groups, of which a single server has none.
    #[serde(rename = "raft")]
    _raft: String,
}

/// The bytes in memory and on disk.
#[derive(Clone, Copy, Debug, Default, Serialize)]
struct Usage {
    memory: u64,
    storage: u64,
}

#[derive(Debug, Default, Serialize)]
struct Jsz {
    server_id: String,
    now: String,
    #[serde(flatten)]
    usage: Usage,
    streams: u64,
    consumers: u64,
    messages: u64,
    bytes: u64,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    account_details: Vec<Account>,
}

#[derive(Debug, Serialize)]
struct Account {
    name: String,
    id: String,
    #[serde(flatten)]
    usage: Usage,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    stream_detail: Vec<Stream>,
}

#[derive(Debug, Serialize)]
struct Stream {
    name: String,
    created: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    config: Option<Value>,
    state: StreamState,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    consumer_detail: Vec<Value>,
}

#[derive(Debug, Serialize)]
struct StreamState {
    messages: u64,
    bytes: u64,
    first_seq: u64,
    last_seq: u64,
    consumer_count: u64,
}

impl Jsz {
    fn add(&mut self, details: &StreamDetails) {
        let contents = &details.contents;
        if details.declaration.durability == Durability::Memory {
            self.usage.memory += contents.bytes;
        } else {
            self.usage.storage += contents.bytes;
        }
        self.streams += 1;
        self.consumers += contents.consumers;
        self.messages += contents.records;
        self.bytes += contents.bytes;
    }
}

impl Stream {
    fn new(details: &StreamDetails) -> Self {
        let contents = &details.contents;
        // A sequence number is the offset plus one, and 0 before the first record.
        let state = StreamState {
            messages: contents.records,
            bytes: contents.bytes,
            first_seq: if contents.end == 0 { 0 } else { contents.first.saturating_add(1) },
            last_seq: contents.end,
            consumer_count: contents.consumers,
        };
        let name = protocols::monitored_stream_name(details);
        let created = timestamp(details.created_ms);
        Self { name, created, config: None, state, consumer_detail: Vec::new() }
    }

    /// Adds the configurations and the consumers that the query asks for. `bytes_left` is the number of
    /// bytes that the response can still take.
    async fn with_details(
        mut self,
        cx: &ApiContext,
        query: &JszQuery,
        details: &StreamDetails,
        bytes_left: &mut usize,
    ) -> ApiResult<Self> {
        let mut charge = |value: Value| {
            // A parsed value takes several times the memory of its text.
            *bytes_left = bytes_left.checked_sub(4 * value.to_string().len()).ok_or_else(|| {
                HttpError::invalid("the consumers and configurations do not fit in one response")
                    .hint("GET /api/v1/consumers lists all consumers")
            })?;
            ApiResult::Ok(value)
        };

        if is_set(&query.config) {
            let mut config = protocols::monitoring::stream_config(details);
            config["num_replicas"] = cx.services()?.config.node().replica_count().into();
            self.config = Some(charge(config)?);
        }

        let stream = details.declaration.name.clone();
        let consumer_name =
            ConsumerName { stream, partition: details.partition, ..ConsumerName::default() };
        let mut has_more = is_set(&query.consumers) && details.contents.consumers > 0;
        while has_more {
            let skip = self.consumer_detail.len();
            let list = |partition| {
                Call::list_consumers(partition, skip, CONSUMER_BATCH, ConsumerCounts::Exact)
            };
            let page = match consumers::call_consumer(cx, consumer_name.clone(), list).await {
                // The stream was deleted meanwhile.
                Err(error) if error.is(Code::NotFound) => break,
                other => other?,
            };
            has_more = !page.consumers.is_empty() && skip + page.consumers.len() < page.total;

            for status in &page.consumers {
                let now_ms = read_clocks().unix_ms;
                let mut info = protocols::monitoring::consumer_info(details, status, now_ms);
                if self.config.is_none()
                    && let Some(fields) = info.as_object_mut()
                {
                    fields.remove("config");
                }
                self.consumer_detail.push(charge(info)?);
            }
        }
        Ok(self)
    }
}

/// Serves `/jsz`: the sums over the streams, and the details that the query asks for.
pub(super) async fn show(
    cx: ApiContext,
    PlainQuery(query): PlainQuery<JszQuery>,
) -> ApiResult<Response> {
    let server_id = cx.require_describe("metrics")?.cluster_id.clone();
    let permit = cx.page_permit().await;

    let mut jsz = Jsz { server_id, now: timestamp(read_clocks().unix_ms), ..Jsz::default() };
    let with_streams = is_set(&query.streams) || is_set(&query.consumers);
    let mut stream_detail = Vec::new();
    let mut bytes_left = permit.max_bytes();
    loop {
        let selector = StreamSelector::Page { overlapping: None, skip: jsz.streams, limit: 1024 };
        let inspect = InspectStreams { selector, detail: StreamDetail::Bounds };
        let page = cx.request(Call::inspect_streams(inspect)).await?;
        if with_streams && page.total > LISTED_MAX as u64 {
            let text = format!("cannot list more than {LISTED_MAX} streams");
            return Err(HttpError::invalid(text).hint("GET /api/v1/streams lists all streams"));
        }

        for details in &page.partitions {
            // This also advances `jsz.streams`, at which the next page starts.
            jsz.add(details);
            if with_streams {
                let stream =
                    Stream::new(details).with_details(&cx, &query, details, &mut bytes_left);
                stream_detail.push(stream.await?);
            }
        }
        if jsz.streams >= page.total || page.partitions.is_empty() {
            break;
        }
    }

    if with_streams || is_set(&query.accounts) {
        let name = protocols::account_name(cx.broker().tenant()).to_owned();
        jsz.account_details =
            vec![Account { id: name.clone(), name, usage: jsz.usage, stream_detail }];
    }
    permit.respond(&jsz)
}
