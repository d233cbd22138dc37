//! The server side of SCRAM (RFC 5802, RFC 7677), without channel binding.
//!
//! ```text
//! client-first  n,,n=user,r=nonce            -> server-first r=nonce+ours,s=salt,i=rounds
//! client-final  c=biws,r=nonce+ours,p=proof  -> server-final v=signature
//! ```
//!
//! An unknown user receives a normal challenge with a stable fake salt, which prevents user
//! enumeration.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use subtle::ConstantTimeEq;

use crate::credential::{Credential, Mechanism, SALT_BYTES, SCRAM_ITERATIONS};

/// Maximum length of a client message in bytes.
const MESSAGE_MAX: usize = 4096;

/// Authentication failed, or a client message is malformed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ScramError;

/// The state of a SCRAM exchange after the client-first message.
#[derive(Clone, Debug)]
pub struct ScramServer {
    mechanism: Mechanism,
    /// The user name that the client sent.
    pub user: String,
    client_first_bare: String,
    nonce: String,
    sent: Option<ServerFirst>,
}

#[derive(Clone, Debug)]
struct ServerFirst {
    server_first: String,
    stored_key: Vec<u8>,
    server_key: Vec<u8>,
    /// `false` if the keys are fake, because the user has no credential for this mechanism.
    user_exists: bool,
}

impl ScramServer {
    /// Parses the client-first message. `random` is the unpredictable server part of the nonce.
    ///
    /// # Errors
    ///
    /// Returns [`ScramError`] if the message is malformed, requires channel binding, or has an
    /// authorization identity other than the user.
    pub fn begin(
        mechanism: Mechanism,
        message: &[u8],
        random: &[u8; 18],
    ) -> Result<Self, ScramError> {
        let text = text_of(message)?;
        let mut parts = text.splitn(3, ',');
        let (Some(binding_flag), Some(authzid), Some(bare)) =
            (parts.next(), parts.next(), parts.next())
        else {
            return Err(ScramError);
        };

        // `y` means that the client supports channel binding but assumes that the server does not,
        // which is correct. `m=` starts a mandatory extension, and none is supported.
        if !matches!(binding_flag, "n" | "y") || bare.starts_with("m=") {
            return Err(ScramError);
        }

        let mut fields = bare.split(',');
        let user = fields.next().and_then(|field| field.strip_prefix("n=")).ok_or(ScramError)?;
        let nonce = fields.next().and_then(|field| field.strip_prefix("r=")).ok_or(ScramError)?;
        if nonce.is_empty() || !nonce.bytes().all(|byte| byte.is_ascii_graphic()) {
            return Err(ScramError);
        }

        let user = unescaped(user)?;
        let user = stringprep::saslprep(&user).map_err(|_| ScramError)?.into_owned();
        let authzid = authzid.strip_prefix("a=").map(unescaped).transpose()?;
        if user.is_empty() || authzid.is_some_and(|other| !other.is_empty() && other != user) {
            return Err(ScramError);
        }

        Ok(Self {
            mechanism,
            user,
            client_first_bare: bare.to_owned(),
            nonce: format!("{nonce}{}", STANDARD.encode(random)),
            sent: None,
        })
    }

    /// Returns the server-first message for the user's credentials. For an unknown user, the fake
    /// salt is derived from the server's `secret`.
    pub fn challenge(&mut self, credentials: &[Credential], secret: &[u8]) -> String {
        let stored = credentials.iter().find_map(|credential| match credential {
            Credential::Scram { mechanism, salt, iterations, stored_key, server_key }
                if *mechanism == self.mechanism =>
            {
                Some((salt.clone(), *iterations, stored_key.clone(), server_key.clone()))
            }
            Credential::Scram { .. }
            | Credential::Password { .. }
            | Credential::Token { .. }
            | Credential::Nkey { .. }
            | Credential::AccessKey { .. } => None,
        });

        let user_exists = stored.is_some();
        let (salt, iterations, stored_key, server_key) = stored.unwrap_or_else(|| {
            let salt = self.mechanism.hmac(secret, self.user.as_bytes());
            let key = self.mechanism.hmac(secret, &salt);
            (salt[..SALT_BYTES].to_vec(), SCRAM_ITERATIONS, key.clone(), key)
        });

        let server_first = format!("r={},s={},i={iterations}", self.nonce, STANDARD.encode(salt));
        self.sent = Some(ServerFirst {
            server_first: server_first.clone(),
            stored_key,
            server_key,
            user_exists,
        });
        server_first
    }

