//! The streams, queues, exchanges and subjects from which records have come into a stream (ADR 110).
//!
//! A deny for any of them covers the stream. The stream remembers them, because a source or a binding
//! can be removed while its records stay.

use broker_api::{BindTarget, Message, OriginKind, StreamSources};
use bytes::Bytes;
use catalog::Catalog;
use model::filter::{Filter, WildcardScope};
use model::record::Address;
use security::{Action, Permissions, ResourceKind};

use crate::auth::denies::{self, overlapping_deny};
use crate::routing::bindings::declared_name;
use crate::routing::target::is_queue_stream;

/// Maximum number of sources that the search for the origin of copies examines.
const ORIGINS_MAX: usize = 4_096;
/// Maximum number of former origins per stream. At the limit, every deny for a stream, queue or exchange applies.
const FORMER_ORIGINS_MAX: usize = 256;
/// Maximum number of filters for the subjects of a stream queue. At the limit, every deny for a subject applies.
const INPUT_FILTERS_MAX: usize = 64;

/// Returns `true` if a stream copies from one that passes a test, directly or through others. Too
/// many sources to examine also count.
pub(super) fn has_ancestor(
    catalog: &Catalog,
    name: &[u8],
    mut test: impl FnMut(&[u8]) -> bool,
) -> bool {
    let mut next = Vec::new();
    let mut visited = hashbrown::HashSet::new();
    let mut steps = 0;
    let mut current = sources_of(catalog, name);
    loop {
        for source in current.iter().flat_map(|own| &own.sources).filter(|it| it.is_local()) {
            steps += 1;
            let is_new = visited.insert(&source.stream);
            if steps > ORIGINS_MAX || (is_new && test(&source.stream)) {
                return true;
            }
            next.extend(is_new.then_some(&source.stream));
        }
        let Some(origin) = next.pop() else { return false };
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
    use ResourceKind::{Exchange, Queue, Stream};
    let denies_origin = |(origin, kind): &(Bytes, OriginKind)| match kind {
        OriginKind::Stream => permissions.denies(Action::Consume, Stream, origin),
        OriginKind::Queue => denies::check_queue(permissions, Action::Consume, origin).is_err(),
        OriginKind::Exchange => permissions.denies(Action::Consume, Exchange, origin),
    };
    let overlaps_deny = |filter| overlapping_deny(permissions, Action::Consume, filter).is_some();
    let is_remembered = sources_of(catalog, name).is_some_and(|own| {
        let has_any =
            || [Stream, Queue, Exchange].map(|kind| permissions.has_deny(Action::Consume, kind));
        (own.former_origins.len() >= FORMER_ORIGINS_MAX && has_any().contains(&true))
            || own.former_origins.iter().any(denies_origin)
            || own.renamed_filters.iter().any(overlaps_deny)
    });
    let queue = catalog.queue(name).map(|queue| &queue.declaration);
    is_remembered
        || queue.filter(|queue| queue.options().is_stream).is_some_and(|queue| {
            denies::check_queue_sources(catalog, permissions, &queue.name).is_err()
        })
}

fn add_origin(own: &mut StreamSources, name: &[u8], kind: OriginKind) {
    let known = &mut own.former_origins;
    if known.len() < FORMER_ORIGINS_MAX && !known.iter().any(|it| it.0 == name && it.1 == kind) {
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
    let mut add = |name: &[u8]| {
        add_origin(copy, name, OriginKind::Stream);
        if belongs_to_queue(catalog, name) {
            add_origin(copy, name, OriginKind::Queue);
        }
        if let Some(own) = sources_of(catalog, name) {
            own.former_origins.iter().for_each(|(name, kind)| add_origin(copy, name, *kind));
            for filter in &own.renamed_filters {
                if !copy.renamed_filters.contains(filter) {
                    add_filter(copy, filter);
                }
            }
        }
        copy.former_origins.len() == FORMER_ORIGINS_MAX
    };
    if !add(origin) {
        has_ancestor(catalog, origin, add);
    }
}

/// Returns a queue and the declared exchanges that lead to it. A message does not record which of
/// them it has passed. The list ends early if a stream could not remember more.
fn upstream_of(catalog: &Catalog, queue: &[u8]) -> Vec<BindTarget> {
    let mut all = vec![BindTarget::Queue(Bytes::copy_from_slice(queue))];
    let mut at = 0;
    while let Some(target) = all.get(at).filter(|_| all.len() <= FORMER_ORIGINS_MAX).cloned() {
        for name in catalog.sources_of(&target).filter_map(declared_name).take(FORMER_ORIGINS_MAX) {
            if !all.iter().any(|it| matches!(it, BindTarget::Exchange(known) if known == name)) {
                all.push(BindTarget::Exchange(Bytes::copy_from_slice(name)));
            }
        }
        at += 1;
    }
    all
}

/// Returns the new sources of a stream queue's stream, if a message can have passed a subject,
/// exchange or queue that the stream does not remember yet.
pub(crate) fn with_inputs_of(
    catalog: &Catalog,
    name: &[u8],
    message: &Message,
) -> Option<StreamSources> {
    let old = sources_of(catalog, name);
    let known = old.map_or(&[][..], |old| &old.former_origins);
    let mut new: Option<StreamSources> = None;
    let upstream = match message.address {
        Address::Subject(..) => upstream_of(catalog, name),
        Address::Queue(_) => Vec::new(),
    };
    let deaths = message.record.properties.iter().flat_map(|properties| &properties.deaths);
    let queues = deaths.clone().map(|death| (&death.queue[..], OriginKind::Queue));
    let addresses = deaths.map(|death| &death.address).chain([&message.address]);
    let first = addresses.clone().filter_map(|address| match address {
        Address::Subject(exchange, _) => declared_name(exchange),
        Address::Queue(_) => None,
    });
    let later = upstream.iter().filter_map(|target| match target {
        BindTarget::Exchange(name) => Some(&name[..]),
        BindTarget::Queue(_) => None,
    });
    let exchanges = first.chain(later).map(|name| (name, OriginKind::Exchange));
    for (origin, kind) in queues.chain(exchanges).filter(|_| known.len() < FORMER_ORIGINS_MAX) {
        if !known.iter().any(|it| it.0 == origin && it.1 == kind) {
            add_origin(new.get_or_insert_with(|| old.cloned().unwrap_or_default()), origin, kind);
        }
    }
    for address in addresses {
        let Address::Subject(exchange, subject) = address else { continue };
        let known = old.map_or(&[][..], |old| &old.renamed_filters);
        if known.iter().any(|it| it.matches(subject)) {
            continue;
        }
        // The filter of a binding covers the later messages too.
        let bindings = || upstream.iter().flat_map(|target| catalog.bindings_to(target));
        let bound = bindings()
            .take(FORMER_ORIGINS_MAX)
            .find(|it| declared_name(&it.source).is_none() && it.filter.matches(subject));
        // A binding that was not examined can lead from the shared exchange, which sorts first.
        let is_shared = |target| catalog.sources_of(target).next().is_some_and(|it| it.is_shared());
        let is_uncertain =
            || upstream.iter().any(is_shared) && bindings().nth(FORMER_ORIGINS_MAX).is_some();
        let literal = || {
            (declared_name(exchange).is_none() || is_uncertain()).then(|| Filter::literal(subject))
        };
        if let Some(filter) = bound.map(|it| it.filter.clone()).or_else(literal) {
            add_filter(new.get_or_insert_with(|| old.cloned().unwrap_or_default()), &filter);
        }
    }
    new.filter(|new| Some(new) != old)
}
