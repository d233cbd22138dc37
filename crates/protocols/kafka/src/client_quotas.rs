//! DescribeClientQuotas and AlterClientQuotas (KIP-546) for the byte rates of user quotas.
//!
//! An entity is a named user, or a client id ([`crate::client_id_quotas`]). The default quota of users
//! is set in the configuration file, and the other quota fields have no Kafka equivalent.
//!
//! DEVIATES: Kafka applies a rate to all connections of a user together; this server applies it to
//! each connection.

use broker_api::{Call, RequestError};
use kafka_codec::messages::alter_client_quotas_request::{
    EntityData as Altered, EntryData, OpData,
};
use kafka_codec::messages::alter_client_quotas_response as altered;
use kafka_codec::messages::describe_client_quotas_request::ComponentData;
use kafka_codec::messages::describe_client_quotas_response as described;
use kafka_codec::messages::{
    AlterClientQuotasRequest, AlterClientQuotasResponse, DescribeClientQuotasRequest,
    DescribeClientQuotasResponse,
};
use kafka_codec::{ErrorCode, Text};
use security::{AccessPolicy, Change, Grantee, Quota};

use crate::acls::{change_error, policy_request_error};
use crate::client_id_quotas::{self, CLIENT_ID, MATCH_DEFAULT, MATCH_EXACT};
use crate::settings::command::decode_reply;
use crate::task::TaskContext;

const USER: &str = "user";

/// The Kafka name of a rate and an accessor for the corresponding quota field.
type Rate = (&'static str, fn(&mut Quota) -> &mut Option<u64>);

const RATES: [Rate; 2] = [
    ("producer_byte_rate", |quota| &mut quota.bytes_in),
    ("consumer_byte_rate", |quota| &mut quota.bytes_out),
];

/// Lists the quotas of users, which are in the access policy, and those of client ids, which the
/// settings coordinator stores.
pub(crate) async fn describe(
    request: DescribeClientQuotasRequest,
    cx: TaskContext,
) -> DescribeClientQuotasResponse {
    let names_clients =
        request.components.iter().any(|component| component.entity_type == CLIENT_ID);
    // An empty filter that is not strict selects both kinds.
    let wants_clients = names_clients || (request.components.is_empty() && !request.strict);
    let users = if names_clients { None } else { Some(cx.call(Call::describe_policy())) };
    let clients =
        if wants_clients { Some(cx.call(client_id_quotas::list_request())) } else { None };

    let mut response = DescribeClientQuotasResponse { entries: None, ..Default::default() };
    if let Some(reply) = users {
        match reply.await {
            Ok(policy) => {
                response.entries.get_or_insert_default().extend(entries(&request, &policy));
            }
            Err(error) => {
                let (error_code, error_message) = policy_request_error(&error);
                response.error_code = error_code;
                response.error_message = error_message;
            }
        }
    }
    if let Some(reply) = clients {
        match decode_reply(reply.await, ErrorCode::ClusterAuthorizationFailed) {
            Ok(listed) => {
                let clients = client_id_quotas::entries(listed, &request.components);
                response.entries.get_or_insert_default().extend(clients);
            }
            Err((code, text)) => {
                response.error_code = code.into();
                response.error_message = Some(text.into());
            }
        }
    }

    // If one of the two lookups was denied and the other has succeeded, report no error.
    let is_denied = response.error_code == ErrorCode::ClusterAuthorizationFailed.number();
    if is_denied && response.entries.is_some() {
        response.error_code = 0;
        response.error_message = None;
    }
    response
}

/// Describes the users that match the filter of a request and have a byte rate.
fn entries(
    request: &DescribeClientQuotasRequest,
    policy: &AccessPolicy,
) -> Vec<described::EntryData> {
    // A strict filter matches only entities of the listed types.
    if request.strict && request.components.is_empty() {
        return Vec::new();
    }

    let users = policy.quotas().filter_map(|(grantee, quota)| match grantee {
        Grantee::User(name) => Some((name, *quota)),
        Grantee::Role(_) | Grantee::Tenant(_) => None,
    });
    let matching = users.filter(|(name, _)| {
        request.components.iter().all(|component| matches_user(component, name))
    });

    let entry = |(name, mut quota): (&String, Quota)| {
        let values: Vec<_> = RATES.iter().filter_map(|rate| value(*rate, &mut quota)).collect();
        let entity_name = Some(name.as_str().into());
        let entity = vec![described::EntityData { entity_type: USER.into(), entity_name }];
        (!values.is_empty()).then_some(described::EntryData { entity, values })
    };
    matching.filter_map(entry).collect()
}

/// Returns `true` if the filter component matches this user.
fn matches_user(component: &ComponentData, user: &str) -> bool {
    &*component.entity_type == USER
        && match component.match_type {
            MATCH_EXACT => component.r#match.as_deref() == Some(user),
            MATCH_DEFAULT => false,
            _ => true,
        }
}

fn value(rate: Rate, quota: &mut Quota) -> Option<described::ValueData> {
    let (key, field) = rate;
    #[expect(
        clippy::cast_precision_loss,
        reason = "Kafka transmits quota values as floating-point numbers"
    )]
    let value = (*field(quota))? as f64;
    Some(described::ValueData { key: key.into(), value: value.into() })
}

