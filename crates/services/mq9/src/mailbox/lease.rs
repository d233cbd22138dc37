//! Leased fetches: each message goes to one member of a group, and again if it is not acknowledged.
//!
//! A group has one shared consumer of the broker (ADR 52) for each priority that it has met. The
//! broker tracks the leases and counts the deliveries. Pull requests never wait: a fetch waits for
//! its mailbox instead, and then pulls in the order of the priorities.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use admin_api::MailboxPriority as Priority;
use broker_api::{
    AckOutcome, Acknowledgement, Call, ConsumerConfig, ConsumerError, ConsumerName,
    ConsumerOperation, ConsumerOutput, ConsumerRequest, ConsumerStart, ConsumerStatus, Inbox,
    PullRequest, PutMode, Request, RequestError, SessionRequest, Subscribe, is_delivered_alone,
};
use model::filter::Filter;
use model::subject::Subject;
use security::Action;
use service::{LocalClient, LocalEvent, PendingReply, now_ms};
use tokio::sync::Semaphore;

use super::contents::{Entry, Group, RESPONSE_BYTES};
use super::index::{MailboxRef, not_found};
use super::observer::Allowance;
use super::operations::{Message, Outcome, SOURCE_HEADER, after, count, count_drops};
use super::records::{MessageRecord, Options, message_bytes};
use super::store::Store;
use crate::error::{Error, ErrorKind, Result};

/// Maximum number of groups whose consumers are deleted concurrently.
const DELETE_STEP: usize = 256;
/// Maximum number of concurrent pull requests per tenant.
const PULLS_MAX: usize = 32;
/// Maximum time for the broker to answer a pull request.
const PULL_TIMEOUT: Duration = Duration::from_secs(20);
/// The size of the unread deliveries of one pull request, in bytes. It is never reached.
const PULL_BUFFER_BYTES: usize = 32 << 20;
/// The precision of a wakeup in milliseconds.
const WAKEUP_STEP_MS: i64 = 100;
/// Maximum number of wakeups per group. Without one, the next fetch finds the ended lease.
const WAKEUPS_MAX: usize = 128;

/// A group that leases.
#[derive(Clone, Copy, Debug)]
pub(super) struct LeaseGroup<'a> {
    pub(super) target: &'a MailboxRef,
    pub(super) name: &'a str,
    pub(super) id: u64,
}

/// Returns the name of the shared consumer of a lease id and a priority.
fn consumer_name(store: &Store, (id, priority): (u64, Priority)) -> ConsumerName {
    let name = format!("mq9-{id:016x}-{}", priority.as_str()).into();
    ConsumerName { stream: store.mail.name().clone(), partition: 0, name }
}

/// Sends a request for such a consumer.
fn operate(store: &Store, consumer: (u64, Priority), operation: ConsumerOperation) -> PendingReply {
    let consumer = consumer_name(store, consumer);
    store.client.send(Request::Consumer(Box::new(ConsumerRequest { consumer, operation })))
}

async fn describe(store: &Store, consumer: (u64, Priority)) -> Result<Option<ConsumerStatus>> {
    match store.client.send(Call::describe_consumer(consumer_name(store, consumer))).await {
        Ok(status) => Ok(Some(status)),
        Err(RequestError::Consumer(ConsumerError::NotFound)) => Ok(None),
        Err(error) => store.close_if_stream_deleted(Err(error.into())),
    }
}

/// Deletes the shared consumers of these lease ids.
pub(super) async fn delete_consumers(store: &Store, ids: &[u64]) -> Result<()> {
    for ids in ids.chunks(DELETE_STEP) {
        let consumers = ids.iter().flat_map(|id| Priority::ALL.map(|priority| (*id, priority)));
        let replies: Vec<_> =
            consumers.map(|consumer| operate(store, consumer, ConsumerOperation::Delete)).collect();
        for reply in replies {
            match reply.await {
                Ok(_) | Err(RequestError::Consumer(ConsumerError::NotFound)) => {}
                Err(error) => return Err(error.into()),
            }
        }
    }
    Ok(())
}

/// A client with an inbox, for one pull request at a time.
#[derive(Debug)]
struct Puller {
    client: LocalClient,
    inbox: Inbox,
}

/// A record that a shared consumer has delivered.
struct Pulled {
    offset: u64,
    deliveries: u32,
    record: Option<MessageRecord>,
}

