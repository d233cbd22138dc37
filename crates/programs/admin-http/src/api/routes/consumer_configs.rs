//! `/consumers/{stream}/{name}/config`: creates and changes JetStream consumers.

use admin_api::{ConsumerQuery, ConsumerSettings};

use super::consumers::name_of;
use super::prelude::*;
use crate::api::encoding::text;
use crate::api::jetstream::JetStreamConsumer;
use node::registry::protocols::jetstream_admin::Action;

/// The two ways to give the filters, of which a configuration can have only one.
const FILTER_FIELDS: [&str; 2] = ["filter_subject", "filter_subjects"];

define_routes!(show, create, update);

/// Returns the configuration of a JetStream consumer.
#[route(get, "/consumers/{stream}/{name}/config", AnsweredBy::Home)]
async fn show(
    cx: ApiContext,
    Path(names): Path<(String, String)>,
    PlainQuery(query): PlainQuery<ConsumerQuery>,
) -> ApiResult<Json<ConsumerSettings>> {
    let (consumer, _) = JetStreamConsumer::find(&cx, name_of(names, query)).await?;
    consumer.settings(&cx).await.map(Json)
}

/// Creates a durable JetStream consumer, by default with the `ack_policy` `explicit`. An existing
/// consumer is left unchanged if its configuration is equal, and is a conflict otherwise.
#[route(put, "/consumers/{stream}/{name}/config", AnsweredBy::Home)]
async fn create(
    cx: ApiContext,
    Path(names): Path<(String, String)>,
    PlainQuery(query): PlainQuery<ConsumerQuery>,
    Body(mut config): Body<ConsumerSettings>,
) -> ApiResult<Json<ConsumerSettings>> {
    let name = name_of(names, query);
    let stream = cx.with_handle(|handle, conn| handle.stream(conn, &name.stream));
    let stream = stream.ok_or_else(|| HttpError::not_found("stream", &text(&name.stream)))?;
    if stream.durability.is_none() {
        let message = format!("{:?} is a view, which cannot have consumers", text(&name.stream));
        return Err(HttpError::conflict(message));
    }

    let partitions = u32::try_from(stream.partitions.len()).unwrap_or(u32::MAX);
    if partitions > 1 && query.partition.is_none() {
        let message = format!("stream {:?} has {partitions} partitions", text(&name.stream));
        return Err(HttpError::invalid(message).hint("name the partition that the consumer reads"));
    }
    let consumer = JetStreamConsumer::new(&name, partitions)?;

    config.0.retain(|_, value| !value.is_null());
    for (field, default) in [("durable_name", consumer.name.as_str()), ("ack_policy", "explicit")] {
        config.0.entry(field.to_owned()).or_insert_with(|| default.into());
    }
    consumer.put(&cx, Action::Create, config).await.map(Json)
}

/// Changes fields of the configuration of a JetStream consumer, which keeps its position. `null`
/// restores the default of a field. The start, the acknowledgement policy and the mode are permanent.
#[route(patch, "/consumers/{stream}/{name}/config", AnsweredBy::Home)]
async fn update(
    cx: ApiContext,
    Path(names): Path<(String, String)>,
    PlainQuery(query): PlainQuery<ConsumerQuery>,
    Body(changes): Body<ConsumerSettings>,
) -> ApiResult<Json<ConsumerSettings>> {
    let (consumer, _) = JetStreamConsumer::find(&cx, name_of(names, query)).await?;
    let mut config = consumer.settings(&cx).await?;
    if FILTER_FIELDS.iter().any(|field| changes.0.contains_key(*field)) {
        config.0.retain(|field, _| !FILTER_FIELDS.contains(&field.as_str()));
    }
    config.0.extend(changes.0);
    consumer.put(&cx, Action::Update, config).await.map(Json)
}
