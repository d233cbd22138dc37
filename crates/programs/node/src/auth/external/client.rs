//! An HTTP client for one configured URL. Redirects are not followed.

use std::sync::Arc;
use std::time::{Duration, Instant};

use rustls::crypto::aws_lc_rs::default_provider;
use ureq::tls::{Certificate, RootCerts, TlsConfig};
use ureq::{Agent, RequestBuilder};

use super::AuthConfigError;
use crate::net::tls::load_ca_file;

/// Maximum size of a response body.
const RESPONSE_BYTES_MAX: u64 = 256 << 10;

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
        ca_file: KeyValue<'_>,
    ) -> Result<Self, AuthConfigError> {
        let rest = url.strip_prefix("https://").or_else(|| url.strip_prefix("http://"));
        if rest.is_none_or(|rest| rest.is_empty() || rest.contains('@')) {
            return Err(AuthConfigError::new(key, "expected a URL such as https://host/path"));
        }
        let roots = match ca_file {
            (_, "") => RootCerts::PlatformVerifier,
            (key, path) => {
                let (certificates, _) = load_ca_file(key, path)?;
                let own = |der| Certificate::from_der(der).to_owned();
                certificates.iter().map(|der| own(der)).collect::<Vec<_>>().into()
            }
        };
        let tls = TlsConfig::builder()
            .root_certs(roots)
            .unversioned_rustls_crypto_provider(Arc::new(default_provider()))
            .build();
        let config = Agent::config_builder()
            .tls_config(tls)
            .max_redirects(0)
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
