//! Loop detection (ADR 109). A server announces a marker subject, and the others pass it on.
//!
//! RobustMQ has a marker for each link, and the broker reports a loop only if it returns over another
//! link. nats-server has one marker for all links, and closes any link over which it returns. A hub
//! therefore keeps the marker of a nats-server secret from the other leaf nodes.

use std::sync::atomic::Ordering;
use std::time::Duration;

use broker_api::{Close, log_client};
use bytes::Bytes;
use nats_codec::encode;
use nats_codec::leaf::{self, LeafInterest};

use super::LeafLinkSession;

/// The prefix of all markers.
pub(super) const LOOP_PREFIX: &str = "$LDS.";
/// The prefix of the markers that belong to one link.
const LINK_MARKER_PREFIX: &str = "$LDS.link-";
/// The index of the seed's value that names the marker.
const MARKER_SEED_INDEX: u64 = 2;
/// The start of the error that reports a loop. nats-server matches this text.
pub(super) const LOOP_DETECTED: &str = "Loop detected";
/// The least time before the next attempt after a loop.
pub(super) const LOOP_DELAY: Duration = Duration::from_secs(30);

impl LeafLinkSession {
    /// Returns the marker of this link.
    pub(super) fn own_marker(&self) -> String {
        format!("{LINK_MARKER_PREFIX}{:032X}", self.peer.seed.value(MARKER_SEED_INDEX))
    }

    /// Returns `true` if the peer is a leaf node that could close another link with this subject.
    fn is_secret_marker(&self, subject: &[u8]) -> bool {
        self.dialed.is_none()
            && subject.starts_with(LOOP_PREFIX.as_bytes())
            && !subject.starts_with(LINK_MARKER_PREFIX.as_bytes())
    }

    /// Returns `true` if a marker from another link is passed on. A secret one is returned only to a
    /// peer that has announced it too, so that its owner still detects a loop.
    pub(super) fn may_learn_marker(&self, marker: &[u8]) -> bool {
        let interest = || LeafInterest { subject: Bytes::copy_from_slice(marker), queue: None };
        !self.is_secret_marker(marker) || self.subscriptions.contains(&interest())
    }

    /// Withdraws a secret marker when the peer does, because the peer learns of no later change.
    pub(super) fn withdraw_returned_marker(&mut self, interest: &LeafInterest) {
        if self.is_secret_marker(&interest.subject) && self.subscriptions.contains(interest) {
            leaf::subscription(&mut self.sender.control, &interest.subject, None, 0);
        }
    }

    /// Reports a loop to the peer, and returns the reason for closing.
    pub(super) fn on_loop(&mut self) -> Close {
        let text = format!(
            "{LOOP_DETECTED} for leafnode account=\"$G\". Delaying attempt to reconnect for {}s",
            LOOP_DELAY.as_secs()
        );
        encode::err(&mut self.sender.control, &text);

        self.links.totals.loops.fetch_add(1, Ordering::Relaxed);
        let reason = "the links between the servers form a loop; remove one of them";
        let name = self.link.as_ref().map_or("", |link| &link.name);
        log_client!(ERROR, self.logged_client(), "closing the link to {name:?}: {reason}");
        self.close_reason_and_delay = Some((reason.to_owned(), LOOP_DELAY));
        Close::Rejected(reason.to_owned())
    }
}
