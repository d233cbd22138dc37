//! Advisories: the events that the server publishes below `$JS.EVENT.ADVISORY`.

use broker_api::{Peer, Publish, Request, WriteRequest};
use model::record::{Address, Exchange, Record};
use model::render;
use serde_json::json;

use crate::json::Timestamp;
use crate::name::StreamName;

/// A change of a stream.
#[derive(Clone, Copy, Debug)]
pub(crate) enum StreamAction {
    Create,
    Update,
    Delete,
}

/// Returns the publish of the advisory for a change that a connection has made to a stream.
/// `private` is the exchange of `$` subjects. Returns `None` if the name gives no valid subject.
pub(crate) fn stream_action(
    peer: &Peer,
    private: &Exchange,
    unix_ms: i64,
    name: &StreamName,
    action: StreamAction,
) -> Option<Request> {
    let (token, action) = match action {
        StreamAction::Create => ("CREATED", "create"),
        StreamAction::Update => ("UPDATED", "modify"),
        StreamAction::Delete => ("DELETED", "delete"),
    };
    let subject = format!("$JS.EVENT.ADVISORY.STREAM.{token}.{name}");
    let subject = render::nats::parse(subject.as_bytes()).ok()?;

    let mut event = json!({
        "type": "io.nats.jetstream.advisory.v1.stream_action",
        "id": format!("{:x}-{unix_ms:x}-{action}-{name}", peer.seed.short_value(0) >> 11),
        "timestamp": Timestamp(unix_ms),
        "stream": name.to_string(),
        "action": action,
    });
    if let Some(domain) = &peer.node.domain {
        event["domain"] = domain[..].into();
    }

    let record = Record { value: Some(event.to_string().into()), ..Record::default() };
    let to = Address::Subject(private.clone(), subject);
    Some(Request::Write(WriteRequest::PublishSystem(Publish::new(to, record))))
}
