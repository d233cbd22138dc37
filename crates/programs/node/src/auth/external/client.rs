//! An HTTP client for one configured URL. Redirects are not followed.

use std::time::{Duration, Instant};

use client_tls::CaCertificates;
use driver::websocket::is_loopback_host;
use ureq::{Agent, RequestBuilder};
use url::Url;

use super::AuthConfigError;

/// Maximum size of a response body.
const RESPONSE_BYTES_MAX: u64 = 256 << 10;

/// Maximum number of connections that stay open for later requests.
const IDLE_CONNECTIONS: usize = 64;
/// The size of each buffer of a connection, which must hold the headers.
const BUFFER_BYTES: usize = 32 << 10;

/// The name and value of a configuration key; the name is for error messages.
pub(super) type KeyValue<'a> = (&'static str, &'a str);

/// A client for one URL.
#[derive(Debug)]
pub(super) struct HttpClient {
    url: String,
    agent: Agent,
}

impl HttpClient {
    /// Creates a client. An empty `ca_file` selects the system's CA certificates.
    pub(super) fn new(
        (key, url): KeyValue<'_>,
        (ca_key, ca_file): KeyValue<'_>,
    ) -> Result<Self, AuthConfigError> {
        let rest = url.strip_prefix("https://").or_else(|| url.strip_prefix("http://"));
        if rest.is_none_or(|rest| rest.is_empty() || rest.contains('@')) {
            return Err(AuthConfigError::new(key, "expected a URL such as https://host/path"));
        }

        let roots = CaCertificates::load(ca_file)
            .map_err(|reason| AuthConfigError::new(ca_key, &reason))?;
        let config = Agent::config_builder()
            .tls_config(roots.http().build())
            .max_redirects(0)
            .max_idle_connections(IDLE_CONNECTIONS)
            .max_idle_connections_per_host(IDLE_CONNECTIONS)
            .input_buffer_size(BUFFER_BYTES)
            .output_buffer_size(BUFFER_BYTES)
            .http_status_as_error(false)
            .proxy(None)
            .build();
        Ok(Self { url: url.to_owned(), agent: config.new_agent() })
    }

    /// Returns a client with the same CA certificates for another URL.
    pub(super) fn with_url(&self, url: String) -> Self {
        Self { url, agent: self.agent.clone() }
    }

    /// Sends a GET request and returns the response body.
    pub(super) fn get(
        &self,
        authorization: Option<&str>,
        until: Instant,
    ) -> Result<Vec<u8>, String> {
        self.read_body(prepare(self.agent.get(&self.url), authorization, until).call(), &[200])
    }

    /// Posts a form and returns the response body, also that of an OAuth error (RFC 6749 §5.2).
    pub(super) fn post_form(
        &self,
        form: &[(&str, &str)],
        authorization: Option<&str>,
        until: Instant,
    ) -> Result<Vec<u8>, String> {
        let request = prepare(self.agent.post(&self.url), authorization, until);
        self.read_body(request.send_form(form.iter().copied()), &[200, 400, 401])
    }

    /// Posts a JSON body and returns the response body, or `None` for the status 401 or 403.
    pub(super) fn post(
        &self,
        body: &[u8],
        authorization: Option<&str>,
        until: Instant,
    ) -> Result<Option<Vec<u8>>, String> {
        let request = self.agent.post(&self.url).header("content-type", "application/json");
        match prepare(request, authorization, until).send(body) {
            Ok(response) if matches!(response.status().as_u16(), 401 | 403) => Ok(None),
            response => self.read_body(response, &[200]).map(Some),
        }
    }

    fn read_body(
        &self,
        response: Result<ureq::http::Response<ureq::Body>, ureq::Error>,
        statuses: &[u16],
    ) -> Result<Vec<u8>, String> {
        let with_url = |reason: String| format!("{}: {reason}", self.url);
        let mut response = response.map_err(|error| with_url(error.to_string()))?;
        if !statuses.contains(&response.status().as_u16()) {
            return Err(with_url(format!("unexpected HTTP status {}", response.status())));
        }
        let body = response.body_mut().with_config().limit(RESPONSE_BYTES_MAX).read_to_vec();
        body.map_err(|error| with_url(error.to_string()))
    }
}

/// Parses a URL whose traffic is encrypted or stays on one machine.
pub(super) fn secure_url(text: &str) -> Result<Url, String> {
    let is_secure = |url: &Url| {
        url.scheme() == "https"
            || (url.scheme() == "http" && url.host_str().is_some_and(is_loopback_host))
    };
    let url = Url::parse(text).ok().filter(is_secure);
    url.ok_or_else(|| format!("{text:?} is not an https:// URL; only localhost can use http://"))
}

fn prepare<B>(
    mut request: RequestBuilder<B>,
    authorization: Option<&str>,
    until: Instant,
) -> RequestBuilder<B> {
    if let Some(authorization) = authorization {
        request = request.header("authorization", authorization);
    }
    request.config().timeout_global(Some(remaining(until))).build()
}

fn remaining(until: Instant) -> Duration {
    until.saturating_duration_since(Instant::now()).max(Duration::from_millis(1))
}
