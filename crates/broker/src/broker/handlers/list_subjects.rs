//! Lists stored subjects as views, together with the streams (ADR 74).
//!
//! A listing stores nothing. The id of a listed view is derived from its name, so that it is the
//! same in every listing.

use bytes::Bytes;
use meta::View;
use meta::memory::view_memory;
use model::filter::Filter;
use model::render;
use model::subject::Subject;
use protocol::Reply;
use security::Action;
use storage::{Engine, LogId};

use crate::broker::state::BrokerState;
use crate::context::sink::ReplyTo;
use crate::context::tables::DEFAULT_STREAM;
use crate::context::{Context, EventContext};
use crate::limits::memory::{Priority, available};
use crate::request_context::RequestContext;
use crate::routing::target::hash;
use crate::streams::StreamEvent;
use crate::streams::registry::{all_streams, can_access_stream};

/// Maximum number of logs that a listing reads.
const LOGS_MAX: usize = 2_048;
/// The estimated memory of a subject while it is being listed, in bytes.
const SUBJECT_BYTES: usize = 128;

impl BrokerState {
    /// Starts to read the stored subjects. Returns `false` if the listing must do without.
    pub(super) fn list_subjects(&mut self, cx: &RequestContext<'_>, reply_to: ReplyTo) -> bool {
        let limit = cx.shared.node.get().topic_defaults.max_listed_subjects;
        if limit == 0 {
            self.catalog.set_listed_views(Vec::new());
        }
        let all = Filter::mqtt(&Bytes::from_static(b"#")).ok();
        let Some(all) = all.filter(|_| limit > 0 && !cx.loader().is_full()) else { return false };
        let streams = self.catalog.streams().filter(|of| of.single_subject().is_none());
        let captured = streams.filter(|of| of.captures_some(&all)).flat_map(|of| &of.logs);
        let logs = cx.shared.default_stream.logs.iter().copied();
        let logs: Vec<LogId> = logs.chain(captured.map(|log| LogId(*log))).take(LOGS_MAX).collect();
        cx.load(limit * SUBJECT_BYTES, move |engine, _| {
            StreamEvent::SubjectsListed(reply_to, stored_subjects(engine, &logs, &all, limit))
        });
        true
    }

    /// Makes views of the subjects, and replies with everything that the client can describe.
    pub(crate) fn on_subjects_listed(
        &mut self,
        cx: &mut RequestContext<'_>,
        reply_to: ReplyTo,
        subjects: Vec<(LogId, Subject)>,
    ) {
        let seed = self.catalog.stream(DEFAULT_STREAM).map_or([0; 16], |stream| stream.id);
        let listed = self.catalog.listed_views().map(|of| view_memory(&of.name, &of.subject));
        let mut room = available(cx.budget(), Priority::Bulk).saturating_add(listed.sum());
        let views = subjects.into_iter().filter_map(|(log, subject)| {
            let target = cx.shared.router.target_stream(&subject);
            let target = target.as_ref().unwrap_or(&cx.shared.default_stream);
            let name = render::stream_name::to_bytes(&subject).ok()?;
            // New records of the subject may go to another log, which a view would read instead.
            if target.single_subject
                || target.log(&subject, None, None) != log
                || self.coordinators.is_changelog(&name)
            {
                return None;
            }
            room = room.checked_sub(view_memory(&name, &subject))?;
            Some(View { id: view_id(seed, &name), name, subject: subject.detached(), log: log.0 })
        });
        let views = views.collect();
        self.catalog.set_listed_views(views);
        self.account_memory(cx);
        let permissions = cx.shared.authorizer.permissions(reply_to.conn);
        let mut all = all_streams(&self.catalog);
        all.retain(|of| can_access_stream(&self.catalog, &permissions, Action::Describe, &of.name));
        cx.reply(reply_to, Reply::Streams(all));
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
