//! Applies the settings that a site gets from its hub (ADR 56).
//!
//! The settings describe a whole state, so applying the previous ones undoes a change that has failed or
//! that a crash has interrupted.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use config::{ManagedSettings, SyncConfig};
use leafnode::LeafLinks;
use mirror::{HubSettings, Site};
use service::{ServiceContext, privileged_identity};

use super::rules::{RuleKey, RuleKind, Rules};

/// The interval at which the site examines the pipelines of the hub.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// The task that changes a site.
pub(super) struct ManagedSite {
    pub(super) context: ServiceContext,
    pub(super) site: Arc<Site>,
    pub(super) rules: Arc<Rules>,
    pub(super) links: Arc<LeafLinks>,
    pub(super) file: SyncConfig,
}

impl ManagedSite {
    pub(super) async fn run(self) {
        if self.file.managed.is_empty() {
            // The site can have pipelines from a time at which it was managed.
            return self.restore(&HubSettings::default()).await;
        }
        let mut offered = match HubSettings::read(&self.context).await {
            Ok(stored) => stored,
            Err(error) => {
                tracing::warn!("the site asks the hub for its settings again: {error}");
                self.site.next_settings(None).await
            }
        };
        let mut applied = offered.clone();
        loop {
            let mut result = Box::pin(self.apply(&offered, Err)).await;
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

    /// Reports a pipeline of the running settings that fails or was deleted at the site.
    async fn watch_pipelines(&self, applied: &HubSettings) -> Infallible {
        let pipelines = ManagedSettings::parse(&applied.text).map(|own| own.pipelines);
        let names: Vec<String> = pipelines.unwrap_or_default().into_keys().collect();
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            let rules = self.rules.all().await;
            let error = names.iter().cloned().find_map(|name| {
                let key = RuleKey { kind: RuleKind::Pipeline, name, tenant: String::new() };
                Some(match rules.iter().find(|rule| rule.key == key) {
                    Some(rule) => format!("{key}: {}", rule.monitor.status().error?),
                    None => format!("{key} is missing at the site; save its group again"),
                })
            });
            self.site.report_pipelines(error.as_deref());
        }
    }

    /// Applies as much of the previous settings as the file and the streams of the site still allow.
    async fn restore(&self, previous: &HubSettings) {
        let skip = |error: String| {
            tracing::warn!("the site skips a part of its previous settings: {error}");
            Ok(())
        };
        if let Err(error) = Box::pin(self.apply(previous, skip)).await {
            tracing::error!("the site has failed to return to its previous settings: {error}");
        }
    }

    /// Applies settings. `on_error` decides whether a part that fails ends the attempt.
    async fn apply(
        &self,
        offered: &HubSettings,
        on_error: fn(String) -> Result<(), String>,
    ) -> Result<(), String> {
        let managed = ManagedSettings::parse(&offered.text)?;
        let of_file = ManagedSettings::parse("")?.for_site(&self.file)?;
        let settings = managed.for_site(&self.file);
        let mut settings = settings.or_else(|error| on_error(error).map(|()| of_file.clone()))?;
        let hub = self.context.caller("", privileged_identity("hub"));
        let (hub, tenant) = hub.zip(self.context.broker("")).ok_or("the server is stopping")?;
        let mut obsolete = self.rules.all().await;
        obsolete.retain(|rule| {
            rule.key.tenant.is_empty()
                && rule.monitor.status().creator.as_deref() == Some(&*hub.identity.user)
        });
        let mut changes = Vec::new();
        for (name, text) in managed.pipelines {
            let key = RuleKey { kind: RuleKind::Pipeline, name, tenant: String::new() };
            let compiled = self.rules.compile(&key, &text).await?;
            if let Some(plan) = compiled.plan()
                && let Err(error) = ManagedSettings::check_pipeline(plan, &self.file)
            {
                on_error(error)?;
                continue;
            }
            let old = obsolete.iter().find(|rule| rule.key == key).and_then(|old| old.definition());
            obsolete.retain(|rule| rule.key != key);
            if old.as_ref() != Some(&text.public) {
                changes.push((key, (text, compiled), old.is_none()));
            }
        }
        self.links.set_uplink_rate(settings.bandwidth);
        // No upload ends before the pipelines run, so that rejected settings lose no message.
        let interim = self.site.with_running_uploads(settings.clone());
        if let Err(error) = self.site.reconfigure(interim).await {
            on_error(error.to_string())?;
            settings.clone_from(&of_file);
            self.site.reconfigure(of_file).await.map_err(|error| error.to_string())?;
        }
        for (key, definition, is_new) in changes {
            let put = self.rules.put(&tenant, key.clone(), definition, &hub, is_new).await;
            let rule = put.map_err(|error| format!("cannot save {key}: {error}"))?;
            rule.monitor.wait_until_started().await;
            if let Some(error) = rule.monitor.status().error {
                on_error(format!("{key} does not start: {error}"))?;
            }
        }
        self.site.reconfigure(settings).await.map_err(|error| error.to_string())?;
        // This step is the last, because it also deletes the positions.
        for rule in obsolete {
            let deleted = self.rules.delete(&tenant, &rule.key).await;
            deleted.map_err(|error| format!("cannot delete {}: {error}", rule.key))?;
        }
        Ok(())
    }
}
