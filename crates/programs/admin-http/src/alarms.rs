//! Collects the alarms of all nodes, stores them, and publishes their changes.
//!
//! Each node reports to two kernels, and each of them keeps an [`AlarmLog`]. Shard 0 answers the admin
//! API, and the home of the default tenant publishes. Either can thus report that the other has no
//! leader. A single node has one kernel for both. No report and no publication waits for the storage.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use admin_api::{Alarm, HistoryMark, HistoryMarkKind};
use broker::Tenants;
use broker_api::ShardId;
use bytes::Bytes;
use model::budget::{MemoryBudget, MemoryClass};
use node::monitor::{AlarmLog, NodeReport, ReportAnswer, is_about_cluster};
use service::now_ms;
use tokio::runtime::Handle;
use tokio::sync::watch;

use crate::suppressions::{SuppressionStore, tenant_id};
use crate::{NodeServices, ServerStatus, history_table};

/// The interval at which a node repeats an unchanged report.
const REPORT_INTERVAL: Duration = Duration::from_secs(5);
/// The time without a report after which the alarms of a node are unconfirmed.
const NODE_TIMEOUT: Duration = Duration::from_secs(30);
/// The time for which a node that has started waits for the silences before it publishes alarms.
const SILENCES_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of writes that use the reserve while a disk stays full.
const RESERVE_WRITES_MAX: usize = 8;
/// The key of the row with the time of the last change that was appended to the stream of alarms.
const APPENDED_ROW: u8 = b'p';

/// The alarms that one kernel has received.
#[derive(Debug)]
pub(crate) struct AlarmCollector {
    /// Its receivers are notified when its rows change.
    pub(crate) log: watch::Sender<AlarmLog>,
    /// Only shard 0 has it.
    pub(crate) suppressions: Option<Arc<SuppressionStore>>,
    opened_at: Instant,
    /// The time of the last report of each node that has reported recently.
    reported_at: Mutex<BTreeMap<String, Instant>>,
    budget: Arc<MemoryBudget>,
}

impl AlarmCollector {
    /// Returns `true` if the change has affected the rows of the log.
    fn change_log(&self, change: impl FnOnce(&mut AlarmLog)) -> bool {
        self.log.send_if_modified(|log| {
            let version = log.version();
            self.budget.release(MemoryClass::History, log.memory());
            change(log);
            self.budget.add(MemoryClass::History, log.memory());
            log.version() != version
        })
    }

    /// See [`AlarmLog::forget_replaced_tenants`]. Only shard 0 knows all tenants, and lists alarms.
    pub(crate) fn forget_replaced_tenants(&self, tenants: &Tenants) {
        if tenants.shard() == ShardId::META {
            self.change_log(|log| {
                log.forget_replaced_tenants(now_ms(), |name| tenant_id(tenants, name));
            });
        }
    }
}

impl Drop for AlarmCollector {
    fn drop(&mut self) {
        self.budget.release(MemoryClass::History, self.log.borrow().memory());
    }
}

/// Restores the log of a kernel and starts its tasks, if it is one that collects alarms.
pub(crate) fn start_collector(status: &Arc<ServerStatus>, persists: bool) {
    let Some(services) = status.services() else { return };
    let publishes = services.broker.is_home();
    if !publishes && services.tenants.shard() != ShardId::META {
        return;
    }

    let mut log = AlarmLog::new(services.console_url.clone());
    let mut stored = BTreeSet::new();
    for kind in AlarmLog::ROW_KINDS {
        for (key, value) in history_table::open(&services.tenants, kind, persists) {
            if log.restore(&key, &value).is_none() {
                tracing::warn!("dropped a past alarm, because its stored form is invalid");
            }
            stored.insert(key);
        }
    }

    let context = &services.running.context;
    if publishes {
        context.alarm_messages().send_replace(log.messages());
    }
    services.budget.add(MemoryClass::History, log.memory());
    status.alarms.get_or_init(|| AlarmCollector {
        log: watch::Sender::new(log),
        suppressions: (services.tenants.shard() == ShardId::META)
            .then(|| SuppressionStore::open(&services.tenants, &services.monitor)),
        opened_at: Instant::now(),
        reported_at: Mutex::default(),
        budget: services.budget.clone(),
    });

    // These are separate tasks, because a full disk takes the rows, but no record of the stream.
    if persists {
        context.spawn(store_rows(status.clone(), stored));
    }
    if publishes {
        let row = history_table::open(&services.tenants, APPENDED_ROW, persists).pop();
        let appended_ms = row.and_then(|(_, value)| serde_json::from_slice(&value).ok());
        context.spawn(append_changes(status.clone(), appended_ms, persists));
    }
}

