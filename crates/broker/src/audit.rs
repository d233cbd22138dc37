//! The audit log: what was refused, and what administrators did. A table of the engine to which rows
//! are only added, until they are too many or too old.
//!
//! ```text
//! key = [number: u64 BE]
//! row = [when][until when][count][user][client][address][what][result]
//! ```
//!
//! What an administrator changes is written together with its event; what repeats itself is counted, so
//! that a loop cannot push older events out. Refusals are written once a second, so that whoever is
//! refused cannot make the disk busy: they are counted too, and what one client causes beyond
//! [`KINDS_MAX`] kinds in a minute is counted together.

use std::collections::{BTreeMap, VecDeque};
use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard};

use bytes::Bytes;
use meta::row::{Reader, Writer};
use security::Identity;
use storage::{Engine, Op, WriteMode};

use crate::completion::EventKind;
use crate::open::{OpenError, each_row};
use crate::state::table;
use crate::turn::RequestContext;

/// What is kept of a client's words in an event, in bytes.
const TEXT_MAX: usize = 256;
/// For how long what repeats itself is the same event.
const REPEAT_MS: i64 = 60_000;
/// Refusals that may still repeat themselves, and as many deeds.
const RECENT_MAX: usize = 512;
/// Different refusals of one client in that time.
const KINDS_MAX: usize = 32;
/// Rows that are removed at a time.
const PAGE: usize = 1000;
/// What is said of refusals that are counted together.
const AGGREGATED_ACTION: &str = "many other requests";

/// How much of the audit log is kept.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AuditRetention {
    /// Events.
    pub max_events: u64,
    /// Their age, in milliseconds.
    pub max_age_ms: u64,
}

impl Default for AuditRetention {
    fn default() -> Self {
        Self { max_events: 100_000, max_age_ms: 90 * 86_400_000 }
    }
}

/// Something that was refused, or changed by an administrator.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AuditEvent {
    /// Its number; it only grows.
    pub number: u64,
    /// When, in milliseconds since 1970 (UTC).
    pub unix_ms: i64,
    /// When it was last repeated.
    pub until_ms: i64,
    /// How often it happened.
    pub count: u64,
    /// The user, empty for a client that did not log in.
    pub user: String,
    /// What the client calls itself.
    pub client: String,
    /// Where it was asked from, if that is known.
    pub address: Option<IpAddr>,
    /// What was done or tried, as in `publish subject a/b`.
    pub action: String,
    /// What came of it: `done` or `denied`.
    pub result: &'static str,
}

/// Who does something that administrators may.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Actor {
    /// Who it is known to be.
    pub identity: Arc<Identity>,
    /// Where it was asked from, if that is known.
    pub address: Option<IpAddr>,
}

impl From<&str> for Actor {
    /// A user of the policy.
    fn from(user: &str) -> Self {
        Self { identity: Arc::new(Identity::builtin(user)), address: None }
    }
}

const DONE: &str = "done";
const DENIED: &str = "denied";

impl AuditEvent {
    /// An administrator did this.
    pub(crate) fn done(actor: &Actor, unix_ms: i64, action: String) -> Self {
        Self::new(actor.identity.user.to_string(), actor.address, unix_ms, action, DONE)
    }

    /// A client was refused this.
    pub(crate) fn denied(
        user: String,
        address: Option<IpAddr>,
        client: String,
        unix_ms: i64,
        action: String,
    ) -> Self {
        Self { client: truncate(client), ..Self::new(user, address, unix_ms, action, DENIED) }
    }

    fn new(
        user: String,
        address: Option<IpAddr>,
        unix_ms: i64,
        action: String,
        result: &'static str,
    ) -> Self {
        let (client, action) = (String::new(), truncate(action));
        let (number, until_ms, count) = (0, unix_ms, 1);
        Self { number, unix_ms, until_ms, count, user, client, address, action, result }
    }

    /// Whoever did not log in may call itself something else each time: it is told by its address.
    fn has_same_source(&self, other: &Self) -> bool {
        (&self.user, self.address) == (&other.user, other.address)
            && (self.user.is_empty() || self.client == other.client)
    }

    fn row(&self) -> Op {
        let address = self.address.map_or_else(String::new, |address| address.to_string());
        let value = Writer::default()
            .number(self.unix_ms.cast_unsigned())
            .number(self.until_ms.cast_unsigned())
            .number(self.count)
            .bytes(self.user.as_bytes())
            .bytes(self.client.as_bytes())
            .bytes(address.as_bytes())
            .bytes(self.action.as_bytes())
            .bytes(self.result.as_bytes())
            .finish();
        Op::Put { table: table::AUDIT, key: event_key(self.number), value }
    }

