//! Serves the files of the web console (ADR 44).
//!
//! The build script embeds the files with gzip compression. They are constants of the executable,
//! so they become resident only when a browser requests them. With `http.console_dir`, the files
//! are read from that directory instead.

use std::hash::{DefaultHasher, Hasher};
use std::io::{self, Read};
use std::path::Path;
use std::sync::{Arc, LazyLock, OnceLock};

use axum::extract::State;
use axum::http::{HeaderMap, HeaderName, Method, StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use flate2::read::GzDecoder;

use super::{ServerStatus, api, path_prefix};
use crate::blocking::spawn_blocking;

/// The URL path and the compressed content of each file.
static FILES: &[(&str, &[u8])] = include!(concat!(env!("OUT_DIR"), "/console_files.rs"));

/// What is computed at most once for each of [`FILES`], because anyone can request them.
static CACHE: LazyLock<Vec<CachedFile>> =
    LazyLock::new(|| FILES.iter().map(|_| CachedFile::default()).collect());

/// The page that handles all client-side routes.
const INDEX: &str = "/index.html";
/// The directory of the files whose names contain a hash of their content.
const ASSETS: &str = "assets";
/// The first path segments of the server's other endpoints.
const RESERVED: [&str; 6] = [".well-known", "a2a", "api", "health", "mcp", "metrics"];

/// Scripts and styles run only from the server's own files, so that markup in a payload or client
/// id is harmless even if the console failed to escape it.
const CONTENT_SECURITY_POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; \
    img-src 'self' data:; font-src 'self'; connect-src 'self'; manifest-src 'self'; \
    base-uri 'none'; form-action 'self'; frame-ancestors 'none'";

const SECURITY_HEADERS: [(HeaderName, &str); 6] = [
    (header::CONTENT_SECURITY_POLICY, CONTENT_SECURITY_POLICY),
    (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
    (header::X_FRAME_OPTIONS, "DENY"),
    (header::REFERRER_POLICY, "same-origin"),
    (HeaderName::from_static("cross-origin-opener-policy"), "same-origin"),
    (HeaderName::from_static("cross-origin-resource-policy"), "same-origin"),
];

#[derive(Default)]
struct CachedFile {
    hash: OnceLock<u64>,
    plain: OnceLock<io::Result<Bytes>>,
}

/// The content of a file.
struct Content {
    bytes: Bytes,
    hash: u64,
    /// The cache for the decompressed content, if `bytes` is compressed.
    plain: Option<&'static OnceLock<io::Result<Bytes>>>,
}

impl Content {
    /// Returns the content without compression.
    fn plain(&self) -> Result<Bytes, &io::Error> {
        let Some(plain) = self.plain else { return Ok(self.bytes.clone()) };
        plain.get_or_init(|| decompress(&self.bytes)).as_ref().cloned()
    }

    /// Moves the absolute paths in the attributes of the page below a prefix. One of them tells the
    /// scripts the prefix, and the other files refer to each other by relative paths.
    fn below(self, prefix: &str) -> Self {
        if prefix.is_empty() {
            return self;
        }
        let Some(page) = self.plain().ok() else { return self };
        let page = String::from_utf8_lossy(&page).replace("=\"/", &format!("=\"{prefix}/"));
        Self { hash: hash_of(page.as_bytes()), bytes: page.into(), plain: None }
    }
}

/// Responds to every path that no other endpoint has.
pub(super) async fn serve(
    State(status): State<Arc<ServerStatus>>,
    method: Method,
    uri: Uri,
    headers: HeaderMap,
) -> Response {
    let first_segment = uri.path().split('/').nth(1).unwrap_or_default();
    let is_read = method == Method::GET || method == Method::HEAD;
    if !is_read || RESERVED.contains(&first_segment) {
        return api::not_found(uri).await.into_response();
    }

    let directory = status.services().and_then(|services| services.console_dir.as_deref());
    let is_asset = first_segment == ASSETS;
    let mut path = uri.path();
    let mut content = find(directory, path).await;
    // A missing asset must not be answered with HTML, which the browser would cache for good.
    if content.is_none() && !is_asset {
        path = INDEX;
        content = find(directory, path).await;
    }

    if let Some(content) = content {
        let prefix = if path == INDEX { path_prefix::of(&headers) } else { "" };
        return respond(path, content.below(prefix), is_asset, &headers);
    }
    api::not_found(uri).await.into_response()
}

/// Reads a file from `directory`, or from the embedded files if there is no directory.
async fn find(directory: Option<&Path>, path: &str) -> Option<Content> {
    let Some(directory) = directory else {
        let ((_, bytes), cached) =
            FILES.iter().zip(&*CACHE).find(|((name, _), _)| *name == path)?;
        let hash = *cached.hash.get_or_init(|| hash_of(bytes));
        return Some(Content {
            bytes: Bytes::from_static(bytes),
            hash,
            plain: Some(&cached.plain),
        });
    };

    let file = directory.join(relative_path(path)?);
    let read = move || {
        let bytes = std::fs::read(file).ok()?;
        Some(Content { hash: hash_of(&bytes), bytes: bytes.into(), plain: None })
    };
    spawn_blocking(read).await.ok()?
}

fn hash_of(bytes: &[u8]) -> u64 {
    let mut hasher = DefaultHasher::new();
    hasher.write(bytes);
    hasher.finish()
}

/// Converts a URL path to a path that stays inside a directory and names no hidden file.
fn relative_path(path: &str) -> Option<&str> {
    let path = path.strip_prefix('/')?;
    path.split('/').all(|part| !part.is_empty() && !part.starts_with('.')).then_some(path)
}

/// Builds the response for a file. The name of an asset contains a hash of its content, so browsers
/// can cache it without revalidation.
fn respond(path: &str, content: Content, is_asset: bool, request: &HeaderMap) -> Response {
    // The tag is weak because both encodings share it.
    let tag = format!("W/\"{:016x}\"", content.hash);
    let caching = if is_asset { "public, max-age=31536000, immutable" } else { "no-cache" };
    let cache_headers = [
        (header::ETAG, tag.as_str()),
        (header::CACHE_CONTROL, caching),
        (header::VARY, "Accept-Encoding, X-Forwarded-Prefix"),
    ];
    if list_items(request, &header::IF_NONE_MATCH).any(|known| known == tag) {
        return (StatusCode::NOT_MODIFIED, SECURITY_HEADERS, cache_headers).into_response();
    }

    let type_header = [(header::CONTENT_TYPE, content_type(path))];
    // Only compressed content has a cache for its decompressed form.
    let is_compressed = content.plain.is_some();
    let body = if is_compressed && accepts_gzip(request) {
        ([(header::CONTENT_ENCODING, "gzip")], content.bytes).into_response()
    } else {
        match content.plain() {
            Ok(plain) => plain.into_response(),
            Err(error) => {
                tracing::error!(%error, path, "failed to decompress an embedded console file");
                return StatusCode::INTERNAL_SERVER_ERROR.into_response();
            }
        }
    };
    (SECURITY_HEADERS, cache_headers, type_header, body).into_response()
}

fn decompress(compressed: &[u8]) -> io::Result<Bytes> {
    let mut plain = Vec::new();
    GzDecoder::new(compressed).read_to_end(&mut plain)?;
    Ok(plain.into())
}

/// Returns the items of a comma-separated header.
fn list_items<'a>(headers: &'a HeaderMap, name: &HeaderName) -> impl Iterator<Item = &'a str> {
    let values = headers.get_all(name).into_iter().filter_map(|value| value.to_str().ok());
    values.flat_map(|value| value.split(',')).map(str::trim)
}

