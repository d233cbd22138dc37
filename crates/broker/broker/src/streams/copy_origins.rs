//! The origins of the subjects that the server has chosen for its own copies (ADR 161).
//!
//! A deny for an origin also denies the subject. Each pair has a row, which is never removed, because
//! a copy can outlive its rule or its group in any stream, queue or session.
//!
//! ```text
//! key    a `CopyRow` in the encoding of `catalog::row`
//! value  empty
//! ```

use broker_api::{InheritDenies, OriginKind, Original, StreamSources};
use bytes::Bytes;
use catalog::{Catalog, row};
use model::filter::Filter;
use security::ResourceKind;
use storage::{Engine, Op};

use super::origins::{FORMER_ORIGINS_MAX, remember_origin};
use crate::auth::authorizer::{AffectedConnections, Authorizer};
use crate::auth::permissions::{grant_name, symbols};
use crate::context::tables::{DEFAULT_STREAM, OpenError, each_row, table};
use crate::routing::target::subject_of_stream;

/// Maximum number of origins of one subject. With more, every deny applies to that subject.
const ORIGINS_MAX: usize = 256;
/// Maximum length of the name or filter of an origin in bytes. A longer one counts as unknown.
const ORIGIN_BYTES_MAX: usize = 1_024;

/// The stored form of a [`security::Origin`].
#[derive(Clone, Debug, PartialEq, Eq, wire::Wire)]
enum StoredOrigin {
    Subjects(Filter),
    Resource(OriginKind, Bytes),
    Unknown,
}

impl StoredOrigin {
    fn to_origin(&self) -> security::Origin {
        match self {
            Self::Subjects(filter) => security::Origin::Subjects {
                filter: symbols(filter),
                skips_private: filter.skips_private(),
            },
            Self::Resource(kind, name) => {
                let kind = match kind {
                    OriginKind::Stream => ResourceKind::Stream,
                    OriginKind::Queue => ResourceKind::Queue,
                    OriginKind::Exchange => ResourceKind::Exchange,
                };
                security::Origin::Resource(kind, grant_name(kind, name).into_owned())
            }
            Self::Unknown => security::Origin::Unknown,
        }
    }

    fn is_too_long(&self) -> bool {
        match self {
            Self::Subjects(filter) => filter.to_bytes().len() > ORIGIN_BYTES_MAX,
            Self::Resource(_, name) => name.len() > ORIGIN_BYTES_MAX,
            Self::Unknown => false,
        }
    }
}

/// One origin of the copies on a subject.
#[derive(Clone, Debug, PartialEq, Eq, wire::Wire)]
pub(crate) struct CopyRow {
    subjects: Filter,
    origin: StoredOrigin,
}

impl CopyRow {
    /// Returns `None` if the key is malformed.
    pub(crate) fn decode(key: &[u8]) -> Option<Self> {
        row::decode(Bytes::copy_from_slice(key)).ok()
    }

    pub(crate) fn key(&self) -> Bytes {
        row::encode(self)
    }

    pub(crate) fn op(&self) -> Op {
        Op::Put { table: table::COPY_ORIGINS, key: self.key(), value: Bytes::new() }
    }

    fn is_stored(&self, engine: &dyn Engine) -> bool {
        engine.get(table::COPY_ORIGINS, &self.key()).is_some()
    }
}

/// Returns the origins whose denies cover some originals.
fn stored_origins(catalog: &Catalog, originals: &[Original]) -> Vec<StoredOrigin> {
    let mut origins = Vec::new();
    for original in originals {
        match original {
            Original::Subjects(filter) => origins.push(StoredOrigin::Subjects(filter.clone())),
            Original::Queue(name) => {
                origins.push(StoredOrigin::Resource(OriginKind::Queue, name.clone()));
            }
            Original::Stream(name, filters) => add_stream(catalog, name, filters, &mut origins),
        }

        if origins.len() > ORIGINS_MAX {
            return vec![StoredOrigin::Unknown];
        }
    }

    if origins.iter().any(StoredOrigin::is_too_long) {
        return vec![StoredOrigin::Unknown];
    }
    origins
}

