//! The HTTP client for the admin API. It applies timeouts and turns failures into errors with
//! hints.

mod tls;

use std::io::{self, BufRead, BufReader, Read};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use client_tls::CaCertificates;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde::Serialize;
use serde_json::Value;
use ureq::http::{Method, Request, Uri, header, request};
use ureq::{AsSendBody, BodyReader, SendBody};

use super::error::{CliError, CliResult, ErrorClass};
use super::secret::Secret;

/// Maximum size of a response body.
const MAX_RESPONSE_BYTES: u64 = 256 << 20;

/// Read timeout of a streaming response. The server sends empty keep-alive lines more often than
/// this.
const STREAM_IDLE_TIMEOUT: Duration = Duration::from_secs(30);

/// Percent-encodes everything except unreserved characters (RFC 3986 §2.3).
const UNRESERVED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');

/// Connection settings for one server.
#[derive(Clone, Debug)]
pub(crate) struct Server {
    /// The base URL.
    pub(crate) url: String,
    /// CA certificates to trust instead of the system's trust store.
    pub(crate) ca: Option<PathBuf>,
    /// The request timeout.
    pub(crate) timeout: Duration,
    /// The tenant to operate on, if it is not the user's own.
    pub(crate) tenant: Option<String>,
    /// Whether to reject requests other than GET, as `--watch` requires.
    pub(crate) read_only: bool,
}

/// Credentials for the admin API.
#[derive(Clone, Debug)]
pub(crate) enum Credentials {
    /// An API token.
    Token {
        /// The token.
        token: Secret,
    },
    /// A user name and a password.
    Password {
        /// The user.
        user: String,
        /// The password.
        password: Secret,
    },
}

/// The path and query of a request.
#[derive(Clone, Debug)]
pub(crate) struct Resource(String);

impl Resource {
    /// Builds an API path: `["streams", name]` becomes `/api/v1/streams/NAME`.
    pub(crate) fn new<'a>(segments: impl IntoIterator<Item = &'a str>) -> Self {
        let mut path = "/api/v1".to_owned();
        for segment in segments {
            path.push('/');
            path.extend(utf8_percent_encode(segment, UNRESERVED));
        }
        Self(path)
    }

    /// Builds a path outside the API, such as `/metrics`.
    pub(crate) fn page(path: &str) -> Self {
        Self(path.to_owned())
    }

    /// Adds a query parameter unless `value` is `None`.
    pub(crate) fn with(mut self, name: &str, value: Option<impl ToString>) -> Self {
        if let Some(value) = value {
            self.0.push(if self.0.contains('?') { '&' } else { '?' });
            self.0.push_str(name);
            self.0.push('=');
            self.0.extend(utf8_percent_encode(&value.to_string(), UNRESERVED));
        }
        self
    }
}

/// An HTTP client for one server.
#[derive(Debug)]
pub(crate) struct Client {
    agent: ureq::Agent,
    server: Server,
    authorization: Option<Secret>,
}

impl Client {
    /// Creates a client without connecting.
    pub(crate) fn new(mut server: Server, credentials: Option<Credentials>) -> CliResult<Self> {
        server.url.truncate(server.url.trim_end_matches('/').len());
        check_address(&server.url)?;

        let roots = CaCertificates::load(server.ca.clone().unwrap_or_default())
            .map_err(|reason| CliError::new(ErrorClass::Failed, reason))?;
        let config = ureq::Agent::config_builder()
            .timeout_global(Some(server.timeout))
            .http_status_as_error(false)
            // A redirect would send the credentials to a server that the user did not choose.
            .max_redirects(0)
            .proxy(None)
            .user_agent(concat!("robust-ctl/", env!("CARGO_PKG_VERSION")))
            .build();
        let agent = tls::agent(config, roots);

        let authorization = credentials.map(|credentials| match credentials {
            Credentials::Token { token } => Secret::new(format!("Bearer {}", token.expose())),
            Credentials::Password { user, password } => {
                let encoded = BASE64_STANDARD.encode(format!("{user}:{}", password.expose()));
                Secret::new(format!("Basic {encoded}"))
            }
        });
        Ok(Self { agent, server, authorization })
    }

    /// Returns the server's base URL.
    pub(crate) fn url(&self) -> &str {
        &self.server.url
    }

