//! The connection handshake from connection.start to connection.open: authentication and limits.

use std::time::Duration;

use amqp_codec::{
    LongStr, ReplyCode, ShortStr, Table, TableRef, TableWriter, Value, connection, send,
};
use broker_api::{Authenticate, Authenticated, Close, Peer, Reply, RequestError};
use bytes::Bytes;

use crate::error::{AmqpError, VHOST};
use crate::sasl::{self, SaslError, SaslResponse};
use crate::session::Termination;

/// The capabilities that the server advertises.
const CAPABILITIES: &[&str] = &[
    "authentication_failure_close",
    "basic.nack",
    "connection.blocked",
    "consumer_cancel_notify",
    "consumer_priorities",
    "direct_reply_to",
    "exchange_exchange_bindings",
    "per_consumer_qos",
    "publisher_confirms",
];

/// The RabbitMQ version that the server reports. Some clients check it: Celery, for example,
/// chooses its prefetch behavior by whether the server is RabbitMQ 3.3 or later. RabbitMQ's AMQP 1.0
/// clients need 4.0, and renew tokens and use property filters only from 4.1 on.
pub const RABBITMQ_VERSION: &str = "4.1.0";

/// The role that stands for RabbitMQ's user tag `impersonator`.
pub const IMPERSONATOR: &str = "tag.impersonator";

/// The number of bytes that are kept of the client properties `platform` and `version`.
const LIBRARY_BYTES_MAX: usize = 32;
/// The size up to which all client properties are kept for monitoring.
const PROPERTIES_BYTES_MAX: usize = 1024;

/// The identity and capabilities of the client.
#[derive(Debug, Default)]
pub(crate) struct ClientInfo {
    /// The user name.
    pub(crate) user: Vec<u8>,
    /// The virtual host that the client has opened, unless it is `/`.
    pub(crate) vhost: Option<Bytes>,
    /// Whether the broker has named the user, whose access to `/` must then be checked too.
    pub(crate) is_identified: bool,
    /// Whether the client can publish messages with the `user_id` of another user.
    pub(crate) is_impersonator: bool,
    /// The `connection_name` client property.
    pub(crate) name: Bytes,
    /// The `platform` and `version` client properties, shortened.
    pub(crate) library: [Box<str>; 2],
    /// Whether the client expects connection.close when authentication fails.
    auth_failure_close: bool,
    pub(crate) mechanism: String,
    /// The encoded client properties. They are empty if they are too long.
    pub(crate) properties: Bytes,
    /// Whether the client expects basic.cancel when the server cancels a consumer.
    pub(crate) cancel_notify: bool,
    /// Whether the client expects connection.blocked and connection.unblocked.
    pub(crate) blocked_notify: bool,
}

impl ClientInfo {
    /// Describes a client by the properties in its connection.start-ok. The user is still empty.
    fn from_start_ok(ok: &connection::StartOk) -> Self {
        let properties = ok.client_properties.view();
        let name = match properties.get("connection_name") {
            Some(Value::LongStr(name)) => Bytes::copy_from_slice(name),
            Some(_) | None => Bytes::new(),
        };
        let library: [Box<str>; 2] = ["platform", "version"].map(|key| match properties.get(key) {
            Some(Value::LongStr(text)) => {
                String::from_utf8_lossy(&text[..text.len().min(LIBRARY_BYTES_MAX)]).into()
            }
            Some(_) | None => Box::default(),
        });

        let encoded = ok.client_properties.as_bytes();
        let kept_properties = if encoded.len() <= PROPERTIES_BYTES_MAX {
            Bytes::copy_from_slice(encoded)
        } else {
            Bytes::new()
        };

        let capabilities = match properties.get("capabilities") {
            Some(Value::Table(capabilities)) => capabilities,
            Some(_) | None => TableRef::default(),
        };
        let supports = |capability| capabilities.get(capability) == Some(Value::Bool(true));
        Self {
            name,
            library,
            properties: kept_properties,
            auth_failure_close: supports("authentication_failure_close"),
            mechanism: ok.mechanism.to_string(),
            cancel_notify: supports("consumer_cancel_notify"),
            blocked_notify: supports("connection.blocked"),
            ..Self::default()
        }
    }

    /// Records the result of the login.
    pub(crate) fn set_identity(&mut self, identity: &Authenticated) {
        if !identity.user.is_empty() {
            self.user = identity.user.to_vec();
            self.is_identified = true;
        }
        self.is_impersonator = identity.roles.iter().any(|role| role == IMPERSONATOR);
    }

