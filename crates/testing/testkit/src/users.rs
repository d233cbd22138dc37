//! An authenticator without threads or slow hashes.

use broker::{AuthRequest, AuthResult, Authenticator};
use broker_api::{ConnId, Credentials};
use bytes::Bytes;
use security::{AccessPolicy, Identity};

/// The password of every user.
pub const PASSWORD: &str = "secret";

/// Accepts the users of the policy with [`PASSWORD`], or with a signature of one of their keys.
pub(crate) struct TestAuthenticator;

fn verify(policy: &AccessPolicy, credentials: &Credentials) -> Option<Identity> {
    if let Credentials::Nkey { key, nonce, signature } = credentials {
        let (user, _) = policy.user_with(key, |known| known.is_signature(nonce, signature))?;
        return Some(Identity::builtin(&user.name));
    }

    let Credentials::Password { user, password } = credentials else { return None };
    let user = policy.user(str::from_utf8(user).ok()?)?;
    (password.0 == PASSWORD).then(|| Identity::builtin(&user.name))
}

impl Authenticator for TestAuthenticator {
    fn authenticate(&self, attempt: AuthRequest, done: Box<dyn FnOnce(AuthResult) + Send>) {
        done(match verify(&attempt.policy, &attempt.request.credentials) {
            Some(identity) => AuthResult::Success(identity, Bytes::new()),
            None => AuthResult::Failure(None),
        });
    }

    fn on_disconnect(&self, _: ConnId) {}

    fn has_users(&self, _: &AccessPolicy) -> bool {
        true
    }
}
