//! What grants cost once they are compiled, and how much of that one user of a tenant can have.

use std::ops::AddAssign;

use crate::memory::heap_bytes;
use crate::pattern::{STATE_STEPS, VALUE_BYTES_MAX};
use crate::rule::{CHECK_STEPS_MAX, Rule, USUAL_NAME_BYTES};
use crate::user::NAME_MAX;
use crate::{Action, Effect, Grant, KeyCondition, ResourceKind};

/// Maximum of [`GrantCost::bytes`] and of [`GrantCost::client_bytes`].
const BYTES_MAX: usize = 1 << 20;
const CLIENT_BYTES_MAX: usize = 64 << 10;

/// Whether a list of grants belongs to one user or to all users of a role.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Holder {
    User,
    Role,
}

impl Holder {
    /// Returns `true` if a grant compiles to different rules for the clients of this holder.
    pub(crate) fn is_per_client(self, grant: &Grant) -> bool {
        let variables = grant.variables();
        grant.network.is_some()
            || variables.clients > 0
            || (self == Self::Role && variables.users > 0)
    }
}

/// Estimates the memory of the rules that a grant compiles to, in bytes.
pub(crate) fn compiled_bytes(grant: &Grant) -> usize {
    let variables = grant.pattern.variables();
    let values =
        usize::from(variables.users) * NAME_MAX + usize::from(variables.clients) * VALUE_BYTES_MAX;
    let text = if grant.pattern.regex().is_some() { 1 } else { grant.pattern.text_len() };
    let rule = size_of::<Rule>() + grant.unshared_heap_bytes() + heap_bytes(2 * (text + values));

    // These denies extend to up to four streams, and a deny for streams extends to subjects.
    let rules = match (grant.effect, grant.kind) {
        (Effect::Deny, ResourceKind::Mailbox | ResourceKind::Agent) => 9,
        (Effect::Deny, ResourceKind::Stream) => 2,
        _ => 1,
    };
    rules * rule + grant.unless_key.as_ref().map_or(0, KeyCondition::compiled_memory)
}

/// Returns a bound on the steps of checking a name or filter of [`USUAL_NAME_BYTES`] against a grant.
fn check_steps(grant: &Grant) -> usize {
    let separator = grant.kind.separator();
    let shape = grant.pattern.shape(separator);
    let of_keys = grant.unless_key.as_ref().map_or(0, KeyCondition::steps);
    let of_name = (grant.pattern.steps(separator) + of_keys) * USUAL_NAME_BYTES
        + shape.after_prefix * STATE_STEPS;

    // The wildcards of a filter search the text of a deny, once for each of its levels at worst.
    let denies_subjects = grant.effect == Effect::Deny
        && matches!(grant.kind, ResourceKind::Subject | ResourceKind::Stream);
    let of_filter = grant.pattern.text_len() * shape.levels.max(STATE_STEPS);
    of_name + if denies_subjects { of_filter } else { 0 }
}

/// Estimates the steps that compiled permissions take, so that a caller with many items can take turns.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CheckCost {
    patterns: usize,
    steps_per_byte: usize,
    /// The memory of the rules in bytes.
    memory: usize,
}

impl CheckCost {
    /// Up to this cost, the usual limits on the items and bytes of a page are enough.
    const ORDINARY: Self = Self { patterns: 32, steps_per_byte: 4, memory: 32 << 10 };

    /// `patterns` yields the steps of each pattern for one byte of a name.
    pub(crate) fn new(patterns: impl Iterator<Item = usize>, memory: usize) -> Self {
        let mut cost = Self { memory, ..Self::default() };
        // No check compares more patterns, however many filters the denied streams have.
        for steps in patterns.take(CHECK_STEPS_MAX) {
            cost.patterns += 1;
            cost.steps_per_byte = cost.steps_per_byte.saturating_add(steps);
        }
        cost
    }

