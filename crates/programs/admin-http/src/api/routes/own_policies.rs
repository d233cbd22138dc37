//! `/queues/{name}/policy` and `/exchanges/{name}/policy`: change the settings of one resource.
//!
//! The arguments of a declaration are permanent, because clients declare a resource again with them.
//! As in RabbitMQ, a change is therefore a policy. This one matches only the name of its resource.

use admin_api::{AppliedPolicies, PolicyChanges};
use broker_api::{Call, Declare, PolicyKind, ResourcePolicy};
use security::{Action, NameRegex};
use sha2::{Digest as _, Sha256};

use super::prelude::*;
use super::resource_policies::{AREA, applied, change, require, setting};
use node::registry::protocols;

define_routes!(change_queue, change_exchange);

/// Returns the name of a resource's own policy. A hash stands for a name that no policy can have.
fn policy_name(kind: &str, name: &str) -> String {
    let plain = format!("{kind}:{name}");
    if security::check_name(&plain).is_ok() {
        return plain;
    }
    let hash = Sha256::digest(name);
    format!("{kind}#{:x}", hash.iter().take(16).fold(0, |sum, byte| sum << 8 | u128::from(*byte)))
}

/// Returns the expression that matches only `name`.
fn exact_pattern(name: &str) -> ApiResult<NameRegex> {
    let mut pattern = "^".to_owned();
    for letter in name.chars() {
        if r"\.+*?()|[]{}^$".contains(letter) {
            pattern.push('\\');
        }
        pattern.push(letter);
    }
    NameRegex::parse_small(&(pattern + "$")).map_err(|error| HttpError::invalid(error.to_string()))
}

/// Applies changes to the own policy of a resource. `kind` is `queue` or `exchange`.
async fn edit(
    cx: &ApiContext,
    (kind, name): (&str, &str),
    declared: &Declare,
    PolicyChanges(changes): PolicyChanges,
) -> ApiResult<Json<AppliedPolicies>> {
    let all = cx.broker().resource_policies();
    let own_name = policy_name(kind, name);
    let current = applied(cx, declared);
    let policies = || all.iter().map(|policy| &**policy);

    // Start from the settings of the policy that applies now, because only one policy applies to
    // a resource, and its own policy will replace that one.
    let applying = policies().find(|policy| {
        policy.kind == PolicyKind::User && Some(&policy.name) == current.policy.as_ref()
    });
    let mut definition = applying.map(|policy| policy.definition.clone()).unwrap_or_default();
    let mut changed = Vec::new();
    for (key, value) in changes {
        if value.is_null() {
            definition.remove(&key);
        } else {
            changed.push(key.clone());
            definition.extend([setting((key, value))?]);
        }
    }

    let shared_policy = applying.filter(|policy| policy.name != own_name);
    let conflict =
        |reason: String| HttpError::conflict(format!("cannot change {kind} {name:?}: {reason}"));
    // If no setting remains, delete the own policy. A shared one cannot be removed here.
    if definition.is_empty() {
        if let Some(shared_policy) = shared_policy {
            return Err(conflict(format!(
                "it has these settings from policy {}",
                shared_policy.name
            )));
        }
        if applying.is_some() {
            change(cx, own_name, PolicyKind::User, None).await?;
        }
        return Ok(Json(applied(cx, declared)));
    }

    let priority = match shared_policy {
        // The own policy applies only if it outranks the one that applies now.
        Some(shared_policy) => shared_policy
            .priority
            .checked_add(1)
            .ok_or_else(|| conflict("its policy has the top priority".to_owned()))?,
        None => applying.map_or(0, |policy| policy.priority),
    };
    let own = ResourcePolicy {
        name: own_name.clone(),
        kind: PolicyKind::User,
        pattern: exact_pattern(name)?,
        apply_to: format!("{kind}s"),
        priority,
        definition,
    };

    protocols::check_policy(&own).map_err(HttpError::invalid)?;
    let operator = policies().find(|policy| {
        policy.kind == PolicyKind::Operator
            && Some(&policy.name) == current.operator_policy.as_ref()
    });
    let matching: Vec<_> = std::iter::once(&own).chain(operator).collect();
    for key in changed {
        protocols::check_policy_effect(declared, &matching, &key).map_err(conflict)?;
    }

    if applying.is_none_or(|policy| policy.definition != own.definition) {
        change(cx, own_name, PolicyKind::User, Some(own)).await?;
    }
    Ok(Json(applied(cx, declared)))
}

/// Changes the settings of a queue through a policy that matches only this queue. A change that its
/// arguments or an operator policy would override is a conflict.
#[route(patch, "/queues/{name}/policy", AnsweredBy::Home)]
async fn change_queue(
    cx: ApiContext,
    Path(name): Path<String>,
    Body(changes): Body<PolicyChanges>,
) -> ApiResult<Json<AppliedPolicies>> {
    require(&cx, Action::Alter, AREA)?;
    if broker::is_shared_queue(name.as_bytes()) {
        let message = format!("queue {name:?} belongs to a shared subscription and has no policy");
        return Err(HttpError::conflict(message));
    }
    let queue = cx.with_handle(|handle, conn| handle.queue(conn, &name.clone().into()));
    let queue = queue.ok_or_else(|| HttpError::not_found("queue", &name))?;
    edit(&cx, ("queue", &name), &Declare::Queue(queue.status.declaration), changes).await
}

/// Changes the alternate exchange of an exchange through a policy that matches only this exchange.
#[route(patch, "/exchanges/{name}/policy", AnsweredBy::Home)]
async fn change_exchange(
    cx: ApiContext,
    Path(name): Path<String>,
    Body(changes): Body<PolicyChanges>,
) -> ApiResult<Json<AppliedPolicies>> {
    require(&cx, Action::Alter, AREA)?;
    let request = Call::describe_exchange(name.clone().into());
    let status =
        cx.request(request).await.map_err(|error| error.for_resource("exchange", &name))?;
    edit(&cx, ("exchange", &name), &Declare::Exchange(status.declaration.clone()), changes).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pattern_matches_only_its_name() {
        let pattern = exact_pattern("a.b|(c)").unwrap();
        assert!(pattern.is_match(b"a.b|(c)"));
        assert!(!pattern.is_match(b"a.b") && !pattern.is_match(b"axb|(c)"));
    }

    #[test]
    fn long_name_gives_a_valid_policy_name() {
        assert_eq!(policy_name("queue", "jobs"), "queue:jobs");
        assert!(security::check_name(&policy_name("queue", &"q".repeat(255))).is_ok());
    }
}
