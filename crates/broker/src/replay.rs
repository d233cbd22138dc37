//! Last values on their way to new subscriptions, at the pace of their receiver: a page at a time, and
//! of one subscription after the other, so that what waits for a connection is little however much
//! matches.

use std::collections::BTreeMap;

use model::filter::Filter;
use model::record::Space;
use model::subject::Subject;
use protocol::{ConnId, Delivery, Matched};

use crate::completion::{Completion, Step};
use crate::guard::Upheld;
use crate::state::Core;
use crate::turn::Turn;

/// Last values that a subscription gets in one turn, and the bytes after which it gets no more of them.
const PAGE: (usize, usize) = (256, 256 << 10);

/// The last values that one subscription is still to get.
#[derive(Debug)]
pub(crate) struct Replay {
    pub(crate) conn: ConnId,
    pub(crate) number: u32,
    pub(crate) space: Space,
    pub(crate) filter: Filter,
    /// Later ones come live.
    pub(crate) mark: u64,
    pub(crate) after: Option<Subject>,
}

/// What the subscriptions of one connection are still to get.
#[derive(Debug, Default)]
pub(crate) struct Replays {
    /// By the subscription's number: one that is made again begins again [MQTT-3.8.4-4].
    waiting: BTreeMap<u32, Replay>,
    /// The next page will be asked for.
    posted: bool,
}

impl Replays {
    /// A subscription has ended.
    pub(crate) fn forget(&mut self, number: u32) {
        self.waiting.remove(&number);
    }
}

impl Core {
    /// A subscription gets last values, in turn with others that wait for its connection.
    pub(crate) fn replay(&mut self, turn: &mut Turn<'_>, replay: Replay) {
        let conn = replay.conn;
        let first = self.conns.rare_of(conn).is_none_or(|rare| rare.replays.waiting.is_empty());
        let goes_on = self.conns.is_open(conn) && !turn.shared.pressure.postpones_values();
        let rest = match first && goes_on {
            true => self.replay_page(turn, replay),
            false => Some(replay).filter(|replay| self.wants(replay)),
        };
        if let Some(rest) = rest {
            self.conns.rare(conn).replays.waiting.insert(rest.number, rest);
            self.replay_soon(turn, conn);
        }
    }

    /// The next page for a connection.
    pub(crate) fn replay_next(&mut self, turn: &mut Turn<'_>, conn: ConnId) {
        let Some(rare) = self.conns.rare_of(conn) else { return };
        rare.replays.posted = false;
        if !self.conns.is_open(conn) {
            return; // It goes on when the connection does.
        }
        if turn.shared.pressure.postpones_values() {
            return self.postponed.push(conn);
        }
        let Some(rare) = self.conns.rare_of(conn) else { return };
        let Some((_, replay)) = rare.replays.waiting.pop_first() else { return };
        if let Some(rest) = self.replay_page(turn, replay) {
            self.conns.rare(conn).replays.waiting.insert(rest.number, rest);
        }
        self.replay_soon(turn, conn);
    }

    /// Has the next page asked for, once the connection has told whether it keeps up.
    pub(crate) fn replay_soon(&mut self, turn: &Turn<'_>, conn: ConnId) {
        let Some(rare) = self.conns.rare_of(conn) else { return };
        if !rare.replays.waiting.is_empty() && !rare.replays.posted {
            rare.replays.posted = true;
            turn.shared.mail.post(conn.worker, Completion(Step::Replay(conn)));
        }
    }

    /// Whether the subscription is still there.
    fn wants(&self, replay: &Replay) -> bool {
        let Some(conn) = self.conns.get(replay.conn) else { return false };
        conn.has_subscription(replay.number)
            || conn.session().is_some_and(|id| self.sessions.has_subscription(id, replay.number))
    }

    /// Delivers a page; what is left.
    fn replay_page(&mut self, turn: &mut Turn<'_>, mut replay: Replay) -> Option<Replay> {
        if !self.wants(&replay) {
            return None;
        }
        let page = turn.shared.last_values.page(
            &replay.space,
            &replay.filter,
            replay.mark,
            replay.after.as_ref(),
            PAGE,
        );
        let mut upheld = Upheld::default();
        for (message, by) in page.messages {
            let guard = &turn.shared.guard;
            let may = upheld.is_by(guard, &by, &message.address)
                && message.subject().is_none_or(|subject| guard.may_receive(replay.conn, subject));
            if !may || message.record.is_expired(turn.now.unix_ms) {
                continue;
            }
            let delivery = Delivery {
                message,
                matched: Matched::One(replay.number),
                tag: None,
                redelivered: false,
                deliveries: None,
                last_value: true,
                settled: false,
            };
            turn.port.deliver(replay.conn, delivery);
        }
        replay.after = Some(page.more_after?);
        Some(replay)
    }
}
