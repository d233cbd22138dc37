//! DescribeAcls, CreateAcls and DeleteAcls: maps the grants of users and roles to Kafka ACLs.
//!
//! ```text
//! principal   User:NAME, Role:NAME; User:* is the role *
//! resource    Topic = stream, Group = group, Cluster = all areas of the admin API
//! pattern     literal (* matches all names), prefixed; grants with other wildcards are omitted
//! operation   Read = consume, Write = publish, Delete = delete and purge; others map by name
//! host        *, an address or a network
//! ```

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::sync::Arc;

use broker_api::{Call, RequestError};
use kafka_codec::messages::create_acls_request::AclCreation;
use kafka_codec::messages::create_acls_response::AclCreationResult;
use kafka_codec::messages::delete_acls_request::DeleteAclsFilter;
use kafka_codec::messages::delete_acls_response::{DeleteAclsFilterResult, DeleteAclsMatchingAcl};
use kafka_codec::messages::describe_acls_response::{AclDescription, DescribeAclsResource};
use kafka_codec::messages::{
    CreateAclsRequest, CreateAclsResponse, DeleteAclsRequest, DeleteAclsResponse,
    DescribeAclsRequest, DescribeAclsResponse,
};
use kafka_codec::{ErrorCode, Text};
use security::{
    AccessPolicy, Action, Actions, Change, ChangeError, EVERYONE, Effect, Grant, Grantee, Pattern,
    ResourceKind, Role,
};

use crate::task::TaskContext;

/// The filter value that matches any resource type, pattern type, operation or permission type.
const ANY: i8 = 1;
/// Kafka's pattern types.
const MATCH: i8 = 2;
const LITERAL: i8 = 3;
const PREFIXED: i8 = 4;
/// The operation that includes all other operations.
const ALL: i8 = 2;
const DENY: i8 = 2;
const ALLOW: i8 = 3;
/// The fixed resource name of the cluster.
const CLUSTER: &str = "kafka-cluster";
const WILDCARD: &str = "*";

/// Maximum number of comparisons of a filter with an ACL in one DeleteAcls request, and the number
/// of filters that a request can always have.
const COMPARISONS_MAX: usize = 4_000_000;
const FILTERS_ALWAYS_ALLOWED: usize = 16;

const RESOURCES: [(i8, ResourceKind); 4] = [
    (2, ResourceKind::Stream),
    (3, ResourceKind::Group),
    (4, ResourceKind::Admin),
    (5, ResourceKind::TransactionalId),
];

/// Kafka's operation codes and their actions. If two codes map to the same action, the first one is
/// reported, unless the grant has one of the [`LABELS`].
const OPERATIONS: [(i8, &[Action]); 8] = [
    (3, &[Action::Consume]),
    (4, &[Action::Publish]),
    (5, &[Action::Create]),
    (6, &[Action::Delete, Action::Purge]),
    (7, &[Action::Alter]),
    (8, &[Action::Describe]),
    (10, &[Action::Describe]),
    (11, &[Action::Alter]),
];

/// The operations that share their action with another one, with the labels of their grants.
const LABELS: [(i8, Action, &str); 2] =
    [(10, Action::Describe, "DescribeConfigs"), (11, Action::Alter, "AlterConfigs")];

/// One Kafka ACL binding.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Acl<'a> {
    grantee: Grantee,
    resource: i8,
    name: String,
    pattern_type: i8,
    operation: i8,
    effect: i8,
    /// The grant from which this ACL is derived.
    grant: &'a Grant,
}

/// The fields by which a description sorts and groups the ACLs.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct ResourceKey<'a> {
    resource: i8,
    name: &'a str,
    pattern_type: i8,
}

impl Acl<'_> {
    fn resource_key(&self) -> ResourceKey<'_> {
        ResourceKey { resource: self.resource, name: &self.name, pattern_type: self.pattern_type }
    }

    fn host(&self) -> Text {
        self.grant.network.map_or_else(|| WILDCARD.into(), |network| network.to_string().into())
    }

    fn principal(&self) -> Text {
        match &self.grantee {
            Grantee::Role(name) if name == EVERYONE => "User:*".into(),
            Grantee::User(name) => format!("User:{name}").into(),
            Grantee::Role(name) => format!("Role:{name}").into(),
            Grantee::Tenant(name) => format!("Tenant:{name}").into(),
        }
    }
}

