//! Parses the configuration file. Unknown keys and invalid values are reported with their line
//! number.

use std::borrow::Cow;

use toml::Spanned;
use toml::de::{DeTable, DeValue};

use super::load::LoadedConfig;
use super::schema::{Field, Key, LEADING_KEYS, TRAILING_KEYS, path};
use super::sections::protocols;
use super::tables::{Table, TableKeys, check_name};
use super::value::ConfigValue;
use super::{Config, ConfigError, Endpoints, ProtocolSection, Secret, Transport, ValueSource};

/// The text of a file and its name for error messages.
struct SourceFile<'a> {
    name: &'a str,
    text: &'a str,
}

impl SourceFile<'_> {
    fn location(&self, offset: usize) -> ValueSource {
        let before = &self.text.as_bytes()[..offset.min(self.text.len())];
        ValueSource::File(
            self.name.to_owned(),
            1 + before.iter().filter(|byte| **byte == b'\n').count(),
        )
    }

    fn invalid(&self, offset: usize, message: String) -> ConfigError {
        ConfigError { origin: self.location(offset), message }
    }
}

/// Parses `text` and stores its values in `loaded`.
pub(super) fn read(
    loaded: &mut LoadedConfig,
    sections: &[ProtocolSection],
    name: &str,
    text: &str,
) -> Result<(), ConfigError> {
    let source = SourceFile { name, text };
    let document = DeTable::parse(text).map_err(|error| {
        let first_line = error.message().lines().next().unwrap_or("invalid TOML").to_owned();
        source.invalid(error.span().map_or(0, |span| span.start), first_line)
    })?;

    for (key, value) in document.get_ref() {
        let offset = key.span().start;
        let root_key: &str = key.get_ref().as_ref();
        let is_profile = || !source.location(offset).is_chosen();
        match root_key {
            // These names are arrays of tables. `tables` reports a value of another type.
            "stream" => tables(&mut loaded.config.streams, &source, value)?,
            "pipeline" => tables(&mut loaded.config.pipelines, &source, value)?,
            "connector" => tables(&mut loaded.config.connectors, &source, value)?,
            "listener" => tables(&mut loaded.config.listener_tables, &source, value)?,
            "export" => tables(&mut loaded.config.exports, &source, value)?,
            "import" => tables(&mut loaded.config.imports, &source, value)?,
            _ => match value.get_ref() {
                DeValue::Table(table) if is_section(sections, root_key) => {
                    for (key, value) in table {
                        entry(loaded, sections, &source, root_key, key, value)?;
                    }
                }
                // A built-in profile also has defaults for sections that this build omits.
                DeValue::Table(_) if is_profile() => {}
                DeValue::Table(_) => {
                    let hint = hint(root_key, sections_of(sections), |name| format!("[{name}]"));
                    let message = not_built_error(sections, root_key)
                        .unwrap_or(format!("unknown section [{root_key}]{hint}"));
                    return Err(source.invalid(offset, message));
                }
                // A value outside any section belongs to a top-level key.
                DeValue::String(_)
                | DeValue::Integer(_)
                | DeValue::Float(_)
                | DeValue::Boolean(_)
                | DeValue::Datetime(_)
                | DeValue::Array(_) => entry(loaded, sections, &source, "", key, value)?,
            },
        }
    }
    Ok(())
}

/// Parses one key that is not part of an array of tables.
fn entry(
    loaded: &mut LoadedConfig,
    sections: &[ProtocolSection],
    source: &SourceFile<'_>,
    section: &str,
    key: &Spanned<Cow<'_, str>>,
    value: &Spanned<DeValue<'_>>,
) -> Result<(), ConfigError> {
    let name: &str = key.get_ref();
    let offset = key.span().start;
    let Some(target) = find(sections, section, name) else {
        return Err(source.invalid(offset, unknown(sections, section, name)));
    };

    let is_stored =
        target.field(&mut loaded.config).is_some_and(|field| field.read(value.get_ref()));
    if !is_stored {
        let found = if target.is_secret() {
            "a value of another type".to_owned()
        } else {
            found(source, value)
        };
        let message = bad_value(&path(section, name), target.expected(), &found);
        return Err(source.invalid(value.span().start, message));
    }
    loaded.origins.insert(path(section, name), source.location(offset));
    Ok(())
}

