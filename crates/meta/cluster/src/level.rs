//! The feature levels, which define the builds that can run in one cluster (ADR 121).
//!
//! | Level | Addition |
//! |---|---|
//! | 3 | The handshake has the levels. Rolling upgrades are possible from this level on |
//! | 4 | Backups of data shards, and the metrics of other nodes |
//! | 5 | User JWTs, imports, the settings of tenants, schema contexts and more: ADR 121 has the list |
//! | 6 | The features that `docs/reference/cluster.md` lists for this level |
//!
//! A change that an older node cannot ignore raises [`LEVEL`]. A request is then sent only to a node
//! that has the level, and a new kind of entry is written only when all nodes have it. Sessions and
//! kernels ask `CurrentTopology::has_feature_level` for that.

use wire::Wire;

/// The highest feature level that this build supports.
pub(crate) const LEVEL: u32 = broker_api::FEATURE_LEVEL_6;
/// The lowest feature level at which this build can work with another node.
pub(crate) const LEVEL_MIN: u32 = 3;

/// The feature levels at which a node can work. Both are 0 for a build that has no levels in its
/// handshake.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Wire)]
pub(crate) struct Levels {
    pub(crate) lowest: u32,
    pub(crate) highest: u32,
}

impl Levels {
    /// Returns the levels of this build, up to a configured limit.
    pub(crate) fn own(limit: Option<u32>) -> Self {
        Self { lowest: LEVEL_MIN, highest: limit.unwrap_or(LEVEL).clamp(LEVEL_MIN, LEVEL) }
    }
}

/// Checks that two nodes, each given with its name, have a level in common.
pub(crate) fn check_common(one: (&str, Levels), other: (&str, Levels)) -> Result<(), String> {
    for ((old, Levels { highest, .. }), (new, Levels { lowest, .. })) in
        [(one, other), (other, one)]
    {
        if highest == 0 {
            return Err(format!(
                "node \"{old}\" runs a build from before feature level {LEVEL_MIN}, which cannot \
                 run together with node \"{new}\"; stop all nodes, upgrade them and start them again"
            ));
        }
        if highest < lowest {
            return Err(format!(
                "node \"{old}\" has feature level {highest}, but node \"{new}\" needs at least \
                 level {lowest}; first upgrade all nodes to a release that supports both levels"
            ));
        }
    }
    Ok(())
}

/// Checks that a node has the level that a request needs.
pub(crate) fn check_supports(node: &str, level: u32, needed: u32) -> Result<(), String> {
    if level >= needed {
        return Ok(());
    }
    Err(format!(
        "node \"{node}\" has feature level {level}, but the request needs level {needed}; upgrade \
         that node, or remove its cluster.max_feature_level"
    ))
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
        assert!(check_common(node(3, 4), node(0, 0)).unwrap_err().contains("stop all nodes"));
    }
}