    /// Returns the CA file that replaces the system's trust store, if any.
    pub(crate) fn ca(&self) -> Option<&Path> {
        self.server.ca.as_deref()
    }

    /// Returns the request timeout.
    pub(crate) fn timeout(&self) -> Duration {
        self.server.timeout
    }

    /// Returns the server's time from the `Date` header, or `None` if the header is missing.
    pub(crate) fn server_time(&self) -> CliResult<Option<SystemTime>> {
        let request = self.request(Method::GET, &Resource::page("/health/live"));
        let request = request.body(()).map_err(invalid_request)?;
        let response = self.agent.run(request).map_err(|error| self.unreachable(&error))?;
        let date = response.headers().get(header::DATE).and_then(|date| date.to_str().ok());
        Ok(date.and_then(|date| httpdate::parse_http_date(date).ok()))
    }

    /// Sends a GET request and returns the JSON response.
    pub(crate) fn get(&self, resource: &Resource) -> CliResult<Value> {
        self.send(Method::GET, resource, None::<&()>)
    }

    /// Sends a GET request and returns the status and body, even for an error status.
    pub(crate) fn page(&self, resource: &Resource) -> CliResult<(u16, String)> {
        self.exchange(Method::GET, resource, Vec::new())
    }

    /// Sends a request with an optional JSON body. An empty response is returned as `null`.
    pub(crate) fn send(
        &self,
        method: Method,
        resource: &Resource,
        body: Option<&impl Serialize>,
    ) -> CliResult<Value> {
        let (status, text) = self.send_json(method, resource, body)?;
        self.parse_response(status, &text)
    }

    /// Like [`Self::send`], but returns an object whose values keep their exact text.
    pub(crate) fn send_exact(
        &self,
        method: Method,
        resource: &Resource,
        body: Option<&impl Serialize>,
    ) -> CliResult<admin_api::RawObject> {
        let (status, text) = self.send_json(method, resource, body)?;
        if !(200..300).contains(&status) {
            return Err(error_from_response(status, &text));
        }
        serde_json::from_str(&text).map_err(|error| CliError::local("invalid response", error))
    }

    fn send_json(
        &self,
        method: Method,
        resource: &Resource,
        body: Option<&impl Serialize>,
    ) -> CliResult<(u16, String)> {
        self.check_method(&method)?;
        let body = match body {
            Some(body) => serde_json::to_vec(body)
                .map_err(|error| CliError::local("failed to serialize the request", error))?,
            None => Vec::new(),
        };
        self.exchange(method, resource, body)
    }

    /// Sends a PUT request with a body of any size, and returns the JSON response.
    pub(crate) fn upload(&self, resource: &Resource, content: &mut dyn Read) -> CliResult<Value> {
        self.check_method(&Method::PUT)?;
        // The server can then reject the request before the body is sent.
        let request = self.request(Method::PUT, resource).header(header::EXPECT, "100-continue");
        let request = request.body(SendBody::from_reader(content)).map_err(invalid_request)?;
        let mut text = String::new();
        let (status, mut body) = self.stream(request)?;
        body.read_to_string(&mut text).map_err(|error| self.unreachable(&error.into()))?;
        self.parse_response(status, &text)
    }

    /// Sends a GET request with an optional `Range` header, and returns a body of any size.
    pub(crate) fn download(
        &self,
        resource: &Resource,
        range: Option<&str>,
    ) -> CliResult<BodyReader<'static>> {
        let mut request = self.request(Method::GET, resource);
        if let Some(range) = range {
            request = request.header(header::RANGE, range);
        }
        let (status, mut body) = self.stream(request.body(()).map_err(invalid_request)?)?;
        if (200..300).contains(&status) {
            return Ok(body);
        }

