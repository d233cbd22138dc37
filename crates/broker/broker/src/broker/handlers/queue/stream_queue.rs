//! Stream queues: queues that append their messages to the stream of the same name (ADR 81).
//!
//! The queue holds the bindings and the consumers, and the stream holds the messages. A message is
//! stored under the subject of the stream, and two headers keep the address that it was published to.
//! A stream that the queue creates is not connected to that subject: see [`is_queue_stream`].
//!
//! A message that waits in the queue moves to the stream through the dead-letter path, which stores
//! a copy and settles the original in one write.

use std::sync::Arc;

use broker_api::{
    Declared, Durability, EXCHANGE_HEADER, Message, QueueDeclaration, QueueOptions,
    ROUTING_KEY_HEADER, Reply, RequestError, Retention, StreamDeclaration, StreamOptions,
    StreamRef,
};
use bytes::Bytes;
use catalog::{Catalog, Stream};
use model::filter::Filter;
use model::record::{Address, DeliveryGuarantee, Exchange, Header, Record};
use model::render;
use model::subject::Subject;
use security::{Action, Denial, Permissions};
use storage::{LogId, Op};

use crate::broker::borrow::{PermissionHandler, StreamHandler};
use crate::broker::handle::TenantHandle;
use crate::broker::handlers::capture::register_capture;
use crate::broker::handlers::publish::record_rules::check_can_fit;
use crate::broker::handlers::publish::route::RoutedPublish;
use crate::context::message::detach;
use crate::context::sink::ReplyTo;
use crate::publish::pending::PublishOptions;
use crate::queues::dead_letters::PendingDeadLetter;
use crate::queues::dispatch::QueueTargets;
use crate::request_context::RequestContext;
use crate::routing::bindings::declared_name;
use crate::routing::router::Route;
use crate::routing::target::{is_queue_stream, subject_of_stream, target_stream_of};
use crate::streams::origins;
use crate::streams::registry::{is_stream_queue, store_stream};

impl StreamHandler<'_> {
    /// Gives a new stream queue its stream. A missing stream is created with the `effective`
    /// limits, which include those of policies. An existing stream gets only the limits that the
    /// queue declares, because no others were authorized.
    pub(super) fn attach_stream(
        &mut self,
        cx: &RequestContext<'_>,
        queue: &QueueDeclaration,
        effective: &QueueOptions,
        ops: &mut Vec<Op>,
    ) -> Result<(), RequestError> {
        if !queue.durable || queue.exclusive || queue.auto_delete {
            return Err(RequestError::InvalidNumber);
        }

        let name = &queue.name;
        let options = queue.options();
        let existing = self.catalog.stream(name);
        let subject = writable_subject(name, existing)?;

        if let Some(stream) = existing {
            let max_age_ms = options.max_age_ms.or(stream.retention.max_age_ms);
            let max_bytes = options.max_bytes.or(stream.retention.max_bytes);
            ops.extend(self.set_stream_limits(cx, name, max_age_ms, max_bytes));
            return Ok(());
        }

        let max_age_ms = effective.max_age_ms;
        let max_bytes = effective.max_bytes;
        let declaration = StreamDeclaration {
            name: name.clone(),
            filters: Vec::new(),
            partitions: 1,
            retention: Retention { max_age_ms, max_bytes, ..Retention::default() },
            durability: Durability::Durable,
            options: StreamOptions {
                no_capture: true,
                copied_filters: vec![Filter::literal(&subject)],
                ..StreamOptions::default()
            },
            dry_run: false,
        };
        self.create_stream(cx, &declaration, ops).map(drop)
    }

    /// Sets the retention of a stream to the limits of its queue, unless the stream was not created
    /// for the queue. Returns the operations of the catalog change.
    pub(crate) fn apply_stream_limits(
        &mut self,
        cx: &RequestContext<'_>,
        name: &[u8],
        options: &QueueOptions,
    ) -> Vec<Op> {
        if !self.catalog.stream(name).is_some_and(is_queue_stream) {
            return Vec::new();
        }
        self.set_stream_limits(cx, name, options.max_age_ms, options.max_bytes)
    }

    /// Makes the denies that apply to a message cover the stream that it is about to enter.
    fn remember_inputs(&mut self, cx: &RequestContext<'_>, name: &[u8], message: &Message) {
        let sources = origins::with_inputs_of(self.catalog, name, message);
        // The sources already cover the message, or the stream has been deleted.
        let (Some(sources), Some(old)) = (sources, self.catalog.stream(name)) else { return };

        let mut stream = old.clone();
        let mut ops = Vec::new();
        Arc::make_mut(&mut stream.options).sources = Some(Box::new(sources));
        store_stream(self.catalog, &cx.shared.shards, &cx.shared.bucket_streams, &stream, &mut ops);
        // The record is written later, so it is never stored or read without this change.
        cx.shared.reauthorize_readers();
        cx.reply_after_catalog_change(ops, ReplyTo::NOBODY, Reply::Done);
    }

    /// Changes the limits of a stream, and returns the operations to write. There are none if the
    /// limits are unchanged or invalid, or if the stream is missing or sealed.
    fn set_stream_limits(
        &mut self,
        cx: &RequestContext<'_>,
        name: &[u8],
        max_age_ms: Option<u64>,
        max_bytes: Option<u64>,
    ) -> Vec<Op> {
        let mut ops = Vec::new();
        let Some(old) = self.catalog.stream(name) else { return ops };
        let retention = Retention { max_age_ms, max_bytes, ..old.retention.clone() };
        if retention == old.retention || !retention.is_valid() || old.options.sealed {
            return ops;
        }

        let stream = Stream { retention, ..old.clone() };
        store_stream(self.catalog, &cx.shared.shards, &cx.shared.bucket_streams, &stream, &mut ops);
        register_capture(cx, &stream);
        self.consumers.configure_stream(cx, self.timers, &stream);
        self.start_expiry(cx, &stream.name);
        ops
    }
}

