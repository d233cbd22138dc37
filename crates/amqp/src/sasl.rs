//! Who the client says it is: the PLAIN, AMQPLAIN and EXTERNAL mechanisms.
//!
//! What is checked here is the form; who is let in decides the broker.

use amqp_codec::{LongStr, Table, Value};
use bytes::Bytes;
use protocol::{Credentials, Secret};

/// The mechanisms, the preferred one first. Only who comes encrypted can have a certificate.
pub(crate) fn mechanisms(encrypted: bool) -> &'static str {
    if encrypted { "PLAIN AMQPLAIN EXTERNAL" } else { "PLAIN AMQPLAIN" }
}

/// A name, and the password that is to prove it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct SaslResponse {
    pub(crate) user: Vec<u8>,
    password: Secret,
}

impl SaslResponse {
    pub(crate) fn new(user: &[u8], password: &[u8]) -> Self {
        Self { user: user.to_vec(), password: Secret(Bytes::copy_from_slice(password)) }
    }

    /// What it presents. A guest whose password is `guest` is what clients say whom nobody told
    /// who they are: nothing.
    pub(crate) fn credentials(&self) -> Credentials {
        if self.user.is_empty() || self.user == b"guest" && &self.password.0[..] == b"guest" {
            return Credentials::None;
        }
        Credentials::Password {
            user: Bytes::copy_from_slice(&self.user),
            password: self.password.clone(),
        }
    }
}

/// Why nobody is logged in.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SaslError {
    /// None of ours.
    Mechanism,
    /// The response is not what the mechanism says.
    Response,
}

/// Who the response to connection.start says that the client is: a name and a password.
pub(crate) fn read(mechanism: &[u8], response: &LongStr) -> Result<SaslResponse, SaslError> {
    match mechanism {
        b"PLAIN" => plain(&response.0),
        b"AMQPLAIN" => amqplain(response),
        // The certificate says who it is.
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

/// A table without its length: LOGIN and PASSWORD.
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
    fn both_mechanisms_name_the_user() {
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
    fn a_guest_presents_nothing() {
        assert!(SaslResponse::new(b"guest", b"guest").credentials().is_none());
        assert!(!SaslResponse::new(b"guest", b"secret").credentials().is_none());
    }

    #[test]
    fn responses_of_another_form_log_nobody_in() {
        let response = LongStr::from_static("guest");
        assert_eq!(read(b"PLAIN", &response), Err(SaslError::Response));
        assert_eq!(read(b"AMQPLAIN", &response), Err(SaslError::Response));
        assert_eq!(read(b"ANONYMOUS", &response), Err(SaslError::Mechanism));
    }
}
