//! The streams, queues, exchanges and subjects from which records have come into a stream (ADR 110).
//!
//! A deny for any of them covers the stream. The stream remembers them, because a source or a binding
//! can be removed while its records stay.

use broker_api::{BindTarget, Message, OriginKind, StreamSources};
use bytes::Bytes;
use catalog::Catalog;
use model::filter::{Filter, WildcardScope};
use model::record::{Address, Exchange};
use model::subject::Subject;
use security::{Action, Permissions, ResourceKind};

use crate::auth::denies::{self, overlapping_deny};
use crate::routing::bindings::declared_name;
use crate::routing::target::is_queue_stream;

/// Maximum number of sources that the search for the origin of copies examines.
const ORIGINS_MAX: usize = 4_096;
/// Maximum number of former origins per stream. At the limit, every deny for a stream, queue or exchange applies.
pub(super) const FORMER_ORIGINS_MAX: usize = 256;
/// Maximum number of filters for the subjects of a stream queue. At the limit, every deny for a subject applies.
const INPUT_FILTERS_MAX: usize = 64;

/// Returns `true` if a stream copies from one that passes a test, directly or through others. Too
/// many sources to examine also count.
pub(super) fn has_ancestor(
    catalog: &Catalog,
    name: &[u8],
    mut test: impl FnMut(&[u8]) -> bool,
) -> bool {
    let mut unexamined = Vec::new();
    let mut visited = hashbrown::HashSet::new();
    let mut steps = 0;
    let mut current = sources_of(catalog, name);
    loop {
        let sources = current.iter().flat_map(|settings| &settings.sources);
        for source in sources.filter(|source| source.is_local()) {
            steps += 1;
            let is_new = visited.insert(&source.stream);
            if steps > ORIGINS_MAX || (is_new && test(&source.stream)) {
                return true;
            }
            if is_new {
                unexamined.push(&source.stream);
            }
        }

        let Some(origin) = unexamined.pop() else { return false };
        current = sources_of(catalog, origin);
    }
}

fn sources_of<'a>(catalog: &'a Catalog, name: &[u8]) -> Option<&'a StreamSources> {
    catalog.stream(name)?.options.sources.as_deref()
}

/// Returns `true` for the stream of a stream queue, even if its subjects or sources were changed.
pub(super) fn belongs_to_queue(catalog: &Catalog, name: &[u8]) -> bool {
    catalog.stream(name).is_some_and(is_queue_stream)
        || catalog.queue(name).is_some_and(|queue| queue.declaration.options().is_stream)
}

/// Returns `true` if a grant denies consuming what a stream remembers, or what is bound to its queue.
pub(super) fn denies_inputs(catalog: &Catalog, permissions: &Permissions, name: &[u8]) -> bool {
    if sources_of(catalog, name).is_some_and(|sources| denies_remembered(permissions, sources)) {
        return true;
    }
    let Some(queue) = catalog.queue(name).map(|queue| &queue.declaration) else { return false };
    queue.options().is_stream
        && denies::check_queue_sources(catalog, permissions, &queue.name).is_err()
}

/// Returns `true` if a grant denies consuming a former origin or an original subject of a stream.
fn denies_remembered(permissions: &Permissions, sources: &StreamSources) -> bool {
    use ResourceKind::{Exchange, Queue, Stream};

    // A full list can lack origins, so any deny applies.
    let is_full = sources.former_origins.len() >= FORMER_ORIGINS_MAX;
    let has_deny = |kind| permissions.has_deny(Action::Consume, kind);
    if is_full && [Stream, Queue, Exchange].into_iter().any(has_deny) {
        return true;
    }

    let denies_origin = |(origin, kind): &(Bytes, OriginKind)| match kind {
        OriginKind::Stream => permissions.denies(Action::Consume, Stream, origin),
        OriginKind::Queue => denies::check_queue(permissions, Action::Consume, origin).is_err(),
        OriginKind::Exchange => permissions.denies(Action::Consume, Exchange, origin),
    };
    let overlaps_deny = |filter| overlapping_deny(permissions, Action::Consume, filter).is_some();
    sources.former_origins.iter().any(denies_origin)
        || sources.renamed_filters.iter().any(overlaps_deny)
}

fn contains_origin(origins: &[(Bytes, OriginKind)], name: &[u8], kind: OriginKind) -> bool {
    origins.iter().any(|(known_name, known_kind)| *known_name == name && *known_kind == kind)
}

fn add_origin(sources: &mut StreamSources, name: &[u8], kind: OriginKind) {
    let known = &mut sources.former_origins;
    if known.len() < FORMER_ORIGINS_MAX && !contains_origin(known, name, kind) {
        known.push((Bytes::copy_from_slice(name), kind));
    }
}

fn add_filter(own: &mut StreamSources, filter: &Filter) {
    let known = &mut own.renamed_filters;
    let is_full = known.len() >= INPUT_FILTERS_MAX;
    let filter = if is_full { Filter::everything(WildcardScope::All) } else { filter.detached() };
    if !known.contains(&filter) {
        known.push(filter);
    }
}

/// Makes the denies of an origin and of its own origins outlast its connection to a copy.
pub(super) fn remember_origin(catalog: &Catalog, copy: &mut StreamSources, origin: &[u8]) {
    // The search serves to visit the ancestors, and stops when the list is full.
    let mut add = |name: &[u8]| {
        add_stream_origin(catalog, copy, name);
        copy.former_origins.len() == FORMER_ORIGINS_MAX
    };
    let is_full = add(origin);
    if !is_full {
        has_ancestor(catalog, origin, add);
    }
}