    /// Builds the authentication request for connection.update-secret.
    pub(crate) fn reauthenticate(&self, secret: &LongStr) -> Authenticate {
        let login = SaslResponse::new(&self.user, &secret.0);
        Authenticate::new(login.credentials(), self.name.clone())
    }

    /// Returns `true` if `user` is this client's user or is empty (anonymous).
    pub(crate) fn is_user(&self, user: &[u8]) -> bool {
        user.is_empty() || user == self.user
    }
}

/// The negotiated limits of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct TuneParams {
    pub(crate) channel_max: u16,
    pub(crate) frame_max: u32,
    /// The heartbeat interval in seconds, or 0 if heartbeats are disabled.
    pub(crate) heartbeat: u16,
}

impl Default for TuneParams {
    /// Returns the limits that the server proposes.
    fn default() -> Self {
        Self { channel_max: 2047, frame_max: 131_072, heartbeat: 60 }
    }
}

impl TuneParams {
    /// Returns the heartbeat interval, or `None` if heartbeats are disabled.
    pub(crate) fn interval(&self) -> Option<Duration> {
        (self.heartbeat > 0).then(|| Duration::from_secs(self.heartbeat.into()))
    }
}

/// Builds connection.start.
pub(crate) fn start(peer: &Peer) -> connection::Start {
    connection::Start {
        version_major: 0,
        version_minor: 9,
        server_properties: server_properties(peer),
        mechanisms: LongStr::from_static(sasl::mechanisms(peer.encrypted)),
        locales: LongStr::from_static("en_US"),
    }
}

fn server_properties(peer: &Peer) -> Table {
    let mut capabilities = TableWriter::new();
    for name in CAPABILITIES {
        capabilities.push(name.as_bytes(), Value::Bool(true));
    }
    TableWriter::new()
        .with("capabilities", Value::Table(capabilities.view()))
        .with("cluster_name", Value::LongStr(peer.node.cluster_name().as_bytes()))
        .with("copyright", Value::LongStr(b"Copyright (c) the RobustMQ authors"))
        .with("information", Value::LongStr(b"Licensed under the Apache License 2.0"))
        .with("platform", Value::LongStr(b"Rust"))
        .with("product", Value::LongStr(b"RabbitMQ"))
        .with("robustmq_version", Value::LongStr(peer.node.version.as_bytes()))
        .with("version", Value::LongStr(RABBITMQ_VERSION.as_bytes()))
        .finish()
}

/// Returns the error for a frame that is out of sequence in the handshake.
pub(crate) fn unexpected() -> AmqpError {
    AmqpError::new(ReplyCode::ChannelError, "unexpected frame before the connection is open")
}

/// Extracts the client's capabilities and credentials from connection.start-ok. As in RabbitMQ, the
/// client's name is its `connection_name` property.
///
/// # Errors
///
/// Returns 503 for a mechanism that was not offered and 403 for a malformed SASL response.
pub(crate) fn start_ok(ok: connection::StartOk) -> Result<(ClientInfo, Authenticate), Termination> {
    let mut client = ClientInfo::from_start_ok(&ok);
    match sasl::read(ok.mechanism.as_bytes(), &ok.response) {
        Ok(login) => {
            let request = Authenticate::new(login.credentials(), client.name.clone());
            client.user = login.user;
            Ok((client, request))
        }
        Err(SaslError::Mechanism) => {
            let id = (connection::CLASS_ID, connection::StartOk::METHOD_ID);
            let text = format!("unknown authentication mechanism '{}'", ok.mechanism);
            Err(AmqpError::new(ReplyCode::CommandInvalid, text).with_method(id).into())
        }
        Err(SaslError::Response) => Err(login_refused(&client)),
    }
}

/// Ends a connection whose login failed. Clients with the `authentication_failure_close` capability
/// get 403, and other clients are disconnected without a reply.
pub(crate) fn login_refused(client: &ClientInfo) -> Termination {
    let text = format!(
        "Login was refused using authentication mechanism {}. For details see the broker logfile.",
        client.mechanism
    );
    if client.auth_failure_close {
        AmqpError::new(ReplyCode::AccessRefused, text).into()
    } else {
        Termination::Close(Close::Rejected(text))
    }
}

