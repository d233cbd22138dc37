//! Reads the objects that a restored server has not copied yet from their origin (ADR 151).
//!
//! ```text
//!  origins/<namespace>/<origin>-<epoch>   the objects up to that epoch are copies of those in <origin>
//! ```
//!
//! The markers are never deleted. An origin can have a marker too, if it was lost during its own copy.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::{Arc, Mutex};

use bytes::Bytes;

use super::lock;
use crate::objects::{
    CachedContent, ObjectCallback, ObjectError, ObjectInfo, ObjectStore, SMALL_BLOCKS_SUFFIX,
    uncached,
};

/// The maximum number of origins that one read tries, because markers could form a cycle.
const ORIGINS_MAX: u32 = 16;

/// The namespace from which another one copies its objects.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Origin {
    pub(crate) namespace: u128,
    /// In later epochs, the two namespaces have different objects with the same id.
    pub(crate) last_epoch: u32,
}

fn directory(namespace: u128) -> String {
    format!("origins/{namespace:032x}")
}

impl Origin {
    /// Returns the name of the marker that makes this the origin of a namespace.
    pub(crate) fn marker(self, copy: u128) -> String {
        format!("{}/{:032x}-{}", directory(copy), self.namespace, self.last_epoch)
    }

    fn parse(marker: &ObjectInfo) -> Option<Self> {
        let (namespace, epoch) = marker.name.rsplit_once('/')?.1.split_once('-')?;
        let namespace = u128::from_str_radix(namespace, 16).ok()?;
        Some(Self { namespace, last_epoch: epoch.parse().ok()? })
    }

    /// Returns the original of a pack, unless the copy has uploaded that pack itself.
    fn original(self, pack: &ObjectInfo) -> Option<ObjectInfo> {
        let (_, path) = pack.name.split_once('/')?;
        let epoch: u32 = path.rsplit_once('/')?.1.split_once('-')?.0.parse().ok()?;
        let name = format!("{:032x}/{path}", self.namespace);
        (epoch <= self.last_epoch).then_some(ObjectInfo { name, length: pack.length })
    }
}

/// Returns the namespace of a pack, or `None` for any other object.
fn namespace_of(object: &ObjectInfo) -> Option<u128> {
    let (namespace, _) = object.name.strip_suffix(SMALL_BLOCKS_SUFFIX)?.split_once('/')?;
    u128::from_str_radix(namespace, 16).ok()
}

/// A store that reads a missing pack from the origin of its namespace.
#[derive(Clone, Debug)]
pub(super) struct FallbackStore {
    inner: Arc<dyn ObjectStore>,
    /// The markers that have been found, by the namespace of the copy.
    origins: Arc<Mutex<BTreeMap<u128, Origin>>>,
    /// The number of origins that the current read has tried.
    depth: u32,
}

impl FallbackStore {
    pub(super) fn new(inner: Arc<dyn ObjectStore>) -> Self {
        Self { inner, origins: Arc::default(), depth: 0 }
    }

    fn find_origin(&self, namespace: u128, done: ObjectCallback<Option<Origin>>) {
        let known = lock(&self.origins).get(&namespace).copied();
        if known.is_some() {
            done(Ok(known));
            return;
        }

        let origins = self.origins.clone();
        let remember = move |markers: Vec<ObjectInfo>| {
            let origin = markers.iter().find_map(Origin::parse)?;
            lock(&origins).insert(namespace, origin);
            Some(origin)
        };
        self.inner.list(&directory(namespace), Box::new(move |listed| done(listed.map(remember))));
    }

    /// Reads a range of the object `copy`, which this server has not copied yet, from its original.
    /// It first looks up the origin (the namespace that is being copied), and then reads there.
    fn get_original(&self, copy: ObjectInfo, range: Range<u64>, done: ObjectCallback<Bytes>) {
        let namespace = if self.depth < ORIGINS_MAX { namespace_of(&copy) } else { None };
        let Some(namespace) = namespace else {
            done(Err(ObjectError::NotFound(copy.name)));
            return;
        };

        // The origin can be an incomplete copy too, so the read is recursive. `depth` limits that.
        let store = Self { depth: self.depth + 1, ..self.clone() };
        let on_origin_found = move |origin: Result<Option<Origin>, ObjectError>| {
            let original = match origin {
                Ok(origin) => origin.and_then(|origin| origin.original(&copy)),
                Err(error) => {
                    done(Err(error));
                    return;
                }
            };
            let Some(original) = original else {
                done(Err(ObjectError::NotFound(copy.name)));
                return;
            };

            // If the original is missing too, name both objects: the operator can put either back.
            let name_both = move |error| {
                let ObjectError::NotFound(name) = error else { return error };
                ObjectError::NotFound(format!("{} (a copy of {name})", copy.name))
            };
            store.get(&original, range, Box::new(move |result| done(result.map_err(name_both))));
        };
        self.find_origin(namespace, Box::new(on_origin_found));
    }
}

impl ObjectStore for FallbackStore {
    fn put(&self, name: &str, content: Bytes, done: ObjectCallback<()>) {
        self.inner.put(name, content, done);
    }

    fn put_cached(&self, name: &str, content: Bytes, done: ObjectCallback<()>) {
        self.inner.put_cached(name, content, done);
    }

    fn get(&self, object: &ObjectInfo, range: Range<u64>, done: ObjectCallback<Bytes>) {
        let store = self.clone();
        let copy = object.clone();
        let wanted = range.clone();
        let fall_back = move |result: Result<Bytes, ObjectError>| match result {
            Err(ObjectError::NotFound(_)) => store.get_original(copy, wanted, done),
            result => done(result),
        };
        self.inner.get(object, range, Box::new(fall_back));
    }

    fn get_cached(
        &self,
        object: &ObjectInfo,
        range: Range<u64>,
        done: ObjectCallback<CachedContent>,
    ) {
        let store = self.clone();
        let copy = object.clone();
        let wanted = range.clone();
        let fall_back = move |result: Result<CachedContent, ObjectError>| match result {
            // The original is not cached, because the copy will soon replace it.
            Err(ObjectError::NotFound(_)) => store.get_original(copy, wanted, uncached(done)),
            result => done(result),
        };
        self.inner.get_cached(object, range, Box::new(fall_back));
    }

    fn delete(&self, name: &str, done: ObjectCallback<()>) {
        self.inner.delete(name, done);
    }

    fn list(&self, directory: &str, done: ObjectCallback<Vec<ObjectInfo>>) {
        self.inner.list(directory, done);
    }
}
