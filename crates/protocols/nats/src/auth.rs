//! Extracts the credentials from CONNECT.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use broker_api::{ConnectionType, Credentials, Peer, Secret, UserJwt};
use bytes::Bytes;
use nats_codec::ConnectText;

/// Returns the nonce that an NKey client must sign. It is unpredictable and specific to the
/// connection.
pub(crate) fn nonce(peer: &Peer) -> String {
    URL_SAFE_NO_PAD.encode(&peer.seed.value(1).to_be_bytes()[..12])
}

/// Returns the credentials, in nats-server's order of precedence. Returns `None` if the signature
/// is not valid base64.
pub(crate) fn credentials(
    text: &ConnectText,
    peer: &Peer,
    connection: ConnectionType,
) -> Option<Credentials> {
    let given = |text: &Option<String>| text.as_ref().filter(|text| !text.is_empty()).cloned();
    let secret = |text: String| Secret(Bytes::from(text));
    // Like nats-server, accept both the standard and the URL-safe base64 alphabet.
    let decode = |sig: String| {
        URL_SAFE_NO_PAD.decode(sig.trim_end_matches('=').replace('+', "-").replace('/', "_")).ok()
    };

    Some(if let Some(jwt) = given(&text.jwt).filter(|jwt| is_nats_jwt(jwt)) {
        let signature = decode(given(&text.sig).unwrap_or_default())?.into();
        let jwt = secret(jwt);
        let nonce = nonce(peer).into();
        Credentials::UserJwt(Box::new(UserJwt { jwt, nonce, signature, connection }))
    } else if let Some(sig) = given(&text.sig) {
        let signature = decode(sig)?;
        Credentials::Nkey {
            key: given(&text.nkey).unwrap_or_default().into(),
            nonce: nonce(peer).into(),
            signature: signature.into(),
        }
    } else if let Some(token) = given(&text.jwt).or_else(|| given(&text.auth_token)) {
        // A JWT of another issuer is an ordinary token.
        Credentials::Token(secret(token))
    } else if let Some(user) = given(&text.user) {
        let password = secret(text.pass.clone().unwrap_or_default());
        Credentials::Password { user: user.into(), password }
    } else {
        Credentials::None
    })
}

/// Returns `true` if the header of a JWT names an algorithm of NATS, which no other issuer uses.
fn is_nats_jwt(jwt: &str) -> bool {
    const ALGORITHM: &[u8] = b"\"ed25519";
    let header = URL_SAFE_NO_PAD.decode(jwt.split('.').next().unwrap_or_default());
    header.is_ok_and(|header| header.windows(ALGORITHM.len()).any(|part| part == ALGORITHM))
}
