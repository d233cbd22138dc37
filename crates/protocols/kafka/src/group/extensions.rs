//! Routes the commands of transactions, consumer groups and share groups.

use broker_api::{Effects, Now, Requester};
use bytes::Bytes;
use kafka_codec::{AnyRequest, Message, Text};

use super::command::Command;
use super::context::ReplyTo;
use super::heartbeat::Heartbeat;
use super::membership_rows::RowId;
use super::state::Group;
use super::transaction::Transaction;
use super::{GroupCoordinator, assigned_admin, transaction};
use crate::internal::{
    self, ABORT_TRANSACTION, DESCRIBE_GROUP, DESCRIBE_TRANSACTIONS, RESOLVED_HEARTBEAT,
    SHARE_COMMAND,
};
use crate::metadata::text;

impl GroupCoordinator {
    /// Executes a command that [`crate::internal`] defines, and returns its reply. Returns `None`
    /// if the reply follows later, or if the command is malformed or not one of those.
    pub(super) fn execute_internal(
        &mut self,
        from: Requester,
        key: &Bytes,
        command: Bytes,
        now: Now,
        out: &mut Effects,
    ) -> Option<Bytes> {
        let (api, rest) = internal::decode::<i16>(command)?;
        let key = text(key);

        Some(match api {
            SHARE_COMMAND => {
                let (command, _) = internal::decode(rest)?;
                internal::encode(&self.share_command(&key, &command, now, out))
            }
            // A heartbeat, preceded by the topics that the session has looked up for it.
            RESOLVED_HEARTBEAT => {
                let (resolution, rest) = internal::decode(rest)?;
                let Command::Valid { version, client, request } = Command::parse(rest, from.conn)
                else {
                    return None;
                };
                self.heartbeat(&Heartbeat::of(&request)?, &client, version, &resolution, now, out)
            }
            DESCRIBE_GROUP => internal::encode(&self.summarize_group(&key)),
            DESCRIBE_TRANSACTIONS => internal::encode(&self.summarize_transactions(&key)),
            ABORT_TRANSACTION => self.abort_and_summarize(from, &key, now, out)?,
            _ => return None,
        })
    }

    /// Executes a request that is not part of the classic protocol. Returns `None` if it has no
    /// response now.
    pub(super) fn execute_other(
        &mut self,
        waiter: ReplyTo,
        request: &AnyRequest,
        now: Now,
        out: &mut Effects,
    ) -> Option<Bytes> {
        if let Some(heartbeat) = Heartbeat::of(request) {
            Some(internal::encode(&self.lookup(&heartbeat, now)))
        } else if let AnyRequest::ConsumerGroupDescribe(request) = request {
            Some(self.describe_consumer_groups(&request.group_ids).encode(waiter.version))
        } else if let AnyRequest::ShareGroupDescribe(request) = request {
            Some(self.describe_share_groups(&request.group_ids).encode(waiter.version))
        } else {
            self.execute_transactional(waiter, request, now, out)
        }
    }

    /// Restores the row of a transaction, a share group or a group's membership. Other rows are ignored.
    pub(super) fn restore_other(&mut self, key: &[u8], value: &[u8]) {
        let id_after =
            |prefix| Text::try_from(Bytes::copy_from_slice(key.strip_prefix(prefix)?)).ok();

        if let Some(id) = id_after(transaction::ROW_PREFIX)
            && let Some(restored) = Transaction::from_row(value)
        {
            self.transactions.restore(id, restored);
        } else if let Some(id) = id_after(assigned_admin::ROW_PREFIX) {
            let group = self.groups.entry(id).or_insert_with_key(|id| Group::new(id, 0));
            group.restore_share(value);
            self.memory_bytes += group.memory_bytes() - group.accounted_bytes;
            group.accounted_bytes = group.memory_bytes();
            // This flag makes the coordinator start the timers of restored groups later.
            self.restored = true;
        } else if let Some((id, row)) = RowId::parse(key) {
            // A membership has several rows, so it is rebuilt after all of them have been read.
            let rows = self.restored_rows.entry(id.clone()).or_default();
            rows.insert(row, Bytes::copy_from_slice(value));

            let group = self.groups.entry(id).or_insert_with_key(|id| Group::new(id, 0));
            self.memory_bytes += group.memory_bytes() - group.accounted_bytes;
            group.accounted_bytes = group.memory_bytes();
            self.restored = true;
        }
    }

    /// Removes a deleted topic from the transactions and the share groups.
    pub(super) fn forget_topic(&mut self, topic: &Text, now: Now, out: &mut Effects) {
        self.transactions.remove_topic(topic, out);

        let has_topic = |group: &&Group| {
            group.assigned.as_ref().is_some_and(|assigned| assigned.consumed.contains_key(topic))
        };
        let ids: Vec<_> =
            self.groups.values().filter(has_topic).map(|group| group.id.clone()).collect();
        for id in ids {
            self.with_group(&id, now, out, |group, cx| {
                group.change_consumed(std::slice::from_ref(topic), &[], cx)
            });
        }
    }
}
