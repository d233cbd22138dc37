//! The interface to the services that clients call through the broker (ADR 53).

use std::net::IpAddr;
use std::sync::Arc;

use broker_api::{ClientLabel, ConnId, LoggedClient, RequestError, ServiceCall};
use bytes::Bytes;
use model::budget::MemoryAccount;
use model::record::Record;
use security::{Identity, Permissions, TenantName};

use super::principal::Principal;

/// The client on whose behalf a service acts.
#[derive(Clone, Debug)]
pub struct CallerInfo {
    /// The tenant's name.
    pub tenant: TenantName,
    /// The authenticated identity.
    pub identity: Arc<Identity>,
    /// The client id, or empty.
    pub client: Bytes,
    /// The permissions at the time of the call.
    pub permissions: Arc<Permissions>,
    /// The client's address, if it is connected through the network.
    pub address: Option<IpAddr>,
    /// The tenant's memory account.
    pub memory: Arc<MemoryAccount>,
}

impl CallerInfo {
    /// Encodes the identity for storage, so that work can continue after a restart with
    /// [`crate::TenantBroker::restore_caller`]. The scope and the expiry of a credential are not
    /// stored, so the service must also authorize the work when it accepts it.
    pub fn encode(&self) -> Bytes {
        self.principal().encode(&self.permissions)
    }

    /// Like [`Self::encode`], with the scope of the credential, for work that is authorized again
    /// whenever it runs.
    pub fn encode_with_scope(&self) -> Bytes {
        self.principal().encode_with_client()
    }

    /// Describes the caller for a log line.
    pub fn logged_client(&self) -> LoggedClient {
        ClientLabel::new(&self.client, self.identity.user.as_bytes(), &self.tenant).at(self.address)
    }

    pub(crate) fn principal(&self) -> Principal {
        Principal {
            identity: self.identity.clone(),
            client: self.client.clone(),
            address: self.address,
        }
    }
}

/// Receives the result of a call to a service, on any thread.
pub type ServiceCompletion = Box<dyn FnOnce(Result<Record, RequestError>) + Send>;

/// Executes calls to services. An implementation can use threads and sockets.
pub trait ServiceHost: Send + Sync {
    /// Starts a call and passes its result to `done`. Must not block.
    fn call(&self, conn: ConnId, caller: CallerInfo, call: ServiceCall, done: ServiceCompletion);

    /// Tells the calls of a closed connection that nobody waits for their results.
    fn on_disconnect(&self, conn: ConnId);
}

model::opaque_debug!(dyn ServiceHost);
