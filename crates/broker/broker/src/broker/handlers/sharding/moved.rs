//! Finds the requests that another shard must execute (ADR 91).
//!
//! The check precedes the authorization, which the other shard performs. Only the home knows the
//! bindings (ADR 94), so a write is returned for another host only if it needs no further check of
//! them. Only routers see the result.
//!
//! The home is the shard with a tenant's catalog, sessions and queues. A host is another shard that
//! stores partitions of the tenant. A `Moved` reply returns the request to the client's router,
//! which sends it to the named shard.
//!
//! A routed write is one whose records can reach subscribers and queues. A restricted writer is a
//! connection whose routed writes a host sends through the home.
//!
//! A relay copies the records of a host's partition to the home, which keeps them in a relay log.

use broker_api::{
    AckLevel, ConnId, Destination, Publish, Reply, Request, RequestError, RequestId, ShardId,
    ShardNotice, Spread, StartPosition, StreamRef, Tail, WRITE_RECORDS_MAX, WriteRequest,
};
use catalog::Catalog;
use model::record::{Address, Record};
use storage::LogId;

use crate::auth::denies;
use crate::broker::handle::TenantHandle;
use crate::broker::handlers::access::authorize::reject_denied;
use crate::broker::handlers::publish::persist::{can_be_stored, partition_of};
use crate::context::sink::ReplyTo;
use crate::context::tables::catalog_ops;
use crate::request_context::RequestContext;
use crate::sharding::shards::placement::is_routed_write;
use crate::streams::registry::{find_filter_view, stream_name};
use crate::streams::source::PartitionSource;

impl TenantHandle {
    /// Returns the request if this shard must execute it now. Otherwise returns `None`: the request
    /// waits for a moving partition, is denied, or is sent back in a `Moved` reply that names its
    /// shard.
    pub(crate) fn keep_or_move(
        &mut self,
        cx: &mut RequestContext<'_>,
        reply_to: ReplyTo,
        request: Request,
    ) -> Option<Request> {
        let ReplyTo { conn, request_id } = reply_to;
        let shards = &cx.shared.shards;
        let mut shard = self.shard_of(cx, conn, &request);
        // Hold the request while its partition moves between shards.
        if self.must_park(cx, conn, &request) {
            self.park(cx, reply_to, request);
            return None;
        }

        // A host can have to send a write to the home instead of the shard of its partition.
        if !shards.is_home() && is_routed_write(&request) {
            shard = self.redirect_restricted_write(cx, conn, shard, &request);
        }

        if shard == shards.own() {
            return Some(request);
        }

        if is_routed_write(&request)
            && let Err(error) = self.prepare_redirected_write(cx, conn, shard, &request)
        {
            reject_denied(cx, reply_to, &request, error);
            return None;
        }

        let host = if shard == shards.home() { None } else { Some(shard) };
        let reply = Reply::Moved(host, Box::new(request));
        cx.sink.reply(conn, request_id.unwrap_or(RequestId::NONE), reply);
        None
    }

    /// Does this shard's part of a routed write that `target` will execute. It fails if the write
    /// is not authorized.
    #[inline]
    fn prepare_redirected_write(
        &mut self,
        cx: &mut RequestContext<'_>,
        conn: ConnId,
        target: ShardId,
        request: &Request,
    ) -> Result<(), RequestError> {
        let is_for_host = target != cx.shared.shards.home();
        if is_for_host {
            // A host lacks the bindings, so it could not check the denies that apply through them.
            self.authorize(cx, conn, request)?;
            if cx.shared.shards.is_home() {
                self.remember_origins(cx, conn, request);
                self.announce_completed_moves(cx, conn);
            }
        }

        // The later messages of a publisher with a session must not overtake this one, so they go
        // through the home. Only hosts keep `session_hashes`.
        let has_session = self.session_hashes.contains_key(&conn);
        if has_session {
            self.restricted_writers.insert(conn);
        }
        Ok(())
    }

