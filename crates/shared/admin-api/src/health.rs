//! The health of everything that does work (ADR 173).
//!
//! A component describes what is wrong with its objects as [`Problem`]s. The [`Health`] in lists and
//! on pages, the alarms and their metrics are all derived from these values.
//!
//! ```text
//! object   the reference to an object, its name in a sentence, and its page in the console
//! cause    the causes of problems
//! details  the parts of a cause that only some readers get
//! kind     the kinds of alarms
//! policy   the state, the kind of alarm and the delay that follow from a cause
//! wording  the sentence and the remedy for a cause
//! ```

mod cause;
mod details;
mod kind;
mod object;
mod policy;
#[cfg(test)]
mod tests;
mod wording;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

pub use cause::{Cause, Figure};
pub use details::HIDDEN_DETAILS;
pub use kind::AlarmKind;
pub use object::{ObjectKind, ObjectRef};
pub use policy::EVENT_DURATION_MS;

/// Whether an object does its work.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema,
)]
#[serde(rename_all = "snake_case")]
pub enum HealthState {
    /// It works, or has nothing to do.
    #[default]
    Healthy,
    /// A user or a schedule has paused it.
    Paused,
    /// It can work, but data is at risk or was lost.
    Degraded,
    /// It does not do its work.
    Failing,
}

/// Something that is wrong with an object.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Problem {
    /// The object.
    pub object: ObjectRef,
    /// The cause.
    pub cause: Cause,
    /// The time at which the problem began, in milliseconds since the Unix epoch. For a loss or a
    /// crash, it is the time of the latest one.
    pub since_ms: i64,
}

/// The health of an object.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Health {
    /// The state.
    pub state: HealthState,
    /// The cause of the states `degraded` and `failing`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cause: Option<Cause>,
    /// The time at which that problem began, or of the latest loss or crash, in milliseconds since
    /// the Unix epoch.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub since_ms: Option<i64>,
    /// The cause as one sentence.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub message: Option<String>,
    /// What a person can do about it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub remedy: Option<String>,
}

impl Health {
    /// Returns the health of an object with one problem.
    pub fn of(problem: &Problem) -> Self {
        Self {
            state: problem.state(),
            cause: Some(problem.cause.clone()),
            since_ms: Some(problem.since_ms),
            message: Some(problem.message()),
            remedy: Some(problem.remedy().to_owned()),
        }
    }

    /// Returns the health of an object with any number of problems. The first of the worst ones
    /// decides.
    pub fn worst<'a>(problems: impl IntoIterator<Item = &'a Problem>) -> Self {
        let worst = problems.into_iter().min_by_key(|problem| std::cmp::Reverse(problem.state()));
        worst.map(Self::of).unwrap_or_default()
    }

    /// Returns the health of a paused object.
    pub fn paused() -> Self {
        Self { state: HealthState::Paused, ..Self::default() }
    }
}