impl Puller {
    async fn connect(store: &Store) -> Result<Self> {
        static NUMBER: AtomicU64 = AtomicU64::new(0);
        let tenant = &store.system.tenant;
        let client = store.context.connect_privileged(tenant, "mq9");
        let client = client.ok_or_else(|| Error::no_tenant(tenant))?;
        client.set_event_buffer(PULL_BUFFER_BYTES);
        let name = format!("$mq9/inbox/{}", NUMBER.fetch_add(1, Ordering::Relaxed));
        let subject = Subject::from_canonical(name.into()).map_err(|_| Error::internal())?;
        let inbox = Inbox { exchange: store.mail.exchange().clone(), subject };
        let subscribe = Subscribe::live(0, inbox.exchange.clone(), Filter::literal(&inbox.subject));
        client.send(Request::Session(SessionRequest::Subscribe(subscribe))).await?;
        Ok(Self { client, inbox })
    }

    /// Receives the output of a pull request for `limit` records.
    async fn receive(&self, limit: usize) -> Result<Vec<Pulled>> {
        let mut pulled = Vec::new();
        while pulled.len() < limit {
            let LocalEvent::Delivery(delivery) = self.client.next().await else {
                return Err(Error::internal());
            };
            let output = delivery.message.envelope.as_ref().map(|envelope| &envelope.output);
            let Some(ConsumerOutput::Record(consumed)) = output else { break };
            let record = MessageRecord::decode(&delivery.message.record);
            pulled.push(Pulled {
                offset: consumed.offset,
                deliveries: consumed.deliveries,
                record,
            });
        }
        Ok(pulled)
    }
}

/// Leases the messages of a tenant's mailboxes.
#[derive(Debug)]
pub(super) struct Leases {
    store: Arc<Store>,
    idle: Mutex<Vec<Puller>>,
    pulls: Semaphore,
}

impl Leases {
    pub(super) fn new(store: Arc<Store>) -> Self {
        Self { store, idle: Mutex::default(), pulls: Semaphore::new(PULLS_MAX) }
    }

    /// Leases up to `limit` messages to a member of a group, highest priority first, from the
    /// priorities that `allowance` permits.
    ///
    /// Returns an empty list if no message is available. Returns `None` if every pulled message was
    /// gone or beyond its delivery limit, so the caller should retry.
    pub(super) async fn lease(
        &self,
        group: LeaseGroup<'_>,
        lease_time: Duration,
        limit: usize,
        allowance: Allowance,
    ) -> Result<Option<Vec<Message>>> {
        let started_ms = now_ms();
        let store = &self.store;
        // `wakeups` has the times at which leases end, so that waiting fetches pull again then.
        // Forget the times that have passed, because this call is such a pull.
        store.update_group(group.target, group.name, |group| {
            group.wakeups.retain(|ms| *ms > started_ms)
        })?;

        let delivery_limit = store.update(group.target, |mailbox, _| {
            mailbox.definition.options.as_ref().and_then(|options| options.max_deliveries)
        })?;
        let is_alone = |message: &Message| {
            let counts = message.deliveries.zip(delivery_limit);
            counts.is_some_and(|(delivery, limit)| is_delivered_alone(delivery, limit))
        };

        let mut messages = Vec::new();
        let mut bytes = 0;
        let mut has_pulled = false;
        for priority in Priority::ALL {
            // A message near its delivery limit can be the one that crashes its receivers. It gets
            // a response of its own, so that it does not use up the deliveries of others.
            if messages.first().is_some_and(is_alone) {
                break;
            }

            let fitting = self.fitting_messages(group.target, bytes)?;
            let mut wanted = (limit - messages.len()).min(fitting);
            // The first message is returned even if it exceeds the size of a response.
            if messages.is_empty() {
                wanted = wanted.max(1);
            }
            if wanted == 0 || !allowance.includes(priority) {
                continue;
            }

            let has_messages = self.prepare_consumer(group, priority, lease_time).await?;
            if !has_messages {
                continue;
            }

            let has_others = !messages.is_empty();
            for pulled in self.pull(group, priority, wanted, delivery_limit, has_others).await? {
                has_pulled = true;
                if let Some(message) = self.deliver_or_settle(group, priority, pulled).await? {
                    bytes += message_bytes(&message) as usize;
                    messages.push(message);
                }
            }
        }

        if !has_pulled {
            return Ok(Some(Vec::new()));
        }
        self.wake_after(group, lease_time)?;
        Ok(if messages.is_empty() { None } else { Some(messages) })
    }

