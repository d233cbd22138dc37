//! The configurations of push notifications, and the HTTP requests that deliver them. `mq9` stores the
//! configurations as webhooks, and decides when to send and to retry.

use std::io::ErrorKind;
use std::sync::Arc;
use std::time::Duration;

use admin_api::{AgentTask, RawJson};
use axum::http::{HeaderMap, HeaderValue, StatusCode, Uri};
use futures_util::future::BoxFuture;
use mq9::agents::{Notifier, NotifyError, Webhook};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use service::AllowedHosts;
use tokio::sync::Semaphore;
use ureq::Agent;
use ureq::tls::TlsConfig;

use super::rpc::Version;
use super::task::View;
use crate::large_values::is_large;

/// Maximum duration of the request for one push notification.
const REQUEST_TIME_MAX: Duration = Duration::from_secs(10);
/// Maximum number of push notifications that the server sends at a time. Each takes a thread.
const REQUESTS_MAX: usize = 64;

/// The receiver of the notifications about a task.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct PushConfig {
    pub(super) id: Option<String>,
    pub(super) url: String,
    token: Option<String>,
    authentication: Option<Authentication>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
struct Authentication {
    scheme: Option<String>,
    /// The list of version 0.3, of which the first is used.
    schemes: Vec<String>,
    credentials: Option<String>,
}

impl Authentication {
    fn scheme(&self) -> Option<&String> {
        self.scheme.as_ref().or(self.schemes.first())
    }
}

/// The stored settings of a webhook. Notifications have the version that has configured them.
#[derive(Debug, Serialize, Deserialize)]
struct Settings {
    version: Version,
    config: PushConfig,
}

impl PushConfig {
    pub(super) fn into_webhook(self, version: Version, id: String) -> Webhook {
        Webhook { id, settings: RawJson::of(&Settings { version, config: self }) }
    }

    /// Returns the address of the receiver, and the headers of a notification.
    fn request(&self) -> Result<(String, HeaderMap), String> {
        let malformed = || "the url must be an http or https URL without a user name".to_owned();
        let url: Uri = self.url.parse().map_err(|_| malformed())?;
        let authority = url.authority().filter(|authority| !authority.as_str().contains('@'));
        let (host, default_port) = match (authority, url.scheme_str()) {
            (Some(authority), Some("http")) => (authority.host(), 80),
            (Some(authority), Some("https")) => (authority.host(), 443),
            _ => return Err(malformed()),
        };
        let address = format!("{host}:{}", url.port_u16().unwrap_or(default_port));

        let authorization = self.authentication.as_ref().and_then(|authentication| {
            let credentials = authentication.credentials.as_ref().filter(|text| !text.is_empty());
            Some(format!("{} {}", authentication.scheme()?, credentials?))
        });
        let fields = [
            ("content-type", Some("application/json")),
            ("x-a2a-notification-token", self.token.as_deref().filter(|token| !token.is_empty())),
            ("authorization", authorization.as_deref()),
        ];

        let mut headers = HeaderMap::new();
        for (name, text) in fields {
            let Some(text) = text else { continue };
            let value = if text.is_ascii() { HeaderValue::from_str(text).ok() } else { None };
            headers.insert(name, value.ok_or("a token or credentials must be printable ASCII")?);
        }
        Ok((address, headers))
    }
}

/// Returns a configuration as the methods respond with it. It omits the credentials.
pub(super) fn describe(version: Version, task_id: &str, webhook: &Webhook) -> Value {
    let settings: Option<Settings> = webhook.settings.parse();
    let PushConfig { url, token, authentication, .. } =
        settings.map(|settings| settings.config).unwrap_or_default();

    let mut config = json!({ "id": webhook.id, "url": url });
    if let Some(token) = token {
        config["token"] = token.into();
    }
    if let Some(scheme) = authentication.as_ref().and_then(Authentication::scheme) {
        config["authentication"] =
            version.select(json!({ "scheme": scheme }), json!({ "schemes": [scheme] }));
    }

    if version == Version::V03 {
        config = json!({ "pushNotificationConfig": config });
    }
    config["taskId"] = task_id.into();
    config
}

/// Posts A2A push notifications to the allowed hosts. It follows no redirects and uses no proxy.
#[derive(Debug)]
pub struct PushSender {
    hosts: AllowedHosts,
    agent: Agent,
    requests: Arc<Semaphore>,
}

impl PushSender {
    /// Creates a sender with these TLS settings.
    pub fn new(hosts: AllowedHosts, tls: TlsConfig) -> Self {
        let config = Agent::config_builder()
            .tls_config(tls)
            .max_redirects(0)
            .proxy(None)
            .http_status_as_error(false)
            .user_agent("RobustMQ")
            .timeout_global(Some(REQUEST_TIME_MAX));
        let agent = hosts.http_agent(config.build());
        Self { hosts, agent, requests: Arc::new(Semaphore::new(REQUESTS_MAX)) }
    }

    fn prepare(&self, webhook: &Webhook) -> Result<(Settings, HeaderMap), String> {
        let settings: Settings = webhook.settings.parse().ok_or("its settings are unreadable")?;
        let (address, headers) = settings.config.request()?;
        match self.hosts.check(&address) {
            Ok(()) => Ok((settings, headers)),
            Err(_) => Err(format!("{address} is not listed in the setting agents.push_hosts")),
        }
    }

    /// Sends a task to a webhook once. The error is `Failed` if a retry can succeed, and otherwise
    /// `Rejected`.
    async fn post(&self, webhook: &Webhook, task: &AgentTask) -> Result<(), NotifyError> {
        let (Settings { version, config }, headers) =
            self.prepare(webhook).map_err(NotifyError::Rejected)?;
        let permit = self.requests.clone().acquire_owned().await;

        // Leave out a large output. The receiver gets it with `GetTask`.
        let output = task.output.clone().filter(|output| !is_large(output));
        let task = &AgentTask { output, ..task.clone() };
        let history_length = 0;
        let body = View { version, task }.task_event(history_length);
        let mut request = self.agent.post(config.url);
        for (name, value) in &headers {
            request = request.header(name, value);
        }

        // The body of the response is not read, so a receiver cannot hold the thread with it.
        let exchange = tokio::task::spawn_blocking(move || {
            let _permit = permit;
            request.send(body.get()).map(|response| response.status())
        });
        let result = exchange.await.map_err(|error| NotifyError::Failed(error.to_string()))?;
        if matches!(&result, Err(ureq::Error::Io(io)) if io.kind() == ErrorKind::PermissionDenied) {
            let reason = "the receiver has no address that agents.push_hosts allows";
            return Err(NotifyError::Rejected(reason.to_owned()));
        }
        let status = result.map_err(|error| NotifyError::Failed(error.to_string()))?;

        let is_temporary = status.is_server_error()
            || [StatusCode::REQUEST_TIMEOUT, StatusCode::TOO_MANY_REQUESTS].contains(&status);
        let reason = format!("the receiver has responded with the HTTP status {status}");
        match status.is_success() {
            true => Ok(()),
            false if is_temporary => Err(NotifyError::Failed(reason)),
            false => Err(NotifyError::Rejected(reason)),
        }
    }
}

impl Notifier for PushSender {
    fn check(&self, webhook: &Webhook) -> Result<(), String> {
        self.prepare(webhook).map(drop)
    }

    fn notify<'a>(
        &'a self,
        webhook: &'a Webhook,
        task: &'a AgentTask,
    ) -> BoxFuture<'a, Result<(), NotifyError>> {
        Box::pin(self.post(webhook, task))
    }
}
