//! Metrics under the names of other systems, so that their dashboards work unchanged.
//!
//! The tables have one row for each name that the best-known dashboards query. A row maps the name
//! to a value, or explains why there is no equivalent. The endpoint and the reference page are both
//! generated from the rows.

#[cfg(feature = "standard")]
mod rabbitmq;

use std::fmt;
use std::sync::Arc;

use broker::{ConsumerLag, ConsumerLags, LogBounds, TenantStats};
use driver::{CloseLabel, GuaranteeLabel, LoginLabel, ProtocolTotals, ReasonLabel};
use prometheus_client::collector::Collector;
use prometheus_client::encoding::DescriptorEncoder;
use prometheus_client::registry::Registry;

use super::encoder::{Family, MetricsEncoder};
use super::{lag_seconds, totals};
use crate::{NodeServices, ServerStatus, Services};
use node::os::process;
use node::registry::protocols;

/// Maximum number of group and partition pairs in a response.
const LAGS: usize = 100;
/// Maximum number of partitions in a response.
const PARTITIONS: usize = 300;

/// A system whose metric names are emulated.
#[derive(Debug)]
struct System {
    /// The value of `?compat=`.
    name: &'static str,
    /// The protocol whose clients are counted.
    protocol: &'static str,
    /// The supported dashboards.
    #[cfg_attr(not(test), expect(dead_code, reason = "a test writes it to the reference page"))]
    dashboards: &'static str,
    /// Constant labels by which those dashboards filter.
    common: &'static [(&'static str, &'static str)],
    rows: &'static [Row],
}

/// One metric, with spaces between its names. A trailing `*` stands for all names with that prefix.
#[derive(Debug)]
struct Row {
    name: &'static str,
    /// The meaning of the metric on this server, or the reason for its absence.
    description: &'static str,
    mapping: Mapping,
}

/// Iterates over all names, each with its row.
fn by_name(rows: &[Row]) -> impl Iterator<Item = (&'static str, &Row)> {
    rows.iter().flat_map(|row| row.name.split(' ').map(move |name| (name, row)))
}