    /// Returns how many more messages fit in a response that has `used_bytes`. Their sizes are
    /// unknown before the pull, so this assumes that of the mailbox's largest message.
    #[inline]
    fn fitting_messages(&self, target: &MailboxRef, used_bytes: usize) -> Result<usize> {
        let largest_bytes = self.store.update(target, |mailbox, _| mailbox.largest as usize)?;
        Ok(RESPONSE_BYTES.saturating_sub(used_bytes) / largest_bytes.max(1))
    }

    /// Creates or updates the shared consumer of a priority. Returns `false` if the group has no
    /// message of that priority.
    async fn prepare_consumer(
        &self,
        group: LeaseGroup<'_>,
        priority: Priority,
        time: Duration,
    ) -> Result<bool> {
        let store = &self.store;
        let lane = priority as usize;
        let (from_id, configured_time) = store.update_group(group.target, group.name, |group| {
            (group.state.cursors[lane], group.lease_times[lane])
        })?;
        // Find the group's next message. A lane has the messages of one priority, and the slot is
        // the number that stands for the mailbox in their subjects.
        let first = store.update(group.target, |mailbox, _| {
            Some((mailbox.lane(priority, from_id).next()?.offset, mailbox.definition.slot))
        })?;
        let Some((offset, slot)) = first else { return Ok(false) };
        if configured_time == Some(time) {
            return Ok(true);
        }

        let subject = store.mail.subject(&[&slot.to_string(), priority.as_str()])?;
        let existing = describe(store, (group.id, priority)).await?;
        let config = ConsumerConfig {
            filters: vec![Filter::literal(&subject)],
            // The start of an existing consumer cannot change.
            start: existing.map_or(ConsumerStart::Offset(offset), |status| status.config.start),
            ack_wait_ms: vec![u64::try_from(time.as_millis()).unwrap_or(u64::MAX)],
            is_stored: true,
            ..ConsumerConfig::default()
        };
        let put = ConsumerOperation::Put(Box::new(config), PutMode::CreateOrUpdate);
        let configured_time = match operate(store, (group.id, priority), put).await {
            Ok(_) => Some(time),
            // Another member has just created the consumer, at another offset. Use it, and record
            // no lease time, so that the next fetch configures it again.
            Err(RequestError::Consumer(ConsumerError::Immutable(_))) => None,
            Err(error) => return store.close_if_stream_deleted(Err(error.into())),
        };

        // If the group was deleted meanwhile, its new consumer must be deleted too.
        let recorded = store.update_group(group.target, group.name, |group| {
            group.lease_times[lane] = configured_time
        });
        if let Err(error) = recorded {
            store.with_index(|index| index.garbage.leases.push(group.id));
            return Err(error);
        }
        Ok(true)
    }

    /// Pulls the available records of a priority, at most `limit`. `has_others` is `true` if the
    /// fetch already has messages of a higher priority.
    async fn pull(
        &self,
        group: LeaseGroup<'_>,
        priority: Priority,
        limit: usize,
        delivery_limit: Option<u32>,
        has_others: bool,
    ) -> Result<Vec<Pulled>> {
        let _permit = self.pulls.acquire().await;
        let idle = || self.idle.lock().unwrap_or_else(PoisonError::into_inner);
        let pooled = idle().pop();
        let puller = match pooled {
            Some(puller) => puller,
            None => Puller::connect(&self.store).await?,
        };

        let request = PullRequest {
            no_wait: true,
            delivery_limit,
            has_others,
            ..PullRequest::new(puller.inbox.clone(), limit as u64)
        };
        match operate(&self.store, (group.id, priority), ConsumerOperation::Pull(request)).await {
            Ok(_) => {}
            // The group is gone, or an administrator has deleted its consumer, which the next fetch
            // creates again.
            Err(RequestError::Consumer(ConsumerError::NotFound)) => {
                let forget = |group: &mut Group| group.lease_times[priority as usize] = None;
                self.store.update_group(group.target, group.name, forget)?;
                return Ok(Vec::new());
            }
            Err(error) => return self.store.close_if_stream_deleted(Err(error.into())),
        }

        let pulled = tokio::time::timeout(PULL_TIMEOUT, puller.receive(limit)).await;
        let pulled = pulled.map_err(|_| service::CallError::Timeout)??;
        // After an error the inbox can still get output, so only this path reuses it.
        idle().push(puller);
        Ok(pulled)
    }

