//! Lists stored subjects as views, together with the streams (ADR 74).
//!
//! A listing stores nothing. The id of a listed view is derived from its name, so that it is the
//! same in every listing.
//!
//! A view presents one subject of another stream as a topic. The home is the shard with the
//! tenant's catalog, sessions and queues.

use std::collections::BTreeMap;

use broker_api::{Reply, ShardId, StreamRef};
use bytes::Bytes;
use catalog::View;
use catalog::memory::view_memory;
use model::filter::Filter;
use model::render;
use model::subject::Subject;
use security::Action;
use storage::{Engine, LogId};

use crate::auth::permissions::check_matching_cost;
use crate::broker::borrow::StreamHandler;
use crate::context::sink::ReplyTo;
use crate::context::tables::DEFAULT_STREAM;
use crate::context::{Context, EventContext};
use crate::event::{BrokerEvent, EventKind};
use crate::limits::memory::{Priority, available};
use crate::request_context::RequestContext;
use crate::routing::target::hash;
use crate::sharding::shards::HAS_SHARDS;
use crate::sharding::shards::message::{Answer, Query};
use crate::streams::gate::{can_access_stream, matched_bytes};
use crate::streams::registry::all_streams;
use crate::streams::{FoundSubjects, StreamEvent};

/// Maximum number of logs that a listing reads.
const LOGS_MAX: usize = 2_048;
/// Maximum number of subjects that one describe request looks up on other shards.
const LOOKUPS_MAX: usize = 256;
/// The estimated memory of a subject while it is being listed, in bytes.
const SUBJECT_BYTES: usize = 128;

