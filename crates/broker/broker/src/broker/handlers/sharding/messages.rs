//! The messages between the home of a tenant and its hosts, other than those of the relay and the
//! copy of the catalog: reports, quotas, queries, and what a host publishes (ADR 91).
//!
//! The home is the shard that owns a tenant's catalog. A host is another shard that can store
//! partitions of the tenant.

use std::sync::{Arc, PoisonError};

use broker_api::{Publish, RequestError};
use bytes::Bytes;
use model::filter::Filter;
use model::subject::Subject;
use model::tree::subtree_end;
use storage::{LogId, SubjectSpan};

use crate::broker::TenantBroker;
use crate::broker::handle::TenantHandle;
use crate::context::loader::Lookup;
use crate::context::{Context, EventContext};
use crate::drops::{DropKind, DropLocation, count_drops};
use crate::event::EventKind;
use crate::request_context::RequestContext;
use crate::sharding::moves::StepCaller;
use crate::sharding::shards::TenantChannel;
use crate::sharding::shards::message::{
    Answer, ConsumerReport, ConsumerStatuses, ExhaustedQuotas, Query, RecordLookup, Report,
    TenantMessage,
};
use crate::sharding::shards::reports::LogReport;
use crate::streams::gate::Permit;
use crate::streams::source::read_error;
use crate::streams::subject_reader::SubjectReader;
use crate::unread::TALLY_BUDGET;

/// Maximum number of views whose offsets a host reports.
const REPORTED_VIEWS_MAX: usize = 10_000;
/// The number of shared consumers that a host reports by name.
const REPORTED_CONSUMERS: usize = 100;
/// The number of streams and views above which a reader thread collects the periodic report.
const INLINE_REPORT_MAX: usize = 256;
/// The number of sweeps between two removals of tombstones.
const TOMBSTONE_TICKS: u64 = 10;

impl TenantHandle {
    /// Handles a channel that has opened.
    pub(crate) fn open_channel(&mut self, cx: &mut RequestContext<'_>, channel: TenantChannel) {
        let shards = &cx.shared.shards;
        if shards.is_home() {
            let quotas = shards.reports().quotas.clone();
            shards.send_message(channel, TenantMessage::Quotas(quotas));
        } else {
            shards.reports().forget_sent();
            self.report_soon(cx);
        }
        self.on_channel_opened(cx, channel);
    }

    /// Handles a message of the tenant's broker on another shard.
    pub(crate) fn on_tenant_message(
        &mut self,
        cx: &mut RequestContext<'_>,
        channel: TenantChannel,
        message: TenantMessage,
    ) {
        let shared = cx.shared;
        match message {
            TenantMessage::Relay(message) => self.on_relay_message(cx, channel, message),
            TenantMessage::Report(mut report) => {
                // Ignore the logs of streams that were deleted after the report was sent.
                report.logs.retain(|(log, _)| shared.shards.is_relay_log(LogId(*log)));
                shared.shards.reports().apply(channel.peer, &report);
                for (counter, growth) in shared.counters.of_traffic().iter().zip(report.traffic) {
                    counter.add(growth);
                }
            }
            TenantMessage::Publish(publish) => self.publish(cx, None, *publish),
            TenantMessage::Quotas(quotas) => {
                let before = std::mem::replace(&mut shared.shards.reports().quotas, quotas.clone());
                if before != quotas {
                    self.broker.lock().check_resources(cx);
                }
            }
            TenantMessage::Query(query, Query::Move(id, step)) => {
                self.broker.lock().run_step(cx, StepCaller::Home(channel, query), id, step);
            }
            TenantMessage::Query(id, query) => self.answer(cx, channel, id, query),
            TenantMessage::Answer(id, result) => shared.shards.shard_channels.on_answer(id, result),
        }
    }

    /// Returns a message of the server if this kernel must publish it, and else sends it to the home.
    pub(crate) fn keep_or_forward(
        &mut self,
        cx: &RequestContext<'_>,
        publish: Publish,
    ) -> Option<Publish> {
        let shards = &cx.shared.shards;
        if self.shard_of_record(cx, &publish.to, publish.record.key.as_ref(), None) == shards.own()
        {
            return Some(publish);
        }

        let channel =
            shards.channel(shards.home()).filter(|channel| !shards.is_congested(*channel));
        let to = publish.to.clone();
        let message = TenantMessage::Publish(Box::new(publish));
        let is_sent = channel.is_some_and(|channel| shards.send_message(channel, message));
        if !is_sent {
            let reason = "the home shard of the tenant is unreachable or congested";
            count_drops(cx, DropKind::NoMemory, 1, DropLocation::Address(&to), reason);
        }
        None
    }

