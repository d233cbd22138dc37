//! The position of a group in a queue (ADR 127).
//!
//! Consumers that pull commit an offset to the coordinator, and those that acknowledge single
//! messages have a shared consumer. The position is the later of the two. A commit moves the shared
//! consumer too, so that its backlog is that of the group.
//!
//! A *shared consumer* is the broker's record of a group's delivered and acknowledged messages in
//! one queue. A *classic* member divides the queues with the other members by itself, and pulls.

use broker_api::{
    Call, ConsumerError, ConsumerName, ConsumerOperation, ConsumerState, ConsumerStatus,
    RequestError, StartPosition,
};
use bytes::Bytes;

use crate::client::Client;
use crate::commands::{self, Command, Queue};
use crate::connection::BrokerConnection;
use crate::error::{Argument, Error, Result};
use crate::groups::consumer_request;
use crate::pull;
use crate::topic::Topic;

/// The metadata that marks the shared consumers of this protocol.
pub const METADATA: &[u8] = br#"{"description":"RocketMQ consumer group"}"#;

/// The sender of a commit.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Committer {
    /// A consumer of the group.
    Member,
    /// A client that has not joined the group, such as a tool.
    NonMember,
}

/// A queue of a topic, as one group consumes it.
pub(crate) struct GroupQueue<'a, B = Client> {
    pub(crate) client: &'a B,
    pub(crate) group: &'a str,
    pub(crate) topic: &'a Topic,
    pub(crate) queue: u32,
}

impl<B> Clone for GroupQueue<'_, B> {
    fn clone(&self) -> Self {
        *self
    }
}

impl<B> Copy for GroupQueue<'_, B> {}

/// Returns the first offset that a shared consumer has not settled.
pub(crate) fn first_unsettled(status: &ConsumerStatus) -> u64 {
    if status.pending == 0 { status.delivered.offset } else { status.ack_floor.offset }
}

/// Returns `true` if a committed offset is ahead of a shared consumer and of all its deliveries.
pub(crate) fn is_passed(status: &ConsumerStatus, committed: u64) -> bool {
    committed > first_unsettled(status) && committed >= status.delivered.offset
}

/// Returns the name of a group's shared consumer in a queue.
pub(crate) fn consumer(group: &str, topic: &Topic, queue: u32) -> ConsumerName {
    ConsumerName {
        stream: topic.stream.clone(),
        partition: queue,
        name: Bytes::copy_from_slice(group.as_bytes()),
    }
}

impl<B: BrokerConnection> GroupQueue<'_, B> {
    pub(crate) fn key(&self) -> Queue {
        Queue::new(&self.topic.stream, self.queue)
    }

    fn consumer(&self) -> ConsumerName {
        consumer(self.group, self.topic, self.queue)
    }

    fn failed(&self, error: &RequestError) -> Error {
        let group = self.group;
        let topic = &self.topic.name;
        Error::rejected(
            format_args!("access the position of group {group} in topic {topic}"),
            error,
        )
    }

    pub(crate) async fn committed(&self) -> Result<Option<u64>> {
        commands::for_group(self.client, self.group, &Command::Offset(self.key())).await
    }

    /// Returns the group's shared consumer. One that the client cannot see counts as missing, because
    /// it can belong to another protocol.
    pub(crate) async fn shared(&self) -> Result<Option<ConsumerStatus>> {
        match self.client.call(Call::describe_consumer(self.consumer())).await {
            Ok(status) => Ok((status.config.metadata == METADATA).then_some(status)),
            Err(
                RequestError::Consumer(ConsumerError::NotFound) | RequestError::PermissionDenied,
            ) => Ok(None),
            Err(error) => Err(self.failed(&error)),
        }
    }

    /// Returns the first offset that the group has not consumed, if it has a position.
    pub(crate) async fn position(&self) -> Result<Option<u64>> {
        // The shared consumer is read last, because it can take over the committed offset.
        let committed = self.committed().await?;
        // One without deliveries since its last move only follows that offset, and can be late.
        let counts = |status: &ConsumerStatus| committed.is_none() || status.delivered.sequence > 0;
        Ok(committed.max(self.shared().await?.filter(counts).as_ref().map(first_unsettled)))
    }

    /// Makes the shared consumer forget its deliveries and continue at an offset.
    async fn move_shared(&self, offset: u64) -> Result<()> {
        let state = ConsumerState { next: offset, floor_offset: offset, ..Default::default() };
        let import = ConsumerOperation::Import(Box::new(state));
        let moved = self.client.call(consumer_request(self.consumer(), import)).await;
        moved.map(drop).map_err(|error| self.failed(&error))
    }

    /// Brings a shared consumer and the committed offset into agreement. The offset must have been
    /// read after the status, so that a concurrent [`reset`] is not undone.
    pub(crate) async fn reconcile(&self, status: &ConsumerStatus, committed: u64) -> Result<()> {
        if is_passed(status, committed) {
            return self.move_shared(committed).await;
        }
        if committed <= first_unsettled(status) {
            // The lag metrics would report the old offset, and its reset would still block commits.
            // After a failure, the next call repeats this.
            let release = Command::Release(self.key(), committed);
            let _ = commands::for_group::<()>(self.client, self.group, &release).await;
        }
        Ok(())
    }
}

