//! Integration tests of the broker.
//!
//! Most modules drive a [`harness::TestBroker`] on the in-memory engine. `exactly_once` runs MQTT
//! sessions on the journal and crashes it at every step.

#![expect(
    clippy::unwrap_used,
    clippy::wildcard_enum_match_arm,
    unreachable_pub,
    reason = "tests panic on unexpected values and export nothing"
)]

#[macro_use]
mod harness;

mod audit;
mod authorization;
mod background;
mod backpressure;
mod bans;
mod bounded_steps;
mod broadcasts;
mod bucket_streams;
mod catch_up;
mod cold_reads;
mod compaction;
mod create_rollback;
mod dead_letters;
mod delayed;
mod denies;
mod deny_matrix;
mod durable_timers;
mod encoding;
mod exactly_once;
mod exclusive;
mod group_captures;
mod impersonation;
mod large_batches;
mod lifecycle;
mod listing;
mod order;
mod permission_turns;
mod pin_limit;
mod protocol_tenants;
mod publish;
mod publish_batches;
mod purge;
mod queue_depths;
mod queue_dispatch;
mod queue_expiry;
mod queue_guarantees;
mod queue_limits;
mod queues;
mod quotas;
mod renewal;
mod replica_reads;
mod retained;
mod retention;
mod revocation;
mod revoked_deliveries;
mod sessions;
#[cfg(feature = "cluster")]
mod shards;
mod shared_consumers;
mod shared_subscriptions;
mod state_limits;
mod stream_permissions;
mod tail;
mod temporary_destinations;
mod tenants;
mod unknown_outcome;
mod view_offsets;
mod view_offsets_model;
mod views;
mod wills;
mod write_records;
mod write_scopes;
