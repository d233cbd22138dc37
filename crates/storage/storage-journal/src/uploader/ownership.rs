//! Decides which copy of a data directory may change the objects that they share (ADR 113).
//!
//! ```text
//!  claims/<namespace>/<number>-<token>   the claim of the process that uploads
//!  claims/<namespace>/hold-<namespace>   a copy is still copying the objects
//! ```
//!
//! Each process commits a claim with the next number, and then stores it. A server that finds a later
//! claim than its own is one of two copies. It copies the objects to a new namespace, and its hold
//! suspends the deletions of the other server meanwhile.

use bytes::Bytes;
use storage::Engine;

use crate::format::tier_rows::{self, Claim, TierEpoch};
use crate::objects::{ObjectError, ObjectInfo, ObjectStore, PendingRequest};

/// The number of claims and of epochs that a replaced cluster can have used unknown to its standby.
const SKIPPED_NUMBERS: u32 = 1 << 12;

/// The claims and holds of a namespace, as one server sees them.
#[derive(Debug)]
pub(super) struct Claims {
    /// The last claim that the data directory has committed.
    own: Claim,
    names: Vec<String>,
}

fn directory(claim: &Claim) -> String {
    format!("claims/{:032x}", claim.namespace)
}

fn name(claim: &Claim) -> String {
    format!("{}/{:010}-{:032x}", directory(claim), claim.number, claim.token)
}

fn number(name: &str) -> Option<u32> {
    name.rsplit_once('/')?.1.split_once('-')?.0.parse().ok()
}

/// Stores an object of which only the name matters.
pub(super) fn put_marker(store: &dyn ObjectStore, name: &str) -> Result<(), ObjectError> {
    PendingRequest::start(|done| store.put(name, Bytes::from_static(b"-"), done)).wait()
}

/// Returns `true` if a stored claim is encrypted with the unknown key that has an id.
pub(super) fn has_key(
    store: &dyn ObjectStore,
    claim: &Claim,
    id: u32,
) -> Result<bool, ObjectError> {
    let object = ObjectInfo { name: name(claim), length: 1 };
    match PendingRequest::start(|done| store.get(&object, 0..1, done)).wait() {
        Err(ObjectError::WrongKey { unconfirmed_id, .. }) => Ok(unconfirmed_id == Some(id)),
        Err(error) if !error.is_permanent() => Err(error),
        _ => Ok(false),
    }
}

/// Stores a claim that has been committed.
pub(super) fn put_claim(store: &dyn ObjectStore, claim: &Claim) -> Result<(), ObjectError> {
    put_marker(store, &name(claim))
}

/// Checks that a store has a namespace, and that its keys can read the objects there. Blocks.
///
/// # Errors
///
/// Returns [`ObjectError::NotFound`] if the namespace has no claim, or the error of the store.
pub fn check_namespace(store: &dyn ObjectStore, namespace: u128) -> Result<(), ObjectError> {
    let claims = Claims::list(store, Claim { namespace, ..Claim::default() })?;
    if claims.is_empty() {
        return Err(ObjectError::NotFound(format!("{}/*", directory(&claims.own))));
    }

    let newest = claims.names.into_iter().filter(|name| number(name).is_some()).max();
    let Some(name) = newest else { return Ok(()) };
    let object = ObjectInfo { name, length: 1 };
    match PendingRequest::start(|done| store.get(&object, 0..1, done)).wait() {
        // A new leader can have replaced the claim, and a damaged one says nothing about the keys.
        Err(ObjectError::NotFound(_) | ObjectError::Corrupt { .. }) => Ok(()),
        result => result.map(drop),
    }
}

/// Makes a promoted standby the owner of the objects without copying them (ADR 149). The old
/// cluster finds the claim before its next deletion, and its later uploads count as interrupted
/// ones. Blocks.
///
/// # Errors
///
/// Fails if the rows of the tier cannot be read or written. A store that does not answer gets a claim
/// from the uploader later.
pub fn take_over_objects(
    store: &dyn ObjectStore,
    engine: &dyn Engine,
) -> Result<(), Box<dyn std::error::Error>> {
    let Some(old) = TierEpoch::of(engine)? else { return Ok(()) };
    let row = TierEpoch { epoch: old.epoch + SKIPPED_NUMBERS, ..old };
    let claim = Claim::of(engine, row.namespace)?;
    let claim = Claim { number: claim.number + SKIPPED_NUMBERS, ..claim };
    super::commit(engine, vec![row.put(), tier_rows::reserve(row.object_id(0)), claim.put()])?;

    if let Err(error) = put_claim(store, &claim) {
        tracing::error!("failed to fence the object tier: {error}; keep the old site stopped");
    }
    Ok(())
}

impl Claims {
    pub(super) fn list(store: &dyn ObjectStore, own: Claim) -> Result<Self, ObjectError> {
        let listed = PendingRequest::start(|done| store.list(&directory(&own), done)).wait()?;
        Ok(Self { own, names: listed.into_iter().map(|object| object.name).collect() })
    }

    pub(super) fn is_empty(&self) -> bool {
        self.names.is_empty()
    }

    /// Returns `true` if another copy of the data directory has claimed the objects.
    pub(super) fn is_superseded(&self) -> bool {
        let own = name(&self.own);
        self.names.iter().any(|name| number(name) >= Some(self.own.number) && *name != own)
    }

    /// Returns the names of the claims of earlier processes.
    pub(super) fn earlier(&self) -> Vec<String> {
        let is_earlier = |name: &&String| number(name).is_some_and(|it| it < self.own.number);
        self.names.iter().filter(is_earlier).cloned().collect()
    }

    /// Returns the name of a hold, if there is one.
    pub(super) fn hold(&self) -> Option<&String> {
        self.names.iter().find(|name| name.contains("/hold-"))
    }
}

/// Returns the name of the hold that a copy has on its origin.
pub(super) fn hold_name(origin: TierEpoch, copy: TierEpoch) -> String {
    format!("claims/{:032x}/hold-{:032x}", origin.namespace, copy.namespace)
}
