//! InitProducerId for idempotent producers. The coordinator handles transactional ones.

use broker_api::Call;
use kafka_codec::ErrorCode;
use kafka_codec::messages::{InitProducerIdRequest, InitProducerIdResponse};

use crate::handler::RequestStatus;
use crate::task::TaskContext;

pub(crate) async fn handle(request: InitProducerIdRequest, cx: TaskContext) -> RequestStatus {
    if let Some(id) = &request.transactional_id {
        return crate::transaction::init(id, &request, &cx).await;
    }
    // A producer that already has an ID gets a new one, because no state depends on the old ID.
    let Ok(producer_id) = cx.call(Call::init_producer_id()).await else {
        return error_response(ErrorCode::CoordinatorNotAvailable).into();
    };
    InitProducerIdResponse { producer_id, producer_epoch: 0, ..Default::default() }.into()
}

fn error_response(code: ErrorCode) -> InitProducerIdResponse {
    InitProducerIdResponse {
        error_code: code.into(),
        producer_id: -1,
        producer_epoch: -1,
        ..Default::default()
    }
}
