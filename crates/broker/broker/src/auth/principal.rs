//! The identity that is stored with retained messages and wills. These messages are authorized
//! again on delivery, which can be long after the publisher disconnected, or after a restart.
//!
//! ```text
//! [user][flags: built-in][client id, if a grant refers to it]
//! then, for externally authenticated users: ["r" role name]* ["g" grant]*
//! then, if a grant refers to it: ["a" address]
//! then, for the creator of a route whose credential has a scope: ["S"] ["s" role name]*
//! ```

use std::net::IpAddr;
use std::sync::Arc;

use bytes::Bytes;
use catalog::row::{Reader, Writer};
use security::{Identity, Permissions};

/// An authenticated client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Principal {
    pub(crate) identity: Arc<Identity>,
    /// The client id.
    pub(crate) client: Bytes,
    /// The client's address, if it is known.
    pub(crate) address: Option<IpAddr>,
}

/// Returns the user name of a client. It is empty if the client is anonymous.
pub(crate) fn user_name(principal: Option<&Principal>) -> &str {
    principal.map_or("", |principal| &*principal.identity.user)
}

impl Principal {
    /// Encodes the principal for storage with a message. The client id is omitted unless a grant
    /// refers to it, so an anonymous client usually encodes as an empty row.
    pub(crate) fn encode(&self, permissions: &Permissions) -> Bytes {
        let client = if permissions.depends_on_client_id() { &self.client[..] } else { b"" };
        let address = if permissions.depends_on_address() { self.address } else { None };
        // The credential's scope was checked when the message was published.
        self.encode_as(client, address, None)
    }

    /// Encodes the principal with its client id, to which a later grant can refer, and its scope.
    pub(crate) fn encode_with_client(&self) -> Bytes {
        self.encode_as(&self.client, self.address, self.identity.scope.as_deref())
    }

    /// Encodes the identity with the given client id, address and scope. After the fixed fields,
    /// each text begins with a tag: `r` for a role, `g` for a grant, `a` for the address, `S` for
    /// the start of a scope, and `s` for a role in it. An anonymous client without an id is an
    /// empty row.
    fn encode_as(&self, client: &[u8], address: Option<IpAddr>, scope: Option<&[String]>) -> Bytes {
        // The tenant is implied by where the row is stored.
        let Identity { user, roles, grants, builtin, .. } = &*self.identity;
        if self.identity.is_anonymous() && client.is_empty() {
            return Bytes::new();
        }

        let mut row = Writer::default().bytes(user.as_bytes()).flags(&[*builtin]).bytes(client);
        if !self.identity.is_anonymous() {
            let roles = roles.iter().map(|role| format!("r{role}"));
            let grants = grants.iter().map(|grant| format!("g{grant}"));
            let address = address.map(|address| format!("a{address}"));
            for text in roles.chain(grants).chain(address) {
                row = row.bytes(text.as_bytes());
            }
        }

        if let Some(scope) = scope {
            row = row.bytes(b"S");
            for role in scope {
                row = row.bytes(format!("s{role}").as_bytes());
            }
        }
        row.finish()
    }

    /// Decodes a non-empty row. Returns `None` if the row is malformed.
    pub(crate) fn decode(row: Bytes) -> Option<Self> {
        let mut row = Reader::new(row).ok()?;
        let user = String::from_utf8(row.bytes().ok()?.to_vec()).ok()?;
        let [builtin] = row.flags().ok()?;
        let client = Bytes::copy_from_slice(&row.bytes().ok()?);
        if user.is_empty() {
            return Some(Self { identity: Identity::anonymous().into(), client, address: None });
        }

        let mut roles = Vec::new();
        let mut grants = Vec::new();
        let mut address = None;
        let mut scope: Option<Vec<String>> = None;
        while !row.is_done() {
            let text = String::from_utf8(row.bytes().ok()?.to_vec()).ok()?;
            match text.split_at_checked(1)? {
                ("r", role) => roles.push(role.to_owned()),
                ("g", grant) => grants.push(grant.parse().ok()?),
                ("a", text) => address = Some(text.parse().ok()?),
                ("S", "") => scope = Some(Vec::new()),
                ("s", role) => scope.as_mut()?.push(role.to_owned()),
                _ => return None,
            }
        }

        let user = user.into();
        let roles = roles.into();
        let grants = grants.into();
        let scope = scope.map(Into::into);
        let identity = Identity { user, roles, grants, builtin, scope, ..Identity::anonymous() };
        Some(Self { identity: identity.into(), client, address })
    }
}

#[cfg(test)]
mod tests {
    use security::{AccessPolicy, Role};

    use super::*;

    fn round_trip(principal: &Principal, permissions: &Permissions) -> Principal {
        Principal::decode(principal.encode(permissions)).expect("an encoded principal decodes")
    }

    #[test]
    fn principal_round_trips() {
        let mut policy = AccessPolicy::default();
        let known = Identity {
            roles: vec!["r".to_owned()].into(),
            grants: vec!["allow publish subject a/**".parse().expect("a grant")].into(),
            ..Identity { builtin: false, ..Identity::builtin("ada") }
        };
        for identity in [known, Identity::builtin("ada"), Identity::anonymous()] {
            let principal = Principal {
                identity: identity.into(),
                client: Bytes::from_static(b"pump-7"),
                address: None,
            };
            let permissions = policy.permissions(&principal.identity, &principal.client);
            if !principal.identity.is_anonymous() {
                let without = Principal { client: Bytes::new(), ..principal.clone() };
                assert_eq!(
                    round_trip(&principal, &permissions),
                    without,
                    "no grant refers to the client id"
                );
            }
            for name in ["r", "anonymous"] {
                let grants = vec!["allow publish subject c/${client}".parse().expect("a grant")];
                policy.put_role(Role { name: name.to_owned(), grants }).expect("room");
            }
            let permissions = policy.permissions(&principal.identity, &principal.client);
            if permissions.depends_on_client_id() {
                assert_eq!(round_trip(&principal, &permissions), principal);
            }
        }
    }

    #[test]
    fn creator_keeps_the_scope_of_its_credential() {
        for scope in [vec![], vec!["readers".to_owned()]] {
            let identity = Identity { scope: Some(scope.into()), ..Identity::builtin("ada") };
            let creator =
                Principal { identity: identity.into(), client: "c".into(), address: None };
            assert_eq!(Principal::decode(creator.encode_with_client()), Some(creator));
        }
    }

    #[test]
    fn anonymous_principal_encodes_as_empty_row() {
        let identity = Identity::anonymous().into();
        let principal = Principal { identity, client: Bytes::from_static(b"x"), address: None };
        let permissions =
            AccessPolicy::default().permissions(&principal.identity, &principal.client);
        assert!(principal.encode(&permissions).is_empty());
    }
}
