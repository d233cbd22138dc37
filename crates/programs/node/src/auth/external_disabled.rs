//! Replaces `external` in the edge build.

use super::{AuthAttempt, AuthConfigError, BackendUnavailable, ExternalUser};
use config::AuthConfig;

/// An uninhabited type, because this build has no external backends.
pub(super) enum ExternalBackends {}

impl ExternalBackends {
    #[expect(clippy::unnecessary_wraps, reason = "the signature matches `external`")]
    pub(super) fn open(_: &AuthConfig) -> Result<Option<Self>, AuthConfigError> {
        Ok(None)
    }

    pub(super) fn applies_to(&self, _: &AuthAttempt) -> bool {
        match *self {}
    }

    pub(super) fn needs_signature(&self, _: &AuthAttempt) -> bool {
        match *self {}
    }

    pub(super) fn authenticate(
        &self,
        _: &AuthAttempt,
    ) -> Result<Option<ExternalUser>, BackendUnavailable> {
        match *self {}
    }
}