    /// Returns a pulled message if the client should get it. Otherwise acknowledges it at the
    /// broker: at once if it is deleted or expired, and after dead-lettering at the delivery limit.
    async fn deliver_or_settle(
        &self,
        group: LeaseGroup<'_>,
        priority: Priority,
        pulled: Pulled,
    ) -> Result<Option<Message>> {
        // Ignore a record of an earlier mailbox. Its subject can match, because the slot number in
        // the subject is reused.
        let message = pulled
            .record
            .filter(|record| record.mailbox == group.target.id)
            .map(|record| record.message);
        let (entry, max_deliveries) = self.store.update(group.target, |mailbox, _| {
            let entry = message.as_ref().and_then(|message| mailbox.entry(message.id));
            (entry, mailbox.definition.options.as_ref().and_then(|options| options.max_deliveries))
        })?;
        let is_live = entry.is_some_and(|entry| !entry.is_expired(now_ms()));
        let message = if is_live { message } else { None };

        let is_within_limit = max_deliveries.is_none_or(|max| pulled.deliveries <= max);
        let abandoned = match message {
            Some(message) if is_within_limit => {
                return Ok(Some(Message { deliveries: Some(pulled.deliveries), ..message }));
            }
            Some(message) => {
                let is_copied = self.dead_letter(group.target, message.clone()).await.is_ok();
                if !is_copied {
                    // The message stays leased, so the copy is tried again when the lease ends.
                    return Ok(None);
                }
                Some(message)
            }
            None => None,
        };

        let ack = Acknowledgement {
            offset: pulled.offset,
            outcome: AckOutcome::Processed,
            confirm: false,
        };
        operate(&self.store, (group.id, priority), ConsumerOperation::Acknowledge(vec![ack]))
            .await?;
        self.report_abandoned(group, abandoned.as_ref());
        Ok(None)
    }

    /// The observer can delete the message, so this must follow its acknowledgement.
    fn report_abandoned(&self, group: LeaseGroup<'_>, message: Option<&Message>) {
        if let Some(message) = message {
            self.store.observe(|observer| observer.on_abandoned(&group.target.address, message));
        }
    }

    /// Copies a message to the dead-letter mailbox of its mailbox, if there is one.
    pub(super) async fn dead_letter(
        &self,
        source: &MailboxRef,
        mut message: Message,
    ) -> Result<()> {
        let store = &self.store;
        let (owner, options) = store
            .update(source, |mailbox, _| (mailbox.definition.owner.clone(), mailbox.options()))?;
        let Options { dead_letter: address, author, .. } = options;
        let id = message.id;
        let Some(address) = address else {
            let reason = format!(
                "message {id} was rejected or has reached the delivery limit; set a dead-letter \
                 mailbox to keep such messages"
            );
            count_drops(&store.metrics.abandoned, 1, &source.address, &reason);
            return Ok(());
        };

        // Accept only a mailbox of the same owner, because another user can have taken the address.
        let target = store.with_index(|index| {
            let found =
                index.live(&address, now_ms()).filter(|mailbox| mailbox.definition.owner == owner);
            found.as_deref().map(MailboxRef::of)
        });

        message.key = None;
        message.expires_ms = None;
        message.headers.retain(|(name, _)| name != SOURCE_HEADER);
        message.headers.push((SOURCE_HEADER.to_owned(), format!("{} {id}", source.address)));

        // The copy needs the permissions of the author, who has configured the dead-letter mailbox.
        let check =
            |action, address| store.check_author(author.clone().map(Into::into), action, address);
        let permitted_target = check(Action::Consume, &source.address)
            .and_then(|()| check(Action::Publish, &address))
            .and_then(|()| target.ok_or_else(|| not_found(&address)));
        let copied = match permitted_target {
            Ok(target) => store.append(&target, message, None).await,
            Err(error) => Err(error),
        };

        match &copied {
            Ok(_) => count(&store.metrics.dead_lettered, 1),
            Err(error) => {
                if let Some(suppressed) = store.log.admit(now_ms()) {
                    tracing::warn!(id, suppressed, %error, "cannot copy a message to its dead-letter mailbox");
                }
            }
        }
        copied.map(drop)
    }

    /// Makes the waiting fetches of a group pull again after a time.
    fn wake_after(&self, group: LeaseGroup<'_>, time: Duration) -> Result<()> {
        // The margin lets the broker's deadline pass first.
        let steps = after(now_ms(), time + Duration::from_millis(10)) / WAKEUP_STEP_MS;
        let at_ms = (steps + 1).saturating_mul(WAKEUP_STEP_MS);

        self.store.update(group.target, |mailbox, _| {
            // The group can have been deleted meanwhile.
            let Some(group) = mailbox.group_mut(group.name) else { return };
            let wakeups = &mut group.wakeups;
            let is_new = wakeups.insert(at_ms);
            let is_earliest = is_new && wakeups.first() == Some(&at_ms);
            if wakeups.len() > WAKEUPS_MAX {
                wakeups.pop_last();
            }
            if is_earliest {
                mailbox.notify();
            }
        })
    }

