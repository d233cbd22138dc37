//! The settings that a hub has for a site, and the limits that the file of the site puts on them.
//!
//! A *site* is an edge server that synchronizes messages with a central server, its *hub*.

use std::collections::BTreeMap;

use mirror::SiteSettings;
use model::filter::Filter;
use pipeline::Plan;
use serde::Deserialize;
use service::task::Destination;
use toml::Value;

use crate::{ByteSize, ConfigValue as _, OptionalLimit, RemoteConfig, RuleText, SyncConfig};

/// Maximum size of the settings in bytes, and maximum number of their pipelines.
const BYTES_MAX: usize = 64 << 10;
const PIPELINES_MAX: usize = 32;

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Document {
    sync: SyncKeys,
    pipeline: Vec<toml::Table>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
struct SyncKeys {
    up: Option<Vec<String>>,
    urgent: Option<Vec<String>>,
    down: Option<Vec<String>>,
    bandwidth: Option<Value>,
}

/// The part of a site's configuration that comes from its hub.
#[derive(Debug)]
pub struct ManagedSettings {
    sync: SyncKeys,
    /// The pipelines by name. Their expressions are not checked.
    pub pipelines: BTreeMap<String, RuleText>,
}

impl ManagedSettings {
    /// Reads the settings from TOML.
    ///
    /// # Errors
    ///
    /// Returns the first mistake that does not depend on the site.
    pub fn parse(text: &str) -> Result<Self, String> {
        if text.len() > BYTES_MAX {
            return Err(format!("the settings can have at most {BYTES_MAX} bytes"));
        }
        let document: Document = toml::from_str(text).map_err(|error| error.to_string())?;
        if document.pipeline.len() > PIPELINES_MAX {
            return Err(format!("the settings can have at most {PIPELINES_MAX} pipelines"));
        }

        let mut settings = Self { sync: document.sync, pipelines: BTreeMap::new() };
        for keys in document.pipeline {
            let name = keys.get("name").and_then(Value::as_str).ok_or("a pipeline has no name")?;
            let text = RuleText::of_pipeline(name, "", &keys.to_string())?;
            if settings.pipelines.insert(name.to_owned(), text).is_some() {
                return Err(format!("two pipelines have the name {name:?}"));
            }
        }

        // A merge with the defaults finds the invalid values. Its result is not needed.
        settings.merge(SyncConfig { site: "any".to_owned(), ..SyncConfig::default() })?;
        Ok(settings)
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

        allowed.push(format!("dead-letter/pipeline/{}", plan.definition().name));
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
}
