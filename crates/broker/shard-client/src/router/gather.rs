//! Requests that concern several shards: sends their parts, and collects the replies.
//!
//! A long poll waits on every shard. When one part has records, the others are told to reply at
//! once, so no delayed request is left behind.
//!
//! A gather is the [`SplitRequest`] that collects the replies. A tail request follows a stream. It
//! is either a start, which finds the offset of each partition, or a poll, which reads from known
//! offsets.

use std::time::{Duration, Instant};

use broker_api::{
    ConnId, InspectStreams, Read, ReadItem, ReadRequest, Reply, Request, RequestError, RequestId,
    SessionRequest, ShardId, ShardRequest, StartPosition, StreamDetail, StreamKey, StreamPage,
    Tail,
};

use super::ShardRouter;
use super::connection::{CLOSING_BARRIER_ID, SplitRequest};
use super::path::Context;
use super::request::{OutgoingRequest, Waiter};
use crate::split::{self, Merge, Parts};
use crate::worker::Output;

/// The time for which the other parts of a tail request can still reply after the first one. A kernel
/// does not read them at once, so without it a shard with a backlog would starve the others.
const TAIL_LINGER: Duration = Duration::from_millis(2);

/// The time after which a tail request is repeated if one of its shards has not answered.
const TAIL_RETRY_DELAY: Duration = Duration::from_millis(100);

/// The number of times that the start of a tail request, or a barrier, is repeated.
const ATTEMPTS_MAX: u8 = 50;

/// The approximate memory of a split request, and of each of its items.
const GATHER_BYTES: usize = 512;
const ITEM_BYTES: usize = 128;

impl SplitRequest {
    /// Returns `true` if the request can do without the reply of a shard that has failed.
    pub(super) fn can_end(&self) -> bool {
        !matches!(self.merge, Merge::Listing(_))
    }

    /// Returns the parts that have not replied.
    fn unanswered(&self) -> impl Iterator<Item = ShardId> {
        self.parts.iter().filter(|(_, reply)| reply.is_none()).map(|(shard, _)| *shard)
    }
}

/// Returns the replies in the order of their parts.
fn replies_of(parts: Vec<(ShardId, Option<Reply>)>) -> impl Iterator<Item = Reply> {
    parts.into_iter().filter_map(|(_, reply)| reply)
}

impl ShardRouter {
    /// Sends the parts of a request. `attempts` is the number of times that it was repeated.
    pub(super) fn scatter(
        &mut self,
        cx: &mut Context<'_>,
        conn: ConnId,
        id: RequestId,
        attempts: u8,
        merge: Merge,
        parts: Parts,
    ) {
        let Some(connection) = self.connections.get_known_mut(conn) else { return };

        let is_long_poll = matches!(merge, Merge::Read(..) | Merge::Tail(..));
        let item_count = if let Merge::Read(items, _) = &merge { items.len() } else { parts.len() };
        let gather = SplitRequest {
            id,
            merge,
            parts: parts.iter().map(|(shard, _)| (*shard, None)).collect(),
            missing: parts.len(),
            attempts,
            is_ending: false,
            timer: None,
            bytes: GATHER_BYTES + item_count * ITEM_BYTES,
        };
        // The reply to each part finds the split request by this number.
        self.last_id += 1;
        let number = self.last_id;
        self.state_bytes += gather.bytes;
        connection.gathers.insert(number, Box::new(gather));

        if parts.is_empty() {
            return self.finish(cx, conn, number);
        }

        // The parts of a long poll never queue for their shard. They skip the queue of an available
        // shard, and fail at once for an unavailable one.
        for (index, (shard, request)) in parts.into_iter().enumerate() {
            let outgoing = OutgoingRequest::for_waiter(Waiter::Part(number, index), request);
            if !is_long_poll {
                self.send(cx, shard, conn, outgoing);
            } else if self.paths.is_available(shard) {
                self.transmit(cx, shard, conn, outgoing);
            } else {
                let reply = Reply::Error(RequestError::ShardUnavailable);
                self.on_part(cx, conn, number, index, reply);
            }
        }
    }