    /// Settles a leased message durably.
    /// Only `Processed` and `Reject` end its deliveries, so only they can advance the cursor.
    pub(super) async fn settle(
        &self,
        group: LeaseGroup<'_>,
        entry: Entry,
        outcome: Outcome,
    ) -> Result<()> {
        match outcome {
            Outcome::Processed => self.acknowledge(group, entry, AckOutcome::Processed).await?,
            Outcome::Retry(delay) => {
                let delay_ms = u64::try_from(delay.as_millis()).unwrap_or(u64::MAX);
                self.acknowledge(group, entry, AckOutcome::Retry(delay_ms)).await?;
                return self.wake_after(group, Duration::from_millis(delay_ms));
            }
            Outcome::InProgress => {
                self.acknowledge(group, entry, AckOutcome::InProgress).await?;
                let lane = entry.priority as usize;
                let time = self
                    .store
                    .update_group(group.target, group.name, |group| group.lease_times[lane])?;
                return self.wake_after(group, time.unwrap_or_default());
            }
            Outcome::Reject => self.reject(group, entry).await?,
        }

        self.advance_cursor(group, entry.priority).await
    }

    /// Copies a leased message to the dead-letter mailbox, and then acknowledges it.
    async fn reject(&self, group: LeaseGroup<'_>, entry: Entry) -> Result<()> {
        // This fails if the message was never leased, and renews its lease for the copy.
        self.acknowledge(group, entry, AckOutcome::InProgress).await?;
        // A repeated rejection must not create a second dead letter.
        let message = if self.is_unsettled(group, entry).await? {
            self.store.read(group.target, &[entry]).await?.pop()
        } else {
            None
        };
        if let Some(message) = &message {
            self.dead_letter(group.target, message.clone()).await?;
        }

        self.acknowledge(group, entry, AckOutcome::Processed).await?;
        self.report_abandoned(group, message.as_ref());
        Ok(())
    }

    /// Returns `false` if a leased message was already acknowledged or rejected.
    async fn is_unsettled(&self, group: LeaseGroup<'_>, entry: Entry) -> Result<bool> {
        let consumer = consumer_name(&self.store, (group.id, entry.priority));
        match self.store.client.send(Call::export_consumer(consumer)).await {
            Ok(state) => Ok(state.unsettled.iter().any(|record| record.offset == entry.offset)),
            Err(error) => self.store.close_if_stream_deleted(Err(error.into())),
        }
    }

    async fn acknowledge(
        &self,
        group: LeaseGroup<'_>,
        entry: Entry,
        outcome: AckOutcome,
    ) -> Result<()> {
        let ack = Acknowledgement { offset: entry.offset, outcome, confirm: true };
        let operation = ConsumerOperation::Acknowledge(vec![ack]);
        match operate(&self.store, (group.id, entry.priority), operation).await {
            Ok(_) => Ok(()),
            Err(RequestError::OutOfRange | RequestError::Consumer(ConsumerError::NotFound)) => {
                let message = format!("group {:?} has not leased message {}", group.name, entry.id);
                Err(Error::new(ErrorKind::Conflict, message))
            }
            Err(error) => self.store.close_if_stream_deleted(Err(error.into())),
        }
    }

    /// Copies the broker's acknowledgement floor to the group's cursor once the mailbox is half full,
    /// so that the acknowledged messages can make room for new ones.
    async fn advance_cursor(&self, group: LeaseGroup<'_>, priority: Priority) -> Result<()> {
        let store = &self.store;
        let limits = &self.store.limits;
        let usage = store.update(group.target, |mailbox, _| mailbox.usage())?;
        if usage.messages < limits.messages_per_mailbox / 2
            && usage.bytes < limits.bytes_per_mailbox / 2
        {
            return Ok(());
        }

        let Some(status) = describe(store, (group.id, priority)).await? else { return Ok(()) };
        let lane = priority as usize;
        let from_id =
            store.update_group(group.target, group.name, |group| group.state.cursors[lane])?;
        store.update(group.target, |mailbox, _| {
            let settled = mailbox
                .lane(priority, from_id)
                .take_while(|entry| entry.offset < status.ack_floor.offset);
            if let Some(last_id) = settled.last().map(|entry| entry.id)
                && let Some(group) = mailbox.group_mut(group.name)
            {
                group.state.cursors[lane] = last_id + 1;
            }
        })
    }
}
