//! Authenticates clients with an LDAP bind. The user's DN comes from a template or a search, and
//! the user's groups are mapped to roles.

mod transport;

use std::sync::Arc;
use std::time::Instant;

use client_tls::CaCertificates;
use ldap3::{
    Ldap, LdapConnAsync, LdapConnSettings, LdapError, Scope, SearchEntry, SearchOptions, StdStream,
    dn_escape, ldap_escape,
};
use rustls::ClientConfig;
use rustls::crypto::aws_lc_rs::default_provider;
use url::Url;

use self::transport::{Encryption, Server};
use super::group_roles::GroupRoles;
use super::{AuthConfigError, BackendResult, ExternalUser};
use config::LdapConfig;

/// The LDAP result code for success.
const SUCCESS: u32 = 0;
/// The LDAP result code for a wrong name or password.
const INVALID_CREDENTIALS: u32 = 49;
/// The LDAP result code for a missing entry.
const NO_SUCH_OBJECT: u32 = 32;

/// The attribute list with which a search returns only DNs (RFC 4511 §4.5.1.8).
const NO_ATTRIBUTES: [&str; 1] = ["1.1"];
/// Maximum number of entries in a search result.
const ENTRIES_MAX: i32 = 1000;

/// The client of the LDAP server.
pub(super) struct LdapAuthenticator {
    config: LdapConfig,
    group_roles: GroupRoles,
    bind_password: String,
    server: Server,
}

impl LdapAuthenticator {
    /// Validates the settings. Returns `None` if this backend is disabled.
    pub(super) fn open(keys: &LdapConfig) -> Result<Option<Self>, AuthConfigError> {
        if keys.url.is_empty() {
            return Ok(None);
        }
        let server = server(keys)?;
        if keys.user_dn.is_empty() == keys.search_base.is_empty() {
            let message = "set exactly one of ldap.user_dn (such as \
                 uid={user},ou=people,dc=example,dc=org) and ldap.search_base";
            return Err(AuthConfigError::new("ldap.user_dn", message));
        }

        let group_roles = GroupRoles::parse("ldap.roles", &keys.roles)?;
        let password = keys.bind_password.read();
        let password =
            password.map_err(|reason| AuthConfigError::new("ldap.bind_password", &reason))?;
        let bind_password = String::from_utf8_lossy(&password.unwrap_or_default()).into_owned();
        Ok(Some(Self { config: keys.clone(), group_roles, bind_password, server }))
    }

    /// Verifies a password, and blocks the thread until the deadline at most.
    pub(super) fn authenticate(&self, user: &str, password: &str, until: Instant) -> BackendResult {
        // A bind without a password succeeds for any name (RFC 4513, section 5.1.2).
        if password.is_empty() || user.is_empty() {
            return BackendResult::Rejected;
        }
        // LDAP treats `Ada` and `ada` as equal but grants do not, so names are made lowercase. It
        // also folds spaces and Unicode forms, so names that could have such variants are left out.
        if !user.bytes().all(|byte| byte.is_ascii_graphic()) {
            return BackendResult::Unknown;
        }
        let user = user.to_ascii_lowercase();

        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let Ok(runtime) = runtime else { return BackendResult::Unavailable };
        let timeout = until.saturating_duration_since(Instant::now());
        let lookup = async { tokio::time::timeout(timeout, self.log_in(&user, password)).await };
        let result = match runtime.block_on(lookup) {
            Ok(Ok(result)) => result,
            Ok(Err(error)) => {
                tracing::warn!("ldap.url: request failed: {error}");
                BackendResult::Unavailable
            }
            Err(_) => {
                tracing::warn!("ldap.url: timed out after {} ms", timeout.as_millis());
                BackendResult::Unavailable
            }
        };

        // Do not wait for the runtime, because a DNS lookup can run beyond the deadline.
        runtime.shutdown_background();
        result
    }

