//! The one task per tenant that handles expiry, delayed messages and the deletion of garbage. It
//! sleeps until the earliest deadline.
//!
//! Garbage consists of the records and consumers that are obsolete but still exist at the broker.

use std::sync::Arc;
use std::time::Duration;

use broker_api::Notice;
use futures_util::future::join_all;
use security::Action;
use service::{LocalEvent, now_ms};

use super::contents::Garbage;
use super::index::{Index, MailboxRef};
use super::lease::delete_consumers;
use super::operations::{Metrics, count, count_drops, count_expired_mailbox};
use super::records::{MessageRecord, OBJECT, StateRecord};
use super::store::Store;
use crate::error::{Error, Result};

/// Maximum number of deadlines, and of counters, in one step.
const STEP: usize = 256;
/// The approximate maximum size of the delayed messages of one step, in bytes.
const STEP_BYTES: u64 = 4 << 20;
/// The time between two deletions of garbage, in milliseconds.
const COLLECT_INTERVAL_MS: i64 = 250;
/// The time after which a failed write is repeated, in milliseconds.
const RETRY_MS: i64 = 5_000;
/// Maximum duration of one sleep in milliseconds, which bounds the effect of a change of the clock.
const SLEEP_MAX_MS: i64 = 3_600_000;

/// Runs until the store closes.
pub(super) async fn run(store: Arc<Store>) {
    loop {
        let delayed_messages = store.with_index(|index| take_due(index, &store.metrics));
        release_delayed(&store, delayed_messages).await;

        if store.with_index(|index| !index.garbage.is_empty() && index.collect_ms <= now_ms()) {
            let collected = collect(&store).await.inspect_err(|error| warn(&store, error));
            let pause_ms = if collected.is_ok() { COLLECT_INTERVAL_MS } else { RETRY_MS };
            store.with_index(|index| index.collect_ms = now_ms() + pause_ms);
        }

        let wake_ms = store.with_index(|index| {
            index.sleeps_until_ms = index.due_ms();
            index.sleeps_until_ms
        });
        let sleep_ms = wake_ms.saturating_sub(now_ms()).clamp(0, SLEEP_MAX_MS).unsigned_abs();
        tokio::select! {
            biased;
            () = store.closed() => return,
            event = store.client.next() => {
                if matches!(event, LocalEvent::Notice(Notice::BrokerClosed | Notice::Kicked)) {
                    store.close();
                    return;
                }
            }
            () = tokio::time::sleep(Duration::from_millis(sleep_ms)) => {}
            () = store.wake.notified() => {}
        }
    }
}

fn warn(store: &Store, error: &Error) {
    if let Some(suppressed) = store.log.admit(now_ms()) {
        tracing::warn!(suppressed, %error, "mailbox maintenance failed and will be repeated");
    }
}

/// A delayed message whose time has come.
struct DueMessage {
    target: MailboxRef,
    /// The time of the next attempt.
    retry_ms: i64,
    /// The offset in the state stream.
    offset: u64,
}

/// Removes the expired mailboxes and messages, and returns the delayed messages that are due. Those
/// stay in the index with a later due time, so that they are retried if their delivery fails.
fn take_due(index: &mut Index, metrics: &Metrics) -> Vec<DueMessage> {
    let now_ms = now_ms();
    let mut due = Vec::new();
    let mut bytes = 0;
    for _ in 0..STEP {
        let Some(mailbox) = index.first_due(now_ms) else { break };
        if bytes >= STEP_BYTES {
            break;
        }

        let target = MailboxRef::of(&mailbox);
        if mailbox.is_expired(now_ms) {
            let messages = index.remove(&target.address);
            count_expired_mailbox(metrics, messages, &target.address);
            continue;
        }

        let retry_ms = now_ms + RETRY_MS;
        let due_offset = index.update(&target, |mailbox, garbage| {
            let expired = mailbox.remove_expired(now_ms, garbage);
            count_drops(&metrics.expired, expired, &target.address, "it has expired");

            let (due_ms, offset) = mailbox.due_delayed(now_ms)?;
            let size = mailbox.remove_delayed((due_ms, offset))?;
            mailbox.add_delayed((retry_ms, offset), size);
            bytes += u64::from(size);
            Some(offset)
        });
        if let Ok(Some(offset)) = due_offset {
            due.push(DueMessage { target, retry_ms, offset });
        }
    }
    due
}

