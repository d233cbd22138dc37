//! `/streams/{name}/records/{offset}/consumers`: the consumers of one record (ADR 136).

use admin_api::{RecordConsumer, RecordConsumers, RecordConsumersQuery};
use broker::RecordQuery;
use broker_api::{RecordState, RequestError};

use super::prelude::*;
use super::search::{ScanPermit, read_error};
use super::streams::{find, named};
use crate::blocking::spawn_blocking;
use node::monitor::consumer_ref;

define_routes!(list);

/// Lists the groups, queues, consumers and sessions whose subscriptions match a record, each with
/// the state of the record. The caller must be able to consume the record, and sees only the consumers that
/// it can describe.
#[route(
    get,
    "/streams/{name}/records/{offset}/consumers",
    AnsweredBy::Home,
    params(
        ("name" = String, Path, description = "The stream's name."),
        ("offset" = u64, Path, description = "The record's offset."),
        RecordConsumersQuery
    )
)]
async fn list(
    cx: ApiContext,
    Path((name, offset)): Path<(String, String)>,
    PlainQuery(request): PlainQuery<RecordConsumersQuery>,
) -> ApiResult<Json<RecordConsumers>> {
    let offset = offset.parse().map_err(|_| HttpError::invalid("the offset must be a number"))?;
    let partition = request.partition.unwrap_or(0);
    let query = RecordQuery {
        stream: named(&name),
        partition,
        offset,
        name: request.consumer.map(Into::into),
        has_sessions: cx.can_describe("connections"),
        unix_ms: driver::read_clocks().unix_ms,
    };

    let broker = cx.broker().clone();
    let conn = cx.with_handle(|_, conn| conn);
    let permit = ScanPermit::acquire(&cx).await;
    let lookup = spawn_blocking(move || {
        let _permit = permit;
        broker.charge_reads(|| broker.record_consumers(conn, &query))
    });
    let found = match lookup.await? {
        Ok(found) => found,
        Err(RequestError::NotFound) if find(&cx, &name).is_ok() => {
            let text = format!("stream {name:?} has no record {offset} in partition {partition}");
            let hint = "it may have expired, or belong to a transaction that is not committed";
            return Err(HttpError::new(Code::NotFound, text).hint(hint));
        }
        Err(error) => return Err(read_error(&cx, &name, partition, error)),
    };

    let items = found.consumers.iter().filter_map(|(key, status)| {
        let state = state_of(status.state);
        let deliveries = status.deliveries;
        Some(RecordConsumer { consumer: consumer_ref(key)?, state, deliveries })
    });
    let items = items.collect();
    #[cfg(feature = "standard")]
    let items =
        super::rocketmq_groups::apply_subscriptions(&cx, &name, &found.message.record, items).await;
    Ok(Json(RecordConsumers { items, truncated: found.is_truncated }))
}

fn state_of(state: RecordState) -> admin_api::RecordState {
    match state {
        RecordState::Unacked => admin_api::RecordState::Unacked,
        RecordState::Exhausted => admin_api::RecordState::Exhausted,
        RecordState::Pending => admin_api::RecordState::Pending,
        RecordState::Unknown => admin_api::RecordState::Unknown,
        RecordState::Skipped => admin_api::RecordState::Skipped,
        RecordState::NotQueued => admin_api::RecordState::NotQueued,
        RecordState::Consumed => admin_api::RecordState::Consumed,
    }
}
