//! Profile, file, environment, flags: the later one wins, and it is known where a value is from.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use super::file::{self, all, bad_value, find, unknown};
use super::keys::path;
use super::{
    Config, ConfigError, ConfigHistory, PROFILES, ProtocolSection, Secret, ValueSource, profile,
};

/// What every variable of ours begins with.
const PREFIX: &str = "ROBUST_SERVER_";

/// The variable that names the file.
pub(super) const FILE_VARIABLE: &str = "ROBUST_SERVER_CONFIG";

/// The variable that names the profile.
pub(super) const PROFILE_VARIABLE: &str = "ROBUST_SERVER_PROFILE";

/// Where the configuration comes from.
#[derive(Clone, Debug, Default)]
pub struct ConfigSources {
    /// `--profile`, or else the environment's.
    pub profile: Option<String>,
    /// `--config`, or else the environment's.
    pub file: Option<PathBuf>,
    /// `--data`.
    pub data_dir: Option<String>,
    /// `--set`: `key=value` each.
    pub set: Vec<String>,
    /// All variables of the environment.
    pub environment: Vec<(String, String)>,
}

/// Where each value that is not the default came from, by `section.key`.
pub type ValueSources = BTreeMap<String, ValueSource>;

/// The values, and where they came from.
#[derive(Clone, Debug)]
pub struct LoadedConfig {
    /// The values.
    pub config: Config,
    /// Their origins.
    pub origins: ValueSources,
    /// What is odd, but no reason not to start.
    pub warnings: Vec<String>,
    /// What was changed while the server ran.
    pub history: ConfigHistory,
    /// The values and their origins without these changes.
    unchanged: Arc<(Config, ValueSources)>,
}

impl LoadedConfig {
    /// Where the value of a key came from.
    pub fn source(&self, path: &str) -> ValueSource {
        self.origins.get(path).cloned().unwrap_or(ValueSource::Default)
    }

    /// The same with other changes; nothing is read again.
    ///
    /// # Errors
    ///
    /// [`Invalid`] at the first change that is none.
    pub fn with(
        &self,
        sections: &[ProtocolSection],
        changes: ConfigHistory,
    ) -> Result<Self, ConfigError> {
        let (config, origins) = (*self.unchanged).clone();
        let mut loaded = Self { config, origins, ..self.clone() };
        match loaded.put(sections, changes).into_iter().next() {
            None => Ok(loaded),
            Some(error) => Err(error),
        }
    }

    /// Puts changes over the values; those that are none are left out and returned.
    fn put(&mut self, sections: &[ProtocolSection], changes: ConfigHistory) -> Vec<ConfigError> {
        let put = |(key, value): (&String, &String)| change(self, sections, key, value).err();
        let errors = changes.values.iter().filter_map(put).collect();
        self.history = changes;
        errors
    }
}

/// Loads the configuration. Reads the file; everything else is an argument.
///
/// # Errors
///
/// [`Invalid`] at the first thing that is wrong.
pub fn load(
    sources: &ConfigSources,
    sections: &[ProtocolSection],
) -> Result<LoadedConfig, ConfigError> {
    let mut loaded = without_changes(sources, sections)?;
    match ConfigHistory::read(&loaded.config.data_dir) {
        Ok(changes) => Ok(with_history(loaded, sections, changes)),
        Err(error) => {
            loaded.warnings.push(error);
            Ok(loaded)
        }
    }
}

/// The same for a server that runs: what was changed meanwhile stays.
///
/// # Errors
///
/// [`Invalid`] at the first thing that is wrong.
pub fn reload(
    sources: &ConfigSources,
    sections: &[ProtocolSection],
    changes: ConfigHistory,
) -> Result<LoadedConfig, ConfigError> {
    Ok(with_history(without_changes(sources, sections)?, sections, changes))
}

/// With changes of earlier, which are no reason not to start.
fn with_history(
    mut loaded: LoadedConfig,
    sections: &[ProtocolSection],
    changes: ConfigHistory,
) -> LoadedConfig {
    let errors = loaded.put(sections, changes);
    loaded.warnings.extend(errors.iter().map(ConfigError::to_string));
    loaded
}

/// Sets a value that was changed, unless something goes over it.
fn change(
    loaded: &mut LoadedConfig,
    sections: &[ProtocolSection],
    key: &str,
    value: &str,
) -> Result<(), ConfigError> {
    match loaded.source(key) {
        ValueSource::Environment(_) | ValueSource::Flag(_) => Ok(()),
        ValueSource::File(..) | ValueSource::AdminApi | ValueSource::Default => {
            let (section, name) = key.rsplit_once('.').unwrap_or(("", key));
            set(loaded, sections, (section, name), value, ValueSource::AdminApi)
        }
    }
}

