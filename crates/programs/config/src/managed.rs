//! The settings that a hub has for a site, and the limits that the file of the site puts on them.
//!
//! A *site* is an edge server that synchronizes messages with a central server, its *hub*. The
//! settings have one *layer* for each group of the site. A later layer replaces single keys and
//! pipelines of the earlier ones.

use std::collections::BTreeMap;

use mirror::{HubSettings, LAYERS_MAX, SiteSettings};
use model::filter::Filter;
use pipeline::Plan;
use security::TenantName;
use serde::{Deserialize, Serialize};
use service::task::Destination;
use toml::Value;

use crate::{ByteSize, ConfigValue as _, OptionalLimit, RemoteConfig, RuleText, SyncConfig};

/// Maximum size of a layer in bytes, and maximum number of pipelines in all layers together.
const BYTES_MAX: usize = 64 << 10;
const PIPELINES_MAX: usize = 32;
/// The text that stands for the name of the site.
const SITE_PLACEHOLDER: &str = "${site}";

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Document {
    sync: SyncKeys,
    pipeline: Vec<toml::Table>,
    /// The pipelines of earlier layers that the site does not get.
    skip_pipelines: Vec<String>,
}

#[derive(Debug, Default, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
struct SyncKeys {
    up: Option<Vec<String>>,
    urgent: Option<Vec<String>>,
    down: Option<Vec<String>>,
    bandwidth: Option<Value>,
}

/// The part of a site's configuration that comes from its hub.
#[derive(Debug, Default)]
pub struct ManagedSettings {
    sync: SyncKeys,
    /// The pipelines by name. Their expressions are not checked.
    pub pipelines: BTreeMap<String, RuleText>,
}

impl ManagedSettings {
    /// Reads the settings of one group from TOML, for a site with an arbitrary name.
    ///
    /// # Errors
    ///
    /// Returns the first mistake that does not depend on the site.
    pub fn parse(text: &str) -> Result<Self, String> {
        let mut settings = Self::default();
        settings.add_layer(text, "site")?;
        settings.check_values()?;
        Ok(settings)
    }

    /// Merges the layers that a hub has for a site.
    ///
    /// # Errors
    ///
    /// Returns the first mistake that does not depend on the file of the site.
    pub fn of_site(of_hub: &HubSettings, site: &str) -> Result<Self, String> {
        if of_hub.layers.len() > LAYERS_MAX {
            return Err(format!(
                "the site is in more than {LAYERS_MAX} groups; remove it from some"
            ));
        }

        let mut settings = Self::default();
        for layer in &of_hub.layers {
            let added = settings.add_layer(&layer.text, site);
            added.map_err(|error| format!("group {}: {error}", layer.group))?;
        }
        settings.check_values()?;
        Ok(settings)
    }

    fn add_layer(&mut self, text: &str, site: &str) -> Result<(), String> {
        if text.len() > BYTES_MAX {
            return Err(format!("the settings can have at most {BYTES_MAX} bytes"));
        }
        // The name of a site has no character that TOML or a filter would interpret.
        let text = text.replace(SITE_PLACEHOLDER, site);
        let document: Document = toml::from_str(&text).map_err(|error| error.to_string())?;

        let SyncKeys { up, urgent, down, bandwidth } = document.sync;
        let earlier = std::mem::take(&mut self.sync);
        self.sync = SyncKeys {
            up: up.or(earlier.up),
            urgent: urgent.or(earlier.urgent),
            down: down.or(earlier.down),
            bandwidth: bandwidth.or(earlier.bandwidth),
        };

        let mut pipelines = BTreeMap::new();
        for keys in document.pipeline {
            let name = keys.get("name").and_then(Value::as_str).ok_or("a pipeline has no name")?;
            let text = RuleText::of_pipeline(name, &TenantName::DEFAULT, &keys.to_string())?;
            if pipelines.insert(name.to_owned(), text).is_some() {
                return Err(format!("two pipelines have the name {name:?}"));
            }
        }
        self.pipelines.retain(|name, _| !document.skip_pipelines.contains(name));
        self.pipelines.append(&mut pipelines);
        Ok(())
    }