/// Returns the subject under which a stream queue stores its messages. It fails if the name,
/// the subject or the `existing` stream is reserved.
fn writable_subject(name: &Bytes, existing: Option<&Stream>) -> Result<Subject, RequestError> {
    let is_writable = |stream: &Stream| {
        !stream.internal
            && !stream.options.sealed
            && (!stream.options.no_capture || is_queue_stream(stream))
    };
    let subject = subject_of_stream(name, existing).or_else(|| catalog::queue_subject(name));
    let subject = subject.ok_or(RequestError::InvalidName)?;
    if security::is_service_stream(name)
        || subject.is_private()
        || subject.is_inbox()
        || subject.is_none()
        || existing.is_some_and(|stream| !is_writable(stream))
    {
        return Err(RequestError::Reserved);
    }
    Ok(subject)
}

/// Adds the records of the stream to the status of a stream queue. Other replies are unchanged.
pub(super) fn with_stream_length(
    catalog: &Catalog,
    cx: &RequestContext<'_>,
    mut reply: Reply,
) -> Reply {
    if let Reply::Queue(status) | Reply::Declared(Declared::Queue(status)) = &mut reply
        && status.declaration.options().is_stream
    {
        status.ready += stream_length(catalog, cx, &status.declaration.name);
    }
    reply
}

/// Returns the number of records in the named stream.
pub(super) fn stream_length(catalog: &Catalog, cx: &RequestContext<'_>, name: &[u8]) -> u64 {
    let logs = catalog.stream(name).into_iter().flat_map(|stream| &stream.logs);
    logs.filter_map(|log| cx.shared.shards.bounds(&*cx.shared.engine, LogId(*log)))
        .map(|bounds| bounds.records)
        .sum()
}

fn has_limits(options: &QueueOptions) -> bool {
    options.max_age_ms.is_some() || options.max_bytes.is_some()
}

impl PermissionHandler<'_> {
    /// Checks that the creator of a stream queue can write to its stream, and can create or alter
    /// the stream if the declaration does so.
    pub(crate) fn check_declare_stream_queue(
        &self,
        permissions: &Permissions,
        queue: &QueueDeclaration,
    ) -> Result<(), Denial> {
        if !queue.options().is_stream || is_stream_queue(&self.broker.lock().catalog, &queue.name) {
            return Ok(());
        }

        let exists = self.broker.lock().catalog.stream(&queue.name).is_some();
        let stream = StreamRef::Name(queue.name.clone());
        if !exists {
            self.check_stream(permissions, Action::Create, &stream)?;
        } else if has_limits(queue.options()) {
            self.check_stream(permissions, Action::Alter, &stream)?;
        }
        self.check_stream(permissions, Action::Publish, &stream)
    }

    /// Checks an action on the stream of a queue, if it is a stream queue.
    pub(crate) fn check_stream_of_queue(
        &self,
        permissions: &Permissions,
        action: Action,
        name: &Bytes,
    ) -> Result<(), Denial> {
        if !is_stream_queue(&self.broker.lock().catalog, name) {
            return Ok(());
        }
        self.check_stream(permissions, action, &StreamRef::Name(name.clone()))
    }
}

impl TenantHandle {
    /// Returns the route of a batch that is appended to a log under a subject. It is empty for the
    /// stream of a stream queue.
    pub(crate) fn append_route(
        &mut self,
        cx: &RequestContext<'_>,
        log: LogId,
        subject: &Subject,
    ) -> Arc<Route> {
        let route = self.subject_route(cx, &Exchange::SHARED, subject);
        if route.stream.as_ref().unwrap_or(&cx.shared.default_stream).logs.contains(&log) {
            return route;
        }
        match is_unrouted(&self.broker.lock().catalog, log, subject) {
            true => Arc::new(Route { epoch: route.epoch().into(), ..Route::default() }),
            false => route,
        }
    }

