//! The broker: answers every request of the vocabulary. It knows spaces, streams, queues and
//! sessions, and no protocol.
//!
//! ```text
//! desk         one per I/O worker: requests in, replies and deliveries out
//! router       who gets what: one index per space, routes cached by desk
//! publish      one message in: stored where it has a home, delivered once to each receiver
//! append, read batches in and out of partitions, by stream or view
//! follow       streams read message by message, as fast as a connection takes them
//! sessions     durable sessions: cursors, claims, takeover, wills
//! queues       references handed to consumers one by one
//! shares       subscriptions that share a queue; turns: who of several gets a message
//! replay       last values on their way to new subscriptions
//! cursors      group cursors: one place in a log, shared by members
//! retention    what goes out of sight, and the tick that sees to it; compaction: by key;
//!              purge: by request; holders: what may be held beyond it
//! pressure     no room on the disk or in memory: who is refused, who waits (parked)
//! burial       what queues give up, sent to where their dead letters go
//! deadlines    what is due at a time that may be far: rows of a table; later: messages that are
//!              published then
//! objects      streams, spaces, queues and bindings made and removed
//! state        the state behind one lock; open restores it
//! guard        who may do what; authorise: what a request needs; login: who clients are;
//!              bans: who is kept out; revocation: what ends when rights go; author: whose it is
//!              what lasts; audit: the log
//! makers       who has made what, for quotas; connects: how often clients come; exclusive: filters that one subscriber has alone
//! depths       what waits, and how far readers are behind, for those who watch; overview: of all
//!              tenants
//! admin        what the admin API needs besides
//! tenants      a broker for each tenant, and the desk that a connection stands at
//! listing      what there is, a part at a time; browse: records with their subjects
//! names        whose a log is, for tools
//! ```
//!
//! Locks, in the order in which they are taken: `core`, then `router`, then `last_values`, then the
//! guard's, then the audit log's. Publishes that store nothing take the router's lock for reading, and
//! only when their route is not cached.
//! Absent: sockets, files, clocks, threads, packets.

mod admin;
mod alias;
mod append;
mod audit;
mod author;
mod authorise;
mod bans;
mod browse;
mod burial;
mod compaction;
mod completion;
mod connects;
mod conns;
mod cursors;
mod deadlines;
mod depths;
mod desk;
mod exclusive;
mod follow;
mod guard;
mod holders;
mod home;
mod last_values;
mod later;
mod listing;
mod locate;
mod login;
mod makers;
mod message;
mod modules;
mod names;
mod objects;
mod open;
mod overview;
mod parked;
mod port;
mod pressure;
mod publish;
mod purge;
mod queues;
mod read;
mod replay;
mod retention;
mod revocation;
mod router;
mod sessions;
mod shares;
mod sparse;
mod state;
mod stats;
mod streams;
mod tenants;
mod timers;
mod turn;
mod turns;
mod unmaking;
mod views;

pub use admin::{ClientInfo, SessionStatus, SubscriptionStatus};
pub use audit::{Actor, AuditEvent, AuditRetention};
pub use browse::{OffsetMessages, PartitionReader};
pub use completion::BrokerEvent;
pub use depths::{ConsumerLag, ConsumerLags, LogBounds, QueueDepths};
pub use desk::BrokerHandle;
pub use holders::DroppedRecords;
pub use last_values::RetainedLimits;
pub use listing::{Page, PartitionLogs, QueueSummary, StreamSummary, exchange_name};
pub use login::{node_secret, put_first_user};
pub use names::{CATALOG_TABLE, LogOwner, log_owners};
pub use open::{Broker, BrokerOptions, DefaultStream, OpenError, Protocols, cluster_id};
pub use overview::{PerTenant, TenantStats};
pub use port::{AuthRequest, AuthResult, Authenticator, ConnectionSink, EventSender};
pub use security::{Ban, BanTarget, Change, ChangeError, Quota};
pub use shares::SharedSubscriptionConfig;
pub use stats::{BrokerStats, StatEntry};
pub use tenants::{
    OptionsFactory, TenantDispatcher, TenantError, TenantEventSender, TenantId, TenantPorts,
    Tenants,
};
pub use turns::BalanceStrategy;
