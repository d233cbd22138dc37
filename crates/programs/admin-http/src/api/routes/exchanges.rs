//! `/exchanges` and `/bindings`.
//!
//! The *shared exchange* carries the subjects that all protocols have in common. Its routing keys
//! that start with `$` go through a *private* exchange instead. A binding key that starts with a
//! wildcard is therefore bound on both, and the API shows such a pair as one binding.

#[cfg(feature = "standard")]
use admin_api::ExchangeSpec;
use admin_api::{Binding, BindingFilter, BindingSpec, Exchange, SortQuery, SortedPage};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use broker::{Fields, Page as BrokerPage};
use broker_api::{
    BindTarget, Call, Delete, ExchangeDeclaration, MessageMeter, QueueRequest, Request,
};
use bytes::{Buf, BufMut, Bytes};
use model::filter::{Filter, WildcardScope};

use super::prelude::*;
#[cfg(feature = "standard")]
use crate::api::declarations::Declarations;
use crate::api::encoding::{Spelling, binding_filter, queue_key, queue_name, text};
use crate::api::pagination::meter_figure;
use node::registry::protocols;

define_routes!(
    list,
    show,
    #[cfg(feature = "standard")]
    put,
    remove,
    bindings,
    bind,
    unbind
);

const FIELDS: Fields<(MessageMeter, ExchangeDeclaration)> = Fields {
    name: |(_, exchange)| String::from_utf8_lossy(&exchange.name),
    figure: |(meter, _), field| meter_figure(meter, field),
    bytes: |(_, exchange)| exchange.arguments.len(),
};

const BINDING_FIELDS: Fields<broker_api::Binding> = Fields {
    name: |binding| filter_text(binding).into(),
    figure: |_, _| None,
    bytes: |binding| binding.identity.len(),
};

fn filter_text(binding: &broker_api::Binding) -> String {
    // The binding of a shared subscription has its topic filter instead of a binding key.
    let spelling =
        if binding.identity.is_empty() { Spelling::Slashed } else { Spelling::RoutingKey };
    spelling.filter(&binding.filter)
}

fn meter(cx: &ApiContext, exchange: &ExchangeDeclaration) -> MessageMeter {
    let is_shared = exchange.name == protocols::SHARED_EXCHANGE;
    cx.broker().exchange_meter(if is_shared { &[] } else { &exchange.name })
}

fn view(cx: &ApiContext, exchange: &ExchangeDeclaration) -> Exchange {
    Exchange {
        message_stats: super::tenant::message_stats(&meter(cx, exchange)),
        name: text(&exchange.name),
        kind: text(&exchange.kind),
        durable: exchange.durable,
        auto_delete: exchange.auto_delete,
        internal: exchange.internal,
        builtin: exchange.builtin,
        unroutable_keys: Vec::new(),
        arguments: protocols::arguments_json(&exchange.arguments),
        policies: super::resource_policies::applied(
            cx,
            &broker_api::Declare::Exchange(exchange.clone()),
        ),
    }
}

/// Lists the exchanges that the caller can see, ordered by name.
#[route(get, "/exchanges", AnsweredBy::Home)]
async fn list(
    cx: ApiContext,
    request: ListQuery<NoFilter, SortQuery>,
) -> ApiResult<Json<SortedPage<Exchange>>> {
    let paginator = Paginator::sortable(request.page, request.order)?;
    let next_batch = |after: &[u8], limit| {
        let BrokerPage { items, next } =
            cx.with_handle(|handle, conn| handle.exchanges_after(conn, after, limit));
        BrokerPage {
            items: items.into_iter().map(|exchange| (meter(&cx, &exchange), exchange)).collect(),
            next,
        }
    };
    Ok(Json(paginator.scan(FIELDS, next_batch).await?.map(|(_, exchange)| view(&cx, &exchange))))
}

/// Returns an exchange.
#[route(get, "/exchanges/{name}", AnsweredBy::Home)]
async fn show(cx: ApiContext, Path(name): Path<String>) -> ApiResult<Json<Exchange>> {
    describe(&cx, &name).await.map(Json)
}

/// Creates an exchange. An existing exchange is left unchanged if its settings are equal, and is a
/// conflict otherwise.
#[cfg(feature = "standard")]
#[route(put, "/exchanges/{name}", AnsweredBy::Home)]
async fn put(
    cx: ApiContext,
    Path(name): Path<String>,
    Body(spec): Body<ExchangeSpec>,
) -> ApiResult<Json<Exchange>> {
    Declarations::new(&cx)?.exchange(&name, &spec).await?;
    describe(&cx, &name).await.map(Json)
}

async fn describe(cx: &ApiContext, name: &str) -> ApiResult<Exchange> {
    let request = Call::describe_exchange(Bytes::copy_from_slice(name.as_bytes()));
    let status = cx.request(request).await.map_err(|error| error.for_resource("exchange", name))?;
    let mut unroutable_keys = super::tenant::unroutable_keys(cx);
    unroutable_keys.retain(|key| key.exchange == name);
    Ok(Exchange { unroutable_keys, ..view(cx, &status.declaration) })
}