impl GroupQueue<'_> {
    /// Stores the offset of the group, and moves its shared consumer there if necessary. The client
    /// must be able to read the whole topic.
    pub(crate) async fn commit(&self, offset: u64, committer: Committer) -> Result<()> {
        self.check_commit(offset).await?;
        let moves_shared = self.should_move_shared(offset, committer).await?;

        // The coordinator ignores commits until a consumer has learned of a reset.
        let commit = Command::Commit(self.key(), offset);
        let is_stored: bool =
            commands::for_group(self.client.broker(), self.group, &commit).await?;
        if is_stored && moves_shared {
            self.move_shared_after_commit(offset).await?;
        }
        Ok(())
    }

    /// Checks that the client can read the whole topic, and that the queue reaches `offset`.
    async fn check_commit(&self, offset: u64) -> Result<()> {
        let Self { client, topic, queue, .. } = *self;
        let ((), tail) = tokio::try_join!(
            pull::authorize_all_messages(client, topic),
            pull::tail(client, topic, StartPosition::Next),
        )?;

        let ends = tail.next_offsets;
        let end = ends.iter().find(|end| end.partition == queue).map_or(0, |end| end.offset);
        if offset > end {
            let message = format!(
                "cannot commit offset {offset}: queue {queue} of topic {} ends at offset {end}",
                topic.name
            );
            return Err(Error::invalid(Argument::Other, message));
        }
        Ok(())
    }

    /// Moves the shared consumer to an offset that was just committed, unless another request has
    /// stored a different one since.
    async fn move_shared_after_commit(&self, offset: u64) -> Result<()> {
        let is_superseded = self.committed().await?.is_some_and(|stored| stored != offset);
        if is_superseded {
            return Ok(());
        }

        self.move_shared(offset).await?;
        // Read the offset again, because this move can have undone that of a concurrent reset. In
        // that case, move back to the stored offset.
        match self.committed().await? {
            Some(stored) if stored < offset => self.move_shared(stored).await,
            Some(_) | None => Ok(()),
        }
    }

    /// Returns `true` if the group has a shared consumer that must follow a commit of `offset`.
    async fn should_move_shared(&self, offset: u64, committer: Committer) -> Result<bool> {
        let Some(status) = self.shared().await? else { return Ok(false) };
        if offset >= first_unsettled(&status) {
            return Ok(is_passed(&status, offset));
        }

        // The commit is behind the consumer. A member repeats its stored offset every few seconds,
        // and such a repetition must not move the consumer back.
        let is_repeated = committer == Committer::Member && self.committed().await? == Some(offset);
        Ok(!is_repeated)
    }
}

/// Moves a group to an offset in each of the given queues, also while it has members.
pub(crate) async fn reset(
    client: &impl BrokerConnection,
    group: &str,
    topic: &Topic,
    offsets: &[(u32, u64)],
) -> Result<()> {
    pull::authorize_all_messages(client, topic).await?;
    let group_queue = |queue| GroupQueue { client, group, topic, queue };

    // Move the shared consumers back before the reset is announced. Classic members ask for their
    // position as soon as they learn of it, and would skip messages if a shared consumer were still
    // ahead.
    let members: Vec<String> = commands::for_group(client, group, &Command::Members).await?;
    if !members.is_empty() {
        for &(queue, offset) in offsets {
            let shared = group_queue(queue).shared().await?;
            if shared.is_some_and(|status| offset < first_unsettled(&status)) {
                group_queue(queue).move_shared(offset).await?;
            }
        }
    }

    // Store and announce the offsets, and then move every shared consumer, in either direction.
    let rows = offsets.iter().map(|(queue, offset)| (group_queue(*queue).key(), *offset)).collect();
    commands::for_group::<()>(client, group, &Command::Reset(rows)).await?;

    for &(queue, offset) in offsets {
        if group_queue(queue).shared().await?.is_some() {
            group_queue(queue).move_shared(offset).await?;
        }
    }
    Ok(())
}