    /// Verifies the client-final message and returns the server-final message.
    ///
    /// # Errors
    ///
    /// Returns [`ScramError`] if the message is malformed or its proof or nonce is wrong.
    pub fn finish(mut self, message: &[u8]) -> Result<String, ScramError> {
        let Some(sent) = self.sent.take() else { return Err(ScramError) };
        let text = text_of(message)?;
        let (without_proof, proof) = text.rsplit_once(",p=").ok_or(ScramError)?;
        let mut fields = without_proof.split(',');
        let binding = fields.next().and_then(|field| field.strip_prefix("c=")).ok_or(ScramError)?;
        let nonce = fields.next().and_then(|field| field.strip_prefix("r=")).ok_or(ScramError)?;
        let header = STANDARD.decode(binding).map_err(|_| ScramError)?;
        let is_unbound = header.starts_with(b"n,") || header.starts_with(b"y,");
        if !is_unbound || !self.is_nonce(nonce) {
            return Err(ScramError);
        }

        let proof = STANDARD.decode(proof).map_err(|_| ScramError)?;
        let auth_message =
            format!("{},{},{without_proof}", self.client_first_bare, sent.server_first);
        let client_signature = self.mechanism.hmac(&sent.stored_key, auth_message.as_bytes());
        if proof.len() != client_signature.len() {
            return Err(ScramError);
        }

        // The proof is ClientKey XOR ClientSignature, and StoredKey is H(ClientKey) (RFC 5802 §3).
        let mut client_key = proof;
        for (byte, mask) in client_key.iter_mut().zip(client_signature) {
            *byte ^= mask;
        }
        let verified: bool = self.mechanism.hash(&client_key).ct_eq(&sent.stored_key).into();
        if !verified || !sent.user_exists {
            return Err(ScramError);
        }

        let server_signature = self.mechanism.hmac(&sent.server_key, auth_message.as_bytes());
        Ok(format!("v={}", STANDARD.encode(server_signature)))
    }
}

impl ScramServer {
    /// Returns `true` if `nonce` belongs to this exchange. librdkafka before 2.6.1 prepends the
    /// client nonce a second time. That is safe to accept, because the server part still proves
    /// freshness.
    fn is_nonce(&self, nonce: &str) -> bool {
        let own = self.client_first_bare.split(',').find_map(|field| field.strip_prefix("r="));
        nonce == self.nonce || own.and_then(|own| nonce.strip_prefix(own)) == Some(&self.nonce)
    }
}

fn text_of(message: &[u8]) -> Result<&str, ScramError> {
    if message.len() > MESSAGE_MAX {
        return Err(ScramError);
    }
    std::str::from_utf8(message).map_err(|_| ScramError)
}

/// Decodes a `saslname`, in which `,` and `=` are written as `=2C` and `=3D`.
fn unescaped(name: &str) -> Result<String, ScramError> {
    let mut parts = name.split('=');
    let mut whole = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let (letter, rest) = match part.get(..2) {
            Some("2C") => (',', &part[2..]),
            Some("3D") => ('=', &part[2..]),
            _ => return Err(ScramError),
        };
        whole.push(letter);
        whole.push_str(rest);
    }
    Ok(whole)
}

#[cfg(test)]
mod tests {
    use super::*;

    const FIRST: &[u8] = b"n,,n=user,r=rOprNGfwEbeRWgbNEkqO";

