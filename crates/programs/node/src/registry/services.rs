//! The services that this build includes (ADR 53).

use std::sync::Arc;

use security::TenantName;
use service::{Service, ServiceContext};

use super::ServerState;
use super::managed_site::ManagedSite;
use super::replication::Replication;
use super::rules::Rules;
use config::Config;

/// A service cannot start. Contains the reason.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct ServiceStartError(pub String);

fn start_rules(
    context: &ServiceContext,
    config: &Config,
    state: &ServerState,
) -> Result<Arc<Rules>, ServiceStartError> {
    // If a library adds a second provider to rustls, the LDAP client needs an explicit default. An error
    // means that there already is one.
    #[cfg(feature = "standard")]
    let _ = rustls::crypto::aws_lc_rs::default_provider().install_default();
    Rules::start(context, config, state).map_err(|error| ServiceStartError(error.to_string()))
}

/// Returns `true` if a pipeline or a connector of the configuration works for a tenant.
pub fn is_configured_for(config: &Config, tenant: &TenantName) -> bool {
    let plans = config::pipeline_plans(config).unwrap_or_default();
    #[cfg(feature = "standard")]
    {
        let connectors = config::connector_definitions(config).unwrap_or_default();
        if connectors.iter().any(|connector| connector.tenant == *tenant) {
            return true;
        }
    }
    plans.iter().any(|plan| plan.definition().tenant == *tenant)
}

/// The running services.
#[derive(Clone, Debug)]
pub struct RunningServices {
    /// The facilities of the services.
    pub context: ServiceContext,
    /// The pipelines and connectors.
    pub rules: Arc<Rules>,
    /// Mirrors, sources and edge synchronization.
    pub replication: Replication,
    /// The mailboxes, registry and tasks of agents.
    #[cfg(feature = "standard")]
    pub mq9: Arc<mq9::Mq9>,
}

impl RunningServices {
    /// Starts the services. A service that is not configured or used starts no task.
    ///
    /// # Errors
    ///
    /// Returns [`ServiceStartError`] if the configuration of a service cannot be applied.
    pub fn start(
        context: ServiceContext,
        config: &Config,
        state: &ServerState,
    ) -> Result<Self, ServiceStartError> {
        // Pipelines can read from and write to the buffer of a site, so that is created first.
        let replication = Replication::start(&context, config, state.leaf_links.clone())
            .map_err(ServiceStartError)?;
        let rules = start_rules(&context, config, state)?;

        if let Some(site) = replication.site.clone() {
            let managed = ManagedSite {
                context: context.clone(),
                site,
                rules: rules.clone(),
                links: state.leaf_links.clone(),
                file: config.sync.clone(),
            };
            context.spawn(managed.run());
        }

        Ok(Self {
            replication,
            rules,
            #[cfg(feature = "standard")]
            mq9: mq9::Mq9::start(
                context.clone(),
                config.mq9.limits(),
                super::agents::options(config, state.secrets.clone()).map_err(ServiceStartError)?,
            ),
            context,
        })
    }

    /// Returns the services that protocol sessions can call.
    pub fn callable(&self) -> Vec<Arc<dyn Service>> {
        vec![
            self.replication.sources.clone(),
            self.replication.hub.clone(),
            #[cfg(feature = "standard")]
            self.mq9.clone(),
        ]
    }
}