fn without_changes(
    sources: &ConfigSources,
    sections: &[ProtocolSection],
) -> Result<LoadedConfig, ConfigError> {
    let mut loaded = LoadedConfig {
        config: Config::defaults(sections),
        origins: ValueSources::new(),
        warnings: Vec::new(),
        history: ConfigHistory::default(),
        unchanged: Arc::new((Config::defaults(sections), ValueSources::new())),
    };
    let variable = |wanted: &str| {
        let mut all = sources.environment.iter();
        all.find(|(name, value)| name == wanted && !value.is_empty()).map(|(_, value)| value)
    };
    if let Some(name) = sources.profile.as_ref().or_else(|| variable(PROFILE_VARIABLE)) {
        let Some(text) = profile::text(name) else {
            let known: Vec<_> = PROFILES.iter().map(|(name, _)| *name).collect();
            let message = format!("there is no such profile; there is {}", known.join(", "));
            return Err(ConfigError {
                origin: ValueSource::Flag(format!("profile {name}")),
                message,
            });
        };
        file::read(&mut loaded, sections, &format!("profile {name}"), text)?;
    }
    if let Some(path) = sources.file.clone().or_else(|| variable(FILE_VARIABLE).map(Into::into)) {
        let name = path.display().to_string();
        let text = std::fs::read_to_string(&path).map_err(|error| ConfigError {
            origin: ValueSource::Flag(name.clone()),
            message: format!("the configuration file cannot be read: {error}"),
        })?;
        file::read(&mut loaded, sections, &name, &text)?;
    }
    environment(&mut loaded, sections, &sources.environment)?;
    if let Some(data_dir) = &sources.data_dir {
        let origin = ValueSource::Flag("--data".to_owned());
        set(&mut loaded, sections, ("", "data"), data_dir, origin)?;
    }
    for flag in &sources.set {
        let origin = ValueSource::Flag(format!("--set {flag}"));
        let Some((key, value)) = flag.split_once('=') else {
            let message = "expected section.key=value".to_owned();
            return Err(ConfigError { origin, message });
        };
        let (section, name) = key.trim().rsplit_once('.').unwrap_or(("", key.trim()));
        if find(sections, section, name).is_none() {
            return Err(ConfigError { origin, message: unknown(sections, section, name) });
        }
        if find(sections, section, name).is_some_and(|target| target.is_secret())
            && !Secret::is_reference(value)
        {
            let origin = ValueSource::Flag(format!("--set {key}=***"));
            let message = "others can read arguments; give file:PATH or env:NAME".to_owned();
            return Err(ConfigError { origin, message });
        }
        set(&mut loaded, sections, (section, name), value, origin)?;
    }
    loaded.unchanged = Arc::new((loaded.config.clone(), loaded.origins.clone()));
    Ok(loaded)
}

fn set(
    loaded: &mut LoadedConfig,
    sections: &[ProtocolSection],
    (section, name): (&str, &str),
    text: &str,
    origin: ValueSource,
) -> Result<(), ConfigError> {
    let path = path(section, name);
    let Some(target) = find(sections, section, name) else { return Ok(()) };
    if !target.parse(&mut loaded.config, text) {
        let message = bad_value(&path, target.expected(), &format!("{text:?}"));
        return Err(ConfigError { origin, message });
    }
    loaded.origins.insert(path, origin);
    Ok(())
}

/// The variable of a key: section and name in capitals, joined by one underscore.
pub(super) fn variable(section: &str, name: &str) -> String {
    let separator = if section.is_empty() { "" } else { "_" };
    format!("{PREFIX}{section}{separator}{name}").to_ascii_uppercase()
}

fn environment(
    loaded: &mut LoadedConfig,
    sections: &[ProtocolSection],
    variables: &[(String, String)],
) -> Result<(), ConfigError> {
    let keys: BTreeMap<String, _> = all(sections)
        .into_iter()
        .map(|(section, name)| (variable(section, name), (section, name)))
        .collect();
    for (variable, value) in variables {
        let name = variable.as_str();
        if !name.starts_with(PREFIX) || [FILE_VARIABLE, PROFILE_VARIABLE].contains(&name) {
            continue;
        }
        match keys.get(variable) {
            Some(key) => {
                let origin = ValueSource::Environment(variable.clone());
                set(loaded, sections, *key, value, origin)?;
            }
            // Not an error: orchestrators make variables from the names of services.
            None => loaded.warnings.push(format!("environment {variable}: no key has this name")),
        }
    }
    Ok(())
}