/// Deletes an exchange and its bindings.
#[route(delete, "/exchanges/{name}", AnsweredBy::Home)]
async fn remove(cx: ApiContext, Path(name): Path<String>) -> ApiResult<StatusCode> {
    let destroy =
        Delete::Exchange { name: Bytes::copy_from_slice(name.as_bytes()), if_unused: false };
    let deleted = cx.request(Request::Queue(QueueRequest::Delete(destroy))).await;
    deleted.map_err(|error| error.for_resource("exchange", &name))?;
    Ok(StatusCode::NO_CONTENT)
}

/// Lists the bindings, ordered by destination, with bindings to queues first.
#[route(get, "/bindings", AnsweredBy::Home)]
async fn bindings(
    cx: ApiContext,
    request: ListQuery<BindingFilter, SortQuery>,
) -> ApiResult<Json<SortedPage<Binding>>> {
    let paginator = Paginator::sortable(request.page, request.order)?;
    let queue = request.filter.queue.as_deref().map(queue_key);

    let mut after =
        if paginator.after.is_empty() { None } else { Some(parse_id(&paginator.after)?) };
    // The broker continues after a binding instead of a key, so the scan keeps its own position.
    let next_batch = |_: &[u8], limit| {
        cx.with_handle(|handle, conn| {
            let mut page = handle.bindings_after(conn, after.as_ref(), queue.as_ref(), limit);
            if let Some(source) = request.filter.source.as_deref() {
                page.items.retain(|binding| has_source(binding, source));
            }
            // Of a pair of bindings, list only the one on the shared exchange.
            page.items.retain(|binding| {
                !is_private(binding) || handle.binding(conn, &on_shared_exchange(binding)).is_none()
            });

            after = page.next;
            BrokerPage { items: page.items, next: after.as_ref().map(|last| id(last).into()) }
        })
    };

    let page =
        paginator.scan_by(BINDING_FIELDS, next_batch, |last| paginator.opaque(id(last))).await?;
    Ok(Json(page.map(|binding| binding_view(&binding))))
}

/// Returns `true` if the API shows `source` as the source exchange of a binding.
fn has_source(binding: &broker_api::Binding, source: &str) -> bool {
    if is_private(binding) {
        return source == protocols::SHARED_EXCHANGE;
    }
    source == broker::exchange_name(&binding.source).unwrap_or(protocols::SHARED_EXCHANGE)
}

/// Returns the binding that would form a pair with a private one.
fn on_shared_exchange(private: &broker_api::Binding) -> broker_api::Binding {
    broker_api::Binding { source: model::record::Exchange::SHARED, ..private.clone() }
}

/// Binds a queue to a filter, so that it receives the matching messages of all protocols, or binds a
/// queue or an exchange to a source exchange.
#[route(post, "/bindings", AnsweredBy::Home, status = 201)]
async fn bind(
    cx: ApiContext,
    Body(spec): Body<BindingSpec>,
) -> ApiResult<(StatusCode, Json<Binding>)> {
    #[cfg(feature = "standard")]
    if let Some(source) = &spec.source
        && spec.filter.is_none()
    {
        let binding = Declarations::new(&cx)?.binding(source, &spec).await?;
        return Ok((StatusCode::CREATED, Json(binding_view(&binding))));
    }

    let has_source_fields = spec.source.is_some()
        || spec.exchange.is_some()
        || !spec.key.is_empty()
        || !spec.arguments.is_empty();
    let (queue, given) = match (spec.queue, spec.filter) {
        (Some(queue), Some(filter)) if !has_source_fields => (queue, filter),
        _ => {
            let reason = "specify either a queue and a filter, or a source and its destination";
            return Err(HttpError::invalid(reason));
        }
    };

    let filter = binding_filter(&given)?;
    let identity = protocols::binding_identity(&filter).ok_or_else(|| {
        HttpError::invalid(format!("filter {given:?} cannot be expressed as an AMQP binding key"))
    })?;
    let binding = broker_api::Binding {
        source: model::record::Exchange::SHARED,
        target: BindTarget::Queue(queue.clone().into()),
        filter,
        headers: None,
        identity,
        durable: true,
        weight: 1,
    };

    let created = cx.request(Request::Queue(QueueRequest::Bind(binding.clone()))).await;
    created.map_err(|error| error.for_resource("queue", &queue))?;
    Ok((StatusCode::CREATED, Json(binding_view(&binding))))
}

