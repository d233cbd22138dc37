//! Applies the deny grants of their creators to republish rules and subject transforms (ADR 38).

use broker_api::StreamOptions;
use catalog::{Catalog, Stream};
use model::filter::Filter;
use security::{Action, ResourceKind};
use storage::Op;

use crate::auth::creators::{Creators, RouteKey};
use crate::auth::denies;
use crate::broker::borrow::StreamHandler;
use crate::request_context::RequestContext;

impl StreamHandler<'_> {
    /// Records the requester as the creator of the rules that differ between two versions of a
    /// stream.
    pub(crate) fn record_rule_creators(
        &mut self,
        cx: &RequestContext<'_>,
        name: &[u8],
        old: &StreamOptions,
        new: &StreamOptions,
        ops: &mut Vec<Op>,
    ) {
        let mut record = |key: fn(&[u8]) -> RouteKey, is_present: bool| {
            self.creators.remove(key(name), ops);
            if is_present && let Some(conn) = cx.requester {
                let is_durable = true;
                self.creators.record(&cx.shared.authorizer, conn, key(name), is_durable, ops);
            }
        };

        if old.republish != new.republish {
            record(RouteKey::republish, new.republish.is_some());
        }
        if old.transform != new.transform {
            record(RouteKey::transform, new.transform.is_some());
        }
    }
}

/// Returns the streams that have a rule whose creator is denied, without those rules.
pub(crate) fn without_denied_rules(
    catalog: &Catalog,
    creators: &Creators,
    cx: &RequestContext<'_>,
) -> Vec<Stream> {
    let has_rule =
        |stream: &&Stream| stream.options.republish.is_some() || stream.options.transform.is_some();
    let streams: Vec<_> = catalog.streams().filter(has_rule).cloned().collect();

    let mut changed = Vec::new();
    for stream in streams {
        let mut options = StreamOptions::clone(&stream.options);
        let is_denied = |key, to: &Filter| is_rule_denied(creators, cx, &stream, &key, to);
        let republish = RouteKey::republish(&stream.name);
        let transform = RouteKey::transform(&stream.name);
        options.republish.take_if(|rule| is_denied(republish, rule.transform.destination()));
        options.transform.take_if(|rule| is_denied(transform, rule.destination()));

        if options != *stream.options {
            changed.push(Stream { options: options.into(), ..stream });
        }
    }
    changed
}

/// Returns `true`, and reports the denial, if the creator of a rule is denied reading the stream or
/// publishing to the rule's destination.
fn is_rule_denied(
    creators: &Creators,
    cx: &RequestContext<'_>,
    stream: &Stream,
    key: &RouteKey,
    destination: &Filter,
) -> bool {
    let Some(creator) = creators.get(key) else { return false };
    let permissions = creator.permissions(&cx.shared.authorizer);
    let check_source = |filter| denies::check_filter(&permissions, Action::Consume, filter);
    let checked =
        denies::check_name(&permissions, Action::Consume, ResourceKind::Stream, &stream.name)
            .and_then(|()| stream.filters.iter().try_for_each(check_source))
            .and_then(|()| denies::check_filter(&permissions, Action::Publish, destination));
    let Err(denial) = checked else { return false };

    tracing::warn!(
        stream = ?stream.name,
        %destination,
        "removing a rule of a stream: its creator is denied {denial}"
    );
    cx.deny_principal(&creator.principal, None, denial);
    true
}
