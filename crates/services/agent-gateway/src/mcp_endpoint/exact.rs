//! Carries arguments and results past the MCP library, whose JSON values would round numbers.
//!
//! The arguments are taken out of a request before the library reads it. The library then writes a
//! response with a placeholder result, whose fields are replaced on the way out.

use std::sync::{Arc, OnceLock};

use admin_api::{RawJson, RawObject};
use axum::body::{Body, HttpBody as _};
use axum::response::Response;
use bytes::Bytes;
use futures_util::TryStreamExt as _;
use serde::{Deserialize, Serialize};

use crate::heartbeat;

/// The parts of a `tools/call` request that the gateway reads itself.
#[derive(Clone, Debug, Default)]
pub(super) struct Call {
    pub(super) name: String,
    /// A JSON object.
    pub(super) arguments: RawJson,
    pub(super) has_progress_token: bool,
    pub(super) traceparent: Option<String>,
}

impl Call {
    /// Splits a request into the call and a body without the arguments. Returns `None` for another
    /// method, and for a malformed call, which the library rejects.
    pub(super) fn extract(body: &[u8]) -> Option<(Self, Bytes)> {
        let mut request: RawObject = serde_json::from_slice(body).ok()?;
        if request.get("method")?.parse::<String>()? != "tools/call" {
            return None;
        }

        let mut params = request.remove("params")?.fields()?;
        let arguments = params.remove("arguments").filter(|arguments| !arguments.is_null());
        let meta = params.get("_meta").and_then(RawJson::fields).unwrap_or_default();
        let call = Self {
            name: params.get("name")?.parse()?,
            arguments: arguments.unwrap_or_else(|| RawJson::of(&RawObject::new())),
            has_progress_token: meta.contains_key("progressToken"),
            traceparent: meta.get("traceparent").and_then(RawJson::parse),
        };

        request.insert("params".to_owned(), RawJson::of(&params));
        let rest = serde_json::to_vec(&request).ok()?;
        is_object(&call.arguments).then(|| (call, rest.into()))
    }
}

pub(super) fn is_object(value: &RawJson) -> bool {
    value.get().starts_with('{')
}

/// A successful JSON-RPC response.
#[derive(Deserialize, Serialize)]
struct Success {
    jsonrpc: RawJson,
    id: RawJson,
    result: RawObject,
}

/// The fields that replace those of the library's result.
#[derive(Clone, Debug, Default)]
pub(super) struct ExactResult(Arc<OnceLock<RawObject>>);

impl ExactResult {
    /// Sets the fields. An HTTP request has only one result.
    pub(super) fn set(&self, fields: RawObject) {
        self.0.get_or_init(|| fields);
    }

    /// Puts the fields into a response, which is one JSON value or has one event in each part.
    pub(super) async fn insert_into(self, response: Response) -> Response {
        let (head, body) = response.into_parts();
        let body = if body.size_hint().exact().is_some() {
            // The library has this body in memory, so reading it cannot fail.
            let json = axum::body::to_bytes(body, usize::MAX).await.unwrap_or_default();
            Body::from(self.merge(&json).map_or(json, Bytes::from))
        } else {
            Body::from_stream(body.into_data_stream().map_ok(move |event| {
                let merged = event.strip_prefix(b"data:").and_then(|json| self.merge(json));
                merged.map_or(event, |json| heartbeat::event(&json))
            }))
        };
        Response::from_parts(head, body)
    }

    /// Returns the message with the fields, or `None` if it is not the result.
    fn merge(&self, message: &[u8]) -> Option<Vec<u8>> {
        let fields = self.0.get()?;
        let mut success: Success = serde_json::from_slice(message).ok()?;
        success.result.extend(fields.clone());
        serde_json::to_vec(&success).ok()
    }
}