/// Applies the report of a node in a kernel. Returns `None` if the kernel collects no alarms, or none
/// at present.
pub(crate) fn receive(status: &ServerStatus, report: NodeReport) -> Option<ReportAnswer> {
    let services = status.services()?;
    let collector = status.alarms.get()?;
    // The next leader would not know a change that this one publishes, and so would never resolve it.
    #[cfg(feature = "standard")]
    if let Some(front) = status.cluster.get() {
        let leadership = front.node.shard(services.tenants.shard().0)?.leadership();
        if !leadership.borrow().as_ref().is_some_and(cluster::Leadership::has_quorum) {
            return None;
        }
    }

    let mut reported_at = collector.reported_at.lock().unwrap_or_else(PoisonError::into_inner);
    reported_at.retain(|_, at| at.elapsed() < NODE_TIMEOUT);
    reported_at.insert(report.node.clone(), Instant::now());
    // A single node can have had another name before its restart.
    let knows_all_nodes = !status.is_cluster_node() || collector.opened_at.elapsed() > NODE_TIMEOUT;

    let stored = collector.suppressions.as_ref().map(|store| store.current());
    let suppressions = services.monitor.alarms.suppressions();
    let changed = stored.filter(|stored| Some(stored.version) != report.suppressions_version);
    let node = report.node.clone();

    let has_changed = collector.change_log(|log| {
        if knows_all_nodes {
            log.note_absent_nodes(now_ms(), |node| !reported_at.contains_key(node));
        }
        if let Some(known) = &suppressions {
            log.raise_unsilenced(now_ms(), known);
        }
        log.apply(now_ms(), report, &suppressions.unwrap_or_default());
    });
    collector.forget_replaced_tenants(&services.tenants);

    if has_changed && services.broker.is_home() {
        let messages = collector.log.borrow().messages();
        let previous = services.running.context.alarm_messages().send_replace(messages.clone());
        let published_ms = previous.last().map(|message| message.time_ms);
        for message in messages.iter().filter(|message| Some(message.time_ms) > published_ms) {
            services.tenants.publish_alarm(&message.json);
        }
    }

    let events = collector.log.borrow().events_for(&node);
    Some(ReportAnswer { suppressions: changed.map(Arc::unwrap_or_clone), events })
}

/// Appends each change after `appended_ms` to the stream of alarms.
async fn append_changes(status: Arc<ServerStatus>, mut appended_ms: Option<i64>, persists: bool) {
    let Some((services, collector)) = status.services().zip(status.alarms.get()) else { return };
    let tenants = &services.tenants;
    let mut log = collector.log.subscribe();
    log.mark_changed();

    while log.changed().await.is_ok() {
        // The context gets its copy of the messages only after the log has woken this task.
        let mut messages = log.borrow().messages();
        messages.retain(|message| Some(message.time_ms) > appended_ms);
        for message in messages {
            let time = Bytes::from(message.time_ms.to_string());
            history_table::until_stored(|on_stored| {
                tenants.append_alarm(
                    message.time_ms,
                    time.clone(),
                    message.json.clone(),
                    on_stored,
                );
            })
            .await;

            appended_ms = Some(message.time_ms);
            if persists {
                let row = (Bytes::from_static(&[APPENDED_ROW]), Some(time));
                history_table::write(tenants, vec![row]).await;
            }
        }
    }
}

/// Stores the log whenever it changes. `stored` has the keys of its stored rows.
async fn store_rows(status: Arc<ServerStatus>, mut stored: BTreeSet<Bytes>) {
    let Some((services, collector)) = status.services().zip(status.alarms.get()) else { return };
    let tenants = &services.tenants;
    let mut log = collector.log.subscribe();
    log.mark_changed();
    let mut reserve_writes = 0;

    while log.changed().await.is_ok() {
        let rows = log.borrow().rows();
        let previous = std::mem::replace(&mut stored, rows.keys().cloned().collect());
        let mut changes: Vec<_> =
            previous.difference(&stored).map(|key| (key.clone(), None)).collect();
        for (key, value) in rows {
            if !previous.contains(&key) {
                changes.push((key, Some(value)));
            }
        }
        if changes.is_empty() {
            continue;
        }

        if history_table::try_store(|done| tenants.write_history(changes.clone(), done)).await {
            reserve_writes = 0;
        } else if reserve_writes < RESERVE_WRITES_MAX {
            // The repair of a full disk often includes a restart, after which its alarm must be cleared.
            reserve_writes += 1;
            history_table::until_stored(|done| {
                tenants.write_history_to_reserve(changes.clone(), done)
            })
            .await;
        } else {
            history_table::write(tenants, changes).await;
        }
    }
}

