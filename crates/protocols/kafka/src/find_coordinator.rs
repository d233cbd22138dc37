//! FindCoordinator. Every broker can coordinate every group.

use kafka_codec::messages::find_coordinator_response::Coordinator;
use kafka_codec::messages::{FindCoordinatorRequest, FindCoordinatorResponse};
use kafka_codec::{ErrorCode, Text};

use crate::handler::{HandlerResult, RequestContext};
use crate::placement::Placement;

const GROUP: i8 = 0;
const TRANSACTION: i8 = 1;
/// The first version with a list of keys (KIP-699).
const FIRST_BATCHED: i16 = 4;

pub(crate) fn find(request: FindCoordinatorRequest, cx: &mut RequestContext<'_>) -> HandlerResult {
    let error = match request.key_type {
        GROUP | TRANSACTION => None,
        _ => Some((ErrorCode::InvalidRequest, Text::from_static("unknown coordinator key type"))),
    };

    let placement = Placement::of(cx.peer);
    let coordinator = |key: Text| match &error {
        None => {
            let broker = placement.broker_for(key.as_bytes(), 0);
            let node_id = broker.id;
            let host = broker.host.as_str().into();
            let port = broker.port;
            Coordinator { key, node_id, host, port, ..Default::default() }
        }
        Some((code, text)) => Coordinator {
            key,
            node_id: -1,
            port: -1,
            error_code: code.number(),
            error_message: Some(text.clone()),
            ..Default::default()
        },
    };

    if cx.version() >= FIRST_BATCHED {
        let coordinators = request.coordinator_keys.into_iter().map(coordinator).collect();
        return HandlerResult::respond(FindCoordinatorResponse {
            coordinators,
            ..Default::default()
        });
    }

    let only = coordinator(request.key);
    HandlerResult::respond(FindCoordinatorResponse {
        error_code: only.error_code,
        error_message: only.error_message,
        node_id: only.node_id,
        host: only.host,
        port: only.port,
        ..Default::default()
    })
}
