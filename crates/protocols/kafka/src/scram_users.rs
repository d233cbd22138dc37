//! DescribeUserScramCredentials and AlterUserScramCredentials (KIP-554). Clients send the salted
//! password, never the plaintext.

use std::collections::{BTreeMap, BTreeSet};

use broker_api::Call;
use kafka_codec::messages::alter_user_scram_credentials_response::AlterUserScramCredentialsResult;
use kafka_codec::messages::describe_user_scram_credentials_response::{
    CredentialInfo, DescribeUserScramCredentialsResult,
};
use kafka_codec::messages::{
    AlterUserScramCredentialsRequest, AlterUserScramCredentialsResponse,
    DescribeUserScramCredentialsRequest, DescribeUserScramCredentialsResponse,
};
use kafka_codec::{ErrorCode, Text};
use security::{Change, Credential, Mechanism, User};

use crate::acls::{change_error, policy_request_error};
use crate::task::TaskContext;

const MECHANISMS: [(i8, Mechanism); 2] = [(1, Mechanism::Sha256), (2, Mechanism::Sha512)];

fn mechanism(number: i8) -> Option<Mechanism> {
    MECHANISMS.into_iter().find(|(known, _)| *known == number).map(|(_, mechanism)| mechanism)
}

pub(crate) async fn describe(
    request: DescribeUserScramCredentialsRequest,
    cx: TaskContext,
) -> DescribeUserScramCredentialsResponse {
    let reply = cx.call(Call::describe_policy()).await;
    let mut response = DescribeUserScramCredentialsResponse::default();
    let policy = match reply {
        Ok(policy) => policy,
        Err(error) => {
            let (error_code, error_message) = policy_request_error(&error);
            return DescribeUserScramCredentialsResponse { error_code, error_message, ..response };
        }
    };

    // An empty list requests all users.
    let names: Vec<_> =
        request.users.unwrap_or_default().into_iter().map(|user| user.name).collect();
    if names.is_empty() {
        let described = policy.users_after("").map(|user| describe_user(user));
        response.results = described.filter(|user| !user.credential_infos.is_empty()).collect();
        return response;
    }

    let duplicates = duplicates_in(&names);
    for name in &names {
        let known = policy.user(name).map(|user| describe_user(user));
        let is_duplicate = duplicates.contains(name);
        let fail = |code: ErrorCode, reason: &str| DescribeUserScramCredentialsResult {
            user: name.clone(),
            error_code: code.into(),
            error_message: Some(reason.into()),
            ..Default::default()
        };
        response.results.push(match known.filter(|user| !user.credential_infos.is_empty()) {
            _ if is_duplicate => {
                fail(ErrorCode::DuplicateResource, "duplicate user in the request")
            }
            Some(user) => user,
            None => fail(ErrorCode::ResourceNotFound, "the user has no SCRAM credentials"),
        });
    }
    response
}

/// Returns the names that occur more than once.
fn duplicates_in(names: &[Text]) -> BTreeSet<&Text> {
    let mut seen = BTreeSet::new();
    names.iter().filter(|name| !seen.insert(*name)).collect()
}

fn describe_user(user: &User) -> DescribeUserScramCredentialsResult {
    let infos = user.credentials.iter().filter_map(|credential| {
        let Credential::Scram { mechanism, iterations, .. } = credential else { return None };
        let (number, _) = MECHANISMS.into_iter().find(|(_, known)| known == mechanism)?;
        let iterations = i32::try_from(*iterations).unwrap_or(i32::MAX);
        Some(CredentialInfo { mechanism: number, iterations })
    });
    DescribeUserScramCredentialsResult {
        user: user.name.as_str().into(),
        credential_infos: infos.collect(),
        ..Default::default()
    }
}

/// The first error of each user, or `None` on success.
type Outcomes = BTreeMap<String, Option<(ErrorCode, String)>>;

/// Records an error of a user, unless the user already has one.
fn fail(outcomes: &mut Outcomes, name: &str, code: ErrorCode, reason: &str) {
    outcomes.entry(name.to_owned()).or_default().get_or_insert((code, reason.to_owned()));
}

