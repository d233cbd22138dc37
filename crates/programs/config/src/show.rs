//! The effective configuration as TOML, and the reference page.

use std::fmt::Write;

use super::load::{FILE_VARIABLE, LoadedConfig, PROFILE_VARIABLE, variable};
use super::parse::{Target, all, find, sections_of};
use super::schema::path;
use super::sections::protocols::{COMMON_KEYS, EXAMPLE};
use super::tables;
use super::value::ConfigValue;
use super::{
    Config, Endpoints, PROFILES, ProtocolSection, ReloadMode, StreamConfig, TableKeys, ValueSource,
};

/// Formats the effective configuration as TOML. A comment gives the source of each value that is
/// not a default.
pub fn show(loaded: &LoadedConfig, sections: &[ProtocolSection]) -> String {
    let mut text = String::new();
    let mut current = "";
    for (section, name) in all(sections) {
        if section != current {
            let _ = writeln!(text, "\n[{section}]");
            current = section;
        }
        let line = format!("{name} = {}", value(&loaded.config, sections, section, name));
        line_with_origin(&mut text, &line, &loaded.source(&path(section, name)));
    }

    for stream in &loaded.config.streams {
        text.push('\n');
        line_with_origin(&mut text, "[[stream]]", &stream.source);
        for key in StreamConfig::ROWS {
            let _ = writeln!(text, "{} = {}", key.name, key.show(&stream.values));
        }
    }

    tables::show(&mut text, &loaded.config.pipelines);
    tables::show(&mut text, &loaded.config.connectors);
    tables::show(&mut text, &loaded.config.exports);
    tables::show(&mut text, &loaded.config.imports);
    tables::show(&mut text, &loaded.config.listener_tables);
    text
}

fn line_with_origin(text: &mut String, line: &str, source: &ValueSource) {
    let _ = match source {
        ValueSource::Default => writeln!(text, "{line}"),
        ValueSource::File(..)
        | ValueSource::Environment(_)
        | ValueSource::Flag(_)
        | ValueSource::AdminApi => {
            writeln!(text, "{line}  # {source}")
        }
    };
}

fn value(config: &Config, sections: &[ProtocolSection], section: &str, name: &str) -> String {
    match find(sections, section, name) {
        Some(Target::Key(key)) => key.show(config),
        Some(Target::Listen(index, transport)) => config
            .listen
            .get(index)
            .map_or_else(String::new, |listeners| listeners[transport].to_toml()),
        None => String::new(),
    }
}

/// Returns all keys as `section.name`, with their values in the syntax of flags and variables.
pub fn values(config: &Config, sections: &[ProtocolSection]) -> Vec<(String, String)> {
    let text =
        |(section, name)| (path(section, name), plain(&value(config, sections, section, name)));
    all(sections).into_iter().map(text).collect()
}

/// Returns the keys whose values differ, including secrets, and the tables that differ, such as
/// pipelines. A `[[stream]]` is listed only if it is new or changed in `other`.
pub fn differences(config: &Config, other: &Config, sections: &[ProtocolSection]) -> Vec<String> {
    let differs = |(section, name): &(&str, &str)| match find(sections, section, name) {
        Some(Target::Key(key)) => !key.is_same(config, other),
        Some(Target::Listen(..)) | None => {
            value(config, sections, section, name) != value(other, sections, section, name)
        }
    };
    let changed_keys = all(sections).into_iter().filter(differs);
    let mut changed: Vec<_> = changed_keys.map(|(section, name)| path(section, name)).collect();

    changed.extend(tables::differences(&config.pipelines, &other.pipelines));
    changed.extend(tables::differences(&config.connectors, &other.connectors));
    changed.extend(tables::differences(&config.exports, &other.exports));
    changed.extend(tables::differences(&config.imports, &other.imports));
    changed.extend(tables::differences(&config.listener_tables, &other.listener_tables));

    for new in &other.streams {
        let is_unchanged = config
            .streams
            .iter()
            .any(|old| StreamConfig::ROWS.iter().all(|key| key.is_same(&old.values, &new.values)));
        if !is_unchanged {
            changed.push(format!("[[stream]] {}", new.values.name));
        }
    }
    changed
}

/// Returns `true` if the key `section.name` exists.
pub fn is_key(sections: &[ProtocolSection], key: &str) -> bool {
    let (section, name) = key.rsplit_once('.').unwrap_or(("", key));
    find(sections, section, name).is_some()
}

/// Returns the description of the key `section.name`, which is empty if there is no such key.
pub fn description(sections: &[ProtocolSection], key: &str) -> &'static str {
    let (section, name) = key.rsplit_once('.').unwrap_or(("", key));
    match find(sections, section, name) {
        Some(Target::Key(key)) => key.description,
        Some(Target::Listen(_, transport)) => transport.description(),
        None => "",
    }
}