        let mut text = String::new();
        let read = body.read_to_string(&mut text);
        read.map_err(|error| CliError::local(&self.server.url, error))?;
        Err(error_from_response(status, &text))
    }

    /// Sends a request without a limit on its total time, and returns the status and the body.
    fn stream(&self, request: Request<impl AsSendBody>) -> CliResult<(u16, BodyReader<'static>)> {
        let request = self
            .agent
            .configure_request(request)
            .timeout_global(None)
            .timeout_connect(Some(self.server.timeout))
            .timeout_recv_response(Some(self.server.timeout))
            .timeout_per_read(Some(STREAM_IDLE_TIMEOUT))
            .build();
        let response = self.agent.run(request).map_err(|error| self.unreachable(&error))?;
        let status = response.status().as_u16();
        Ok((status, response.into_body().into_with_config().limit(u64::MAX).reader()))
    }

    fn check_method(&self, method: &Method) -> CliResult {
        if self.server.read_only && method != Method::GET {
            return Err(CliError::usage("--watch cannot be used with commands that make changes"));
        }
        Ok(())
    }

    fn parse_response(&self, status: u16, text: &str) -> CliResult<Value> {
        if !(200..300).contains(&status) {
            return Err(error_from_response(status, text));
        }
        if text.is_empty() {
            return Ok(Value::Null);
        }
        serde_json::from_str(text).map_err(|_| {
            CliError::new(
                ErrorClass::Failed,
                format!("the response from {} is not JSON", self.server.url),
            )
            .hint("check that --url points to the HTTP port of robust-server")
        })
    }

    /// Passes each line of a streaming JSON response to `on_line`, until it returns `false`.
    pub(crate) fn lines(
        &self,
        resource: &Resource,
        on_line: &mut dyn FnMut(Value) -> CliResult<bool>,
    ) -> CliResult {
        let body = self.download(resource, None)?;
        for line in BufReader::new(body).lines() {
            let line = line.map_err(|error| self.unreachable(&error.into()))?;
            // An empty line is a keep-alive.
            if !line.is_empty() {
                let value = serde_json::from_str(&line)
                    .map_err(|error| CliError::local("the response is not JSON", error))?;
                if !on_line(value)? {
                    return Ok(());
                }
            }
        }

        Err(CliError::new(
            ErrorClass::Unreachable,
            format!("{} closed the response stream", self.server.url),
        ))
    }

    /// Starts a request with the tenant and authorization headers.
    fn request(&self, method: Method, resource: &Resource) -> request::Builder {
        let address = format!("{}{}", self.server.url, resource.0);
        let mut request = Request::builder().method(method).uri(address);
        if let Some(tenant) = &self.server.tenant {
            request = request.header("Tenant", utf8_percent_encode(tenant, UNRESERVED).to_string());
        }

        // Only the requests that accept the secret carry it.
        let takes_secret =
            ["/api/v1/cluster", "/api/v1/setup"].iter().any(|path| resource.0.starts_with(path));
        if takes_secret && let Some(secret) = Secret::from_environment("ROBUST_CLUSTER_SECRET") {
            request = request.header("Cluster-Secret", secret.expose());
        }
        match &self.authorization {
            Some(authorization) => request.header(header::AUTHORIZATION, authorization.expose()),
            None => request,
        }
    }

    /// Sends a request, and returns the status and the whole body of the response.
    fn exchange(
        &self,
        method: Method,
        resource: &Resource,
        body: Vec<u8>,
    ) -> CliResult<(u16, String)> {
        let request = self.request(method, resource);
        let response = if body.is_empty() {
            self.agent.run(request.body(()).map_err(invalid_request)?)
        } else {
            let request = request.header(header::CONTENT_TYPE, "application/json");
            self.agent.run(request.body(body).map_err(invalid_request)?)
        };

        let mut response = response.map_err(|error| self.unreachable(&error))?;
        let text = response.body_mut().with_config().limit(MAX_RESPONSE_BYTES).read_to_string();
        Ok((response.status().as_u16(), text.map_err(|error| self.unreachable(&error))?))
    }

    /// Returns `true` if the URL of the server has a loopback host.
    pub(crate) fn is_loopback(&self) -> bool {
        let uri: Option<Uri> = self.server.url.parse().ok();
        let host = uri.as_ref().and_then(Uri::host).unwrap_or_default();
        host == "localhost" || host.starts_with("127.") || host == "[::1]"
    }

    /// Converts a transport error, and adds a hint for its most likely cause.
    fn unreachable(&self, error: &ureq::Error) -> CliError {
        let url = &self.server.url;
        if let ureq::Error::Timeout(_) = error {
            let timeout = humantime::format_duration(self.server.timeout);
            let text = format!("request to {url} timed out after {timeout}");
            return CliError::new(ErrorClass::Unreachable, text)
                .hint("use --timeout to wait longer");
        }

        let failure =
            CliError::new(ErrorClass::Unreachable, format!("failed to connect to {url}: {error}"));
        if is_untrusted(error) {
            return failure.hint("use --ca to trust the server's CA certificate");
        }
        if !self.is_loopback() {
            return failure.hint(
                "a server listens only on loopback by default; start it with `--listen ADDRESS`, \
                 and check the firewall and --url",
            );
        }
        failure.hint(
            "start the server with `robust-server start`, or use --url to select another \
                 server",
        )
    }
}