    /// Does the work that is due once per second.
    pub(crate) fn sweep_shards(&self, cx: &RequestContext<'_>) {
        self.broker.lock().sweep_moves(cx);
        let shards = &cx.shared.shards;
        // All tenants share the shard channels, so only one of them drives their tick.
        if shards.tenant() == 0 {
            shards.shard_channels.post(cx.worker, crate::sharding::shards::ShardEvent::Tick);
        }
        if !shards.is_home() {
            return self.report_soon(cx);
        }

        let ticks = self.announce_exhausted_quotas(cx);

        if ticks.is_multiple_of(TOMBSTONE_TICKS) {
            self.sweep_tombstones(cx);
        }
    }

    /// Tells the hosts if the exhausted quotas have changed. Returns the tenant's tick count,
    /// which is read under the same lock.
    fn announce_exhausted_quotas(&self, cx: &RequestContext<'_>) -> u64 {
        let shards = &cx.shared.shards;
        let (quotas, ticks) = {
            let state = self.broker.lock();
            // List the streams that are spread over shards and whose owners are over their quota.
            let mut streams = Vec::new();
            if cx.shared.resources.any_owner_over_quota() {
                for stream in state.catalog.streams() {
                    let is_spread = !stream.shards.is_empty();
                    if state.owners.check_bytes(&stream.name).is_err() && is_spread {
                        streams.push(stream.name.clone());
                    }
                }
            }
            let is_tenant_over_quota = cx.shared.resources.is_over_quota();
            (ExhaustedQuotas { tenant: is_tenant_over_quota, streams }, state.ticks)
        };
        let before = std::mem::replace(&mut shards.reports().quotas, quotas.clone());
        if before != quotas {
            for channel in shards.channels() {
                shards.send_message(channel, TenantMessage::Quotas(quotas.clone()));
            }
        }
        ticks
    }

    /// Returns `true` if a worker can collect the report without a reader thread.
    fn is_small(&self) -> bool {
        let catalog = &self.broker.lock().catalog;
        catalog.stream_count() + catalog.view_count() <= INLINE_REPORT_MAX
    }

    fn report_soon(&self, cx: &RequestContext<'_>) {
        if self.is_small() {
            self.broker.send_report();
        } else if !cx.loader().is_full() {
            let broker = self.broker.clone();
            cx.load(0, move |_, _| {
                broker.send_report();
                EventKind::Noop
            });
        }
    }

    /// Answers a query of the home. All but a small report are executed on a reader thread.
    fn answer(&self, cx: &RequestContext<'_>, channel: TenantChannel, id: u64, query: Query) {
        let broker = self.broker.clone();
        let send = move |broker: &Arc<TenantBroker>, result| {
            broker.shared.shards.send_message(channel, TenantMessage::Answer(id, result));
        };

        if matches!(query, Query::Report) && self.is_small() {
            return send(&broker, broker.run_query(query));
        }
        if cx.loader().is_full() {
            return send(&broker, Err(RequestError::ResourceExhausted));
        }
        cx.load(0, move |_, _| {
            send(&broker, broker.run_query(query));
            EventKind::Noop
        });
    }
}

/// Restores the subject, or the end of a subtree, after which a scan continues.
fn scan_position(text: Bytes) -> Result<Subject, RequestError> {
    match text.strip_suffix(subtree_end(b"").as_bytes()) {
        Some(prefix) => Ok(subtree_end(prefix)),
        None => Subject::from_canonical(text).map_err(|_| RequestError::NotFound),
    }
}

impl TenantBroker {
    /// Executes a query of the home. It can wait for the disk. A query for a number is answered
    /// with `Answer::Done` if the exact number is unknown.
    fn run_query(&self, query: Query) -> Result<Answer, RequestError> {
        let shared = &self.shared;
        match query {
            Query::Report => {
                self.send_report();
                Ok(Answer::Done)
            }
            Query::TimestampAt(log, offset) => {
                let found = shared.loader.look_up(LogId(log), Lookup::TimestampAt(offset));
                Ok(found.value.map_or(Answer::Done, Answer::Number))
            }
            Query::Subjects { logs, filter, after, limit } => {
                let after = after.map(scan_position).transpose()?;
                self.scan_subjects(&logs, &filter, after.as_ref(), limit)
            }

            Query::Records { stream, partition, from, limit, max_bytes } => {
                let reader = self
                    .local_reader(Permit::already_authorized(&stream), partition)
                    .ok_or(RequestError::NotFound)?;
                let reader = reader.with_max_bytes(max_bytes);
                let (messages, next) = match from {
                    Some(from) => reader.read(from, limit)?,
                    None => reader.last(limit)?,
                };
                Ok(Answer::Records { messages, next, bounds: reader.bounds() })
            }
            Query::Search(stream, partition, request) => {
                let reader = self.local_reader(Permit::already_authorized(&stream), partition);
                reader.ok_or(RequestError::NotFound)?.search(*request).map(Answer::Search)
            }
            // `on_tenant_message` executes the steps of a move itself, so they never arrive here.
            Query::Move(..) => Err(RequestError::NotFound),
            Query::Statuses(lookup) => Ok(Answer::Statuses(self.consumer_statuses(&lookup))),
            Query::Subject { log, subject, span: (first, last), max_bytes, read } => {
                let engine = shared.engine.clone();
                let span = SubjectSpan { first, last };
                let reader = SubjectReader::new(engine, LogId(log), &subject, span);
                reader.with_max_bytes(max_bytes).answer(read)
            }
            Query::Count { log, filters, from, to } => {
                let lag = self.lag_counter().matching(LogId(log), &filters, from..to);
                Ok(if lag.is_upper_bound { Answer::Done } else { Answer::Number(lag.records) })
            }
            Query::Positions(unix_ms) => {
                Ok(Answer::Positions(self.take_consumer_positions(unix_ms)))
            }
            Query::Unread(log, limits, probes) => {
                let mut budget = TALLY_BUDGET;
                Ok(Answer::Findings(self.examine_positions(log, limits, &probes, &mut budget)))
            }
            Query::Consumers(query) => {
                let (consumers, is_complete) = self.own_consumers(&query, &mut self.lag_counter());
                Ok(Answer::Consumers(consumers, is_complete))
            }
        }
    }