pub(crate) async fn alter(
    request: AlterClientQuotasRequest,
    cx: TaskContext,
) -> AlterClientQuotasResponse {
    if client_id_quotas::is_for_client_ids(&request) {
        return client_id_quotas::alter(request, cx).await;
    }

    let failed = |error: RequestError| {
        let (error_code, error_message) = policy_request_error(&error);
        let entries = request
            .entries
            .iter()
            .map(|entry| entry_result(entry, error_code, error_message.clone()));
        AlterClientQuotasResponse { entries: entries.collect(), ..Default::default() }
    };
    let mut policy = match cx.call(Call::describe_policy()).await {
        Ok(policy) => policy,
        Err(error) => return failed(error),
    };

    let mut changes = Vec::new();
    let mut submitted = Vec::new();
    let mut outcomes = Vec::new();
    for (index, entry) in request.entries.iter().enumerate() {
        let checked = entry_to_change(entry, &policy).and_then(|change| {
            // Later entries of the request build on this change to the local copy of the policy.
            policy.change(change.clone()).map_err(|error| change_error(&error))?;
            Ok(change)
        });
        match checked {
            Ok(change) => {
                changes.push(change);
                submitted.push(index);
                outcomes.push(Ok(()));
            }
            Err(error) => outcomes.push(Err(error)),
        }
    }

    if !changes.is_empty() && !request.validate_only {
        let results = match cx.call(Call::change_policy(changes)).await {
            Ok(results) => results,
            Err(error) => return failed(error),
        };
        for (index, result) in submitted.into_iter().zip(results) {
            outcomes[index] = result.map_err(|error| change_error(&error));
        }
    }

    let entries = request.entries.iter().zip(&outcomes).map(|(entry, outcome)| match outcome {
        Ok(()) => entry_result(entry, ErrorCode::None.into(), None),
        Err((code, reason)) => entry_result(entry, (*code).into(), Some(reason.as_str().into())),
    });
    AlterClientQuotasResponse { entries: entries.collect(), ..Default::default() }
}

fn entry_result(
    entry: &EntryData,
    error_code: i16,
    error_message: Option<Text>,
) -> altered::EntryData {
    let entity = entry.entity.iter().map(|part| altered::EntityData {
        entity_type: part.entity_type.clone(),
        entity_name: part.entity_name.clone(),
    });
    altered::EntryData { error_code, error_message, entity: entity.collect() }
}

/// Converts a request entry to a policy change, based on the user's current quota.
fn entry_to_change(
    entry: &EntryData,
    policy: &AccessPolicy,
) -> Result<Change, (ErrorCode, String)> {
    let invalid = |reason: &str| (ErrorCode::InvalidRequest, reason.to_owned());
    let [Altered { entity_type, entity_name: Some(name) }] = &entry.entity[..] else {
        return Err(invalid("a quota entity must be exactly one named user or one client id"));
    };
    if &**entity_type != USER {
        return Err(invalid("the entities of a request must be only users or only client ids"));
    }

    let grantee = Grantee::User(name.to_string());
    let mut quota = policy.quota_of(&grantee);
    for OpData { key, value, remove } in &entry.ops {
        let known = RATES.iter().find(|(name, _)| *name == &**key);
        let (_, rate_field_of) = known.ok_or_else(|| {
            invalid(&format!(
                "unsupported quota key {key}: expected producer_byte_rate or consumer_byte_rate"
            ))
        })?;
        *rate_field_of(&mut quota) = if *remove {
            None
        } else {
            Some(rate((*value).into()).ok_or_else(|| invalid("a byte rate must be at least 1"))?)
        };
    }
    Ok(Change::PutQuota(grantee, quota))
}

/// Converts a rate to whole bytes per second. Returns `None` if it is less than 1.
#[expect(
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "the value is positive, and the cast saturates"
)]
fn rate(value: f64) -> Option<u64> {
    (value >= 1.0).then_some(value as u64)
}
