//! The progress of this replica with the records that it lacks after a snapshot (ADR 168).

use std::collections::VecDeque;
use std::fmt;
use std::time::Duration;

use storage::replica::Completeness;

use crate::status::CatchUpProgress;

/// The number of rounds of housekeeping over which the progress is measured.
const WINDOW_ROUNDS: usize = 60;

/// The reason why the last attempt to fetch records has ended early.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Obstacle {
    /// A node does not answer. Contains its name and the error.
    Sender(String, String),
    /// This replica has not applied what the sender has.
    BehindLog,
    /// This replica cannot store the records. Contains the error.
    Storage(String),
}

impl fmt::Display for Obstacle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Sender(node, error) => {
                write!(f, "node \"{node}\" does not send them ({error}); check it and its link")
            }
            Self::BehindLog => f.write_str(
                "it does not keep up with the new entries; check that the shard has a leader, and \
                 that the link and the disk of this node are faster than the producers",
            ),
            Self::Storage(error) => {
                write!(f, "{error}; check that the disk has room for the data of the shard")
            }
        }
    }
}

/// Measures how fast the missing bytes decrease.
#[derive(Debug, Default)]
pub(crate) struct CatchUp {
    /// The missing bytes in the last rounds, oldest first. It is empty for a complete replica.
    samples: VecDeque<u64>,
    /// `None` if records have arrived since the last failure.
    pub(crate) obstacle: Option<Obstacle>,
}

impl CatchUp {
    /// Records the condition of the replica, once per round.
    pub(crate) fn sample(&mut self, completeness: Completeness) {
        if completeness == Completeness::Complete {
            *self = Self::default();
            return;
        }
        self.samples.push_back(completeness.missing_bytes());
        if self.samples.len() > WINDOW_ROUNDS {
            self.samples.pop_front();
        }
    }

    /// Returns the number of rounds since the most bytes were missing, and the decrease since then.
    fn decrease(&self) -> (usize, u64) {
        let newest_first = self.samples.iter().rev().enumerate();
        let most = newest_first.max_by_key(|(_, bytes)| **bytes);
        most.zip(self.samples.back()).map_or((0, 0), |((age, most), now)| (age, most - now))
    }

    /// Returns `true` if a whole window has brought the replica no closer to its end.
    pub(crate) fn is_stalled(&self) -> bool {
        self.samples.len() == WINDOW_ROUNDS && self.decrease().1 == 0
    }

    /// Describes an incomplete replica. `round` is the interval of the samples.
    pub(crate) fn progress(&self, remaining_bytes: u64, round: Duration) -> CatchUpProgress {
        let (rounds, bytes) = self.decrease();
        let window_ms = round.as_millis() * rounds as u128;
        let remaining_ms = (window_ms * u128::from(remaining_bytes)).checked_div(bytes.into());
        let remaining_ms = remaining_ms.map(|ms| u64::try_from(ms).unwrap_or(u64::MAX));
        CatchUpProgress { remaining_bytes, remaining_ms }
    }

    /// Describes the fault of a replica that makes no progress.
    pub(crate) fn describe(&self, completeness: Completeness) -> Option<String> {
        let bytes = completeness.missing_bytes();
        if let Completeness::Lost(_) = completeness {
            return Some(format!(
                "the replica lacks {bytes} bytes of records that no other replica can send; start \
                 the nodes that are offline, check the object store if the cluster has one, and keep \
                 every data directory, because each can have the last copy"
            ));
        }

        let cause = self.obstacle.as_ref().map(|obstacle| format!(": {obstacle}"));
        (bytes > 0 && self.is_stalled()).then(|| {
            let cause = cause.unwrap_or_default();
            format!("the replica lacks {bytes} bytes of records, and makes no progress{cause}")
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn after(samples: impl IntoIterator<Item = u64>) -> CatchUp {
        let mut catch_up = CatchUp::default();
        samples.into_iter().for_each(|bytes| catch_up.sample(Completeness::Missing(bytes)));
        catch_up
    }

    #[test]
    fn expected_time_follows_from_the_rate_since_the_last_snapshot() {
        let remaining_ms = |it: CatchUp| it.progress(800, Duration::from_secs(1)).remaining_ms;
        assert_eq!(remaining_ms(after([10, 1_000, 1_000, 800])), Some(8_000));
        assert_eq!(remaining_ms(after([800, 800])), None);
    }

    #[test]
    fn replica_without_progress_for_a_whole_window_has_a_fault_with_the_cause() {
        let missing = Completeness::Missing(500);
        assert_eq!(after([500; WINDOW_ROUNDS - 1]).describe(missing), None);
        assert_eq!(
            after([501].into_iter().chain([500; WINDOW_ROUNDS - 1])).describe(missing),
            None
        );

        let mut stalled = after([500; WINDOW_ROUNDS]);
        stalled.obstacle = Some(Obstacle::Storage("the disk is full".to_owned()));
        assert!(stalled.describe(missing).unwrap().contains("no progress: the disk is full"));
    }
}