#[derive(Debug)]
enum Mapping {
    Counter(fn(&MetricsSnapshot<'_>) -> u64),
    Gauge(fn(&MetricsSnapshot<'_>) -> u64),
    /// A gauge with several labeled samples.
    Samples(fn(&MetricsSnapshot<'_>, &mut Family<'_>) -> fmt::Result),
    /// No equivalent exists.
    Absent,
}

const fn counter(
    name: &'static str,
    description: &'static str,
    read: fn(&MetricsSnapshot<'_>) -> u64,
) -> Row {
    Row { name, description, mapping: Mapping::Counter(read) }
}

const fn gauge(
    name: &'static str,
    description: &'static str,
    read: fn(&MetricsSnapshot<'_>) -> u64,
) -> Row {
    Row { name, description, mapping: Mapping::Gauge(read) }
}

const fn samples(
    name: &'static str,
    description: &'static str,
    write: fn(&MetricsSnapshot<'_>, &mut Family<'_>) -> fmt::Result,
) -> Row {
    Row { name, description, mapping: Mapping::Samples(write) }
}

const fn absent(name: &'static str, description: &'static str) -> Row {
    Row { name, description, mapping: Mapping::Absent }
}

/// The values that the rows read, collected once per request.
struct MetricsSnapshot<'a> {
    services: &'a NodeServices,
    /// The counters of the system's protocol.
    totals: &'a ProtocolTotals,
    /// The totals of all tenants.
    all: TenantStats,
    /// Consumer lag. Like the log bounds, it covers only the default tenant, because these
    /// dashboards have no tenant label.
    lags: ConsumerLags,
    ends: Vec<LogBounds>,
}

impl<'a> MetricsSnapshot<'a> {
    /// Returns `None` if this build does not include the system's protocol.
    fn new(status: &ServerStatus, services: &'a Services, system: &System) -> Option<Self> {
        let index = services.protocols.iter().position(|protocol| *protocol == system.protocol)?;
        Some(Self {
            services: &services.node,
            totals: services.counters.protocols.get(index)?,
            all: totals::last(status, services),
            lags: services.broker.consumer_lags(LAGS),
            ends: services.broker.log_bounds(PARTITIONS),
        })
    }
}

impl MetricsSnapshot<'_> {
    fn published(&self) -> u64 {
        GuaranteeLabel::ALL.iter().map(|(guarantee, _)| self.totals.published(*guarantee)).sum()
    }

    fn closed(&self) -> u64 {
        read(&self.totals.connections_accepted).saturating_sub(self.totals.open())
    }

    fn logins(&self) -> u64 {
        LoginLabel::ALL.iter().map(|(login, _)| self.totals.logins(*login)).sum()
    }

    fn rejected(&self) -> u64 {
        ReasonLabel::ALL.iter().map(|(reason, _)| self.totals.rejected(*reason)).sum()
    }

    /// Returns the number of sessions without a connection.
    fn offline_sessions(&self) -> u64 {
        self.all.stats.sessions.saturating_sub(self.totals.open())
    }

    fn uptime(&self) -> u64 {
        self.services.monitor.uptime().as_secs()
    }

    /// Counts the nodes of the cluster. A single node counts itself.
    fn nodes(&self) -> NodeCounts {
        let Some(topology) = self.services.config.node().topology.get() else {
            return NodeCounts { online: 1, offline: 0 };
        };
        let online = topology.nodes.iter().filter(|node| node.is_online).count() as u64;
        NodeCounts { online, offline: topology.nodes.len() as u64 - online }
    }
}

/// The numbers of nodes from which the leader does and does not hear.
struct NodeCounts {
    online: u64,
    offline: u64,
}

fn read(counter: &model::counter::Counter) -> u64 {
    counter.get()
}

const SYSTEMS: &[System] = &[
    #[cfg(feature = "standard")]
    System {
        name: "rabbitmq",
        protocol: "amqp",
        dashboards: "RabbitMQ-Overview, and the alerts of RabbitMQ's cluster operator",
        common: &[("namespace", "default")],
        rows: rabbitmq::ROWS,
    },
    System {
        name: "kafka-lag",
        protocol: "kafka",
        dashboards: "Kafka Exporter Overview and Kafka Lag Exporter",
        common: &[("cluster_name", "robust"), ("namespace", "default")],
        rows: KAFKA_LAG,
    },
    System {
        name: "mosquitto",
        protocol: "mqtt",
        dashboards: "the Mosquitto exporter, which derives metric names from `$SYS` topics",
        common: &[],
        rows: MOSQUITTO,
    },
    System {
        name: "emqx",
        protocol: "mqtt",
        dashboards: "EMQX (set the label `cluster` in the scrape configuration)",
        common: &[],
        rows: EMQX,
    },
];

const NO_RUNTIME: &str = "the server does not use this runtime";

/// Emits a value for each group partition. The exporters differ in the name of the group's label.
fn each_lag(
    snapshot: &MetricsSnapshot<'_>,
    family: &mut Family<'_>,
    group_label: &str,
    read: fn(&ConsumerLag) -> Option<f64>,
) -> fmt::Result {
    for lag in &snapshot.lags.largest {
        let Some(value) = read(lag) else { continue };
        let id = String::from_utf8_lossy(&lag.group);
        let topic = String::from_utf8_lossy(&lag.stream);
        let partition = lag.partition.to_string();
        family
            .sample(&[(group_label, &id), ("topic", &topic), ("partition", &partition)], value)?;
    }
    Ok(())
}

/// Emits the maximum value of each group.
fn each_group(
    snapshot: &MetricsSnapshot<'_>,
    family: &mut Family<'_>,
    read: fn(&ConsumerLag) -> Option<f64>,
) -> fmt::Result {
    let mut groups = std::collections::BTreeMap::new();
    for lag in &snapshot.lags.largest {
        if let Some(value) = read(lag) {
            let highest = groups.entry(&lag.group).or_insert(value);
            *highest = value.max(*highest);
        }
    }

    for (group, value) in groups {
        family.sample(&[("group", &String::from_utf8_lossy(group))], value)?;
    }
    Ok(())
}

fn each_end(snapshot: &MetricsSnapshot<'_>, family: &mut Family<'_>) -> fmt::Result {
    for ends in &snapshot.ends {
        let topic = String::from_utf8_lossy(&ends.stream);
        let partition = ends.partition.to_string();
        family.sample(&[("topic", &topic), ("partition", &partition)], ends.end_offset)?;
    }
    Ok(())
}

#[expect(clippy::cast_precision_loss, reason = "dashboards do not need more precision")]
fn records(lag: &ConsumerLag) -> Option<f64> {
    Some(lag.records() as f64)
}

#[expect(clippy::cast_precision_loss, reason = "dashboards do not need more precision")]
fn position(lag: &ConsumerLag) -> Option<f64> {
    Some(lag.position as f64)
}

const KAFKA_LAG: &[Row] = &[
    samples(
        "kafka_consumergroup_lag",
        "lag in records of the 100 group partitions with the highest lag",
        |f, family| each_lag(f, family, "consumergroup", records),
    ),
    samples(
        "kafka_consumergroup_current_offset",
        "committed offsets of those group partitions",
        |f, family| each_lag(f, family, "consumergroup", position),
    ),
    samples(
        "kafka_topic_partition_current_offset",
        "end offsets of up to 300 partitions",
        each_end,
    ),
    samples(
        "kafka_topic_partitions",
        "partition counts of the streams of those partitions",
        |snapshot, family| {
            let mut streams = std::collections::BTreeMap::new();
            for ends in &snapshot.ends {
                *streams.entry(&ends.stream).or_insert(0_u64) += 1;
            }
            for (stream, partitions) in streams {
                family.sample(&[("topic", &String::from_utf8_lossy(stream))], partitions)?;
            }
            Ok(())
        },
    ),
    samples(
        "kafka_consumergroup_group_lag",
        "lag in records of the 100 group partitions with the highest lag",
        |f, family| each_lag(f, family, "group", records),
    ),
    samples(
        "kafka_consumergroup_group_lag_seconds",
        "age of the next unread record of those group partitions",
        |f, family| each_lag(f, family, "group", lag_seconds),
    ),
    samples(
        "kafka_consumergroup_group_max_lag",
        "maximum lag of each group in records",
        |f, family| each_group(f, family, records),
    ),
    samples(
        "kafka_consumergroup_group_max_lag_seconds",
        "maximum lag of each group in seconds",
        |f, family| each_group(f, family, lag_seconds),
    ),
    samples(
        "kafka_consumergroup_group_offset",
        "committed offsets of those group partitions",
        |f, family| each_lag(f, family, "group", position),
    ),
    samples("kafka_partition_latest_offset", "end offsets of up to 300 partitions", each_end),
    absent("jvm_*", NO_RUNTIME),
];

const MOSQUITTO: &[Row] = &[
    gauge("broker_clients_connected", "open MQTT connections", |f| f.totals.open()),
    gauge("broker_clients_active", "open MQTT connections", |f| f.totals.open()),
    gauge("broker_clients_disconnected", "sessions without a connection", |f| f.offline_sessions()),
    gauge("broker_clients_inactive", "sessions without a connection", |f| f.offline_sessions()),
    gauge("broker_clients_total", "sessions", |f| f.all.stats.sessions.max(f.totals.open())),
    absent("broker_clients_maximum", "it is published only under `$SYS`; use `max_over_time()`"),
    counter("broker_clients_expired", "sessions that expired", |f| f.all.stats.sessions_expired),
    counter("broker_connections_socket_count", "MQTT connections accepted", |f| {
        read(&f.totals.connections_accepted)
    }),
    counter("broker_messages_received", "PUBLISH packets received", |f| f.published()),
    counter("broker_messages_sent", "PUBLISH packets sent", |f| read(&f.totals.deliveries)),
    counter("broker_publish_messages_received", "messages published over MQTT", |f| f.published()),
    counter("broker_publish_messages_sent", "deliveries to MQTT clients", |f| {
        read(&f.totals.deliveries)
    }),
    counter("broker_publish_messages_dropped", "deliveries dropped for slow consumers", |f| {
        read(&f.totals.dropped_deliveries)
    }),
    absent("broker_publish_bytes_received", "payload bytes are not counted per protocol"),
    absent("broker_publish_bytes_sent", "payload bytes are not counted per protocol"),
    counter("broker_bytes_received", "bytes from MQTT clients", |f| read(&f.totals.received_bytes)),
    counter("broker_bytes_sent", "bytes to MQTT clients", |f| read(&f.totals.sent_bytes)),
    gauge("broker_messages_stored", "retained messages and messages in queues", |f| {
        f.all.stats.retained_messages + f.all.ready + f.all.pending
    }),
    gauge("broker_store_messages_count", "retained messages and messages in queues", |f| {
        f.all.stats.retained_messages + f.all.ready + f.all.pending
    }),
    absent("broker_store_messages_bytes", "see `robust_memory_used_bytes` and `robust_storage_*`"),
    absent("broker_messages_inflight", "in-flight messages are not counted per protocol"),
    gauge("broker_retained_messages_count", "retained messages", |f| f.all.stats.retained_messages),
    gauge("broker_subscriptions_count", "subscriptions of all protocols, and bindings", |f| {
        f.all.stats.subscriptions
    }),
    absent(
        "broker_shared_subscriptions_count",
        "shared subscriptions are included in the subscription count",
    ),
    gauge("broker_heap_current", "resident memory", |_| process::resident_bytes()),
    gauge("broker_heap_maximum", "peak resident memory", |_| process::peak_bytes()),
    counter("broker_uptime", "seconds since startup", |f| f.uptime()),
    absent(
        "broker_load_*",
        "the moving averages are published only under `$SYS`; use `rate()` on the counter",
    ),
];

const EMQX: &[Row] = &[
    gauge("emqx_connections_count", "open MQTT connections", |f| f.totals.open()),
    gauge("emqx_live_connections_count", "open MQTT connections", |f| f.totals.open()),
    gauge("emqx_sessions_count", "sessions", |f| f.all.stats.sessions),
    absent("emqx_topics_count", "the server keeps no state per topic for routing"),
    gauge("emqx_suboptions_count", "subscriptions of all protocols, and bindings", |f| {
        f.all.stats.subscriptions
    }),
    gauge("emqx_cluster_nodes_running", "nodes that are online", |f| f.nodes().online),
    gauge("emqx_cluster_nodes_stopped", "nodes that are offline", |f| f.nodes().offline),
    counter("emqx_client_connected", "MQTT connections accepted", |f| {
        read(&f.totals.connections_accepted)
    }),
    counter("emqx_client_disconnected", "MQTT connections closed", |f| f.closed()),
    counter("emqx_client_subscribe", "subscribe requests", |f| read(&f.totals.subscribes)),
    counter("emqx_client_unsubscribe", "unsubscribe requests", |f| read(&f.totals.unsubscribes)),
    counter("emqx_client_authenticate", "logins", |f| f.logins()),
    absent("emqx_client_auth_anonymous", "anonymous clients are included in the login count"),
    counter("emqx_client_authorize", "MQTT publishes and subscribe requests", |f| {
        f.published() + read(&f.totals.subscribes)
    }),
    counter("emqx_packets_connect", "logins", |f| f.logins()),
    counter("emqx_packets_connack_sent", "logins", |f| f.logins()),
    counter("emqx_packets_connack_error", "logins that failed", |f| {
        f.totals.logins(LoginLabel::Rejected) + f.totals.logins(LoginLabel::Unavailable)
    }),
    counter("emqx_packets_connack_auth_error", "logins rejected", |f| {
        f.totals.logins(LoginLabel::Rejected)
    }),
    counter(
        "emqx_packets_disconnect_received",
        "connections that clients closed gracefully",
        |f| f.totals.closed(CloseLabel::Done),
    ),
    absent("emqx_packets_disconnect_sent", "see `robust_connections_closed_total`, by reason"),
    counter("emqx_packets_publish_sent", "deliveries to MQTT clients", |f| {
        read(&f.totals.deliveries)
    }),
    counter("emqx_packets_publish_received", "messages published over MQTT", |f| f.published()),
    counter("emqx_packets_publish_dropped", "deliveries dropped", |f| {
        read(&f.totals.dropped_deliveries)
    }),
    counter("emqx_packets_publish_error", "requests rejected", |f| f.rejected()),
    counter("emqx_packets_publish_auth_error", "requests rejected with permission denied", |f| {
        f.totals.rejected(ReasonLabel::PermissionDenied)
    }),
    counter("emqx_packets_subscribe_received", "subscriptions", |f| read(&f.totals.subscribes)),
    counter("emqx_packets_suback_sent", "subscriptions", |f| read(&f.totals.subscribes)),
    absent("emqx_packets_subscribe_error", "these errors are included in the rejected requests"),
    absent(
        "emqx_packets_subscribe_auth_error",
        "these errors are included in the rejected requests",
    ),
    counter("emqx_packets_unsubscribe_received", "unsubscribe requests", |f| {
        read(&f.totals.unsubscribes)
    }),
    absent("emqx_packets_unsubscribe_error", "these errors are included in the rejected requests"),
    counter("emqx_messages_received", "messages published over MQTT", |f| f.published()),
    counter("emqx_messages_sent", "deliveries to MQTT clients", |f| read(&f.totals.deliveries)),
    counter("emqx_messages_dropped", "deliveries dropped", |f| read(&f.totals.dropped_deliveries)),
    counter("emqx_messages_qos0_received", "messages published over MQTT with QoS 0", |f| {
        f.totals.published(GuaranteeLabel::AtMostOnce)
    }),
    counter("emqx_messages_qos1_received", "messages published over MQTT with QoS 1", |f| {
        f.totals.published(GuaranteeLabel::AtLeastOnce)
    }),
    counter("emqx_messages_qos2_received", "messages published over MQTT with QoS 2", |f| {
        f.totals.published(GuaranteeLabel::ExactlyOnce)
    }),
    counter("emqx_bytes_received", "bytes from MQTT clients", |f| read(&f.totals.received_bytes)),
    counter("emqx_bytes_sent", "bytes to MQTT clients", |f| read(&f.totals.sent_bytes)),
    gauge("emqx_vm_used_memory", "resident memory", |_| process::resident_bytes()),
    absent("emqx_vm_process_messages_in_queues", NO_RUNTIME),
    absent("erlang_*", NO_RUNTIME),
    absent("node_*", "use the Prometheus node exporter for host metrics"),
    gauge("process_max_fds", "the open file limit", |_| process::open_files_max()),
    gauge("process_open_fds", "open files", |_| process::open_files()),
];

/// Returns the name and registry of each system whose protocol this build includes.
pub(super) fn registries(status: &Arc<ServerStatus>) -> Vec<(&'static str, Registry)> {
    let protocols = protocols::all();
    let is_built = |system: &&System| protocols.iter().any(|built| built.name() == system.protocol);
    let registry = |system: &'static System| {
        let labels = system.common.iter().map(|&(name, value)| (name.into(), value.into()));
        let mut registry = Registry::with_labels(labels);
        registry.register_collector(Box::new(CompatCollector { status: status.clone(), system }));
        (system.name, registry)
    };
    SYSTEMS.iter().filter(is_built).map(registry).collect()
}

/// Reads the metrics of one system at each scrape.
#[derive(Debug)]
struct CompatCollector {
    status: Arc<ServerStatus>,
    system: &'static System,
}

impl Collector for CompatCollector {
    fn encode(&self, encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let snapshot = match self.system.name {
            #[cfg(feature = "standard")]
            "rabbitmq" => rabbitmq::snapshot(&self.status),
            _ => self
                .status
                .services()
                .and_then(|services| MetricsSnapshot::new(&self.status, services, self.system)),
        };
        let Some(snapshot) = snapshot else { return Ok(()) };

        let mut out = MetricsEncoder::new(encoder);
        for (name, Row { description, mapping, .. }) in by_name(self.system.rows) {
            match mapping {
                Mapping::Counter(read) => out.counter(name, description, read(&snapshot))?,
                Mapping::Gauge(read) => out.gauge(name, description, read(&snapshot))?,
                Mapping::Samples(write) => write(&snapshot, &mut out.gauges(name, description)?)?,
                Mapping::Absent => {}
            }
        }
        Ok(())
    }
}

/// The `$SYS` topics of Mosquitto, from which its exporter derives the metric names.
pub const SYS_TOPICS: &[&str] = &[
    "$SYS/broker/clients/connected",
    "$SYS/broker/clients/active",
    "$SYS/broker/clients/disconnected",
    "$SYS/broker/clients/inactive",
    "$SYS/broker/clients/total",
    "$SYS/broker/clients/expired",
    "$SYS/broker/connections/socket/count",
    "$SYS/broker/messages/received",
    "$SYS/broker/messages/sent",
    "$SYS/broker/messages/stored",
    "$SYS/broker/store/messages/count",
    "$SYS/broker/publish/messages/received",
    "$SYS/broker/publish/messages/sent",
    "$SYS/broker/publish/messages/dropped",
    "$SYS/broker/bytes/received",
    "$SYS/broker/bytes/sent",
    "$SYS/broker/retained messages/count",
    "$SYS/broker/subscriptions/count",
    "$SYS/broker/heap/current",
    "$SYS/broker/heap/maximum",
];

/// Returns the function that reads the value of a `$SYS` topic.
fn sys_row(topic: &str) -> Option<fn(&MetricsSnapshot<'_>) -> u64> {
    let name = topic.strip_prefix("$SYS/")?.replace(['/', ' '], "_");
    match MOSQUITTO.iter().find(|row| row.name == name)?.mapping {
        Mapping::Counter(read) | Mapping::Gauge(read) => Some(read),
        Mapping::Samples(_) | Mapping::Absent => None,
    }
}

/// Returns the `$SYS` topics with their current values.
pub async fn sys_topic_values(
    status: &ServerStatus,
    services: &Services,
) -> Vec<(&'static str, u64)> {
    totals::refresh(status).await;
    let system = SYSTEMS.iter().find(|system| system.name == "mosquitto");
    let Some(snapshot) = system.and_then(|system| MetricsSnapshot::new(status, services, system))
    else {
        return Vec::new();
    };
    SYS_TOPICS.iter().filter_map(|topic| Some((*topic, sys_row(topic)?(&snapshot)))).collect()
}

#[cfg(test)]
mod tests {
    use std::fmt::Write;

    use super::*;

    /// Generates the reference page.
    fn markdown() -> String {
        let mut page = String::from(
            "# Metrics for dashboards of other systems\n\n`GET /metrics?compat=SYSTEM` \
                 returns metrics under the names that the dashboards of another system \
                 query.\nA counter whose name does not end in `_total` has the type \
                 `untyped`.\n\n<!-- Generated from crates/programs/admin-http/src/metrics/compat.rs by \
                 a test with UPDATE_DOCS=1. -->\n",
        );
        for System { name, dashboards, rows, .. } in SYSTEMS {
            // Writing to a string does not fail.
            let _ = write!(
                page,
                "\n## {name}\n\nDashboards: {dashboards}.\n\n| Name | Meaning on this server |\n|---|---|\n"
            );
            for (name, Row { description, mapping, .. }) in by_name(rows) {
                let missing = if let Mapping::Absent = mapping { "not available: " } else { "" };
                let _ = writeln!(page, "| `{name}` | {missing}{description} |");
            }
        }
        page
    }

    #[test]
    fn every_dashboard_metric_has_a_row() {
        let dashboards = [
            ("rabbitmq", include_str!("../../testdata/dashboards/rabbitmq.txt")),
            ("kafka-lag", include_str!("../../testdata/dashboards/kafka-lag.txt")),
            ("mosquitto", include_str!("../../testdata/dashboards/mosquitto.txt")),
            ("emqx", include_str!("../../testdata/dashboards/emqx.txt")),
        ];
        for (system, names) in dashboards {
            let rows = SYSTEMS.iter().find(|known| known.name == system).expect("known").rows;
            let names: Vec<_> = names.lines().filter(|line| !line.starts_with('#')).collect();
            assert!(names.len() > 10, "{system}");
            for name in names {
                let knows = |row: &Row| match row.name.strip_suffix('*') {
                    Some(beginning) => name.starts_with(beginning),
                    None => row.name.split(' ').any(|own| own == name),
                };
                assert!(rows.iter().any(knows), "{system}: {name}");
            }
        }
    }

    #[test]
    fn every_sys_topic_has_a_value() {
        for topic in SYS_TOPICS {
            assert!(sys_row(topic).is_some(), "{topic}");
        }
    }

    #[test]
    fn compat_reference_is_up_to_date() {
        let path =
            concat!(env!("CARGO_MANIFEST_DIR"), "/../../../docs/reference/metrics-compat.md");
        if std::env::var_os("UPDATE_DOCS").is_some() {
            std::fs::write(path, markdown()).expect("the directory exists");
        }
        let page = std::fs::read_to_string(path).expect("the page is checked in");
        assert_eq!(page, markdown(), "run the test with UPDATE_DOCS=1");
    }
}
