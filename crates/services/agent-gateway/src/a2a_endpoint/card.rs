//! The agent card that the endpoint publishes.

use admin_api::RawJson;
use axum::http::HeaderMap;
use serde_json::json;

use super::rpc::Version;

/// The fields that describe the agent's own server. Its signatures would no longer match.
const REMOVED: [&str; 7] = [
    "additionalInterfaces",
    "preferredTransport",
    "protocolVersion",
    "security",
    "signatures",
    "supportsAuthenticatedExtendedCard",
    "url",
];

/// Adapts a registered card to the endpoint at `url`. Unless the request names version 1.0, the card
/// also has the fields of version 0.3.
pub(crate) fn published_card(
    registered: &RawJson,
    url: &str,
    headers: &HeaderMap,
    can_push: bool,
) -> RawJson {
    let mut card = registered.fields().unwrap_or_default();
    card.retain(|key, value| !REMOVED.contains(&key.as_str()) && !value.is_null());
    let modes = json!(["text/plain", "application/json"]);
    let required = [
        ("description", json!("")),
        ("version", json!("1")),
        ("defaultInputModes", modes.clone()),
        ("defaultOutputModes", modes),
        ("skills", json!([])),
    ];
    for (key, default) in required {
        card.entry(key.to_owned()).or_insert_with(|| default.into());
    }

    let is_legacy = !matches!(Version::requested(headers), Ok(Some(Version::V1)));
    let interface =
        |version| json!({ "url": url, "protocolBinding": "JSONRPC", "protocolVersion": version });
    let scheme = |name| {
        let mut scheme = json!({ "httpAuthSecurityScheme": { "scheme": name } });
        if is_legacy {
            scheme["type"] = json!("http");
            scheme["scheme"] = json!(name);
        }
        scheme
    };

    let mut endpoint_fields = vec![
        ("supportedInterfaces", json!([interface("1.0"), interface("0.3")])),
        ("capabilities", json!({ "streaming": true, "pushNotifications": can_push })),
        ("securitySchemes", json!({ "bearer": scheme("Bearer"), "basic": scheme("Basic") })),
        (
            "securityRequirements",
            json!([{ "schemes": { "bearer": {} } }, { "schemes": { "basic": {} } }]),
        ),
    ];
    if is_legacy {
        endpoint_fields.extend([
            ("url", json!(url)),
            ("preferredTransport", json!("JSONRPC")),
            ("protocolVersion", json!("0.3.0")),
            ("security", json!([{ "bearer": [] }, { "basic": [] }])),
        ]);
    }
    card.extend(
        endpoint_fields.into_iter().map(|(key, value)| (key.to_owned(), RawJson::from(value))),
    );
    RawJson::of(&card)
}
