//! The claims with which connections keep their sessions across a failover (ADR 88).
//!
//! ```text
//! key = [session name]    row = [random number: u64 BE]
//! ```
//!
//! The row exists while its connection is attached. The next broker therefore knows which connection
//! had each session last, and lets only that one continue. A single node has no claims.
//!
//! A claimed session keeps the rows of a connected one, and its timers are stored only when the claim
//! expires. A connection that comes back therefore costs no write.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use broker_api::{AttachSession, ConnId, RequestError, SessionClaim};
use bytes::Bytes;
use storage::{Op, WriteMode};

use super::Sessions;
use crate::auth::authorizer::Authorizer;
use crate::context::durable_timers::{DeadlineEvent, store_deadlines};
use crate::context::ids::SessionId;
use crate::context::tables::{OpenError, SCAN_PAGE_ROWS, each_row, table};
use crate::context::{Context, EventContext};

/// The shortest time after a failover for which a claimed session and its will wait for their connection.
pub(crate) const CLAIM_GRACE_MS: u64 = 30_000;

/// The time in which the earlier connections of sessions can send their last requests before new ones
/// take over. It begins with the first attach, because opening all tenants can take longer.
const TAKEOVER_DELAY: Duration = Duration::from_secs(1);

/// Maximum length of the name of a session that can be claimed, in bytes.
const NAME_BYTES_MAX: usize = 1_024;

/// The claim of the connection that is attached to a session.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum ClaimState {
    #[default]
    Absent,
    New,
    /// An earlier broker has accepted the connection.
    Replayed,
}

/// The claims of the connections that an earlier broker had, and that have not come back.
#[derive(Debug, Default)]
pub(super) struct RestoredClaims {
    by_name: BTreeMap<Box<[u8]>, u64>,
    expires_at: Option<Instant>,
    /// The end of the [`TAKEOVER_DELAY`].
    takeovers_from: Option<Instant>,
    /// The connections whose attaches wait for that time, by session and in the order of their arrival.
    delayed: BTreeMap<Box<[u8]>, Vec<ConnId>>,
}

impl RestoredClaims {
    pub(super) fn contains(&self, name: &[u8]) -> bool {
        self.by_name.contains_key(name)
    }
}

impl Sessions {
    /// Restores the claims. This must precede the wills and the expiries, which depend on them.
    pub(crate) fn restore_claims(&mut self, cx: &impl Context) -> Result<(), OpenError> {
        self.claims.expires_at = Some(cx.now().instant + Duration::from_millis(CLAIM_GRACE_MS));
        each_row(cx.engine(), table::CLAIMS, |key, value| {
            // A row that is not a number matches no connection, and expires like the others.
            let number = value[..].try_into().map_or(0, u64::from_be_bytes);
            self.claims.by_name.insert(Box::from(&key[..]), number);
            true
        })
    }

    /// Removes some of the claims whose connections have not come back in time, and stores the timers
    /// of their sessions.
    pub(crate) fn expire_claims(
        &mut self,
        cx: &impl EventContext<DeadlineEvent>,
        authorizer: &Authorizer,
    ) {
        let claims = &mut self.claims;
        let grace = Duration::from_millis(CLAIM_GRACE_MS);
        // After a failover, the attaches that would take a session over are delayed until
        // `takeovers_from`. One grace period later, all of them have run and can be forgotten.
        if claims.takeovers_from.is_some_and(|from| from + grace <= cx.now().instant) {
            claims.delayed.clear();
        }
        let is_grace_over = || claims.expires_at.is_some_and(|at| at <= cx.now().instant);
        if claims.by_name.is_empty() || !is_grace_over() {
            return;
        }

        let mut ops = Vec::new();
        let mut deadlines = Vec::new();
        let clock_ms = cx.engine().clock_ms();
        for _ in 0..SCAN_PAGE_ROWS {
            let Some((name, _)) = self.claims.by_name.pop_first() else { break };
            ops.push(remove_op(&name));

            // A claim can exist without a restored session, for example one that was not durable.
            let Some(id) = self.id_of(&name) else { continue };
            let Some(session) = self.get(id) else {
                debug_assert!(false, "every name belongs to a session");
                continue;
            };
            deadlines.extend(session.deadlines(id));
            if session.persisted {
                ops.push(session.row(id));
            }
            // Store a will that is still delayed, so that another failover does not restart its
            // delay.
            if session.will.as_ref().is_some_and(|will| will.is_delayed(clock_ms)) {
                ops.extend(session.will_row(id, authorizer));
            }
        }
        store_deadlines(cx, ops, deadlines);
    }

    /// Cancels the expiry and the will of a session whose connection has survived a failover. Returns
    /// the row of the will.
    pub(crate) fn cancel_timers(&mut self, id: SessionId) -> Option<SessionId> {
        self.get_mut(id)?.expires_ms = None;
        self.replace_will(id, None)?.row
    }