    /// On a host, returns where a write for `shard` must go: to the home if only the home can
    /// check it, and otherwise to `shard`.
    #[inline]
    fn redirect_restricted_write(
        &mut self,
        cx: &RequestContext<'_>,
        conn: ConnId,
        shard: ShardId,
        request: &Request,
    ) -> ShardId {
        let home = cx.shared.shards.home();
        // On a host, an entry in `direct_publishers` means that the home has authorized this
        // one write, so the entry is used up.
        let is_authorized = self.direct_publishers.remove(&conn);
        if is_authorized || shard == home {
            return shard;
        }

        if self.restricted_writers.contains(&conn) || self.needs_bindings(cx, conn, shard, request)
        {
            // Send the later writes to the home too, so that they cannot overtake this one.
            self.restricted_writers.insert(conn);
            return home;
        }
        shard
    }

    /// Tells a connection's router if partitions have moved since it was last told.
    #[inline]
    fn announce_completed_moves(&mut self, cx: &mut RequestContext<'_>, conn: ConnId) {
        let moves = cx.shared.shards.seals.completed_moves();
        let last_announced = self.announced_moves.insert(conn, moves);
        if last_announced != Some(moves) {
            cx.sink.notice(conn, ShardNotice::PartitionMoved.into());
        }
    }

    /// Returns `true` if [`Self::keep_or_move`] would keep a publish, and would change nothing.
    #[inline(never)]
    pub(crate) fn can_join_run(
        &mut self,
        cx: &RequestContext<'_>,
        conn: ConnId,
        request: &Request,
    ) -> bool {
        let shards = &cx.shared.shards;
        cx.availability.set(None);
        if self.shard_of(cx, conn, request) != shards.own() || self.must_park(cx, conn, request) {
            return false;
        }

        shards.is_home()
            || !(self.direct_publishers.contains(&conn)
                || self.restricted_writers.contains(&conn)
                || self.needs_bindings(cx, conn, shards.own(), request))
    }

    /// Returns `true` if the home must authorize a write to `shard`. That is so if the writer has
    /// deny grants that can apply through a binding, because only the home knows the bindings. The
    /// result is also `true` if this shard cannot rule out a binding.
    fn needs_bindings(
        &mut self,
        cx: &RequestContext<'_>,
        conn: ConnId,
        shard: ShardId,
        request: &Request,
    ) -> bool {
        if !denies::restricts_bindings(&self.permissions.get(&cx.shared.authorizer, conn)) {
            return false;
        }
        // Assume a binding for a partition on another shard, whose relay is unknown here.
        if shard != cx.shared.shards.own() {
            return true;
        }

        let mut logs = Vec::new();
        for (to, _) in messages_of(request) {
            if let Some(stream) = &self.route(cx, to).stream {
                logs.extend(stream.logs.iter().copied());
            }
        }

        let state = self.broker.lock();
        if let Request::Write(WriteRequest::Append(append)) = request {
            let name = stream_name(&state.catalog, &append.stream);
            // Assume a binding for a view too, because its log can change.
            let Some(stream) = name.and_then(|name| state.catalog.stream(name)) else {
                return true;
            };
            logs.extend(stream.logs.get(append.partition as usize).copied().map(LogId));
        }
        // If a queue is bound to a partition's subjects, the partition keeps its records until they
        // are relayed to the home. So a partition that does not keep them has no binding.
        logs.iter().any(|log| state.relays.ends.get(log).is_some_and(|end| end.is_kept))
    }

    /// Records the publisher of the messages that the relay will bring back for their receivers.
    fn remember_origins(&mut self, cx: &RequestContext<'_>, conn: ConnId, request: &Request) {
        for (to, record) in messages_of(request) {
            if !cx.shared.is_in_process(conn)
                && let Address::Subject(_, subject) = to
                && self.route(cx, to).receivers() > 0
            {
                self.broker.lock().relays.origins.remember(conn, subject, record);
            }
        }
    }