    fn read(key: &[u8], value: Bytes) -> Option<Self> {
        let mut row = Reader::new(value).ok()?;
        let mut number = || row.number().ok();
        let (unix_ms, until_ms) = (number()?.cast_signed(), number()?.cast_signed());
        let count = number()?;
        let mut text = || Some(String::from_utf8_lossy(&row.bytes().ok()?).into_owned());
        Some(Self {
            number: u64::from_be_bytes(key.try_into().ok()?),
            unix_ms,
            until_ms,
            count,
            user: text()?,
            client: text()?,
            address: text()?.parse().ok(),
            action: text()?,
            result: if text()? == DONE { DONE } else { DENIED },
        })
    }
}

fn truncate(mut text: String) -> String {
    text.truncate(text.floor_char_boundary(TEXT_MAX));
    text
}

fn event_key(number: u64) -> Bytes {
    Bytes::copy_from_slice(&number.to_be_bytes())
}

/// The log, with what of it is not written yet.
#[derive(Debug)]
pub(crate) struct AuditLog {
    retention: AuditRetention,
    /// Taken last, and not while anything waits.
    events: Mutex<AuditState>,
}

#[derive(Debug, Default)]
struct AuditState {
    /// The last number given.
    last: u64,
    /// The first that may have a row.
    first: u64,
    /// Refusals.
    denials: VecDeque<RecentEvent>,
    /// What was done, apart from them: neither crowds the other out.
    actions: VecDeque<RecentEvent>,
}

/// An event that may repeat itself, or has no row yet.
#[derive(Debug)]
struct RecentEvent {
    event: AuditEvent,
    changed: bool,
}

impl RecentEvent {
    fn repeat(&mut self, unix_ms: i64) {
        self.event.count += 1;
        self.event.until_ms = self.event.until_ms.max(unix_ms);
        self.changed = true;
    }
}

impl AuditLog {
    /// The log as an earlier run left it.
    pub(crate) fn open(engine: &dyn Engine, retention: AuditRetention) -> Result<Self, OpenError> {
        let mut events = AuditState { first: 1, ..AuditState::default() };
        each_row(engine, table::AUDIT, |key, _| {
            let Ok(number) = key[..].try_into().map(u64::from_be_bytes) else { return false };
            if events.last == 0 {
                events.first = number;
            }
            events.last = number;
            true
        })?;
        Ok(Self { retention, events: Mutex::new(events) })
    }

    fn events(&self) -> MutexGuard<'_, AuditState> {
        self.events.lock().expect("no panic under this lock")
    }

    /// Takes an event in; what keeps it, for whoever writes it with what it is about.
    pub(crate) fn add(&self, event: AuditEvent) -> Op {
        self.events().assign_number(event).row()
    }

    /// Takes in what was done and has no write of its own. If it repeats itself, it is only counted.
    pub(crate) fn record<E>(
        &self,
        event: AuditEvent,
        write: impl FnOnce(Op) -> Result<(), E>,
    ) -> Result<(), E> {
        if self.events().count_repeat(&event) {
            return Ok(());
        }
        let event = self.events().assign_number(event);
        write(event.row())?;
        self.events().remember(event);
        Ok(())
    }

    /// Takes a refusal in.
    pub(crate) fn deny(&self, event: AuditEvent) {
        self.events().deny(event);
    }

    /// Events behind this number, the oldest first.
    pub(crate) fn events_after(
        &self,
        engine: &dyn Engine,
        number: u64,
        limit: usize,
    ) -> Vec<AuditEvent> {
        let from = event_key(number.saturating_add(1));
        let rows = engine.scan(table::AUDIT, &from, limit).into_iter();
        let mut found: BTreeMap<u64, AuditEvent> = rows
            .filter_map(|(key, value)| AuditEvent::read(&key, value))
            .map(|event| (event.number, event))
            .collect();
        let events = self.events();
        let recent = events.denials.iter().chain(&events.actions).map(|recent| &recent.event);
        found.extend(recent.filter(|event| event.number > number).map(|e| (e.number, e.clone())));
        found.into_values().take(limit).collect()
    }

    /// Writes what has changed, and removes what is too much or too old.
    pub(crate) fn flush(&self, cx: &RequestContext<'_>) {
        let mut ops = Vec::new();
        let (first, last) = {
            let AuditState { last, first, denials, actions } = &mut *self.events();
            let over = cx.now.unix_ms - REPEAT_MS;
            for all in [denials, actions] {
                for recent in all.iter_mut().filter(|recent| recent.changed) {
                    recent.changed = false;
                    ops.push(recent.event.row());
                }
                all.retain(|recent| recent.event.until_ms > over);
            }
            (*first, *last)
        };
        let first = self.trim(cx, first, last, &mut ops);
        if ops.is_empty() {
            return;
        }
        self.events().first = first;
        cx.shared.submit(ops, WriteMode::Async, cx.worker, |_| EventKind::Noop);
    }

    /// Removes the oldest rows; the first number that is left.
    fn trim(&self, cx: &RequestContext<'_>, first: u64, last: u64, ops: &mut Vec<Op>) -> u64 {
        let too_many = (last + 1).saturating_sub(first).saturating_sub(self.retention.max_events);
        let least = first + too_many;
        let oldest = cx.now.unix_ms.saturating_sub_unsigned(self.retention.max_age_ms);
        let mut next = first;
        // One look at the oldest is enough while it may stay.
        let mut limit = if too_many > 0 { PAGE } else { 1 };
        loop {
            let rows = cx.shared.engine.scan(table::AUDIT, &event_key(next), limit);
            let full = rows.len() == limit;
            for (key, value) in rows {
                let Some(event) = AuditEvent::read(&key, value) else { return next };
                if event.number >= least && event.until_ms >= oldest {
                    return event.number;
                }
                ops.push(Op::Remove { table: table::AUDIT, key });
                next = event.number + 1;
            }
            if !full || ops.len() >= PAGE {
                return next;
            }
            limit = PAGE;
        }
    }
}

