//! A simulated object store with injected failures. Each request completes before it returns.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;

use super::{ObjectCallback, ObjectError, ObjectInfo, ObjectStore};

/// An object store in memory. Clones share their objects.
#[derive(Clone, Debug, Default)]
pub struct SimStore(Arc<Mutex<Bucket>>);

#[derive(Debug, Default)]
struct Bucket {
    objects: BTreeMap<String, Bytes>,
    /// The object and the position of each byte that fails its verification.
    corrupt: Vec<(String, u64)>,
    /// The number of requests that succeed before an outage, if one is planned.
    until_outage: Option<u64>,
    /// `true` if the writes that fail during the outage take effect nevertheless.
    loses_replies: bool,
}

impl SimStore {
    /// Begins an outage after `requests` further requests. With `loses_replies`, the failing
    /// writes take effect.
    pub fn fail_after(&self, requests: u64, loses_replies: bool) {
        let mut bucket = self.bucket();
        bucket.until_outage = Some(requests);
        bucket.loses_replies = loses_replies;
    }

    /// Ends the outage.
    pub fn recover(&self) {
        self.bucket().until_outage = None;
    }

    /// Returns all objects.
    pub fn objects(&self) -> BTreeMap<String, Bytes> {
        self.bucket().objects.clone()
    }

    /// Replaces an object, or removes it with `None`.
    pub fn set(&self, name: &str, content: Option<Bytes>) {
        self.bucket().set(name, content);
    }

    /// Makes the reads of one byte of an object fail, until the object is replaced.
    pub fn corrupt(&self, name: &str, position: u64) {
        self.bucket().corrupt.push((name.to_owned(), position));
    }

    fn bucket(&self) -> MutexGuard<'_, Bucket> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn write(&self, name: &str, content: Option<Bytes>) -> Result<(), ObjectError> {
        let mut bucket = self.bucket();
        let result = bucket.admit();
        if result.is_ok() || bucket.loses_replies {
            bucket.set(name, content);
        }
        result
    }

    fn read(&self, name: &str, range: Range<u64>) -> Result<Bytes, ObjectError> {
        let mut bucket = self.bucket();
        bucket.admit()?;
        let content = bucket.objects.get(name);
        let content = content.ok_or_else(|| ObjectError::NotFound(name.to_owned()))?;
        let is_corrupt = bucket
            .corrupt
            .iter()
            .any(|(object, position)| object == name && range.contains(position));
        if is_corrupt || range.end > content.len() as u64 {
            let reason = "it is corrupt or truncated".to_owned();
            return Err(ObjectError::Corrupt { name: name.to_owned(), reason });
        }
        Ok(content.slice(range.start as usize..range.end as usize))
    }
}

impl Bucket {
    fn admit(&mut self) -> Result<(), ObjectError> {
        match &mut self.until_outage {
            Some(0) => return Err(ObjectError::Unavailable("simulated outage".to_owned())),
            Some(left) => *left -= 1,
            None => {}
        }
        Ok(())
    }

    fn set(&mut self, name: &str, content: Option<Bytes>) {
        self.corrupt.retain(|(object, _)| object != name);
        match content {
            Some(content) => self.objects.insert(name.to_owned(), content),
            None => self.objects.remove(name),
        };
    }
}

impl ObjectStore for SimStore {
    fn put(&self, name: &str, content: Bytes, done: ObjectCallback<()>) {
        done(self.write(name, Some(content)));
    }

    fn get(&self, object: &ObjectInfo, range: Range<u64>, done: ObjectCallback<Bytes>) {
        done(self.read(&object.name, range));
    }

    fn delete(&self, name: &str, done: ObjectCallback<()>) {
        done(self.write(name, None));
    }

    fn list(&self, directory: &str, done: ObjectCallback<Vec<ObjectInfo>>) {
        let prefix = format!("{directory}/");
        let admitted = self.bucket().admit();
        let objects = self.objects().into_iter().filter(|(name, _)| name.starts_with(&prefix));
        let info =
            |(name, content): (String, Bytes)| ObjectInfo { name, length: content.len() as u64 };
        done(admitted.map(|()| objects.map(info).collect()));
    }
}