fn parse_principal(principal: &str) -> Option<Grantee> {
    match principal.split_once(':')? {
        ("User", WILDCARD) => Some(Grantee::Role(EVERYONE.to_owned())),
        ("User", name) if !name.is_empty() => Some(Grantee::User(name.to_owned())),
        ("Role", name) if !name.is_empty() => Some(Grantee::Role(name.to_owned())),
        _ => None,
    }
}

fn parse_host(host: &str) -> Result<Option<security::IpNet>, &'static str> {
    if host == WILDCARD {
        return Ok(None);
    }
    host.parse()
        .map(Some)
        .map_err(|_| "invalid host: expected *, an IP address or a network such as 10.0.0.0/8")
}

/// Converts a grant to ACLs. Returns no ACL if Kafka cannot express the grant.
fn grant_to_acls<'a>(grantee: &Grantee, grant: &'a Grant) -> Vec<Acl<'a>> {
    let Some((resource, kind)) = RESOURCES.into_iter().find(|(_, kind)| *kind == grant.kind) else {
        return Vec::new();
    };
    let Some((name, pattern_type)) = acl_pattern(grant) else { return Vec::new() };

    let effect = match grant.effect {
        Effect::Allow => ALLOW,
        Effect::Deny => DENY,
    };
    let to_acl = |operation| Acl {
        grantee: grantee.clone(),
        resource,
        name: name.clone(),
        pattern_type,
        operation,
        effect,
        grant,
    };

    acl_operations(grant, kind).into_iter().map(to_acl).collect()
}

/// Returns the resource name and the pattern type of a grant, if Kafka can express its pattern.
fn acl_pattern(grant: &Grant) -> Option<(String, i8)> {
    let (text, is_prefix) = grant.pattern.as_prefix()?;
    let pattern = if grant.kind == ResourceKind::Admin {
        // Only a grant for all areas of the admin API corresponds to the cluster.
        let covers_all_areas = text.is_empty() && is_prefix;
        if !covers_all_areas {
            return None;
        }
        (CLUSTER.to_owned(), LITERAL)
    } else if text.is_empty() {
        (WILDCARD.to_owned(), LITERAL)
    } else if is_prefix {
        (text, PREFIXED)
    } else {
        (text, LITERAL)
    };
    Some(pattern)
}

/// Returns the Kafka operations that stand for the actions of a grant.
fn acl_operations(grant: &Grant, kind: ResourceKind) -> Vec<i8> {
    if grant.actions == kind.actions() {
        return vec![ALL];
    }
    // Several operations map to the same action. The grant's label says which one created it.
    for (operation, action, label) in LABELS {
        if grant.label.as_deref() == Some(label) && grant.actions == Actions::of([action]) {
            return vec![operation];
        }
    }

    // Each action is reported once, as the first operation that has it.
    let mut covered = Actions::default();
    let mut operations = Vec::new();
    for (operation, actions) in OPERATIONS {
        let adds_action =
            actions.iter().any(|action| grant.actions.has(*action) && !covered.has(*action));
        if adds_action {
            covered = covered.with(actions.iter().copied());
            operations.push(operation);
        }
    }
    operations
}

fn all_acls<'a>(policy: &'a AccessPolicy, roles: &'a [Arc<Role>]) -> impl Iterator<Item = Acl<'a>> {
    let users = policy.users_after("").map(|user| (Grantee::User(user.name.clone()), &user.grants));
    let roles = roles.iter().map(|role| (Grantee::Role(role.name.clone()), &role.grants));
    users.chain(roles).flat_map(|(grantee, grants)| {
        grants.iter().filter(is_plain).flat_map(move |grant| grant_to_acls(&grantee, grant))
    })
}

/// The filter of a DescribeAcls or DeleteAcls request.
struct AclFilter<'a> {
    resource: i8,
    name: Option<&'a str>,
    pattern_type: i8,
    principal: Option<&'a str>,
    host: Option<&'a str>,
    operation: i8,
    effect: i8,
}

impl AclFilter<'_> {
    fn matches(&self, acl: &Acl<'_>) -> bool {
        let name_matches = |name: &str| match self.pattern_type {
            ANY => acl.name == name,
            MATCH => match acl.pattern_type {
                PREFIXED => name.starts_with(&acl.name),
                _ => acl.name == name || acl.name == WILDCARD,
            },
            pattern_type => acl.pattern_type == pattern_type && acl.name == name,
        };
        let type_matches =
            matches!(self.pattern_type, ANY | MATCH) || self.pattern_type == acl.pattern_type;

        (self.resource == ANY || self.resource == acl.resource)
            && self.name.map_or(type_matches, name_matches)
            && self.principal.is_none_or(|principal| acl.principal() == principal)
            && self.host.is_none_or(|host| parse_host(host) == Ok(acl.grant.network))
            && (self.operation == ANY || self.operation == acl.operation)
            && (self.effect == ANY || self.effect == acl.effect)
    }
}

