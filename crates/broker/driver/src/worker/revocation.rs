//! Closes the connections whose client certificates were revoked or have expired (ADR 108).

use std::time::{Duration, Instant};

use broker_api::Outbox;

use crate::broker_access::BrokerApi;
use crate::connection::Phase;
use crate::transport::close::CloseReason;
use crate::worker::Worker;

/// The interval at which a worker looks for new revocation lists.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The time that one iteration spends on checking certificates.
const SCAN_TIME: Duration = Duration::from_millis(5);

/// The progress of one worker in checking its connections.
#[derive(Debug)]
pub(super) struct RevocationScan {
    /// The time of the next step, or `None` if no listener requests client certificates.
    pub(super) due: Option<Instant>,
    /// The version of the lists at the start of the last scan.
    version: u64,
    /// Whether this scan has new lists. Otherwise, it checks only the chains that have expired.
    has_new_lists: bool,
    /// The earliest expiry of the checked chains, as Unix time in milliseconds.
    next_expiry_ms: i64,
    /// The slots that this scan has not checked yet.
    slots: Vec<u32>,
}

impl RevocationScan {
    pub(super) fn new() -> Self {
        Self {
            due: Some(Instant::now()),
            version: 0,
            has_new_lists: false,
            next_expiry_ms: i64::MAX,
            slots: Vec::new(),
        }
    }
}

impl<R: BrokerApi> Worker<R> {
    /// Starts or continues a scan. No connection may be in processing.
    #[cold]
    pub(super) fn close_revoked(&mut self) {
        let scan = &mut self.revocation;
        let provider = self.table.shared.settings.tls.as_ref();
        let Some(version) = provider.and_then(|provider| provider.revocation_version()) else {
            scan.due = None;
            return;
        };

        let has_new_lists = scan.version != version;
        let has_expired_chain = scan.next_expiry_ms <= self.now.unix_ms;
        let is_scanning = !scan.slots.is_empty();
        if !is_scanning && (has_new_lists || has_expired_chain) {
            scan.has_new_lists = has_new_lists;
            scan.version = version;
            scan.next_expiry_ms = i64::MAX;
            scan.slots = self.table.slab.slots();
        }

        self.continue_revocation_scan();
    }

    /// Checks the remaining connections of a scan for about `SCAN_TIME`. Schedules the next check
    /// once none remains.
    fn continue_revocation_scan(&mut self) {
        let end = Instant::now() + SCAN_TIME;
        while let Some(slot) = self.revocation.slots.pop() {
            let Some(connection) = self.table.slab.get(slot) else { continue };
            // A connection that is still opening is checked at the end of its handshakes.
            if connection.session.is_none() || connection.phase == Phase::Opening {
                continue;
            }
            let Some(tls) = &connection.tls else { continue };

            let scan = &mut self.revocation;
            // Check a chain again only if it has expired or there are new revocation lists.
            let is_still_valid = !scan.has_new_lists && self.now.unix_ms < tls.chain_expires_ms;
            if is_still_valid {
                scan.next_expiry_ms = scan.next_expiry_ms.min(tls.chain_expires_ms);
            } else if let Err(reason) = self.check_revocation(slot) {
                self.close(slot, reason, &mut Outbox::new());
            }
            if Instant::now() >= end {
                // The scan stays due, so the next iteration continues it.
                return;
            }
        }

        // The scan is complete, so free the memory of its list.
        self.revocation.slots = Vec::new();
        self.revocation.due = Some(self.now.instant + CHECK_INTERVAL);
    }

    /// Fails if the client certificate of a connection is revoked or has expired.
    pub(super) fn check_revocation(&mut self, slot: u32) -> Result<(), CloseReason> {
        if let Some(provider) = &self.table.shared.settings.tls
            && let Some(connection) = self.table.slab.get(slot)
            && let Some(tls) = &mut connection.tls
            && let Some(chain) = tls.client_chain()
        {
            let checked = provider.check_revocation(connection.admission.port, chain);
            tls.chain_expires_ms = checked.map_err(CloseReason::Tls)?;
            let scan = &mut self.revocation;
            scan.next_expiry_ms = scan.next_expiry_ms.min(tls.chain_expires_ms);
        }
        Ok(())
    }
}