/// Makes a node report its alarms until its runtime ends. A cluster node must have its front.
pub fn report_alarms(status: &Arc<ServerStatus>, runtime: &Handle) {
    runtime.spawn(report_to(status.clone(), ShardId::META));
    if status.is_cluster_node() {
        runtime.spawn(report_to(status.clone(), ShardId::DEFAULT_HOME));
    }
}

async fn report_to(status: Arc<ServerStatus>, shard: ShardId) {
    let Some(node) = status.node() else { return };
    let mut sampled = node.monitor.alarms.subscribe();
    sampled.mark_changed();
    let mut last: Option<(NodeReport, Instant)> = None;
    // These are the numbers of the cleared alarms that need no further report.
    let mut finished = BTreeSet::new();
    let began = Instant::now();
    let own = &node.monitor.alarms;

    while sampled.changed().await.is_ok() {
        let mut cleared = BTreeSet::new();
        let mut alarms = own.list(|alarm| {
            cleared.insert(alarm.number);
            !finished.contains(&alarm.number)
        });
        // Until shard 0 has answered, the node raises alarms that are silenced. They must reach no chat.
        if own.suppressions().is_none()
            && (shard == ShardId::META || began.elapsed() < SILENCES_TIMEOUT)
        {
            alarms.clear();
            cleared.clear();
        }

        let report = build_report(&status, node, shard, alarms);
        if last.as_ref().is_some_and(|(sent, at)| *sent == report && at.elapsed() < REPORT_INTERVAL)
        {
            continue;
        }
        let Some(answer) = send(&status, shard, report.clone()).await else { continue };
        finished = cleared;
        last = Some((report, Instant::now()));

        if shard == ShardId::META {
            own.set_logged_events(answer.events);
            if let Some(suppressions) = answer.suppressions {
                own.set_suppressions(now_ms(), Arc::new(suppressions));
            }
        }
    }
}

/// Describes this node to the leader of a shard. `alarms` has the newest one first.
fn build_report(
    status: &Arc<ServerStatus>,
    services: &NodeServices,
    shard: ShardId,
    mut alarms: Vec<Alarm>,
) -> NodeReport {
    let node = services.config.node().name.clone();
    let mark = |time_ms, kind, shard| HistoryMark {
        time_ms,
        kind,
        node: node.clone(),
        shard,
        alarm: None,
    };
    let has_crashed = services.monitor.has_crashed();
    let start = if has_crashed { HistoryMarkKind::UncleanStop } else { HistoryMarkKind::Start };
    let mut marks = vec![mark(status.started_ms, start, None)];
    if status.is_cluster_node() {
        for kernel in status.kernels() {
            let led = kernel.services().map(|services| services.tenants.shard().0);
            marks.push(mark(kernel.other_shards.opened_ms, HistoryMarkKind::LeaderChange, led));
        }
    }

    // One node is enough to report what all nodes see.
    let is_leader = marks.iter().any(|mark| mark.shard == Some(shard.0));
    alarms.retain(|alarm| is_leader || !is_about_cluster(alarm));
    let alarms = alarms.into_iter().rev().map(|alarm| Alarm { node: node.clone(), ..alarm });
    let alarms = alarms.collect();
    let suppressions_version = services.monitor.alarms.suppressions().map(|known| known.version);
    NodeReport { node, alarms, marks, suppressions_version }
}

/// Returns the answer of the leader of a shard, if that has applied a report.
async fn send(status: &ServerStatus, shard: ShardId, report: NodeReport) -> Option<ReportAnswer> {
    #[cfg(feature = "standard")]
    if let Some(front) = status.cluster.get() {
        let request = node::cluster::messages::AdminRequest::Report(report);
        let answer = front.ask(shard.0, &request).await;
        if let Err(error) = &answer {
            tracing::debug!(shard = shard.0, %error, "failed to report the alarms");
        }
        return answer.ok();
    }
    debug_assert_eq!(shard, ShardId::META);
    receive(status, report)
}
