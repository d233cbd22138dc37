//! Authentication data and authorization, in one model for all protocols (ADR 19).
//!
//! ```text
//! pattern        glob patterns over subjects and resource names
//! name_regex     regular expressions over names and routing keys
//! key_condition  the expression of `unless-key`, with its variables
//! grant          allow|deny ACTIONS KIND PATTERN
//! tenant_name    the name of a tenant, and the tenants that protocols can have
//! user           users and roles, with their grants and credentials
//! account_user   the limits and further permissions of a NATS user JWT
//! change, edit   administrative changes to users, roles and quotas
//! tenant_admin   what the administrator of one tenant can see and change
//! ban            banned users, client ids and addresses
//! quota          resource and rate limits of users, roles and tenants
//! policy         all users and roles; resolves an identity to its permissions
//! permissions    the compiled permissions of one client, checked on every request
//! denial         the reason why a request is denied
//! rule           one compiled grant, and the limit on the work of one check
//! compiler       the rules and stream filters that the clients of a tenant share
//! copies         extends denies to the subjects of the server's own copies
//! cost           the memory and the steps of compiled grants, and their limits in a tenant
//! memory         estimates of memory, and the count of compiled permissions
//! credential     stored passwords, tokens and nkeys
//! generated      the form of the secrets and tokens that the server generates
//! password_hash  the hash formats of this server, Mosquitto, RabbitMQ and EMQX
//! login_methods  the ways to log in that a listener accepts
//! scram          the server side of SCRAM
//! ```
//!
//! This crate contains no I/O, clocks, randomness or protocol code.

mod account_user;
mod ban;
mod change;
mod compiler;
mod copies;
mod cost;
mod credential;
mod denial;
mod edit;
mod generated;
mod grant;
mod key_condition;
mod login_methods;
mod memory;
mod name_regex;
mod password_hash;
mod pattern;
mod permissions;
mod policy;
mod quota;
mod rule;
mod scram;
mod tenant_admin;
mod tenant_name;
mod user;

pub use account_user::{AccountUser, QueuePermission, ResponsePermission};
pub use ban::{Ban, BanError, BanTarget, Bans, IpNet};
pub use change::{Change, ChangeError, Grantee};
pub use compiler::PermissionsCompiler;
pub use copies::Origin;
pub use cost::CheckCost;
pub use credential::{
    Credential, CredentialError, Mechanism, SALT_BYTES, SCRAM_ITERATIONS, check_new_password,
};
pub use denial::Denial;
pub use edit::Edit;
pub use generated::{generated_secret, is_generated_secret};
pub use grant::{Action, Actions, Effect, Grant, GrantError, ResourceKind};
pub use key_condition::KeyCondition;
pub use login_methods::{LoginMethod, LoginMethods};
pub use name_regex::{NameRegex, RegexError};
pub use password_hash::PasswordHash;
pub use pattern::{Pattern, PatternError, Symbol};
pub use permissions::{Decision, Explanation, FilterCoverage, Permissions, is_service_stream};
pub use policy::{ADMIN, ANONYMOUS, AccessPolicy, AccessPolicyError, EVERYONE, Identity};
pub use quota::{Quota, RateLimit};
pub use scram::{ScramError, ScramServer};
pub use tenant_admin::{TenantAdministrator, is_tenant_area};
pub use tenant_name::{DEFAULT_TENANT, TenantName};
pub use user::{Role, User, UserError, check_name, is_service_name};
