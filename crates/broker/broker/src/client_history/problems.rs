//! Finds the problems of a client in its events.

use broker_api::DisconnectReason;

use super::record::{ClientRecord, HistoryEvent, HistoryEventKind, RefusalCause};

/// The time for which a problem is reported after its last event.
const PROBLEM_MS: i64 = 24 * 3_600_000;
/// The time within which takeovers and reconnects are counted.
const WINDOW_MS: i64 = 10 * 60_000;
/// The number of takeovers that indicate a shared id. A device causes a single one itself when it
/// returns before the server has noticed its absence.
const TAKEOVERS_MIN: usize = 2;
/// The number of reconnects after a lost connection that are a problem.
const RECONNECTS_MIN: usize = 5;
/// So many reconnects within [`LOOP_WINDOW_MS`] are a problem even if the client ends each connection
/// itself. A periodic job stays below that.
const LOOP_RECONNECTS_MIN: usize = 9;
const LOOP_WINDOW_MS: i64 = 10_000;

/// A reason for an operator to look at a client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClientProblem {
    /// Several devices use the name.
    SharedId,
    /// The client loses its connection again and again.
    Reconnecting,
    /// The client was refused, and has not connected since.
    Refused,
    /// A request was denied.
    Denied,
    /// A message was too large.
    TooLarge,
    /// A message was rejected for another reason.
    Rejected,
}

impl ClientRecord {
    /// Returns the problems of the day before `now_ms`, each with its last event.
    pub fn problems(&self, now_ms: i64) -> Vec<(ClientProblem, &HistoryEvent)> {
        let last = |kind| self.events.iter().rfind(|event| event.kind == kind);
        let id_in_use = last(HistoryEventKind::Refused(RefusalCause::IdInUse));
        let shared_id = self.repeated_takeover().into_iter().chain(id_in_use);
        let candidates = [
            (ClientProblem::SharedId, shared_id.max_by_key(|event| event.at_ms)),
            (ClientProblem::Refused, self.current_refusal(now_ms)),
            (ClientProblem::Denied, last(HistoryEventKind::Denied)),
            (ClientProblem::TooLarge, last(HistoryEventKind::TooLarge)),
            (ClientProblem::Rejected, last(HistoryEventKind::Rejected)),
            (ClientProblem::Reconnecting, self.repeated_disconnect()),
        ];

        let found = candidates.into_iter().filter_map(|(problem, event)| Some((problem, event?)));
        found.filter(|(_, event)| now_ms - event.at_ms < PROBLEM_MS).collect()
    }

    fn has_session(&self) -> bool {
        self.settings.as_ref().is_some_and(|last| last.session.is_some())
    }

    /// Returns the last refusal after which its client has not connected.
    fn current_refusal(&self, now_ms: i64) -> Option<&HistoryEvent> {
        for (index, event) in self.events.iter().enumerate().rev() {
            if !matches!(event.kind, HistoryEventKind::Refused(_)) {
                continue;
            }

            // Without sessions, many programs use one name, such as the default of their library.
            // The accepted ones must not hide one that is still trying.
            let needs_same_origin = !self.has_session() && now_ms - event.at_ms < WINDOW_MS;
            let mut connects = self.events[index..].iter().filter(|later| is_connect(later));
            let is_resolved =
                connects.any(|connect| !needs_same_origin || has_same_origin(event, connect));
            if !is_resolved {
                return Some(event);
            }
        }
        None
    }

    fn repeated_takeover(&self) -> Option<&HistoryEvent> {
        let takeovers = self.events.iter().filter(|event| {
            matches!(event.kind, HistoryEventKind::Disconnected(_, DisconnectReason::TakenOver))
        });
        last_of_series(takeovers, TAKEOVERS_MIN, WINDOW_MS)
    }

    /// Counts only the disconnects that a connect follows, because a client without a session can
    /// close many connections at once.
    fn repeated_disconnect(&self) -> Option<&HistoryEvent> {
        let has_no_other_cause = |event: &HistoryEvent| {
            let others = [DisconnectReason::TakenOver, DisconnectReason::ServerShutdown];
            matches!(event.kind, HistoryEventKind::Disconnected(_, why) if !others.contains(&why))
        };
        let pairs = self.connection_events().zip(self.connection_events().skip(1));
        let reconnects =
            pairs.filter(|(event, next)| has_no_other_cause(event) && is_connect(next));
        let ends: Vec<&HistoryEvent> = reconnects.map(|(event, _)| event).collect();

        let losses = ends.iter().copied().filter(|end| !self.is_intended_end(end));
        let last_loss = last_of_series(losses, RECONNECTS_MIN, WINDOW_MS);
        let last_of_loop = last_of_series(ends.into_iter(), LOOP_RECONNECTS_MIN, LOOP_WINDOW_MS);
        last_loss.into_iter().chain(last_of_loop).max_by_key(|event| event.at_ms)
    }

    fn is_intended_end(&self, event: &HistoryEvent) -> bool {
        let HistoryEventKind::Disconnected(_, reason) = event.kind else { return false };
        // In most protocols without sessions, closing the socket is the only way to leave.
        reason == DisconnectReason::Normal
            || (reason == DisconnectReason::SocketClosed && !self.has_session())
    }

    /// Returns `true` if `event` is the connect of a connection that has ended without a record,
    /// which happens when the server fails.
    pub fn has_unrecorded_end(&self, event: &HistoryEvent, is_online: bool) -> bool {
        let HistoryEventKind::Connected(id) = event.kind else { return false };
        let is_its_end = |other: &HistoryEvent| matches!(other.kind, HistoryEventKind::Disconnected(ended, _) if ended == id);

        // A session has one connection at a time.
        let is_replaced =
            self.has_session() && self.events.iter().rfind(|it| is_connect(it)) != Some(event);
        (is_replaced || !is_online) && !self.events.iter().any(is_its_end)
    }
}

fn is_connect(event: &HistoryEvent) -> bool {
    matches!(event.kind, HistoryEventKind::Connected(_))
}

/// Compares the addresses, and the users if the refusal has a known one.
fn has_same_origin(refusal: &HistoryEvent, connect: &HistoryEvent) -> bool {
    refusal.address == connect.address && (refusal.user.is_empty() || refusal.user == connect.user)
}

/// Returns the newest event that completes a series of `count` within `window_ms`.
fn last_of_series<'a>(
    events: impl Iterator<Item = &'a HistoryEvent>,
    count: usize,
    window_ms: i64,
) -> Option<&'a HistoryEvent> {
    let events: Vec<_> = events.collect();
    let series =
        events.windows(count).rfind(|it| it[count - 1].at_ms - it[0].at_ms <= window_ms)?;
    series.last().copied()
}
