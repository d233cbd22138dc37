//! Limits the permission checks and selectors of one turn, such as a page of a list or of a backlog.
//!
//! A loop handles at least one item, and leaves the others for its next turn once the steps are spent.

/// The steps after which a turn ends. They take about five milliseconds.
const TURN_STEPS: usize = 2 << 20;

/// The steps that a turn has taken, as [`security::CheckCost`] estimates them.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct TurnSteps(usize);

impl TurnSteps {
    pub(crate) fn add(&mut self, steps: usize) {
        self.0 = self.0.saturating_add(steps);
    }

    pub(crate) fn is_spent(self) -> bool {
        self.0 >= TURN_STEPS
    }

    pub(crate) fn taken(self) -> usize {
        self.0
    }
}
