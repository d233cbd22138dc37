//! Who published something that lasts: last values and wills are asked for again when they go out,
//! which may be long after their publisher has gone, and over a restart.
//!
//! ```text
//! [user][flags: built-in][client, if a grant names it] and for users that others know:
//! ["r" name of a role]* ["g" grant]*
//! ```

use std::sync::Arc;

use bytes::Bytes;
use meta::row::{Reader, Writer};
use security::{Identity, Permissions};

/// A client that was let in.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Principal {
    pub(crate) identity: Arc<Identity>,
    /// What it calls itself.
    pub(crate) client: Bytes,
}

impl Principal {
    /// As kept with what it published; empty for one that did not log in. What the client calls
    /// itself is left out as long as no grant asks for it.
    pub(crate) fn encode(&self, permissions: &Permissions) -> Bytes {
        let client = if permissions.depends_on_client_id() { &self.client[..] } else { b"" };
        // What an author published is its tenant's. What was within a scope was allowed, and what proved
        // the user held; later it is the user's rights that count.
        let Identity { user, roles, grants, builtin, .. } = &*self.identity;
        if self.identity.is_anonymous() && client.is_empty() {
            return Bytes::new();
        }
        let mut row = Writer::default().bytes(user.as_bytes()).flags(&[*builtin]).bytes(client);
        if !self.identity.is_anonymous() {
            let roles = roles.iter().map(|role| format!("r{role}"));
            for text in roles.chain(grants.iter().map(|grant| format!("g{grant}"))) {
                row = row.bytes(text.as_bytes());
            }
        }
        row.finish()
    }

    /// From that, unless it was empty; `None` if it cannot be read.
    pub(crate) fn decode(row: Bytes) -> Option<Self> {
        let mut row = Reader::new(row).ok()?;
        let user = String::from_utf8(row.bytes().ok()?.to_vec()).ok()?;
        let [builtin] = row.flags().ok()?;
        let client = Bytes::copy_from_slice(&row.bytes().ok()?);
        if user.is_empty() {
            return Some(Self { identity: Identity::anonymous().into(), client });
        }
        let (mut roles, mut grants) = (Vec::new(), Vec::new());
        while !row.is_done() {
            let text = String::from_utf8(row.bytes().ok()?.to_vec()).ok()?;
            match text.split_at_checked(1)? {
                ("r", role) => roles.push(role.to_owned()),
                ("g", grant) => grants.push(grant.parse().ok()?),
                _ => return None,
            }
        }
        let (user, roles, grants) = (user.into(), roles.into(), grants.into());
        let identity = Identity { user, roles, grants, builtin, ..Identity::anonymous() };
        Some(Self { identity: identity.into(), client })
    }
}

/// An author that many may share; `None` did not log in.
pub(crate) type By = Option<Arc<Principal>>;

#[cfg(test)]
mod tests {
    use security::{Policy, Role};

    use super::*;

    fn round_trip(principal: &Principal, permissions: &Permissions) -> Principal {
        Principal::decode(principal.encode(permissions)).expect("it was written")
    }

    #[test]
    fn an_author_comes_back_from_its_row() {
        let mut policy = Policy::default();
        let known = Identity {
            roles: vec!["r".to_owned()].into(),
            grants: vec!["allow publish subject a/**".parse().expect("a grant")].into(),
            ..Identity { builtin: false, ..Identity::builtin("ada") }
        };
        for identity in [known, Identity::builtin("ada"), Identity::anonymous()] {
            let principal =
                Principal { identity: identity.into(), client: Bytes::from_static(b"pump-7") };
            let permissions = policy.permissions(&principal.identity, &principal.client);
            if !principal.identity.is_anonymous() {
                let without = Principal { client: Bytes::new(), ..principal.clone() };
                assert_eq!(
                    round_trip(&principal, &permissions),
                    without,
                    "no grant names the client"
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
    fn one_that_did_not_log_in_takes_no_room() {
        let identity = Identity::anonymous().into();
        let principal = Principal { identity, client: Bytes::from_static(b"x") };
        let permissions = Policy::default().permissions(&principal.identity, &principal.client);
        assert!(principal.encode(&permissions).is_empty());
    }
}
