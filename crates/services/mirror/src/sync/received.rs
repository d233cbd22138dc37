//! The records of a buffer that the hub has received.
//!
//! The clones and restored copies of a site have the same buffer id, and share the epochs from before
//! the copy. The hub therefore keeps one state by epoch, and derives the position of each from it.
//!
//! The buffer is the stream in which the records of a site wait for their upload. The deferred
//! ranges are older ones that the site has passed over, so that newer records go first.

use std::ops::Range;

use serde::{Deserialize, Serialize};
use service::task::{CopyPosition, History, Span};

use super::frame::{Ledger, Lineage, Progress, Upload};
use super::position::Position;

/// Maximum number of deferred spans. One history has at most 160: 32 ranges, split by 128 epochs.
const DEFERRED_MAX: usize = 512;

/// The stored state of one installation.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(super) struct Received {
    /// The progress after the last upload.
    #[serde(flatten)]
    pub(super) progress: Progress,
    pub(super) sourced: Ledger,
    passed: CopyPosition,
    /// The passed records that are still in a backlog.
    deferred: Vec<Span>,
}

impl Received {
    /// Returns the progress of the buffer with this history, ignoring a backlog below `floor`.
    pub(super) fn progress_in(&self, history: &History, floor: u64) -> Progress {
        let live = self.passed.common_end(history);
        let own = self.deferred.iter().map(|span| own_part(history, span, floor..live));
        let mut backlog: Vec<_> = own.filter(|range| !range.is_empty()).collect();

        // A position has ascending ranges that neither overlap nor touch.
        backlog.sort_by_key(|range| range.start);
        backlog.dedup_by(|next, last| {
            let is_joined = next.start <= last.end;
            if is_joined {
                last.end = last.end.max(next.end);
            }
            is_joined
        });

        Progress {
            position: Position { live, backlog },
            ledger: None,
            inherited: None,
            ..self.progress
        }
    }

    /// Returns the progress at which the site must continue, if an upload does not follow it.
    pub(super) fn conflict(&self, upload: &Upload) -> Option<Progress> {
        let Lineage { from, history, .. } = &upload.lineage;
        let progress = self.progress_in(history, from.lowest());
        (progress.uploads > 0 && progress.position != *from).then_some(progress)
    }

    /// Returns a test for the spans whose records are all received, so that no site sends them again.
    pub(super) fn completeness(&self) -> impl Fn(&Span) -> bool + use<> {
        let passed = self.passed.clone();
        let deferred = self.deferred.clone();
        move |Span { epoch, offsets }| {
            let end = epoch.map_or(Some(passed.next), |epoch| passed.end_of(epoch));
            let overlaps = |other: &Span| {
                other.offsets.start < offsets.end && offsets.start < other.offsets.end
            };
            end >= Some(offsets.end) && !deferred.iter().any(overlaps)
        }
    }

    /// Returns the state after an upload that has stored `records` records.
    pub(super) fn after(&self, upload: &Upload, records: u64) -> Self {
        let Lineage { history, drops, origins, .. } = &upload.lineage;
        let position = &upload.position;
        let mut passed = self.passed.clone();
        let partitions = 1;
        passed.advance(history, position.live, partitions);
        let deferred = self.deferred_after(upload);

        let progress = Progress {
            uploads: self.progress.uploads + 1,
            records: self.progress.records + records,
            position: position.clone(),
            ledger: None,
            inherited: None,
        };

        // Add the drops that the upload reports, and the source offsets of its records.
        let mut sourced = self.sourced.clone();
        sourced.drops.merge(drops);
        sourced.drops.shorten();
        origins.0.iter().for_each(|range| sourced.origins.add(range.clone()));
        Self { progress, sourced, passed, deferred }
    }

    /// Returns the backlog after an upload: the offsets that the site or one of its clones has
    /// passed over in favor of newer records, and will send later.
    fn deferred_after(&self, upload: &Upload) -> Vec<Span> {
        let Lineage { from, history, .. } = &upload.lineage;

        // Cut out the old backlog of the sender. Offsets outside its history belong to clones.
        let mut deferred = Vec::new();
        for span in self.deferred.iter().cloned() {
            let replaced = own_part(history, &span, from.lowest()..from.live);
            if replaced.is_empty() {
                deferred.push(span);
            } else {
                let Span { epoch, offsets } = span;
                deferred.push(Span { epoch, offsets: offsets.start..replaced.start });
                deferred.push(Span { epoch, offsets: replaced.end..offsets.end });
            }
        }
        deferred.retain(|span| !span.offsets.is_empty());

        // Add its new backlog, and forget the oldest spans beyond the limit.
        let backlog = &upload.position.backlog;
        deferred.extend(backlog.iter().flat_map(|range| history.spans(range.clone())));
        deferred.drain(..deferred.len().saturating_sub(DEFERRED_MAX));
        deferred
    }
}

/// Returns the offsets of a span that belong to a history and lie within a range.
fn own_part(history: &History, span: &Span, within: Range<u64>) -> Range<u64> {
    let own = history.own_part(span);
    own.start.max(within.start)..own.end.min(within.end)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn upload(history: &History, from: Position, position: Position) -> Upload {
        let lineage = Lineage {
            from,
            history: history.clone(),
            offsets: Vec::new(),
            drops: <_>::default(),
            origins: <_>::default(),
        };
        Upload {
            installation: String::new(),
            after: 0,
            lineage,
            position,
            from_backlog: 0,
            dropped: <_>::default(),
            report: <_>::default(),
        }
    }

    fn position(backlog: Range<u64>) -> Position {
        let mut position = Position { live: backlog.start, ..Position::default() };
        position.defer(backlog.end);
        position
    }

    #[test]
    fn clones_share_the_backlog_from_before_the_copy() {
        let original = History { end: 30, epochs: vec![(1, 0), (2, 20)], ..History::default() };
        let clone = History { end: 50, epochs: vec![(1, 0), (3, 10)], ..History::default() };
        let hub = Received::default().after(&upload(&original, position(0..0), position(4..30)), 4);
        assert_eq!(hub.progress_in(&clone, 0).position, position(4..10));
        let hub = hub.after(&upload(&clone, position(4..10), position(50..50)), 46);
        let stale = upload(&original, position(4..30), position(30..30));
        assert_eq!(hub.conflict(&stale).unwrap().position, position(10..30));
    }

    #[test]
    fn span_is_complete_when_it_is_passed_and_not_deferred() {
        let history = History { end: 30, epochs: vec![(1, 0)], ..History::default() };
        let after = Position { live: 20, ..position(4..10) };
        let is_complete =
            Received::default().after(&upload(&history, position(0..0), after), 14).completeness();

        let found = [0..4, 0..5, 9..20, 10..20, 10..21]
            .map(|offsets| is_complete(&Span { epoch: Some(1), offsets }));

        assert_eq!(found, [true, false, false, true, false]);
        assert!(!is_complete(&Span { epoch: Some(2), offsets: 0..4 }));
    }

    #[test]
    fn backlog_is_one_range_across_epochs() {
        let history = History { end: 30, epochs: vec![(1, 0), (2, 20)], ..History::default() };

        let hub = Received::default().after(&upload(&history, position(0..0), position(4..30)), 4);

        assert_eq!(hub.conflict(&upload(&history, position(4..30), position(30..30))), None);
    }
}
