//! The gate between a client and the stored records of a stream or view (ADR 110).
//!
//! [`authorize`] decides by the client's permissions and by the [`Origin`] of the records. Only this
//! module constructs a [`Permit`], and the functions that resolve a name to the log of a partition
//! take the name from a permit.

use broker_api::{CopyOrigin, Message, RequestError, StreamRef, can_store_site_replies};
use bytes::Bytes;
use catalog::{Catalog, Stream};
use model::filter::{Filter, FilterToken, WildcardScope};
use model::record::Exchange;
use model::render;
use model::subject::{SITE_REPLIES, Subject};
use model::system_subjects::AdminSubject;
use security::{Action, Decision, Denial, Permissions, ResourceKind};
use storage::LogId;

use super::origins::{belongs_to_queue, denies_inputs, has_ancestor};
use super::registry::stream_name;
use crate::auth::denies::{self, overlapping_deny};
use crate::auth::permissions::{
    DeniedSubjects, MatchedBytes, PermissionChecks, STREAM_ACTIONS, lacks_permission, symbols,
};
use crate::context::tables::{DEFAULT_STREAM, SPOOL};
use crate::routing::target::{is_queue_stream, subject_of_stream};

/// The way in which records get into a stream. It decides which grants cover them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Origin {
    /// They were published to their subjects, or are copies of such records.
    Subject,
    /// The bindings of a stream queue routed them. They were not published to their subject.
    Binding,
    /// A service or a coordinator wrote them, on behalf of many users.
    Service,
    /// Some are copies of records whose origin is a binding or a service.
    Source,
}

impl Origin {
    fn of(catalog: &Catalog, name: &[u8]) -> Self {
        match has_ancestor(catalog, name, |origin| Self::declared(catalog, origin) != Self::Subject)
        {
            true => Self::Source,
            false => Self::declared(catalog, name),
        }
    }

    /// Returns the origin that the definition of the stream itself shows.
    fn declared(catalog: &Catalog, name: &[u8]) -> Self {
        match catalog.stream(name) {
            _ if security::is_service_stream(name) => Self::Service,
            Some(stream) if stream.internal && name != DEFAULT_STREAM => Self::Service,
            Some(stream) if is_queue_stream(stream) => Self::Binding,
            Some(stream) if stream.options.sources.iter().any(|own| own.has_private_copies) => {
                Self::Source
            }
            Some(_) | None => Self::Subject,
        }
    }
}

/// Returns `true` if a stream can have records that no grant for subjects covers.
pub(super) fn has_private_records(catalog: &Catalog, name: &[u8]) -> bool {
    Origin::of(catalog, name) != Origin::Subject
}

/// What a client does with the records of a stream.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Access<'a> {
    /// An action on the whole stream. `Publish` appends under the subject of the stream.
    Whole(Action),
    /// A read of all records that match one of the filters, or of the whole stream if there is none.
    Read(&'a [Filter]),
    /// A read of the records that match a filter. The reader withholds those of denied subjects.
    Replay(&'a Filter),
    /// A search by subject. The reader returns only the subjects that the client can receive.
    Browse,
    /// A write that stores records under these subjects without publishing them.
    Copy(CopyOrigin, &'a [&'a Subject]),
}

/// The proof that an access to a stream or view is allowed.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Permit<'a>(&'a StreamRef);

impl<'a> Permit<'a> {
    /// Returns the permit for work that another shard or an earlier step has authorized.
    pub(crate) fn already_authorized(stream: &'a StreamRef) -> Self {
        Self(stream)
    }

    pub(crate) fn stream(self) -> &'a StreamRef {
        self.0
    }
}

/// A denied access. It contains the missing permission.
#[derive(Debug)]
pub(crate) struct Denied(pub(crate) Denial);

impl From<Denied> for RequestError {
    fn from(_: Denied) -> Self {
        Self::PermissionDenied
    }
}

