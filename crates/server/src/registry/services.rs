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
}

impl RunningServices {
    /// Starts the services. A service that is not configured or used starts no task.
    ///
    /// # Errors
    ///
    /// Returns [`ServiceStartError`] if the configuration of a service cannot be applied.
    pub fn start(context: ServiceContext, _config: &Config) -> Result<Self, ServiceStartError> {
        Ok(Self { context })
    }

    /// Returns the services that protocol sessions can call.
    pub fn callable(&self) -> Vec<Arc<dyn Service>> {
        Vec::new()
    }
}