    pub(crate) fn add_part(&mut self, part: &Self) {
        self.patterns += part.patterns;
        self.steps_per_byte = self.steps_per_byte.saturating_add(part.steps_per_byte);
        self.memory += part.memory;
    }

    #[inline]
    pub(crate) fn is_ordinary(&self) -> bool {
        self.patterns <= Self::ORDINARY.patterns
            && self.steps_per_byte <= Self::ORDINARY.steps_per_byte
            && self.memory <= Self::ORDINARY.memory
    }

    /// Returns the steps of checking a name of this length.
    pub fn of_name(&self, bytes: usize) -> usize {
        self.steps_per_byte.saturating_mul(bytes).saturating_add(self.patterns * STATE_STEPS)
    }

    /// Returns the steps of checking a filter of this length. Its wildcards search every pattern.
    pub fn of_filter(&self, bytes: usize) -> usize {
        self.of_name(1).saturating_mul(bytes)
    }

    /// Returns the steps of compiling the grants again, which is about one for each byte of the rules.
    pub fn of_compiling(&self) -> usize {
        self.memory
    }
}

/// The cost of a list of grants for one client.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct GrantCost {
    /// The memory of the compiled grants, which also bounds the time to compile and to scan them.
    bytes: usize,
    /// The part of `bytes` that clients cannot share.
    client_bytes: usize,
    /// The steps of one check, by kind of resource and by action.
    steps: [[usize; Action::ALL.len()]; ResourceKind::ALL.len()],
}

impl GrantCost {
    pub(crate) fn of<'a>(grants: impl IntoIterator<Item = &'a Grant>, holder: Holder) -> Self {
        let mut cost = Self::default();
        for grant in grants {
            let bytes = compiled_bytes(grant);
            cost.bytes += bytes;
            if holder.is_per_client(grant) {
                cost.client_bytes += bytes;
            }

            let steps = check_steps(grant);
            for action in grant.actions.iter() {
                cost.steps[grant.kind as usize][action as usize] += steps;
                // A deny for streams also compiles to a rule for their subjects.
                if (grant.effect, grant.kind) == (Effect::Deny, ResourceKind::Stream) {
                    cost.steps[ResourceKind::Subject as usize][action as usize] += steps;
                }
            }
        }
        cost
    }

    /// Describes a limit that the cost exceeds, unless it was at least as high `before`. Grants that
    /// an administrator of the server has given can therefore be kept and reduced.
    pub(crate) fn excess_over(&self, before: impl Fn() -> Self) -> Option<String> {
        if self.bytes > BYTES_MAX && self.bytes > before().bytes {
            return Some(format!(
                "take {} KiB when compiled, and the limit is {}; replace lists of names with prefixes",
                self.bytes.div_ceil(1024),
                BYTES_MAX >> 10
            ));
        }

        if self.client_bytes > CLIENT_BYTES_MAX && self.client_bytes > before().client_bytes {
            return Some(format!(
                "take {} KiB for each connection, and the limit is {}; use fewer grants with a \
                 variable or a network",
                self.client_bytes.div_ceil(1024),
                CLIENT_BYTES_MAX >> 10
            ));
        }

        for kind in ResourceKind::ALL {
            for action in Action::ALL {
                let steps = |cost: &Self| cost.steps[kind as usize][action as usize];
                if steps(self) > CHECK_STEPS_MAX && steps(self) > steps(&before()) {
                    return Some(format!(
                        "need {} steps to check `{} {}`, and the limit is {CHECK_STEPS_MAX}; use \
                         fewer denies, wildcards and regular expressions, or simpler ones",
                        steps(self),
                        action.as_str(),
                        kind.as_str()
                    ));
                }
            }
        }
        None
    }
}

impl AddAssign<&Self> for GrantCost {
    fn add_assign(&mut self, other: &Self) {
        self.bytes += other.bytes;
        self.client_bytes += other.client_bytes;
        let steps = self.steps.as_flattened_mut().iter_mut();
        for (sum, added) in steps.zip(other.steps.as_flattened()) {
            *sum += added;
        }
    }
}
