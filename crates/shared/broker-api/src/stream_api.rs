//! The broker's part of a stream API that a session serves itself, such as JetStream (ADR 55).

use std::collections::BTreeMap;
use std::sync::Arc;

use model::record::Address;
use security::TenantName;

use crate::GetRecords;

/// A step of a call. The address is the subject that the client has sent the call to.
#[derive(Debug, wire::Wire)]
pub enum ApiCall {
    /// Admits a call. Reply: `Done`, `Error(PermissionDenied)` if a deny grant forbids the address,
    /// or `Error(Reserved)` if the tenant is one of [`StreamLimits::disabled_tenants`].
    Admit(Address),
    /// Admits a call and reads records, which saves a request. Reply: as for
    /// [`crate::ReadRequest::Records`], or `Error(Reserved)`. If a deny grant forbids the address,
    /// the reply is `Done` and follows a [`crate::Notice::PublishDenied`].
    Get(Address, GetRecords),
    /// Checks the permission for a change of a stream. A session sends it if the lookup before the
    /// change was denied, so that the audit log names the change. Reply: `Done` or `Error`.
    Attempt(security::Action, crate::StreamRef),
    /// Counts a completed call. Reply: `Done`.
    Count {
        /// `true` if the response was an error.
        failed: bool,
    },
}

/// The server's limits on the streams of each tenant. They apply in addition to quotas.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StreamLimits {
    /// The tenants that cannot use the stream API.
    pub disabled_tenants: Vec<TenantName>,
    /// Maximum number of streams, without internal ones.
    pub streams: Option<u64>,
    /// Maximum number of shared consumers of one partition.
    pub consumers: Option<u64>,
    /// The total size of the memory streams at which they reject records, in bytes.
    pub memory_bytes: Option<u64>,
    /// The total size of the other streams at which they reject records, in bytes.
    pub disk_bytes: Option<u64>,
    /// The highest size limit that the stream API can give to a memory stream, in bytes.
    pub memory_stream_bytes: Option<u64>,
    /// The highest size limit that the stream API can give to another stream, in bytes.
    pub disk_stream_bytes: Option<u64>,
    /// `true` if the stream API must give a size limit to each stream.
    pub requires_max_bytes: bool,
    /// `true` if a request to delete a record fails unless it waives overwriting the record.
    pub rejects_erase: bool,
    /// The highest limit on unacknowledged records that the stream API can give to a consumer.
    pub max_pending: Option<u32>,
    /// The highest limit on the records of one pull that the stream API can give to a consumer.
    pub max_pull_records: Option<u32>,
    /// The limits that replace these in some tenants, by the name of the tenant.
    pub tenants: Arc<BTreeMap<TenantName, Self>>,
}

impl StreamLimits {
    /// Returns the limits that apply in a tenant.
    pub fn of_tenant(&self, tenant: &TenantName) -> &Self {
        self.tenants.get(tenant).unwrap_or(self)
    }
}

/// The calls of a tenant since the server started, and the lower of its limits and its quotas.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, wire::Wire)]
pub struct ApiAccount {
    /// The number of completed calls.
    pub calls: u64,
    /// The number of these calls that have failed.
    pub failed_calls: u64,
    /// Maximum number of streams.
    pub max_streams: Option<u64>,
    /// Maximum size of the memory streams in bytes.
    pub max_memory_bytes: Option<u64>,
    /// Maximum size of the other streams in bytes.
    pub max_disk_bytes: Option<u64>,
}
