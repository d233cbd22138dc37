//! Snapshots and restores: `$JS.API.STREAM.SNAPSHOT` and `$JS.API.STREAM.RESTORE` (ADR 54).
//!
//! A transfer belongs to its connection and holds one page of the stream at a time. The client
//! acknowledges the pages of a snapshot, and sends the chunks of a restore, to
//! `$JS.API.STREAM.TRANSFER.<stream>.<id>`.

mod restore;
mod snapshot;

use std::collections::BTreeMap;

use broker_api::Reply;
use bytes::Bytes;
use model::reached_limits::exceeds;

use self::restore::Restore;
use self::snapshot::Snapshot;
use crate::call::{ApiRequest, Connection, Context, Next, unsupported};
use crate::error::{ApiError, ErrorCode};
use crate::name::StreamName;

/// The prefix of the subjects of running transfers.
pub(crate) const SUBJECT_PREFIX: &str = "$JS.API.STREAM.TRANSFER.";
/// Maximum number of transfers per connection.
const TRANSFERS_MAX: usize = 4;
/// The approximate size of a page of records in bytes, and the maximum number of its records.
const PAGE_BYTES: usize = 512 << 10;
const PAGE_RECORDS: u32 = 4_096;

/// The id of a transfer that waits for the broker.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Step(u64);

#[derive(Debug)]
enum Transfer {
    Snapshot(Box<Snapshot>),
    Restore(Box<Restore>),
}

/// The next action of a transfer.
enum Progress {
    /// The transfer continues after this action.
    Continue(Next<()>),
    /// The transfer ends with this result.
    End(Result<Next<()>, ApiError>),
}

/// The side from which a transfer expects its next input.
#[derive(Clone, Copy, Debug)]
enum WaitsFor {
    Broker,
    Client,
}

/// The transfers of one connection.
#[derive(Debug, Default)]
pub(crate) struct Transfers {
    running: BTreeMap<u64, (Transfer, WaitsFor)>,
    last_id: u64,
}

impl Transfers {
    /// Returns the approximate heap memory in bytes.
    pub(crate) fn memory(&self) -> usize {
        let memory_of = |(transfer, _): &(Transfer, WaitsFor)| match transfer {
            Transfer::Snapshot(snapshot) => snapshot.memory(),
            Transfer::Restore(restore) => restore.memory(),
        };
        self.running.values().map(memory_of).sum()
    }

    /// Returns the id and the deliver subject of each snapshot that waits for a subscriber.
    pub(crate) fn waiting(&self) -> impl Iterator<Item = (u64, &Bytes)> {
        self.running.iter().filter_map(|(id, (transfer, _))| match transfer {
            Transfer::Snapshot(snapshot) => Some((*id, snapshot.awaited_subject()?)),
            Transfer::Restore(_) => None,
        })
    }

    /// Deletes the streams of unfinished restores, because the connection is closing.
    pub(crate) fn abandon(&mut self, connection: &mut Connection<'_>) {
        for (transfer, _) in std::mem::take(&mut self.running).into_values() {
            if let Transfer::Restore(restore) = transfer
                && let Some(delete) = restore.cleanup()
            {
                connection.out.send_oneway(delete);
            }
        }
    }

    /// Starts a snapshot or a restore, or passes an acknowledgement or a chunk to a running one.
    pub(crate) fn start(
        &mut self,
        cx: &mut Context<'_, '_>,
        request: &ApiRequest<'_>,
    ) -> Result<Next<Step>, ApiError> {
        let (verb, token) = match *request.tokens.get(2..).unwrap_or_default() {
            ["TRANSFER", _, id] => {
                // No transfer has the id 0.
                return self.on_message(cx, id.parse().unwrap_or(0), request.payload);
            }
            [verb @ ("SNAPSHOT" | "RESTORE"), token] => (verb, token),
            _ => return Err(unsupported(request.tokens)),
        };

        self.evict_idle_snapshot_if_full()?;
        self.last_id += 1;
        let subject = transfer_subject(cx.connection, &StreamName::parse(token), self.last_id);
        let (transfer, first) = if verb == "SNAPSHOT" {
            let (snapshot, first) = Snapshot::new(token, request.payload, subject)?;
            (Transfer::Snapshot(snapshot), first)
        } else {
            let (restore, first) = Restore::new(cx, token, request.payload, subject)?;
            (Transfer::Restore(restore), first)
        };

        self.running.insert(self.last_id, (transfer, WaitsFor::Broker));
        Ok(Next::Request(first, Step(self.last_id)))
    }

    /// Ends the oldest snapshot that waits for its client, if the connection is at its limit.
    fn evict_idle_snapshot_if_full(&mut self) -> Result<(), ApiError> {
        if exceeds("snapshots and restores per connection", self.running.len() + 1, TRANSFERS_MAX) {
            let oldest_idle = self
                .running
                .iter()
                .find(|(_, running)| matches!(running, (Transfer::Snapshot(_), WaitsFor::Client)));
            let Some((&id, _)) = oldest_idle else {
                let text = "a connection can run four snapshots and restores; wait for one to end";
                return Err(ErrorCode::INSUFFICIENT_RESOURCES.with(text));
            };
            self.running.remove(&id);
        }
        Ok(())
    }

    /// Handles an acknowledgement of a snapshot, its first subscriber, or a chunk of a restore.
    pub(crate) fn on_message(
        &mut self,
        cx: &mut Context<'_, '_>,
        id: u64,
        payload: &Bytes,
    ) -> Result<Next<Step>, ApiError> {
        let progress = match self.running.get_mut(&id) {
            Some((Transfer::Snapshot(snapshot), WaitsFor::Client)) => snapshot.next_page(cx),
            Some((Transfer::Restore(restore), WaitsFor::Client)) => restore.on_chunk(cx, payload),
            Some((_, WaitsFor::Broker)) | None => {
                let text = "the transfer has ended, belongs to another connection, or has not \
                            answered the previous message yet";
                return Err(ErrorCode::BAD_REQUEST.with(text));
            }
        };
        self.apply(id, progress)
    }

    /// Continues a call with the broker's reply.
    pub(crate) fn resume(
        &mut self,
        cx: &mut Context<'_, '_>,
        Step(id): Step,
        reply: Reply,
    ) -> Result<Next<Step>, ApiError> {
        let progress = match self.running.get_mut(&id) {
            Some((Transfer::Snapshot(snapshot), _)) => snapshot.resume(cx, reply),
            Some((Transfer::Restore(restore), _)) => restore.resume(cx, reply),
            None => return Ok(Next::Done),
        };
        self.apply(id, progress)
    }

    fn apply(&mut self, id: u64, progress: Progress) -> Result<Next<Step>, ApiError> {
        let next = match progress {
            Progress::Continue(next) => {
                if let Some((_, waits_for)) = self.running.get_mut(&id) {
                    *waits_for = match next {
                        Next::Request(..) => WaitsFor::Broker,
                        Next::Json(_) | Next::Done => WaitsFor::Client,
                    };
                }
                next
            }
            Progress::End(result) => {
                self.running.remove(&id);
                result?
            }
        };
        Ok(next.map(|()| Step(id)))
    }
}

/// Returns the subject of a transfer. With a domain, clients of other servers can reach it too.
fn transfer_subject(connection: &Connection<'_>, stream: &StreamName, id: u64) -> String {
    match &connection.peer.node.domain {
        Some(domain) => format!("$JS.{domain}.API.STREAM.TRANSFER.{stream}.{id}"),
        None => format!("{SUBJECT_PREFIX}{stream}.{id}"),
    }
}
