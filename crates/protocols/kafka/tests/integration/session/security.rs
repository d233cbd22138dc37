//! ACLs, SCRAM credentials and quotas, which map to the users and roles that all protocols share.

use broker_api::{AccessRequest, Reply, Request, RequestError};
use kafka_codec::messages::alter_client_quotas_request::{EntityData, EntryData, OpData};
use kafka_codec::messages::alter_user_scram_credentials_request as alter;
use kafka_codec::messages::create_acls_request::AclCreation;
use kafka_codec::messages::delete_acls_request::DeleteAclsFilter;
use kafka_codec::messages::describe_client_quotas_request::ComponentData;
use kafka_codec::messages::{
    AlterClientQuotasRequest, AlterUserScramCredentialsRequest, CreateAclsRequest,
    DeleteAclsRequest, DescribeAclsRequest, DescribeClientQuotasRequest,
    DescribeUserScramCredentialsRequest,
};
use kafka_codec::{AnyResponse, ErrorCode};
use security::{
    AccessPolicy, AccessPolicyError, Change, ChangeError, Credential, Grantee, Mechanism, Quota,
    User,
};

use super::client::TestClient;

const ANY: i8 = 1;
const TOPIC: i8 = 2;
const CLUSTER: i8 = 4;
const LITERAL: i8 = 3;
const READ: i8 = 3;
const ALTER: i8 = 7;
const DENY: i8 = 2;
const ALLOW: i8 = 3;

fn policy() -> AccessPolicy {
    let grants = ["allow publish,consume stream a", "allow consume stream b"];
    let grants = grants.iter().map(|grant| grant.parse().unwrap()).collect();
    let scram = Credential::scram(Mechanism::Sha256, "secret", b"a salt of 8", 4096).unwrap();
    let mut policy = AccessPolicy::default();
    policy.put_user(User { grants, credentials: vec![scram], ..User::new("ada") }).unwrap();
    policy
}

fn everything() -> DescribeAclsRequest {
    DescribeAclsRequest {
        resource_type_filter: ANY,
        pattern_type_filter: ANY,
        operation: ANY,
        permission_type: ANY,
        principal_filter: Some("User:ada".into()),
        ..Default::default()
    }
}

#[test]
fn grants_are_listed_as_acls() {
    let reply = Reply::Policy(policy());
    let (_, response) = TestClient::new().exchange(everything(), 3, reply);
    let AnyResponse::DescribeAcls(response) = response else { panic!() };
    let names: Vec<_> =
        response.resources.iter().map(|r| (&*r.resource_name, r.acls.len())).collect();
    assert_eq!(names, [("a", 2), ("b", 1)]);
    let rejected = Reply::Error(RequestError::PermissionDenied);
    let (_, response) = TestClient::new().exchange(everything(), 3, rejected);
    let AnyResponse::DescribeAcls(response) = response else { panic!() };
    assert_eq!(response.error_code, ErrorCode::ClusterAuthorizationFailed.number());
}

#[test]
fn create_acls_adds_a_grant_and_rejects_unsupported_acls() {
    let acl = |host: &str| AclCreation {
        resource_type: TOPIC,
        resource_name: "orders".into(),
        resource_pattern_type: LITERAL,
        principal: "User:ada".into(),
        host: host.into(),
        operation: READ,
        permission_type: ALLOW,
    };
    let request = CreateAclsRequest { creations: vec![acl("no address"), acl("*")] };
    let (submitted, response) =
        TestClient::new().exchange(request, 3, Reply::PolicyChanged(vec![Ok(())]));
    let Request::Access(AccessRequest::ChangePolicy(changes)) = submitted else { panic!() };
    let [Change::Grant(holder, grant)] = &changes[..] else { panic!("{changes:?}") };
    assert_eq!(*holder, Grantee::User("ada".to_owned()));
    assert_eq!(grant.to_string(), "allow consume stream orders");
    let AnyResponse::CreateAcls(response) = response else { panic!() };
    let codes: Vec<_> = response.results.iter().map(|result| result.error_code).collect();
    assert_eq!(codes, [ErrorCode::InvalidRequest.number(), ErrorCode::None.number()]);
}

