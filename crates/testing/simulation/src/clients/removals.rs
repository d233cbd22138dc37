//! Checks that a deleted message is not read from a replica that has yet to apply its deletion
//! (ADR 177).
//!
//! A replica that is behind has a prefix of the log, so the other readers would notice nothing.

use consensus::simulation::sleep;

use super::kafka::{self, Partition};
use super::{Client, Socket, nats};
use crate::world::NODES;

pub(super) const STREAM: &str = "removals";

/// Deletes the middle one of three messages through JetStream, and at once reads them through Kafka.
pub(super) async fn delete_and_read(client: Client) {
    nats::create(&client, STREAM, STREAM).await;
    loop {
        let node = client.world.below(NODES);
        let mut reader = client.connect("kafka", Some(node)).await;
        let mut writer = nats::connect(&client).await;
        while run_once(&client, &mut writer, &mut reader, node).await.is_some() {}
    }
}

async fn run_once(
    client: &Client,
    writer: &mut Socket,
    reader: &mut Socket,
    node: usize,
) -> Option<()> {
    let world = &client.world;
    // Few deletions reveal the planted fault, and they cost less than further seeds.
    client.think(if world.planted.is_some() { 50 } else { 2_000 }).await;
    let first = publish(client, writer).await?;
    let deleted = publish(client, writer).await?;
    publish(client, writer).await?;
    // The followers apply the messages meanwhile.
    sleep(world.millis(0..100)).await;

    let subject = format!("$JS.API.STREAM.MSG.DELETE.{STREAM}");
    let body = format!(r#"{{"seq":{},"no_erase":true}}"#, deleted + 1);
    nats::request(writer, &subject, world.next_id(), &body).await?;

    let fetched = kafka::fetch(reader, Partition(STREAM, 0), first, Some(node)).await?.ok()?;
    if fetched.records.iter().any(|(offset, _)| *offset == deleted) {
        world.fail(format!("node {node} has served offset {deleted} after its deletion"));
    }
    world.count("fetches after a deletion");
    // Another node has the replica in this zone, or the fetch has found nothing.
    (!fetched.records.is_empty()).then_some(())
}

/// Publishes a message, and returns its offset.
async fn publish(client: &Client, socket: &mut Socket) -> Option<u64> {
    let response = nats::exchange(socket, STREAM, client.world.next_id(), "message").await?;
    let (_, rest) = response.split_once("\"seq\":")?;
    rest.split([',', '}']).next()?.parse::<u64>().ok()?.checked_sub(1)
}
