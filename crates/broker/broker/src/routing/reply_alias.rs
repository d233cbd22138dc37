//! Reply aliases: short-lived subjects that stand for a reply address and correlation data.
//!
//! A responder whose protocol cannot carry both publishes its reply to the alias. The broker then
//! delivers the reply to the requester's address with the original correlation data. The table is
//! bounded and evicts the oldest aliases.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex};

use broker_api::{ConnId, Publish, SecureRandom, Seed};
use bytes::{Bytes, BytesMut};
use hashbrown::HashMap;
use model::budget::{MemoryAccount, heap_bytes};
use model::record::Address;
use model::subject::Subject;
use security::{Identity, Permissions};

/// Maximum number of aliases.
const ALIASES_MAX: usize = 65_536;
/// Maximum share of the tenant's memory quota for aliases, in percent.
const QUOTA_SHARE: u64 = 5;
/// The memory of an alias without its address and correlation data.
const ALIAS_BYTES: usize = 512;
/// Lifetime of an alias, which limits how long a reply can take.
const ALIAS_TTL_MS: i64 = 300_000;
/// The beginning of every alias.
pub(crate) const ALIAS_PREFIX: &[u8] = b"_INBOX/reply/";

/// The destination of a reply that is published to an alias.
#[derive(Clone, Debug)]
pub(crate) struct ReplyTarget {
    pub(crate) address: Address,
    pub(crate) correlation: Option<Bytes>,
    /// The requester and its permissions at the time of the request. A reply is allowed to any
    /// address that the requester could publish to.
    pub(crate) requester: Option<ConnId>,
    pub(crate) permissions: Arc<Permissions>,
    /// The policy epoch of `permissions`.
    pub(crate) epoch: u64,
    /// The requester's identity and client id, or `None` if it is anonymous. They give its
    /// permissions after a policy change.
    pub(crate) identity: Option<(Arc<Identity>, Bytes)>,
}

impl ReplyTarget {
    /// Gives a reply the requester's address and correlation data.
    pub(crate) fn redirect(self, publish: &mut Publish) {
        publish.to = self.address;
        if self.correlation.is_some() {
            publish.record.properties_mut().correlation = self.correlation;
        }
    }

    fn memory(&self) -> usize {
        let correlation = self.correlation.as_ref().map_or(0, Bytes::len);
        ALIAS_BYTES + self.address.memory() + heap_bytes(correlation)
    }
}

#[derive(Debug)]
pub(crate) struct ReplyAliases(Mutex<AliasTable>);

impl ReplyAliases {
    pub(crate) fn new(seed: Seed) -> Self {
        Self(Mutex::new(AliasTable {
            random: SecureRandom::new(seed),
            by_name: HashMap::new(),
            by_age: VecDeque::new(),
            memory: 0,
        }))
    }

    /// Creates an alias and returns its subject.
    pub(crate) fn create(
        &self,
        unix_ms: i64,
        target: ReplyTarget,
        account: &MemoryAccount,
    ) -> Subject {
        let mut table = self.0.lock().expect("lock is not poisoned");
        let mut name = BytesMut::from(ALIAS_PREFIX);
        name.extend_from_slice(format!("{:032x}", table.random.next_u128()).as_bytes());
        let name = name.freeze();

        table.memory += target.memory();
        table.by_name.insert(name.clone(), target);
        table.by_age.push_back((unix_ms, name.clone()));
        table.evict(unix_ms, account.share(QUOTA_SHARE, usize::MAX));
        Subject::from_canonical(name).expect("an alias is a fixed prefix and hexadecimal digits")
    }

    /// Estimates the memory of all aliases in bytes.
    pub(crate) fn memory(&self) -> usize {
        self.0.lock().expect("lock is not poisoned").memory
    }

    /// Returns the destination of an alias, or `None` if the address is not a known alias.
    #[inline]
    pub(crate) fn resolve(&self, address: &Address) -> Option<Box<ReplyTarget>> {
        let Address::Subject(exchange, subject) = address else { return None };
        if !exchange.is_shared() || !subject.as_bytes().starts_with(ALIAS_PREFIX) {
            return None;
        }
        let table = self.0.lock().expect("lock is not poisoned");
        table.by_name.get(subject.as_bytes()).cloned().map(Box::new)
    }
}

#[derive(Debug)]
struct AliasTable {
    random: SecureRandom,
    by_name: HashMap<Bytes, ReplyTarget>,
    by_age: VecDeque<(i64, Bytes)>,
    /// The estimated memory of all aliases in bytes.
    memory: usize,
}

impl AliasTable {
    /// Removes the oldest aliases while they have expired or the table is over a limit.
    fn evict(&mut self, unix_ms: i64, max_bytes: usize) {
        while let Some((created_ms, name)) = self.by_age.front() {
            let count = self.by_age.len();
            // The newest alias stays even if it exceeds the memory limit by itself.
            let is_over_limit = count > ALIASES_MAX || (self.memory > max_bytes && count > 1);
            let is_expired = *created_ms + ALIAS_TTL_MS < unix_ms;
            if !is_over_limit && !is_expired {
                break;
            }

            self.memory -= self.by_name.remove(name).map_or(0, |target| target.memory());
            self.by_age.pop_front();
        }
    }
}