/// Parses an array of tables that declare named objects.
fn tables<T: TableKeys>(
    declared: &mut Vec<Table<T>>,
    source: &SourceFile<'_>,
    value: &Spanned<DeValue<'_>>,
) -> Result<(), ConfigError> {
    let name = T::NAME;
    let invalid = |message: String| source.invalid(value.span().start, message);
    if !T::IS_BUILT {
        let message =
            format!("this build of the server does not include {name}s; remove [[{name}]]");
        return Err(invalid(message));
    }

    let not_array =
        || invalid(format!("write [[{name}]] with double brackets, once for each {name}"));
    for item in value.get_ref().as_array().ok_or_else(not_array)?.iter() {
        let keys = item.get_ref().as_table().ok_or_else(not_array)?;
        let table = table(source, item.span().start, keys)?;
        if T::HAS_PLAIN_NAME {
            check_name(&table, declared)?;
        }
        declared.push(table);
    }
    Ok(())
}

/// Parses the keys of one table, which are given without its header.
pub(super) fn single_table<T: TableKeys>(text: &str) -> Result<Table<T>, ConfigError> {
    let source = SourceFile { name: T::NAME, text };
    let keys =
        DeTable::parse(text).map_err(|error| source.invalid(0, error.message().to_owned()))?;
    let table = table(&source, 0, keys.get_ref())?;
    check_name(&table, &[]).map(|()| table)
}

/// Parses the keys of the table that starts at this byte offset in the file.
fn table<T: TableKeys>(
    source: &SourceFile<'_>,
    offset: usize,
    keys: &DeTable<'_>,
) -> Result<Table<T>, ConfigError> {
    let mut table =
        Table { values: T::default(), source: source.location(offset), key_sources: Vec::new() };
    for (key, value) in keys {
        let name = key.get_ref().as_ref();
        let offset = key.span().start;
        let Some(row) = T::ROWS.iter().find(|row| row.name == name) else {
            let hint = hint(name, T::ROWS.iter().map(|row| row.name), |name| format!("{name:?}"));
            return Err(
                source.invalid(offset, format!("unknown key {name:?} in [[{}]]{hint}", T::NAME))
            );
        };

        if !row.read(&mut table.values, value.get_ref()) {
            let is_secret = row.expected == Secret::EXPECTED || row.name == "headers";
            let found = if is_secret { "a value of another type" } else { &found(source, value) };
            return Err(source.invalid(offset, bad_value(&row.path(), row.expected, found)));
        }
        table.key_sources.push((row.name, source.location(offset)));
    }
    Ok(table)
}

/// Returns the beginning of a value as it is written in the file.
fn found(source: &SourceFile<'_>, value: &Spanned<DeValue<'_>>) -> String {
    let text = source.text.get(value.span()).unwrap_or_default();
    let line = text.lines().next().unwrap_or_default();
    line.chars().take(60).collect()
}

pub(super) fn bad_value(path: &str, expected: &str, found: &str) -> String {
    format!("{path}: expected {expected}, found {found}")
}

/// The field in which the value of a key is stored.
pub(super) enum Target {
    Key(&'static Key<Config>),
    /// A listener key: the protocol's index in the registry, and the transport.
    Listen(usize, Transport),
}

impl Target {
    pub(super) fn expected(&self) -> &'static str {
        match self {
            Self::Key(key) => key.expected,
            Self::Listen(..) => Endpoints::EXPECTED,
        }
    }

    /// Returns `true` if the value must never be printed.
    pub(super) fn is_secret(&self) -> bool {
        self.expected() == Secret::EXPECTED
    }

    fn field<'a>(&self, config: &'a mut Config) -> Option<&'a mut dyn Field> {
        match self {
            Self::Key(key) => Some((key.field_mut)(config, key.name)),
            Self::Listen(index, transport) => Some(&mut config.listen.get_mut(*index)?[*transport]),
        }
    }

    pub(super) fn parse(&self, config: &mut Config, text: &str) -> bool {
        self.field(config).is_some_and(|field| field.parse(text))
    }
}

fn keys() -> impl Iterator<Item = &'static Key<Config>> {
    LEADING_KEYS.iter().chain(protocols::KEYS).chain(TRAILING_KEYS).copied().flatten()
}

/// Returns the transports that a protocol supports.
fn transports(section: &ProtocolSection) -> impl Iterator<Item = Transport> {
    Transport::ALL.into_iter().filter(|transport| transport.is_supported_by(section))
}

/// Looks up a key by section and name.
pub(super) fn find(sections: &[ProtocolSection], section: &str, name: &str) -> Option<Target> {
    if let Some(key) = keys().find(|key| key.section == section && key.name == name) {
        return Some(Target::Key(key));
    }
    let (index, section) = sections.iter().enumerate().find(|(_, known)| known.name == section)?;
    let transport = transports(section).find(|transport| transport.key() == name)?;
    Some(Target::Listen(index, transport))
}