    /// Sends a read to the shard of its partitions, or splits it if they are on several shards.
    pub(super) fn read(
        &mut self,
        cx: &mut Context<'_>,
        conn: ConnId,
        id: RequestId,
        hops: u8,
        mut read: Read,
    ) {
        let Some(connection) = self.connections.get_known(conn) else { return };
        let tenant = connection.tenant();
        let home = connection.home();
        let shard_of = |item: &ReadItem| {
            let placed = self.placements.find(tenant, (&item.stream).into());
            placed.and_then(|placed| placed.shard(item.partition)).unwrap_or(home)
        };
        let shards: Vec<_> = read.items.iter().map(shard_of).collect();
        if read.replicas.is_some() {
            self.prepare_replica_read(cx.now, (conn, id), &mut read, &shards);
        }

        let first = shards.first().copied().unwrap_or(home);
        if shards.iter().all(|shard| *shard == first) {
            let outgoing =
                OutgoingRequest::new(Some(id), Request::Read(ReadRequest::Batches(read)));
            return self.send(cx, first, conn, OutgoingRequest { hops, ..outgoing });
        }

        let (merge, parts) = split::split_read(read, &shards);
        self.scatter(cx, conn, id, 0, merge, parts);
    }

    /// Starts or repeats a tail request. `attempts` counts its earlier failures.
    pub(super) fn tail(
        &mut self,
        cx: &mut Context<'_>,
        conn: ConnId,
        id: RequestId,
        attempts: u8,
        tail: Tail,
    ) {
        self.cancel_tail(cx, conn, tail.number);
        let Some(connection) = self.connections.get_known(conn) else { return };
        let home = connection.home();
        let Some(placed) = self.placements.find(connection.tenant(), (&tail.stream).into()) else {
            // Without a placement, the whole request goes to the home.
            let outgoing = OutgoingRequest::new(Some(id), Request::Read(ReadRequest::Tail(tail)));
            return self.send(cx, home, conn, OutgoingRequest { hops: attempts, ..outgoing });
        };

        let shards = placed.stream.shards.clone();
        match split::split_tail(&tail, &shards) {
            Ok(parts) => self.scatter(cx, conn, id, attempts, Merge::Tail(tail, shards), parts),
            Err(error) => self.paths.emit(cx, conn, Output::Reply(id, Reply::Error(error))),
        }
    }

    /// Ends the split tail request with this subscription number. Returns `false` if there is none.
    pub(super) fn cancel_tail(&mut self, cx: &mut Context<'_>, conn: ConnId, number: u32) -> bool {
        let Some(connection) = self.connections.get_known(conn) else { return false };
        let same_tail = connection.gathers.iter().find(
            |(_, gather)| matches!(&gather.merge, Merge::Tail(tail, _) if tail.number == number),
        );
        let Some((&gather_number, _)) = same_tail else { return false };

        self.end_parts(cx, conn, gather_number);
        if let Some(gather) = self.take_gather(conn, gather_number) {
            self.paths.emit(cx, conn, Output::Reply(gather.id, Reply::Done));
        }
        true
    }

    /// Starts a listing, for which the home's page is completed by the shards of its partitions.
    pub(super) fn list(
        &mut self,
        cx: &mut Context<'_>,
        conn: ConnId,
        id: RequestId,
        inspect: InspectStreams,
    ) {
        let Some(connection) = self.connections.get_known(conn) else { return };
        let merge = Merge::Listing(inspect.detail.clone());
        let parts = vec![(connection.home(), Request::Read(ReadRequest::Inspect(inspect)))];
        self.scatter(cx, conn, id, 0, merge, parts);
    }

    /// Answers a session once all shards have started its earlier requests. It does not wait for an
    /// unavailable home, which keeps the order of its requests.
    pub(super) fn barrier(
        &mut self,
        cx: &mut Context<'_>,
        conn: ConnId,
        id: RequestId,
        attempts: u8,
    ) {
        let Some(connection) = self.connections.get_known_mut(conn) else { return };
        let home = connection.home();
        let mut shards = connection.shards.take_unflushed();
        // The first attempt always includes the home. A repetition does only if it has got new
        // requests.
        let needs_home = attempts == 0 || shards.contains(&home);
        shards.retain(|shard| *shard != home);
        if self.paths.is_available(home) && needs_home {
            shards.push(home);
        }
        let parts = shards.into_iter().map(|shard| (shard, ShardRequest::Barrier.into()));
        self.scatter(cx, conn, id, attempts, Merge::Barrier, parts.collect());
    }

