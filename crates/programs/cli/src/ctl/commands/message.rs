//! `robust-ctl publish` and `tail`, through the admin API or over a messaging protocol, and `request`.

use std::time::Duration;

use super::prelude::*;
use crate::clients::target::Protocol;
use crate::ctl::direct::Endpoint;
use crate::ctl::output::payload::{PayloadArgs, PayloadFormat, content};
use crate::ctl::units;

/// Arguments of `publish`.
#[derive(Clone, Debug, Args)]
pub(crate) struct PublishArgs {
    /// The subject, such as factory/line1/temp, or the queue name with --queue.
    to: String,
    #[command(flatten)]
    payload: PayloadArgs,
    /// Publish directly to the named queue, bypassing bindings.
    #[arg(long)]
    queue: bool,
    /// The message key.
    #[arg(long, value_name = "TEXT")]
    key: Option<String>,
    /// A header. Can be repeated.
    #[arg(long = "header", value_name = "NAME=VALUE", value_parser = header)]
    headers: Vec<(String, String)>,
    /// Store the message as the subject's retained message.
    #[arg(long)]
    retain: bool,
    /// Deliver to current subscribers only; do not store the message unless a stream captures it.
    #[arg(long)]
    transient: bool,
    /// Connect with this protocol instead of using the admin API. Credentials are read from
    /// ROBUST_USER and ROBUST_PASSWORD.
    #[arg(long, value_enum, conflicts_with_all = ["queue", "key", "headers", "retain", "transient", "null"])]
    protocol: Option<Protocol>,
    /// Address of the protocol listener, optionally prefixed with tls:// or tcp:// [default: the
    /// server's host and the protocol's default port, with TLS if the server URL is https://]
    #[arg(long, value_name = "HOST:PORT", requires = "protocol")]
    address: Option<String>,
}

/// Parses the value of `--header`.
pub(super) fn header(text: &str) -> Result<(String, String), String> {
    let (name, value) = text.split_once('=').ok_or("expected the form NAME=VALUE")?;
    Ok((name.to_owned(), value.to_owned()))
}

/// Converts the values of `--header` to the headers of the API.
pub(super) fn headers_json(headers: &[(String, String)]) -> Vec<Value> {
    let convert =
        |(name, value): &(String, String)| json!({ "name": name, "value": { "text": value } });
    headers.iter().map(convert).collect()
}

impl PublishArgs {
    /// Publishes the message.
    pub(crate) fn run(&self, cx: &CommandContext) -> CliResult {
        let payload = self.payload.read()?;
        if let Some(protocol) = self.protocol {
            let endpoint = Endpoint::new(protocol, self.address.as_deref(), cx)?;
            endpoint.publish(&self.to, &payload.unwrap_or_default())?;
            return cx.printer.done(&format!("published to {}", endpoint.server()));
        }

        let target_field = if self.queue { "queue" } else { "subject" };
        let body = json!({
            target_field: self.to,
            "value": payload.map(content),
            "key": self.key.as_ref().map(|key| json!({ "text": key })),
            "headers": headers_json(&self.headers),
            "retain": self.retain,
            "transient": self.transient,
        });
        let response = cx.api.send(Method::POST, &Resource::new(["messages"]), Some(&body))?;

        if !cx.printer.is_table() {
            return cx.printer.one(&response);
        }
        let matched = response.get("matched").and_then(Value::as_u64).unwrap_or(0);
        cx.printer.done(&format!("published; matching subscriptions and queues: {matched}"))
    }
}

/// Arguments of `request`.
#[derive(Clone, Debug, Args)]
pub(crate) struct RequestArgs {
    /// The subject, such as orders.status, or the queue name with --queue.
    to: String,
    #[command(flatten)]
    payload: PayloadArgs,
    /// Send the request to the named queue, as an AMQP client does.
    #[arg(long)]
    queue: bool,
    /// A header. Can be repeated.
    #[arg(long = "header", value_name = "NAME=VALUE", value_parser = header)]
    headers: Vec<(String, String)>,
    /// Maximum time to wait for the reply, up to 18s.
    #[arg(long, value_name = "TIME", value_parser = units::time, default_value = "5s")]
    wait: Duration,
    /// Payload format.
    #[arg(long = "as", value_enum, default_value_t, value_name = "FORMAT")]
    format: PayloadFormat,
}

impl RequestArgs {
    /// Returns a time limit for the HTTP request that lets the server report a missing reply.
    pub(crate) fn default_timeout(&self) -> Duration {
        self.wait.saturating_add(Duration::from_secs(5))
    }

    /// Sends the request and prints the reply.
    pub(crate) fn run(&self, cx: &CommandContext) -> CliResult {
        let target_field = if self.queue { "queue" } else { "subject" };
        let body = json!({
            target_field: self.to,
            "value": self.payload.read()?.map(content),
            "headers": headers_json(&self.headers),
            "transient": true,
        });
        let resource =
            Resource::new(["messages", "request"]).with("wait", Some(self.wait.as_millis()));
        let reply = cx.api.send(Method::POST, &resource, Some(&body))?;

        if cx.printer.is_structured() {
            cx.printer.one(&reply)
        } else {
            cx.printer.text(&(self.format.show(&reply["value"]) + "\n"))
        }
    }
}

/// Arguments of `tail`.
#[derive(Clone, Debug, Args)]
pub(crate) struct TailArgs {
    /// A filter in MQTT or NATS spelling, such as factory/+/temp or 'factory.>'.
    filter: String,
    /// Show matching retained messages first.
    #[arg(long, conflicts_with = "protocol")]
    retained: bool,
    /// Exit after this many messages.
    #[arg(long, value_name = "N")]
    count: Option<u64>,
    /// Payload format.
    #[arg(long = "as", value_enum, default_value_t, value_name = "FORMAT")]
    format: PayloadFormat,
    /// Connect with this protocol instead of using the admin API. Credentials are read from
    /// ROBUST_USER and ROBUST_PASSWORD.
    #[arg(long, value_enum)]
    protocol: Option<Protocol>,
    /// Address of the protocol listener, optionally prefixed with tls:// or tcp:// [default: the
    /// server's host and the protocol's default port, with TLS if the server URL is https://]
    #[arg(long, value_name = "HOST:PORT", requires = "protocol")]
    address: Option<String>,
}

impl TailArgs {
    /// Prints messages until `--count` is reached or the process is interrupted.
    pub(crate) fn run(&self, cx: &CommandContext) -> CliResult {
        let mut remaining = self.count.unwrap_or(u64::MAX);
        if let Some(protocol) = self.protocol {
            let endpoint = Endpoint::new(protocol, self.address.as_deref(), cx)?;
            return endpoint.subscribe(&self.filter, &mut |payload| {
                let event = json!({ "value": content(payload.to_vec()) });
                cx.printer.event(&event, || self.format.show_bytes(payload) + "\n")?;
                remaining = remaining.saturating_sub(1);
                Ok(remaining > 0)
            });
        }

        let resource = Resource::new(["messages"])
            .with("filter", Some(&self.filter))
            .with("retained", self.retained.then_some(true));
        cx.api.lines(&resource, &mut |message| {
            cx.printer.event(&message, || self.format.line(&message))?;
            remaining = remaining.saturating_sub(1);
            Ok(remaining > 0)
        })
    }
}
