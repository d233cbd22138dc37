//! Finds the settings that must be equal and differ between nodes. [`config::Scope`] has the rules.
//!
//! The nodes exchange their settings only when an operator asks for the comparison.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use admin_api::{ClusterSettings, SettingDifference, SettingVariant};
use config::{Scope, SharedSetting};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

/// The value of one setting. It is sent only to nodes that have the cluster secret.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct SettingValue {
    /// See [`SharedSetting::shown`].
    shown: String,
    /// The start of the digest of [`SharedSetting::content`].
    digest: u64,
}

/// The settings of one node that others must share.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct NodeSettings {
    values: BTreeMap<String, SettingValue>,
    /// The keys that were set through the admin API. A standby gets their values with the data.
    pub overridden: BTreeSet<String>,
    /// The value of `cluster.other_site`, which a node without storage does not need.
    pub other_site: Vec<String>,
}

impl NodeSettings {
    /// Replaces the contents of the settings with their digests.
    pub fn new(settings: impl IntoIterator<Item = SharedSetting>) -> Self {
        let mut values = BTreeMap::new();
        for SharedSetting { key, shown, content } in settings {
            let digest: [u8; 32] = Sha256::digest(content).into();
            let digest = u64::from_be_bytes(std::array::from_fn(|index| digest[index]));
            values.insert(key, SettingValue { shown, digest });
        }
        Self { values, ..Self::default() }
    }
}

/// Compares the nodes of a cluster and of its standby, which are given by their names.
pub fn compare(
    cluster: &BTreeMap<String, NodeSettings>,
    standby: &BTreeMap<String, NodeSettings>,
) -> ClusterSettings {
    // The nodes of both clusters can have the same names.
    let mut nodes: Vec<_> = cluster.iter().map(|(name, node)| (name.clone(), node)).collect();
    nodes.extend(standby.iter().map(|(name, node)| (format!("{name} (standby)"), node)));
    let keys: BTreeSet<_> = nodes.iter().flat_map(|(_, node)| node.values.keys()).collect();

    let mut differences = Vec::new();
    for key in keys {
        let is_overridden = cluster.values().any(|node| node.overridden.contains(key));
        let includes_standby = Scope::of(key) == Scope::ClusterAndStandby && !is_overridden;
        let compared = if includes_standby { &nodes[..] } else { &nodes[..cluster.len()] };

        let variants = variants(key, compared);
        if variants.len() > 1 {
            differences.push(SettingDifference { key: key.clone(), variants });
        }
    }

    let compared_nodes = nodes.into_iter().map(|(name, _)| name).collect();
    ClusterSettings { compared_nodes, differences }
}

/// Groups nodes by their value of a key, the largest group first.
fn variants(key: &str, nodes: &[(String, &NodeSettings)]) -> Vec<SettingVariant> {
    let mut by_digest = BTreeMap::<Option<u64>, SettingVariant>::new();
    for (name, node) in nodes {
        let (digest, shown) = match node.values.get(key) {
            Some(value) => (Some(value.digest), value.shown.as_str()),
            None if config::is_table(key) => (None, "not declared"),
            // The node runs a release that does not have this key.
            None => continue,
        };
        let new_variant = || SettingVariant { value: Some(shown.to_owned()), nodes: Vec::new() };
        by_digest.entry(digest).or_insert_with(new_variant).nodes.push(name.clone());
    }

    // The order must not depend on the digests, because that would tell something about a secret.
    let mut variants: Vec<_> = by_digest.into_values().collect();
    variants.sort_by_key(|variant| (Reverse(variant.nodes.len()), variant.nodes.clone()));
    variants
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMIT: &str = "limits.max_message_bytes";

    /// Returns nodes named n1, n2 and so on, with their values of one key.
    fn nodes(key: &str, values: &[Option<&str>]) -> BTreeMap<String, NodeSettings> {
        let setting = |value: &str| SharedSetting {
            key: key.to_owned(),
            shown: value.to_owned(),
            content: value.into(),
        };
        let settings = values.iter().map(|value| NodeSettings::new(value.map(setting)));
        settings.enumerate().map(|(index, node)| (format!("n{}", index + 1), node)).collect()
    }

    fn variants_of(settings: ClusterSettings) -> Vec<String> {
        let variants = settings.differences.into_iter().flat_map(|it| it.variants);
        variants.map(|it| format!("{} on {}", it.value.unwrap(), it.nodes.join(", "))).collect()
    }

    #[test]
    fn difference_names_the_nodes_of_each_value() {
        let cluster = nodes(LIMIT, &[Some("1MiB"), Some("2MiB"), Some("2MiB")]);
        let settings = compare(&cluster, &nodes(LIMIT, &[Some("2MiB")]));
        assert_eq!(variants_of(settings), ["2MiB on n2, n3, n1 (standby)", "1MiB on n1"]);
    }

    #[test]
    fn missing_table_is_a_difference_but_a_missing_key_is_not() {
        let found =
            |key| variants_of(compare(&nodes(key, &[Some("declared"), None]), &BTreeMap::new()));
        assert_eq!(found("[[stream]] orders"), ["declared on n1", "not declared on n2"]);
        assert_eq!(found(LIMIT), [""; 0]);
    }

    #[test]
    fn standby_can_differ_in_addresses_and_in_values_from_the_admin_api() {
        let count = |key: &str, overridden: &[&str]| {
            let mut cluster = nodes(key, &[Some("a")]);
            let overridden = overridden.iter().map(|key| (*key).to_owned());
            cluster.get_mut("n1").unwrap().overridden.extend(overridden);
            compare(&cluster, &nodes(key, &[Some("b")])).differences.len()
        };
        assert_eq!([count(LIMIT, &[]), count(LIMIT, &[LIMIT]), count("tier.url", &[])], [1, 0, 0]);
    }
}