/// Makes a copy remember a stream, and everything that this stream remembers.
fn add_stream_origin(catalog: &Catalog, copy: &mut StreamSources, name: &[u8]) {
    add_origin(copy, name, OriginKind::Stream);
    if belongs_to_queue(catalog, name) {
        add_origin(copy, name, OriginKind::Queue);
    }

    if let Some(inherited) = sources_of(catalog, name) {
        for (origin, kind) in &inherited.former_origins {
            add_origin(copy, origin, *kind);
        }
        for filter in &inherited.renamed_filters {
            if !copy.renamed_filters.contains(filter) {
                add_filter(copy, filter);
            }
        }
    }
}

/// Returns a queue and the declared exchanges that lead to it. A message does not record which of
/// them it has passed. The list ends early if a stream could not remember more.
fn upstream_of(catalog: &Catalog, queue: &[u8]) -> Vec<BindTarget> {
    let mut upstream = vec![BindTarget::Queue(Bytes::copy_from_slice(queue))];
    let mut examined = 0;
    while upstream.len() <= FORMER_ORIGINS_MAX
        && let Some(target) = upstream.get(examined).cloned()
    {
        for name in catalog.sources_of(&target).filter_map(declared_name).take(FORMER_ORIGINS_MAX) {
            let is_listed = upstream
                .iter()
                .any(|listed| matches!(listed, BindTarget::Exchange(known) if known == name));
            if !is_listed {
                upstream.push(BindTarget::Exchange(Bytes::copy_from_slice(name)));
            }
        }
        examined += 1;
    }
    upstream
}

/// Finds the queues, exchanges and subjects that `message` can have passed on its way into the
/// stream queue `name`. Returns the stream's [`StreamSources`] with them added, or `None` if that
/// changes nothing.
///
/// Queues and exchanges are remembered by name in `former_origins`. Subjects are remembered by
/// filters that match them, in `renamed_filters`.
pub(crate) fn with_inputs_of(
    catalog: &Catalog,
    name: &[u8],
    message: &Message,
) -> Option<StreamSources> {
    let upstream = match message.address {
        Address::Subject(..) => upstream_of(catalog, name),
        // A message that is addressed to the queue itself follows no binding.
        Address::Queue(_) => Vec::new(),
    };

    // Each death records a queue that has dead-lettered the message, and its address at that time.
    let deaths = message.record.properties.iter().flat_map(|properties| &properties.deaths);
    let queues = deaths.clone().map(|death| (&death.queue[..], OriginKind::Queue));
    let addresses = deaths.map(|death| &death.address).chain([&message.address]);
    let exchanges =
        passed_exchanges(addresses.clone(), &upstream).map(|name| (name, OriginKind::Exchange));

    // `extended` stays `None` until there is something to add, which saves a clone per message.
    let stored = sources_of(catalog, name);
    let clone_stored = || stored.cloned().unwrap_or_default();
    let mut extended: Option<StreamSources> = None;

    let known_origins = stored.map_or(&[][..], |stored| &stored.former_origins);
    if known_origins.len() < FORMER_ORIGINS_MAX {
        for (origin, kind) in queues.chain(exchanges) {
            if !contains_origin(known_origins, origin, kind) {
                add_origin(extended.get_or_insert_with(clone_stored), origin, kind);
            }
        }
    }

    let known_filters = stored.map_or(&[][..], |stored| &stored.renamed_filters);
    for address in addresses {
        let Address::Subject(exchange, subject) = address else { continue };
        let is_known = known_filters.iter().any(|filter| filter.matches(subject));
        if !is_known && let Some(filter) = input_filter(catalog, &upstream, exchange, subject) {
            add_filter(extended.get_or_insert_with(clone_stored), &filter);
        }
    }

    // `add_filter` skips a duplicate, so even a clone can be unchanged.
    if extended.as_ref() == stored { None } else { extended }
}

/// Returns the names of the declared exchanges that a message can have passed: those in its
/// addresses, and those whose bindings lead to its queue.
fn passed_exchanges<'a>(
    addresses: impl Iterator<Item = &'a Address>,
    upstream: &'a [BindTarget],
) -> impl Iterator<Item = &'a [u8]> {
    let addressed = addresses.filter_map(|address| match address {
        Address::Subject(exchange, _) => declared_name(exchange),
        Address::Queue(_) => None,
    });
    let bound = upstream.iter().filter_map(|target| match target {
        BindTarget::Exchange(name) => Some(&name[..]),
        BindTarget::Queue(_) => None,
    });
    addressed.chain(bound)
}

/// Returns the filter by which a stream remembers the subject of a message, or `None` if the
/// message has passed only declared exchanges, which are remembered by their names.
fn input_filter(
    catalog: &Catalog,
    upstream: &[BindTarget],
    exchange: &Exchange,
    subject: &Subject,
) -> Option<Filter> {
    // Prefer the filter of a matching binding to the literal subject, because it covers later
    // messages too.
    let bindings = || upstream.iter().flat_map(|target| catalog.bindings_to(target));
    for binding in bindings().take(FORMER_ORIGINS_MAX) {
        if declared_name(&binding.source).is_none() && binding.filter.matches(subject) {
            return Some(binding.filter.clone());
        }
    }
    if declared_name(exchange).is_none() {
        return Some(Filter::literal(subject));
    }

    // If there were too many bindings to examine, the message can still have passed the shared
    // exchange, so remember its subject. Only the first source of each target is checked, because
    // the shared exchange sorts first.
    let has_shared_source = upstream
        .iter()
        .any(|target| catalog.sources_of(target).next().is_some_and(|source| source.is_shared()));
    let is_uncertain = has_shared_source && bindings().nth(FORMER_ORIGINS_MAX).is_some();
    is_uncertain.then(|| Filter::literal(subject))
}
