//! The queries for single messages.

use bytes::BytesMut;
use rocketmq_codec::remoting::Command;

use super::convert::{self, Fields, QUERY_NOT_FOUND, physical_offset, refusal, success};
use crate::client::Client;
use crate::error::{Argument, Error, ErrorKind, Result};
use crate::message::StoredMessage;
use crate::search::{Criterion, Search};
use crate::topic::Topic;
use crate::{pull, topic};

fn respond(client: &Client, topic: &Topic, found: &[StoredMessage]) -> Command {
    let mut body = BytesMut::new();
    convert::put_messages(&mut body, client, topic, found);
    Command { body: body.freeze(), ..success() }
}

/// Finds messages by a key, by the id that their producer has chosen, or by their tag.
pub(super) async fn by_key(client: &Client, request: &Command) -> Result<Command> {
    let topic = topic::open(client, request.text("topic"), None).await?;
    let criterion = match (request.text("indexType"), request.text("_UNIQUE_KEY_QUERY")) {
        ("U", _) | (_, "true") => Criterion::Id,
        ("T", _) => Criterion::Tag,
        _ => Criterion::Key,
    };
    let begin_ms: i64 = request.required("beginTimestamp")?;
    let end_ms: i64 = request.required("endTimestamp")?;
    let search = Search {
        topic: &topic,
        criterion,
        value: request.text("key"),
        stored_ms: begin_ms.max(0)..end_ms.max(0).saturating_add(1),
        messages_max: request.required("maxNum")?,
    };

    let (found, is_complete) = search.run(client).await?;
    let incomplete = || {
        format!(
            "the search in topic {} has reached its time limit; use a shorter time range",
            topic.name
        )
    };
    let response = match (found.is_empty(), is_complete) {
        (true, false) => return Err(Error::new(ErrorKind::Busy, incomplete())),
        (true, true) => refusal(QUERY_NOT_FOUND, "no message matches the query"),
        (false, false) => Command { remark: incomplete(), ..respond(client, &topic, &found) },
        (false, true) => respond(client, &topic, &found),
    };
    let response = response.with("indexLastUpdateTimestamp", client.now().unix_ms);
    Ok(response.with("indexLastUpdatePhyoffset", 0))
}

/// Returns the message with the physical offset that is part of the id that the server has chosen.
pub(super) async fn by_offset(client: &Client, request: &Command) -> Result<Command> {
    let name = request.text("topic");
    let physical: u64 = request.required("offset")?;
    if name.is_empty() {
        let message =
            "an id locates a message only within its topic; use a client that sends the topic";
        return Err(Error::invalid(Argument::Topic, message));
    }

    let topic = topic::open(client, name, None).await?;
    let convert::MessagePosition { queue, offset, .. } = convert::position_of(physical);
    if physical_offset(&topic, queue, offset) != physical {
        let message = format!("topic {name} has no message with this id");
        return Err(Error::new(ErrorKind::NotFound, message));
    }
    let stored = pull::get(client, &topic, queue, offset).await?;
    Ok(respond(client, &topic, &[stored]))
}
