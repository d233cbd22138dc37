//! Chooses the number of a shard's voters, and spreads them over zones (ADR 117).

/// The smallest number of voters that survives the loss of one.
pub(crate) const SAFE_VOTERS: usize = 3;
/// The smallest number of voters that survives the loss of two.
const LARGE_CLUSTER_VOTERS: usize = 5;

/// Returns the number of voters for this many nodes, unless `cluster.replication_factor` is set.
/// A fourth voter would enlarge the quorum without surviving another failure.
pub(crate) fn default_voters(node_count: usize) -> usize {
    if node_count >= LARGE_CLUSTER_VOTERS { LARGE_CLUSTER_VOTERS } else { SAFE_VOTERS }
}

/// Returns `true` if two nodes fail together. A node without a zone shares none.
pub(crate) fn is_same_zone(one: &str, other: &str) -> bool {
    !one.is_empty() && one == other
}

/// Returns `true` if the traffic between two nodes is known to leave a zone, which needs both labels.
pub(crate) fn crosses_zones(one: &str, other: &str) -> bool {
    !one.is_empty() && !other.is_empty() && one != other
}

/// Chooses as many voters as possible, up to `limit`, such that a majority survives the loss of any
/// zone. With fewer than three zones, no choice does, and the zones are ignored.
///
/// `zones` has the zone of each candidate, the preferred ones first. The result has their positions.
pub(crate) fn choose_voters(zones: &[&str], limit: usize) -> Vec<usize> {
    let choose = |count: usize| {
        let per_zone_max = (count - 1) / 2;
        let rank_in_zone = |index: usize| {
            zones[..index].iter().filter(|zone| is_same_zone(zone, zones[index])).count()
        };
        let allowed = (0..zones.len()).filter(|index| rank_in_zone(*index) < per_zone_max);
        let chosen = Vec::from_iter(allowed.take(count));
        (chosen.len() == count).then_some(chosen)
    };

    let most = zones.len().min(limit);
    (SAFE_VOTERS..=most).rev().find_map(choose).unwrap_or_else(|| (0..most).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_zone_gets_half_of_the_votes() {
        let chosen = |zones: &str| choose_voters(&Vec::from_iter(zones.split(',')), 7);
        assert_eq!(chosen("a,a,b,b,c"), [0, 1, 2, 3, 4]);
        assert_eq!(chosen("a,a,a,b,c"), [0, 3, 4]);
        assert_eq!(chosen("a,b,a,c"), [0, 1, 3]);
        assert_eq!(chosen("a,a,a,a,b,b,b,c,c"), [0, 1, 2, 4, 5, 6, 7]);
    }

    #[test]
    fn all_nodes_vote_without_three_zones() {
        for zones in [["", "", "", ""], ["a", "a", "a", "b"]] {
            assert_eq!(choose_voters(&zones, 7), [0, 1, 2, 3]);
        }
    }
}
