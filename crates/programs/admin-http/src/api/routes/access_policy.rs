//! `/access-checks`, and the functions that commit changes of users, roles, quotas and bans.

use admin_api::{AccessCheck, Verdict};
use broker::{Actor, Change, ChangeError, TenantBroker};
use driver::read_clocks;
use security::{Grant, Identity, ResourceKind};

use super::prelude::*;
use crate::api::encoding::{filter, spelled};
use crate::blocking::spawn_blocking;
use config::spelling;

/// Maximum memory of one list of grants from the administrator of a tenant. It ends the parsing, because
/// a short regular expression can be large once it is compiled.
const TENANT_GRANTS_BYTES_MAX: usize = 8 << 20;

define_routes!(check);

/// Formats grants as text.
pub(super) fn texts_of(grants: &[Grant]) -> Vec<String> {
    grants.iter().map(Grant::to_string).collect()
}

/// Parses the grants of a request.
pub(super) fn grants_of(cx: &ApiContext, texts: &[String]) -> ApiResult<Vec<Grant>> {
    let is_confined = cx.confined_to().is_some();
    parse_grants(texts, if is_confined { TENANT_GRANTS_BYTES_MAX } else { usize::MAX })
}

/// Parses grants that take at most `bytes_max` of memory. A subject pattern in NATS spelling is
/// converted or rejected, because it would not match as intended.
fn parse_grants(texts: &[String], bytes_max: usize) -> ApiResult<Vec<Grant>> {
    let mut grants = Vec::new();
    let mut bytes = 0;
    for text in texts {
        let grant = spelling::grant(text)
            .map_err(|reason| HttpError::invalid(format!("invalid grant {text:?}: {reason}")))?;

        bytes += grant.memory();
        if bytes > bytes_max {
            return Err(HttpError::invalid(format!(
                "the grants take more than {} MiB of memory; use fewer or smaller regular expressions",
                bytes_max >> 20
            )));
        }
        grants.push(grant);
    }
    Ok(grants)
}

/// Durably changes the access policy on behalf of the caller.
pub(super) async fn change(cx: &ApiContext, change: Change) -> ApiResult<()> {
    commit_change(cx, move |broker, actor, now| broker.change_policy(change, actor, now)).await
}

/// Commits a change on behalf of the caller, on a blocking thread because it waits for the disk.
pub(super) async fn commit_change<T: Send + 'static>(
    cx: &ApiContext,
    change: impl FnOnce(&TenantBroker, Actor, i64) -> Result<T, ChangeError> + Send + 'static,
) -> ApiResult<T> {
    let broker = cx.services()?.broker.clone();
    let actor = cx.actor();
    let now = read_clocks().unix_ms;
    let changed = spawn_blocking(move || change(&broker, actor, now)).await?;

    cx.prune_login_sessions()?;
    crate::shards::await_applied(&cx.services()?.broker).await;

    changed.map_err(|error| {
        let code = match &error {
            ChangeError::NotFound(..) => Code::NotFound,
            ChangeError::Invalid(_) | ChangeError::Ban(_) => Code::Invalid,
            ChangeError::Denied(_) => Code::PermissionDenied,
            ChangeError::Policy(_) => Code::Conflict,
            ChangeError::Storage(_) => Code::Unavailable,
            ChangeError::UnknownOutcome => Code::UnknownOutcome,
        };
        HttpError::new(code, error.to_string())
    })
}

/// Checks whether a user has a permission, and returns the deciding grant.
#[route(post, "/access-checks", AnsweredBy::Home)]
async fn check(
    cx: ApiContext,
    Body(request): Body<AccessCheck>,
) -> ApiResult<Json<admin_api::AccessCheckResult>> {
    let policy = cx.describe_policy("users")?;
    let broker = cx.broker();

    let invalid = |error: security::GrantError| HttpError::invalid(error.to_string());
    let action = request.action.parse().map_err(invalid)?;
    let kind = request.kind.parse().map_err(invalid)?;
    let identity = match &*request.user {
        "" => Identity::anonymous(),
        user if policy.user(user).is_some() => Identity::builtin(user),
        user => return Err(HttpError::not_found("user", user)),
    };
    let (canonical, name) = if kind == ResourceKind::Subject {
        let parsed = filter(&request.name)?;
        (parsed.to_string(), spelled(&parsed))
    } else {
        (request.name.clone(), request.name)
    };

    let area = canonical.split('.').next().unwrap_or_default();
    if kind == ResourceKind::Admin
        && !policy.tenant(&identity).is_default()
        && !security::is_tenant_area(action, area)
    {
        let reason = "this area needs a user of the default tenant".to_owned();
        return Ok(Json(admin_api::AccessCheckResult { name, verdict: Verdict::Denied, reason }));
    }

    let explained = broker.explain(&identity, request.client.as_bytes(), action, kind, &canonical);
    let verdict = match explained.decision {
        security::Decision::Allowed => Verdict::Allowed,
        security::Decision::Denied | security::Decision::NoMatch => Verdict::Denied,
    };
    Ok(Json(admin_api::AccessCheckResult { name, verdict, reason: explained.reason }))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn grants_of(texts: &[String]) -> ApiResult<Vec<Grant>> {
        parse_grants(texts, TENANT_GRANTS_BYTES_MAX)
    }

    #[test]
    fn parsing_ends_at_the_memory_limit() {
        let texts = vec!["allow consume queue ${regex:(?:a{999}){7}}".to_owned(); 40_000];
        assert!(format!("{:?}", grants_of(&texts).unwrap_err()).contains("8 MiB"));
    }

    #[test]
    fn dotted_pattern_is_rejected_only_in_subject_grants() {
        let parse = |text: &str| grants_of(&[text.to_owned()]);
        let error = format!("{:?}", parse("deny publish subject factory.**").unwrap_err());
        assert!(error.contains("write factory/**"), "{error}");
        assert!(parse("deny publish subject a.b").is_err());
        assert!(parse("deny publish subject a/*/b").is_ok());
        assert!(parse("allow consume queue a.*.b").is_ok());
    }

    #[test]
    fn listed_grant_is_accepted_again() {
        for pattern in ["c.*", "c.>", r"e\.f", "a/+/#", r"a/\>", r"a/\+"] {
            let stored = grants_of(&[format!("deny publish subject {pattern}")]).unwrap();
            assert_eq!(grants_of(&[stored[0].to_string()]).unwrap(), stored);
        }
    }
}
