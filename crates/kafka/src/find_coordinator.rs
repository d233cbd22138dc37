//! FindCoordinator. This node is the coordinator of every group.

use kafka_codec::messages::find_coordinator_response::Coordinator;
use kafka_codec::messages::{FindCoordinatorRequest, FindCoordinatorResponse};
use kafka_codec::{ErrorCode, Text};

use crate::error::{TRANSACTION_CODE, TRANSACTION_TEXT};
use crate::handler::{HandlerResult, RequestContext};

const GROUP: i8 = 0;
const TRANSACTION: i8 = 1;
/// The first version with a list of keys (KIP-699).
const FIRST_BATCHED: i16 = 4;

pub(crate) fn find(request: FindCoordinatorRequest, cx: &mut RequestContext<'_>) -> HandlerResult {
    let error = match request.key_type {
        GROUP => None,
        TRANSACTION => Some((TRANSACTION_CODE, TRANSACTION_TEXT)),
        _ => Some((ErrorCode::InvalidRequest, Text::from_static("unknown coordinator key type"))),
    };
    let (host, port) = cx.advertised_address();
    let host = Text::from(host);
    let node_id = cx.node().id;
    let coordinator = |key: Text| match &error {
        None => Coordinator { key, node_id, host: host.clone(), port, ..Default::default() },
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
