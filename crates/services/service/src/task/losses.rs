//! Decides when a task counts the records that its destination has lost (ADR 122).
//!
//! A repair or a recovery is followed by a start of the server. A purge of lost records is not, so every
//! task counts again after [`ServiceContext::report_losses`]. The count has a checkpoint of its own, and
//! therefore runs beside the copy loop, also while that waits or fails.

use std::convert::Infallible;
use std::fmt::Display;
use std::time::Duration;

use tokio::sync::watch;

use crate::{Backoff, LocalClient, ServiceContext};

/// The first and the longest delay before a failed count is repeated.
const RETRY_DELAYS: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(30));

/// The reports of lost records that one task has not counted yet.
#[derive(Debug)]
pub struct LossWatch {
    context: ServiceContext,
    reports: watch::Receiver<()>,
}

impl LossWatch {
    /// Watches for later reports. It is for a task that counts by itself when it opens its checkpoint.
    pub fn new(context: &ServiceContext) -> Self {
        Self { context: context.clone(), reports: context.loss_reports() }
    }

    /// Makes [`Self::run`] begin with a count.
    #[must_use]
    pub fn counting_at_start(mut self) -> Self {
        self.reports.mark_changed();
        self
    }

    /// Runs `count` with a privileged client of a tenant after each report.
    pub async fn run<F, E>(mut self, tenant: &str, count: impl Fn(LocalClient) -> F) -> Infallible
    where
        F: Future<Output = Result<(), E>>,
        E: Display,
    {
        while self.reports.changed().await.is_ok() {
            Box::pin(count_losses(&self.context, tenant, &count)).await;
        }
        std::future::pending().await
    }
}

/// Repeats `count` with a privileged client until it succeeds, or until the tenant does not exist.
pub async fn count_losses<F, E>(
    context: &ServiceContext,
    tenant: &str,
    count: impl Fn(LocalClient) -> F,
) where
    F: Future<Output = Result<(), E>>,
    E: Display,
{
    let mut backoff = Backoff::new(RETRY_DELAYS.0, RETRY_DELAYS.1);
    while context.memory(tenant).is_some() {
        if let Some(client) = context.connect_for_rules(tenant, "losses") {
            let Err(error) = count(client).await else { return };
            tracing::debug!("the count of lost records has failed, and is retried: {error}");
        }
        backoff.wait().await;
    }
}
