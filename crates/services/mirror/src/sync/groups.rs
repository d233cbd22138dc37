//! The settings that a hub has for groups of sites (ADR 56).
//!
//! A site downloads them as a record with the subject [`SETTINGS_SUBJECT`]. The hub serves that subject
//! from a bookmark instead of a stream, so no client can publish to it, read it or purge it.

use std::collections::BTreeMap;

use admin_api::{PutSiteGroup, SiteGroup};
use broker_api::SYNC_SERVICE;
use bytes::Bytes;
use model::record::Record;
use model::subject::Subject;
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

pub(super) fn settings_subject() -> Result<Subject, CopyError> {
    Subject::from_canonical(SETTINGS_SUBJECT.into()).map_err(CopyError::other)
}

/// The settings of one site. The default is that of a site without a group.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
pub struct HubSettings {
    /// See [`SiteGroup::version`].
    pub version: u64,
    /// See [`SiteGroup::settings`].
    pub text: String,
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
        let client =
            context.connect_privileged("", SYNC_SERVICE).ok_or(CopyError::TargetDeleted)?;
        let stored = Stored::read(&client, default_partition(), "sync/settings".into()).await?;
        Ok((client, stored))
    }

    pub(super) fn of(group: Option<&SiteGroup>) -> Self {
        group.map_or_else(Self::default, |own| Self {
            version: own.version,
            text: own.settings.clone(),
        })
    }

    /// Identifies the settings, also if a restored hub uses their version again.
    pub(super) fn id(&self) -> String {
        format!("{}-{:x}", self.version, stable_hash(self.text.as_bytes()) as u64)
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

    /// Returns the group that names a site, or else the one with the longest matching pattern.
    pub(super) fn of_site(&self, site: &str) -> Option<&SiteGroup> {
        self.by_name
            .values()
            .flat_map(|group| group.sites.iter().map(move |pattern| (pattern, group)))
            .filter(|(pattern, _)| matches_glob(pattern.as_bytes(), site.as_bytes()))
            .max_by_key(|(pattern, _)| (*pattern == site, pattern.len()))
            .map(|(_, group)| group)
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
        if let Some(site) = sites.iter().find(|site| others.contains(site)) {
            return Err(format!("another group has the sites {site}; remove them there first"));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn site_belongs_to_the_most_specific_group() {
        let put = |site: &str| {
            Some(PutSiteGroup { sites: vec![site.to_owned()], settings: String::new() })
        };
        let mut groups = Groups::default();
        for (name, site) in [("a", "s1"), ("b", "s1*"), ("c", "s*")] {
            groups = groups.change(name, put(site)).unwrap();
        }
        let versions =
            ["s1", "s12", "s2", "t"].map(|site| HubSettings::of(groups.of_site(site)).version);
        assert_eq!(versions, [1, 2, 3, 0]);
        assert!(groups.change("d", put("s1")).is_err());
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
        let id = |text: &str| HubSettings { version: 1, text: text.to_owned() }.id();

        assert_ne!(id("a"), id("b"));
    }
}
