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
    let old_sources = old.and_then(|old| old.sources.as_deref());
    if new.sources.is_none() && old_sources.is_none() {
        return Ok(());
    }

    let mut resolved = *new.sources.take().unwrap_or_default();
    check_limits(&resolved, new)?;
    check_repeated_origin(catalog, &resolved.sources)?;
    carry_over_origins(catalog, name, old_sources, &mut resolved);

    let creator = creator();
    // All cycle checks share this count, which limits their total work.
    let mut steps = 0;
    for source in &mut resolved.sources {
        // An unchanged source keeps its creator. Any other one belongs to the requester.
        source.creator = match unchanged(old, source) {
            Some(existing) => existing.creator.clone(),
            None => creator.clone(),
        };
        let changes_subjects = !source.transforms.is_empty() || new.transform.is_some();
        check_cycle(catalog, name, source, changes_subjects, &mut steps)?;

        // Record the subjects that the copies can have, before and after their transforms.
        let destinations =
            source.transforms.iter().map(|transform| transform.destination().clone());
        new.copied_filters.extend(selected_filters(source).chain(destinations));

        add_renamed_filters(catalog, source, changes_subjects, &mut resolved.renamed_filters)?;
    }

    deduplicate(&mut resolved.renamed_filters);
    deduplicate(&mut new.copied_filters);
    if resolved != StreamSources::default() {
        new.sources = Some(Box::new(resolved));
    }
    catalog::check_options(new)
}

/// Remembers the original subjects of the records that a source renames, or that were renamed
/// before they reached its stream. A deny for such a subject must cover the copies too.
fn add_renamed_filters(
    catalog: &Catalog,
    source: &StreamSource,
    is_renamed: bool,
    renamed_filters: &mut Vec<Filter>,
) -> Result<(), RequestError> {
    if is_renamed {
        renamed_filters.extend(selected_filters(source));
    }
    if source.is_local()
        && let Some(origin) = catalog.stream(&source.stream)
        && let Some(inherited) = &origin.options.sources
    {
        renamed_filters.extend(inherited.renamed_filters.iter().cloned());
        deduplicate(renamed_filters);
    }

    if renamed_filters.len() > RENAMED_FILTERS_MAX {
        return Err(RequestError::Limit(Limit::RenamedSubjectsPerStream));
    }
    Ok(())
}

/// Returns filters for the subjects that a source copies, which are all if it has no filter.
fn selected_filters(source: &StreamSource) -> impl Iterator<Item = Filter> {
    let everything = source.filters.is_empty().then(|| Filter::everything(WildcardScope::All));
    source.filters.iter().cloned().chain(everything)
}

/// Sets the fields that tell where the records of the stream `name` have come from. The values of
/// the request are ignored, and a removed source becomes a former origin.
fn carry_over_origins(
    catalog: &Catalog,
    name: &[u8],
    old: Option<&StreamSources>,
    new: &mut StreamSources,
) {
    new.renamed_filters = old.map(|old| old.renamed_filters.clone()).unwrap_or_default();
    new.former_origins = old.map(|old| old.former_origins.clone()).unwrap_or_default();
    let is_private = |name: &[u8]| super::gate::has_private_records(catalog, name);
    new.has_private_copies = is_private(name)
        || new.sources.iter().any(|source| source.is_local() && is_private(&source.stream));

    for source in old.iter().flat_map(|old| &old.sources) {
        if source.is_local() && !copies_from(new, &source.stream) {
            remember_origin(catalog, new, &source.stream);
        }
    }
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
    /// Returns the stream and the partition of a local source that copies all their records.
    fn whole_origin(source: &StreamSource) -> Option<(&Bytes, Option<u32>)> {
        let copies_all = source.is_local() && source.filters.is_empty();
        copies_all.then_some((&source.stream, source.partition))
    }

    let origins: HashSet<_> = sources.iter().filter_map(whole_origin).collect();
    for &(name, _) in &origins {
        if let Some(origin) = catalog.stream(name)
            && let Some(settings) = &origin.options.sources
            && settings.is_mirror
            && let Some(mirrored) = settings.sources.first().and_then(whole_origin)
            && origins.contains(&mirrored)
        {
            return Err(RequestError::Stream(StreamViolation::SourceCycle));
        }
    }
    Ok(())
}

/// Fails if a record that `new_source` copies into the stream `name` can have come from that
/// stream.
///
/// Streams can copy from each other if their filters keep the records apart. Once a path has a
/// transform, its filters are ignored, because a record can then have any subject.
/// `changes_subjects` says whether `new_source` or the stream `name` has a transform. The work of
/// the search is added to `steps`.
fn check_cycle(
    catalog: &Catalog,
    name: &[u8],
    new_source: &StreamSource,
    changes_subjects: bool,
    steps: &mut usize,
) -> Result<(), RequestError> {
    if !new_source.is_local() {
        return Ok(());
    }

    // Follow the sources backward. Each stream is listed with whether its records can reach `name`
    // whatever their subjects are.
    let takes_any_subject = changes_subjects || new_source.filters.is_empty();
    let mut unexamined = vec![(&new_source.stream, takes_any_subject)];
    let mut visited = HashSet::new();
    while let Some((origin, is_origin_unfiltered)) = unexamined.pop() {
        if origin == name {
            return Err(RequestError::Stream(StreamViolation::SourceCycle));
        }

        // A source can name a stream that does not exist.
        let Some(options) = catalog.stream(origin).map(|origin| &origin.options) else { continue };
        for source in options.sources.iter().flat_map(|sources| &sources.sources) {
            *steps += 1 + source.filters.len() * new_source.filters.len();
            if *steps > SEARCH_STEPS_MAX {
                return Err(RequestError::Limit(Limit::SourcesOfSources));
            }

            let has_transform = !source.transforms.is_empty() || options.transform.is_some();
            let is_source_unfiltered = is_origin_unfiltered || has_transform;
            let can_supply_records =
                is_source_unfiltered || can_copy_any_of(source, &new_source.filters);
            if !can_supply_records || !source.is_local() {
                continue;
            }

            let next = (&source.stream, is_source_unfiltered);
            if visited.insert(next) {
                unexamined.push(next);
            }
        }
    }
    Ok(())
}

/// Returns `true` if a source copies all subjects, or some that match one of `filters`.
fn can_copy_any_of(source: &StreamSource, filters: &[Filter]) -> bool {
    source.filters.is_empty()
        || filters.iter().any(|filter| source.filters.iter().any(|copied| filter.overlaps(copied)))
}
