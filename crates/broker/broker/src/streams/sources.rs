//! Validates the mirror or the sources of a stream, and applies denies to its copies (ADR 56).

use std::sync::Arc;

use broker_api::{
    CONSUMER_FILTERS_MAX, Limit, RequestError, SOURCES_MAX, StreamOptions, StreamSource,
    StreamSources, StreamViolation,
};
use bytes::Bytes;
use catalog::{Catalog, Stream};
use hashbrown::HashSet;
use model::filter::{Filter, WildcardScope};

/// Maximum number of sources and pairs of filters that the search for a cycle examines.
const SEARCH_STEPS_MAX: usize = 100_000;
/// Maximum length of [`StreamSources::renamed_filters`].
const RENAMED_FILTERS_MAX: usize = 4_096;

/// Returns the source of `old` that equals `source` except for its creator.
pub(crate) fn unchanged<'a>(
    old: Option<&'a StreamOptions>,
    source: &StreamSource,
) -> Option<&'a StreamSource> {
    let same = |existing: &&StreamSource| {
        existing.stream == source.stream
            && existing.filters == source.filters
            && **existing == StreamSource { creator: existing.creator.clone(), ..source.clone() }
    };
    old?.sources.as_ref()?.sources.iter().find(same)
}

/// Validates the sources in the new options of the stream `name`, and fills in the fields that the
/// broker maintains. `creator` returns the encoded identity of the requester.
pub(crate) fn resolve(
    catalog: &Catalog,
    name: &[u8],
    old: Option<&StreamOptions>,
    new: &mut StreamOptions,
    creator: impl FnOnce() -> Bytes,
) -> Result<(), RequestError> {
    let before = old.and_then(|old| old.sources.as_deref());
    if new.sources.is_none() && before.is_none() {
        return Ok(());
    }
    let mut own = *new.sources.take().unwrap_or_default();
    check_limits(&own, new)?;
    check_repeated_origin(catalog, &own.sources)?;
    own.renamed_filters = before.map(|before| before.renamed_filters.clone()).unwrap_or_default();
    let is_private = |name: &[u8]| super::gate::has_private_records(catalog, name);
    own.has_private_copies = is_private(name)
        || own.sources.iter().any(|source| source.is_local() && is_private(&source.stream));
    own.former_origins = before.map(|before| before.former_origins.clone()).unwrap_or_default();
    for source in before.iter().flat_map(|before| &before.sources) {
        if source.is_local() && !copies_from(&own, &source.stream) {
            remember_origin(catalog, &mut own, &source.stream);
        }
    }
    let creator = creator();
    let mut steps = 0;
    for source in &mut own.sources {
        source.creator =
            unchanged(old, source).map_or(&creator, |existing| &existing.creator).clone();
        let is_renamed = !source.transforms.is_empty() || new.transform.is_some();
        check_cycle(catalog, name, source, is_renamed, &mut steps)?;
        let everything = source.filters.is_empty().then(|| Filter::everything(WildcardScope::All));
        let selected = source.filters.iter().cloned().chain(everything);
        own.renamed_filters.extend(selected.clone().filter(|_| is_renamed));
        new.copied_filters.extend(selected);
        new.copied_filters
            .extend(source.transforms.iter().map(|transform| transform.destination().clone()));
        let origin = catalog.stream(&source.stream).filter(|_| source.is_local());
        if let Some(inherited) = origin.and_then(|origin| origin.options.sources.as_ref()) {
            own.renamed_filters.extend(inherited.renamed_filters.iter().cloned());
            deduplicate(&mut own.renamed_filters);
        }
        if own.renamed_filters.len() > RENAMED_FILTERS_MAX {
            return Err(RequestError::Limit(Limit::RenamedSubjectsPerStream));
        }
    }
    deduplicate(&mut own.renamed_filters);
    deduplicate(&mut new.copied_filters);
    new.sources = (own != StreamSources::default()).then(|| Box::new(own));
    catalog::check_options(new)
}

/// Keeps the permissions that an origin requires on a stream that no longer copies from it.
fn remember_origin(catalog: &Catalog, copy: &mut StreamSources, origin: &[u8]) {
    copy.has_private_copies |= super::gate::has_private_records(catalog, origin);
    super::origins::remember_origin(catalog, copy, origin);
}

