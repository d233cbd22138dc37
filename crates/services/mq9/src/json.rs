//! The JSON bodies of requests and responses.

use admin_api::Page;
use model::record::Record;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::error::{Error, Result};

/// The parsed size of the items at which a page ends, in bytes.
const PAGE_BYTES: usize = 4 << 20;

/// Returns the approximate memory of a value as parsed JSON, in bytes.
pub(crate) fn memory_as_json(value: &impl Serialize) -> usize {
    model::json_memory::parsed_bytes(&serde_json::to_vec(value).unwrap_or_default())
}

/// Takes at most `limit` items, and fewer if they are large. The cursor is the name of the last one.
pub fn page<T: Serialize>(
    all: impl Iterator<Item = T>,
    limit: usize,
    name: fn(&T) -> &str,
) -> Page<T> {
    let mut items = Vec::new();
    let mut bytes = 0;
    for item in all {
        if items.len() == limit || bytes >= PAGE_BYTES {
            return Page { next: items.last().map(|last| name(last).to_owned()), items };
        }
        bytes += memory_as_json(&item);
        items.push(item);
    }
    Page { items, next: None }
}

/// Parses the payload of a request for `operation`. An empty payload stands for `{}`.
pub(crate) fn parse<T: DeserializeOwned>(operation: &str, record: &Record) -> Result<T> {
    let payload = record.value.as_deref().filter(|payload| !payload.is_empty());
    serde_json::from_slice(payload.unwrap_or(b"{}"))
        .map_err(|error| Error::invalid(format!("invalid {operation} payload: {error}")))
}

/// Returns a response with this body.
pub(crate) fn response(body: &impl Serialize) -> Record {
    let payload = serde_json::to_vec(body).expect("the keys of a response are strings");
    Record { value: Some(payload.into()), ..Record::default() }
}

/// Returns the response to a failed request.
pub(crate) fn failure(error: &Error) -> Record {
    response(&serde_json::json!({ "error": error.message, "code": error.kind.status() }))
}
