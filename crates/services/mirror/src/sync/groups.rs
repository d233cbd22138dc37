//! The settings that a hub has for groups of sites (ADR 56).
//!
//! Each group that matches a site is a *layer* of its settings, and the site merges the layers. A group
//! with the name of a site has that site's own settings, which are the last layer.
//!
//! A site downloads them as a record with the subject [`SETTINGS_SUBJECT`]. The hub serves that subject
//! from a bookmark instead of a stream, so no client can publish to it, read it or purge it.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use admin_api::{PutSiteGroup, SiteGroup};
use broker_api::SYNC_SERVICE;
use bytes::Bytes;
use model::record::Record;
use model::subject::Subject;
use security::TenantName;
use serde::{Deserialize, Serialize};
use service::task::{default_partition, encode_position};
use service::{LocalClient, ServiceContext, matches_glob};

use super::frame::{self, DownloadPosition, Losses, ResponseHead, is_site_name};
use crate::error::CopyError;
use crate::requests::{Stored, stable_hash};

const SETTINGS_SUBJECT: &str = "$sync/settings";
/// Maximum size of all groups of a tenant in bytes, and maximum number of their patterns.
const BYTES_MAX: usize = 4 << 20;
const PATTERNS_MAX: usize = 4_096;
/// Maximum number of groups that apply to one site. Their settings must fit in one frame.
pub const LAYERS_MAX: usize = 8;
/// Maximum number of sites in a [`GroupPreview`].
const PREVIEWS_MAX: usize = 20;

pub(super) fn settings_subject() -> Result<Subject, CopyError> {
    Subject::from_canonical(SETTINGS_SUBJECT.into()).map_err(CopyError::other)
}

/// The settings of one site. The default is that of a site without a group.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
pub struct HubSettings {
    /// The highest [`SiteGroup::version`] of the layers.
    pub version: u64,
    /// The layers, from the least to the most specific one.
    pub layers: Vec<Layer>,
}

/// The settings of one group.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
pub struct Layer {
    /// The name of the group.
    pub group: String,
    /// See [`SiteGroup::settings`].
    pub text: String,
}

/// The effect that a change of a group would have. See [`admin_api::SiteGroupPreview`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GroupPreview {
    /// The number of known sites that are in the group before or after the change.
    pub affected_sites: usize,
    /// The changes of some of them.
    pub changes: Vec<SettingsChange>,
}

/// The settings of one site before and after a change of a group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SettingsChange {
    /// The name of the site.
    pub site: String,
    /// The current settings.
    pub before: HubSettings,
    /// The settings after the change.
    pub after: HubSettings,
}

impl HubSettings {
    /// Returns the settings that this site has last applied.
    ///
    /// # Errors
    ///
    /// Fails if the bookmark cannot be read.
    pub async fn read(context: &ServiceContext) -> Result<Self, CopyError> {
        Ok(Self::open(context).await?.1.value)
    }

    /// Stores that this site has applied the settings.
    ///
    /// # Errors
    ///
    /// Fails if the bookmark cannot be written.
    pub async fn save(&self, context: &ServiceContext) -> Result<(), CopyError> {
        let (client, mut stored) = Self::open(context).await?;
        if stored.value == *self { Ok(()) } else { stored.save(&client, self.clone()).await }
    }

    async fn open(context: &ServiceContext) -> Result<(LocalClient, Stored<Self>), CopyError> {
        let client = context
            .connect_privileged(&TenantName::DEFAULT, SYNC_SERVICE)
            .ok_or(CopyError::TargetDeleted)?;
        let stored = Stored::read(&client, default_partition(), "sync/settings".into()).await?;
        Ok((client, stored))
    }

    /// Returns the most specific group apart from a site's own settings, or else these.
    pub(super) fn main_group(&self, site: &str) -> Option<String> {
        let shared = self.layers.iter().rfind(|layer| layer.group != site);
        shared.or(self.layers.last()).map(|layer| layer.group.clone())
    }

    /// Identifies the settings, also if a restored hub uses their version again.
    pub(super) fn id(&self) -> String {
        let hashes = self.layers.iter().map(|layer| stable_hash(layer.text.as_bytes()));
        let hashes: Vec<u8> = hashes.flat_map(u128::to_be_bytes).collect();
        format!("{}-{:x}", self.version, stable_hash(&hashes) as u64)
    }

    /// Returns the response to a download.
    pub(super) fn to_frame(&self) -> Result<Bytes, CopyError> {
        let record = Record { value: Some(encode_position(self)?), ..Record::default() };
        let head = ResponseHead::Records(DownloadPosition::default(), Losses::default());
        Ok(frame::encode(&head, [(&settings_subject()?, &record)]))
    }
}

