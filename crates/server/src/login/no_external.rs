//! Replaces `external` in builds without the feature `external-login`.

use super::{Found, Setup, Silent, Visitor};
use crate::config::LoginKeys;

/// An uninhabited type, because this build has no external backends.
pub(super) enum External {}

impl External {
    #[expect(clippy::unnecessary_wraps, reason = "the signature matches `external`")]
    pub(super) fn open(_: &LoginKeys) -> Result<Option<Self>, Setup> {
        Ok(None)
    }

    pub(super) fn ask(&self, _: &Visitor) -> Result<Option<Found>, Silent> {
        match *self {}
    }
}
