//! Extractors for request bodies and query strings that report errors in the API's error format.

use std::sync::Arc;

use admin_api::{Code, PageQuery};
use axum::extract::rejection::JsonRejection;
use axum::extract::{FromRequest, FromRequestParts, Request};
use axum::http::Uri;
use axum::http::request::Parts;
use axum::{Json, RequestExt};
use serde::de::DeserializeOwned;

use super::pagination::PageRequest;
use super::{HttpError, ServerStatus};

/// A JSON body.
#[derive(Debug)]
pub(super) struct Body<T>(pub(super) T);

impl<S: Send + Sync, T: DeserializeOwned + 'static> FromRequest<S> for Body<T> {
    type Rejection = HttpError;

    async fn from_request(request: Request, _: &S) -> Result<Self, HttpError> {
        match request.extract::<Json<T>, _>().await {
            Ok(Json(body)) => Ok(Self(body)),
            Err(JsonRejection::MissingJsonContentType(_)) => {
                let hint = "send JSON with the header Content-Type: application/json";
                Err(HttpError::invalid("the request body is not declared as JSON").hint(hint))
            }
            Err(other) if other.status().as_u16() == Code::TooLarge.status() => {
                Err(HttpError::new(Code::TooLarge, "the request body is too large"))
            }
            Err(other) => Err(rejected("request body", &other.body_text())),
        }
    }
}

/// The query of a list request: pagination and resource-specific filters. `S` is
/// [`admin_api::SortQuery`] for a list that can be sorted.
#[derive(Debug)]
pub(super) struct ListQuery<F = NoFilter, S = NoFilter> {
    pub(super) page: PageRequest,
    pub(super) filter: F,
    pub(super) order: S,
}

/// The filter type of a list that has no filters.
#[derive(Clone, Copy, Debug, serde::Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct NoFilter {}

impl<F: DeserializeOwned, S: DeserializeOwned> FromRequestParts<Arc<ServerStatus>>
    for ListQuery<F, S>
{
    type Rejection = HttpError;

    async fn from_request_parts(
        parts: &mut Parts,
        status: &Arc<ServerStatus>,
    ) -> Result<Self, HttpError> {
        // The structures reject unknown parameters, so each is given only its own.
        let query =
            parts.uri.query().unwrap_or_default().split('&').filter(|pair| !pair.is_empty());
        let (page, filter): (Vec<&str>, Vec<&str>) = query
            .partition(|pair| matches!(pair.split('=').next(), Some("after" | "limit" | "match")));
        let (order, filter): (Vec<&str>, Vec<&str>) = filter
            .into_iter()
            .partition(|pair| matches!(pair.split('=').next(), Some("sort" | "regex")));

        let query: PageQuery = parse(&page)?;
        let path = parts.uri.path().to_owned();
        let cursors = status.cursors.clone();
        Ok(Self {
            page: PageRequest { query, path, cursors },
            filter: parse(&filter)?,
            order: parse(&order)?,
        })
    }
}

/// A query without pagination.
#[derive(Debug)]
pub(super) struct PlainQuery<T>(pub(super) T);

impl<S: Send + Sync, T: DeserializeOwned> FromRequestParts<S> for PlainQuery<T> {
    type Rejection = HttpError;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, HttpError> {
        Ok(Self(parse(&[parts.uri.query().unwrap_or_default()])?))
    }
}

/// Returns the value of the parameter `name` if it is between 1 and `max`.
pub(super) fn up_to(name: &str, value: u32, max: u32) -> Result<u32, HttpError> {
    if !(1..=max).contains(&value) {
        return Err(HttpError::invalid(format!("{name} must be between 1 and {max}")));
    }
    Ok(value)
}

/// Converts the text of an axum rejection, without its generic first clause.
fn rejected(part: &str, text: &str) -> HttpError {
    let reason = text.split_once(": ").map_or(text, |(_, reason)| reason);
    HttpError::invalid(format!("invalid {part}: {reason}"))
}

fn parse<T: DeserializeOwned>(pairs: &[&str]) -> Result<T, HttpError> {
    let uri: Uri = format!("/?{}", pairs.join("&"))
        .parse()
        .map_err(|error| HttpError::invalid(format!("invalid query string: {error}")))?;
    match axum::extract::Query::try_from_uri(&uri) {
        Ok(axum::extract::Query(parsed)) => Ok(parsed),
        Err(error) => Err(rejected("query string", &error.body_text())),
    }
}