/// Moves delayed messages into their mailboxes, in the order of `due`. A message whose move fails
/// stays for a retry.
async fn release_delayed(store: &Arc<Store>, due: Vec<DueMessage>) {
    let reads: Vec<_> = due.iter().map(|due| store.state.read(&store.client, due.offset)).collect();
    let records = join_all(reads).await;

    // The moves overlap but keep their order: `join_all` starts them one after the other, and each
    // takes its place in the mailbox before it first waits.
    let mut moves = Vec::new();
    for (message, record) in due.into_iter().zip(records) {
        moves.push(async move {
            let record = store.close_if_stream_deleted(record)?;
            let stored = record.and_then(|record| MessageRecord::decode(&record));
            move_to_mailbox(store, message, stored).await
        });
    }

    for error in join_all(moves).await.into_iter().filter_map(Result::err) {
        warn(store, &error);
    }
}

/// Appends a due message to its mailbox, and marks its delayed copy, `stored`, as garbage. Nothing
/// is appended if that copy is missing, is for another mailbox, or is now forbidden to its sender.
///
/// To keep the order of messages, nothing may be awaited before [`Store::append`], which assigns
/// the message id and submits the write when it is first polled.
async fn move_to_mailbox(
    store: &Arc<Store>,
    due: DueMessage,
    stored: Option<MessageRecord>,
) -> Result<()> {
    let DueMessage { target, retry_ms, offset } = due;
    if let Some(stored) = stored
        && stored.mailbox == target.id
    {
        match store.check_author(stored.author, Action::Publish, &target.address) {
            Ok(()) => {
                store.append(&target, stored.message, Some(offset)).await?;
            }
            Err(error) => report_forbidden(store, &error),
        }
    }

    store.update(&target, |mailbox, garbage| {
        mailbox.remove_delayed((retry_ms, offset));
        garbage.state.push(offset);
    })
}

/// Counts and logs a delayed message that is dropped because of a deny grant of its sender.
fn report_forbidden(store: &Store, error: &Error) {
    count(&store.metrics.rejected, 1);
    if let Some(suppressed) = store.log.admit(now_ms()) {
        tracing::warn!(suppressed, %error, "dropped a delayed message for a mailbox");
    }
}

/// Deletes all current garbage durably. After a failure, the garbage is kept.
pub(super) async fn collect(store: &Arc<Store>) -> Result<()> {
    // In a task of its own, the garbage is not lost if the caller's future is dropped.
    let task = store.context.spawn({
        let store = store.clone();
        async move {
            let _collecting = store.collecting.lock().await;
            let mut garbage = store.with_index(|index| std::mem::take(&mut index.garbage));
            let result = store.close_if_stream_deleted(delete(&store, &mut garbage).await);
            store.with_index(|index| {
                index.garbage.mail.append(&mut garbage.mail);
                index.garbage.state.append(&mut garbage.state);
                index.garbage.leases.append(&mut garbage.leases);
                index.garbage.counters.append(&mut garbage.counters);
            });
            result
        }
    });
    task.await.map_err(|_| Error::internal())?
}

/// Deletes garbage and clears its finished parts. The order keeps the result of a crash consistent: a
/// group outlives its consumers, and a message outlives its mailbox and its delayed copy.
async fn delete(store: &Store, garbage: &mut Garbage) -> Result<()> {
    delete_consumers(store, &garbage.leases).await?;
    garbage.leases.clear();

    garbage.state.sort_unstable();
    store.state.remove(&store.client, &garbage.state).await?;
    garbage.state.clear();

    // Store the next message id of these mailboxes before their messages are deleted, so that a
    // restart does not use an id again.
    let counters: Vec<_> = std::mem::take(&mut garbage.counters).into_iter().collect();
    for addresses in counters.chunks(STEP) {
        let writes: Vec<_> = addresses.iter().map(|address| save_counter(store, address)).collect();
        for (address, result) in addresses.iter().zip(join_all(writes).await) {
            // A full disk rejects the counter, but must not prevent the deletion that frees space.
            if let Err(error) = result {
                warn(store, &error);
                garbage.counters.insert(address.clone());
            }
        }
    }

    garbage.mail.sort_unstable();
    store.mail.remove(&store.client, &garbage.mail).await?;
    garbage.mail.clear();
    Ok(())
}

async fn save_counter(store: &Store, address: &str) -> Result<()> {
    let found = store.with_index(|index| {
        index.get(address).map(|mailbox| (MailboxRef::of(&mailbox), mailbox.next_id))
    });
    let Some((target, next_id)) = found else { return Ok(()) };
    let record = StateRecord::Counter { mailbox: target.id, next_id }.encode(address);
    let offset = store.state.append(&store.client, &[OBJECT], record).await?;
    if store.update(&target, |mailbox, garbage| mailbox.set_counter(offset, garbage)).is_err() {
        store.with_index(|index| index.garbage.state.push(offset));
    }
    Ok(())
}