    /// Records the reply to a part, and decides whether the split request ends now or waits on.
    pub(super) fn on_part(
        &mut self,
        cx: &mut Context<'_>,
        conn: ConnId,
        number: u64,
        index: usize,
        reply: Reply,
    ) {
        // Ignore the late replies to the parts of a cancelled tail request.
        let Some(gather) = self.gather(conn, number) else { return };
        let has_failed = split::is_moved_or_unavailable(&reply);
        let is_unavailable = has_failed && !matches!(reply, Reply::Moved(..));
        let (_, part_reply) = &mut gather.parts[index];
        debug_assert!(part_reply.is_none(), "each part has one reply");
        *part_reply = Some(reply);
        gather.missing -= 1;
        let have_all_replied = gather.missing == 0;

        // A tail request has its own rules, until its parts are told to stop waiting.
        if let Merge::Tail(tail, _) = &gather.merge
            && !gather.is_ending
        {
            if has_failed {
                self.on_tail_part_failed(cx, conn, number, have_all_replied);
            } else if matches!(tail.from, StartPosition::Offsets(_)) {
                self.on_tail_part_read(cx, conn, number, have_all_replied);
            } else {
                // A request that is just starting needs the offsets of all shards. If an earlier
                // part has failed, it waits for that part's retry timer.
                let awaits_retry = gather.timer.is_some();
                if have_all_replied && !awaits_retry {
                    self.finish(cx, conn, number);
                }
            }
            return;
        }

        if have_all_replied {
            self.finish(cx, conn, number);
        } else if matches!(gather.merge, Merge::Read(..)) && !is_unavailable {
            // The first result or move ends the long poll on the other shards. An unavailable
            // shard does not: the client asks again for its partitions after the poll.
            self.end_parts(cx, conn, number);
        }
    }

    /// Sets the timer that repeats a tail request, of which a part has moved or is unavailable.
    /// Answers at once instead if all other parts have replied, and some have records.
    fn on_tail_part_failed(
        &mut self,
        cx: &mut Context<'_>,
        conn: ConnId,
        number: u64,
        have_all_replied: bool,
    ) {
        self.set_timer(conn, number, cx.now.instant + TAIL_RETRY_DELAY);
        if have_all_replied && self.has_records(conn, number) {
            self.finish(cx, conn, number);
        }
    }

    /// Answers a tail request, or gives its remaining parts a short time to add their records.
    #[inline]
    fn on_tail_part_read(
        &mut self,
        cx: &mut Context<'_>,
        conn: ConnId,
        number: u64,
        have_all_replied: bool,
    ) {
        if have_all_replied {
            self.finish(cx, conn, number);
        } else {
            self.set_timer(conn, number, cx.now.instant + TAIL_LINGER);
        }
    }

    fn has_records(&mut self, conn: ConnId, number: u64) -> bool {
        let Some(gather) = self.gather(conn, number) else { return false };
        let mut replies = gather.parts.iter().flat_map(|(_, reply)| reply);
        replies.any(|reply| matches!(reply, Reply::TailBatch(batch) if !batch.messages.is_empty()))
    }

    fn gather(&mut self, conn: ConnId, number: u64) -> Option<&mut SplitRequest> {
        self.connections.get_mut(conn)?.gathers.get_mut(&number).map(|gather| &mut **gather)
    }

    /// Makes a split request stop waiting at this time, or earlier.
    fn set_timer(&mut self, conn: ConnId, number: u64, at: Instant) {
        let Some(gather) = self.gather(conn, number) else {
            debug_assert!(false, "the caller has found the split request");
            return;
        };
        if gather.timer.is_none_or(|other| at < other) {
            if let Some(other) = gather.timer.replace(at) {
                self.timers.remove(&(other, conn, number));
            }
            self.timers.insert((at, conn, number));
        }
    }

    pub(super) fn run_timers(&mut self, cx: &mut Context<'_>) {
        while let Some(&(at, conn, number)) = self.timers.first()
            && at <= cx.now.instant
        {
            self.timers.pop_first();
            self.end_parts(cx, conn, number);
            if self.gather(conn, number).is_some_and(|gather| gather.missing == 0) {
                self.finish(cx, conn, number);
            }
        }
    }

    /// Tells the parts that still wait for records to reply.
    fn end_parts(&mut self, cx: &mut Context<'_>, conn: ConnId, number: u64) {
        // A request that has ended, or whose connection has, has no parts that wait.
        let Some(connection) = self.connections.get_mut(conn) else { return };
        let Some(gather) = connection.gathers.get_mut(&number) else { return };
        if gather.is_ending {
            return;
        }
        gather.is_ending = true;

        // A tail request is ended by unsubscribing, and a read by an `EndRead` for each part.
        if let Merge::Tail(tail, _) = &gather.merge {
            for shard in gather.unanswered() {
                let request = Request::Session(SessionRequest::Unsubscribe(tail.number));
                self.paths.request(cx, shard, conn, None, request);
            }
        } else {
            for pending in &connection.pending {
                if matches!(pending.waiter, Waiter::Part(owner, _) if owner == number) {
                    let request = ShardRequest::EndRead(RequestId(pending.id)).into();
                    self.paths.request(cx, pending.shard, conn, None, request);
                }
            }
        }
    }

    fn take_gather(&mut self, conn: ConnId, number: u64) -> Option<Box<SplitRequest>> {
        let gather = self.connections.get_mut(conn)?.gathers.remove(&number)?;
        self.forget_gather(conn, number, &gather);
        Some(gather)
    }

