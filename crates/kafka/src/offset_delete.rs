//! OffsetDelete: forwards the request to the group coordinator.

use bytes::Bytes;
use kafka_codec::ApiKey;
use kafka_codec::messages::{OffsetDeleteRequest, OffsetDeleteResponse};
use protocol::Reply;

use crate::group_requests::{coordinator_error, submit_command};
use crate::handler::{HandlerResult, PendingRequest, RequestContext, RequestStatus};

#[derive(Debug)]
struct PendingOffsetDelete;

pub(crate) fn begin(
    request: &OffsetDeleteRequest,
    body: &Bytes,
    cx: &mut RequestContext<'_>,
) -> HandlerResult {
    submit_command(0, &request.group_id, ApiKey::OffsetDelete, cx.version(), body, cx);
    HandlerResult::pending(PendingOffsetDelete)
}

impl PendingRequest for PendingOffsetDelete {
    fn on_reply(&mut self, _: u32, reply: Reply, _: &mut RequestContext<'_>) -> RequestStatus {
        if let Reply::Coordinator(body) = reply {
            return RequestStatus::EncodedResponse(body);
        }
        let error_code = coordinator_error(&reply).into();
        RequestStatus::respond(OffsetDeleteResponse { error_code, ..Default::default() })
    }
}
