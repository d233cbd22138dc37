//! Finds messages by their key, id or tag. No index exists, so a search reads the topic (ADR 127).

use std::cmp::Reverse;
use std::collections::VecDeque;
use std::ops::Range;
use std::time::Duration;

use broker_api::{
    Call, FoundRecord, GetRecords, Position, RecordBound, RecordSelector, RequestError,
};
use model::filter::{Filter, WildcardScope};

use crate::client::Client;
use crate::connection::BrokerConnection;
use crate::error::{Error, Result};
use crate::message::{Message, StoredMessage};
use crate::topic::{self, Topic};

/// The time after which a search stops. The Java client waits for 6 seconds.
const SEARCH_TIME_MAX: Duration = Duration::from_secs(4);
/// Maximum number of results, as in Apache RocketMQ.
const RESULTS_MAX: usize = 64;
/// Maximum size of the results in bytes, unless there is only one. Clients accept frames of 16 MiB.
const RESULT_BYTES_MAX: usize = 8 << 20;
/// The number of offsets that are searched in one queue before the next queue has its turn.
const STEP_OFFSETS: u32 = 1024;
/// The size of one read in bytes.
const READ_BYTES: u64 = 1 << 20;

/// The property that a search compares.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Criterion {
    /// One of the keys, or the id.
    Key,
    Id,
    Tag,
}

pub(crate) struct Search<'a> {
    pub(crate) topic: &'a Topic,
    pub(crate) criterion: Criterion,
    pub(crate) value: &'a str,
    /// The Unix times in milliseconds at which the messages were stored.
    pub(crate) stored_ms: Range<i64>,
    pub(crate) messages_max: usize,
}

impl Search<'_> {
    fn matches(&self, message: &Message) -> bool {
        let has_key = |keys: &str| keys.split_whitespace().any(|key| key == self.value);
        match self.criterion {
            Criterion::Key => {
                message.id == self.value || message.keys.as_deref().is_some_and(has_key)
            }
            Criterion::Id => message.id == self.value,
            Criterion::Tag => message.tag.as_deref() == Some(self.value),
        }
    }

    /// Returns the matching messages, newest first, and `false` if the time has not sufficed.
    ///
    /// A client derives the start of the time range from an id, so a search for an id reads forward
    /// and ends with the first match. The other searches read backward.
    pub(crate) async fn run(&self, client: &Client) -> Result<(Vec<StoredMessage>, bool)> {
        let mut found = Vec::new();
        let deadline = client.now().instant + SEARCH_TIME_MAX;
        let ended = client.until(deadline, self.collect(client, &mut found)).await.transpose()?;
        Ok((found, ended.is_some()))
    }

    /// Searches the queues in turns, until there are enough results or no offsets are left.
    async fn collect(&self, client: &Client, found: &mut Vec<StoredMessage>) -> Result<()> {
        let mut unsearched = VecDeque::new();
        for queue in 0..self.topic.queues {
            let offset_at =
                |ms| topic::locate(client.broker(), &self.topic.stream, queue, Position::Time(ms));
            let (start, end) =
                tokio::try_join!(offset_at(self.stored_ms.start), offset_at(self.stored_ms.end))?;
            unsearched.push_back((queue, start..end));
        }

        // A search by id reads from the oldest message and needs one match. The others read from
        // the newest.
        let is_forward = self.criterion == Criterion::Id;
        let enough = if is_forward { 1 } else { self.messages_max.clamp(1, RESULTS_MAX) };
        while !unsearched.is_empty() && found.len() < enough {
            for (queue, offsets) in &mut unsearched {
                // Cut the next step off the front or the back of the unsearched offsets.
                let length = offsets.end.saturating_sub(offsets.start).min(STEP_OFFSETS.into());
                let step_offsets;
                if is_forward {
                    step_offsets = offsets.start..offsets.start + length;
                    offsets.start = step_offsets.end;
                } else {
                    step_offsets = offsets.end - length..offsets.end;
                    offsets.end = step_offsets.start;
                }
                self.step(client, *queue, step_offsets, found).await?;
            }
            unsearched.retain(|(_, offsets)| !offsets.is_empty());
        }
        Ok(())
    }

    /// Adds the matches at some offsets of a queue to the results.
    async fn step(
        &self,
        client: &Client,
        queue: u32,
        mut offsets: Range<u64>,
        found: &mut Vec<StoredMessage>,
    ) -> Result<()> {
        while !offsets.is_empty() {
            let records = self.read(client, queue, &offsets).await?;
            offsets.start = records.last().map_or(offsets.end, |last| last.offset + 1);

            for candidate in records.iter().filter(|record| record.offset < offsets.end) {
                let mut stored = StoredMessage::of(
                    &self.topic.stream,
                    queue,
                    candidate.offset,
                    &candidate.record,
                );
                if self.matches(&stored.message) && self.stored_ms.contains(&stored.stored_ms) {
                    // Copy the body, so that it does not keep the buffer of the whole read alive.
                    stored.message.body = stored.message.body.to_vec().into();
                    found.push(stored);
                }
            }
            self.keep_newest(found);
        }
        Ok(())
    }

    /// Sorts the results, newest first, and cuts them to the limits on their number and size.
    fn keep_newest(&self, found: &mut Vec<StoredMessage>) {
        found.sort_by_key(|stored| Reverse((stored.stored_ms, stored.offset)));
        let mut bytes = 0;
        let fitting = found.iter().take_while(|stored| {
            bytes += prost::Message::encoded_len(&stored.message);
            bytes <= RESULT_BYTES_MAX
        });
        let count = fitting.count().min(self.messages_max).clamp(1, RESULTS_MAX);
        found.truncate(count);
    }

    async fn read(
        &self,
        client: &Client,
        queue: u32,
        offsets: &Range<u64>,
    ) -> Result<Vec<FoundRecord>> {
        let all = Filter::everything(WildcardScope::All);
        let from = offsets.start;
        let get = GetRecords {
            stream: self.topic.stream_ref(),
            partition: queue,
            selector: RecordSelector::From(all, RecordBound::Offset(from)),
            batch: Some(u32::try_from(offsets.end - from).unwrap_or(STEP_OFFSETS)),
            max_bytes: READ_BYTES,
            direct: false,
        };

        match client.call(Call::get_records(get)).await {
            Ok(found) => Ok(found.records),
            Err(RequestError::OutOfRange) => Ok(Vec::new()),
            Err(error) => {
                Err(Error::rejected(format_args!("search topic {}", self.topic.name), &error))
            }
        }
    }
}
