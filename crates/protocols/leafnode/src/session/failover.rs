//! Continues a link when a leader of the cluster changes (ADR 118).
//!
//! The node opens the link on the next leader, and restores the subscriptions of the peer. This
//! module brings the *interest* up to date: the subjects for which the peer must send messages.

use broker_api::{Close, Interest, LeafLinkOpened, Now, Outbox, RequestId};
use jetstream::JetStream;

use super::sync::FIRST_SYNC_CALL;
use super::{FIRST_PUBLISH, LeafLinkSession};

impl LeafLinkSession {
    /// Announces the interest that the broker has reported, and remembers it in a cluster.
    pub(super) fn on_interest(&mut self, changes: &[Interest]) {
        self.announce(changes);
        if let Some(announced) = &mut self.announced {
            announced.apply(changes);
            if announced.is_too_large() {
                self.announced = None;
            }
        }
    }

    /// Handles the loss of a shard's leader. It fails if the peer must connect again.
    pub(super) fn on_interrupted(&mut self, now: Now, out: &mut Outbox) -> Result<(), Close> {
        // An edge site introduces itself once per link, with a call that lasts as long as the link.
        let is_site = self.sync_calls > 0;
        if is_site || self.announced.is_none() {
            return Err(leader_changed());
        }

        self.was_interrupted = true;
        if self.jetstream.is_some() {
            self.with_jetstream(now, out, JetStream::on_interrupted);
        }
        Ok(())
    }

    /// Announces the interest of the new leader.
    pub(super) fn on_reopened(&mut self, now: Now, opened: &LeafLinkOpened) -> Result<(), Close> {
        debug_assert_eq!(opened.origin, self.origin, "every leader derives the same origin");
        self.announced.as_mut().ok_or_else(leader_changed)?.on_new_leader(now.instant);
        self.announcements.restart_sequence();
        self.on_interest(&opened.interest);
        Ok(())
    }

    /// Withdraws the interest of the subscribers that have not reached the new leader in time.
    pub(super) fn withdraw_stale_interest(&mut self, now: Now) {
        if let Some(announced) = &mut self.announced {
            let withdrawals = announced.take_withdrawals(now.instant);
            self.announce(&withdrawals);
        }
    }

    /// Returns `true` if the link stays open although a request may or may not have taken effect.
    /// The client behind the link then gets no response, and times out.
    pub(super) fn survives_unknown_outcome(&self, id: RequestId) -> bool {
        let can_abandon = if JetStream::handles_reply(id) {
            self.jetstream.as_ref().is_none_or(|api| api.can_abandon(id))
        } else {
            (FIRST_PUBLISH..FIRST_SYNC_CALL).contains(&id.0)
        };
        self.was_interrupted && can_abandon
    }
}

fn leader_changed() -> Close {
    Close::Rejected("a leader of the cluster has changed, so the link must reconnect".to_owned())
}
