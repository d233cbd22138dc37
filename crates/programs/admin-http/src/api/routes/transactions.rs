//! `/transactions`: the transactions of Kafka producers.

use std::collections::BTreeMap;

use admin_api::{Transaction, TransactionPartition};
use broker_api::{CoordinatorCommand, TransactionStatus};

use super::groups::group_admin;
use super::prelude::*;
use crate::api::encoding::text;

define_routes!(list, show, abort);

/// Sends a command whose reply describes transactions.
async fn call_coordinator(
    cx: &ApiContext,
    command: CoordinatorCommand,
) -> ApiResult<Vec<TransactionStatus>> {
    let admin = group_admin()?;
    cx.call_coordinator(command, |response| admin.decode_transactions(response)).await
}

/// Sends a command about one transactional id. The result omits streams that the caller cannot see.
async fn call_for_one(cx: &ApiContext, command: CoordinatorCommand) -> ApiResult<Transaction> {
    let id = text(&command.key);
    match call_coordinator(cx, command).await {
        Ok(mut found) => {
            let mut status = found.pop().ok_or_else(HttpError::internal)?;
            let mut visible = BTreeMap::new();
            status.partitions.retain(|(stream, _)| {
                *visible.entry(stream.clone()).or_insert_with(|| {
                    cx.with_handle(|handle, conn| handle.stream(conn, stream)).is_some()
                })
            });
            Ok(view(status))
        }
        Err(error) if error.is(Code::NotFound) => {
            Err(HttpError::not_found("transactional id", &id))
        }
        Err(error) if error.is(Code::Conflict) => {
            Err(HttpError::conflict(format!("transactional id {id:?} has no open transaction")))
        }
        Err(error) => Err(error.for_resource("transactional id", &id)),
    }
}

fn view(status: TransactionStatus) -> Transaction {
    let partitions = status.partitions.iter().map(|(stream, partition)| TransactionPartition {
        stream: text(stream),
        partition: *partition,
    });
    Transaction {
        partitions: partitions.collect(),
        id: status.id,
        state: status.state,
        open: status.is_open,
        producer_id: status.producer_id.to_string(),
        producer_epoch: status.producer_epoch,
        timeout_ms: status.timeout_ms,
        started_ms: status.started_ms,
    }
}

/// Lists the transactional ids and their latest transactions, ordered by id.
#[route(get, "/transactions", AnsweredBy::Home)]
async fn list(cx: ApiContext, request: ListQuery) -> ApiResult<Json<Page<Transaction>>> {
    let paginator = Paginator::of(request.page)?;
    let all = call_coordinator(&cx, group_admin()?.describe_transactions("")).await?;
    Ok(Json(paginator.page(all.into_iter().map(view), |transaction| &transaction.id)))
}

/// Returns a transactional id, its latest transaction and the partitions of that transaction.
#[route(get, "/transactions/{id}", AnsweredBy::Home, id = "The transactional id.")]
async fn show(cx: ApiContext, Path(id): Path<String>) -> ApiResult<Json<Transaction>> {
    call_for_one(&cx, group_admin()?.describe_transactions(&id)).await.map(Json)
}

/// Aborts an open transaction. Its producer cannot commit it afterwards.
#[route(post, "/transactions/{id}/abort", AnsweredBy::Home, id = "The transactional id.")]
async fn abort(cx: ApiContext, Path(id): Path<String>) -> ApiResult<Json<Transaction>> {
    call_for_one(&cx, group_admin()?.abort_transaction(&id)).await.map(Json)
}
