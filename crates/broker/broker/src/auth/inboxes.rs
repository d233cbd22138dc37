//! The owners of reply inboxes (ADR 38).
//!
//! A subscription that names an inbox claims it for its user, for as long as the subscription
//! exists. Messages to an inbox are delivered only to its owner, whatever the filters and grants of
//! other users are. All anonymous clients count as one user, whose name is empty.
//!
//! ```text
//! subject or filter          inbox
//! _INBOX/UNIQUE/1            _INBOX/UNIQUE
//! _INBOX/app/UNIQUE/1        _INBOX/app/UNIQUE, which belongs to the owner of _INBOX/app, if any
//! _INBOX/app/#               _INBOX/app
//! _INBOX/#                   none
//! ```

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, RwLock};

use broker_api::ConnId;
use bytes::Bytes;
use hashbrown::HashMap;
use model::budget::{heap_bytes, slot_bytes};
use model::filter::{Filter, FilterToken};
use model::generated_names::is_temporary_topic;
use model::record::Exchange;
use model::subject::{INBOX, Subject};

use crate::routing::reply_alias::ALIAS_PREFIX;

/// Minimum length of a token that is considered unguessable. NATS clients generate 22 characters.
pub(crate) const UNIQUE_TOKEN_MIN: usize = 16;

/// The name of an inbox, without the first token.
#[derive(Debug)]
pub(crate) struct InboxName {
    /// The tokens up to the first unique one, or only the first token if none is unique.
    name: Bytes,
    /// The length of the first token.
    first_len: usize,
}

impl InboxName {
    /// Returns the inbox that a subscription names, if any.
    pub(crate) fn of_filter(exchange: &Exchange, filter: &Filter) -> Option<Self> {
        let literals = filter.tokens().map_while(|token| match token {
            FilterToken::Literal(literal) => Some(literal),
            FilterToken::One
            | FilterToken::TailZero
            | FilterToken::TailOne
            | FilterToken::AnyZero => None,
        });
        if exchange.is_shared() { Self::of_tokens(literals) } else { None }
    }

    fn of_tokens<'a>(mut tokens: impl Iterator<Item = &'a [u8]>) -> Option<Self> {
        if tokens.next()? != INBOX {
            return None;
        }

        let mut token = tokens.next()?;
        let mut name = token.to_vec();
        let first_len = token.len();
        while token.len() < UNIQUE_TOKEN_MIN {
            let Some(next) = tokens.next() else {
                name.truncate(first_len);
                break;
            };
            name.push(b'/');
            name.extend_from_slice(next);
            token = next;
        }
        Some(Self { name: name.into(), first_len })
    }
}

/// Returns `true` if a filter matches only inboxes.
pub(crate) fn is_inbox_filter(exchange: &Exchange, filter: &Filter) -> bool {
    exchange.is_shared() && filter.tokens().next() == Some(FilterToken::Literal(INBOX))
}

#[derive(Debug, Default)]
struct Claims {
    /// The owner of each inbox, and the number of its subscriptions.
    owners: HashMap<Bytes, (Arc<str>, usize)>,
    /// The inbox of each subscription, by connection and subscription number.
    by_subscription: BTreeMap<(ConnId, u32), Bytes>,
    /// The estimated memory of all claims in bytes.
    memory: usize,
}

fn claim_memory(name: &[u8]) -> usize {
    slot_bytes::<[Bytes; 4]>() + heap_bytes(name.len())
}

impl Claims {
    fn owner(&self, inbox: &InboxName) -> Option<&Arc<str>> {
        let parent = || self.owners.get(&inbox.name[..inbox.first_len]);
        self.owners.get(&inbox.name).or_else(parent).map(|(user, _)| user)
    }

    fn release(&mut self, subscription: (ConnId, u32)) {
        // Only the subscriptions that name an inbox have a claim.
        let Some(name) = self.by_subscription.remove(&subscription) else { return };
        debug_assert!(self.memory >= claim_memory(&name), "every claim is charged");
        self.memory -= claim_memory(&name);

        let Some((_, count)) = self.owners.get_mut(&name) else {
            debug_assert!(false, "an inbox has an owner as long as it is claimed");
            return;
        };
        *count -= 1;
        if *count == 0 {
            self.owners.remove(&name);
        }
    }
}

/// The claims of all subscriptions. They change under the broker's state lock, and routing reads
/// them without it.
#[derive(Debug, Default)]
pub(crate) struct Inboxes {
    claims: RwLock<Claims>,
    /// Whether any claim exists, readable without the lock.
    any: AtomicBool,
}

impl Inboxes {
    /// Returns the user who can read a subject below `_INBOX`, if there is one.
    pub(crate) fn owner(&self, subject: &Subject) -> Option<Arc<str>> {
        // A reply to an alias that has expired is meant for nobody.
        if subject.as_bytes().starts_with(ALIAS_PREFIX) {
            return None;
        }
        // A temporary topic is read only through the queues of its connection.
        if is_temporary_topic(subject) {
            return None;
        }
        self.owner_of(&InboxName::of_tokens(subject.tokens())?)
    }

    /// Returns the user who owns an inbox, if there is one.
    pub(crate) fn owner_of(&self, inbox: &InboxName) -> Option<Arc<str>> {
        self.claims.read().expect("lock is not poisoned").owner(inbox).cloned()
    }

    /// Claims an inbox for a subscription, in place of the subscription's earlier claim. It has no
    /// effect if another user owns the inbox.
    pub(crate) fn claim(&self, subscription: (ConnId, u32), inbox: InboxName, user: Arc<str>) {
        self.update(|claims| {
            claims.release(subscription);
            if claims.owner(&inbox).is_none_or(|owner| *owner == user) {
                let (_, count) = claims.owners.entry(inbox.name.clone()).or_insert((user, 0));
                *count += 1;
                claims.memory += claim_memory(&inbox.name);
                claims.by_subscription.insert(subscription, inbox.name);
            }
        });
    }

    /// Removes the claims of a connection's subscriptions with these numbers.
    pub(crate) fn release(&self, conn: ConnId, numbers: std::ops::RangeInclusive<u32>) {
        if !self.any.load(Ordering::Acquire) {
            return;
        }
        self.update(|claims| {
            let range = (conn, *numbers.start())..=(conn, *numbers.end());
            while let Some((&subscription, _)) = claims.by_subscription.range(range.clone()).next()
            {
                claims.release(subscription);
            }
        });
    }

    /// Estimates the memory of all claims in bytes.
    pub(crate) fn memory(&self) -> usize {
        self.claims.read().expect("lock is not poisoned").memory
    }

    fn update(&self, change: impl FnOnce(&mut Claims)) {
        let mut claims = self.claims.write().expect("lock is not poisoned");
        change(&mut claims);
        self.any.store(!claims.owners.is_empty(), Ordering::Release);
    }
}