/// Returns the section and name of all keys, in the order of the reference page.
pub(super) fn all(sections: &[ProtocolSection]) -> Vec<(&'static str, &'static str)> {
    let mut all = Vec::new();
    for section in sections_of(sections) {
        let known = sections.iter().filter(|known| known.name == section);
        all.extend(known.flat_map(transports).map(|transport| (section, transport.key())));
        all.extend(keys().filter(|k| k.section == section).map(|k| (section, k.name)));
    }
    all
}

/// Returns the sections in the order of the reference page. The first is the top level, whose name
/// is empty.
pub(super) fn sections_of(sections: &[ProtocolSection]) -> Vec<&'static str> {
    let mut names: Vec<&'static str> = Vec::new();
    let before = LEADING_KEYS.iter().copied().flatten().map(|key| key.section);
    let after = TRAILING_KEYS.iter().copied().flatten().map(|key| key.section);
    let registered = sections.iter().map(|section| section.name);
    for name in before.chain(registered).chain(after) {
        if !names.contains(&name) {
            names.push(name);
        }
    }
    names
}

fn is_section(sections: &[ProtocolSection], word: &str) -> bool {
    !word.is_empty() && sections_of(sections).contains(&word)
}

/// The sections of authentication backends that this build does not include.
#[cfg(feature = "standard")]
const DISABLED_AUTH_SECTIONS: &[&str] = &[];
#[cfg(not(feature = "standard"))]
const DISABLED_AUTH_SECTIONS: &[&str] = &["jwt", "http_auth", "ldap", "oidc"];

/// Returns the error message for a section that this build does not include.
fn not_built_error(sections: &[ProtocolSection], section: &str) -> Option<String> {
    let is_omitted = protocols::OPTIONAL.contains(&section)
        && sections.iter().all(|built| built.name != section);
    (is_omitted || DISABLED_AUTH_SECTIONS.contains(&section))
        .then(|| format!("this build of the server does not include {section}; remove [{section}]"))
}

/// Returns the error message for an unknown key.
pub(super) fn unknown(sections: &[ProtocolSection], section: &str, name: &str) -> String {
    if let Some(message) = not_built_error(sections, section) {
        return message;
    }

    let location = if section.is_empty() { "".to_owned() } else { format!(" in [{section}]") };
    let siblings = all(sections).into_iter().filter(|(parent, _)| *parent == section);
    let hint = hint(name, siblings.map(|(_, name)| name), |name| format!("{name:?}"));
    if !hint.is_empty() {
        return format!("unknown key {name:?}{location}{hint}");
    }

    // The key may be in the wrong section. Suggest the right one only if that is unambiguous: all
    // keys that contain the name are in one section.
    let keys_with_name = all(sections).into_iter().filter(|(_, known)| known.contains(name));
    let mut their_sections: Vec<&str> = keys_with_name.map(|(other, _)| other).collect();
    their_sections.dedup();
    match &their_sections[..] {
        [other] if find(sections, other, name).is_some() => {
            let there = if other.is_empty() {
                "at the top of the file".to_owned()
            } else {
                format!("in [{other}]")
            };
            format!("unknown key {name:?}{location}; did you mean the one {there}?")
        }
        _ => format!("unknown key {name:?}{location}"),
    }
}

/// Returns `; did you mean X?` if a known name is similar to `word`.
fn hint(
    word: &str,
    known: impl IntoIterator<Item = &'static str>,
    show: impl Fn(&str) -> String,
) -> String {
    known
        .into_iter()
        .map(|name| (distance(word, name), name))
        .min()
        .filter(|(distance, name)| *distance <= 1 + name.len() / 4)
        .map_or_else(String::new, |(_, name)| format!("; did you mean {}?", show(name)))
}

/// Computes the Levenshtein distance.
fn distance(a: &str, b: &str) -> usize {
    let b: Vec<char> = b.chars().collect();
    let mut row: Vec<usize> = (0..=b.len()).collect();
    for (i, left) in a.chars().take(64).enumerate() {
        let mut corner = row[0];
        row[0] = i + 1;
        for (j, right) in b.iter().enumerate() {
            let replaced = corner + usize::from(left != *right);
            corner = row[j + 1];
            row[j + 1] = replaced.min(corner + 1).min(row[j] + 1);
        }
    }
    row[b.len()]
}
