//! Finds out whether a shard works without a replica that is too damaged to open (ADR 116).
//!
//! Only then may that replica be replaced by an empty one. Otherwise the nodes of a cluster could all
//! give up their data, and found a new cluster.

use std::io;
use std::time::{Duration, Instant};

use consensus::Timing;

use crate::dialer::Dialer;
use crate::message::{ControlRequest, Service};

/// Observes the leader of a shard.
#[derive(Debug)]
pub(crate) struct OtherLeader {
    own_name: String,
    /// A leader that has lost its quorum is no longer reported after this time.
    confirmation: Duration,
    since: Option<Instant>,
}

impl OtherLeader {
    pub(crate) fn new(own_name: &str, timing: Timing) -> Self {
        Self { own_name: own_name.to_owned(), confirmation: timing.lease() * 2, since: None }
    }

    /// Takes the reported leader, and returns `true` if other nodes have led for long enough.
    pub(crate) fn is_lasting(&mut self, leader: Option<&String>) -> bool {
        let other = leader.filter(|leader| **leader != self.own_name);
        self.since = other.map(|_| self.since.unwrap_or_else(Instant::now));
        self.since.is_some_and(|since| since.elapsed() >= self.confirmation)
    }
}

/// Asks `peers` until another node leads shard 0, for a node that has not started. It blocks, and
/// returns `false` as soon as `keep_waiting` does.
///
/// # Errors
///
/// Returns an error if the secrets are invalid or a system call fails.
pub fn await_other_leader(
    name: &str,
    peers: &[String],
    secrets: &[String],
    timing: Timing,
    keep_waiting: &mut dyn FnMut() -> bool,
) -> io::Result<bool> {
    let dialer = Dialer::outside(name, secrets, timing.lease())?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let mut other_leader = OtherLeader::new(name, timing);
    while !peers.is_empty() && keep_waiting() {
        let leader = peers.iter().find_map(|peer| runtime.block_on(ask(&dialer, peer)).ok()?);
        if other_leader.is_lasting(leader.as_ref()) {
            return Ok(true);
        }
        std::thread::sleep(timing.retry());
    }
    Ok(false)
}

async fn ask(dialer: &Dialer, address: &str) -> io::Result<Option<String>> {
    let mut stream = dialer.dial(address, Service::Control).await?;
    dialer.runtime.within(dialer.timeout, stream.call(&ControlRequest::Leader)).await
}