#[test]
fn delete_acls_keeps_the_rest_of_the_grant() {
    let filter = DeleteAclsFilter {
        resource_type_filter: TOPIC,
        resource_name_filter: Some("a".into()),
        pattern_type_filter: LITERAL,
        principal_filter: None,
        host_filter: None,
        operation: READ,
        permission_type: ANY,
    };
    let mut client = TestClient::new();
    client.send(DeleteAclsRequest { filters: vec![filter] }, 3).unwrap();
    let (token, _) = client.take_request();
    client.reply(token, Reply::Policy(policy())).unwrap();
    let (token, submitted) = client.take_request();
    let Request::Access(AccessRequest::ChangePolicy(changes)) = submitted else { panic!() };
    let descriptions: Vec<String> = changes.iter().map(ToString::to_string).collect();
    assert_eq!(
        descriptions,
        [
            "take from user ada: allow publish,consume stream a",
            "give user ada: allow publish stream a"
        ]
    );
    client.reply(token, Reply::PolicyChanged(vec![Ok(()), Ok(())])).unwrap();
    let AnyResponse::DeleteAcls(response) = client.response() else { panic!() };
    assert_eq!(response.filter_results[0].matching_acls.len(), 1);
}

#[test]
fn scram_credentials_are_set_from_a_salted_password() {
    let salted = vec![1; 32];
    let put = alter::ScramCredentialUpsertion {
        name: "ada".into(),
        mechanism: 1,
        iterations: 4096,
        salt: b"a salt of 8".as_slice().into(),
        salted_password: salted.into(),
    };
    let weak = alter::ScramCredentialUpsertion { name: "bob".into(), iterations: 1, ..put.clone() };
    let other = alter::ScramCredentialUpsertion {
        mechanism: 2,
        salted_password: vec![1; 64].into(),
        ..put.clone()
    };
    let upsertions = vec![put, weak, other];
    let request = AlterUserScramCredentialsRequest { deletions: Vec::new(), upsertions };
    let (submitted, response) =
        TestClient::new().exchange(request, 0, Reply::PolicyChanged(vec![Ok(())]));
    let Request::Access(AccessRequest::ChangePolicy(changes)) = submitted else { panic!() };
    let [Change::PutScram(name, forms)] = &changes[..] else { panic!("{changes:?}") };
    assert_eq!((&**name, forms.len()), ("ada", 2), "one change for both mechanisms");
    let AnyResponse::AlterUserScramCredentials(response) = response else { panic!() };
    let codes: Vec<_> = response.results.iter().map(|r| (&*r.user, r.error_code)).collect();
    let rejected = ErrorCode::UnacceptableCredential.number();
    assert_eq!(codes, [("ada", 0), ("bob", rejected)]);

    let request = DescribeUserScramCredentialsRequest { users: None };
    let (_, response) = TestClient::new().exchange(request, 0, Reply::Policy(policy()));
    let AnyResponse::DescribeUserScramCredentials(response) = response else { panic!() };
    let infos = &response.results[0].credential_infos;
    assert_eq!((infos.len(), infos[0].mechanism, infos[0].iterations), (1, 1, 4096));
}

#[test]
fn removing_own_admin_access_is_a_policy_violation() {
    let lost = ChangeError::from(AccessPolicyError::SelfLockout);
    let reply = || Reply::PolicyChanged(vec![Err(lost.clone())]);
    let expected = (ErrorCode::PolicyViolation.number(), Some(lost.to_string()));

    let acl = AclCreation {
        resource_type: CLUSTER,
        resource_name: "kafka-cluster".into(),
        resource_pattern_type: LITERAL,
        principal: "User:ada".into(),
        host: "*".into(),
        operation: ALTER,
        permission_type: DENY,
    };
    let request = CreateAclsRequest { creations: vec![acl] };
    let (_, response) = TestClient::new().exchange(request, 3, reply());
    let AnyResponse::CreateAcls(response) = response else { panic!() };
    let reported = &response.results[0];
    assert_eq!(
        (reported.error_code, reported.error_message.as_deref().map(str::to_owned)),
        expected
    );

    let deletions = vec![alter::ScramCredentialDeletion { name: "ada".into(), mechanism: 1 }];
    let request = AlterUserScramCredentialsRequest { deletions, upsertions: Vec::new() };
    let (_, response) = TestClient::new().exchange(request, 0, reply());
    let AnyResponse::AlterUserScramCredentials(response) = response else { panic!() };
    let reported = &response.results[0];
    assert_eq!(
        (reported.error_code, reported.error_message.as_deref().map(str::to_owned)),
        expected
    );
}

