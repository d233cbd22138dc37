//! The scope of a write: the tenant's own state, or one partition of a declared stream (ADR 47).
//!
//! In a cluster these can be in different shards, and a write is atomic only within one shard. A
//! write that covers more must name its [`CrossScopeWrite`] kind. Debug builds check every write.

use std::collections::BTreeMap;
use std::sync::{PoisonError, RwLock};

use hashbrown::HashSet;
use storage::{LogId, Op, Table};

use super::reserved_logs::{BOOKMARK_VALUES, DELAYED};
use super::tables::table;

/// The tables whose rows belong to a partition. Their keys start with the log id, in big endian.
const PARTITION_TABLES: &[Table] = &[
    table::ACKNOWLEDGED,
    table::BOOKMARKS,
    table::BOOKMARK_ENDS,
    table::COMPACTION,
    table::CONSUMERS,
    table::CONSUMER_STATE,
    table::RELAY,
    table::VIEW_HISTORIES,
    table::REMOVAL_WATCHES,
];
/// The tables in which a publish can change rows together with its append.
const PUBLISH_TABLES: &[Table] = &[table::RETAINED, table::SESSION_STATE, table::WILLS];

/// The part of a tenant's data that an operation changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum WriteScope {
    /// Tables, the default stream, the spool, queues and the cursors of sessions.
    Tenant,
    /// The records and the shared consumers of one partition of a declared stream.
    Partition(LogId),
}

/// The kinds of writes that can cover several scopes. They are atomic on a single node, and a
/// cluster must relay each kind between shards. A new kind needs an entry in
/// `docs/internals/shards.md`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CrossScopeWrite {
    /// An append to one partition, with references in queues to it or to a copy in the spool.
    QueueReferences,
    /// The same, with the retained message, the publisher's receipt or the
    /// removal of a will or a delayed message.
    Publish,
    /// The append of a dead letter, with its references and the settlement of the original.
    DeadLetter,
    /// Several appends to one partition with its bookmark, their references and spool copies.
    Records,
    /// Appends to any partitions, with their references, delayed messages and settlements (ADR 80).
    AtomicPublish,
    /// Creates, alters, moves or deletes streams. It changes no record that a client can read.
    Catalog,
    /// The spool copies of committed transactional records, with a cursor of their partition (ADR 76).
    Release,
}

impl CrossScopeWrite {
    /// Returns `true` if a write of this kind can consist of these operations.
    fn allows(self, ops: &[Op], is_partition: impl Fn(LogId) -> bool) -> bool {
        let accompanies_publish = |op: &Op| can_accompany_publish(op, &is_partition);
        // Each shard has its own log of bookmark values, so writing to it never involves another
        // shard.
        let is_bookmark_value = |op: &Op| log_of(op) == Some(BOOKMARK_VALUES);

        let ops = if let [Op::UseReserve, rest @ ..] = ops { rest } else { ops };
        match (self, ops) {
            (Self::Catalog, _) => {
                ops.iter().all(|op| !changes_records(op) || is_bookmark_value(op))
            }
            (Self::AtomicPublish, _) => ops.iter().all(|op| {
                matches!(
                    op,
                    Op::Append(_)
                        | Op::Put { .. }
                        | Op::Settle { .. }
                        | Op::CreateLog { log: DELAYED, .. }
                )
            }),
            (Self::QueueReferences, [Op::Append(_)]) => true,
            (Self::QueueReferences, [Op::Append(_), Op::Append(copy)]) => !is_partition(copy.log),
            (Self::Publish, [Op::Append(append), rest @ ..]) => {
                let deletes_in_log =
                    |op: &Op| matches!(op, Op::Delete { log, .. } if *log == append.log);
                rest.iter().all(|op| accompanies_publish(op) || deletes_in_log(op))
            }
            (Self::DeadLetter, [Op::Append(_), rest @ ..]) => {
                rest.iter().all(|op| matches!(op, Op::Settle { .. }) || accompanies_publish(op))
            }
            (Self::Records, [Op::Advance { log, .. }, rest @ ..]) => rest.iter().all(|op| {
                log_of(op) == Some(*log) || accompanies_publish(op) || is_bookmark_value(op)
            }),
            (Self::Release, [Op::Cursor { .. }, rest @ ..]) => rest.iter().all(accompanies_publish),
            (
                Self::QueueReferences
                | Self::Publish
                | Self::DeadLetter
                | Self::Records
                | Self::Release,
                _,
            ) => false,
        }
    }
}

