//! Clients of one mq9 mailbox. The id of a message counts as its offset.

use std::collections::BTreeSet;

use consensus::simulation::sleep;
use history::Outcome;
use serde_json::{Value, json};

use super::{Client, Socket, nats};

const MAILBOX: &str = "inbox";

/// Returns the response to a request, unless it is an error.
async fn call(client: &Client, socket: &mut Socket, operation: &str, body: &str) -> Option<Value> {
    let subject = format!("$mq9.AI.{operation}");
    let response = nats::exchange(socket, &subject, client.world.next_id(), body).await?;
    let response: Value = serde_json::from_str(&response).ok()?;
    let has_succeeded = response["error"].as_str().is_none_or(str::is_empty);
    has_succeeded.then_some(response)
}

/// Sends each message once, because a mailbox does not recognize a repetition.
pub(super) async fn send(client: Client) {
    client.declare_producer(true);
    let mut socket = nats::connect(&client).await;
    let mailbox = json!({ "name": MAILBOX, "public": true }).to_string();
    while call(&client, &mut socket, "MAILBOX.CREATE", &mailbox).await.is_none() {
        socket = nats::connect(&client).await;
    }

    let operation = format!("MSG.SEND.{MAILBOX}");
    loop {
        client.think(3_000).await;
        let number = client.send(MAILBOX, None);
        match call(&client, &mut socket, &operation, &client.payload(number)).await {
            Some(response) => client.sent(number, Outcome::Ok, response["msg_id"].as_u64()),
            None => socket = nats::connect(&client).await,
        }
    }
}

/// Fetches as the only member of a group. A message can arrive again only until it is acknowledged.
pub(super) async fn fetch(client: Client, lease_ms: Option<u64>) {
    client.declare_reader(MAILBOX, false);
    let request = json!({
        "group_name": client.name,
        "deliver": "earliest",
        "encoding": "text",
        "config": { "lease_ms": lease_ms, "max_wait_ms": 900 },
    })
    .to_string();

    let mut acknowledged = BTreeSet::new();
    loop {
        let mut socket = nats::connect(&client).await;
        while fetch_batch(&client, &mut socket, &request, &mut acknowledged).await.is_some() {
            sleep(client.world.millis(0..500)).await;
        }
    }
}

async fn fetch_batch(
    client: &Client,
    socket: &mut Socket,
    request: &str,
    acknowledged: &mut BTreeSet<u64>,
) -> Option<()> {
    let response = call(client, socket, &format!("MSG.FETCH.{MAILBOX}"), request).await?;
    for message in response["messages"].as_array().expect("a fetch returns a list") {
        let id = message["msg_id"].as_u64().expect("a message has an id");
        let payload = message["payload"].as_str().expect("a message has a payload");
        client.receive(MAILBOX, payload.as_bytes(), Some(id));
        if acknowledged.contains(&id) {
            client.fatal(format!("message {id} has arrived after its acknowledgement"));
        }

        let body = json!({ "group_name": client.name, "msg_id": id }).to_string();
        call(client, socket, &format!("MSG.ACK.{MAILBOX}"), &body).await?;
        acknowledged.insert(id);
        client.world.count("acknowledged mailbox deliveries");
    }
    Some(())
}
