//! The lists from which clients learn what a server of the announced version can do.

use serde_json::{Value, json};

/// The feature flags without which RabbitMQ 4.1 does not start. Clients take them for granted.
const REQUIRED_FLAGS: &str = "classic_mirrored_queue_version classic_queue_type_delivery_support \
    direct_exchange_routing_v2 drop_unroutable_metric empty_basic_get_metric feature_flags_v2 \
    implicit_default_bindings listener_records_in_ets maintenance_mode_status message_containers \
    quorum_queue restart_streams stream_filtering stream_queue \
    stream_sac_coordinator_unblock_group stream_single_active_consumer \
    stream_update_config_command tracking_records_in_ets user_limits virtual_host_metadata";
/// The further flags that a new node of RabbitMQ 4.1 enables.
const STABLE_FLAGS: &str = "detailed_queues_endpoint message_containers_deaths_v2 \
    quorum_queue_non_voters rabbit_exchange_type_local_random rabbitmq_4.0.0 rabbitmq_4.1.0";
/// The features that RabbitMQ 4.1 has deprecated, and that work here.
const DEPRECATED: &str = "amqp_address_v1 global_qos management_metrics_collection \
    queue_master_locator transient_nonexcl_queues";

pub(crate) fn feature_flags() -> Vec<Value> {
    let view = |name: &str, stability: &str, require_level: &str| {
        json!({
            "name": name, "desc": "", "doc_url": "", "state": "enabled", "stability": stability,
            "require_level": require_level, "experiment_level": "supported", "callbacks": [],
            "provided_by": "rabbit",
        })
    };
    let required = REQUIRED_FLAGS.split(' ').map(|name| view(name, "required", "hard"));
    required.chain(STABLE_FLAGS.split(' ').map(|name| view(name, "stable", "none"))).collect()
}

/// Returns `true` if a feature flag is enabled.
pub(crate) fn is_enabled(name: &str) -> bool {
    REQUIRED_FLAGS.split(' ').chain(STABLE_FLAGS.split(' ')).any(|flag| flag == name)
}

pub(crate) fn deprecated_features() -> Vec<Value> {
    let view = |name| {
        json!({
            "name": name, "desc": "", "doc_url": "", "state": "permitted",
            "deprecation_phase": "permitted_by_default", "provided_by": "rabbit",
        })
    };
    DEPRECATED.split(' ').map(view).collect()
}

pub(crate) fn exchange_types() -> Value {
    amqp::rules::exchange_types().iter().map(|name| enabled(name, "exchange")).collect()
}

pub(crate) fn auth_mechanisms() -> Value {
    let names = ["PLAIN", "AMQPLAIN", "ANONYMOUS", "EXTERNAL"];
    names.into_iter().map(|name| enabled(name, "SASL mechanism")).collect()
}

fn enabled(name: &str, kind: &str) -> Value {
    json!({ "name": name, "description": format!("{name} {kind}"), "enabled": true })
}