/// Returns `true` for a spool copy, and for a change of the delayed messages or [`PUBLISH_TABLES`].
fn can_accompany_publish(op: &Op, is_partition: impl Fn(LogId) -> bool) -> bool {
    let is_spool_copy = matches!(op, Op::Append(append) if !is_partition(append.log));
    let is_publish_row = matches!(
        op,
        Op::Put { table, .. } | Op::Remove { table, .. } if PUBLISH_TABLES.contains(table)
    );
    is_spool_copy || is_publish_row || log_of(op) == Some(DELAYED)
}

fn changes_records(op: &Op) -> bool {
    matches!(
        op,
        Op::Append(_)
            | Op::Advance { .. }
            | Op::Trim { .. }
            | Op::Delete { .. }
            | Op::Unpin { .. }
            | Op::SetSizes { .. }
            | Op::CountSubjects { .. }
    )
}

/// Checks the scopes of a tenant's writes. It does nothing in a release build.
#[derive(Debug, Default)]
pub(crate) struct ScopeChecker {
    /// The logs of declared streams. Log ids are not reused, so none is removed.
    partitions: RwLock<HashSet<LogId>>,
}

impl ScopeChecker {
    /// Records that these logs are the partitions of a declared stream.
    pub(crate) fn add_partitions(&self, logs: &[u64]) {
        if cfg!(debug_assertions) {
            let mut partitions = self.partitions.write().unwrap_or_else(PoisonError::into_inner);
            partitions.extend(logs.iter().map(|log| LogId(*log)));
        }
    }

    /// Panics in a debug build if a write covers several scopes and is not of the given kind.
    pub(crate) fn check(&self, ops: &[Op], kind: Option<CrossScopeWrite>) {
        if cfg!(debug_assertions) {
            let partitions = self.partitions.read().unwrap_or_else(PoisonError::into_inner);
            assert_scope(ops, kind, |log| partitions.contains(&log));
        }
    }
}

/// Panics in a debug build if a write covers several scopes and is not of the given kind.
pub(super) fn assert_scope(
    ops: &[Op],
    kind: Option<CrossScopeWrite>,
    is_partition: impl Fn(LogId) -> bool,
) {
    debug_assert!(
        has_one_scope(ops, &is_partition)
            || kind.is_some_and(|kind| kind.allows(ops, &is_partition)),
        "a write of kind {kind:?} covers several scopes; split it, or see ADR 47: {:?}",
        &ops[..ops.len().min(16)]
    );
}

fn has_one_scope(ops: &[Op], is_partition: impl Fn(LogId) -> bool) -> bool {
    let mut first_scope = None;
    for op in ops.iter().filter(|op| !matches!(op, Op::UseReserve | Op::CountRemovals(_))) {
        let partition = log_of(op).filter(|log| is_partition(*log));
        let scope = partition.map_or(WriteScope::Tenant, WriteScope::Partition);
        let expected = *first_scope.get_or_insert(scope);

        // The queue references of an append belong to the tenant.
        let has_references = matches!(op, Op::Append(append) if !append.targets.is_empty());
        if scope != expected || (has_references && scope != WriteScope::Tenant) {
            return false;
        }
    }
    true
}

/// Divides independent operations into lists that each have one scope, and keeps their order.
pub(crate) fn split_by_scope(ops: Vec<Op>) -> impl Iterator<Item = Vec<Op>> {
    let mut writes: BTreeMap<Option<LogId>, Vec<Op>> = BTreeMap::new();
    for op in ops {
        writes.entry(log_of(&op)).or_default().push(op);
    }
    writes.into_values()
}