/// Decides an access. An unknown stream id passes, so that every client is told that it is unknown.
pub(crate) fn authorize<'a>(
    catalog: &Catalog,
    permissions: &Permissions,
    stream: &'a StreamRef,
    access: Access<'_>,
) -> Result<Permit<'a>, Denied> {
    let Some(name) = stream_name(catalog, stream) else { return Ok(Permit(stream)) };
    let allows_whole = |action| can_access_stream(catalog, permissions, action, name);

    let (action, is_allowed) = match access {
        Access::Whole(action) => (action, allows_whole(action)),
        Access::Read(filters) => {
            let is_allowed = allows_whole(Action::Consume)
                || can_read_filters(catalog, permissions, name, filters);
            (Action::Consume, is_allowed)
        }
        Access::Replay(filter) => {
            denies::check_subscription(permissions, filter, None).map_err(Denied)?;
            let is_allowed =
                allows_whole(Action::Consume) || can_replay(catalog, permissions, name, filter);
            (Action::Consume, is_allowed)
        }
        Access::Browse => {
            // Treat all subjects as covered by grants here, because the reader later checks the
            // grants for each subject that it returns.
            let is_covered = true;
            (Action::Consume, can_read_part(catalog, permissions, name, is_covered))
        }
        Access::Copy(origin, subjects) => {
            for subject in subjects {
                check_copy(permissions, catalog.stream(name), origin, subject)?;
            }
            // A client needs the permission to publish. A source needs no grant, because its
            // creator was allowed to alter the stream, but denies still apply to it.
            let is_allowed = match origin {
                CopyOrigin::Client => allows_whole(Action::Publish),
                CopyOrigin::LocalSource | CopyOrigin::ExternalSource => {
                    !permissions.denies(Action::Publish, ResourceKind::Stream, name)
                        && !security::is_service_stream(name)
                }
            };
            (Action::Publish, is_allowed)
        }
    };

    match is_allowed {
        true => Ok(Permit(stream)),
        false => Err(Denied(lacks_permission(action, ResourceKind::Stream, name))),
    }
}

/// Returns `true` if every record of a stream that matches one of the filters can be read.
fn can_read_filters(
    catalog: &Catalog,
    permissions: &Permissions,
    name: &[u8],
    filters: &[Filter],
) -> bool {
    let is_denied = |filter| overlapping_deny(permissions, Action::Consume, filter).is_some();
    if filters.is_empty() || filters.iter().any(is_denied) {
        return false;
    }
    if has_foreign_replies(catalog, permissions, name) && filters.iter().any(can_match_replies) {
        return false;
    }

    let is_covered = filters
        .iter()
        .all(|filter| permissions.can_subscribe(&Exchange::SHARED, filter, DeniedSubjects::Reject));
    can_read_part(catalog, permissions, name, is_covered)
}

/// Returns `true` if the records that match a filter can be read, apart from denied subjects.
fn can_replay(catalog: &Catalog, permissions: &Permissions, name: &[u8], filter: &Filter) -> bool {
    let is_covered = permissions.can_subscribe(&Exchange::SHARED, filter, DeniedSubjects::Skip)
        || can_receive_all(permissions, name, catalog.stream(name), DeniedSubjects::Skip);
    can_read_part(catalog, permissions, name, is_covered)
}

/// Returns `true` if the permissions allow an action on the whole of a stream or view. It needs a
/// grant for the stream, or for the subjects that the action reads or writes. A deny for either
/// overrides it.
pub(crate) fn can_access_stream(
    catalog: &Catalog,
    permissions: &Permissions,
    action: Action,
    name: &[u8],
) -> bool {
    if let Some(admin) = AdminSubject::of_stream(name) {
        return can_access_admin_stream(permissions, action, admin);
    }
    // Reading a changelog needs the permission to describe all groups, because it shows their
    // committed offsets.
    if action == Action::Consume
        && !can_describe_all_groups(permissions)
        && is_changelog(catalog, name)
    {
        return false;
    }
    if is_hidden(permissions, name)
        || (action == Action::Consume && has_foreign_replies(catalog, permissions, name))
    {
        return false;
    }

    if permissions.allows_all_streams(action) {
        return true;
    }
    if let Some(view) = catalog.filter_view(name) {
        return can_access_filter_view(catalog, permissions, action, view);
    }

    let stream = catalog.stream(name);
    if is_denied_under_other_name(catalog, permissions, action, name)
        || contents_deny(permissions, action, name, stream).is_some()
    {
        return false;
    }

    match permissions.decide(action, ResourceKind::Stream, name) {
        Decision::Denied => false,
        Decision::Allowed if action == Action::Publish => {
            can_reach_subscribers(permissions, name, stream)
        }
        Decision::Allowed => true,
        Decision::NoMatch => is_implied_by_other_grants(catalog, permissions, action, name, stream),
    }
}