fn copies_from(own: &StreamSources, origin: &[u8]) -> bool {
    own.sources.iter().any(|source| source.is_local() && source.stream == origin)
}

/// Returns the streams that copy from one that is about to be deleted, changed so that its denies
/// still cover them.
pub(crate) fn copies_after_deletion(catalog: &Catalog, origin: &[u8]) -> Vec<Stream> {
    let changed = |stream: &Stream| {
        stream.options.sources.as_ref().filter(|own| copies_from(own, origin))?;
        let mut stream = stream.clone();
        remember_origin(catalog, Arc::make_mut(&mut stream.options).sources.as_mut()?, origin);
        Some(stream)
    };
    catalog.streams().filter_map(changed).collect()
}

fn deduplicate(filters: &mut Vec<Filter>) {
    filters.sort();
    filters.dedup();
}

fn check_limits(sources: &StreamSources, options: &StreamOptions) -> Result<(), RequestError> {
    let all = &sources.sources;
    if all.len() > SOURCES_MAX {
        Err(RequestError::Limit(Limit::SourcesPerStream))
    } else if all
        .iter()
        .any(|source| source.filters.len().max(source.transforms.len()) > CONSUMER_FILTERS_MAX)
    {
        Err(RequestError::Limit(Limit::FiltersPerSource))
    } else if sources.is_mirror && (all.len() != 1 || !options.no_capture) {
        Err(RequestError::InvalidRecord("a mirror has one origin, and captures no subjects"))
    } else {
        Ok(())
    }
}

/// Fails if one source is a complete mirror of another, so that every record would be copied twice.
/// nats-server reports this as a cycle too.
fn check_repeated_origin(catalog: &Catalog, sources: &[StreamSource]) -> Result<(), RequestError> {
    fn whole(source: &StreamSource) -> Option<(&Bytes, Option<u32>)> {
        (source.is_local() && source.filters.is_empty())
            .then_some((&source.stream, source.partition))
    }
    let origins: HashSet<_> = sources.iter().filter_map(whole).collect();
    let mirrored = |name: &Bytes| {
        let own =
            catalog.stream(name)?.options.sources.as_ref().filter(|sources| sources.is_mirror)?;
        whole(own.sources.first()?)
    };
    match origins
        .iter()
        .filter_map(|(name, _)| mirrored(name))
        .any(|origin| origins.contains(&origin))
    {
        true => Err(RequestError::Stream(StreamViolation::SourceCycle)),
        false => Ok(()),
    }
}

/// Fails if a record that `first` copies into the stream `name` can have come from that stream.
///
/// Streams can copy from each other if their filters keep the records apart. A transform can rename
/// a record to any subject, so the filters no longer count beyond one.
fn check_cycle(
    catalog: &Catalog,
    name: &[u8],
    first: &StreamSource,
    is_renamed: bool,
    steps: &mut usize,
) -> Result<(), RequestError> {
    let is_unfiltered = is_renamed || first.filters.is_empty();
    let mut next = Vec::from_iter(first.is_local().then_some((&first.stream, is_unfiltered)));
    let mut visited = HashSet::new();
    while let Some((origin, is_unfiltered)) = next.pop() {
        if origin == name {
            return Err(RequestError::Stream(StreamViolation::SourceCycle));
        }
        let Some(options) = catalog.stream(origin).map(|origin| &origin.options) else { continue };
        for source in options.sources.iter().flat_map(|sources| &sources.sources) {
            *steps += 1 + source.filters.len() * first.filters.len();
            if *steps > SEARCH_STEPS_MAX {
                return Err(RequestError::Limit(Limit::SourcesOfSources));
            }
            let is_unfiltered =
                is_unfiltered || !source.transforms.is_empty() || options.transform.is_some();
            let overlaps = |own: &Filter| source.filters.iter().any(|other| own.overlaps(other));
            let passes =
                is_unfiltered || source.filters.is_empty() || first.filters.iter().any(overlaps);
            if passes && source.is_local() && visited.insert((&source.stream, is_unfiltered)) {
                next.push((&source.stream, is_unfiltered));
            }
        }
    }
    Ok(())
}
