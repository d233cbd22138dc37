//! SASL authentication (KIP-43, KIP-152). SaslHandshake selects a mechanism, and SaslAuthenticate
//! carries its messages. The broker verifies the credentials. A TLS client that skips SASL logs in
//! with its certificate.

use broker_api::{AccessRequest, Authenticate, Credentials, Reply, RequestError, Secret};
use bytes::Bytes;
use kafka_codec::messages::{
    SaslAuthenticateRequest, SaslAuthenticateResponse, SaslHandshakeRequest, SaslHandshakeResponse,
};
use kafka_codec::{ApiKey, ErrorCode, Text};

use crate::error;
use crate::handler::{HandlerResult, PendingRequest, RequestContext, RequestStatus};

const PLAIN: &str = "PLAIN";
const OAUTHBEARER: &str = "OAUTHBEARER";

/// The authentication state of a connection.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum SaslState {
    /// The client has not started authentication.
    #[default]
    Initial,
    /// The client selected this mechanism and must send its next message.
    MechanismSelected(&'static str),
    /// The broker is verifying a message. No other request is read in the meantime.
    Verifying(&'static str),
    /// The broker is verifying the client certificate. No request is read in the meantime.
    VerifyingCertificate,
    /// The client is authenticated.
    Authenticated,
    /// Authentication failed. The connection is closed after the response is sent.
    Failed,
}

impl SaslState {
    /// Returns `true` if `api` is allowed in this state on a listener that requires authentication.
    pub(crate) fn allows(self, api: ApiKey) -> bool {
        let before = [ApiKey::ApiVersions, ApiKey::SaslHandshake, ApiKey::SaslAuthenticate];
        self == Self::Authenticated || before.contains(&api)
    }
}

/// Returns the API key and the client id of the next request, once they have arrived. The rest of
/// the frame can be larger than a client may send before it has authenticated.
///
/// ```text
/// size: i32 | API key: i16 | version: i16 | correlation id: i32 | length: i16 | client id
/// ```
pub(crate) fn peek_header(buffer: &[u8]) -> Option<(i16, &[u8])> {
    let (fixed, rest) = buffer.split_first_chunk::<14>()?;
    let number = |at: usize| i16::from_be_bytes([fixed[at], fixed[at + 1]]);
    Some((number(4), rest.get(..usize::try_from(number(12)).unwrap_or(0))?))
}

/// The supported mechanisms, in order of preference.
const MECHANISMS: [&str; 4] = ["SCRAM-SHA-512", "SCRAM-SHA-256", OAUTHBEARER, PLAIN];

pub(crate) fn handshake(
    request: &SaslHandshakeRequest,
    cx: &mut RequestContext<'_>,
) -> HandlerResult {
    let chosen =
        MECHANISMS.into_iter().find(|name| name.as_bytes() == request.mechanism.as_bytes());
    let error = match chosen {
        // In version 0 the SASL messages follow without Kafka headers, which is not supported.
        _ if cx.version() == 0 => ErrorCode::UnsupportedVersion,
        Some(name) => {
            *cx.sasl = SaslState::MechanismSelected(name);
            ErrorCode::None
        }
        None => ErrorCode::UnsupportedSaslMechanism,
    };
    let mechanisms = MECHANISMS.into_iter().map(Text::from).collect();
    HandlerResult::respond(SaslHandshakeResponse { error_code: error.into(), mechanisms })
}

pub(crate) fn authenticate(
    request: &SaslAuthenticateRequest,
    cx: &mut RequestContext<'_>,
) -> HandlerResult {
    let SaslState::MechanismSelected(mechanism) = *cx.sasl else {
        let text = "SaslAuthenticate must be preceded by SaslHandshake";
        return HandlerResult::respond(error_response(ErrorCode::IllegalSaslState, text));
    };
    let Some(credentials) = credentials(mechanism, &request.auth_bytes) else {
        *cx.sasl = SaslState::Failed;
        let text = format!("malformed SASL {mechanism} message");
        return HandlerResult::respond(error_response(ErrorCode::SaslAuthenticationFailed, &text));
    };

    *cx.sasl = SaslState::Verifying(mechanism);
    let client = cx.header.client_id.as_ref().map(|id| Bytes::copy_from_slice(id.as_bytes()));
    let client = client.unwrap_or_default();
    cx.submit(0, AccessRequest::Authenticate(Authenticate::new(credentials, client)));
    HandlerResult::pending(PendingSaslAuthenticate)
}

/// Parses a SASL message. Returns `None` if it is malformed for the mechanism.
fn credentials(mechanism: &'static str, message: &Bytes) -> Option<Credentials> {
    match mechanism {
        PLAIN => {
            // RFC 4616: `[authorization] NUL name NUL password`.
            let mut parts = message.split(|byte| *byte == 0);
            let authzid = parts.next()?;
            let user = parts.next()?;
            let password = parts.next()?;
            if parts.next().is_some() || !(authzid.is_empty() || authzid == user) {
                return None;
            }
            Some(Credentials::Password {
                user: Bytes::copy_from_slice(user),
                password: Secret(Bytes::copy_from_slice(password)),
            })
        }
        OAUTHBEARER => {
            // RFC 7628: `n,,` SOH `auth=Bearer TOKEN` SOH [more pairs] SOH.
            let mut fields = message.split(|byte| *byte == 1);
            let gs2_header = fields.next()?;
            if !gs2_header.starts_with(b"n,") {
                return None;
            }
            let token = fields.find_map(|field| field.strip_prefix(b"auth=Bearer "))?;
            Some(Credentials::Token(Secret(Bytes::copy_from_slice(token))))
        }
        mechanism => Some(Credentials::Sasl {
            mechanism: mechanism.into(),
            message: Secret(message.clone()),
        }),
    }
}

fn error_response(code: ErrorCode, text: &str) -> SaslAuthenticateResponse {
    SaslAuthenticateResponse {
        error_code: code.into(),
        error_message: Some(text.into()),
        ..Default::default()
    }
}

/// A SaslAuthenticate request whose message the broker is verifying.
#[derive(Debug)]
struct PendingSaslAuthenticate;

impl PendingRequest for PendingSaslAuthenticate {
    fn on_reply(
        &mut self,
        _index: u32,
        reply: Reply,
        cx: &mut RequestContext<'_>,
    ) -> RequestStatus {
        let SaslState::Verifying(mechanism) = *cx.sasl else { return RequestStatus::NoResponse };

        let response = if let Reply::Authenticated(identity) = reply {
            *cx.sasl = SaslState::Authenticated;
            SaslAuthenticateResponse {
                session_lifetime_ms: identity.lifetime_ms,
                auth_bytes: identity.final_message,
                ..Default::default()
            }
        } else if let Reply::Challenge(challenge) = reply {
            *cx.sasl = SaslState::MechanismSelected(mechanism);
            SaslAuthenticateResponse { auth_bytes: challenge, ..Default::default() }
        } else {
            *cx.sasl = SaslState::Failed;
            let text = failure_message(mechanism, reply.error());
            error_response(ErrorCode::SaslAuthenticationFailed, &text)
        };
        RequestStatus::respond(response)
    }
}

/// Returns the error message for a failed authentication, without revealing whether the user
/// exists.
fn failure_message(mechanism: &str, error: &RequestError) -> String {
    if *error == RequestError::PermissionDenied {
        let wrong = match mechanism {
            OAUTHBEARER => {
                "authentication failed: the token has expired or is not valid for this server"
            }
            _ => "authentication failed: invalid username or password",
        };
        return wrong.to_owned();
    }
    error::message(error)
        .unwrap_or_else(|| "authentication is temporarily unavailable; retry later".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sasl_plain_rejects_a_different_authorization_id() {
        let read = |message: &'static [u8]| credentials(PLAIN, &Bytes::from_static(message));
        let Some(Credentials::Password { user, password }) = read(b"\0ada\0secret") else {
            panic!("expected password credentials");
        };
        assert_eq!((&user[..], &password.0[..]), (&b"ada"[..], &b"secret"[..]));
        assert!(read(b"ada\0ada\0secret").is_some());
        assert!(read(b"root\0ada\0secret").is_none());
        assert!(read(b"\0ada").is_none());
        assert!(read(b"\0ada\0secret\0more").is_none());
    }

    #[test]
    fn sasl_oauthbearer_extracts_the_token() {
        let message = Bytes::from_static(b"n,,\x01host=h\x01auth=Bearer abc.def\x01\x01");
        let Some(Credentials::Token(token)) = credentials(OAUTHBEARER, &message) else {
            panic!("expected a token");
        };
        assert_eq!(&token.0[..], b"abc.def");
        assert!(credentials(OAUTHBEARER, &Bytes::from_static(b"auth=Bearer abc")).is_none());
    }
}