/// Returns the changes to apply, each with its user. Every user gets an entry in `outcomes`.
/// That entry has the error of an invalid change, or `None` if all are valid.
fn valid_changes(
    request: &AlterUserScramCredentialsRequest,
    outcomes: &mut Outcomes,
) -> Vec<(String, Change)> {
    let mut changes = Vec::new();
    for deletion in &request.deletions {
        match mechanism(deletion.mechanism) {
            Some(mechanism) => {
                outcomes.entry(deletion.name.to_string()).or_default();
                let name = deletion.name.to_string();
                changes.push((name.clone(), Change::RemoveScram(name, mechanism)));
            }
            None => {
                let code = ErrorCode::UnsupportedSaslMechanism;
                fail(outcomes, &deletion.name, code, "unknown SCRAM mechanism");
            }
        }
    }

    // Credentials for both mechanisms of a user are applied as one change.
    let mut passwords = BTreeMap::<String, Vec<Credential>>::new();
    for put in &request.upsertions {
        let Some(mechanism) = mechanism(put.mechanism) else {
            let code = ErrorCode::UnsupportedSaslMechanism;
            fail(outcomes, &put.name, code, "unknown SCRAM mechanism");
            continue;
        };
        let iterations = u32::try_from(put.iterations).unwrap_or(0);
        match Credential::scram_salted(mechanism, &put.salted_password, &put.salt, iterations) {
            Ok(credential) => {
                outcomes.entry(put.name.to_string()).or_default();
                passwords.entry(put.name.to_string()).or_default().push(credential);
            }
            Err(error) => {
                let code = ErrorCode::UnacceptableCredential;
                fail(outcomes, &put.name, code, &error.to_string());
            }
        }
    }
    for (name, credentials) in passwords {
        changes.push((name.clone(), Change::PutScram(name, credentials)));
    }

    // If any change of a user is invalid, none of that user's changes are applied.
    changes.retain(|(name, _)| outcomes.get(name).is_some_and(Option::is_none));
    changes
}

pub(crate) async fn alter(
    request: AlterUserScramCredentialsRequest,
    cx: TaskContext,
) -> AlterUserScramCredentialsResponse {
    let mut outcomes = Outcomes::new();
    let changes = valid_changes(&request, &mut outcomes);
    if changes.is_empty() {
        return build_response(outcomes);
    }

    let (users, changes): (Vec<String>, _) = changes.into_iter().unzip();
    let results = match cx.call(Call::change_policy(changes)).await {
        Ok(results) => results,
        Err(error) => {
            let (error_code, error_message) = policy_request_error(&error);
            let results = outcomes.into_keys().map(|user| AlterUserScramCredentialsResult {
                user: user.into(),
                error_code,
                error_message: error_message.clone(),
            });
            let results = results.collect();
            return AlterUserScramCredentialsResponse { results, ..Default::default() };
        }
    };

    for (user, result) in users.iter().zip(results) {
        let Err(error) = result else { continue };
        let (code, reason) = match change_error(&error) {
            (ErrorCode::InvalidRequest, reason) => (ErrorCode::UnacceptableCredential, reason),
            other => other,
        };
        fail(&mut outcomes, user, code, &reason);
    }
    build_response(outcomes)
}

fn build_response(outcomes: Outcomes) -> AlterUserScramCredentialsResponse {
    let results = outcomes.into_iter().map(|(user, failed)| {
        let (code, reason) =
            failed.map_or((ErrorCode::None, None), |(code, reason)| (code, Some(reason)));
        AlterUserScramCredentialsResult {
            user: user.into(),
            error_code: code.into(),
            error_message: reason.map(Text::from),
        }
    });
    AlterUserScramCredentialsResponse { results: results.collect(), ..Default::default() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_repeated_names_are_duplicates() {
        let names = ["ada", "eve", "ada"].map(Text::from);
        assert_eq!(duplicates_in(&names), BTreeSet::from([&names[0]]));
    }
}