    /// Returns the shard that must execute a request.
    fn shard_of(&mut self, cx: &RequestContext<'_>, conn: ConnId, request: &Request) -> ShardId {
        let this_shard = cx.shared.shards.own();
        let home = cx.shared.shards.home();
        let publishes_directly = true;

        // The meta shard has no partitions or catalogs, so it sends all but its own requests to the
        // home.
        if this_shard == ShardId::META {
            let is_own = matches!(
                request.destination(publishes_directly),
                Destination::Login | Destination::Meta
            );
            return if is_own { this_shard } else { home };
        }
        if let Request::Publish(publish) = request {
            return self.shard_of_publish(cx, conn, publish);
        }

        match request.destination(publishes_directly) {
            Destination::Partition(stream, partition) => {
                let stream: StreamRef = stream.into();
                let mut state = self.broker.lock();
                // Execute an append to a filter view here, because it stores nothing. It only
                // returns the decoded records, which the session then publishes.
                let is_append = matches!(request, Request::Write(WriteRequest::Append(_)));
                match is_append && find_filter_view(&state.catalog, &stream).is_some() {
                    true => this_shard,
                    false => shard_of_partition(&mut state.catalog, cx, &stream, partition),
                }
            }
            Destination::Address(to, key) => self.shard_of_record(cx, to, key, None),
            Destination::Several(Spread::Read(read)) => {
                let mut state = self.broker.lock();
                let shards = read.items.iter().map(|item| {
                    shard_of_partition(&mut state.catalog, cx, &item.stream, item.partition)
                });
                first_other(shards, this_shard)
            }
            Destination::Several(Spread::Tail(tail)) => {
                shard_of_tail(&mut self.broker.lock().catalog, cx, conn, tail)
            }
            Destination::Login
            | Destination::Receiver
            | Destination::Any { creates: false }
            | Destination::Monitoring { needs_home: false }
            | Destination::Several(Spread::EachShard) => this_shard,
            Destination::Meta => ShardId::META,
            Destination::Home
            | Destination::Any { creates: true }
            | Destination::Monitoring { needs_home: true }
            | Destination::Several(Spread::FromHome) => home,
        }
    }

    /// Returns the shard of a publish. The home relays it, unless it depends on the offsets or the
    /// records of the partition, or its connection sends its other publishes directly.
    fn shard_of_publish(
        &mut self,
        cx: &RequestContext<'_>,
        conn: ConnId,
        publish: &Publish,
    ) -> ShardId {
        let shards = &cx.shared.shards;
        let needs_home = publish.record.retain
            || publish.mandatory
            || publish.extras.delay_ms > 0
            || publish.extras.session_state.is_some()
            || !publish.extras.extra_addresses.is_empty();
        let is_direct = !shards.is_home()
            || publish.ack_level == AckLevel::Captured
            || publish.extras.stream_write.is_some()
            || self.direct_publishers.contains(&conn);
        if needs_home || !is_direct {
            return shards.home();
        }

        // The partition of a message with an id does not depend on its publisher.
        let publisher = if publish.extras.has_message_id() { None } else { Some(conn) };
        self.shard_of_record(cx, &publish.to, publish.record.key.as_ref(), publisher)
    }

    /// Returns the shard of the partition that stores a message, or else the home.
    pub(crate) fn shard_of_record(
        &mut self,
        cx: &RequestContext<'_>,
        to: &Address,
        key: Option<&bytes::Bytes>,
        publisher: Option<ConnId>,
    ) -> ShardId {
        let route = self.route(cx, to);
        let shards = &cx.shared.shards;
        let (Address::Subject(_, subject), Some(target)) = (to, &route.stream) else {
            return shards.home();
        };
        if !can_be_stored(to, &route, publisher) {
            return shards.home();
        }

        let hash = || publisher.map(|conn| self.publisher_hash(conn));
        cx.shard_of(partition_of(cx, target, subject, key, hash))
    }
}

