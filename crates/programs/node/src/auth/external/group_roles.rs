//! Maps the groups of a directory or an identity provider to roles.

use super::AuthConfigError;

/// Pairs of a group and a role.
#[derive(Debug)]
pub(super) struct GroupRoles(Vec<(String, String)>);

impl GroupRoles {
    /// Parses the items of the configuration key `key`.
    pub(super) fn parse(key: &'static str, items: &[String]) -> Result<Self, AuthConfigError> {
        let pairs = items.iter().map(|item| {
            let (group, role) = item.split_once("->")?;
            Some((group.trim().to_owned(), role.trim().to_owned()))
        });
        let invalid = || AuthConfigError::new(key, "expected items such as GROUP -> ROLE");
        pairs.collect::<Option<_>>().map(Self).ok_or_else(invalid)
    }

    /// Returns `true` if no group has a role.
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the roles of a member of these groups.
    pub(super) fn of(&self, groups: &[String]) -> Vec<String> {
        let matching = self.0.iter().filter(|(group, _)| groups.contains(group));
        matching.map(|(_, role)| role.clone()).collect()
    }
}
