//! Fetches the records that this replica has lost to damage from the other replicas (ADR 116).
//!
//! Any replica can send them, because all have the same records at the same applied index. A sender
//! that lags sends the part of a range that it has applied. A receiver that lags waits until it has
//! applied what the sender has, so that it needs no record that the sender has deleted.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use openraft::async_runtime::WatchReceiver;
use openraft::type_config::TypeConfigExt;
use storage::replica::RecordRange;
use storage::{Damage, LogId};

use crate::client::{Target, within};
use crate::history::History;
use crate::local::{Local, call, lock};
use crate::message::{RecordsRequest, Request, Response, decode};
use crate::network::CHUNK_TIMEOUT;
use crate::raft_types::Runtime;
use crate::rollback;
use crate::state_machine::Raft;
use crate::transport::{Channel, Connection, Transport};

/// The interval at which a replica checks whether it has applied an entry.
const APPLIED_POLL: Duration = Duration::from_millis(5);

/// Describes the damage of a replica for the operator.
pub(crate) fn describe(local: &Local) -> Option<String> {
    let Damage { file, reason, .. } = local.replica.damage().into_iter().next()?;
    let lost = lock(&local.lost_records).clone();
    if let Some(lost) = lost
        && local.has_epoch()
    {
        return Some(format!("{file} is damaged ({reason}), and {lost}"));
    }
    Some(format!(
        "{file} is damaged ({reason}), and the replica repairs it with records from the others; if \
         this lasts, start the nodes that are offline and free disk space, but keep every data \
         directory, because each can have the last copy of some records"
    ))
}

/// Asks the other replicas in turn whenever records are missing. It never returns.
pub(crate) async fn run<C: Runtime>(raft: &Raft<C>, local: &Local, transport: &Arc<dyn Transport>) {
    loop {
        C::sleep(local.timing.election_timeout).await;
        let membership = raft.metrics().borrow_watched().membership_config.clone();
        let others = membership.nodes().filter(|(id, _)| **id != local.id);
        let others: Vec<_> =
            others.map(|(id, it)| Target::new(local, transport, *id, it)).collect();
        for target in others {
            if let Err(error) = fetch::<C>(local, &target).await {
                tracing::debug!(node = target.member.name, %error, "failed to fetch records");
            }
        }
        local.replica.end_fetch_round();
    }
}

/// Fetches as many of the missing records as one replica can read.
async fn fetch<C: Runtime>(local: &Local, target: &Target) -> io::Result<()> {
    let missing = local.replica.missing_records();
    if missing.is_empty() {
        return Ok(());
    }

    // Check that both replicas have applied the same entries. Raft does not ensure that for a
    // replica that waits for a snapshot, which has not compared its entries with the leader's.
    let (history, _) = rollback::ask_history::<C>(local, target).await?;
    if History::of(&*local.replica).diverges_from(&history) {
        return Err(io::Error::other("the replica has applied other entries"));
    }

    let Connection { mut sender, mut receiver } = target.connect::<C>(Channel::Snapshot).await?;
    for RecordRange { log, mut offsets } in missing {
        while !offsets.is_empty() {
            let request = RecordsRequest { log: log.0, start: offsets.start, end: offsets.end };
            let request = wire::encode(&Request::Records(request));
            within::<C, _>(CHUNK_TIMEOUT, sender.send(request)).await?;
            let response = decode(&within::<C, _>(CHUNK_TIMEOUT, receiver.receive()).await?)?;
            let Response::Records { records, applied } = response else {
                return Err(response.unexpected());
            };

            // The other replica cannot read the rest of this range either.
            let Some(records) = records else { break };
            await_applied::<C>(local, applied).await?;
            offsets.start = call(|done| local.replica.import_records(records, done)).await?;
        }
    }
    Ok(())
}

/// Answers [`Request::Records`].
pub(crate) async fn answer(local: &Local, request: RecordsRequest) -> Response {
    let range = RecordRange { log: LogId(request.log), offsets: request.start..request.end };
    let records = call(|done| local.replica.export_records(range, done)).await;
    let records = records.inspect_err(|error| tracing::debug!(%error, "failed to send records"));
    Response::Records { records: records.ok(), applied: applied_index(local) }
}

fn applied_index(local: &Local) -> Option<u64> {
    local.replica.state().applied.map(|applied| applied.index)
}

async fn await_applied<C: Runtime>(local: &Local, index: Option<u64>) -> io::Result<()> {
    let waiting = async {
        while applied_index(local) < index {
            C::sleep(APPLIED_POLL).await;
        }
        Ok(())
    };
    within::<C, _>(local.timing.lease(), waiting).await
}