/// Returns the log that determines the scope of an operation, or `None` if its scope is always the
/// tenant.
pub(crate) fn log_of(op: &Op) -> Option<LogId> {
    match op {
        Op::Append(append) => Some(append.log),
        Op::CreateLog { log, .. }
        | Op::SetRetention { log, .. }
        | Op::DropLog(log)
        | Op::Advance { log, .. }
        | Op::Trim { log, .. }
        | Op::Delete { log, .. }
        | Op::Unpin { log, .. }
        | Op::SetSizes { log, .. }
        | Op::CountSubjects { log, .. }
        | Op::ExpireProducers { log, .. }
        | Op::NoteSkipped { log, .. }
        | Op::Import { log, .. }
        | Op::PutEnd { log, .. } => Some(*log),

        Op::Cursor { name, log, .. } => {
            // A session's cursor belongs to the tenant. Its name is the 8-byte session id.
            let is_of_session = name.len() == size_of::<u64>();
            if is_of_session { None } else { Some(*log) }
        }
        Op::Settle { .. }
        | Op::UpdateRefs { .. }
        | Op::UseReserve
        | Op::CountRemovals(_)
        | Op::Staged(_) => None,

        Op::Put { table, key, .. } | Op::Remove { table, key } => {
            if !PARTITION_TABLES.contains(table) {
                return None;
            }
            // The keys of these tables start with the id of the partition's log.
            Some(LogId(u64::from_be_bytes(*key.first_chunk()?)))
        }
    }
}

#[cfg(all(test, debug_assertions))]
mod tests {
    use std::panic::catch_unwind;

    use bytes::Bytes;
    use storage::{Append, Body, RefTarget, StoredRecord};

    use super::CrossScopeWrite::{Catalog, DeadLetter, Publish, QueueReferences};
    use super::*;

    /// Logs 1 and 2 are partitions, and log 9 is the default stream.
    fn is_accepted(ops: &[Op], kind: Option<CrossScopeWrite>) -> bool {
        let checker = ScopeChecker::default();
        checker.add_partitions(&[1, 2]);
        catch_unwind(std::panic::AssertUnwindSafe(|| checker.check(ops, kind))).is_ok()
    }

    fn append(log: u64, references: usize) -> Op {
        let subject = model::subject::Subject::default();
        let body = Body::Record(StoredRecord { subject, timestamp_ms: 0, tail: Bytes::new() });
        let targets = vec![RefTarget { record: 0, queue: LogId(5), priority: 0 }; references];
        Op::Append(Append { log: LogId(log), body, targets, dedup_id: None, rules: None })
    }

    fn trim(log: u64) -> Op {
        Op::Trim { log: LogId(log), first: 1 }
    }

    fn row(table: Table, log: u64) -> Op {
        Op::Remove { table, key: Bytes::copy_from_slice(&log.to_be_bytes()) }
    }

    #[test]
    fn write_with_one_scope_needs_no_kind() {
        assert!(is_accepted(&[], None));
        assert!(is_accepted(&[append(9, 1), row(table::SESSIONS, 1)], None));
        assert!(is_accepted(&[append(1, 0), trim(1), row(table::COMPACTION, 1)], None));
    }

    #[test]
    fn write_with_several_scopes_needs_its_kind() {
        let settle = Op::Settle { queue: LogId(5), queue_offsets: vec![0] };
        for (ops, kind) in [
            (vec![append(1, 1)], QueueReferences),
            (vec![append(1, 0), row(table::SESSION_STATE, 1)], Publish),
            (vec![append(1, 0), settle], DeadLetter),
            (vec![Op::DropLog(LogId(1)), Op::DropLog(LogId(2))], Catalog),
        ] {
            assert!(is_accepted(&ops, Some(kind)) && !is_accepted(&ops, None), "{kind:?}");
        }
    }

    #[test]
    fn kind_does_not_allow_other_operations() {
        for ops in [
            [trim(1), trim(2)],
            [append(1, 0), append(2, 0)],
            [append(1, 0), row(table::CATALOG, 1)],
            [trim(1), row(table::COMPACTION, 2)],
        ] {
            for kind in [QueueReferences, Publish, DeadLetter, Catalog] {
                assert!(!is_accepted(&ops, Some(kind)), "{kind:?}: {ops:?}");
            }
        }
    }

    #[test]
    fn split_gives_writes_with_one_scope() {
        let ops = vec![trim(1), row(table::SESSIONS, 1), trim(2), row(table::COMPACTION, 1)];
        let writes: Vec<_> = split_by_scope(ops).collect();
        assert_eq!(writes.iter().map(Vec::len).collect::<Vec<_>>(), [1, 2, 1]);
        assert!(writes.iter().all(|ops| is_accepted(ops, None)));
    }
}
