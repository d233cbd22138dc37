//! Applies the settings that a site gets from its hub (ADR 56).
//!
//! A *site* is an edge server that synchronizes messages with a central server, its *hub*.
//!
//! The settings describe a whole state, so applying the previous ones undoes a change that has failed or
//! that a crash has interrupted.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use admin_api::StreamTaskState;
use config::{ManagedSettings, RuleText, SyncConfig};
use leafnode::LeafLinks;
use mirror::{HubSettings, Site};
use security::TenantName;
use service::{ServiceContext, privileged_identity};

use super::rules::{Compiled, Rule, RuleKey, RuleKind, Rules};

/// The interval at which the site examines the pipelines of the hub.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// A pipeline of the hub that the site lacks, or has with another definition.
struct PipelineChange {
    key: RuleKey,
    definition: (RuleText, Compiled),
    is_new: bool,
}

/// What happens when a part of the settings cannot be applied.
#[derive(Clone, Copy)]
enum OnError {
    /// The attempt ends with the error.
    Reject,
    /// The attempt continues without that part.
    SkipPart,
}

impl OnError {
    fn reject_or_log(self, error: String) -> Result<(), String> {
        match self {
            Self::Reject => Err(error),
            Self::SkipPart => {
                tracing::warn!("the site skips a part of its previous settings: {error}");
                Ok(())
            }
        }
    }
}

/// Waits until a pipeline has started or has failed to.
async fn wait_for_start(rule: &Rule, on_error: OnError) -> Result<(), String> {
    rule.monitor.wait_until_started().await;

    // A pipeline that rejects its records has started. Its settings stay, and its state shows the cause.
    let status = rule.monitor.status();
    let has_failed = matches!(status.state, StreamTaskState::Retrying | StreamTaskState::Invalid);
    if has_failed && let Some(error) = status.error {
        on_error.reject_or_log(format!("{} does not start: {error}", rule.key))?;
    }
    Ok(())
}

/// The task that changes a site.
pub(super) struct ManagedSite {
    pub(super) context: ServiceContext,
    pub(super) site: Arc<Site>,
    pub(super) rules: Arc<Rules>,
    pub(super) links: Arc<LeafLinks>,
    pub(super) file: SyncConfig,
}

impl ManagedSite {
    /// Applies the stored settings, and then each version that the hub offers.
    pub(super) async fn run(self) {
        if self.file.managed.is_empty() {
            // The site is not managed. Apply empty settings to delete the pipelines that remain
            // from a time at which it was.
            self.restore(&HubSettings::default()).await;
            return;
        }

        let mut offered = match HubSettings::read(&self.context).await {
            Ok(stored) => stored,
            Err(error) => {
                tracing::warn!("the site asks the hub for its settings again: {error}");
                self.site.next_settings(None).await
            }
        };
        // The first settings are their own fallback: if they fail, `restore` applies the parts that
        // are still allowed.
        let mut applied = offered.clone();

        loop {
            let mut result = Box::pin(self.apply(&offered, OnError::Reject)).await;
            if result.is_ok() {
                result = offered.save(&self.context).await.map_err(|error| error.to_string());
            }

            let version = offered.version;
            if let Err(error) = &result {
                tracing::warn!("the site rejects version {version} of the hub's settings: {error}");
                self.restore(&applied).await;
            } else {
                tracing::info!("the site runs version {version} of the hub's settings");
                applied.clone_from(&offered);
            }
            self.site.report_settings(applied.version, &offered, result.err().as_deref());

            offered = tokio::select! {
                next = self.site.next_settings(Some(&offered)) => next,
                never = self.watch_pipelines(&applied) => match never {},
            };
        }
    }