/// The reason why a group was not changed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum GroupError {
    /// The group does not exist.
    #[error("the group does not exist")]
    NotFound,
    /// A name is invalid, or a limit is reached.
    #[error("{0}")]
    Invalid(String),
    /// The change cannot be stored.
    #[error(transparent)]
    Failed(#[from] CopyError),
}

/// The groups of one tenant.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(super) struct Groups {
    last_version: u64,
    pub(super) by_name: BTreeMap<String, SiteGroup>,
}

impl Groups {
    pub(super) async fn read(client: &LocalClient) -> Result<Stored<Self>, CopyError> {
        Stored::read(client, default_partition(), "sync/groups".into()).await
    }

    /// Returns the groups of a site in the order in which they apply: those with a matching pattern
    /// by its length, those that name the site, and then its own.
    fn of_site(&self, site: &str) -> Vec<&SiteGroup> {
        let rank = |group: &SiteGroup| {
            let patterns = group.sites.iter();
            let matching =
                patterns.filter(|pattern| matches_glob(pattern.as_bytes(), site.as_bytes()));
            matching.map(|pattern| (group.name == site, pattern == site, pattern.len())).max()
        };
        let groups = self.by_name.values();
        let mut ranked: Vec<_> = groups.filter_map(|group| Some((rank(group)?, group))).collect();
        ranked.sort_by_key(|(rank, _)| *rank);
        ranked.into_iter().map(|(_, group)| group).collect()
    }

    /// Returns the settings of a site. One layer beyond the limit makes the site reject them.
    pub(super) fn settings_of(&self, site: &str) -> HubSettings {
        let groups = self.of_site(site);
        let version = groups.iter().map(|group| group.version).max().unwrap_or(0);
        let layers = groups.into_iter().take(LAYERS_MAX + 1);
        let layers =
            layers.map(|group| Layer { group: group.name.clone(), text: group.settings.clone() });
        HubSettings { version, layers: layers.collect() }
    }

    /// Returns the effect of saving a group on the `known` sites, and on those that it names.
    pub(super) fn preview(
        &self,
        name: &str,
        group: PutSiteGroup,
        mut known: BTreeSet<String>,
    ) -> Result<GroupPreview, GroupError> {
        let changed = self.clone().change(name, Some(group))?;
        let new_patterns = changed.by_name.get(name).map_or(&[][..], |group| &group.sites);
        let old_patterns = self.by_name.get(name).map_or(&[][..], |group| &group.sites);

        known.extend(new_patterns.iter().filter(|pattern| is_site_name(pattern)).cloned());
        let is_affected = |site: &String| {
            let mut patterns = new_patterns.iter().chain(old_patterns);
            patterns.any(|pattern| matches_glob(pattern.as_bytes(), site.as_bytes()))
        };
        let mut sites: Vec<_> = known.into_iter().filter(is_affected).collect();
        let affected_sites = sites.len();

        // Conflicts and surprises are most likely at the sites with the most layers.
        sites.sort_by_cached_key(|site| Reverse(changed.of_site(site).len()));
        sites.truncate(PREVIEWS_MAX);
        if sites.is_empty() {
            sites.extend(new_patterns.first().map(|pattern| pattern.replace('*', "1")));
        }

        let change_of = |site: String| {
            let before = self.settings_of(&site);
            let after = changed.settings_of(&site);
            SettingsChange { site, before, after }
        };
        Ok(GroupPreview { affected_sites, changes: sites.into_iter().map(change_of).collect() })
    }

    /// Returns the approximate memory in bytes.
    pub(super) fn bytes(&self) -> usize {
        self.by_name.values().map(|group| group.settings.len() + 128 * group.sites.len()).sum()
    }

    /// Saves or deletes a group.
    pub(super) fn change(
        mut self,
        name: &str,
        group: Option<PutSiteGroup>,
    ) -> Result<Self, GroupError> {
        let old = self.by_name.remove(name);
        let Some(PutSiteGroup { mut sites, settings }) = group else {
            return old.map(|_| self).ok_or(GroupError::NotFound);
        };
        if sites.is_empty() {
            sites = old.map_or_else(|| vec![name.to_owned()], |old| old.sites);
        }
        self.check_new_group(name, &sites).map_err(GroupError::Invalid)?;

        self.last_version += 1;
        let group =
            SiteGroup { name: name.to_owned(), sites, settings, version: self.last_version };
        self.by_name.insert(name.to_owned(), group);
        Ok(self)
    }

