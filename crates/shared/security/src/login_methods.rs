//! The ways to log in that a listener accepts.

use serde::{Deserialize, Serialize};

/// A way to log in.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LoginMethod {
    /// No credentials, where the settings of `[security]` allow that.
    Anonymous,
    /// The name in a client certificate.
    Certificate,
    /// The password, secret, token or key of a built-in user.
    Builtin,
    /// The password file.
    PasswordFile,
    /// A NATS user JWT.
    OperatorMode,
    /// A JSON Web Token.
    Jwt,
    /// The HTTP authentication service.
    HttpAuth,
    /// The LDAP server.
    Ldap,
    /// Single sign-on to the console.
    Oidc,
}

/// The names in the configuration, in the order of [`LoginMethod`].
const NAMES: [&str; 9] = [
    "anonymous",
    "certificate",
    "builtin",
    "password_file",
    "operator_mode",
    "jwt",
    "http_auth",
    "ldap",
    "oidc",
];

/// A set of login methods. The default contains all.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, wire::Wire)]
pub struct LoginMethods {
    bits: u16,
}

impl Default for LoginMethods {
    fn default() -> Self {
        Self { bits: (1 << NAMES.len()) - 1 }
    }
}

impl LoginMethods {
    /// Returns the set with one method.
    pub const fn only(method: LoginMethod) -> Self {
        Self { bits: 1 << method as u16 }
    }

    /// Parses the names of methods. Returns `None` if one is unknown or the list is empty.
    pub fn parse(names: &[String]) -> Option<Self> {
        let mut bits: u16 = 0;
        for name in names {
            bits |= 1 << NAMES.iter().position(|known| known == name)?;
        }
        (bits != 0).then_some(Self { bits })
    }

    /// Returns the names of the methods.
    pub fn names(self) -> Vec<String> {
        let own = NAMES.into_iter().enumerate().filter(|(index, _)| self.bits & (1 << *index) != 0);
        own.map(|(_, name)| name.to_owned()).collect()
    }

    /// Returns `true` if the set contains the method.
    pub const fn allows(self, method: LoginMethod) -> bool {
        self.bits & Self::only(method).bits != 0
    }

    /// Returns `true` if every user who can log in with the `other` methods can do so with these.
    pub const fn covers(self, other: Self) -> bool {
        other.bits & !self.bits & !Self::only(LoginMethod::Anonymous).bits == 0
    }
}
