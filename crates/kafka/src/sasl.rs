//! Logging in: SaslHandshake chooses a mechanism, SaslAuthenticate carries its messages (KIP-43,
//! KIP-152). Whether the client is who it says is decided by the broker.

use bytes::Bytes;
use kafka_codec::messages::{
    SaslAuthenticateRequest, SaslAuthenticateResponse, SaslHandshakeRequest, SaslHandshakeResponse,
};
use kafka_codec::{ApiKey, ErrorCode, Text};
use protocol::{Authenticate, Credentials, Reply, Request, RequestError, Secret};

use crate::error;
use crate::handler::{HandlerResult, PendingRequest, RequestContext, RequestStatus};

const PLAIN: &str = "PLAIN";
const OAUTHBEARER: &str = "OAUTHBEARER";

/// How far the client of a connection has come.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum SaslState {
    /// It has not said who it is.
    #[default]
    Initial,
    /// It will say so by this mechanism.
    MechanismSelected(&'static str),
    /// Its message is being looked at; nothing else is done meanwhile.
    Verifying(&'static str),
    /// It was let in.
    Authenticated,
    /// It was refused: the connection ends when it has been told.
    Failed,
}

impl SaslState {
    /// Whether this may be done already, where nobody is served without having been let in.
    pub(crate) fn allows(self, api: ApiKey) -> bool {
        let before = [ApiKey::ApiVersions, ApiKey::SaslHandshake, ApiKey::SaslAuthenticate];
        self == Self::Authenticated || before.contains(&api)
    }
}

/// What is offered, the best first.
const MECHANISMS: [&str; 4] = ["SCRAM-SHA-512", "SCRAM-SHA-256", OAUTHBEARER, PLAIN];

pub(crate) fn handshake(
    request: &SaslHandshakeRequest,
    cx: &mut RequestContext<'_>,
) -> HandlerResult {
    let chosen =
        MECHANISMS.into_iter().find(|name| name.as_bytes() == request.mechanism.as_bytes());
    let error = match chosen {
        // In version 0 the mechanism's messages follow without Kafka's headers.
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
        let text = "SaslHandshake comes first";
        return HandlerResult::respond(error_response(ErrorCode::IllegalSaslState, text));
    };
    let Some(credentials) = credentials(mechanism, &request.auth_bytes) else {
        *cx.sasl = SaslState::Failed;
        let text = format!("not a message of {mechanism}");
        return HandlerResult::respond(error_response(ErrorCode::SaslAuthenticationFailed, &text));
    };
    *cx.sasl = SaslState::Verifying(mechanism);
    let client = cx.header.client_id.as_ref().map(|id| Bytes::copy_from_slice(id.as_bytes()));
    let client = client.unwrap_or_default();
    cx.submit(0, Request::Authenticate(Authenticate { credentials, client }));
    HandlerResult::pending(PendingSaslAuthenticate)
}

/// What the client says; `None` if it is not what the mechanism has.
fn credentials(mechanism: &'static str, message: &Bytes) -> Option<Credentials> {
    match mechanism {
        PLAIN => {
            // RFC 4616: `[authorization] NUL name NUL password`.
            let mut parts = message.split(|byte| *byte == 0);
            let (authzid, user, password) = (parts.next()?, parts.next()?, parts.next()?);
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
            fields.next().filter(|gs2| gs2.starts_with(b"n,"))?;
            let token = fields.find_map(|field| field.strip_prefix(b"auth=Bearer "))?;
            Some(Credentials::Token(Secret(Bytes::copy_from_slice(token))))
        }
        mechanism => Some(Credentials::Sasl { mechanism, message: Secret(message.clone()) }),
    }
}

fn error_response(code: ErrorCode, text: &str) -> SaslAuthenticateResponse {
    SaslAuthenticateResponse {
        error_code: code.into(),
        error_message: Some(text.into()),
        ..Default::default()
    }
}

/// A message of the mechanism is being looked at.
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
        let with_bytes = |auth_bytes| SaslAuthenticateResponse { auth_bytes, ..Default::default() };
        let (state, response) = if let Reply::Authenticated(identity) = reply {
            let session_lifetime_ms = identity.lifetime_ms;
            (
                SaslState::Authenticated,
                SaslAuthenticateResponse {
                    session_lifetime_ms,
                    ..with_bytes(identity.final_message)
                },
            )
        } else if let Reply::Challenge(challenge) = reply {
            (SaslState::MechanismSelected(mechanism), with_bytes(challenge))
        } else {
            let text = failure_message(mechanism, &error::from_reply(reply));
            (SaslState::Failed, error_response(ErrorCode::SaslAuthenticationFailed, &text))
        };
        *cx.sasl = state;
        RequestStatus::respond(response)
    }
}

/// Why nobody is let in, as far as the client may know.
fn failure_message(mechanism: &str, error: &RequestError) -> String {
    if *error == RequestError::PermissionDenied {
        let wrong = match mechanism {
            OAUTHBEARER => "the token has expired, or is not for this server",
            _ => "the name or what proves it is wrong",
        };
        return wrong.to_owned();
    }
    error::message(error).unwrap_or_else(|| "nobody can be let in at present".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plain_names_one_user_who_acts_for_nobody_else() {
        let read = |message: &'static [u8]| credentials(PLAIN, &Bytes::from_static(message));
        let Some(Credentials::Password { user, password }) = read(b"\0ada\0secret") else {
            panic!("a name and a password");
        };
        assert_eq!((&user[..], &password.0[..]), (&b"ada"[..], &b"secret"[..]));
        assert!(read(b"ada\0ada\0secret").is_some());
        assert!(read(b"root\0ada\0secret").is_none());
        assert!(read(b"\0ada").is_none());
        assert!(read(b"\0ada\0secret\0more").is_none());
    }

    #[test]
    fn a_bearer_token_is_found_among_the_pairs() {
        let message = Bytes::from_static(b"n,,\x01host=h\x01auth=Bearer abc.def\x01\x01");
        let Some(Credentials::Token(token)) = credentials(OAUTHBEARER, &message) else {
            panic!("a token");
        };
        assert_eq!(&token.0[..], b"abc.def");
        assert!(credentials(OAUTHBEARER, &Bytes::from_static(b"auth=Bearer abc")).is_none());
    }
}