pub(crate) async fn describe(
    request: DescribeAclsRequest,
    cx: TaskContext,
) -> DescribeAclsResponse {
    let policy = match cx.call(Call::describe_policy()).await {
        Ok(policy) => policy,
        Err(error) => {
            let (error_code, error_message) = policy_request_error(&error);
            return DescribeAclsResponse { error_code, error_message, ..Default::default() };
        }
    };

    let acl_filter = AclFilter {
        resource: request.resource_type_filter,
        name: request.resource_name_filter.as_deref(),
        pattern_type: request.pattern_type_filter,
        principal: request.principal_filter.as_deref(),
        host: request.host_filter.as_deref(),
        operation: request.operation,
        effect: request.permission_type,
    };
    let roles = policy.roles();
    let mut matching: Vec<_> =
        all_acls(&policy, &roles).filter(|acl| acl_filter.matches(acl)).collect();

    matching.sort_by(|a, b| a.resource_key().cmp(&b.resource_key()));
    let resources = matching
        .chunk_by(|a, b| a.resource_key() == b.resource_key())
        .filter_map(|acls| {
            let first = acls.first()?;
            let acls = acls.iter().map(|acl| AclDescription {
                principal: acl.principal(),
                host: acl.host(),
                operation: acl.operation,
                permission_type: acl.effect,
            });
            Some(DescribeAclsResource {
                resource_type: first.resource,
                resource_name: first.name.as_str().into(),
                pattern_type: first.pattern_type,
                acls: acls.collect(),
            })
        })
        .collect();
    DescribeAclsResponse { resources, ..Default::default() }
}

/// Converts an ACL to a grant, or returns the reason why the ACL is not supported.
fn acl_to_grant(acl: &AclCreation) -> Result<(Grantee, Grant), &'static str> {
    let grantee = parse_principal(&acl.principal)
        .ok_or("invalid principal: expected User:NAME, User:* or Role:NAME")?;
    let network = parse_host(&acl.host)?;
    let (_, kind) = RESOURCES
        .into_iter()
        .find(|(resource, _)| *resource == acl.resource_type)
        .ok_or("unsupported resource type: expected Topic, Group, Cluster or TransactionalId")?;

    let actions = operation_actions(acl.operation, kind)?;

    let effect = match acl.permission_type {
        ALLOW => Effect::Allow,
        DENY => Effect::Deny,
        _ => return Err("invalid permission type: expected Allow or Deny"),
    };

    let pattern = resource_pattern(acl, kind)?;

    // DescribeConfigs and AlterConfigs have the actions of Describe and Alter. A label tells their
    // grants apart.
    let labeled = LABELS.into_iter().find(|(operation, ..)| *operation == acl.operation);
    let label = labeled.map(|(.., label)| label.to_owned());
    let grant =
        Grant { effect, actions, kind, pattern, network, tenant: None, unless_key: None, label };
    Ok((grantee, grant))
}

/// Returns the actions that an ACL operation stands for on a kind of resource.
fn operation_actions(acl_operation: i8, kind: ResourceKind) -> Result<Actions, &'static str> {
    let possible = kind.actions();
    let actions = if acl_operation == ALL {
        possible
    } else {
        let (_, actions) = OPERATIONS
            .into_iter()
            .find(|(operation, _)| *operation == acl_operation)
            .ok_or("unsupported ACL operation")?;
        Actions::of(actions.iter().copied().filter(|action| possible.has(*action)))
    };
    if actions == Actions::default() {
        return Err("the ACL operation does not apply to this resource type");
    }
    Ok(actions)
}

/// Returns the pattern of the names that an ACL applies to.
fn resource_pattern(acl: &AclCreation, kind: ResourceKind) -> Result<Pattern, &'static str> {
    let name = &*acl.resource_name;
    let pattern = match (kind, acl.resource_pattern_type) {
        (ResourceKind::Admin, LITERAL) if name == CLUSTER => Ok(Pattern::everything()),
        (ResourceKind::Admin, _) => {
            return Err("the cluster resource must have the literal name kafka-cluster");
        }
        (_, LITERAL) if name == WILDCARD => Ok(Pattern::everything()),
        (_, LITERAL) => Pattern::literal(name),
        (_, PREFIXED) => Pattern::prefixed(name),
        _ => return Err("invalid pattern type: expected Literal or Prefixed"),
    };
    pattern.map_err(|_| "the resource name must have 1 to 1024 bytes")
}