/// Completes the check of a client that has a grant to publish to a stream. If the stream captures
/// one subject under another name, the client must be allowed to publish to that subject too,
/// because the records reach its subscribers.
#[inline]
fn can_reach_subscribers(permissions: &Permissions, name: &[u8], stream: Option<&Stream>) -> bool {
    let Some(subject) = stream.and_then(Stream::single_subject) else { return true };
    let is_named_after_subject = subject_of_stream(name, None).as_ref() == Some(&subject);
    is_named_after_subject || can_publish(permissions, &subject)
}

/// Decides an action that no grant for the stream allows or denies. The grants for its subjects,
/// or for other actions, can still allow it. `stream` is `None` if `name` is a view.
#[inline]
fn is_implied_by_other_grants(
    catalog: &Catalog,
    permissions: &Permissions,
    action: Action,
    name: &[u8],
    stream: Option<&Stream>,
) -> bool {
    match action {
        Action::Consume => {
            // Grants for subjects cover only records that were published to their subjects, not
            // those that a binding or a service has put into the stream.
            can_receive_all(permissions, name, stream, DeniedSubjects::Reject)
                && !has_private_records(catalog, name)
        }
        Action::Publish => {
            // Likewise, they do not let a client write to the stream of a queue or of a service,
            // or to one that takes only copies (`no_capture`).
            let stores_publishes =
                matches!(Origin::declared(catalog, name), Origin::Subject | Origin::Source)
                    && stream.is_none_or(|stream| !stream.options.no_capture);
            if !stores_publishes {
                return false;
            }
            let Some(subject) = subject_of_stream(name, stream) else { return false };
            permissions.allows(action, ResourceKind::Subject, subject.as_bytes())
        }
        // The permission for another action implies the permission to describe.
        Action::Describe => STREAM_ACTIONS
            .into_iter()
            .any(|other_action| can_access_stream(catalog, permissions, other_action, name)),
        Action::Create | Action::Delete | Action::Alter | Action::Purge => false,
    }
}

/// Decides an action on the stream of an admin subject, which only the grants for its area allow.
fn can_access_admin_stream(permissions: &Permissions, action: Action, admin: AdminSubject) -> bool {
    let allows = |action| permissions.allows(action, ResourceKind::Admin, admin.area.as_bytes());
    let is_allowed = match action {
        Action::Consume => denies::check_admin_subject(permissions, admin).is_ok(),
        Action::Describe => allows(Action::Describe),
        Action::Purge => allows(Action::Alter),
        Action::Publish | Action::Create | Action::Alter | Action::Delete => false,
    };
    is_allowed
        && !permissions.denies(action, ResourceKind::Stream, admin.stream.as_bytes())
        && !permissions.denies(action, ResourceKind::Subject, admin.subject.as_bytes())
}

/// Returns `true` if some records of a stream can be read. `is_covered` tells whether the client's
/// grants for subjects cover them.
fn can_read_part(
    catalog: &Catalog,
    permissions: &Permissions,
    name: &[u8],
    is_covered: bool,
) -> bool {
    let is_view_denied = || {
        catalog.stream(name).is_none()
            && contents_deny(permissions, Action::Consume, name, None).is_some()
    };
    // The streams of admin subjects, filter views and changelogs are authorized only as a whole.
    if AdminSubject::of_stream(name).is_some()
        || catalog.filter_view(name).is_some()
        || is_hidden(permissions, name)
        || is_changelog(catalog, name)
        || is_view_denied()
        || (is_reply_view(name) && !permissions.is_sync_service())
        || is_denied_under_other_name(catalog, permissions, Action::Consume, name)
    {
        return false;
    }

    match permissions.decide(Action::Consume, ResourceKind::Stream, name) {
        Decision::Allowed => true,
        Decision::Denied => false,
        Decision::NoMatch => is_covered && Origin::of(catalog, name) == Origin::Subject,
    }
}

