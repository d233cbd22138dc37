//! Serves `docs/reference/openapi.json`, which the build script has compressed.
//!
//! The code that generates this document is ten times as large, so only the tests contain it.

use std::io::read_to_string;
use std::sync::LazyLock;

use axum::Router;
use axum::http::{HeaderValue, header};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use flate2::read::GzDecoder;

use super::{AnsweredBy, OPENAPI_PATH, RouteGroup};

static COMPRESSED: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/openapi.json.gz"));

/// Returns the route of the document.
pub(super) fn routes() -> RouteGroup {
    (AnsweredBy::Meta, Router::new().route(OPENAPI_PATH, get(document)))
}

async fn document() -> Response {
    static TEXT: LazyLock<String> = LazyLock::new(|| {
        read_to_string(GzDecoder::new(COMPRESSED)).expect("the build script has compressed a text")
    });
    let kind = HeaderValue::from_static("application/json");
    ([(header::CONTENT_TYPE, kind)], TEXT.as_str()).into_response()
}
