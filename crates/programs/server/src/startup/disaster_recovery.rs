//! The two states in which a cluster node serves no client: a standby node, and a node of a cluster
//! that the other one has replaced (ADR 149). The process starts anew whenever the state changes.

use std::io;
use std::os::unix::process::CommandExt as _;
use std::time::Duration;

use admin_http::Stage;
use node::cluster::disaster_recovery::{RunningPrimary, RunningStandby};
use node::os::systemd;
use node::registry::protocols;
use signal_hook::consts::SIGHUP;

use super::signals::Signals;
use super::{Server, StartError, system};

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The time for which a node stays reachable before it starts anew, so that its last answers are sent and
/// the other nodes have a quorum for their last writes.
pub(super) const LINGER: Duration = Duration::from_secs(1);

/// Follows the primary cluster until a signal or a promotion.
pub(super) fn run_standby(
    server: &Server<'_>,
    node: &cluster::Node,
    signals: &mut Signals,
) -> Result<(), StartError> {
    server.status.set_stage(Stage::Standby);
    let sections = protocols::sections(&server.protocols);
    let running =
        RunningStandby::start(&server.loaded.config, &sections, server.state.clone(), node)
            .map_err(system("failed to start the standby"))?;
    tracing::info!("started standby node {}; it serves no clients", node.name());
    if wait(signals, || running.is_promoted())? {
        tracing::info!("this site has been promoted");
        std::thread::sleep(LINGER);
        return Err(restart(server));
    }
    running.close();
    Ok(())
}

/// Starts to serve the standby cluster, if there is one.
pub(super) fn start_primary(
    server: &Server<'_>,
    node: &cluster::Node,
    signals: &Signals,
) -> Result<Option<RunningPrimary>, StartError> {
    let config = &server.loaded.config;
    let is_needed = !config.cluster.other_site.is_empty() && config.cluster.has_storage();
    if !is_needed {
        return Ok(None);
    }

    // SIGTERM can start the lame duck mode, in which the node would acknowledge further writes.
    let shut_down = signals.interrupter();
    let running = RunningPrimary::start(config, node, server.budget.clone(), shut_down);
    running.map(Some).map_err(system("failed to serve the standby site"))
}

/// Runs only Raft until a signal, so that the other cluster can copy the last writes.
pub(super) fn run_stopped(node: &cluster::Node, signals: &mut Signals) -> Result<(), StartError> {
    tracing::warn!(
        "this node serves no clients, because the other site has taken over; to make it a standby \
         node, stop it and run `robust-server standby init`"
    );
    wait(signals, || false)?;
    node.shutdown();
    Ok(())
}

/// Waits for a condition. Returns `false` if a signal asks for the shutdown first.
fn wait(signals: &mut Signals, is_met: impl Fn() -> bool) -> Result<bool, StartError> {
    systemd::ready();
    systemd::start_watchdog(|| None).map_err(system("failed to start a background thread"))?;
    while !is_met() {
        if signals.pending().any(|signal| signal != SIGHUP) {
            return Ok(false);
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    Ok(true)
}

/// Replaces the process with a new start of the server. Returns only if that is not possible.
pub(super) fn restart(server: &Server<'_>) -> StartError {
    if !server.owns_process() {
        let text = "the role of this site has changed; start the server again";
        return StartError::Cluster(text.to_owned());
    }

    let start = |path| std::process::Command::new(path).args(std::env::args_os().skip(1)).exec();
    let error: io::Error = std::env::current_exe().map_or_else(|error| error, start);
    system("failed to restart the server, so start it again")(error)
}