/// Returns `true` if a grant allows publishing to a subject, or to the topic with the same name.
pub(crate) fn can_publish(permissions: &Permissions, subject: &Subject) -> bool {
    let allows_topic =
        |topic: Bytes| permissions.allows(Action::Publish, ResourceKind::Stream, &topic);
    match permissions.decide(Action::Publish, ResourceKind::Subject, subject.as_bytes()) {
        Decision::Allowed => true,
        Decision::Denied => false,
        Decision::NoMatch => {
            permissions.allows_all(Action::Publish, ResourceKind::Stream)
                || render::stream_name::to_bytes(subject).is_ok_and(allows_topic)
        }
    }
}

/// Checks one copy. Readers take it for a message to its subject, so it needs the permission to
/// publish there. A record of this server is exempt, unless sessions would receive it again.
fn check_copy(
    permissions: &Permissions,
    target: Option<&Stream>,
    origin: CopyOrigin,
    subject: &Subject,
) -> Result<(), Denied> {
    let name = subject.as_bytes();
    let is_captured =
        || target.is_some_and(|stream| stream.filters.iter().any(|own| own.matches(subject)));
    if can_publish(permissions, subject) {
        Ok(())
    } else if origin == CopyOrigin::LocalSource && !is_captured() {
        denies::check_name(permissions, Action::Publish, ResourceKind::Subject, name)
            .map_err(Denied)
    } else {
        Err(Denied(lacks_permission(Action::Publish, ResourceKind::Subject, name)))
    }
}

/// Returns `true` if a session must not receive the copies in a log, because a grant denies one of
/// their origins.
pub(crate) fn denies_copies(catalog: &Catalog, permissions: &Permissions, log: LogId) -> bool {
    let has_log =
        |stream: &&Stream| stream.options.sources.is_some() && stream.logs.contains(&log.0);
    has_read_deny(permissions)
        && catalog
            .streams()
            .find(has_log)
            .is_some_and(|stream| is_denied_as_copy(catalog, permissions, &stream.name))
}

/// Returns `true` if a source has copied a message into its stream.
pub(crate) fn is_copy(message: &Message) -> bool {
    message.record.headers.iter().any(|header| header.name == broker_api::SOURCE_HEADER)
}

/// Returns `true` for a stream of the mq9 service and the user of a NATS account. Its permission for
/// the stream API must not give it the mailboxes whose subjects it cannot use.
fn is_hidden(permissions: &Permissions, name: &[u8]) -> bool {
    permissions.is_explicit() && security::is_service_stream(name)
}

/// Returns `true` if a stream or view can have replies that wait for the link of a site, and the client
/// is not edge sync. See [`broker_api::is_foreign_reply`].
#[inline]
fn has_foreign_replies(catalog: &Catalog, permissions: &Permissions, name: &[u8]) -> bool {
    let has_reply_filter = |stream: &Stream| {
        stream.filters.iter().chain(&stream.former_filters).any(Filter::names_site_replies)
    };
    let has_replies = is_reply_view(name)
        || (can_store_site_replies(name) && catalog.stream(name).is_some_and(has_reply_filter));
    has_replies && !permissions.is_sync_service()
}

/// Returns `true` for the name of the view to which a Kafka responder writes such a reply.
#[inline]
fn is_reply_view(name: &[u8]) -> bool {
    name.strip_prefix(SITE_REPLIES).is_some_and(|rest| matches!(rest.first(), None | Some(b'.')))
}

/// Returns `true` if the first token of a filter can match that of such a reply.
fn can_match_replies(filter: &Filter) -> bool {
    let has_leading_wildcard = !matches!(filter.tokens().next(), Some(FilterToken::Literal(_)));
    filter.names_site_replies() || (has_leading_wildcard && filter.scope() == WildcardScope::All)
}