    /// Reports a pipeline of the running settings that was deleted at the site.
    async fn watch_pipelines(&self, applied: &HubSettings) -> Infallible {
        let settings = ManagedSettings::of_site(applied, &self.file.site).unwrap_or_default();
        let names: Vec<String> = settings.pipelines.into_keys().collect();
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            let rules = self.rules.all().await;
            let error = names.iter().cloned().find_map(|name| {
                let key = RuleKey { kind: RuleKind::Pipeline, name, tenant: TenantName::DEFAULT };
                let is_missing = rules.iter().all(|rule| rule.key != key);
                is_missing.then(|| format!("{key} is missing at the site; save its group again"))
            });
            self.site.report_pipelines(error.as_deref());
        }
    }

    /// Applies as much of the previous settings as the file and the streams of the site still allow.
    async fn restore(&self, previous: &HubSettings) {
        if let Err(error) = Box::pin(self.apply(previous, OnError::SkipPart)).await {
            tracing::error!("the site has failed to return to its previous settings: {error}");
        }
    }

    /// Applies the hub's settings to the site's synchronization and to its pipelines.
    async fn apply(&self, offered: &HubSettings, on_error: OnError) -> Result<(), String> {
        let managed = ManagedSettings::of_site(offered, &self.file.site)?;
        let file_only_settings = ManagedSettings::default().for_site(&self.file)?;
        let mut settings = match managed.for_site(&self.file) {
            Ok(settings) => settings,
            Err(error) => {
                on_error.reject_or_log(error)?;
                file_only_settings.clone()
            }
        };

        // The pipelines belong to the default tenant, and run as the user `hub`.
        let hub = self.context.caller(&TenantName::DEFAULT, privileged_identity("hub"));
        let (Some(hub), Some(tenant)) = (hub, self.context.broker(&TenantName::DEFAULT)) else {
            return Err("the server is stopping".to_owned());
        };

        let (changes, obsolete) =
            self.compare_pipelines(managed, &hub.identity.user, on_error).await?;

        self.links.set_uplink_rate(settings.bandwidth);

        // A new pipeline can fail to start, and the settings are then rejected. To lose no message
        // in that case, the site is reconfigured in two steps: the first keeps the current uploads
        // running, and the second ends the obsolete ones once all pipelines have started.
        let interim = self.site.with_running_uploads(settings.clone());
        if let Err(error) = self.site.reconfigure(interim).await {
            on_error.reject_or_log(error.to_string())?;
            settings.clone_from(&file_only_settings);
            self.site.reconfigure(file_only_settings).await.map_err(|error| error.to_string())?;
        }

        for PipelineChange { key, definition, is_new } in changes {
            let put = self.rules.put(&tenant, key.clone(), definition, &hub, is_new).await;
            let rule = put.map_err(|error| format!("cannot save {key}: {error}"))?;
            wait_for_start(&rule, on_error).await?;
        }
        self.site.reconfigure(settings).await.map_err(|error| error.to_string())?;

        // Delete last, because that also deletes the read positions and cannot be undone.
        for rule in obsolete {
            let deleted = self.rules.delete(&tenant, &rule.key).await;
            deleted.map_err(|error| format!("cannot delete {}: {error}", rule.key))?;
        }
        Ok(())
    }

    /// Returns the pipelines to create or replace, and the rules of `hub_user` to delete.
    /// `on_error` decides about a pipeline that the site's file forbids.
    async fn compare_pipelines(
        &self,
        managed: ManagedSettings,
        hub_user: &str,
        on_error: OnError,
    ) -> Result<(Vec<PipelineChange>, Vec<Arc<Rule>>), String> {
        // Each rule that the hub has created is obsolete, unless the settings still have it.
        let mut obsolete = self.rules.all().await;
        obsolete.retain(|rule| {
            let is_in_default_tenant = rule.key.tenant.is_default();
            is_in_default_tenant && rule.monitor.status().creator.as_deref() == Some(hub_user)
        });
        let mut changes = Vec::new();
        for (name, text) in managed.pipelines {
            let key = RuleKey { kind: RuleKind::Pipeline, name, tenant: TenantName::DEFAULT };
            let compiled =
                self.rules.compile(&key, &text).await.map_err(|invalid| invalid.reason)?;
            if let Some(plan) = compiled.plan()
                && let Err(error) = ManagedSettings::check_pipeline(plan, &self.file)
            {
                on_error.reject_or_log(error)?;
                // The running version of a forbidden pipeline stays in `obsolete`, and is deleted.
                continue;
            }

            let old_rule = obsolete.iter().find(|rule| rule.key == key);
            let old_definition = old_rule.and_then(|rule| rule.definition());
            obsolete.retain(|rule| rule.key != key);
            if old_definition.as_ref() != Some(&text.public) {
                let is_new = old_definition.is_none();
                changes.push(PipelineChange { key, definition: (text, compiled), is_new });
            }
        }
        Ok((changes, obsolete))
    }
}
