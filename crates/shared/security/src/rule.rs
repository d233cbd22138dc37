//! One compiled grant, and the limit on the work of checking one name against many of them.

use std::sync::Arc;

use crate::memory::heap_bytes;
use crate::pattern::Glob;
use crate::{Actions, Effect, Grant, Symbol};

/// Names and filters up to this length in bytes are always matched against every grant.
pub(crate) const USUAL_NAME_BYTES: usize = 256;
/// Maximum number of steps for a longer name. The administrator of a tenant cannot give a user grants
/// that need more for a usual one. A step takes a few nanoseconds.
pub(crate) const CHECK_STEPS_MAX: usize = 512 * USUAL_NAME_BYTES;

/// Returns `true` if a name is too long for patterns that take `steps` for each of its bytes.
#[inline]
pub(crate) fn is_too_long(name_bytes: usize, steps: impl FnOnce() -> usize) -> bool {
    name_bytes > USUAL_NAME_BYTES && steps().saturating_mul(name_bytes) > CHECK_STEPS_MAX
}

/// Returns `true` if a glob matches a name. If the name is too long and the glob would have to read
/// it, a deny matches and an allow does not.
#[inline]
pub(crate) fn matches(glob: &Glob, name: &[u8], effect: Effect, is_too_long: bool) -> bool {
    if is_too_long && glob.steps() > 0 {
        effect == Effect::Deny && name.starts_with(glob.prefix())
    } else {
        glob.matches(name)
    }
}

/// Like [`Glob::overlaps`]. A filter that is too long is compared only with the prefix.
pub(crate) fn overlaps(glob: &Glob, filter: &[Symbol], is_too_long: bool) -> bool {
    if is_too_long && glob.steps() > 0 {
        glob.agrees_with_prefix(filter)
    } else {
        glob.overlaps(filter)
    }
}

/// A grant with its variables bound.
#[derive(Clone, Debug, PartialEq, Eq, wire::Wire)]
pub(crate) struct Rule {
    pub(crate) grant: Grant,
    /// The actions of the grant, and those that it implies.
    pub(crate) actions: Actions,
    pub(crate) glob: Glob,
    /// The further subjects that a deny covers: those of the streams that it names (ADR 38), or those
    /// of the copies of its data (ADR 161).
    pub(crate) captured: Vec<Arc<[Glob]>>,
    pub(crate) source: Arc<str>,
}

impl Rule {
    pub(crate) fn new(grant: &Grant, actions: Actions, glob: Glob, source: &Arc<str>) -> Self {
        Self { grant: grant.clone(), actions, glob, captured: Vec::new(), source: source.clone() }
    }

    /// Describes the grant and its source.
    pub(crate) fn reason(&self) -> String {
        format!("{} ({})", self.grant, self.source)
    }

    pub(crate) fn globs(&self) -> impl Iterator<Item = &Glob> {
        std::iter::once(&self.glob).chain(self.captured.iter().flat_map(|globs| globs.iter()))
    }

    /// Returns `true` if the rule applies to a name or filter without a comparison. The filters of
    /// streams can be too many even to compare their prefixes.
    #[inline]
    pub(crate) fn applies_unchecked(&self, is_too_long: bool) -> bool {
        is_too_long && !self.captured.is_empty()
    }

    /// See [`matches`].
    #[inline]
    pub(crate) fn matches(&self, name: &[u8], is_too_long: bool) -> bool {
        let is_match = |glob: &Glob| matches(glob, name, self.grant.effect, is_too_long);
        is_match(&self.glob)
            || self.applies_unchecked(is_too_long)
            || self.captured.iter().any(|globs| globs.iter().any(is_match))
    }

    /// Like [`Glob::covers`]. A glob that would have to read a filter that is too long does not cover it.
    pub(crate) fn covers(&self, filter: &[Symbol], is_too_long: bool) -> bool {
        if is_too_long {
            return self.glob.steps() == 0 && self.glob.covers(filter);
        }
        self.globs().any(|glob| glob.covers(filter))
    }

    /// See [`overlaps`].
    pub(crate) fn overlaps(&self, filter: &[Symbol], is_too_long: bool) -> bool {
        self.applies_unchecked(is_too_long)
            || self.globs().any(|glob| overlaps(glob, filter, is_too_long))
    }

    /// Estimates the memory that the rule does not share with others, in bytes.
    pub(crate) fn memory(&self) -> usize {
        size_of::<Self>()
            + self.grant.unshared_heap_bytes()
            + self.glob.heap_bytes()
            + heap_bytes(self.captured.capacity() * size_of::<Arc<[Glob]>>())
    }
}