pub(crate) async fn create(request: CreateAclsRequest, cx: TaskContext) -> CreateAclsResponse {
    let mut results = Vec::with_capacity(request.creations.len());
    let mut changes = Vec::new();
    // An invalid ACL has a result but no change, so each change needs the index of its result.
    let mut result_indexes = Vec::new();
    for acl in &request.creations {
        match acl_to_grant(acl) {
            Ok((grantee, grant)) => {
                result_indexes.push(results.len());
                changes.push(Change::Grant(grantee, grant));
                results.push(AclCreationResult::default());
            }
            Err(reason) => results.push(AclCreationResult {
                error_code: ErrorCode::InvalidRequest.into(),
                error_message: Some(reason.into()),
            }),
        }
    }
    if changes.is_empty() {
        return CreateAclsResponse { results, ..Default::default() };
    }

    let reply = cx.call(Call::change_policy(changes)).await;
    let outcomes = change_results(reply, result_indexes.len());
    for (result_index, (error_code, error_message)) in result_indexes.iter().zip(outcomes) {
        if let Some(result) = results.get_mut(*result_index) {
            result.error_code = error_code;
            result.error_message = error_message;
        }
    }
    CreateAclsResponse { results, ..Default::default() }
}

pub(crate) async fn delete(request: DeleteAclsRequest, cx: TaskContext) -> DeleteAclsResponse {
    let policy = match cx.call(Call::describe_policy()).await {
        Ok(policy) => policy,
        Err(error) => {
            let (error_code, error_message) = policy_request_error(&error);
            let failed = DeleteAclsFilterResult { error_code, error_message, ..Default::default() };
            let filter_results = vec![failed; request.filters.len()];
            return DeleteAclsResponse { filter_results, ..Default::default() };
        }
    };

    let Some((mut filter_results, changes)) = plan_deletion(&request.filters, &policy) else {
        let failed = DeleteAclsFilterResult {
            error_code: ErrorCode::InvalidRequest.into(),
            error_message: Some("too many filters for this many ACLs; send fewer at a time".into()),
            ..Default::default()
        };
        let filter_results = vec![failed; request.filters.len()];
        return DeleteAclsResponse { filter_results, ..Default::default() };
    };

    if !changes.is_empty() {
        let reply = cx.call(Call::change_policy(changes)).await;
        // The changes are not traced back to their filters, so all filters get the first error.
        let results_if_refused = 1;
        let failure =
            change_results(reply, results_if_refused).into_iter().find(|(code, _)| *code != 0);
        if let Some((error_code, error_message)) = failure {
            for result in &mut filter_results {
                result.error_code = error_code;
                result.error_message.clone_from(&error_message);
            }
        }
    }
    DeleteAclsResponse { filter_results, ..Default::default() }
}

/// Returns the ACLs that each filter matches, and the changes that remove them. Returns `None` if
/// that would take too many comparisons.
fn plan_deletion(
    filters: &[DeleteAclsFilter],
    policy: &AccessPolicy,
) -> Option<(Vec<DeleteAclsFilterResult>, Vec<Change>)> {
    let roles = policy.roles();
    let mut unmatched_acls: Vec<_> = all_acls(policy, &roles).collect();
    if filters.len() > FILTERS_ALWAYS_ALLOWED
        && filters.len() * unmatched_acls.len() > COMPARISONS_MAX
    {
        return None;
    }

    let mut results = Vec::new();
    let mut all_deleted = Vec::new();
    for filter in filters {
        let acl_filter = AclFilter {
            resource: filter.resource_type_filter,
            name: filter.resource_name_filter.as_deref(),
            pattern_type: filter.pattern_type_filter,
            principal: filter.principal_filter.as_deref(),
            host: filter.host_filter.as_deref(),
            operation: filter.operation,
            effect: filter.permission_type,
        };
        let deleted: Vec<_> =
            unmatched_acls.extract_if(.., |acl| acl_filter.matches(acl)).collect();

        let matching_acls = deleted.iter().map(|acl| DeleteAclsMatchingAcl {
            resource_type: acl.resource,
            resource_name: acl.name.as_str().into(),
            pattern_type: acl.pattern_type,
            principal: acl.principal(),
            host: acl.host(),
            operation: acl.operation,
            permission_type: acl.effect,
            ..Default::default()
        });
        let matching_acls = matching_acls.collect();
        results.push(DeleteAclsFilterResult { matching_acls, ..Default::default() });
        all_deleted.extend(deleted);
    }
    Some((results, changes_to_delete(all_deleted)))
}