/// Deletes a binding.
#[route(delete, "/bindings/{id}", AnsweredBy::Home)]
async fn unbind(cx: ApiContext, Path(id): Path<String>) -> ApiResult<StatusCode> {
    let key = parse_id(&id)?;
    let found = cx.with_handle(|handle, conn| handle.binding(conn, &key));
    let binding = found.ok_or_else(|| HttpError::not_found("binding", &id))?;

    // The API shows a binding of the shared exchange and its private counterpart as one.
    let second = if binding.source.is_shared() {
        let source = model::record::Exchange::named(protocols::PRIVATE_KEY_EXCHANGE);
        let private_key = broker_api::Binding { source, ..key };
        cx.with_handle(|handle, conn| handle.binding(conn, &private_key))
    } else {
        None
    };
    for binding in std::iter::once(binding).chain(second) {
        let deleted = cx.request(Request::Queue(QueueRequest::Unbind(binding))).await;
        deleted.map_err(|error| error.for_resource("binding", &id))?;
    }
    Ok(StatusCode::NO_CONTENT)
}

/// Returns `true` if a binding of the shared exchange matches the keys that start with `$`. A key that
/// starts with a wildcard has such a binding as its second one, and the API shows both as one.
fn is_private(binding: &broker_api::Binding) -> bool {
    binding.source.name() == Some(protocols::PRIVATE_KEY_EXCHANGE)
}

fn binding_view(binding: &broker_api::Binding) -> Binding {
    let (queue, exchange) = match &binding.target {
        BindTarget::Queue(name) => (Some(queue_name(name)), None),
        BindTarget::Exchange(name) if name.is_empty() => {
            (None, Some(protocols::SHARED_EXCHANGE.to_owned()))
        }
        BindTarget::Exchange(name) => (None, Some(text(name))),
    };

    let (key, arguments) = protocols::binding_json(binding);
    let filter = filter_text(binding);
    Binding {
        key: if binding.identity.is_empty() { filter.clone() } else { key },
        filter,
        arguments,
        private: is_private(binding),
        id: id(binding),
        source: broker::exchange_name(&binding.source).map(str::to_owned),
        queue,
        exchange,
        headers: binding.headers.is_some(),
        durable: binding.durable,
    }
}

/// Encodes the identity of a binding as base64url of `[kind: u8][target length: u16][target][source
/// length: u16][source][identity]`. The source length of the shared exchange is 65535.
fn id(binding: &broker_api::Binding) -> String {
    let (kind, target) = match &binding.target {
        BindTarget::Queue(name) => (b'q', name),
        BindTarget::Exchange(name) => (b's', name),
    };
    let mut bytes = vec![kind];
    put_part(&mut bytes, target);
    match binding.source.name() {
        Some(name) => put_part(&mut bytes, name.as_bytes()),
        None => bytes.put_u16(u16::MAX),
    }
    bytes.put_slice(&binding.identity);
    URL_SAFE_NO_PAD.encode(bytes)
}

fn put_part(bytes: &mut Vec<u8>, part: &[u8]) {
    // Valid names are shorter than this limit.
    let length = u16::try_from(part.len()).unwrap_or(u16::MAX - 1).min(u16::MAX - 1);
    bytes.put_u16(length);
    bytes.put_slice(&part[..usize::from(length)]);
}

/// Decodes an id into a binding in which only the identifying fields are meaningful.
fn parse_id(id: &str) -> ApiResult<broker_api::Binding> {
    let parse = || {
        let mut bytes = Bytes::from(URL_SAFE_NO_PAD.decode(id).ok()?);
        let kind = bytes.try_get_u8().ok()?;
        let target = take_optional_part(&mut bytes)??;
        let source = take_optional_part(&mut bytes)?;

        let target = match kind {
            b'q' => BindTarget::Queue(target),
            b's' => BindTarget::Exchange(target),
            _ => return None,
        };
        let source = match source {
            Some(name) => model::record::Exchange::named(std::str::from_utf8(&name).ok()?),
            None => model::record::Exchange::SHARED,
        };

        let filter = Filter::everything(WildcardScope::All);
        Some(broker_api::Binding {
            source,
            target,
            filter,
            headers: None,
            identity: bytes,
            durable: false,
            weight: 1,
        })
    };
    parse().ok_or_else(|| HttpError::invalid(format!("{id:?} is not a valid binding id")))
}

/// Reads a length-prefixed field. Returns `None` if it is truncated, and `Some(None)` if it is
/// absent.
fn take_optional_part(bytes: &mut Bytes) -> Option<Option<Bytes>> {
    let length = bytes.try_get_u16().ok()?;
    if length == u16::MAX {
        return Some(None);
    }
    let length = usize::from(length);
    (bytes.len() >= length).then(|| Some(bytes.split_to(length)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn binding_id_round_trips_and_rejects_garbage() {
        for source in [model::record::Exchange::SHARED, model::record::Exchange::named("x/y")] {
            let binding = broker_api::Binding {
                source,
                target: BindTarget::Queue(Bytes::from_static(b"q")),
                filter: Filter::everything(WildcardScope::All),
                headers: None,
                identity: Bytes::from_static(b"\x01k\xff"),
                durable: false,
                weight: 1,
            };
            assert_eq!(parse_id(&id(&binding)).expect("the id was just encoded"), binding);
        }
        for wrong in ["", "!", "cQ", "cQAB", "cf__"] {
            assert!(parse_id(wrong).is_err(), "{wrong}");
        }
    }
}
