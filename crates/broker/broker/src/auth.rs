//! Authentication state, authorization, bans and the audit log.

pub(crate) mod audit;
pub(crate) mod authenticator;
pub(crate) mod authorizer;
pub(crate) mod bans;
pub(crate) mod caller;
pub(crate) mod creators;
pub(crate) mod denies;
pub(crate) mod inboxes;
pub(crate) mod permissions;
pub(crate) mod policy_store;
pub(crate) mod principal;
pub(crate) mod verified_login;

use std::sync::Arc;

use broker_api::ConnId;
use security::BanTarget;

use self::audit::AuditBatch;
use self::authenticator::AuthCompletion;
use self::authorizer::AffectedConnections;

/// Events that change the authentication or the permissions of connections, or end a write of the audit log.
#[derive(Debug)]
pub(crate) enum AuthEvent {
    /// The authenticator has returned a result.
    Authenticated(Box<AuthCompletion>),
    /// The policy has changed: the worker must check these connections again.
    Reauthorize(Arc<AffectedConnections>),
    /// The origins of a stream have changed: the worker must check its waiting readers again.
    ReauthorizeReaders,
    /// A ban was added: the worker must disconnect the clients that it matches.
    Banned(Arc<BanTarget>),
    /// The server disconnects this client.
    Kick(ConnId),
    /// The login of this client is outdated: it must connect again.
    Reconnect(ConnId),
    /// Audit events are stored. Contains their last offset in the audit stream, if that exists.
    AuditStored(Box<AuditBatch>, Option<u64>),
    /// The write of audit events has failed.
    AuditNotStored(Box<AuditBatch>),
    /// An alarm has changed. Contains the message for the subscribers.
    AlarmChanged(Arc<[u8]>),
}