fn has_read_deny(permissions: &Permissions) -> bool {
    denies::has_deny(permissions, Action::Consume)
        || permissions.has_deny(Action::Consume, ResourceKind::Stream)
}

/// Returns `true` if the named stream is the changelog of a coordinator.
fn is_changelog(catalog: &Catalog, name: &[u8]) -> bool {
    name != DEFAULT_STREAM
        && name != SPOOL
        && catalog.stream(name).is_some_and(|stream| stream.internal)
}

/// Returns `true` if every group can be described, which consuming it implies.
fn can_describe_all_groups(permissions: &Permissions) -> bool {
    permissions.allows_all(Action::Describe, ResourceKind::Group)
        || (permissions.allows_all(Action::Consume, ResourceKind::Group)
            && !permissions.has_deny(Action::Describe, ResourceKind::Group))
}

/// Returns `true` if the permissions allow an action on a filter view. Reading needs a grant for the
/// view or for all its subjects, and no deny for any of these or for a stream that stores them.
fn can_access_filter_view(
    catalog: &Catalog,
    permissions: &Permissions,
    action: Action,
    view: &Stream,
) -> bool {
    // A filter view has exactly one filter.
    let [filter] = &view.filters[..] else { return false };
    let is_source_denied = || {
        let sources =
            catalog.streams_overlapping(filter).into_iter().map(|stream| &stream.name[..]);
        let is_denied = |name| {
            permissions.denies(action, ResourceKind::Stream, name)
                || is_denied_as_copy(catalog, permissions, name)
        };
        sources.chain([DEFAULT_STREAM]).any(is_denied)
    };

    match (permissions.decide(action, ResourceKind::Stream, &view.name), action) {
        (Decision::Denied, _) => false,
        (decision, Action::Consume) => {
            let is_granted = decision == Decision::Allowed
                || permissions.can_subscribe(&Exchange::SHARED, filter, DeniedSubjects::Reject);
            if !is_granted || overlapping_deny(permissions, action, filter).is_some() {
                return false;
            }
            let has_denied_source = has_read_deny(permissions) && is_source_denied();
            !has_denied_source
        }
        (Decision::Allowed, _) => true,
        // A grant for any of the view's subjects is enough, because each record is authorized again
        // when it is published to its subject.
        (Decision::NoMatch, Action::Publish) => {
            permissions.allows_some_subject(action, &symbols(filter))
        }
        (Decision::NoMatch, Action::Describe) => STREAM_ACTIONS
            .into_iter()
            .any(|action| can_access_filter_view(catalog, permissions, action, view)),
        (Decision::NoMatch, Action::Create | Action::Delete | Action::Alter | Action::Purge) => {
            false
        }
    }
}

/// Measures what the checks of these streams and views compare with a client's grants.
pub(crate) fn matched_bytes<'a>(
    catalog: &Catalog,
    names: impl Iterator<Item = &'a Bytes>,
) -> MatchedBytes {
    let mut matched = MatchedBytes::default();
    for name in names {
        matched.names += name.len();
        if let Some(view) = catalog.filter_view(name) {
            matched.filters +=
                view.filters.iter().map(|filter| symbols(filter).len()).sum::<usize>();
        }
    }
    matched
}

/// Returns `true` if a deny for another resource covers the named stream or view: for its stream
/// queue, for the originals of its copies, or for the default stream if that has its records.
pub(crate) fn is_denied_under_other_name(
    catalog: &Catalog,
    permissions: &Permissions,
    action: Action,
    name: &[u8],
) -> bool {
    if is_denied_as_queue(catalog, permissions, action, name)
        || (action == Action::Consume && is_denied_as_copy(catalog, permissions, name))
    {
        return true;
    }

    // A deny for the default stream also covers the views and promoted streams that have records in
    // its logs.
    if !permissions.denies(action, ResourceKind::Stream, DEFAULT_STREAM) {
        return false;
    }
    let shared_log = match catalog.view(name) {
        Some(view) => Some(view.log),
        // A promoted stream appends only to its own logs.
        None if action == Action::Publish => None,
        None => catalog.stream(name).and_then(|stream| stream.predecessor).map(|older| older.log),
    };
    let Some(log) = shared_log else { return false };
    catalog.stream(DEFAULT_STREAM).is_some_and(|default| default.logs.contains(&log))
}