    /// Removes the timer and the memory charge of a split request.
    pub(super) fn forget_gather(&mut self, conn: ConnId, number: u64, gather: &SplitRequest) {
        debug_assert!(self.state_bytes >= gather.bytes, "a split request is charged until it ends");
        self.state_bytes -= gather.bytes;
        if let Some(at) = gather.timer {
            self.timers.remove(&(at, conn, number));
        }
    }

    /// Merges the replies to all parts, and answers the session or continues with further parts.
    fn finish(&mut self, cx: &mut Context<'_>, conn: ConnId, number: u64) {
        let Some(gather) = self.take_gather(conn, number) else {
            debug_assert!(false, "a split request finishes once");
            return;
        };
        let SplitRequest { id, merge, parts, attempts, .. } = *gather;

        let reply = match merge {
            Merge::Read(items, max_bytes) => {
                split::merge_read(items, max_bytes, replies_of(parts).collect())
            }
            Merge::Tail(tail, shards) => {
                let has_known_offsets = matches!(tail.from, StartPosition::Offsets(_));
                let by_shard = parts.into_iter().filter_map(|(shard, reply)| Some((shard, reply?)));
                match split::merge_tail(&tail, &shards, by_shard.collect()) {
                    Some(reply) => reply,
                    // There is nothing to report, so send the request again: without a limit if it
                    // continues from known offsets, and otherwise up to `ATTEMPTS_MAX` times.
                    None if has_known_offsets => return self.tail(cx, conn, id, 0, tail),
                    None if attempts < ATTEMPTS_MAX => {
                        return self.tail(cx, conn, id, attempts + 1, tail);
                    }
                    None => Reply::Error(RequestError::ShardUnavailable),
                }
            }
            Merge::Barrier => return self.finish_barrier(cx, conn, id, attempts),
            // This is an unsubscribe, whose first part went to the home. The router has already
            // forgotten the subscription, so it succeeds even if the home cannot answer.
            Merge::First => match replies_of(parts).next() {
                Some(reply) if !split::is_moved_or_unavailable(&reply) => reply,
                Some(_) | None => Reply::Done,
            },
            Merge::Listing(detail) => match replies_of(parts).next() {
                Some(Reply::StreamDetails(page)) => {
                    return self.complete_page(cx, conn, id, page, &detail);
                }
                Some(reply) => reply,
                None => Reply::Error(RequestError::ShardUnavailable),
            },
            Merge::Contents(page, positions) => {
                split::merge_contents(page, &positions, replies_of(parts).collect())
            }
            Merge::Usage(page) => split::merge_usage(page, replies_of(parts).collect()),
        };
        self.reply_to_session(cx, conn, id, reply);
    }

    /// Answers a barrier whose parts have replied. Repeats it instead if an earlier request has
    /// moved on from a shard after the part for that shard was sent.
    fn finish_barrier(&mut self, cx: &mut Context<'_>, conn: ConnId, id: RequestId, attempts: u8) {
        let Some(connection) = self.connections.get_known(conn) else { return };
        if connection.backlog.awaits_returned() {
            // As a new request, the barrier is held until the moved ones have been sent again.
            self.submit(cx, conn, OutgoingRequest::new(Some(id), ShardRequest::Barrier.into()));
        } else if connection.shards.has_unflushed() && attempts < ATTEMPTS_MAX {
            self.barrier(cx, conn, id, attempts + 1);
        } else if id == CLOSING_BARRIER_ID {
            // Only the barrier of a closed connection has this id. Let the next poll remove it.
            self.closing.insert((cx.now.instant, conn));
        } else {
            self.paths.emit(cx, conn, Output::Reply(id, Reply::Done));
        }
    }

    /// Asks the other shards for the usage or the contents that the home's page lacks.
    fn complete_page(
        &mut self,
        cx: &mut Context<'_>,
        conn: ConnId,
        id: RequestId,
        page: StreamPage,
        detail: &StreamDetail,
    ) {
        let Some(connection) = self.connections.get_known(conn) else { return };
        let tenant = connection.tenant();
        let home = connection.home();

        let (merge, parts) = if *detail == StreamDetail::Usage {
            let mut shards = self.placements.shards_of(tenant);
            shards.retain(|shard| *shard != home);
            split::split_usage(page, &shards)
        } else {
            split::split_contents(page, detail, |name, partition| {
                let shard =
                    self.placements.find(tenant, StreamKey::Name(name))?.shard(partition)?;
                (shard != home && self.paths.is_available(shard)).then_some(shard)
            })
        };
        self.scatter(cx, conn, id, 0, merge, parts);
    }
}
