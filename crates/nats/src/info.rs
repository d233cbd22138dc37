//! What INFO tells a client about this server.

use nats_codec::Info;
use protocol::Peer;

use crate::auth;

/// The level of the NATS protocol that is spoken: clients compare it to learn what a server can
/// do. It is that of the nats-server whose behaviour the tests hold us to, and not our version.
const NATS_SERVER_VERSION: &str = "2.12.0";

/// What the server is written in: nats.swift and the clients for Crystal take no INFO without it.
const LANGUAGE: &str = "rust";

/// The name of the only account there is, as nats-server calls it.
const ACCOUNT: &str = "$G";

/// The first INFO of a connection.
pub(crate) fn initial(peer: &Peer) -> Info {
    let node = &peer.node;
    Info {
        server_id: node.cluster_id.clone(),
        server_name: format!("robustmq-{}", node.id),
        version: NATS_SERVER_VERSION.to_owned(),
        proto: 1,
        go: Some(LANGUAGE.to_owned()),
        host: peer.local.ip().to_string(),
        port: peer.local.port(),
        headers: true,
        auth_required: peer.auth_required,
        tls_required: peer.encrypted,
        nonce: Some(auth::nonce(peer)),
        max_payload: node.limits.max_message_bytes as u64,
        // Within the integers that JavaScript clients keep exactly.
        client_id: Some(peer.seed >> 11),
        client_ip: Some(peer.remote.ip().to_string()),
        ..Info::default()
    }
}

/// The INFO that follows the first PONG, for clients that take it at any time.
pub(crate) fn connect_info(peer: &Peer) -> Info {
    Info { connect_info: true, remote_account: Some(ACCOUNT.to_owned()), ..initial(peer) }
}

/// The INFO of a server that is about to go down.
pub(crate) fn lame_duck(peer: &Peer) -> Info {
    Info { ldm: true, ..initial(peer) }
}