    /// Binds as the user, and looks up the roles.
    async fn log_in(&self, user: &str, password: &str) -> Result<BackendResult, LdapError> {
        let mut ldap = self.connect().await?;
        let Some(dn) = self.user_dn(&mut ldap, user).await? else {
            return Ok(BackendResult::Unknown);
        };

        match ldap.simple_bind(&dn, password).await?.rc {
            SUCCESS => {}
            INVALID_CREDENTIALS | NO_SUCH_OBJECT => return Ok(BackendResult::Rejected),
            code => {
                tracing::warn!("ldap.url: bind failed with result code {code}");
                return Ok(BackendResult::Unavailable);
            }
        }

        let roles = self.roles(&mut ldap, &dn).await?;
        Ok(BackendResult::Accepted(ExternalUser {
            user: user.to_owned(),
            roles,
            ..ExternalUser::default()
        }))
    }

    async fn connect(&self) -> Result<Ldap, LdapError> {
        let socket = StdStream::Unix(self.server.connect().await?);
        let settings = LdapConnSettings::new().set_std_stream(socket);
        // The scheme selects a Unix socket, and the library ignores the rest.
        let (connection, ldap) = LdapConnAsync::with_settings(settings, "ldapi://relay").await?;
        tokio::spawn(async move {
            if let Err(error) = connection.drive().await {
                tracing::debug!(%error, "LDAP connection closed");
            }
        });
        Ok(ldap)
    }

    /// Returns the DN of a user, or `None` if a search finds no entry, or several.
    async fn user_dn(&self, ldap: &mut Ldap, user: &str) -> Result<Option<String>, LdapError> {
        if !self.config.user_dn.is_empty() {
            return Ok(Some(self.config.user_dn.replace("{user}", &dn_escape(user))));
        }

        self.bind_for_search(ldap).await?;
        let filter = self.config.search_filter.replace("{user}", &ldap_escape(user));
        let response = limited(ldap)
            .search(&self.config.search_base, Scope::Subtree, &filter, NO_ATTRIBUTES)
            .await?;
        let (mut entries, _) = response.success()?;
        if entries.len() > 1 {
            return Ok(None);
        }
        Ok(entries.pop().map(|entry| SearchEntry::construct(entry).dn))
    }

    async fn bind_for_search(&self, ldap: &mut Ldap) -> Result<(), LdapError> {
        if !self.config.bind_dn.is_empty() {
            ldap.simple_bind(&self.config.bind_dn, &self.bind_password).await?.success()?;
        }
        Ok(())
    }

    /// Returns the roles that the user's groups map to.
    async fn roles(&self, ldap: &mut Ldap, dn: &str) -> Result<Vec<String>, LdapError> {
        if self.config.group_base.is_empty() {
            return Ok(Vec::new());
        }

        self.bind_for_search(ldap).await?;
        let filter = self.config.group_filter.replace("{dn}", &ldap_escape(dn));
        let found =
            limited(ldap).search(&self.config.group_base, Scope::Subtree, &filter, ["cn"]).await?;
        let (entries, _) = found.success()?;
        let groups: Vec<String> = entries
            .into_iter()
            .filter_map(|entry| SearchEntry::construct(entry).attrs.remove("cn"))
            .flatten()
            .collect();
        Ok(self.group_roles.of(&groups))
    }
}

fn limited(ldap: &mut Ldap) -> &mut Ldap {
    ldap.with_search_options(SearchOptions::new().sizelimit(ENTRIES_MAX))
}

fn server(keys: &LdapConfig) -> Result<Server, AuthConfigError> {
    let invalid = || AuthConfigError::new("ldap.url", "expected ldap://host or ldaps://host");
    let url = Url::parse(&keys.url).map_err(|_| invalid())?;
    let host = url.host_str().ok_or_else(invalid)?.trim_matches(['[', ']']).to_owned();

    let (default_port, encryption) = match url.scheme() {
        "ldaps" => (636, Encryption::Immediate(tls_config(&keys.ca_file)?)),
        "ldap" if keys.start_tls => (389, Encryption::StartTls(tls_config(&keys.ca_file)?)),
        "ldap" => (389, Encryption::None),
        _ => return Err(invalid()),
    };
    Ok(Server { host, port: url.port().unwrap_or(default_port), encryption })
}

/// Builds a TLS configuration that trusts the certificates of a CA file, or else those of the system.
fn tls_config(path: &str) -> Result<Arc<ClientConfig>, AuthConfigError> {
    let config = CaCertificates::load(path).and_then(|roots| roots.rustls(default_provider()));
    let config = config.map_err(|reason| AuthConfigError::new("ldap.ca_file", &reason))?;
    Ok(Arc::new(config.with_no_client_auth()))
}