    /// Returns the time until which an attach must wait, because it would displace a connection of an
    /// earlier broker. That one may have closed with requests that discard its will (ADR 118).
    pub(crate) fn takeover_time(
        &mut self,
        now: Instant,
        conn: ConnId,
        attach: &AttachSession,
    ) -> Option<Instant> {
        let from = *self.claims.takeovers_from.get_or_insert(now + TAKEOVER_DELAY);
        if from <= now || matches!(attach.claim, Some(SessionClaim::Replay(_))) {
            return None;
        }

        let session = self.id_of(&attach.name).and_then(|id| self.get(id));
        let is_replayed = session.is_some_and(|session| session.claim == ClaimState::Replayed);
        if !is_replayed && !self.claims.contains(&attach.name) {
            return None;
        }

        self.claims.delayed.entry(Box::from(&attach.name[..])).or_default().push(conn);
        Some(from)
    }

    /// Cancels the delayed attaches that have arrived before an accepted one, which they must not displace.
    pub(crate) fn cancel_earlier_attaches(&mut self, conn: ConnId, name: &[u8]) {
        if let Some(delayed) = self.claims.delayed.get_mut(name) {
            let earlier = delayed.iter().position(|other| *other == conn).unwrap_or(delayed.len());
            delayed.drain(..earlier);
        }
    }

    /// Returns `false` if a delayed attach has been cancelled.
    pub(crate) fn is_attach_delayed(&self, conn: ConnId, name: &[u8]) -> bool {
        self.claims.delayed.get(name).is_some_and(|delayed| delayed.contains(&conn))
    }

    /// Checks that a replayed claim is the last one of its session, and that nothing has happened
    /// which its client would have to know about.
    pub(crate) fn check_replay(&self, attach: &AttachSession) -> Result<(), RequestError> {
        let Some(SessionClaim::Replay(number)) = attach.claim else { return Ok(()) };
        let session = self.id_of(&attach.name).and_then(|id| self.get(id));
        if session.is_some_and(|session| session.owner.is_some()) {
            return Err(RequestError::Locked);
        }

        let is_durable = session.is_some_and(|session| session.expiry.is_durable());
        let is_intact = self.claims.by_name.get(&attach.name[..]) == Some(&number)
            && is_durable == attach.expiry.is_durable()
            && !(is_durable && attach.clean)
            && (attach.will.is_none() || self.has_scheduled_will(&attach.name));
        if is_intact { Ok(()) } else { Err(RequestError::NotFound) }
    }

    /// Replaces a session's claim with the one that its new connection requests, if any. Returns
    /// the number with which that connection can continue the session after a failover.
    ///
    /// `new_number` is used for a new claim. It is `None` if no claim can be stored now.
    pub(crate) fn claim(
        &mut self,
        cx: &impl Context,
        id: SessionId,
        claim: Option<SessionClaim>,
        new_number: Option<u64>,
        ops: &mut Vec<Op>,
    ) -> Option<u64> {
        let session = self.map.get_mut(&id)?;
        let was_claimed = self.claims.by_name.remove(&session.name).is_some();

        let (state, number) = match (claim, new_number) {
            // The connection has returned after a failover, and its row is still stored.
            (Some(SessionClaim::Replay(number)), _) => (ClaimState::Replayed, Some(number)),
            (Some(SessionClaim::New), Some(number)) if session.name.len() <= NAME_BYTES_MAX => {
                ops.push(put_op(&session.name, Bytes::copy_from_slice(&number.to_be_bytes())));
                (ClaimState::New, Some(number))
            }
            // The connection gets no claim: it asked for none, or none can be stored. Remove the
            // row of an earlier connection, so that it cannot continue the session later.
            (Some(SessionClaim::New) | None, _) => {
                let is_stored = || cx.engine().get(table::CLAIMS, &session.name).is_some();
                let wants_claim = claim.is_some();
                if was_claimed || (wants_claim && is_stored()) {
                    ops.push(remove_op(&session.name));
                }
                (ClaimState::Absent, None)
            }
        };

        session.claim = state;
        number
    }

    /// Removes the claim of a connection that has detached.
    pub(crate) fn release_claim(&mut self, cx: &impl Context, id: SessionId) {
        let Some(session) = self.map.get_mut(&id) else {
            debug_assert!(false, "a claim is released before its session ends");
            return;
        };
        let mut ops = match std::mem::take(&mut session.claim) {
            ClaimState::Absent => return,
            // A write that only removes rows could overtake the one that stores the claim.
            ClaimState::New if !session.attached => vec![put_op(&session.name, Bytes::new())],
            ClaimState::New | ClaimState::Replayed => Vec::new(),
        };
        ops.push(remove_op(&session.name));
        cx.submit_detached(ops, WriteMode::Async);
    }
}

fn put_op(name: &[u8], value: Bytes) -> Op {
    Op::Put { table: table::CLAIMS, key: Bytes::copy_from_slice(name), value }
}

fn remove_op(name: &[u8]) -> Op {
    Op::Remove { table: table::CLAIMS, key: Bytes::copy_from_slice(name) }
}