impl StreamHandler<'_> {
    /// Starts to read the stored subjects for a listing, which `on_subjects_listed` then answers.
    /// Returns `false` if nothing was started. The caller must then reply itself.
    pub(super) fn list_subjects(&mut self, cx: &RequestContext<'_>, reply_to: ReplyTo) -> bool {
        let limit = cx.shared.node.get().topic_defaults.max_listed_subjects;
        if limit == 0 {
            self.catalog.set_listed_views(Vec::new());
            return false;
        }
        if cx.loader().is_full() {
            return false;
        }
        let Ok(any_subject) = Filter::mqtt(&Bytes::from_static(b"#")) else {
            debug_assert!(false, "# is a valid filter");
            return false;
        };

        // Only the logs that can hold several subjects matter: those of the default stream, and of
        // the streams with wildcards or several filters.
        let default_logs = cx.shared.default_stream.logs.iter().copied();
        let declared_logs = self
            .catalog
            .streams()
            .filter(|stream| {
                stream.single_subject().is_none() && stream.captures_some(&any_subject)
            })
            .flat_map(|stream| &stream.logs)
            .map(|log| LogId(*log));
        let logs = default_logs.chain(declared_logs).take(LOGS_MAX);
        let (local, remote): (Vec<LogId>, Vec<LogId>) = logs.partition(|log| cx.is_local(*log));

        let shards = cx.shared.shards.clone();
        let events = cx.shared.events.clone();
        let worker = cx.worker;
        cx.load(limit * SUBJECT_BYTES, move |engine, _| {
            let mut found = stored_subjects(engine, &local, &any_subject, limit);
            if !HAS_SHARDS || remote.is_empty() || found.len() >= limit {
                return StreamEvent::SubjectsListed(reply_to, found).into();
            }

            // The local logs have not filled the listing, so ask the other shards.
            let mut by_shard: BTreeMap<ShardId, Vec<u64>> = BTreeMap::new();
            for log in remote {
                by_shard.entry(shards.shard_of(log)).or_default().push(log.0);
            }
            let query =
                |logs| Query::Subjects { logs, filter: any_subject.clone(), after: None, limit };
            let queries = by_shard.into_iter().map(|(shard, logs)| (shard, query(logs))).collect();
            shards.query_all(queries, move |answers| {
                // Leave out the subjects of a shard that has not answered.
                for answer in answers {
                    let Ok(Answer::Subjects(subjects)) = answer else { continue };
                    found.extend(
                        subjects.into_iter().map(|(log, subject, _)| (LogId(log), subject)),
                    );
                }
                found.truncate(limit);
                let event = StreamEvent::SubjectsListed(reply_to, found);
                events.post(worker, BrokerEvent(event.into()));
            });
            // The callback above posts the result, so the load itself has nothing to report.
            EventKind::Noop
        });
        true
    }

    /// A name that is not a stream can still resolve to a view, if it stands for a subject that has
    /// records. This asks other shards about such names, and posts `SubjectsFound` with the result.
    ///
    /// Returns `false` if there is nothing to ask. The caller must then continue the request
    /// itself.
    pub(super) fn look_up_remote_subjects(
        &self,
        cx: &RequestContext<'_>,
        reply_to: ReplyTo,
        streams: &[StreamRef],
        create: bool,
    ) -> bool {
        let shards = &cx.shared.shards;
        if !shards.has_spread_streams() || !shards.is_home() {
            return false;
        }

        let wanted: Vec<_> =
            streams.iter().filter_map(|stream| self.remote_subject_of(cx, stream)).collect();
        if wanted.is_empty() {
            return false;
        }

        let query = |(subject, log): &(Subject, LogId)| {
            let logs = vec![log.0];
            let filter = Filter::literal(subject);
            (shards.shard_of(*log), Query::Subjects { logs, filter, after: None, limit: 1 })
        };
        let queries = wanted.iter().take(LOOKUPS_MAX).map(query).collect();

        let events = cx.shared.events.clone();
        let worker = cx.worker;
        let streams = streams.to_vec();
        shards.query_all(queries, move |answers| {
            // Assume that a subject has records unless its shard has answered that it has none.
            let is_empty = |index: usize| {
                let answer = answers.get(index);
                matches!(answer, Some(Ok(Answer::Subjects(subjects))) if subjects.is_empty())
            };
            let with_records = wanted
                .into_iter()
                .enumerate()
                .filter(|(index, _)| !is_empty(*index))
                .map(|(_, (subject, _))| subject)
                .collect();
            let found = Box::new(FoundSubjects { streams, create, with_records });
            events.post(worker, BrokerEvent(StreamEvent::SubjectsFound(reply_to, found).into()));
        });
        true
    }

    /// Returns the subject that an unknown name stands for and its log, if the log is on another
    /// shard and the client can describe the name.
    fn remote_subject_of(
        &self,
        cx: &RequestContext<'_>,
        stream: &StreamRef,
    ) -> Option<(Subject, LogId)> {
        let StreamRef::Name(name) = stream else { return None };
        let is_wanted = !self.catalog.has_name(name)
            && cx.can_access_stream(self.catalog, Action::Describe, name);
        if !is_wanted {
            return None;
        }
        let subject = render::stream_name::parse(name).ok()?.detached();
        let log = cx.shared.router.target_stream(&subject)?.log(&subject, None, None);
        (!subject.is_private() && !cx.is_local(log)).then_some((subject, log))
    }

    /// Continues a describe request with the answers of other shards.
    pub(crate) fn on_subjects_found(
        &mut self,
        cx: &mut RequestContext<'_>,
        reply_to: ReplyTo,
        FoundSubjects { streams, create, with_records }: FoundSubjects,
    ) {
        // A closed connection would have the permissions of an anonymous client.
        if !cx.shared.peers.contains(reply_to.conn) {
            return;
        }

        cx.requester = Some(reply_to.conn);
        cx.permissions = Some(cx.shared.authorizer.permissions(reply_to.conn));
        self.describe_found(cx, reply_to, Some(streams), create, &with_records);
        cx.requester = None;
        cx.permissions = None;
    }

    /// Makes views of the subjects, and replies with everything that the client can describe.
    pub(crate) fn on_subjects_listed(
        &mut self,
        cx: &mut RequestContext<'_>,
        reply_to: ReplyTo,
        subjects: Vec<(LogId, Subject)>,
    ) {
        // A consumer with a pattern cannot tell that the listing is incomplete.
        if subjects.len() >= cx.shared.node.get().topic_defaults.max_listed_subjects {
            model::reached_limits::report("subjects that are listed as topics");
        }

        let seed = self.catalog.stream(DEFAULT_STREAM).map_or([0; 16], |stream| stream.id);
        // The new views replace those of the last listing, whose memory is therefore available.
        let old_view_sizes =
            self.catalog.listed_views().map(|view| view_memory(&view.name, &view.subject));
        let mut free_bytes =
            available(cx.budget(), Priority::Bulk).saturating_add(old_view_sizes.sum());

        let mut views = Vec::new();
        for (log, subject) in subjects {
            let target = cx.shared.router.target_stream(&subject);
            let target = target.as_ref().unwrap_or(&cx.shared.default_stream);
            let Ok(name) = render::stream_name::to_bytes(&subject) else { continue };
            // List a subject only if its new records go to the log in which it was found, because a
            // view reads that log. Also skip the subjects of single-subject streams and the names
            // of changelogs.
            if target.single_subject
                || target.log(&subject, None, None) != log
                || self.coordinators.is_changelog(&name)
            {
                continue;
            }

            let bytes = view_memory(&name, &subject);
            if bytes <= free_bytes {
                free_bytes -= bytes;
                let id = view_id(seed, &name);
                views.push(View { id, name, subject: subject.detached(), log: log.0 });
            } else {
                model::reached_limits::report("memory for the subjects that are listed as topics");
            }
        }
        self.catalog.set_listed_views(views);
        self.admission().account_memory(cx);

        let permissions = cx.shared.authorizer.permissions(reply_to.conn);
        let mut streams = all_streams(self.catalog, &cx.shared.shards);
        let matched = || matched_bytes(self.catalog, streams.iter().map(|stream| &stream.name));
        if let Err(error) = check_matching_cost(&cx.shared.tenant, &permissions, matched) {
            return cx.reject(reply_to, error);
        }
        streams.retain(|stream| {
            can_access_stream(self.catalog, &permissions, Action::Describe, &stream.name)
        });
        cx.reply(reply_to, Reply::Streams(streams));
    }
}

/// Returns the first `limit` subjects of the logs. A log that cannot be read has none.
fn stored_subjects(
    engine: &dyn Engine,
    logs: &[LogId],
    filter: &Filter,
    limit: usize,
) -> Vec<(LogId, Subject)> {
    let mut found = Vec::new();
    for log in logs {
        if found.len() >= limit {
            break;
        }
        let subjects = engine.subjects(*log, filter, None, limit - found.len()).unwrap_or_default();
        found.extend(subjects.into_iter().map(|(subject, _)| (*log, subject)));
    }
    found
}

fn view_id(seed: [u8; 16], name: &[u8]) -> [u8; 16] {
    let half = |salt: &[u8]| u128::from(hash(&[salt, name].concat()));
    ((half(&seed[..8]) << 64) | half(&seed[8..])).to_be_bytes()
}
