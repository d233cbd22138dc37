//! Typed broker requests.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use broker_api::{
    CopyOrigin, PartitionRef, Request, RequestError, SessionRequest, StreamDeclaration,
    StreamDetails, StreamPage, StreamRef, StreamSelector, StreamViolation, Subscribe,
};
use bytes::Bytes;
use model::filter::{Filter, FilterToken};
use model::record::{Exchange, Header};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use service::task::{BookmarkSlot, encode_position};
use service::{LocalClient, calls};

use crate::error::CopyError;

/// The number of filters and sets of filters that [`former_filters`] remembers per stream.
const FILTERS_MAX: usize = 256;
/// The delay before [`former_filters`] repeats a write that has conflicted with another one.
const CONFLICT_DELAY: Duration = Duration::from_millis(10);

/// Locks a mutex whose data stays valid if its holder panics.
pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Returns a header with a constant name.
pub(crate) fn header(name: &'static str, value: impl Into<Bytes>) -> Header {
    Header { name: name.into(), value: Some(value.into()) }
}

/// Returns the settings and the bounds of partitions. The broker answers at once.
pub(crate) async fn inspect(
    client: &LocalClient,
    selector: StreamSelector,
) -> Result<StreamPage, CopyError> {
    calls::inspect(client, selector).await.map_err(CopyError::of("describe the stream"))
}

/// Returns a partition, or `None` if it does not exist.
pub(crate) async fn find_partition(
    client: &LocalClient,
    stream: StreamRef,
    partition: u32,
) -> Result<Option<StreamDetails>, CopyError> {
    match inspect(client, StreamSelector::One(stream, partition)).await {
        Err(error) if error.is(&RequestError::NotFound) => Ok(None),
        page => Ok(page?.partitions.pop()),
    }
}

/// Returns the id of an existing stream.
pub(crate) async fn stream_id(client: &LocalClient, name: &Bytes) -> Result<[u8; 16], CopyError> {
    let found = calls::describe_stream(client, name.clone()).await;
    Ok(found.map_err(CopyError::of("describe the stream"))?.id)
}

/// Returns the first partition of a stream that captures some of the subjects of a filter. Streams
/// with the names in `except` are ignored.
///
/// Fails if that stream does not capture all of the subjects.
pub(crate) async fn capturing_stream(
    client: &LocalClient,
    filter: &Filter,
    except: &[&str],
) -> Result<Option<StreamDetails>, CopyError> {
    let selector = StreamSelector::Page { overlapping: Some(filter.clone()), skip: 0, limit: 4 };
    let mut partitions = inspect(client, selector).await?.partitions.into_iter();
    let Some(found) =
        partitions.find(|stream| !except.iter().any(|name| stream.declaration.name == *name))
    else {
        return Ok(None);
    };

    if found.declaration.filters.iter().any(|captured| covers(captured, filter)) {
        return Ok(Some(found));
    }
    Err(CopyError::other(format_args!(
        "the stream {} captures only some of the subjects of {filter}; use filters that one \
         stream captures completely",
        String::from_utf8_lossy(&found.declaration.name)
    )))
}

/// Returns `true` if some filters select every record of a stream. An empty list selects all.
pub(crate) fn selects_all(filters: &[Filter], stream: &StreamDeclaration) -> bool {
    let is_covered = |captured| filters.iter().any(|filter| covers(filter, captured));
    let only_captures = !stream.filters.is_empty() && stream.options.sources.is_none();
    filters.is_empty() || (only_captures && stream.filters.iter().all(is_covered))
}

/// Returns `true` if `outer` matches every subject that `inner` matches. The NATS filter `a.>`
/// counts as covering the MQTT filter `a/#`, although it does not match the subject `a`.
pub(crate) fn covers(outer: &Filter, inner: &Filter) -> bool {
    use FilterToken::{Literal, One, TailOne, TailZero};
    let mut outer = outer.tokens();
    let mut inner = inner.tokens();
    loop {
        match (outer.next(), inner.next()) {
            (None, None) | (Some(TailZero), _) | (Some(TailOne), Some(_)) => return true,
            (Some(One), Some(One | Literal(_))) => {}
            (Some(Literal(one)), Some(Literal(other))) if one == other => {}
            _ => return false,
        }
    }
}

/// Subscribes to live messages.
pub(crate) async fn subscribe(
    client: &LocalClient,
    number: u32,
    exchange: Exchange,
    filter: Filter,
) -> Result<(), CopyError> {
    let subscribe = Subscribe { no_local: true, ..Subscribe::live(number, exchange, filter) };
    let reply = client.send(Request::Session(SessionRequest::Subscribe(subscribe))).await;
    reply.map(drop).map_err(CopyError::of("subscribe to the deliveries"))
}

/// A position that is stored as JSON in a bookmark of a partition. A write fails if another
/// writer has changed the bookmark since it was read.
#[derive(Debug)]
pub(crate) struct Stored<T> {
    pub(crate) slot: BookmarkSlot,
    /// The value of the bookmark, or the default if it does not exist.
    pub(crate) value: T,
}

impl<T: Serialize + DeserializeOwned + Default> Stored<T> {
    /// Reads a bookmark.
    pub(crate) async fn read(
        client: &LocalClient,
        partition: PartitionRef,
        key: Bytes,
    ) -> Result<Self, CopyError> {
        let (slot, found) = match BookmarkSlot::read(client, partition, key).await {
            Err(RequestError::NotFound) => return Err(CopyError::TargetDeleted),
            read => read.map_err(CopyError::of("read the position"))?,
        };
        let Some(found) = found else { return Ok(Self { slot, value: T::default() }) };
        let value = serde_json::from_slice(&found).map_err(|error| {
            CopyError::other(format_args!("the stored position cannot be decoded: {error}"))
        })?;
        Ok(Self { slot, value })
    }