/// Adds the origins of the records of a stream that match `filters`, or of all if it is empty.
fn add_stream(catalog: &Catalog, name: &[u8], filters: &[Filter], origins: &mut Vec<StoredOrigin>) {
    let mut subjects = filters.to_vec();
    if filters.is_empty() {
        let stream = catalog.stream(name).or_else(|| catalog.filter_view(name));
        let held = stream.iter().flat_map(|own| own.filters.iter().chain(own.uncaptured_filters()));
        subjects.extend(held.take(ORIGINS_MAX + 1).cloned());
        subjects.extend(subject_of_stream(name, stream).as_ref().map(Filter::literal));
    }

    // A deny for the default stream does not cover the subjects that it stores.
    let mut remembered = StreamSources::default();
    if name != DEFAULT_STREAM {
        remember_origin(catalog, &mut remembered, name);
    }
    if remembered.former_origins.len() >= FORMER_ORIGINS_MAX {
        origins.push(StoredOrigin::Unknown);
        return;
    }

    subjects.extend(remembered.renamed_filters);
    let resources = remembered.former_origins.into_iter();
    let resources = resources.map(|(name, kind)| StoredOrigin::Resource(kind, name));
    for origin in subjects.into_iter().map(StoredOrigin::Subjects).chain(resources) {
        // The streams of one input have the same filters.
        if origins.len() <= ORIGINS_MAX && !origins.contains(&origin) {
            origins.push(origin);
        }
    }
}

/// Returns the origins whose denies cover some originals.
pub(crate) fn origins_of(catalog: &Catalog, originals: &[Original]) -> Vec<security::Origin> {
    stored_origins(catalog, originals).iter().map(StoredOrigin::to_origin).collect()
}

/// Returns the rows that a request needs and that are not committed yet.
///
/// Only the memory limits the rows of a tenant, because one user could use up a common limit and so
/// close the subjects of all others.
pub(crate) fn missing_rows(
    catalog: &Catalog,
    engine: &dyn Engine,
    authorizer: &Authorizer,
    request: &InheritDenies,
) -> Vec<CopyRow> {
    let subjects = Filter::literal(&request.subject);
    let row_of = |origin| CopyRow { subjects: subjects.clone(), origin };
    let unknown = row_of(StoredOrigin::Unknown);
    if unknown.is_stored(engine) {
        return Vec::new();
    }

    let needed = stored_origins(catalog, &request.originals).into_iter().map(row_of);
    let missing: Vec<_> = needed.filter(|row| !row.is_stored(engine)).collect();
    if missing.is_empty() || authorizer.origin_count(&subjects) + missing.len() <= ORIGINS_MAX {
        return missing;
    }

    tracing::warn!(
        "the dead letters or retries on {subjects} have more than {ORIGINS_MAX} origins, so no user \
         with a deny for consuming can read them any more; give such users only allow grants"
    );
    vec![unknown]
}

/// Extends the denies to the subjects of some rows. Returns the affected connections, or `None` if
/// all rows were known.
pub(crate) fn apply(authorizer: &Authorizer, rows: &[CopyRow]) -> Option<AffectedConnections> {
    authorizer.add_origins(rows.iter().map(|row| (&row.subjects, row.origin.to_origin())))
}

/// Applies the stored rows.
pub(crate) fn restore(authorizer: &Authorizer, engine: &dyn Engine) -> Result<(), OpenError> {
    let mut rows = Vec::new();
    each_row(engine, table::COPY_ORIGINS, |key, _| {
        CopyRow::decode(&key).map(|row| rows.push(row)).is_some()
    })?;
    apply(authorizer, &rows);
    Ok(())
}
