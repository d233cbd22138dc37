//! Tickets, with which a page reads the events of one filter or task without the credentials of a user.
//!
//! `EventSource` cannot set a header, so its URL must authenticate it, and URLs end up in logs. A ticket
//! therefore gives access to nothing else, and expires.
//!
//! ```text
//! ticket    = base64url(claims as JSON) "." base64url(signature)
//! signature = HMAC-SHA256(key: the stored digest of an API token, first part "." resource)
//! ```
//!
//! The server stores no ticket. Each is valid on all nodes and after a restart, and ends with its token.

use admin_api::Code;
#[cfg(feature = "standard")]
use axum::http::{HeaderMap, header};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use hmac::{Hmac, KeyInit as _, Mac as _};
use security::{AccessPolicy, Credential, Identity};
use serde::{Deserialize, Serialize};
use sha2::Sha256;

use super::routes::tokens::id_of;
use super::{ApiResult, HttpError};

/// The start of the `Authorization` header to which the listener moves the ticket of a URL.
pub(super) const SCHEME: &str = "Ticket ";

/// Returns `true` if a request has a ticket in place of credentials. A cluster forwards the header.
#[cfg(feature = "standard")]
pub(super) fn is_presented(headers: &HeaderMap) -> bool {
    let authorization = headers.get(header::AUTHORIZATION);
    authorization.is_some_and(|value| value.as_bytes().starts_with(SCHEME.as_bytes()))
}

/// The events that a ticket gives access to. They are signed, but are a part of the URL.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Resource {
    Filter(String),
    Task(String),
}

/// The content of a ticket.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Claims {
    pub(super) user: String,
    /// The id of the token that has signed the ticket.
    pub(super) token: String,
    /// The `Tenant` header of the request that has created the ticket.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) tenant: Option<String>,
    pub(super) expires_ms: i64,
}

/// The reason why a ticket is not accepted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TicketError {
    /// It was changed, is for another resource, or its token was deleted.
    Invalid,
    Expired,
}

impl From<TicketError> for HttpError {
    fn from(error: TicketError) -> Self {
        let text = match error {
            TicketError::Invalid => {
                "the ticket is not valid for this request, or has lost its token"
            }
            TicketError::Expired => "the ticket has expired",
        };
        Self::new(Code::Unauthenticated, text).hint("get a new one from POST /api/v1/tickets")
    }
}

fn signature(token_digest: &[u8], encoded_claims: &str, resource: &Resource) -> Hmac<Sha256> {
    let (kind, name) = match resource {
        Resource::Filter(filter) => (".filter ", filter),
        Resource::Task(id) => (".task ", id),
    };
    let mac = Hmac::<Sha256>::new_from_slice(token_digest).expect("a key can have any length");
    mac.chain_update(encoded_claims).chain_update(kind).chain_update(name)
}

/// Returns the ticket for a resource.
pub(super) fn sign(claims: &Claims, token_digest: &[u8], resource: &Resource) -> ApiResult<String> {
    let json = serde_json::to_vec(claims).map_err(|_| HttpError::internal())?;
    let encoded_claims = URL_SAFE_NO_PAD.encode(json);
    let signature = signature(token_digest, &encoded_claims, resource).finalize().into_bytes();
    Ok(format!("{encoded_claims}.{}", URL_SAFE_NO_PAD.encode(signature)))
}

/// Returns the claims of a valid ticket, and the identity of its token, which expires with the ticket.
pub(super) fn verify(
    ticket: &str,
    resource: &Resource,
    policy: &AccessPolicy,
    now_ms: i64,
) -> Result<(Claims, Identity), TicketError> {
    let decode = |part| URL_SAFE_NO_PAD.decode(part).map_err(|_| TicketError::Invalid);
    let (encoded_claims, sent_signature) = ticket.split_once('.').ok_or(TicketError::Invalid)?;
    let claims: Claims =
        serde_json::from_slice(&decode(encoded_claims)?).map_err(|_| TicketError::Invalid)?;

    let user = policy.user(&claims.user).ok_or(TicketError::Invalid)?;
    let token = user.credentials.iter().find_map(|credential| {
        let Credential::Token { sha256, expires_ms, .. } = credential else { return None };
        (id_of(sha256) == claims.token).then_some((credential, sha256, *expires_ms))
    });
    let (token, digest, token_expires_ms) = token.ok_or(TicketError::Invalid)?;
    signature(digest, encoded_claims, resource)
        .verify_slice(&decode(sent_signature)?)
        .map_err(|_| TicketError::Invalid)?;

    let expires_ms = claims.expires_ms.min(token_expires_ms.unwrap_or(i64::MAX));
    if now_ms >= expires_ms {
        return Err(TicketError::Expired);
    }
    let identity = Identity {
        tenant: user.tenant.clone(),
        scope: token.scope(),
        expires_ms: Some(expires_ms),
        credential_digest: Some(digest.as_slice().into()),
        ..Identity::builtin(&user.name)
    };
    Ok((claims, identity))
}

#[cfg(test)]
mod tests {
    use broker::Change;
    use security::User;

    use super::*;

    fn policy_with(token: &Credential) -> AccessPolicy {
        let mut policy = AccessPolicy::default();
        let user = User { credentials: vec![token.clone()], ..User::new("ada") };
        policy.change(Change::PutUser(user)).unwrap();
        policy
    }

    fn chat() -> Resource {
        Resource::Filter("chat/1".to_owned())
    }

    fn ticket_of(token: &Credential, expires_ms: i64) -> String {
        let digest = token.digest().unwrap();
        let claims =
            Claims { user: "ada".to_owned(), token: id_of(&digest), tenant: None, expires_ms };
        sign(&claims, &digest, &chat()).unwrap()
    }

    #[test]
    fn ticket_is_valid_only_for_its_resource_and_while_its_token_exists() {
        let token = Credential::token("web", b"one", None);
        let policy = policy_with(&token);
        let ticket = ticket_of(&token, 100);
        assert_eq!(verify(&ticket, &chat(), &policy, 0).unwrap().1.expires_ms, Some(100));

        for other in [Resource::Filter("chat/#".to_owned()), Resource::Task("chat/1".to_owned())] {
            assert_eq!(verify(&ticket, &other, &policy, 0), Err(TicketError::Invalid));
        }
        let replaced = policy_with(&Credential::token("web", b"two", None));
        assert_eq!(verify(&ticket, &chat(), &replaced, 0), Err(TicketError::Invalid));
    }

    #[test]
    fn ticket_expires_at_its_own_time_or_with_its_token() {
        let token = Credential::token("web", b"one", Some(200));
        let policy = policy_with(&token);
        for (expires_ms, end_ms) in [(100, 100), (300, 200)] {
            let ticket = ticket_of(&token, expires_ms);
            assert!(verify(&ticket, &chat(), &policy, end_ms - 1).is_ok());
            assert_eq!(verify(&ticket, &chat(), &policy, end_ms), Err(TicketError::Expired));
        }
    }

    #[test]
    fn ticket_with_changed_claims_is_rejected() {
        let token = Credential::token("web", b"one", None);
        let policy = policy_with(&token);
        let short = ticket_of(&token, 100);
        let long = ticket_of(&token, 999);
        let (claims, _) = long.split_once('.').unwrap();
        let (_, signature) = short.split_once('.').unwrap();

        for forged in [&format!("{claims}.{signature}"), &format!("{claims}."), claims, ".", ""] {
            assert_eq!(verify(forged, &chat(), &policy, 0), Err(TicketError::Invalid));
        }
    }
}