    /// Returns `true` if the bookmark exists.
    pub(crate) fn exists(&self) -> bool {
        self.slot.exists()
    }

    /// Like [`Self::save`]. With an origin, the write is authorized and routed like a copy.
    pub(crate) async fn save_as(
        &mut self,
        client: &LocalClient,
        origin: Option<CopyOrigin>,
        value: T,
    ) -> Result<(), CopyError> {
        let json = Some(encode_position(&value)?);
        self.slot.write(client, origin, Vec::new(), json).await.map_err(CopyError::of_commit)?;
        self.value = value;
        Ok(())
    }

    /// Stores a new value without records.
    pub(crate) async fn save(&mut self, client: &LocalClient, value: T) -> Result<(), CopyError> {
        self.save_as(client, None, value).await
    }

    /// Deletes the bookmark.
    pub(crate) async fn delete(mut self, client: &LocalClient) -> Result<(), CopyError> {
        self.slot.write(client, None, Vec::new(), None).await.map_err(CopyError::of_commit)
    }
}

/// The encoded filters of one download, or of one source of the buffer.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
struct ListedFilters(Vec<Vec<u8>>);

impl ListedFilters {
    async fn read(
        client: &LocalClient,
        target: &PartitionRef,
    ) -> Result<Stored<Vec<Self>>, CopyError> {
        Stored::read(client, target.clone(), "sync/filters".into()).await
    }

    fn decode(&self) -> Vec<Filter> {
        self.0.iter().filter_map(|bytes| Filter::from_bytes(&bytes.clone().into()).ok()).collect()
    }
}

/// Registers `filters` as the newest in a partition's stored list of the filters that have copied
/// into it. Returns the other entries that overlap them, oldest first. Those belong to earlier
/// configurations, because the current filters of a site never overlap.
pub(crate) async fn former_filters(
    client: &LocalClient,
    target: &PartitionRef,
    filters: &[Filter],
) -> Result<Vec<Vec<Filter>>, CopyError> {
    const CONFLICT: RequestError = RequestError::Stream(StreamViolation::WrongBookmark);
    let encoded = ListedFilters(filters.iter().map(|filter| filter.to_bytes().to_vec()).collect());
    let overlaps = |other: &Vec<Filter>| {
        other.iter().any(|other| filters.iter().any(|filter| filter.overlaps(other)))
    };

    loop {
        let mut stored = ListedFilters::read(client, target).await?;
        let mut former: Vec<_> =
            stored.value.iter().map(ListedFilters::decode).filter(overlaps).collect();
        let is_newest = former.last().is_some_and(|last| last == filters);
        former.retain(|other| other != filters);
        if is_newest {
            return Ok(former);
        }

        // The filters move to the end of the list, which makes them the newest.
        let mut list = stored.value.clone();
        list.retain(|listed| *listed != encoded);
        list.push(encoded.clone());
        list.drain(..list.len().saturating_sub(FILTERS_MAX));

        // This write also waits for the last commit of a task that has just been replaced.
        match stored.save(client, list).await {
            // The task of another filter is adding its own.
            Err(error) if error.is(&CONFLICT) => tokio::time::sleep(CONFLICT_DELAY).await,
            written => return written.map(|()| former),
        }
    }
}

/// Like [`former_filters`], for a partition into which the site no longer copies these subjects.
pub(crate) async fn abandoned_filters(
    client: &LocalClient,
    target: &PartitionRef,
    filters: &[Filter],
) -> Result<Vec<Vec<Filter>>, CopyError> {
    let mut stored = match ListedFilters::read(client, target).await {
        Err(CopyError::TargetDeleted) => return Ok(Vec::new()),
        read => read?,
    };

    let mut former: Vec<_> = stored.value.iter().map(ListedFilters::decode).collect();
    former.retain(|old| old.iter().any(|old| filters.iter().any(|filter| filter.overlaps(old))));
    if !former.is_empty() {
        // This write waits for the last commit of a task that has just been stopped.
        let unchanged = stored.value.clone();
        stored.save(client, unchanged).await?;
    }
    Ok(former)
}

/// Computes FNV-1a with 128 bits. The result is a part of stored names, so it must never change.
pub(crate) fn stable_hash(bytes: &[u8]) -> u128 {
    bytes.iter().fold(0x6c62_272e_07bb_0142_62b8_2175_6295_c58d, |hash, byte| {
        (hash ^ u128::from(*byte)).wrapping_mul(0x0000_0000_0100_0000_0000_0000_0000_013b)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn filter_covers_only_its_subsets() {
        let filter = |text: &'static str| Filter::mqtt(&text.into()).unwrap();
        for (outer, inner) in [("a/#", "a"), ("a/#", "a/+/b"), ("+/b", "a/b"), ("a/+", "a/+")] {
            assert!(covers(&filter(outer), &filter(inner)), "{outer} covers {inner}");
        }
        for (outer, inner) in [("a/+", "a/#"), ("a/b", "a/+"), ("a/b/#", "a/#"), ("a", "a/b")] {
            assert!(!covers(&filter(outer), &filter(inner)), "{outer} does not cover {inner}");
        }
    }

    #[test]
    fn hash_matches_the_test_vector_of_fnv() {
        assert_eq!(stable_hash(b"a"), 0xd228_cb69_6f1a_8caf_7891_2b70_4e4a_8964);
    }
}
