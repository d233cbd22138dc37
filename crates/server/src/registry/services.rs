//! The services that this build includes (ADR 53).

use std::sync::Arc;

use service::{Service, ServiceContext};

use crate::config::Config;

/// A service cannot start. Contains the reason.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct ServiceStartError(pub String);

/// The running services.
#[derive(Clone, Debug)]
pub struct RunningServices {
    /// The facilities of the services.
    pub context: ServiceContext,
    /// The mailboxes, registry and tasks of agents.
    #[cfg(feature = "mq9")]
    pub mq9: Arc<mq9::Mq9>,
}

impl RunningServices {
    /// Starts the services. A service that is not configured or used starts no task.
    ///
    /// # Errors
    ///
    /// Returns [`ServiceStartError`] if the configuration of a service cannot be applied.
    pub fn start(context: ServiceContext, config: &Config) -> Result<Self, ServiceStartError> {
        // A build can have no service with settings.
        let _ = config;
        Ok(Self {
            #[cfg(feature = "mq9")]
            mq9: mq9::Mq9::start(
                context.clone(),
                config.mq9.limits(),
                super::agents::options(config).map_err(ServiceStartError)?,
            ),
            context,
        })
    }

    /// Returns the services that protocol sessions can call.
    pub fn callable(&self) -> Vec<Arc<dyn Service>> {
        vec![
            #[cfg(feature = "mq9")]
            self.mq9.clone(),
        ]
    }
}
