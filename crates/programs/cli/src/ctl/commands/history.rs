//! `robust-ctl history`: the rates and figures of the last seven days.

use std::time::Duration;

use admin_api::History;
use serde_json::Map;

use super::lag::kinds;
use super::prelude::*;
use crate::ctl::output::table::{Column, bytes, count, time};
use crate::ctl::units;

/// Arguments of `history`.
#[derive(Clone, Debug, Args)]
pub(crate) struct HistoryArgs {
    #[command(subcommand)]
    of: Target,
    /// Show only the samples of this time before the newest one, such as 10m.
    #[arg(long, global = true, value_name = "TIME", value_parser = units::time)]
    since: Option<Duration>,
}

#[derive(Clone, Debug, Subcommand)]
enum Target {
    /// Show the history of the server, or of the whole cluster.
    #[command(visible_alias = "cluster")]
    Server {
        /// Show the traffic of this protocol instead, such as mqtt.
        #[arg(long, value_name = "NAME")]
        protocol: Option<String>,
    },
    /// Show the history of a node.
    Node {
        /// The name of the node.
        name: String,
    },
    /// Show the history of a stream.
    #[command(visible_alias = "topic")]
    Stream {
        /// The name of the stream.
        name: String,
    },
    /// Show the history of a queue.
    Queue {
        /// The name of the queue.
        name: String,
    },
    /// Show the history of a consumer of any protocol.
    Consumer {
        /// The kind of the consumer, from `lag`.
        #[arg(value_parser = kinds())]
        kind: String,
        /// The name of the consumer.
        name: String,
        /// The stream of a JetStream consumer.
        #[arg(long, value_name = "STREAM", required_if_eq("kind", "consumer"))]
        stream: Option<String>,
        /// The partition of a JetStream consumer, if its stream has several.
        #[arg(long, value_name = "N", requires = "stream")]
        partition: Option<u32>,
    },
    /// Show the history of a connection.
    Connection {
        /// The id of the connection.
        id: String,
    },
    /// Show the history of a site.
    Site {
        /// The name of the site.
        name: String,
    },
}

/// The figures of all kinds of resources. A table has those that its resource has.
const COLUMNS: &[Column] = &[
    time("time_ms"),
    count("appended_per_second"),
    count("published_per_second"),
    bytes("published_bytes_per_second").wide(),
    count("to_streams_per_second"),
    count("to_queues_per_second"),
    count("from_live_per_second"),
    count("from_streams_per_second"),
    count("from_queues_per_second"),
    count("delivered_per_second"),
    count("acked_per_second"),
    count("redelivered_per_second"),
    count("consumed_per_second"),
    count("uploaded_per_second"),
    count("dropped_per_second"),
    bytes("received_bytes_per_second"),
    bytes("sent_bytes_per_second"),
    count("connections"),
    count("records"),
    count("lag"),
    count("ready"),
    count("unacked"),
    count("delayed").wide(),
    count("backlog"),
    count("consumers"),
    count("members"),
    count("online"),
    count("cpu_ms_per_second"),
    bytes("pending_bytes"),
    bytes("stored_bytes"),
    bytes("memory_resident_bytes"),
    bytes("memory_used_bytes").wide(),
    bytes("storage_bytes").wide(),
    bytes("disk_free_bytes").wide(),
];

impl Target {
    fn resource(&self) -> Resource {
        let history_of = |kind: &str, name: &str| Resource::new([kind, name, "history"]);
        match self {
            Self::Server { .. } => Resource::new(["overview", "history"]),
            Self::Node { name } => history_of("nodes", name),
            Self::Stream { name } => history_of("streams", name),
            Self::Queue { name } => history_of("queues", name),
            Self::Consumer { kind, name, stream, partition } => Resource::new(["lag", "history"])
                .with("kind", Some(kind))
                .with("name", Some(name))
                .with("stream", stream.as_ref())
                .with("partition", *partition),
            Self::Connection { id } => history_of("connections", id),
            Self::Site { name } => history_of("sites", name),
        }
    }
}

impl HistoryArgs {
    /// Prints one row for each sample, oldest first.
    pub(crate) fn run(&self, cx: &CommandContext) -> CliResult {
        let History { times_ms, mut series, .. } =
            serde_json::from_value(cx.api.get(&self.of.resource())?)
                .map_err(|error| CliError::local("invalid response", error))?;

        // Without `--protocol`, this keeps the series that belong to no protocol.
        let protocol = if let Target::Server { protocol } = &self.of { protocol } else { &None };
        series.retain(|figure| figure.protocol == *protocol);
        if let Some(protocol) = protocol
            && series.is_empty()
        {
            return Err(CliError::usage(format!("the server has no protocol {protocol:?}"))
                .hint("`robust-ctl overview` lists the protocols"));
        }

        let newest_ms = times_ms.last().copied().unwrap_or_default();
        let mut rows = Vec::new();
        for (index, &time_ms) in times_ms.iter().enumerate() {
            let age_ms = u128::from(newest_ms.abs_diff(time_ms));
            if self.since.is_some_and(|since| age_ms > since.as_millis()) {
                continue;
            }
            let mut row = Map::from_iter([("time_ms".to_owned(), Value::from(time_ms))]);
            for figure in &series {
                let value = figure.values.get(index).copied().unwrap_or_default();
                // Only small rates of messages need their decimals.
                let omits_decimals =
                    value.fract() == 0.0 || value >= 100.0 || figure.name.contains("bytes");
                let value =
                    if omits_decimals { Value::from(value.round() as u64) } else { value.into() };
                row.insert(figure.name.clone(), value);
            }
            rows.push(Value::Object(row));
        }

        let has_values = |column: &Column| {
            column.field == "time_ms" || series.iter().any(|figure| figure.name == column.field)
        };
        let columns: Vec<_> = COLUMNS.iter().copied().filter(has_values).collect();
        cx.printer.list(&rows, &columns)
    }
}
