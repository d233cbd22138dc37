//! `/jsz`: the streams of one tenant that the caller can describe, without reading any record.

use axum::response::Response;
use driver::read_clocks;
use protocol::{
    Durability, InspectStreams, Reply, Request, StreamDetail, StreamDetails, StreamSelector,
};
use serde::{Deserialize, Serialize};

use super::{LISTED_MAX, is_set, timestamp};
use crate::http::api::extract::PlainQuery;
use crate::http::api::{ApiContext, ApiResult, HttpError};
use crate::registry::protocols;

/// The name of nats-server's global account, which stands for the default tenant.
const DEFAULT_ACCOUNT: &str = "$G";

/// The query of `/jsz`. The other parameters of nats-server are rejected.
#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct JszQuery {
    accounts: String,
    streams: String,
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
    state: StreamState,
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
        let in_memory = details.declaration.durability == Durability::Memory;
        *if in_memory { &mut self.usage.memory } else { &mut self.usage.storage } += contents.bytes;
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
        Self { name, created: timestamp(details.created_ms), state }
    }
}

pub(super) async fn show(
    cx: ApiContext,
    PlainQuery(query): PlainQuery<JszQuery>,
) -> ApiResult<Response> {
    let server_id = cx.require_describe("metrics")?.cluster_id.clone();
    let permit = cx.page_permit().await;
    let mut jsz = Jsz { server_id, now: timestamp(read_clocks().unix_ms), ..Jsz::default() };
    let (with_streams, mut stream_detail) = (is_set(&query.streams), Vec::new());
    loop {
        let selector = StreamSelector::Page { overlapping: None, skip: jsz.streams, limit: 1024 };
        let inspect = InspectStreams { selector, detail: StreamDetail::Bounds };
        let Reply::StreamDetails(page) = cx.request(Request::InspectStreams(inspect)).await? else {
            return Err(HttpError::unexpected_reply());
        };
        if with_streams && page.total > LISTED_MAX as u64 {
            let text = format!("cannot list more than {LISTED_MAX} streams");
            return Err(HttpError::invalid(text).hint("GET /api/v1/streams lists all streams"));
        }
        for details in &page.partitions {
            jsz.add(details);
            stream_detail.extend(with_streams.then(|| Stream::new(details)));
        }
        if jsz.streams >= page.total || page.partitions.is_empty() {
            break;
        }
    }
    if with_streams || is_set(&query.accounts) {
        let tenant = &**cx.broker().tenant();
        let name = if tenant.is_empty() { DEFAULT_ACCOUNT } else { tenant }.to_owned();
        jsz.account_details =
            vec![Account { id: name.clone(), name, usage: jsz.usage, stream_detail }];
    }
    permit.respond(&jsz)
}