impl AuditState {
    /// Gives another event its number.
    fn assign_number(&mut self, mut event: AuditEvent) -> AuditEvent {
        let AuditEvent { user, client, action, result, address, .. } = &event;
        let address = address.map(tracing::field::display);
        tracing::info!(target: "audit", user, client, address, action, result);
        self.last += 1;
        event.number = self.last;
        event
    }

    /// Counts what was done if it was done lately, too.
    fn count_repeat(&mut self, event: &AuditEvent) -> bool {
        let since = event.unix_ms - REPEAT_MS;
        let known = self.actions.iter_mut().rev().find(|RecentEvent { event: known, .. }| {
            known.until_ms >= since && known.action == event.action && known.has_same_source(event)
        });
        let Some(known) = known else { return false };
        known.repeat(event.unix_ms);
        true
    }

    /// What was written down may repeat itself.
    fn remember(&mut self, event: AuditEvent) {
        if self.actions.len() == RECENT_MAX {
            // One that was repeated stays until the next flush has written its number.
            let Some(oldest) = self.actions.iter().position(|entry| !entry.changed) else { return };
            self.actions.remove(oldest);
        }
        self.actions.push_back(RecentEvent { event, changed: false });
    }

    /// Another refusal.
    fn push_denial(&mut self, event: AuditEvent) {
        let event = self.assign_number(event);
        self.denials.push_back(RecentEvent { event, changed: true });
    }

    fn deny(&mut self, mut event: AuditEvent) {
        let since = event.unix_ms - REPEAT_MS;
        let mut kinds = 0;
        let mut many = None;
        for (at, recent) in self.denials.iter().enumerate().rev() {
            let known = &recent.event;
            if known.until_ms < since || !known.has_same_source(&event) {
                continue;
            }
            if known.action == event.action {
                return self.denials[at].repeat(event.unix_ms);
            }
            if known.action == AGGREGATED_ACTION {
                many = Some(at);
            }
            kinds += 1;
        }
        if kinds < KINDS_MAX && self.denials.len() < RECENT_MAX {
            self.push_denial(event);
        } else if let Some(at) = many {
            self.denials[at].repeat(event.unix_ms);
        } else if self.denials.len() < RECENT_MAX {
            AGGREGATED_ACTION.clone_into(&mut event.action);
            self.push_denial(event);
        } else {
            // So many clients are refused that only their number is known.
            let unix_ms = event.unix_ms;
            let of_all = |recent: &RecentEvent| {
                recent.event.action == AGGREGATED_ACTION && recent.event.user.is_empty()
            };
            match self.denials.iter().position(of_all) {
                Some(at) => self.denials[at].repeat(unix_ms),
                None => {
                    let action = AGGREGATED_ACTION.to_owned();
                    self.push_denial(AuditEvent::new(String::new(), None, unix_ms, action, DENIED));
                }
            }
        }
    }
}