    /// The example exchange of RFC 7677 §3. Its server nonce is not base64, so it is set directly.
    fn rfc7677() -> ScramServer {
        let mut exchange =
            ScramServer::begin(Mechanism::Sha256, FIRST, &[0; 18]).expect("well-formed");
        exchange.nonce = "rOprNGfwEbeRWgbNEkqO%hvYDpWUa2RaTCAfuxFIlj)hNlF$k0".to_owned();
        exchange
    }

    fn pencil() -> Credential {
        let salt = STANDARD.decode("W22ZaJ0SNY7soEsUEjb6gQ==").expect("base64");
        Credential::scram(Mechanism::Sha256, "pencil", &salt, 4096).expect("a password")
    }

    const FINAL: &str = "c=biws,r=rOprNGfwEbeRWgbNEkqO%hvYDpWUa2RaTCAfuxFIlj)hNlF$k0,\
                         p=dHzbZapWIk4jUhN+Ute9ytag9zjfMHgsqmmiz7AndVQ=";

    #[test]
    fn scram_matches_rfc7677_example() {
        let mut exchange = rfc7677();
        assert_eq!(
            exchange.challenge(&[pencil()], b"server"),
            "r=rOprNGfwEbeRWgbNEkqO%hvYDpWUa2RaTCAfuxFIlj)hNlF$k0,s=W22ZaJ0SNY7soEsUEjb6gQ==,i=4096"
        );
        let last = exchange.finish(FINAL.as_bytes());
        assert_eq!(last.as_deref(), Ok("v=6rriTRBi23WpRR/wtup+mMhUZUn/dB5nLTJRsjl95G4="));
    }

    #[test]
    fn scram_accepts_repeated_client_nonce() {
        let exchange = rfc7677();
        let whole = exchange.nonce.clone();
        assert!(exchange.is_nonce(&whole));
        assert!(exchange.is_nonce(&format!("rOprNGfwEbeRWgbNEkqO{whole}")));
        assert!(!exchange.is_nonce("rOprNGfwEbeRWgbNEkqO") && !exchange.is_nonce(&whole[1..]));
    }

    #[test]
    fn scram_rejects_wrong_nonce_or_proof() {
        for wrong in [
            FINAL.replace("$k0", "$k1"),
            FINAL.replace(
                "r=rOprNGfwEbeRWgbNEkqO%hvYDpWUa2RaTCAfuxFIlj)hNlF$k0",
                "r=rOprNGfwEbeRWgbNEkqO",
            ),
            FINAL.replace("p=dHzb", "p=eHzb"),
            FINAL.replace("c=biws", "c=cD10bHM="),
            "c=biws".to_owned(),
        ] {
            let mut exchange = rfc7677();
            exchange.challenge(&[pencil()], b"server");
            assert_eq!(exchange.finish(wrong.as_bytes()), Err(ScramError), "{wrong}");
        }
    }

    #[test]
    fn scram_gives_unknown_user_stable_challenge_and_rejects() {
        let ask = || {
            let mut exchange = rfc7677();
            let challenge = exchange.challenge(&[], b"server");
            (challenge, exchange.finish(FINAL.as_bytes()))
        };
        assert_eq!(ask(), ask());
        assert_eq!(ask().1, Err(ScramError));
    }

    #[test]
    fn scram_rejects_malformed_first_message() {
        for wrong in [
            &b"p=tls-unique,,n=user,r=abc"[..],
            b"n,,n=user",
            b"n,,n=,r=abc",
            b"n,a=root,n=user,r=abc",
            b"n,,m=x,n=user,r=abc",
            b"n,,n=us=er,r=abc",
            b"n,,n=user,r=",
            b"\xff",
        ] {
            let result = ScramServer::begin(Mechanism::Sha512, wrong, &[0; 18]);
            assert_eq!(result.err(), Some(ScramError), "{}", String::from_utf8_lossy(wrong));
        }
        let escaped = ScramServer::begin(Mechanism::Sha512, b"n,,n=a=2Cb=3D,r=x", &[0; 18]);
        assert_eq!(escaped.expect("well-formed").user, "a,b=");
    }
}