    fn check_values(&self) -> Result<(), String> {
        if self.pipelines.len() > PIPELINES_MAX {
            return Err(format!("the settings can have at most {PIPELINES_MAX} pipelines"));
        }
        let lists = [&self.sync.up, &self.sync.urgent, &self.sync.down];
        if let Some(filter) = lists.into_iter().flatten().flatten().find(|text| text.contains("${"))
        {
            return Err(format!("{filter:?} has an unknown placeholder; use {SITE_PLACEHOLDER}"));
        }

        // A merge with the defaults finds the invalid values. Its result is not needed.
        self.merge(SyncConfig { site: "any".to_owned(), ..SyncConfig::default() }).map(drop)
    }

    /// Returns the settings as one TOML document.
    pub fn to_toml(&self) -> String {
        let keys = toml::to_string(&self.sync).unwrap_or_default();
        let sync = (!keys.is_empty()).then(|| format!("[sync]\n{keys}"));
        let pipelines =
            self.pipelines.values().map(|text| format!("[[pipeline]]\n{}", text.public));
        sync.into_iter().chain(pipelines).collect::<Vec<_>>().join("\n")
    }

    /// Returns the settings of `file`, in which the keys that the hub sets are replaced.
    fn merge(&self, mut file: SyncConfig) -> Result<SiteSettings, String> {
        file.up = self.sync.up.clone().unwrap_or(file.up);
        file.urgent = self.sync.urgent.clone().unwrap_or(file.urgent);
        file.down = self.sync.down.clone().unwrap_or(file.down);
        if let Some(value) = &self.sync.bandwidth {
            let text = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
            let limit = OptionalLimit::<ByteSize>::from_text(&text);
            file.bandwidth = limit.ok_or("sync.bandwidth: expected a size such as 32KiB")?;
        }
        file.settings().map_err(|(key, text)| format!("{key}: {text}"))
    }

    /// Merges these settings from the hub into `file`, the `[sync]` section of the site's own
    /// configuration file, which also limits the keys and subjects that the hub may set.
    ///
    /// # Errors
    ///
    /// Returns the first key that the file does not allow, or that conflicts with it.
    pub fn for_site(&self, file: &SyncConfig) -> Result<SiteSettings, String> {
        for (key, is_set) in [
            ("up", self.sync.up.is_some()),
            ("urgent", self.sync.urgent.is_some()),
            ("down", self.sync.down.is_some()),
            ("bandwidth", self.sync.bandwidth.is_some()),
            ("pipeline", !self.pipelines.is_empty()),
        ] {
            if is_set {
                check_key(key, file)?;
            }
        }

        let settings = self.merge(file.clone())?;
        if let Some(ByteSize(max_rate)) = file.bandwidth.0
            && settings.bandwidth.is_none_or(|rate| rate > max_rate)
        {
            return Err("the bandwidth exceeds sync.bandwidth in the file of the site".to_owned());
        }

        // The hub may use `managed_subjects`, and the subjects that the file itself synchronizes in
        // the same direction. `urgent` subjects are uploaded too.
        for filter in settings.up.iter().chain(&settings.urgent) {
            check_subjects(filter, &[&file.managed_subjects[..], &file.up, &file.urgent].concat())?;
        }
        for filter in &settings.down {
            check_subjects(filter, &[&file.managed_subjects[..], &file.down].concat())?;
        }
        Ok(settings)
    }