/// Returns a policy that limits Ada to 1000 bytes per second and 3 connections.
fn with_quota() -> AccessPolicy {
    let quota = Quota { bytes_in: Some(1000), connections: Some(3), ..Quota::default() };
    let mut policy = policy();
    policy.put_quota(Grantee::User("ada".to_owned()), quota);
    policy.put_quota(Grantee::Tenant("ada".to_owned()), quota);
    policy
}

#[test]
fn describe_client_quotas_applies_filters() {
    let component = |entity_type: &str, match_type, name: Option<&str>| ComponentData {
        entity_type: entity_type.into(),
        match_type,
        r#match: name.map(Into::into),
    };
    let count = |components, strict| {
        let request = DescribeClientQuotasRequest { components, strict };
        let (_, response) = TestClient::new().exchange(request, 1, Reply::Policy(with_quota()));
        let AnyResponse::DescribeClientQuotas(response) = response else { panic!() };
        let entries = response.entries.unwrap();
        for entry in &entries {
            let values: Vec<_> = entry.values.iter().map(|v| (&*v.key, v.value.into())).collect();
            assert_eq!(values, [("producer_byte_rate", 1000.0)]);
            assert_eq!(entry.entity[0].entity_name.as_deref(), Some("ada"));
        }
        entries.len()
    };
    assert_eq!(count(vec![component("user", 2, None)], true), 1);
    assert_eq!(count(vec![component("user", 0, Some("ada"))], true), 1);
    assert_eq!(count(vec![component("user", 0, Some("bob"))], true), 0);
    assert_eq!(
        count(vec![component("user", 1, None)], true),
        0,
        "the default quota is not reported"
    );
    assert_eq!((count(Vec::new(), false), count(Vec::new(), true)), (1, 0));
    // No quota has both a user and a client id, so the users are not read.
    let components = vec![component("user", 2, None), component("client-id", 2, None)];
    let mut client = TestClient::new();
    client.send(DescribeClientQuotasRequest { components, strict: false }, 1).unwrap();
    let AnyResponse::DescribeClientQuotas(response) = client.response() else { panic!() };
    assert_eq!(response.entries, Some(Vec::new()));
}

#[test]
fn alter_client_quotas_changes_only_the_given_rate() {
    let entry = |user: Option<&str>, key: &str, value: f64, remove| EntryData {
        entity: vec![EntityData { entity_type: "user".into(), entity_name: user.map(Into::into) }],
        ops: vec![OpData { key: key.into(), value: value.into(), remove }],
    };
    let ada = Some("ada");
    let mut request = AlterClientQuotasRequest {
        entries: vec![
            entry(ada, "consumer_byte_rate", 5000.0, false),
            entry(ada, "producer_byte_rate", 0.0, true),
            entry(ada, "request_percentage", 50.0, false),
            entry(ada, "producer_byte_rate", f64::NAN, false),
            entry(None, "producer_byte_rate", 1.0, false),
            entry(Some("bob"), "producer_byte_rate", 1.0, false),
        ],
        validate_only: false,
    };
    let codes = |client: &mut TestClient| {
        let AnyResponse::AlterClientQuotas(response) = client.response() else { panic!() };
        response.entries.iter().map(|entry| entry.error_code).collect::<Vec<_>>()
    };
    let invalid = ErrorCode::InvalidRequest.number();
    let missing = ErrorCode::ResourceNotFound.number();
    let expected = [0, 0, invalid, invalid, invalid, missing];

    let mut client = TestClient::new();
    client.send(request.clone(), 1).unwrap();
    let (token, _) = client.take_request();
    client.reply(token, Reply::Policy(with_quota())).unwrap();
    let (token, submitted) = client.take_request();
    let Request::Access(AccessRequest::ChangePolicy(changes)) = submitted else { panic!() };
    let Some(Change::PutQuota(holder, quota)) = changes.last() else { panic!("{changes:?}") };
    assert_eq!((changes.len(), holder), (2, &Grantee::User("ada".to_owned())));
    let left = Quota { bytes_out: Some(5000), connections: Some(3), ..Quota::default() };
    assert_eq!(*quota, left, "the first change and the connection limit are kept");
    client.reply(token, Reply::PolicyChanged(vec![Ok(()), Ok(())])).unwrap();
    assert_eq!(codes(&mut client), expected);

    request.validate_only = true;
    client.send(request, 1).unwrap();
    let (token, _) = client.take_request();
    client.reply(token, Reply::Policy(with_quota())).unwrap();
    assert!(client.requests.is_empty(), "validate_only submits no change");
    assert_eq!(codes(&mut client), expected);
}