/// Returns `true` if `Accept-Encoding` lists gzip with a weight above 0 (RFC 9110 §12.5.3).
fn accepts_gzip(headers: &HeaderMap) -> bool {
    list_items(headers, &header::ACCEPT_ENCODING).any(|item| {
        let (coding, weight) = item.split_once(';').unwrap_or((item, "q=1"));
        let weight = weight.trim().strip_prefix("q=").and_then(|text| text.parse::<f32>().ok());
        coding.trim().eq_ignore_ascii_case("gzip") && weight.is_some_and(|weight| weight > 0.0)
    })
}

fn content_type(path: &str) -> &'static str {
    match path.rsplit('.').next().unwrap_or_default() {
        "html" => "text/html; charset=utf-8",
        "js" => "text/javascript; charset=utf-8",
        "css" => "text/css; charset=utf-8",
        "txt" => "text/plain; charset=utf-8",
        "json" | "map" => "application/json",
        "svg" => "image/svg+xml",
        "png" => "image/png",
        "ico" => "image/x-icon",
        "woff2" => "font/woff2",
        _ => "application/octet-stream",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn relative_path_stays_inside_directory() {
        assert_eq!(relative_path("/assets/a.b.js"), Some("assets/a.b.js"));
        for path in ["/", "/../a", "/assets/../../a", "//etc/passwd", "/.env", "a"] {
            assert_eq!(relative_path(path), None, "{path}");
        }
    }

    #[test]
    fn gzip_with_weight_zero_is_not_accepted() {
        let accepts = |value: &str| {
            let value = value.parse().expect("a value");
            accepts_gzip(&HeaderMap::from_iter([(header::ACCEPT_ENCODING, value)]))
        };
        assert!(accepts("gzip") && accepts("br, GZIP; q=0.5"));
        assert!(!accepts("identity") && !accepts("gzip;q=0, br"));
    }
}
