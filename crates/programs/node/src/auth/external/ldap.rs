//! Authenticates clients with an LDAP bind. The user's DN comes from a template or a search, and
//! the user's groups are mapped to roles.

use std::sync::Arc;
use std::time::{Duration, Instant};

use client_tls::CaCertificates;
use ldap3::{
    Ldap, LdapConnAsync, LdapConnSettings, LdapError, Scope, SearchEntry, SearchOptions, dn_escape,
    ldap_escape,
};
use rustls::ClientConfig;
use rustls::crypto::aws_lc_rs::default_provider;

use super::group_roles::GroupRoles;
use super::{AuthConfigError, BackendResult, ExternalUser};
use config::LdapConfig;

/// The LDAP result code for a wrong name or password.
const INVALID_CREDENTIALS: u32 = 49;
/// The LDAP result code for a missing entry.
const NO_SUCH_OBJECT: u32 = 32;

/// Maximum number of entries in a search result.
const ENTRIES_MAX: i32 = 1000;

/// The client of the LDAP server.
pub(super) struct LdapAuthenticator {
    config: LdapConfig,
    group_roles: GroupRoles,
    bind_password: String,
    /// The TLS configuration, if a CA file replaces the system's certificates.
    tls: Option<Arc<ClientConfig>>,
}

impl LdapAuthenticator {
    pub(super) fn open(keys: &LdapConfig) -> Result<Option<Self>, AuthConfigError> {
        if keys.url.is_empty() {
            return Ok(None);
        }
        if !(keys.url.starts_with("ldap://") || keys.url.starts_with("ldaps://")) {
            return Err(AuthConfigError::new("ldap.url", "expected ldap://host or ldaps://host"));
        }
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
        let tls = (!keys.ca_file.is_empty()).then(|| tls_config(&keys.ca_file)).transpose()?;
        Ok(Some(Self { config: keys.clone(), group_roles, bind_password, tls }))
    }

    pub(super) fn authenticate(&self, user: &str, password: &str, until: Instant) -> BackendResult {
        // A bind without a password succeeds for any name (RFC 4513, section 5.1.2).
        if password.is_empty() || user.is_empty() {
            return BackendResult::Rejected;
        }
        // LDAP treats `Ada` and `ada` as equal but grants do not, so names are normalized.
        if !user.bytes().all(|byte| byte.is_ascii_graphic()) {
            return BackendResult::Unknown;
        }
        let user = user.to_ascii_lowercase();
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let Ok(runtime) = runtime else { return BackendResult::Unavailable };
        let left = until.saturating_duration_since(Instant::now());
        let lookup = async { tokio::time::timeout(left, self.find(&user, password, left)).await };
        let result = match runtime.block_on(lookup) {
            Ok(Ok(result)) => result,
            Ok(Err(error)) => {
                tracing::warn!("ldap.url: request failed: {error}");
                BackendResult::Unavailable
            }
            Err(_) => {
                tracing::warn!("ldap.url: timed out after {} ms", left.as_millis());
                BackendResult::Unavailable
            }
        };
        // A DNS lookup may still be running.
        runtime.shutdown_background();
        result
    }

    async fn find(
        &self,
        user: &str,
        password: &str,
        left: Duration,
    ) -> Result<BackendResult, LdapError> {
        let mut settings =
            LdapConnSettings::new().set_conn_timeout(left).set_starttls(self.config.start_tls);
        if let Some(tls) = &self.tls {
            settings = settings.set_config(tls.clone());
        }
        let (connection, mut ldap) =
            LdapConnAsync::with_settings(settings, &self.config.url).await?;
        tokio::spawn(async move {
            if let Err(error) = connection.drive().await {
                tracing::debug!(%error, "LDAP connection closed");
            }
        });
        let dn = if self.config.user_dn.is_empty() {
            self.bind_for_search(&mut ldap).await?;
            let filter = self.config.search_filter.replace("{user}", &ldap_escape(user));
            let found = limited(&mut ldap)
                .search(&self.config.search_base, Scope::Subtree, &filter, ["1.1"])
                .await?;
            let (mut entries, _) = found.success()?;
            match (entries.pop(), entries.pop()) {
                (Some(entry), None) => SearchEntry::construct(entry).dn,
                // The search found no entry, or several.
                _ => return Ok(BackendResult::Unknown),
            }
        } else {
            self.config.user_dn.replace("{user}", &dn_escape(user))
        };
        match ldap.simple_bind(&dn, password).await?.rc {
            0 => {}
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

/// Builds a TLS configuration that trusts the certificates of a CA file.
fn tls_config(path: &str) -> Result<Arc<ClientConfig>, AuthConfigError> {
    let config = CaCertificates::load(path).and_then(|roots| roots.rustls(default_provider()));
    let config = config.map_err(|reason| AuthConfigError::new("ldap.ca_file", &reason))?;
    Ok(Arc::new(config.with_no_client_auth()))
}
