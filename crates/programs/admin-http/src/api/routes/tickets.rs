//! `/tickets`: URLs at which a page reads the events of one filter or task.

use admin_api::{NewTicket, Ticket};
use axum::http::HeaderMap;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};

use super::prelude::*;
use super::tokens::id_of;
use crate::api::ROOT;
use crate::api::context::TENANT;
use crate::api::encoding::{filter, text};
use crate::api::ticket::{self, Claims, Resource};

/// The default and the longest lifetime of a ticket, in seconds.
const LIFETIME: u32 = 3_600;
const LIFETIME_MAX: u32 = 86_400;

define_routes!(create);

/// Creates a URL with which a browser's `EventSource` follows one filter or task, with the
/// permissions of the caller. The request must be authenticated with an API token.
#[route(post, "/tickets", AnsweredBy::Meta, status = 201)]
async fn create(
    cx: ApiContext,
    headers: HeaderMap,
    Body(request): Body<NewTicket>,
) -> ApiResult<(StatusCode, Json<Ticket>)> {
    let seconds = up_to("expires_in", request.expires_in.unwrap_or(LIFETIME), LIFETIME_MAX)?;
    let resource = match (request.filter, request.task) {
        (Some(name), None) => filter(&name).map(|_| Resource::Filter(name))?,
        (None, Some(id)) if !id.is_empty() => Resource::Task(id),
        _ => return Err(HttpError::invalid("specify exactly one of filter and task")),
    };

    let identity = cx.actor().identity;
    let (true, Some(digest)) = (identity.builtin, &identity.credential_digest) else {
        return Err(HttpError::invalid("cannot create a ticket without an API token to sign it")
            .hint("create one with POST /api/v1/tokens, and send it as the Bearer token"));
    };
    let requested_ms = service::now_ms() + i64::from(seconds) * 1000;
    let claims = Claims {
        user: cx.user().to_owned(),
        token: id_of(digest),
        tenant: headers.get(TENANT).map(|name| text(name.as_bytes())),
        expires_ms: requested_ms.min(identity.expires_ms.unwrap_or(i64::MAX)),
    };
    let ticket = ticket::sign(&claims, digest, &resource)?;

    let encoded = |name| utf8_percent_encode(name, NON_ALPHANUMERIC);
    let target = match &resource {
        Resource::Filter(name) => format!("messages?filter={}&", encoded(name)),
        Resource::Task(id) => format!("agent-tasks/{}?", encoded(id)),
    };
    let url = format!("{}{ROOT}/{target}ticket={ticket}", crate::path_prefix::of(&headers));
    Ok((StatusCode::CREATED, Json(Ticket { url, expires_ms: claims.expires_ms })))
}
