//! Reply aliases: short-lived subjects that stand for a reply address and a correlation.
//!
//! A receiver whose protocol cannot carry both answers to the alias; whoever sent the request gets
//! the answer where it wants it, with its correlation. Bounded: the oldest are forgotten.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex};

use bytes::{Bytes, BytesMut};
use hashbrown::HashMap;
use model::record::Address;
use model::subject::Subject;
use protocol::ConnId;
use security::Permissions;

/// Most aliases at a time.
const ALIASES_MAX: usize = 65_536;
/// How long an answer may take.
const ALIAS_TTL_MS: i64 = 300_000;
const PREFIX: &[u8] = b"_INBOX/reply/";

/// Where an answer to an alias goes.
#[derive(Clone, Debug)]
pub(crate) struct ReplyTarget {
    pub(crate) address: Address,
    pub(crate) correlation: Option<Bytes>,
    /// Who asked, and what it might do then: an answer goes where it could publish itself.
    pub(crate) requester: Option<ConnId>,
    pub(crate) permissions: Arc<Permissions>,
}

#[derive(Debug)]
pub(crate) struct ReplyAliases(Mutex<AliasTable>);

#[derive(Debug)]
struct AliasTable {
    random: u64,
    by_name: HashMap<Bytes, ReplyTarget>,
    by_age: VecDeque<(i64, Bytes)>,
}

impl ReplyAliases {
    pub(crate) fn new(seed: u64) -> Self {
        Self(Mutex::new(AliasTable {
            random: seed,
            by_name: HashMap::new(),
            by_age: VecDeque::new(),
        }))
    }

    /// A new alias.
    pub(crate) fn create(&self, unix_ms: i64, target: ReplyTarget) -> Subject {
        let mut table = self.0.lock().expect("no panic under this lock");
        let mut name = BytesMut::from(PREFIX);
        for _ in 0..2 {
            let word = crate::state::next_random(&mut table.random);
            name.extend_from_slice(format!("{word:016x}").as_bytes());
        }
        let name = name.freeze();
        table.by_name.insert(name.clone(), target);
        table.by_age.push_back((unix_ms, name.clone()));
        while table.by_age.len() > ALIASES_MAX
            || table
                .by_age
                .front()
                .is_some_and(|(created_ms, _)| *created_ms + ALIAS_TTL_MS < unix_ms)
        {
            if let Some((_, old)) = table.by_age.pop_front() {
                table.by_name.remove(&old);
            }
        }
        Subject::from_canonical(name).expect("hexadecimal digits under a fixed prefix")
    }

    /// Where an alias leads; `None` if the address is none.
    pub(crate) fn resolve(&self, address: &Address) -> Option<ReplyTarget> {
        let Address::Subject(exchange, subject) = address else { return None };
        if !exchange.is_shared() || !subject.as_bytes().starts_with(PREFIX) {
            return None;
        }
        self.0.lock().expect("no panic under this lock").by_name.get(subject.as_bytes()).cloned()
    }
}
