//! The caller's connection to the broker of a virtual host, for declarations, bindings and messages.

use std::sync::Arc;

use admin_api::WhoAmI;
use amqp::admin::Client;
use amqp_codec::Table;
use broker_api::{Node, RequestExecutor};
use serde_json::Value;

use crate::admin::Admin;
use crate::backend::{ApiError, ApiResult};

/// Converts a JSON object. Erlang encodes an empty one as an empty array.
pub(crate) fn table(json: &Value) -> ApiResult<Table> {
    if json.is_null() || json.as_array().is_some_and(Vec::is_empty) {
        return Ok(Table::default());
    }
    let entries = json.as_object().ok_or_else(|| {
        ApiError::invalid("arguments must be an object with names of up to 255 bytes")
    })?;
    Ok(amqp::admin::table(entries)?)
}

/// A local client of the broker, which disconnects when it is dropped.
pub(crate) struct Connection {
    broker: Box<dyn RequestExecutor>,
    node: Arc<Node>,
    pub(crate) vhost: String,
    pub(crate) caller: WhoAmI,
}

impl Connection {
    pub(crate) async fn open(admin: Admin<'_>, vhost: &str) -> ApiResult<Self> {
        let broker = admin.0.connect(vhost).await?;
        let caller = admin.whoami().await?;
        Ok(Self { broker, node: admin.0.state().node, vhost: vhost.to_owned(), caller })
    }

    pub(crate) fn client(&self) -> Client<'_> {
        Client {
            broker: &*self.broker,
            node: &self.node,
            vhost: &self.vhost,
            user: &self.caller.user,
        }
    }
}
