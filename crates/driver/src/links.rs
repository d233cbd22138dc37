//! The handle through which the server gives the workers their links and their leadership (ADR 66).

use std::sync::Arc;

use crate::broker_api::TenantEvent;
use crate::link_state::{Confirm, LinkCommand, LinkReports, LinkStats, Quorum};
use crate::local_client::LocalClients;
use crate::mailbox::{MESSAGE_OVERHEAD, Mailboxes, WorkerMessage};
use crate::transport::link_stream::LinkStream;

/// Controls how the workers of a cluster node reach the brokers. No method waits for a worker.
#[derive(Clone, Debug)]
pub struct Links {
    mailboxes: Arc<Mailboxes<TenantEvent>>,
    reports: Arc<LinkReports>,
    local_clients: Arc<LocalClients>,
}

impl Links {
    pub(crate) fn new(
        mailboxes: Arc<Mailboxes<TenantEvent>>,
        reports: Arc<LinkReports>,
        local_clients: Arc<LocalClients>,
    ) -> Self {
        local_clients.set_quorum(None);
        Self { mailboxes, reports, local_clients }
    }

    /// Makes the workers use the brokers of this process. Call it right after they were opened.
    pub fn set_epoch(&self, epoch: u64, confirm: Confirm) {
        let quorum = Quorum(confirm);
        self.send_to_all(|| LinkCommand::Epoch(Some((epoch, quorum.clone()))));
        self.local_clients.set_quorum(Some(quorum));
    }

    /// Ends the links and connections of the brokers of this process. Call it right after they were
    /// closed, and before waiting for their release.
    pub fn clear_epoch(&self) {
        self.send_to_all(|| LinkCommand::Epoch(None));
        self.local_clients.set_quorum(None);
    }

    /// Passes a link from the broker node with this name to the worker that has the fewest.
    pub fn accept(&self, node: &str, stream: LinkStream) {
        let loads = self.reports.iter().map(|report| report.stats.links);
        let worker = loads.zip(0..).min().map_or(0, |(_, worker)| worker);
        if let Some(mut report) = self.reports.of(worker) {
            // The next link can arrive before the worker has reported this one.
            report.stats.links += 1;
        }
        self.send(worker, LinkCommand::Accept(node.to_owned(), stream));
    }

    /// Passes a link to the leader with this name to a worker. The link is closed unless the worker
    /// still needs it.
    pub fn attach(&self, worker: u16, leader: &str, stream: LinkStream) {
        let Some(mut report) = self.reports.of(worker) else { return };
        report.attaching += 1;
        drop(report);
        self.send(worker, LinkCommand::Attach(leader.to_owned(), stream));
    }

    /// Ends the links to any other node than this one, without waiting for their timeout.
    pub fn set_leader(&self, leader: &str) {
        self.send_to_all(|| LinkCommand::Leader(leader.to_owned()));
    }

    /// Returns the workers that have neither the brokers of this process nor a link.
    pub fn workers_without_link(&self) -> Vec<u16> {
        let needs = self.reports.iter().map(|report| !report.is_linked && report.attaching == 0);
        needs.zip(0..).filter_map(|(needs, worker)| needs.then_some(worker)).collect()
    }

    /// Waits until a worker has begun to need a link since the last call. Only one task can wait.
    pub async fn changed(&self) {
        self.reports.changed.notified().await;
    }

    /// Returns `true` if every worker reaches the brokers, in this process or through a link.
    pub fn is_available(&self) -> bool {
        self.reports.iter().all(|report| report.is_available)
    }

    /// Returns the sums over all workers.
    pub fn stats(&self) -> LinkStats {
        self.reports.iter().fold(LinkStats::default(), |sum, report| sum + report.stats)
    }

    fn send_to_all(&self, command: impl Fn() -> LinkCommand) {
        (0..self.local_clients.workers()).for_each(|worker| self.send(worker, command()));
    }

    fn send(&self, worker: u16, command: LinkCommand) {
        let message = WorkerMessage::Link(Box::new(command));
        self.mailboxes.send(usize::from(worker), &mut vec![message], MESSAGE_OVERHEAD);
    }
}