    /// Fails with the reason if a group cannot be added to these groups.
    fn check_new_group(&self, name: &str, sites: &[String]) -> Result<(), String> {
        let others: Vec<_> = self.by_name.values().flat_map(|group| &group.sites).collect();
        if others.len() + sites.len() > PATTERNS_MAX || self.bytes() > BYTES_MAX {
            return Err(format!(
                "the groups can have {PATTERNS_MAX} names of sites and {BYTES_MAX} bytes; use `*`"
            ));
        }
        if !is_site_name(name) || !sites.iter().all(|site| is_site_name(&site.replace('*', "_"))) {
            let reason = "the name of a group or a site has 1 to 64 letters, digits, '-' and '_'";
            return Err(reason.to_owned());
        }

        // Two groups with the same pattern would have no order. A site's own settings have one.
        let is_taken = |pattern: &String| {
            let mut groups = self.by_name.values();
            groups.any(|group| group.name != *pattern && group.sites.contains(pattern))
        };
        if let Some(site) = sites.iter().find(|site| *site != name && is_taken(site)) {
            return Err(format!("another group has the sites {site}; remove them there first"));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(settings: &HubSettings) -> Vec<&str> {
        settings.layers.iter().map(|layer| layer.group.as_str()).collect()
    }

    fn fleet() -> Groups {
        let groups = [("s1", "s1"), ("named", "s1"), ("longer", "s1*"), ("wide", "s*")];
        let add = |groups: Groups, (name, site)| groups.change(name, group_of(&[site])).unwrap();
        groups.into_iter().fold(Groups::default(), add)
    }

    #[test]
    fn site_gets_its_groups_from_the_widest_one_and_then_its_own_settings() {
        let groups = fleet();

        let settings = groups.settings_of("s1");

        assert_eq!(names(&settings), ["wide", "longer", "named", "s1"]);
        assert_eq!((settings.version, settings.main_group("s1").as_deref()), (4, Some("named")));
        assert_eq!(names(&groups.settings_of("s12")), ["wide", "longer"]);
        assert_eq!(groups.settings_of("t"), HubSettings::default());
    }

    #[test]
    fn only_the_own_settings_of_a_site_can_repeat_a_pattern() {
        assert!(fleet().change("other", group_of(&["s1"])).is_err());
        assert!(fleet().change("other", group_of(&["s*"])).is_err());
        assert!(fleet().change("s1", group_of(&["s1"])).is_ok());
    }

    #[test]
    fn preview_has_the_sites_that_join_or_leave_a_group() {
        let known = ["s1", "s12", "s2", "t"].map(str::to_owned).into();

        let preview = fleet().preview("longer", group_of(&["t", "new"]).unwrap(), known).unwrap();

        let changes = preview.changes.iter();
        let after: Vec<_> = changes.map(|change| (&*change.site, names(&change.after))).collect();
        assert_eq!(after[0], ("s1", vec!["wide", "named", "s1"]));
        assert_eq!(
            after[1..],
            [("new", vec!["longer"]), ("s12", vec!["wide"]), ("t", vec!["longer"])]
        );
    }

    fn group_of(sites: &[&str]) -> Option<PutSiteGroup> {
        let sites = sites.iter().map(|site| (*site).to_owned()).collect();
        Some(PutSiteGroup { sites, settings: String::new() })
    }

    #[test]
    fn group_without_sites_keeps_its_former_ones_or_names_one_site() {
        let groups = Groups::default().change("a", group_of(&["s*"])).unwrap();

        let groups = groups.change("a", group_of(&[])).unwrap().change("b", group_of(&[])).unwrap();

        assert_eq!(groups.by_name["a"].sites, ["s*"]);
        assert_eq!(groups.by_name["b"].sites, ["b"]);
    }

    #[test]
    fn group_needs_valid_names_and_a_limited_number_of_patterns() {
        let groups = Groups::default().change("a", group_of(&vec!["s"; 4_095])).unwrap();
        let change = |name, sites: &[&str]| groups.clone().change(name, group_of(sites));

        assert!(change("b", &["t"]).is_ok());
        for result in [change("b", &["t", "u"]), change("b*", &["t"]), change("b", &["t/u"])] {
            assert!(matches!(result, Err(GroupError::Invalid(_))));
        }
    }

    #[test]
    fn settings_with_one_version_differ_by_their_text() {
        let id = |text: &str| {
            let layer = Layer { text: text.to_owned(), ..Layer::default() };
            HubSettings { version: 1, layers: vec![layer] }.id()
        };

        assert_ne!(id("a"), id("b"));
    }
}
