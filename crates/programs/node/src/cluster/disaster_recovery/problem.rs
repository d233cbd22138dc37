//! Derives the problem of the standby cluster from the answers of its nodes. Its health and its alarm
//! both follow from that problem (ADR 173).

use std::time::Duration;

use admin_api::{Cause, ObjectRef, Problem};
use standby::{Primary, State, Status};

use crate::cluster::shards::STANDBY_LAG_MAX;
use crate::monitor::{Alarms, Source};

/// Passes the problem of the standby to the alarms, if this node leads shard 0.
pub fn report_problem(primary: &Primary, alarms: &Alarms) {
    // This lag begins anew with each leader, so the time without one raises no alarm.
    let known = primary.lag().zip(primary.standby_status());
    let problem = known.and_then(|(lag, status)| find(&status, lag, alarms));
    alarms.update(service::now_ms(), Source::Standby, Vec::from_iter(problem));
}

/// Returns the problem of the standby, whose copy has not advanced for `lag`.
pub(super) fn find(status: &Status, lag: Duration, alarms: &Alarms) -> Option<Problem> {
    let now_ms = service::now_ms();
    let found = vec![(ObjectRef::standby(), cause_of(status)?)];
    let problem = alarms.with_times(now_ms, Source::Standby, found).pop()?;

    let stopped_ms = now_ms.saturating_sub_unsigned(lag.as_millis() as u64);
    Some(Problem { since_ms: problem.since_ms.min(stopped_ms), ..problem })
}

fn cause_of(status: &Status) -> Option<Cause> {
    if status.state() == State::Promoting {
        return None;
    }

    let running = || status.nodes.iter().filter_map(|(_, answer)| answer.as_ref().ok());
    if let Some((node, error)) = running().find_map(|it| Some((&it.name, it.disk_fault.clone()?))) {
        return Some(Cause::StandbyDiskFailed { node: node.clone(), error });
    }
    if let Some(error) = status.denial.clone() {
        return Some(Cause::Denied { error });
    }
    if status.is_silent {
        return Some(Cause::StandbySilent);
    }

    let fault = status.nodes.iter().find_map(|(address, answer)| match answer {
        Ok(node) => Some((node.name.clone(), node.lasting_fault()?.to_owned())),
        Err(reason) => Some((address.clone(), reason.clone())),
    });
    let lag_ms = status.majority_copy().and_then(super::lag_ms);
    let is_recent = lag_ms.is_some_and(|ms| u128::from(ms) < STANDBY_LAG_MAX.as_millis());
    let working_count = running().filter(|node| node.lasting_fault().is_none()).count();
    match fault {
        // Until there is a first copy, it can depend on any node.
        Some((node, error)) if 2 * working_count <= status.nodes.len() || lag_ms.is_none() => {
            Some(Cause::Failed { error: format!("{node}: {error}") })
        }
        // A majority works, so the fault of one node does not explain the lag.
        _ if !is_recent => Some(Cause::StandbyBehind { lag_ms }),
        Some((node, error)) => Some(Cause::StandbyNodeFailed { node, error }),
        None => None,
    }
}