/// Maps a rejected authentication to its error. A connection limit is reported as 530, as in
/// RabbitMQ.
pub(crate) fn authentication_failed(client: &ClientInfo, reply: &Reply) -> Termination {
    let Reply::Error(rejection @ RequestError::Limit(_)) = reply else {
        return login_refused(client);
    };
    let user = String::from_utf8_lossy(&client.user);
    let text = format!("connection refused for user '{user}': {rejection}");
    AmqpError::new(ReplyCode::NotAllowed, text).into()
}

/// Builds connection.tune.
pub(crate) fn tune() -> connection::Tune {
    let TuneParams { channel_max, frame_max, heartbeat } = TuneParams::default();
    connection::Tune { channel_max, frame_max, heartbeat }
}

/// Validates connection.tune-ok and returns the negotiated limits.
///
/// # Errors
///
/// Returns 530 if a value is outside the range that the server allows.
pub(crate) fn tune_ok(ok: &connection::TuneOk) -> Result<TuneParams, AmqpError> {
    let server = TuneParams::default();
    within("channel_max", ok.channel_max.into(), 1, server.channel_max.into())?;
    within("frame_max", ok.frame_max, send::FRAME_MIN, server.frame_max)?;
    Ok(TuneParams { channel_max: ok.channel_max, frame_max: ok.frame_max, heartbeat: ok.heartbeat })
}

/// Checks the range of a negotiated limit. The value 0 means no limit, so it exceeds the maximum.
fn within(field: &str, value: u32, min: u32, max: u32) -> Result<(), AmqpError> {
    let (relation, bound, limit) = match value {
        0 => ("higher", "maximum", max),
        _ if value > max => ("higher", "maximum", max),
        _ if value < min => ("lower", "minimum", min),
        _ => return Ok(()),
    };
    let detail = if value == 0 { " (no limit)" } else { "" };
    let text = format!(
        "negotiated {field} = {value}{detail} is {relation} than the {bound} allowed value ({limit})"
    );
    let error = AmqpError::new(ReplyCode::NotAllowed, text);
    Err(error.with_method((connection::CLASS_ID, connection::Tune::METHOD_ID)))
}

/// Returns the tenant to select, or `None` if an anonymous client opens `/`, which is the client's own
/// tenant.
pub(crate) fn tenant(open: &connection::Open, client: &ClientInfo) -> Option<Bytes> {
    let name = open.virtual_host.as_bytes();
    (name != VHOST.as_bytes() || client.is_identified).then(|| Bytes::copy_from_slice(name))
}

/// Returns RabbitMQ's 530 error for a virtual host that is missing or not permitted.
pub(crate) fn vhost_access_refused(client: &ClientInfo, tenant: &[u8], reply: &Reply) -> AmqpError {
    let vhost = String::from_utf8_lossy(tenant);
    let text = if let Reply::Error(RequestError::NotFound) = reply {
        format!("vhost {vhost} not found")
    } else {
        let user = String::from_utf8_lossy(&client.user);
        format!("access to vhost '{vhost}' refused for user '{user}'")
    };
    AmqpError::new(ReplyCode::NotAllowed, text)
        .with_method((connection::CLASS_ID, connection::Open::METHOD_ID))
}

/// Removes line breaks from a name, as RabbitMQ does. The result is a copy and does not keep the
/// read buffer alive.
pub(crate) fn stripped(name: &ShortStr) -> ShortStr {
    let kept: Vec<u8> =
        name.as_bytes().iter().copied().filter(|byte| !matches!(byte, b'\r' | b'\n')).collect();
    ShortStr::new(Bytes::from(kept)).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tuned(channel_max: u16, frame_max: u32) -> Result<TuneParams, String> {
        tune_ok(&connection::TuneOk { channel_max, frame_max, heartbeat: 0 })
            .map_err(|error| error.reply_text().to_string())
    }

    #[test]
    fn tune_ok_outside_server_limits_gets_rabbitmq_errors() {
        assert!(tuned(2047, 131_072).is_ok());
        assert!(tuned(1, 4096).is_ok());
        assert_eq!(
            tuned(0, 131_072).expect_err("no limit"),
            "NOT_ALLOWED - negotiated channel_max = 0 (no limit) is higher than the maximum allowed \
             value (2047)"
        );
        assert_eq!(
            tuned(10, 4095).expect_err("too low"),
            "NOT_ALLOWED - negotiated frame_max = 4095 is lower than the minimum allowed value (4096)"
        );
        assert!(tuned(2048, 131_072).is_err());
        assert!(tuned(10, 0).is_err());
    }
}
