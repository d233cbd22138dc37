//! The interface of an object store, which lets tests substitute a simulated one (ADR 69).
//!
//! The crate `storage-object` implements it for S3, GCS, Azure and directories. No method blocks:
//! each calls its callback exactly once, on any thread, possibly before it returns.

mod sim;

use std::collections::{BTreeSet, VecDeque};
use std::fmt::Debug;
use std::ops::Range;
use std::sync::mpsc;

use bytes::Bytes;

pub use self::sim::SimStore;

/// The reason why a request to an object store has failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ObjectError {
    /// The store did not answer, or has reported a temporary failure. A write may have taken effect.
    #[error("the object store is unavailable: {0}")]
    Unavailable(String),
    /// The store has rejected the credentials or the request.
    #[error("the object store has denied access: {0}")]
    Denied(String),
    /// The object with this name does not exist.
    #[error("object {0} is missing")]
    NotFound(String),
    /// The object exists, but its content cannot be verified or decrypted.
    #[error("object {name} is unreadable: {reason}")]
    Corrupt {
        /// The name of the object.
        name: String,
        /// The problem.
        reason: String,
    },
    /// The configured keys do not fit the object.
    #[error("object {name} is unreadable: {reason}")]
    WrongKey {
        /// The name of the object.
        name: String,
        /// The problem and its remedy.
        reason: String,
        /// The id of the unknown key if the object has only one block, which may be damaged instead.
        unconfirmed_id: Option<u32>,
    },
}

impl ObjectError {
    /// Returns the error for an object that is shorter than it must be.
    pub fn truncated(name: &str) -> Self {
        Self::Corrupt { name: name.to_owned(), reason: "it is truncated".to_owned() }
    }

    /// Returns `true` if the error concerns the object, so that repeating the request cannot help.
    pub fn is_permanent(&self) -> bool {
        match self {
            Self::NotFound(_) | Self::Corrupt { .. } | Self::WrongKey { .. } => true,
            Self::Unavailable(_) | Self::Denied(_) => false,
        }
    }
}

/// Tells damage from a wrong key in the errors of different objects.
#[derive(Debug, Default)]
pub struct UnknownKeys(BTreeSet<u32>);

impl UnknownKeys {
    /// Returns `true` if an object is missing or corrupt, or if its only block names an unknown key
    /// that no earlier object has named.
    pub fn is_loss(&mut self, error: &ObjectError) -> bool {
        match error {
            ObjectError::NotFound(_) | ObjectError::Corrupt { .. } => true,
            ObjectError::WrongKey { unconfirmed_id, .. } => {
                unconfirmed_id.is_some_and(|id| self.0.insert(id))
            }
            ObjectError::Unavailable(_) | ObjectError::Denied(_) => false,
        }
    }
}

/// Receives the result of a request.
pub type ObjectCallback<T> = Box<dyn FnOnce(Result<T, ObjectError>) + Send>;

/// The name and the length of an object.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ObjectInfo {
    /// The full name, with `/` as the separator.
    pub name: String,
    /// The length of the content in bytes.
    pub length: u64,
}

/// The end of the name of an object with small blocks.
pub(crate) const SMALL_BLOCKS_SUFFIX: &str = ".4k.pack";

/// Returns the size of the blocks in which a store verifies the object with a name. A range read
/// downloads whole blocks, so packs have small ones.
pub fn block_bytes(name: &str) -> u64 {
    if name.ends_with(SMALL_BLOCKS_SUFFIX) { 4 << 10 } else { 64 << 10 }
}

/// The place from which [`ObjectStore::get_cached`] has got its result.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ContentSource {
    /// The cache had all of it, so the result says nothing about the store.
    Cache,
    /// At least a part was downloaded.
    Store,
}

/// A range of an object that can come from a cache.
#[derive(Debug)]
pub struct CachedContent {
    /// The verified bytes.
    pub content: Bytes,
    /// Their source.
    pub source: ContentSource,
}

