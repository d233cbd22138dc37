//! `/consumers/{stream}/{name}/config`: creates and changes JetStream consumers.

use admin_api::{ConsumerQuery, ConsumerSettings};
use serde_json::{Value, json};

use super::consumers::name_of;
use super::prelude::*;
use crate::api::encoding::text;
use crate::api::jetstream::JetStreamConsumer;

/// The two ways to give the filters, of which a configuration can have only one.
const FILTER_FIELDS: [&str; 2] = ["filter_subject", "filter_subjects"];

define_routes!(show, create, update);

/// Returns the configuration in the description of a consumer.
fn settings_of(mut info: Value) -> ApiResult<ConsumerSettings> {
    let config = info.get_mut("config").map(Value::take).unwrap_or_default();
    serde_json::from_value(config).map_err(|_| HttpError::unexpected_reply())
}

async fn put(
    cx: &ApiContext,
    consumer: &JetStreamConsumer,
    action: &str,
    config: ConsumerSettings,
) -> ApiResult<Json<ConsumerSettings>> {
    // The JetStream API would replace another name silently.
    if config.0.get("name").is_some_and(|name| !name.is_null() && *name != consumer.name) {
        return Err(HttpError::invalid("the name in the configuration differs from the path"));
    }
    let body = json!({ "stream_name": consumer.stream, "config": config, "action": action });
    settings_of(consumer.call(cx, "CREATE", &body).await?).map(Json)
}

/// Returns the configuration of a JetStream consumer.
#[route(get, "/consumers/{stream}/{name}/config")]
async fn show(
    cx: ApiContext,
    Path(names): Path<(String, String)>,
    PlainQuery(query): PlainQuery<ConsumerQuery>,
) -> ApiResult<Json<ConsumerSettings>> {
    let (consumer, _) = JetStreamConsumer::find(&cx, name_of(names, query)).await?;
    settings_of(consumer.call(&cx, "INFO", &Value::Null).await?).map(Json)
}

/// Creates a durable JetStream consumer, by default with the `ack_policy` `explicit`. An existing
/// consumer is left unchanged if its configuration is equal, and is a conflict otherwise.
#[route(put, "/consumers/{stream}/{name}/config")]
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
    put(&cx, &consumer, "create", config).await
}

/// Changes fields of the configuration of a JetStream consumer, which keeps its position. `null`
/// restores the default of a field. The start, the acknowledgement policy and the mode are permanent.
#[route(patch, "/consumers/{stream}/{name}/config")]
async fn update(
    cx: ApiContext,
    Path(names): Path<(String, String)>,
    PlainQuery(query): PlainQuery<ConsumerQuery>,
    Body(changes): Body<ConsumerSettings>,
) -> ApiResult<Json<ConsumerSettings>> {
    let (consumer, _) = JetStreamConsumer::find(&cx, name_of(names, query)).await?;
    let mut config = settings_of(consumer.call(&cx, "INFO", &Value::Null).await?)?;
    if FILTER_FIELDS.iter().any(|field| changes.0.contains_key(*field)) {
        config.0.retain(|field, _| !FILTER_FIELDS.contains(&field.as_str()));
    }
    config.0.extend(changes.0);
    put(&cx, &consumer, "update", config).await
}
