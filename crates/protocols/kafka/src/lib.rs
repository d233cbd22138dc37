//! Kafka sessions and the group coordinator, as state machines without I/O.
//!
//! ```text
//! session           reads frames and sends responses in request order
//! dispatch, handler selects the handler of a request; the interface of handlers
//! task              runs the handlers that are written as `async fn`
//! versions          ApiVersions
//! metadata, cluster, topics, describe_topics      presents streams as topics
//! topic_config, describe_configs, alter_configs   presents stream settings as topic configs
//! settings          the configs of the brokers, groups and client ids, and their coordinator
//! partitions, quorum                              administration of partitions and replicas
//! fetch_session     incremental fetch sessions
//! read_replica      sends a consumer to the replica in its zone
//! produce, fetch, list_offsets, delete_records    moves record batches without decoding them
//! producer_order    keeps an idempotent producer's batches behind one that has failed
//! find_coordinator, init_producer_id              coordinator lookup and producer IDs
//! group_requests, offset_commit, offset_fetch     forwards group requests to the coordinator
//! group             the group coordinator: consumer groups and their offsets
//! transaction, transaction_admin                  forwards transaction requests to the coordinator
//! consumer_heartbeat                              heartbeats of consumer and share groups
//! share_fetch, share_session, share_admin         share groups on the broker's shared consumers
//! internal          messages between sessions and the coordinator
//! group_admin       group administration for the admin API
//! sasl              authentication
//! acls, scram_users, client_quotas                permissions, credentials and quotas
//! error             maps broker errors to Kafka error codes
//! ```
//!
//! This crate does not parse record batches beyond their header.

mod acls;
mod alter_configs;
mod client_id_quotas;
mod client_quotas;
mod cluster;
mod consumer_heartbeat;
mod delete_records;
mod describe_configs;
mod describe_topics;
mod dispatch;
mod error;
mod fetch;
mod fetch_session;
mod find_coordinator;
pub mod group;
mod group_admin;
mod group_requests;
mod handler;
mod init_producer_id;
mod internal;
mod list_offsets;
mod metadata;
mod name_pattern;
mod offset_commit;
mod offset_delete;
mod offset_fetch;
mod partitions;
mod placement;
mod produce;
mod producer_order;
mod quorum;
mod read_replica;
mod reassignments;
mod resume_offsets;
mod sasl;
mod scram_users;
mod session;
mod settings;
mod share_admin;
mod share_fetch;
mod share_session;
mod task;
mod topic_config;
mod topics;
mod transaction;
mod transaction_admin;
mod versions;

pub use group_admin::KafkaGroupAdmin;
pub use session::KafkaSession;
pub use settings::Settings;
pub use topic_config::with_remote_configs;
pub use versions::advertised;

use broker_api::{Coordinator, Now, Peer, Protocol, Session};

/// The name under which the group coordinator is registered.
pub const GROUP_MODULE: &str = "kafka-groups";

/// The topic that shows the committed offsets.
const OFFSETS_TOPIC: &str = "__consumer_offsets";

/// The Kafka protocol, for the server's registry.
#[derive(Clone, Copy, Debug, Default)]
pub struct Kafka;

impl Protocol for Kafka {
    fn name(&self) -> &'static str {
        "kafka"
    }

    fn port(&self) -> u16 {
        9092
    }

    fn shard_routing(&self) -> broker_api::ShardRouting {
        broker_api::ShardRouting { works_without_home: true, ..broker_api::ShardRouting::default() }
    }

    fn survives_failover(&self) -> bool {
        true
    }

    fn open(&self, now: Now, peer: Peer) -> Box<dyn Session> {
        Box::new(KafkaSession::new(now, peer))
    }

    fn group_admin(&self) -> Option<Box<dyn broker_api::GroupAdmin>> {
        Some(Box::new(KafkaGroupAdmin))
    }

    fn coordinators(&self, seed: broker_api::Seed) -> Vec<Box<dyn Coordinator>> {
        let settings = Settings::default();
        vec![
            Box::new(group::GroupCoordinator::with_settings(seed, settings.clone())),
            Box::new(settings::coordinator::SettingsCoordinator::new(settings)),
        ]
    }
}
