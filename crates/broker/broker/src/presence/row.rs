//! The row of a connected client. It exists from the client's `connected` event until its
//! `disconnected` event, and changes in the same writes.
//!
//! ```text
//! key    [id of the connection: u64 BE]
//! value  [client]
//! ```

use broker_api::KnownClient;
use bytes::Bytes;
use storage::Op;

use crate::context::tables::table;

fn key(client: &KnownClient) -> Bytes {
    Bytes::copy_from_slice(&client.connection.to_be_bytes())
}

pub(super) fn put_op(client: &KnownClient) -> Op {
    Op::Put { table: table::PRESENCE, key: key(client), value: catalog::row::encode(client) }
}

pub(super) fn remove_op(client: &KnownClient) -> Op {
    Op::Remove { table: table::PRESENCE, key: key(client) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn row_round_trips() {
        let client = KnownClient {
            connection: u64::MAX,
            name: "pump-7".to_owned(),
            is_unique: true,
            user: "ada".to_owned(),
            protocol: "p".to_owned(),
            version: Some(5),
            node: 3,
            address: "::1".parse().ok(),
            port: 1883,
            connected_at_ms: 1_000,
        };
        for client in [client, KnownClient::default()] {
            let Op::Put { value, .. } = put_op(&client) else { panic!("expected a row") };
            assert_eq!(catalog::row::decode::<KnownClient>(value), Ok(client));
        }
    }
}
