//! Parses the SASL mechanisms PLAIN, AMQPLAIN and EXTERNAL.
//!
//! This module checks only the syntax. The broker verifies the credentials.

use amqp_codec::{LongStr, Table, Value};
use broker_api::{Credentials, Secret};
use bytes::Bytes;

/// Returns the offered mechanisms in order of preference. EXTERNAL needs a client certificate and
/// is offered only over TLS.
pub(crate) fn mechanisms(encrypted: bool) -> &'static str {
    if encrypted { "PLAIN AMQPLAIN EXTERNAL" } else { "PLAIN AMQPLAIN" }
}

/// A user name and password.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SaslResponse {
    /// The user name.
    pub user: Vec<u8>,
    password: Secret,
}

impl SaslResponse {
    /// Copies a user name and a password.
    pub fn new(user: &[u8], password: &[u8]) -> Self {
        Self { user: user.to_vec(), password: Secret(Bytes::copy_from_slice(password)) }
    }

    /// Returns the credentials. `guest` with the password `guest` is the default of unconfigured
    /// clients and counts as anonymous. RabbitMQ's clients send a token as a password without a user.
    pub fn credentials(&self) -> Credentials {
        if self.user.is_empty() && !self.password.0.is_empty() {
            return Credentials::Token(self.password.clone());
        }
        if self.user.is_empty() || self.user == b"guest" && &self.password.0[..] == b"guest" {
            return Credentials::None;
        }
        Credentials::Password {
            user: Bytes::copy_from_slice(&self.user),
            password: self.password.clone(),
        }
    }
}

/// The reason why a SASL response could not be parsed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SaslError {
    /// The mechanism is not supported.
    Mechanism,
    /// The response is malformed.
    Response,
}

/// Parses the SASL response in connection.start-ok.
///
/// # Errors
///
/// Fails for an unknown mechanism and for a malformed response.
pub fn read(mechanism: &[u8], response: &LongStr) -> Result<SaslResponse, SaslError> {
    match mechanism {
        b"PLAIN" => plain(&response.0),
        b"AMQPLAIN" => amqplain(response),
        // The client certificate identifies the user.
        b"EXTERNAL" => Ok(SaslResponse::default()),
        _ => Err(SaslError::Mechanism),
    }
}

/// RFC 4616: `[authorization] NUL name NUL password`.
fn plain(response: &[u8]) -> Result<SaslResponse, SaslError> {
    let mut parts = response.split(|&byte| byte == 0);
    match (parts.next(), parts.next(), parts.next(), parts.next()) {
        (Some(_), Some(name), Some(password), None) => Ok(SaslResponse::new(name, password)),
        _ => Err(SaslError::Response),
    }
}

/// Parses AMQPLAIN: a field table without a length prefix that has the keys LOGIN and PASSWORD.
fn amqplain(response: &LongStr) -> Result<SaslResponse, SaslError> {
    let table = Table::checked(response.0.clone()).map_err(|_| SaslError::Response)?;
    match (table.view().get("LOGIN"), table.view().get("PASSWORD")) {
        (Some(Value::LongStr(name)), Some(Value::LongStr(password))) => {
            Ok(SaslResponse::new(name, password))
        }
        _ => Err(SaslError::Response),
    }
}

#[cfg(test)]
mod tests {
    use amqp_codec::TableWriter;

    use super::*;

    #[test]
    fn sasl_plain_and_amqplain_yield_the_same_credentials() {
        let plain = LongStr::from_static("\0guest\0secret");
        let guest = SaslResponse::new(b"guest", b"secret");
        assert_eq!(read(b"PLAIN", &plain), Ok(guest.clone()));
        let table = TableWriter::new()
            .with("LOGIN", Value::LongStr(b"guest"))
            .with("PASSWORD", Value::LongStr(b"secret"))
            .finish();
        let response = LongStr(table.as_bytes().clone());
        assert_eq!(read(b"AMQPLAIN", &response), Ok(guest));
    }

    #[test]
    fn default_guest_credentials_are_anonymous() {
        assert!(SaslResponse::new(b"guest", b"guest").credentials().is_none());
        assert!(!SaslResponse::new(b"guest", b"secret").credentials().is_none());
    }

    #[test]
    fn malformed_sasl_response_is_rejected() {
        let response = LongStr::from_static("guest");
        assert_eq!(read(b"PLAIN", &response), Err(SaslError::Response));
        assert_eq!(read(b"AMQPLAIN", &response), Err(SaslError::Response));
        assert_eq!(read(b"ANONYMOUS", &response), Err(SaslError::Mechanism));
    }
}