    /// Checks the input and the outputs of a pipeline.
    ///
    /// # Errors
    ///
    /// Returns the first subjects that the file does not allow.
    pub fn check_pipeline(plan: &Plan, file: &SyncConfig) -> Result<(), String> {
        check_key("pipeline", file)?;
        let mut allowed = [&file.managed_subjects[..], &file.up, &file.urgent, &file.down].concat();
        for from in plan.definition().input.filter.iter() {
            check_subjects(from, &allowed)?;
        }

        allowed
            .push(service::task::default_dead_letter_subject("pipeline", &plan.definition().name));
        plan.destinations().iter().try_for_each(|destination| match destination {
            Destination::Subjects(to) => check_subjects(to, &allowed),
            Destination::Queue(name) => Err(format!("the hub cannot use the queue {name}")),
        })
    }
}

fn check_key(key: &str, file: &SyncConfig) -> Result<(), String> {
    if file.managed.iter().any(|allowed| allowed == key) {
        return Ok(());
    }
    Err(format!("the hub cannot set {key}; add it to sync.managed at the site"))
}

fn check_subjects(filter: &Filter, allowed: &[String]) -> Result<(), String> {
    if RemoteConfig::filters(allowed)?.iter().any(|own| own == filter || own.covers(filter)) {
        return Ok(());
    }
    Err(format!("the hub cannot use {filter}; add it to sync.managed_subjects at the site"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_limits_the_keys_the_subjects_and_the_bandwidth() {
        let file = SyncConfig {
            site: "s".to_owned(),
            up: vec!["store/#".to_owned()],
            bandwidth: OptionalLimit(Some(ByteSize(4_096))),
            managed: ["up", "down", "bandwidth"].map(str::to_owned).into(),
            managed_subjects: vec!["raw/#".to_owned()],
            ..SyncConfig::default()
        };
        let apply = |keys: &str| {
            ManagedSettings::parse(&format!("[sync]\n{keys}")).unwrap().for_site(&file)
        };
        assert_eq!(apply("up = ['store/a', 'raw/+']\nbandwidth = 2048").unwrap().up.len(), 2);
        for keys in
            ["urgent = []", "up = ['#']", "up = []\ndown = ['store/a']", "bandwidth = '5KiB'"]
        {
            assert!(apply(keys).is_err(), "{keys}");
        }
        assert!(ManagedSettings::parse("sync.hub = 'other'").is_err());
    }

    fn merged(texts: &[&str]) -> Result<ManagedSettings, String> {
        let layer = |text: &&str| mirror::Layer { group: "g".to_owned(), text: (*text).to_owned() };
        let of_hub = HubSettings { version: 1, layers: texts.iter().map(layer).collect() };
        ManagedSettings::of_site(&of_hub, "s-1")
    }

    fn pipeline(name: &str, to: &str) -> String {
        format!("[[pipeline]]\nname = \"{name}\"\nfrom = \"in\"\nto = \"{to}\"\n")
    }

    #[test]
    fn later_layer_replaces_only_its_own_keys_and_pipelines() {
        let pipelines = ["kept", "replaced", "skipped"].map(|name| pipeline(name, "a/${site}"));
        let group = "sync = { down = ['c/${site}/#'], bandwidth = '8KiB' }\n".to_owned();
        let own = "skip_pipelines = ['skipped']\nsync.bandwidth = '4KiB'\n".to_owned();

        let settings =
            merged(&[&(group + &pipelines.concat()), &(own + &pipeline("replaced", "b"))]);

        let sync = "[sync]\ndown = [\"c/s-1/#\"]\nbandwidth = \"4KiB\"\n".to_owned();
        let expected = [sync, pipeline("kept", "a/s-1"), pipeline("replaced", "b")].join("\n");
        assert_eq!(settings.unwrap().to_toml(), expected);
    }

    #[test]
    fn layers_fail_when_they_conflict_or_are_too_many() {
        assert!(merged(&["sync.up = ['a/#']", "sync.down = ['a/b']"]).is_err());
        assert!(merged(&["sync.up = ['a/${name}']"]).is_err());
        assert!(merged(&[""; LAYERS_MAX]).is_ok());
        assert!(merged(&[""; LAYERS_MAX + 1]).is_err());
    }
}