    /// Returns the copy of a message for the named stream, or `None` if the stream is gone. The copy
    /// reaches no queue. It reaches subscribers only if the stream captures subjects.
    pub(crate) fn stream_copy(
        &mut self,
        cx: &mut RequestContext<'_>,
        name: &[u8],
        original: &Message,
    ) -> Result<Option<RoutedPublish>, RequestError> {
        let subject = subject_of_stream(name, self.broker.lock().catalog.stream(name));
        // A stream queue whose name is not a valid stream name has a subject only while it exists.
        let Some(subject) = subject else { return Ok(None) };

        let mut route = self.subject_route(cx, &Exchange::SHARED, &subject);
        if route.stream.as_ref().is_none_or(|stream| stream.name != name) {
            // The stream does not capture the subject of its own name, so build a route that leads
            // to it.
            let stream = self.broker.lock().catalog.stream(name).map(target_stream_of);
            let Some(stream) = stream.map(Arc::new) else { return Ok(None) };
            let subscriber_route = match stream.options.no_capture {
                true => Route { epoch: route.epoch().into(), ..Route::default() },
                false => route.to_subscribers(),
            };
            route = Arc::new(Route { stream: Some(stream), shared: true, ..subscriber_route });
        }
        let Some(stream) = route.stream.clone() else { return Ok(None) };

        self.broker.lock().stream_handler().remember_inputs(cx, name, original);
        let mut record = stream_record(original, cx.now.unix_ms);
        self.apply_record_rules(cx, &stream, &mut record)?;
        let address = Address::shared(subject);
        check_can_fit(cx, &stream, &address, &record)?;
        if self.is_over_quota(cx, &stream, &PublishOptions::default()) {
            return Err(RequestError::OverQuota);
        }

        Ok(Some(RoutedPublish {
            reply_to: None,
            message: Arc::new(Message::new(address, record, original.publisher)),
            route,
            targets: QueueTargets::default(),
            chained_routes: Vec::new(),
            dead_letter: None,
        }))
    }

    /// Appends a message of a stream queue to the stream, and settles it in the same write.
    ///
    /// The move uses the path of dead letters, with the stream as their destination.
    pub(super) fn move_to_stream(
        &mut self,
        cx: &mut RequestContext<'_>,
        message: &Message,
        entry: PendingDeadLetter,
    ) {
        let route = self.route(cx, &message.address);
        if route.stream.as_ref().is_some_and(|stream| stream.name == entry.name) {
            // Make no copy, because the stream already captured the message when it was published.
            let state = &mut *self.broker.lock();
            return state.queues.skip_dead_letter(cx, &mut state.timers, &entry);
        }

        // Copy the message without its publisher, because only the publisher's own worker can track
        // the order of its messages.
        let mut message = Message::new(message.address.clone(), message.record.clone(), None);
        detach(&mut message);
        let (can_retry, cause) = match self.stream_copy(cx, &entry.name, &message) {
            Ok(Some(copy)) if self.authorize_dead_letter(cx, &entry, &copy.message, &[]) => {
                let routed = RoutedPublish { dead_letter: Some(Box::new(entry)), ..copy };
                return self.persist(cx, routed, PublishOptions::stored());
            }
            Ok(Some(_)) => (true, "the stream is denied to the queue's creator".to_owned()),
            Ok(None) => (false, "the stream does not exist".to_owned()),
            Err(error) => (error == RequestError::OverQuota, error.to_string()),
        };

        let state = &mut *self.broker.lock();
        if can_retry {
            state.queues.on_dead_letter_unrouted(cx, &mut state.timers, entry, &cause);
        } else {
            state.queues.discard_dead_letter(cx, &mut state.timers, &entry, &cause);
        }
    }
}

/// Returns the record that a stream stores for a message of its queue.
///
/// The record has no TTL, and carries the original exchange and routing key as headers.
fn stream_record(message: &Message, unix_ms: i64) -> Record {
    let guarantee = message.record.guarantee.max(DeliveryGuarantee::AtLeastOnce);
    let mut record =
        Record { guarantee, retain: false, timestamp_ms: unix_ms, ..message.record.clone() };
    if let Some(properties) = &mut record.properties {
        properties.expires_at_ms = None;
        properties.queue_ttl = None;
    }

    let (exchange, key) = match &message.address {
        // A message to a queue counts as published to the default exchange, whose name is empty.
        Address::Queue(name) => (Some(Bytes::new()), name.clone()),
        Address::Subject(exchange, subject) => (
            declared_name(exchange).map(Bytes::copy_from_slice),
            render::queue_name::to_bytes(subject).unwrap_or_default(),
        ),
    };

    record
        .headers
        .retain(|header| header.name != EXCHANGE_HEADER && header.name != ROUTING_KEY_HEADER);
    for (name, value) in [(EXCHANGE_HEADER, exchange), (ROUTING_KEY_HEADER, Some(key))] {
        if value.is_some() {
            record.headers.push(Header { name: Bytes::from_static(name.as_bytes()), value });
        }
    }
    record
}

/// Returns `true` if the batches that a log gets under a subject reach no subscriber or queue.
pub(crate) fn is_unrouted(catalog: &Catalog, log: LogId, subject: &Subject) -> bool {
    let names = [render::stream_name::to_bytes(subject).ok(), catalog::queue_of_subject(subject)];
    let mut streams = names.iter().flatten().filter_map(|name| catalog.stream(name));
    streams.any(|stream| stream.options.no_capture && stream.logs.contains(&log.0))
}
