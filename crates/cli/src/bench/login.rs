//! Who the load generator is to the server. The password never stands in an argument.

use std::fs;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;

use super::{BenchError, Options};

/// The variable of the environment that may hold the password.
const PASSWORD_VARIABLE: &str = "ROBUST_PASSWORD";

/// A user and a password.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct Credentials {
    pub(crate) user: String,
    pub(crate) password: String,
}

impl std::fmt::Debug for Credentials {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Login").field("user", &self.user).finish_non_exhaustive()
    }
}

impl Credentials {
    /// Reads what the options point to; `None` without a user.
    pub(super) fn read(options: &Options) -> Result<Option<Self>, BenchError> {
        let Some(user) = options.user.clone() else { return Ok(None) };
        let password = match &options.password_file {
            Some(file) => {
                let text = fs::read_to_string(file)
                    .map_err(BenchError::io(format!("cannot read {}", file.display())))?;
                text.lines().next().unwrap_or_default().to_owned()
            }
            None => std::env::var(PASSWORD_VARIABLE).map_err(|_| {
                BenchError::Options(format!("--user needs --password-file, or {PASSWORD_VARIABLE}"))
            })?,
        };
        Ok(Some(Self { user, password }))
    }

    /// The credentials of the scheme Basic (RFC 7617).
    pub(super) fn basic(&self) -> String {
        BASE64_STANDARD.encode(format!("{}:{}", self.user, self.password))
    }

    /// The message of the mechanism PLAIN (RFC 4616).
    pub(super) fn plain(&self) -> Vec<u8> {
        format!("\0{}\0{}", self.user, self.password).into_bytes()
    }
}

#[cfg(test)]
mod tests {
    use super::Credentials;

    #[test]
    fn the_password_is_not_shown() {
        let login = Credentials { user: "ann".to_owned(), password: "secret".to_owned() };
        assert!(!format!("{login:?}").contains("secret"));
        assert_eq!(login.plain(), b"\0ann\0secret");
    }
}