/// Returns `true` if a stream belongs to a stream queue on which a grant denies the action.
fn is_denied_as_queue(
    catalog: &Catalog,
    permissions: &Permissions,
    action: Action,
    name: &[u8],
) -> bool {
    permissions.denies(action, ResourceKind::Queue, name) && belongs_to_queue(catalog, name)
}

/// Returns `true` if a grant denies consuming a stream, queue or exchange from which records have come
/// into the named stream, or the original subject of a record that it stores under another one.
fn is_denied_as_copy(catalog: &Catalog, permissions: &Permissions, name: &[u8]) -> bool {
    let is_denied = |origin: &[u8]| {
        permissions.denies(Action::Consume, ResourceKind::Stream, origin)
            || is_denied_as_queue(catalog, permissions, Action::Consume, origin)
            || denies_inputs(catalog, permissions, origin)
    };
    has_read_deny(permissions)
        && (denies_inputs(catalog, permissions, name) || has_ancestor(catalog, name, is_denied))
}

/// Returns `true` if all subjects of a stream can be subscribed to. With `Skip`, denied subjects
/// are tolerated.
fn can_receive_all(
    permissions: &Permissions,
    name: &[u8],
    stream: Option<&Stream>,
    denied: DeniedSubjects,
) -> bool {
    let allowed = |filter: &Filter| permissions.can_subscribe(&Exchange::SHARED, filter, denied);
    let captured = match stream {
        // Only a grant for all subjects covers a stream without filters, such as the default
        // stream, because it can contain any subject.
        Some(stream) if stream.filters.is_empty() => {
            return allowed(&Filter::everything(WildcardScope::All));
        }
        Some(stream) => &stream.filters[..],
        None => &[],
    };

    // The stream also contains the subject that producers write by its name, even if its
    // filters do not capture that subject.
    let Some(written) = subject_of_stream(name, stream) else { return false };
    let former = stream.iter().flat_map(|stream| stream.uncaptured_filters());
    captured.iter().chain(former).all(allowed)
        && (captured.iter().any(|filter| filter.matches(&written))
            || allowed(&Filter::literal(&written)))
}

/// Looks for a deny rule on subjects that forbids an action on a stream, because the stream stores
/// those subjects. Returns the description of that rule. `stream` is `None` if `name` is a view.
pub(crate) fn contents_deny(
    permissions: &Permissions,
    action: Action,
    name: &[u8],
    stream: Option<&Stream>,
) -> Option<String> {
    use Action::{Alter, Consume, Create, Delete, Describe, Publish, Purge};
    if !permissions.has_deny(action, ResourceKind::Subject) {
        return None;
    }
    let deny = |filter: &Filter| overlapping_deny(permissions, action, filter);
    // This checks the one subject that producers write when they use the name.
    let deny_for_named_subject = || deny(&Filter::literal(&subject_of_stream(name, stream)?));
    match (action, stream) {
        // A stream stays visible if only some of its views are hidden.
        (Create | Describe, Some(_)) => None,
        (Publish, _) | (Create | Describe | Consume | Purge | Delete | Alter, None) => {
            deny_for_named_subject()
        }
        // Check all subjects for a stream without filters, because the default stream, which has
        // none, can contain any subject.
        (Consume | Purge | Delete | Alter, Some(stream))
            if stream.filters.is_empty() && stream.options.copied_filters.is_empty() =>
        {
            deny(&Filter::everything(WildcardScope::All))
        }
        (Consume | Purge | Delete | Alter, Some(stream)) => stream
            .filters
            .iter()
            .chain(stream.uncaptured_filters())
            .find_map(deny)
            .or_else(deny_for_named_subject),
    }
}