    /// Lists up to `limit` matching subjects, log by log. A deleted log has none.
    fn scan_subjects(
        &self,
        logs: &[u64],
        filter: &Filter,
        after: Option<&Subject>,
        limit: usize,
    ) -> Result<Answer, RequestError> {
        let mut listed = Vec::new();
        for &log in logs {
            let remaining = limit.saturating_sub(listed.len());
            match self.shared.engine.subjects(LogId(log), filter, after, remaining) {
                Ok(subjects) => {
                    for (subject, span) in subjects {
                        listed.push((log, subject, (span.first, span.last)));
                    }
                }
                Err(storage::ReadError::NoLog) => {}
                Err(error) => return Err(read_error(&error)),
            }
            if listed.len() >= limit {
                break;
            }
        }
        Ok(Answer::Subjects(listed))
    }

    /// Returns the state of a record in the shared consumers of a partition that this kernel stores.
    pub(crate) fn consumer_statuses(&self, lookup: &RecordLookup) -> ConsumerStatuses {
        let state = self.lock();
        let relay = state.relays.ends.get(&LogId(lookup.log));
        let awaits_relay = relay.is_some_and(|end| end.must_send(lookup.offset));
        ConsumerStatuses { awaits_relay, ..state.consumers.record_statuses(lookup) }
    }

    /// Sends the home the figures that have changed since the last report.
    fn send_report(&self) {
        let shared = &self.shared;
        let shards = &self.shared.shards;
        // Send nothing while the home is unreachable. `open_channel` sends a complete report later.
        let Some(channel) = shards.channel(shards.home()) else { return };
        let _in_order = shards.report_lock.lock().unwrap_or_else(PoisonError::into_inner);

        let state = self.lock();
        let is_hosted = |log: &u64| shards.is_hosted(LogId(*log));
        let consumer_counts: Vec<_> = state
            .catalog
            .streams()
            .flat_map(|stream| &stream.logs)
            .copied()
            .filter(is_hosted)
            .map(|log| (log, state.consumers.count(LogId(log)) as u64))
            .collect();
        let views: Vec<_> = state
            .catalog
            .views()
            .filter(|view| is_hosted(&view.log))
            .take(REPORTED_VIEWS_MAX)
            .cloned()
            .collect();
        drop(state);

        let of_log = |(log, consumers): (u64, u64)| {
            Some((log, LogReport::of(&*shared.engine, LogId(log), consumers)?))
        };
        let routes_of = |&(log, _): &(u64, u64)| {
            let routes = shared.bucket_streams.routes(&*shared.engine, LogId(log));
            (!routes.is_empty()).then_some((log, routes))
        };
        let of_view = |view: catalog::View| {
            shared.view_bounds(&view).map(|(first, end)| (view.id, first, end))
        };
        let loads = self.consumer_loads(REPORTED_CONSUMERS);
        let largest =
            loads.largest.into_iter().map(|(name, load)| (name, load.pending, load.unacked));
        let mut report = Box::new(Report {
            routes: consumer_counts.iter().filter_map(routes_of).collect(),
            logs: consumer_counts.into_iter().filter_map(of_log).collect(),
            views: views.into_iter().filter_map(of_view).collect(),
            consumers: Some(ConsumerReport {
                count: loads.consumers,
                pending: loads.total.pending,
                unacked: loads.total.unacked,
                largest: largest.collect(),
            }),
            traffic: shared.counters.of_traffic().map(model::counter::Counter::get).into(),
        });

        // Reduce the report to what has changed, and remember it as sent.
        let has_changes = shards.reports().keep_changes(shards.own(), &mut report);
        if has_changes && !shards.send_message(channel, TenantMessage::Report(report)) {
            // The home has missed these changes, so the next report must be complete.
            shards.reports().forget_sent();
        }
    }
}
