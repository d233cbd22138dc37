//! The messages of client events, with the topics and fields that EMQX uses. They describe the clients
//! of all protocols (ADR 143).
//!
//! ```text
//! $SYS/brokers/NODE/clients/CLIENT/{connected,disconnected,subscribed,unsubscribed,session_expired}
//! ```

use broker_api::{ClientChange, ClientEvent, KnownClient, Publish, SubscriptionDetails};
use model::record::{Address, DeliveryGuarantee, Record};
use model::subject::Subject;
use serde_json::{Value, json};

use crate::fields;
use crate::subscriptions::GrantedOptions;

/// Returns the message of an event, or `None` if the client's id gives no valid subject.
pub(crate) fn message(ClientEvent { client, at_ms, change }: &ClientEvent) -> Option<Publish> {
    // Use the client's name only if it is that of a session. Any client can claim any other name,
    // so the others are identified by their connections.
    let has_session = client.is_unique;
    let id = match has_session {
        true => client.name.clone(),
        false => format!("{}:{:016x}", client.protocol, client.connection),
    };
    let event = change.kind().name();
    let node = client.node.to_string();
    let subject = Subject::from_tokens(["$SYS", "brokers", &node, "clients", &id, event]).ok()?;

    let mut body = json!({
        "event": event,
        "clientid": id,
        "username": Some(&client.user).filter(|user| !user.is_empty()),
        "protocol": if has_session { "mqtt" } else { &client.protocol },
        "node": client.node,
        "ts": at_ms,
    });
    match change {
        ClientChange::Connected(None) | ClientChange::SessionExpired => {}
        ClientChange::Connected(Some(options)) => {
            body["clean_start"] = options.clean_start.into();
            body["keepalive"] = options.keep_alive_secs.into();
            body["expiry_interval"] = options.expiry_secs.into();
        }
        ClientChange::Disconnected(reason) => {
            body["reason"] = reason.name().into();
            body["disconnected_at"] = (*at_ms).into();
        }
        ClientChange::Subscribed(details) | ClientChange::Unsubscribed(details) => {
            add_subscription(&mut body, client, details);
        }
    }
    if !matches!(change, ClientChange::SessionExpired) {
        add_connection(&mut body, client);
    }

    let record = Record {
        value: Some(body.to_string().into()),
        timestamp_ms: *at_ms,
        guarantee: DeliveryGuarantee::AtLeastOnce,
        ..Record::default()
    };
    Some(Publish::new(Address::Subject(fields::PRIVATE.clone(), subject), record))
}

fn add_connection(body: &mut Value, client: &KnownClient) {
    body["connection"] = format!("{:016x}", client.connection).into();
    body["name"] = client.name.as_str().into();
    body["ipaddress"] = client.address.map(|address| address.to_canonical().to_string()).into();
    body["sockport"] = client.port.into();
    body["connected_at"] = client.connected_at_ms.into();
    if let Some(version) = client.version {
        body["proto_name"] = if version == 3 { "MQIsdp" } else { "MQTT" }.into();
        body["proto_ver"] = version.into();
    }
}

fn add_subscription(body: &mut Value, client: &KnownClient, details: &SubscriptionDetails) {
    let SubscriptionDetails { topic, queue, group, options_blob } = details;
    for (name, value) in [("topic", topic), ("queue", queue), ("group", group)] {
        if let Some(value) = value {
            body[name] = value.as_str().into();
        }
    }
    // Only an MQTT client has a version, and options in this format.
    if client.version.is_some()
        && let Some((granted, _)) = GrantedOptions::read(options_blob)
    {
        body["subopts"] = json!({
            "qos": granted.qos.as_u8(),
            "nl": u8::from(granted.no_local),
            "rap": u8::from(granted.retain_as_published),
        });
    }
}

#[cfg(test)]
mod tests {
    use broker_api::DisconnectReason;

    use super::*;

    fn subject_of(client: KnownClient) -> String {
        let change = ClientChange::Disconnected(DisconnectReason::Normal);
        let publish = message(&ClientEvent { client: client.into(), at_ms: 1, change }).unwrap();
        let Address::Subject(_, subject) = publish.to else { panic!("expected a subject") };
        subject.to_string()
    }

    #[test]
    fn client_id_is_one_level_of_the_subject() {
        let client = KnownClient { name: "a/#".to_owned(), is_unique: true, ..Default::default() };
        assert_eq!(subject_of(client), "$SYS/brokers/0/clients/a%2F%23/disconnected");
    }

    #[test]
    fn client_without_a_session_cannot_choose_its_subject() {
        let name = "pump-7".to_owned();
        let protocol = "nats".to_owned();
        let client = KnownClient { name, protocol, connection: 255, ..Default::default() };
        assert_eq!(subject_of(client), "$SYS/brokers/0/clients/nats:00000000000000ff/disconnected");
    }
}