/// Returns the changes of the policy that delete the ACLs.
fn changes_to_delete(acls: Vec<Acl<'_>>) -> Vec<Change> {
    // A grant with several actions appears as several ACLs, so deleting one only reduces it. Each
    // affected grant has one entry here: its first deleted ACL, and what remains of the grant.
    let mut removals: Vec<(Acl<'_>, Option<Grant>)> = Vec::new();
    #[expect(clippy::mutable_key_type, reason = "a compiled pattern is not hashed")]
    let mut removal_indexes = HashMap::<_, usize>::new();
    for acl in acls {
        match removal_indexes.entry((acl.grantee.id(), acl.grant)) {
            Entry::Vacant(index) => {
                index.insert(removals.len());
                let reduced_grant = remove_operation(acl.grant, acl.operation);
                removals.push((acl, reduced_grant));
            }
            Entry::Occupied(index) => {
                let (_, reduced_grant) = &mut removals[*index.get()];
                *reduced_grant =
                    reduced_grant.as_ref().and_then(|grant| remove_operation(grant, acl.operation));
            }
        }
    }

    // A grant is revoked as a whole, and its remaining actions are granted again.
    let mut changes = Vec::new();
    for (acl, reduced_grant) in removals {
        changes.push(Change::Revoke(acl.grantee.clone(), acl.grant.clone()));
        if let Some(grant) = reduced_grant {
            changes.push(Change::Grant(acl.grantee, grant));
        }
    }
    changes
}

/// Returns `false` for a grant with a condition that an ACL cannot express.
fn is_plain(grant: &&Grant) -> bool {
    grant.tenant.is_none() && grant.unless_key.is_none()
}

/// Returns the grant without the actions of `operation`, or `None` if no action remains.
fn remove_operation(grant: &Grant, operation: i8) -> Option<Grant> {
    let (_, taken) = OPERATIONS.into_iter().find(|(known, _)| *known == operation)?;
    let remaining = grant.actions.without(taken.iter().copied());
    (remaining != Actions::default()).then(|| Grant { actions: remaining, ..grant.clone() })
}

/// Returns the Kafka error code and message of each submitted change.
pub(crate) fn change_results(
    reply: Result<Vec<Result<(), ChangeError>>, RequestError>,
    count: usize,
) -> Vec<(i16, Option<Text>)> {
    let results = match reply {
        Ok(results) => results,
        Err(error) => return vec![policy_request_error(&error); count],
    };
    let codes = results.into_iter().map(|result| match result {
        Ok(()) => (ErrorCode::None.into(), None),
        Err(error) => {
            let (code, reason) = change_error(&error);
            (code.into(), Some(reason.into()))
        }
    });
    codes.collect()
}

/// Maps a rejected policy change to a Kafka error code and message.
pub(crate) fn change_error(error: &ChangeError) -> (ErrorCode, String) {
    let code = match error {
        ChangeError::NotFound(_) => ErrorCode::ResourceNotFound,
        ChangeError::Invalid(_) | ChangeError::Ban(_) => ErrorCode::InvalidRequest,
        ChangeError::Denied(_) => ErrorCode::ClusterAuthorizationFailed,
        ChangeError::Policy(_) => ErrorCode::PolicyViolation,
        ChangeError::Storage(_) => ErrorCode::KafkaStorageError,
        ChangeError::UnknownOutcome => ErrorCode::RequestTimedOut,
    };
    (code, error.to_string())
}

/// Maps the rejection of a whole policy request to a Kafka error code and message.
pub(crate) fn policy_request_error(error: &RequestError) -> (i16, Option<Text>) {
    let (code, text) = if *error == RequestError::UnknownOutcome {
        (ErrorCode::RequestTimedOut, "the outcome of the request is unknown")
    } else if *error == RequestError::PermissionDenied {
        (
            ErrorCode::ClusterAuthorizationFailed,
            "permission denied: managing users, ACLs and quotas requires an admin grant",
        )
    } else {
        (
            ErrorCode::KafkaStorageError,
            "users, ACLs and quotas are temporarily unavailable; retry later",
        )
    };
    (code.into(), Some(text.into()))
}

#[cfg(test)]
mod tests {
    use security::User;

    use super::*;

    fn acls_of(grant: &str) -> Vec<(i8, String, i8, i8, i8)> {
        let grantee = Grantee::User("ada".to_owned());
        let grant = grant.parse().expect(grant);
        let acls = grant_to_acls(&grantee, &grant);
        let key_of =
            |acl: Acl<'_>| (acl.resource, acl.name, acl.pattern_type, acl.operation, acl.effect);
        acls.into_iter().map(key_of).collect()
    }

    #[test]
    fn grants_map_to_acls() {
        let one = |resource, name: &str, pattern_type, operation, effect| {
            vec![(resource, name.to_owned(), pattern_type, operation, effect)]
        };
        assert_eq!(acls_of("allow consume stream orders"), one(2, "orders", LITERAL, 3, ALLOW));
        assert_eq!(
            acls_of("allow publish stream orders.**"),
            one(2, "orders.", PREFIXED, 4, ALLOW)
        );
        assert_eq!(acls_of("deny all group **"), one(3, "*", LITERAL, ALL, DENY));
        assert_eq!(acls_of("allow all admin **"), one(4, CLUSTER, LITERAL, ALL, ALLOW));
        assert_eq!(acls_of("allow delete,purge stream a"), one(2, "a", LITERAL, 6, ALLOW));
        let several = acls_of("allow publish,consume,alter,describe stream a");
        let operations: Vec<i8> = several.iter().map(|acl| acl.3).collect();
        assert_eq!(operations, [3, 4, 7, 8]);
        for hidden in
            ["allow publish subject a", "allow consume stream a.*.b", "allow all admin users"]
        {
            assert!(acls_of(hidden).is_empty(), "{hidden}");
        }
    }

    #[test]
    fn created_acl_round_trips() {
        for (resource, name, pattern_type, operation) in [
            (2, "orders", LITERAL, 3),
            (2, "orders.", PREFIXED, 4),
            (2, "a*b", LITERAL, 6),
            (2, "*", LITERAL, ALL),
            (3, "group", PREFIXED, 3),
            (4, CLUSTER, LITERAL, 7),
            (2, "orders", LITERAL, 10),
            (4, CLUSTER, LITERAL, 11),
        ] {
            let acl = AclCreation {
                resource_type: resource,
                resource_name: name.into(),
                resource_pattern_type: pattern_type,
                principal: "User:ada".into(),
                host: "*".into(),
                operation,
                permission_type: ALLOW,
            };
            let (grantee, grant) = acl_to_grant(&acl).expect(name);
            let acls = grant_to_acls(&grantee, &grant);
            let back = acls.first().expect("one ACL");
            assert_eq!(acls.len(), 1);
            assert_eq!(
                (back.resource, &*back.name, back.pattern_type),
                (resource, name, pattern_type)
            );
            assert_eq!((back.operation, back.principal()), (operation, "User:ada".into()));
        }
    }

    #[test]
    fn acl_filter_matches_by_pattern_type() {
        let mut policy = AccessPolicy::default();
        let grants =
            ["allow consume stream orders", "allow consume stream ord**", "deny all stream **"];
        let grants = grants.iter().map(|grant| grant.parse().expect(grant)).collect();
        policy.put_user(User { grants, ..User::new("ada") }).expect("room");
        let count = |name, pattern_type| {
            let acl_filter = AclFilter {
                resource: 2,
                name,
                pattern_type,
                principal: Some("User:ada"),
                host: None,
                operation: ANY,
                effect: ANY,
            };
            all_acls(&policy, &policy.roles()).filter(|acl| acl_filter.matches(acl)).count()
        };
        assert_eq!(count(Some("orders"), MATCH), 3);
        assert_eq!(count(Some("orders"), LITERAL), 1);
        assert_eq!(count(Some("ord"), PREFIXED), 1);
        assert_eq!((count(None, ANY), count(None, PREFIXED)), (3, 1));
    }

    #[test]
    fn remove_operation_keeps_other_actions() {
        let grant: Grant = "allow publish,consume stream a".parse().expect("a grant");
        assert_eq!(remove_operation(&grant, 3), "allow publish stream a".parse().ok());
        assert_eq!(remove_operation(&"allow consume stream a".parse().expect("a grant"), 3), None);
        assert_eq!(remove_operation(&grant, ALL), None);
    }
}