/// Returns the shard of a partition. The home answers for one that does not exist.
///
/// If the partition is a view whose records are on another shard, this also stores the view's row
/// unless it has one.
fn shard_of_partition(
    catalog: &mut Catalog,
    cx: &RequestContext<'_>,
    stream: &StreamRef,
    partition: u32,
) -> ShardId {
    let shards = &cx.shared.shards;
    let Some(name) = stream_name(catalog, stream) else { return shards.home() };

    if let Some(stream) = catalog.stream(name).or_else(|| catalog.filter_view(name)) {
        let log = stream.logs.get(partition as usize);
        return log.map_or(shards.home(), |log| cx.shard_of(LogId(*log)));
    }

    // The view of a subject has one partition.
    if partition != 0 {
        return shards.home();
    }
    let Some(view) = catalog.view(name).cloned() else { return shards.home() };
    let log = PartitionSource::of_view(&cx.shared.router, view.clone()).log();
    if shards.is_relay_log(log) && catalog.is_listed(name) {
        // This view exists only in memory, as the result of a topic listing. Store its row, so that
        // the other shard learns of it.
        let mut changes = Vec::new();
        catalog.add_view(catalog::View { log: log.0, ..view }, &mut changes);
        cx.reply_after_catalog_change(catalog_ops(changes), ReplyTo::NOBODY, Reply::Done);
    }
    cx.shard_of(log)
}

/// Returns the shard that must execute a tail request: the first other shard that has one of the
/// requested partitions, or else this shard.
fn shard_of_tail(
    catalog: &mut Catalog,
    cx: &RequestContext<'_>,
    conn: ConnId,
    tail: &Tail,
) -> ShardId {
    let own = cx.shared.shards.own();
    let stream = &tail.stream;
    match &tail.from {
        StartPosition::Offsets(positions) => {
            let shards = positions
                .iter()
                .map(|position| shard_of_partition(catalog, cx, stream, position.partition));
            first_other(shards, own)
        }
        StartPosition::Offset(Some(partition), _) => {
            shard_of_partition(catalog, cx, stream, *partition)
        }
        StartPosition::Offset(None, _)
        | StartPosition::First
        | StartPosition::Last
        | StartPosition::Next
        | StartPosition::Time(_) => {
            let count = partition_count(catalog, stream).max(1);
            let shards: Vec<_> = (0..count)
                .map(|partition| shard_of_partition(catalog, cx, stream, partition))
                .collect();
            // The request covers the whole stream. As an exception, keep a router's request if any
            // partition is here, because a router asks each shard for its own partitions. A client
            // inside the server needs all partitions from one request.
            let is_from_router = || !cx.shared.is_in_process(conn);
            match shards.contains(&own) && is_from_router() {
                true => own,
                false => first_other(shards.into_iter(), own),
            }
        }
    }
}

/// Returns the number of partitions of a stream or view, or 0 if it does not exist.
pub(crate) fn partition_count(catalog: &Catalog, stream: &StreamRef) -> u32 {
    let Some(name) = stream_name(catalog, stream) else { return 0 };
    match catalog.stream(name).or_else(|| catalog.filter_view(name)) {
        Some(stream) => u32::try_from(stream.logs.len()).unwrap_or(u32::MAX),
        None => catalog.view(name).is_some().into(),
    }
}

/// Returns the messages of a routed write, unless it is a batch.
fn messages_of(request: &Request) -> impl Iterator<Item = (&Address, &Record)> {
    let one = if let Request::Publish(publish) = request {
        Some((&publish.to, &publish.record))
    } else {
        None
    };
    let many = if let Request::Write(WriteRequest::Records(write)) = request {
        &write.records[..]
    } else {
        &[]
    };
    one.into_iter().chain(many.iter().take(WRITE_RECORDS_MAX).map(|new| (&new.to, &new.record)))
}

/// Returns the first shard that is not `own`, or else `own`.
fn first_other(mut shards: impl Iterator<Item = ShardId>, own: ShardId) -> ShardId {
    shards.find(|shard| *shard != own).unwrap_or(own)
}