/// Converts the callback of [`ObjectStore::get_cached`] to one for [`ObjectStore::get`].
pub fn uncached(done: ObjectCallback<CachedContent>) -> ObjectCallback<Bytes> {
    let source = ContentSource::Store;
    Box::new(move |result| done(result.map(|content| CachedContent { content, source })))
}

/// A store of immutable objects. It returns only content that it has verified.
pub trait ObjectStore: Debug + Send + Sync {
    /// Stores an object atomically and durably.
    fn put(&self, name: &str, content: Bytes, done: ObjectCallback<()>);

    /// Like [`Self::put`], and keeps the object for [`Self::get_cached`] if the store has a cache.
    fn put_cached(&self, name: &str, content: Bytes, done: ObjectCallback<()>) {
        self.put(name, content, done);
    }

    /// Reads a range that lies within an object. It always asks the store itself.
    fn get(&self, object: &ObjectInfo, range: Range<u64>, done: ObjectCallback<Bytes>);

    /// Like [`Self::get`], through the cache on the node's disk if the store has one. The name must
    /// never have had another content. A success does not prove that the object still exists.
    fn get_cached(
        &self,
        object: &ObjectInfo,
        range: Range<u64>,
        done: ObjectCallback<CachedContent>,
    ) {
        self.get(object, range, uncached(done));
    }

    /// Deletes an object. It is no error if the object does not exist.
    fn delete(&self, name: &str, done: ObjectCallback<()>);

    /// Lists the objects whose names continue `directory` with a `/`, in any order.
    fn list(&self, directory: &str, done: ObjectCallback<Vec<ObjectInfo>>);
}

/// A request whose result can be awaited.
#[derive(Debug)]
pub struct PendingRequest<T>(mpsc::Receiver<Result<T, ObjectError>>);

impl<T: Send + 'static> PendingRequest<T> {
    /// Starts a request by passing a callback to `request`.
    pub fn start(request: impl FnOnce(ObjectCallback<T>)) -> Self {
        let (sender, receiver) = mpsc::channel();
        // The caller need not wait for the result, so the receiver can be gone.
        request(Box::new(move |result| drop(sender.send(result))));
        Self(receiver)
    }

    /// Blocks until the request has completed.
    ///
    /// # Errors
    ///
    /// Returns the error of the request.
    pub fn wait(self) -> Result<T, ObjectError> {
        self.0.recv().unwrap_or_else(|_| Err(cancelled()))
    }

    /// Takes the result if the request has completed. It does not block.
    pub(crate) fn try_result(&self) -> Option<Result<T, ObjectError>> {
        match self.0.try_recv() {
            Ok(result) => Some(result),
            Err(mpsc::TryRecvError::Empty) => None,
            Err(mpsc::TryRecvError::Disconnected) => Some(Err(cancelled())),
        }
    }
}

/// Sends a request for each item, several at a time, and returns the results in order. Blocks.
pub(crate) fn request_each<I, T: Send + 'static>(
    items: impl IntoIterator<Item = I>,
    request: impl Fn(I, ObjectCallback<T>),
) -> Result<Vec<T>, ObjectError> {
    const REQUESTS_MAX: usize = 16;

    // The iterator is lazy, so a request starts only when it is taken.
    let mut started =
        items.into_iter().map(|item| PendingRequest::start(|done| request(item, done)));
    let mut pending: VecDeque<_> = started.by_ref().take(REQUESTS_MAX).collect();

    let mut results = Vec::new();
    while let Some(oldest) = pending.pop_front() {
        results.push(oldest.wait()?);
        if let Some(next) = started.next() {
            pending.push_back(next);
        }
    }
    Ok(results)
}

/// Returns the error of a request whose callback was dropped.
pub(crate) fn cancelled() -> ObjectError {
    ObjectError::Unavailable("the request was cancelled".to_owned())
}