/// Converts a TOML value to text without quotes. List items are separated by commas.
pub(super) fn plain(value: &str) -> String {
    let text = |item: &toml::Value| item.as_str().map_or_else(|| item.to_string(), str::to_owned);
    match format!("value = {value}").parse::<toml::Table>().map(|mut table| table.remove("value")) {
        Ok(Some(toml::Value::Array(items))) => items.iter().map(text).collect::<Vec<_>>().join(","),
        Ok(Some(value)) => text(&value),
        Ok(None) | Err(_) => value.to_owned(),
    }
}

/// Generates the reference page in Markdown.
pub fn reference(sections: &[ProtocolSection]) -> String {
    let defaults = Config::defaults(sections);
    let mut text = format!("{INTRODUCTION}```toml\n{EXAMPLE}```\n\n{FORMS}");
    let _ = writeln!(text, "The variable `{FILE_VARIABLE}` names the file, as `--config` does.");

    for section in sections_of(sections) {
        let title = if section.is_empty() { "Top-level keys" } else { section };
        let _ = writeln!(text, "\n## {title}");

        let mut rows = Vec::new();
        for (_, name) in all(sections).into_iter().filter(|(parent, _)| *parent == section) {
            let (about, expected) = match find(sections, section, name) {
                Some(Target::Key(key)) => (key.description, key.expected),
                Some(Target::Listen(_, transport)) => {
                    (transport.description(), Endpoints::EXPECTED)
                }
                None => continue,
            };
            let value = value(&defaults, sections, section, name);
            let variable = variable(section, name);
            let effect = ReloadMode::of(&format!("{section}.{name}")).description();
            let description = format!("{about}{effect} Value: {expected}. Variable: `{variable}`.");
            rows.push(Row { name, default: value, description });
        }
        write_section_rows(&mut text, section, &rows);
    }

    write_table_section::<StreamConfig>(&mut text);
    write_table_section::<super::PipelineConfig>(&mut text);
    write_table_section::<super::ConnectorConfig>(&mut text);
    write_table_section::<super::ExportConfig>(&mut text);
    write_table_section::<super::ImportConfig>(&mut text);
    write_table_section::<super::ListenerConfig>(&mut text);

    let _ = writeln!(text, "\n## Profiles\n\n{ABOUT_PROFILES} Variable `{PROFILE_VARIABLE}`.");
    for (name, profile) in PROFILES {
        let _ = write!(text, "\n### {name}\n\n```toml\n{profile}```\n");
    }
    text
}

/// One key on the reference page.
struct Row {
    name: &'static str,
    /// The default value as TOML.
    default: String,
    description: String,
}

/// Appends the section of the reference page for an array of tables, such as `[[stream]]`.
fn write_table_section<T: TableKeys>(text: &mut String) {
    let _ = writeln!(text, "\n## {}\n\n{}", T::NAME, T::ABOUT);

    let defaults = T::default();
    let mut rows = Vec::new();
    for key in T::ROWS {
        let description = format!("{} Value: {}.", key.description, key.expected);
        rows.push(Row { name: key.name, default: key.show(&defaults), description });
    }
    write_section_rows(text, T::NAME, &rows);
}

/// Appends the common keys of a section, and then its advanced keys, each under their label.
fn write_section_rows(text: &mut String, section: &str, rows: &[Row]) {
    let is_common = |row: &&Row| COMMON_KEYS.contains(&path(section, row.name).as_str());
    let (common, advanced): (Vec<&Row>, Vec<&Row>) = rows.iter().partition(is_common);
    write_rows(text, "Common settings", &common);
    write_rows(text, "Advanced settings", &advanced);
}

/// Appends a label and a Markdown table, unless there are no rows.
fn write_rows(text: &mut String, label: &str, rows: &[&Row]) {
    if rows.is_empty() {
        return;
    }

    // The label is not a heading, because it repeats in every section and needs no anchor.
    let _ = writeln!(text, "\n**{label}**\n");
    text.push_str("| Key | Default | Description |\n|---|---|---|\n");
    for row in rows {
        let _ = writeln!(text, "| `{}` | `{}` | {} |", row.name, row.default, row.description);
    }
}

const ABOUT_PROFILES: &str = "`--profile NAME` replaces some of the defaults above. The file, environment variables and \
     flags override the profile.";

const INTRODUCTION: &str = "\
# Configuration

<!-- Generated by `robust-server config reference`; a test compares. -->

Start with [the settings that most servers need](../guides/deploy/settings.md). This page lists every setting. In each
section, the common settings come first, and the advanced settings follow.

`robust-server start --config robust.toml` reads one TOML file, in which every key is optional. Environment
variables override the file, and flags (`--data-dir DIR`, `--set section.key=value`) override both.
`robust-server config check` validates a configuration. `robust-server config show` prints the effective values
and their sources. `--listen ADDRESS` sets the host in the `listen` keys of the protocols and HTTP that are not set otherwise.

A running server reloads the file on SIGHUP or `robust-ctl config reload`. Keys that can be changed at runtime can
also be set through the admin API. Unless its description says otherwise, a key requires a restart.

";

const FORMS: &str = "\
Sizes are written as `512KiB`, `64MiB`, `10GiB` or a number of bytes. Durations are written as `250ms`, `90s`,
`15m`, `12h` or `7d`. In a variable or flag, list items are separated by commas.
";
