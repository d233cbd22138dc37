//! The feature levels, which define the builds that can run in one cluster (ADR 121).
//!
//! This build has one level. A later release that adds something which this one cannot ignore raises
//! its highest level, and uses the addition only with the nodes that have that level.

use wire::Wire;

/// The levels of this build. Lower ones are those of the development builds before version 0.1.0.
pub(crate) const LEVELS: Levels = Levels { lowest: 8, highest: 8 };

/// The feature levels at which a node can work.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Wire)]
pub(crate) struct Levels {
    pub(crate) lowest: u32,
    pub(crate) highest: u32,
}

/// Checks that two nodes, each given with its name, have a level in common.
pub(crate) fn check_common(one: (&str, Levels), other: (&str, Levels)) -> Result<(), String> {
    for ((old, Levels { highest, .. }), (new, Levels { lowest, .. })) in
        [(one, other), (other, one)]
    {
        if highest < lowest {
            return Err(format!(
                "node \"{old}\" has feature level {highest}, but node \"{new}\" needs at least \
                 level {lowest}; first upgrade all nodes to a release that supports both levels"
            ));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_need_a_common_level() {
        let node = |lowest, highest| ("n", Levels { lowest, highest });
        assert_eq!(check_common(node(3, 4), node(4, 6)), Ok(()));
        assert!(check_common(node(3, 4), node(5, 6)).is_err());
        assert!(check_common(node(5, 6), node(3, 4)).is_err());
    }
}