/// Returns `true` if the request failed because the server's certificate was rejected.
fn is_untrusted(error: &ureq::Error) -> bool {
    if let ureq::Error::Io(error) = error {
        is_certificate_error(error)
    } else {
        matches!(error, ureq::Error::Rustls(rustls::Error::InvalidCertificate(_)))
    }
}

/// Returns `true` if the I/O error wraps a certificate verification failure.
pub(crate) fn is_certificate_error(error: &io::Error) -> bool {
    let tls = error.get_ref().and_then(|inner| inner.downcast_ref());
    matches!(tls, Some(rustls::Error::InvalidCertificate(_)))
}

fn invalid_request(error: ureq::http::Error) -> CliError {
    CliError::local("failed to build the request", error)
}

/// Converts an error response, using the server's message and hint if there are any.
fn error_from_response(status: u16, text: &str) -> CliError {
    let kind = match status {
        400 | 405 | 413 | 416 | 422 => ErrorClass::Usage,
        401 | 403 => ErrorClass::PermissionDenied,
        404 => ErrorClass::NotFound,
        409 | 412 => ErrorClass::Conflict,
        408 | 503 | 504 => ErrorClass::Unreachable,
        _ => ErrorClass::Failed,
    };

    let response: Value = serde_json::from_str(text).unwrap_or_default();
    let field_text =
        |field: &str| response.pointer(field).and_then(Value::as_str).map(str::to_owned);
    let message = field_text("/error/message")
        .unwrap_or_else(|| format!("the server returned HTTP {status}"));
    let mut failure = CliError::new(kind, message);
    failure.is_pending = field_text("/error/code").is_some_and(|code| code == "pending");

    // Replace the server's advice on credentials, which is for HTTP clients. Keep it while no user
    // exists, because nobody can log in then.
    let has_no_users = response["error"]["setup_required"] == true;
    if status == 401 && !has_no_users {
        return failure.hint(
            "log in with `robust-ctl login`, or remove an outdated login with `robust-ctl logout`",
        );
    }
    match field_text("/error/hint") {
        Some(hint) => failure.hint(hint),
        None => failure,
    }
}

fn check_address(url: &str) -> CliResult {
    let wrong = |why: &str| {
        Err(CliError::usage(format!("invalid server URL: {why}"))
            .hint("use a URL such as http://127.0.0.1:8088"))
    };
    let Ok(uri) = url.parse::<Uri>() else { return wrong("syntax error") };
    match (uri.scheme_str(), uri.authority()) {
        (Some("http" | "https"), Some(authority)) if authority.as_str().contains('@') => {
            wrong("it must not contain a user name or password")
        }
        (Some("http" | "https"), Some(_)) => Ok(()),
        _ => wrong("it must start with http:// or https://"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn resource_percent_encodes_names_and_parameters() {
        let resource = Resource::new(["streams", "a/b c"]).with("after", Some("x&y"));
        let resource = resource.with("limit", None::<u32>).with("match", Some("*"));
        assert_eq!(resource.0, "/api/v1/streams/a%2Fb%20c?after=x%26y&match=%2A");
    }

    #[test]
    fn error_response_keeps_server_message_and_hint() {
        let text = r#"{"error":{"code":"not_found","message":"no stream a","hint":"look"}}"#;
        let expected = CliError::new(ErrorClass::NotFound, "no stream a").hint("look");
        assert_eq!(error_from_response(404, text), expected);
        assert_eq!(
            error_from_response(502, "<html>").to_text(),
            "robust-ctl: the server returned HTTP 502"
        );
        assert!(error_from_response(401, "").to_text().contains("login"));
    }

    #[test]
    fn url_is_rejected_without_scheme_or_with_password() {
        assert_eq!(check_address("https://a:1"), Ok(()));
        for wrong in ["127.0.0.1:8088", "ftp://a", "http://u:p@a", "http://", ""] {
            assert_eq!(check_address(wrong).unwrap_err().kind, ErrorClass::Usage, "{wrong}");
        }
    }
}
