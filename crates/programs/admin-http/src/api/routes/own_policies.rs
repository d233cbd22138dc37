//! `/queues/{name}/policy` and `/exchanges/{name}/policy`: change the settings of one resource.
//!
//! The arguments of a declaration are permanent, because clients declare a resource again with them.
//! As in RabbitMQ, a change is therefore a policy. A resource's *own policy* matches only its name.
//! Any other user policy is called *shared* here. Only the user policy with the highest priority
//! applies to a resource, and an operator policy can override its settings.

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

/// The user policy that applies to a resource before a change.
#[derive(Clone, Copy)]
enum CurrentPolicy<'a> {
    Absent,
    Own(&'a ResourcePolicy),
    Shared(&'a ResourcePolicy),
}

impl<'a> CurrentPolicy<'a> {
    fn of(policy: Option<&'a ResourcePolicy>, own_name: &str) -> Self {
        match policy {
            None => Self::Absent,
            Some(policy) if policy.name == own_name => Self::Own(policy),
            Some(policy) => Self::Shared(policy),
        }
    }

    /// Returns the priority that the own policy needs in order to apply instead of this one.
    fn priority_to_replace(self) -> Result<i64, String> {
        match self {
            Self::Absent => Ok(0),
            Self::Own(policy) => Ok(policy.priority),
            Self::Shared(policy) => policy
                .priority
                .checked_add(1)
                .ok_or_else(|| "its policy has the top priority".to_owned()),
        }
    }
}

/// Changes settings of one resource through its own policy. A null removes a setting. `kind` is
/// `queue` or `exchange`.
async fn edit(
    cx: &ApiContext,
    (kind, name): (&str, &str),
    declared: &Declare,
    PolicyChanges(changes): PolicyChanges,
) -> ApiResult<Json<AppliedPolicies>> {
    let all_policies = cx.broker().resource_policies();
    let own_name = policy_name(kind, name);
    let applied_names = applied(cx, declared);
    let find_policy = |kind: PolicyKind, name: Option<&String>| {
        let mut policies = all_policies.iter().map(|policy| &**policy);
        policies.find(|policy| policy.kind == kind && Some(&policy.name) == name)
    };
    let user_policy = find_policy(PolicyKind::User, applied_names.policy.as_ref());
    let operator_policy = find_policy(PolicyKind::Operator, applied_names.operator_policy.as_ref());

    // Start from the settings that apply now, because the own policy will replace their policy.
    let mut definition = user_policy.map(|policy| policy.definition.clone()).unwrap_or_default();
    let mut assigned_keys = Vec::new();
    for (key, value) in changes {
        if value.is_null() {
            definition.remove(&key);
        } else {
            assigned_keys.push(key.clone());
            definition.extend([setting((key, value))?]);
        }
    }

    let current = CurrentPolicy::of(user_policy, &own_name);
    let conflict =
        |reason: String| HttpError::conflict(format!("cannot change {kind} {name:?}: {reason}"));
    // If no setting remains, delete the own policy. A shared one cannot be removed here.
    if definition.is_empty() {
        match current {
            CurrentPolicy::Absent => {}
            CurrentPolicy::Own(_) => change(cx, own_name, PolicyKind::User, None).await?,
            CurrentPolicy::Shared(policy) => {
                return Err(conflict(format!("it has these settings from policy {}", policy.name)));
            }
        }
        return Ok(Json(applied(cx, declared)));
    }

    let priority = current.priority_to_replace().map_err(conflict)?;
    let own_policy = ResourcePolicy {
        name: own_name.clone(),
        kind: PolicyKind::User,
        pattern: exact_pattern(name)?,
        apply_to: format!("{kind}s"),
        priority,
        definition,
    };

    protocols::check_policy(&own_policy).map_err(HttpError::invalid)?;
    // Reject a setting that would have no effect, because the resource's type, its arguments or an
    // operator policy override it.
    let matching: Vec<_> = std::iter::once(&own_policy).chain(operator_policy).collect();
    for key in assigned_keys {
        protocols::check_policy_effect(declared, &matching, &key).map_err(conflict)?;
    }

    if user_policy.is_none_or(|policy| policy.definition != own_policy.definition) {
        change(cx, own_name, PolicyKind::User, Some(own_policy)).await?;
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
