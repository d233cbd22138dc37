//! Allocates ids for idempotent producers.

use broker_api::{Reply, RequestError};
use bytes::Bytes;
use storage::{Op, WriteMode};

use super::StreamEvent;
use crate::context::EventContext;
use crate::context::sink::ReplyTo;
use crate::context::tables::table;

/// Number of producer ids reserved per write.
const PRODUCER_BLOCK: i64 = 1000;
/// The key of the row that stores the end of the reserved producer ids.
pub(crate) const PRODUCER_KEY: &[u8] = b"producers";

/// Allocates producer ids from blocks. A block is reserved durably before its first id is used.
#[derive(Debug, Default)]
pub(crate) struct ProducerIds {
    next: i64,
    upto: i64,
    reserving: bool,
    waiting: Vec<ReplyTo>,
}

impl ProducerIds {
    /// Replies with a new id. If the block is used up, the reply waits for the next reservation.
    pub(crate) fn allocate(&mut self, cx: &mut impl EventContext<StreamEvent>, reply_to: ReplyTo) {
        if self.next < self.upto {
            let id = self.next;
            self.next += 1;
            cx.reply(reply_to, Reply::ProducerId(id));
            return;
        }

        self.waiting.push(reply_to);
        if self.reserving {
            return;
        }

        // Store the end of the next block before using it, so that no id repeats after a restart.
        self.reserving = true;
        let upto = self.upto + PRODUCER_BLOCK;
        let op = Op::Put {
            table: table::NODE,
            key: Bytes::from_static(PRODUCER_KEY),
            value: Bytes::copy_from_slice(&upto.to_be_bytes()),
        };
        cx.submit(vec![op], WriteMode::Durable, cx.worker(), move |result| {
            StreamEvent::ProducerIdsReserved { upto, failed: result.is_err() }
        });
    }

    /// Answers the requests that have waited for the reservation of the ids below `upto`.
    pub(crate) fn on_reserved(
        &mut self,
        cx: &mut impl EventContext<StreamEvent>,
        upto: i64,
        failed: bool,
    ) {
        self.reserving = false;
        let waiting = std::mem::take(&mut self.waiting);
        if failed {
            for reply_to in waiting {
                cx.reject(reply_to, RequestError::StorageUnavailable);
            }
            return;
        }

        self.upto = upto;
        for reply_to in waiting {
            self.allocate(cx, reply_to);
        }
    }

    pub(crate) fn from(next: i64) -> Self {
        Self { next, upto: next, ..Self::default() }
    }
}
