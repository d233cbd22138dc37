//! Builds the INFO messages that describe the server to a client.

use broker_api::{Peer, Topology};
use nats_codec::{Info, NATS_SERVER_VERSION};
use security::TenantName;

use crate::auth;

/// The value of the `go` field. nats.swift and the Crystal clients reject an INFO without it.
const LANGUAGE: &str = "rust";

/// Returns the name of the account that a tenant is. The default tenant is nats-server's global
/// account.
pub fn account_name(tenant: &TenantName) -> &str {
    tenant.named().unwrap_or("$G")
}

/// Returns the addresses of all brokers for the listener that a client uses. A client of a listener
/// that the node does not announce gets none.
fn connect_urls(peer: &Peer, topology: &Topology) -> Vec<String> {
    let this_node = topology.node(peer.node.id());
    let Some(own) = this_node.and_then(|node| node.endpoint_on(peer.listener_port)) else {
        return Vec::new();
    };
    // A client of a proxy on another port would bypass the proxy, unless that is advertised.
    let is_advertised = peer.node.advertised_by_port.contains_key(&peer.listener_port);
    if !is_advertised && peer.local.port() != peer.listener_port {
        return Vec::new();
    }

    let listener = own.listener.as_deref();
    let endpoints = topology
        .brokers()
        .filter_map(|broker| broker.endpoint(&own.protocol, own.is_encrypted, listener));
    endpoints.map(ToString::to_string).collect()
}

/// Returns the id of a connection. It has 53 bits, which JavaScript clients can represent exactly.
pub(crate) fn client_id(peer: &Peer) -> u64 {
    peer.seed.short_value(0) >> 11
}

/// Builds the first INFO of a connection.
pub(crate) fn initial(peer: &Peer) -> Info {
    let node = &peer.node;
    // Only a node of a cluster has a topology.
    let topology = node.topology.get();
    let (host, port) = match node.advertised_by_port.get(&peer.listener_port) {
        Some(advertised) => advertised.clone(),
        None => (peer.local.ip().to_string(), peer.local.port()),
    };

    Info {
        server_id: match topology {
            Some(_) => format!("{}-{}", node.cluster_id, node.id()),
            None => node.cluster_id.clone(),
        },
        cluster: topology.as_ref().map(|_| node.cluster_name().to_owned()),
        connect_urls: topology.map(|topology| connect_urls(peer, &topology)).unwrap_or_default(),
        server_name: node.name.clone(),
        version: NATS_SERVER_VERSION.to_owned(),
        proto: 1,
        go: Some(LANGUAGE.to_owned()),
        host,
        port,
        headers: node.allows_headers,
        #[cfg(feature = "jetstream")]
        jetstream: node.stream_api,
        #[cfg(feature = "jetstream")]
        domain: if node.stream_api { node.domain.clone() } else { None },
        #[cfg(feature = "jetstream")]
        api_lvl: node.stream_api.then_some(jetstream::API_LEVEL.into()),
        auth_required: peer.auth_required,
        tls_required: peer.encrypted,
        tls_verify: peer.encrypted && node.listener(peer.listener_port).requires_client_certificate,
        nonce: Some(auth::nonce(peer)),
        max_payload: node.limits.payload_limit().bytes as u64,
        client_id: Some(client_id(peer)),
        client_ip: Some(peer.remote.ip().to_string()),
        ..Info::default()
    }
}

/// Builds the INFO that follows the first PONG for clients that support asynchronous INFO.
pub(crate) fn connect_info(peer: &Peer, tenant: &TenantName) -> Info {
    let remote_account = Some(account_name(tenant).to_owned());
    Info { connect_info: true, remote_account, ..initial(peer) }
}

/// Builds the INFO that announces a shutdown (lame duck mode).
pub(crate) fn lame_duck(peer: &Peer) -> Info {
    Info { ldm: true, ..initial(peer) }
}
