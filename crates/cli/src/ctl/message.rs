//! `robust-ctl publish` and `tail`: through the API, or as a client of a protocol.

use clap::Args;
use serde_json::{Value, json};
use ureq::http::Method;

use super::call::CommandContext;
use super::client::Resource;
use super::failure::CliError;
use super::payload::{PayloadArgs, PayloadFormat, content};
use super::wire::{Endpoint, Protocol};

/// A message to publish.
#[derive(Clone, Debug, Args)]
pub(super) struct PublishArgs {
    /// The subject, in MQTT's form: factory/line1/temp. With --queue, the queue.
    to: String,
    #[command(flatten)]
    payload: PayloadArgs,
    /// It goes to the queue of this name, past all bindings.
    #[arg(long)]
    queue: bool,
    /// The key.
    #[arg(long, value_name = "TEXT")]
    key: Option<String>,
    /// A header; may be repeated.
    #[arg(long = "header", value_name = "NAME=VALUE", value_parser = header)]
    headers: Vec<(String, String)>,
    /// New subscribers get it, too, until there is another one.
    #[arg(long)]
    retain: bool,
    /// Only for who listens now.
    #[arg(long)]
    transient: bool,
    /// Be a client of this protocol, instead of asking the API. User and password are ROBUST_USER and
    /// ROBUST_PASSWORD.
    #[arg(long, value_enum, conflicts_with_all = ["queue", "key", "headers", "retain", "live", "null"])]
    protocol: Option<Protocol>,
    /// Where that protocol is spoken; tls:// or tcp:// in front says whether with TLS [default: the
    /// server's host and the usual port, with TLS if the server's own address is https://]
    #[arg(long, value_name = "HOST:PORT", requires = "protocol")]
    address: Option<String>,
}

fn header(text: &str) -> Result<(String, String), String> {
    let (name, value) = text.split_once('=').ok_or("write it like name=value")?;
    Ok((name.to_owned(), value.to_owned()))
}

impl PublishArgs {
    /// Publishes it.
    pub(super) fn run(&self, cx: &CommandContext) -> Result<(), CliError> {
        let payload = self.payload.read()?;
        if let Some(protocol) = self.protocol {
            let endpoint = Endpoint::new(protocol, self.address.as_deref(), cx)?;
            endpoint.publish(&self.to, &payload.unwrap_or_default())?;
            return cx.printer.done(&format!("{} took the message", endpoint.server()));
        }
        let headers = self
            .headers
            .iter()
            .map(|(name, value)| json!({ "name": name, "value": { "text": value } }));
        let body = json!({
            if self.queue { "queue" } else { "subject" }: self.to,
            "value": payload.map(content),
            "key": self.key.as_ref().map(|key| json!({ "text": key })),
            "headers": headers.collect::<Vec<_>>(),
            "retain": self.retain,
            "live": self.transient,
        });
        let response = cx.api.send(Method::POST, &Resource::new(["messages"]), Some(&body))?;
        if !cx.printer.is_table() {
            return cx.printer.one(&response);
        }
        let matched = response.get("matched").and_then(Value::as_u64).unwrap_or(0);
        cx.printer.done(&format!("published; it reached {matched} subscriptions and queues"))
    }
}

/// What to listen to.
#[derive(Clone, Debug, Args)]
pub(super) struct TailArgs {
    /// A topic filter in MQTT's form: factory/+/temp, or factory/#.
    filter: String,
    /// Begin with the last values.
    #[arg(long, conflicts_with = "protocol")]
    retained: bool,
    /// End after so many messages.
    #[arg(long, value_name = "N")]
    count: Option<u64>,
    /// How payloads are shown.
    #[arg(long = "as", value_enum, default_value_t, value_name = "LOOK")]
    format: PayloadFormat,
    /// Be a client of this protocol, instead of asking the API. User and password are ROBUST_USER and
    /// ROBUST_PASSWORD.
    #[arg(long, value_enum)]
    protocol: Option<Protocol>,
    /// Where that protocol is spoken; tls:// or tcp:// in front says whether with TLS [default: the
    /// server's host and the usual port, with TLS if the server's own address is https://]
    #[arg(long, value_name = "HOST:PORT", requires = "protocol")]
    address: Option<String>,
}

impl TailArgs {
    /// Listens until it is stopped.
    pub(super) fn run(&self, cx: &CommandContext) -> Result<(), CliError> {
        let mut left = self.count.unwrap_or(u64::MAX);
        if let Some(protocol) = self.protocol {
            let endpoint = Endpoint::new(protocol, self.address.as_deref(), cx)?;
            return endpoint.subscribe(&self.filter, &mut |payload| {
                let event = json!({ "value": content(payload.to_vec()) });
                cx.printer.event(&event, || self.format.show_bytes(payload) + "\n")?;
                left = left.saturating_sub(1);
                Ok(left > 0)
            });
        }
        let resource = Resource::new(["messages"])
            .with("filter", Some(&self.filter))
            .with("last_values", self.retained.then_some(true));
        cx.api.lines(&resource, &mut |message| {
            cx.printer.event(&message, || self.format.line(&message))?;
            left = left.saturating_sub(1);
            Ok(left > 0)
        })
    }
}
