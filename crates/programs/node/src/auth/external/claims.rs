//! Maps the verified claims of a token to a user, by the same rules for `[jwt]` and `[oidc]`.

use security::TenantName;
use serde_json::{Map, Value};

use super::ExternalUser;
use super::group_roles::GroupRoles;

/// The claims of a token.
pub(super) type Claims = Map<String, Value>;

/// Returns a claim, or `None` for an empty path. Dots separate the names of nested claims, as in
/// `realm_access.roles`. A name can also contain dots, as URLs do, and the longest name is preferred.
pub(super) fn find<'a>(claims: &'a Claims, path: &str) -> Option<&'a Value> {
    if path.is_empty() {
        return None;
    }
    let nested =
        |(dot, _): (usize, &str)| find(claims.get(&path[..dot])?.as_object()?, &path[dot + 1..]);
    claims.get(path).or_else(|| path.rmatch_indices('.').find_map(nested))
}

/// Returns the items of a claim that is a list or a single value.
pub(super) fn items(claim: Option<&Value>) -> &[Value] {
    match claim {
        None | Some(Value::Null) => &[],
        Some(Value::Array(items)) => items,
        Some(single) => std::slice::from_ref(single),
    }
}

/// Returns those [`items`] that are strings.
pub(super) fn strings(claim: Option<&Value>) -> Vec<String> {
    items(claim).iter().filter_map(Value::as_str).map(str::to_owned).collect()
}

/// The reason why claims describe no acceptable user.
#[derive(Debug)]
pub(super) enum ClaimError {
    InvalidName,
    UnverifiedEmail,
    NoMappedRole,
    MissingTenant,
}

/// The settings that give a user its name, its tenant and its roles.
pub(super) struct ClaimMapping {
    pub(super) user_claim: String,
    /// If it is empty, no claim selects a tenant.
    pub(super) tenant_claim: String,
    /// Unless it is empty, a user must be in one of its groups.
    pub(super) roles: GroupRoles,
}

impl ClaimMapping {
    /// Returns the user name, if it is valid.
    pub(super) fn name<'a>(&self, claims: &'a Claims) -> Option<&'a str> {
        find(claims, &self.user_claim)?.as_str().filter(|name| security::check_name(name).is_ok())
    }

    /// Returns the user with these claims and groups, without grants.
    pub(super) fn user(
        &self,
        claims: &Claims,
        groups: &[String],
    ) -> Result<ExternalUser, ClaimError> {
        let user = self.name(claims).ok_or(ClaimError::InvalidName)?.to_owned();
        let is_true = |value: &Value| *value == true || *value == "true";
        if self.user_claim == "email" && !claims.get("email_verified").is_some_and(is_true) {
            return Err(ClaimError::UnverifiedEmail);
        }

        let roles = self.roles.of(groups);
        // If groups are mapped to roles at all, only the members of those groups can log in.
        let has_role_mapping = !self.roles.is_empty();
        if has_role_mapping && roles.is_empty() {
            return Err(ClaimError::NoMappedRole);
        }

        let tenant = match find(claims, &self.tenant_claim).and_then(Value::as_str) {
            None if self.tenant_claim.is_empty() => TenantName::DEFAULT,
            None | Some("") => return Err(ClaimError::MissingTenant),
            Some(name) => TenantName::from_grant_name(name),
        };

        #[expect(clippy::cast_possible_truncation, reason = "a time beyond i64 saturates")]
        let expires_ms = claims.get("exp").and_then(Value::as_f64).map(|end| (end * 1000.0) as i64);
        Ok(ExternalUser { user, tenant, roles, expires_ms, ..ExternalUser::default() })
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn find_follows_nested_names_that_contain_dots() {
        let claims =
            json!({"": 0, "a": {"b": 1, "mq.example": {"c": 2}}, "https://a.example/b": 3});
        let paths = ["a.b", "a.mq.example.c", "https://a.example/b", "a.b.c", "b", ""];
        let found = paths.map(|path| find(claims.as_object().unwrap(), path)?.as_u64());
        assert_eq!(found, [Some(1), Some(2), Some(3), None, None, None]);
    }
}
