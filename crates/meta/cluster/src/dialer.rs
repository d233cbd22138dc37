//! Opens connections to other nodes.

use std::io;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use consensus::{BoxFuture, Channel, Connection, Member, NodeId, Transport};
use tokio::sync::watch;

use crate::clocks::SystemClocks;
use crate::level::{LEVELS, check_common};
use crate::message::{Acceptance, ClusterId, Hello, Purpose, Service, Welcome};
use crate::metrics::Counters;
use crate::peer::{Connector, Peer};
use crate::runtime::{Runtime, Tokio};
use crate::tls;
use crate::view::ClusterView;
use crate::zones::crosses_zones;

/// The longest time for the handshake with a node of another cluster.
const OTHER_CLUSTER_TIMEOUT: Duration = Duration::from_secs(2);

/// Opens connections in the name of this node.
#[derive(Clone)]
pub(crate) struct Dialer {
    pub(crate) name: String,
    /// The zone of this node, or empty if it has none.
    pub(crate) zone: String,
    /// The addresses that belong to the other one of a primary cluster and its standby.
    pub(crate) other_site: Vec<String>,
    /// `true` if records are compressed for other zones.
    pub(crate) compresses: bool,
    /// The shard that its Raft connections belong to.
    pub(crate) shard: u16,
    /// The first cluster that this node has founded or found. It connects to no other.
    pub(crate) cluster_id: Arc<OnceLock<ClusterId>>,
    pub(crate) connector: Connector,
    pub(crate) runtime: Runtime,
    pub(crate) timeout: Duration,
    pub(crate) counters: Arc<Counters>,
    pub(crate) clocks: Arc<SystemClocks>,
    /// This node's view, which has the current addresses of the others.
    pub(crate) view: watch::Receiver<Arc<ClusterView>>,
}

impl Dialer {
    /// Creates a dialer that belongs to no cluster.
    pub(crate) fn outside(name: &str, secrets: &[String], timeout: Duration) -> io::Result<Self> {
        let tls = tls::configs(secrets).map_err(|error| io::Error::other(error.to_string()))?;
        Ok(Self {
            name: name.to_owned(),
            zone: String::new(),
            other_site: Vec::new(),
            compresses: false,
            shard: 0,
            cluster_id: Arc::default(),
            connector: Connector::Tls(tls.client.into()),
            runtime: Runtime(Arc::new(Tokio::Caller)),
            timeout,
            counters: Arc::default(),
            clocks: Arc::default(),
            view: watch::Sender::default().subscribe(),
        })
    }

    /// Returns the address that a node reports, if it is online and has this replica.
    fn reported_address(&self, name: &str, replica_id: NodeId) -> Option<String> {
        let view = self.view.borrow().clone();
        let node = view.node(name).filter(|node| node.is_online)?;
        let reported_id = if self.shard == 0 { node.id } else { node.replica_of(self.shard)?.id };
        (reported_id == Some(replica_id)).then(|| node.address.clone())
    }

    /// Connects to a node and exchanges the greetings, all within the timeout. Also
    /// records the clock in the node's greeting, from which the clock skew is measured.
    pub(crate) async fn dial(&self, address: &str, service: Service) -> io::Result<Peer> {
        let dialing = Box::pin(async {
            let mut stream = self.connector.connect(address).await?;

            let hello = Hello {
                name: self.name.clone(),
                cluster_id: self.cluster_id.get().copied(),
                service,
                levels: LEVELS,
                zone: self.zone.clone(),
                crosses_sites: self.other_site.iter().any(|other| other == address),
            };
            let asked = Instant::now();
            let welcome: Welcome = stream.call(&hello).await?;
            let Acceptance { name, levels, clock, zone } = welcome.map_err(io::Error::other)?;
            check_common((&name, levels), (&self.name, LEVELS)).map_err(io::Error::other)?;

            if hello.crosses_sites || crosses_zones(&self.zone, &zone) {
                stream.count_as(service.traffic(), &self.counters);
            }
            // An address can lead back to this node, whose clock must not count twice.
            if name != self.name {
                self.clocks.record(&name, clock, asked);
            }
            stream.name = name;
            Ok(stream)
        });

        self.runtime.within(self.timeout, dialing).await.map_err(|error| {
            let is_tls = error.get_ref().is_some_and(|inner| inner.is::<rustls::Error>());
            let (kind, advice) = match is_tls {
                true => (
                    io::ErrorKind::PermissionDenied,
                    "; check that both nodes have the same secret",
                ),
                false => (error.kind(), ""),
            };
            io::Error::new(kind, format!("failed to connect to {address}: {error}{advice}"))
        })
    }
}

impl Transport for Dialer {
    fn connect(
        &self,
        id: NodeId,
        member: &Member,
        channel: Channel,
    ) -> BoxFuture<'static, io::Result<Connection>> {
        let dialer = self.clone();
        // Only a leader can update the address of a member. If most nodes have new addresses, its
        // election depends on the reported ones.
        let reported = self.reported_address(&member.name, id);
        let address = reported.unwrap_or_else(|| member.address.clone());
        Box::pin(async move {
            let stream = dialer.dial(&address, Service::Raft(dialer.shard, id, channel)).await?;
            Ok(stream.into_raft_connection(&dialer.counters))
        })
    }

    fn compresses_for(&self, member: &Member) -> bool {
        // Shard 0 has the users and their credentials.
        self.compresses && self.shard != 0 && crosses_zones(&self.zone, &member.zone)
    }
}

/// Opens the connections of [`Purpose::OtherCluster`] (ADR 149).
pub struct OtherClusterDialer(Dialer);

impl std::fmt::Debug for OtherClusterDialer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("SiteDialer")
    }
}

impl OtherClusterDialer {
    /// Derives the certificates of the node with this name. `other_site` has the addresses of the
    /// other cluster, and all further ones belong to the node's own.
    ///
    /// # Errors
    ///
    /// Fails if the secrets are invalid.
    pub fn new(name: &str, secrets: &[String], other_site: Vec<String>) -> io::Result<Self> {
        Ok(Self(Dialer { other_site, ..Dialer::outside(name, secrets, OTHER_CLUSTER_TIMEOUT)? }))
    }

    /// Takes the zone and the counters of a running node.
    pub(crate) fn count_like(&mut self, dialer: &Dialer) {
        self.0.zone = dialer.zone.clone();
        self.0.counters = dialer.counters.clone();
    }

    /// Makes one attempt to connect to a cluster port.
    ///
    /// # Errors
    ///
    /// Fails if the node does not accept the connection in time. The kind is `PermissionDenied` if it
    /// has another secret.
    pub async fn connect(&self, address: &str) -> io::Result<Connection> {
        let peer = self.0.dial(address, Service::Handler(Purpose::OtherCluster, 0)).await?;
        Ok(peer.into_stream()?.into_frames())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_data_shards_are_compressed_and_only_between_known_zones() {
        let outside = Dialer::outside("n", &["s".repeat(32)], Duration::ZERO).unwrap();
        let compresses = |compresses, shard, own: &str, other: &str| {
            let dialer = Dialer { compresses, shard, zone: own.to_owned(), ..outside.clone() };
            dialer.compresses_for(&Member { zone: other.to_owned(), ..Member::default() })
        };

        assert!(compresses(true, 1, "a", "b"));
        assert!(!compresses(true, 0, "a", "b"));
        assert!(!compresses(false, 1, "a", "b"));
        for (own, other) in [("a", "a"), ("", ""), ("a", ""), ("", "b")] {
            assert!(!compresses(true, 1, own, other));
        }
    }
}
