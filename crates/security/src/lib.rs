//! Who may do what, as one model for all protocols (ADR 19).
//!
//! ```text
//! pattern     the one glob grammar, over subjects and names alike
//! grant       allow|deny ACTIONS KIND PATTERN
//! user        users and roles: who has which grants and which credentials
//! change      what administrators do to them; ban: who is kept out whatever it may do
//! edit        changes of a part of a user
//! quota       what someone may take at most
//! policy      all users and roles; from an identity to what it may do
//! access      what one client may do: asked for every request
//! crypt       hashes of password files
//! credential  what proves a user, at rest
//! scram       the server's half of SCRAM
//! ```
//!
//! Absent: I/O, clocks, randomness, protocols.

mod ban;
mod change;
mod credential;
mod edit;
mod grant;
mod password_hash;
mod pattern;
mod permissions;
mod policy;
mod quota;
mod scram;
mod user;

pub use ban::{Ban, BanError, BanTarget, Bans, IpNet};
pub use change::{Change, ChangeError, Grantee};
pub use credential::{Credential, CredentialError, Mechanism, SALT_BYTES, SCRAM_ITERATIONS};
pub use edit::Edit;
pub use grant::{Action, Actions, Effect, Grant, GrantError, ResourceKind};
pub use password_hash::PasswordHash;
pub use pattern::{Pattern, PatternError, Symbol};
pub use permissions::{Decision, Explanation, FilterCoverage, Permissions};
pub use policy::{ADMIN, ANONYMOUS, Identity, Policy, PolicyError};
pub use quota::Quota;
pub use scram::{ScramError, ScramServer};
pub use user::{Role, User, UserError, check_name};
