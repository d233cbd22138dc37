//! The macro that declares configuration keys, and the order of the sections.
//!
//! The file parser, environment variables, `--set`, `config show` and the reference page all use
//! the key tables that the macro generates.

use std::any::Any;

use toml::de::DeValue;

use crate::{Config, ConfigValue};

/// Declares a struct whose fields are configuration keys, with its `Default` and its table `KEYS`.
///
/// ```text
/// section! {
///     /// `[audit]`.
///     pub struct AuditConfig in "audit" at Config.audit {
///         /// Maximum number of events in the audit log.
///         pub max_events: u32 = 100_000,
///     }
/// }
/// ```
///
/// - `in` names the section, and `at` gives the path from the root type to the struct.
/// - The comment of a field is the description on the reference page, as a single paragraph.
/// - A key has the name of its field, unless the field is written as `field as "name"`.
/// - Fields that are not keys follow in `other_fields { .. }`, and have the default of their type.
///
/// A new section must also be listed in [`LEADING_KEYS`] or [`TRAILING_KEYS`].
macro_rules! section {
    (
        $(#[$attribute:meta])*
        pub struct $struct:ident in $section:literal at $root:ident $(.$step:ident)* {
            $(
                $(#[doc = $description:literal])+
                $visibility:vis $field:ident $(as $name:literal)?: $type:ty = $default:expr,
            )+
        }
        $(other_fields {
            $(
                $(#[doc = $other_doc:literal])+
                $(#[cfg($condition:meta)])?
                pub $other:ident: $other_type:ty,
            )+
        })?
    ) => {
        $(#[$attribute])*
        #[derive(Clone, Debug)]
        pub struct $struct {
            $($(#[doc = $description])+ $visibility $field: $type,)+
            $($($(#[doc = $other_doc])+ $(#[cfg($condition)])? pub $other: $other_type,)+)?
        }

        impl Default for $struct {
            fn default() -> Self {
                Self {
                    $($field: $default,)+
                    $($($(#[cfg($condition)])? $other: Default::default(),)+)?
                }
            }
        }

        impl $struct {
            /// The keys, in the order of the reference page.
            pub const KEYS: &'static [$crate::Key<$root>] = {
                fn values(root: &$root) -> &$struct {
                    &(*root)$(.$step)*
                }
                fn values_mut(root: &mut $root) -> &mut $struct {
                    &mut (*root)$(.$step)*
                }
                &[$($crate::Key {
                    section: $section,
                    name: [$($name,)? stringify!($field)][0],
                    // Each line of a comment starts with a space.
                    description: concat!($($description),+).trim_ascii_start(),
                    expected: <$type as $crate::ConfigValue>::EXPECTED,
                    field: |root, _| &values(root).$field,
                    field_mut: |root, _| &mut values_mut(root).$field,
                }),+]
            };
        }
    };
}

pub(super) use section;

/// The definition of one key, whose value is a field of `T`.
pub struct Key<T> {
    /// The section; empty for the top level.
    pub section: &'static str,
    /// The name within the section.
    pub name: &'static str,
    /// The description for the reference page.
    pub description: &'static str,
    /// A description of the valid values.
    pub expected: &'static str,
    /// Returns the field. It gets the name of the key, so that several keys can share a function.
    pub(crate) field: for<'a> fn(&'a T, &str) -> &'a dyn Field,
    pub(crate) field_mut: for<'a> fn(&'a mut T, &str) -> &'a mut dyn Field,
}

impl<T> std::fmt::Debug for Key<T> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.path())
    }
}

impl<T> Key<T> {
    /// Returns `section.name`.
    pub fn path(&self) -> String {
        path(self.section, self.name)
    }

    /// Stores a TOML value. Returns `false` if the value is invalid.
    pub(crate) fn read(&self, root: &mut T, value: &DeValue<'_>) -> bool {
        (self.field_mut)(root, self.name).read(value)
    }

    /// Formats the current value as TOML.
    pub(crate) fn show(&self, root: &T) -> String {
        (self.field)(root, self.name).show()
    }

    /// Compares the values of two configurations, including secrets.
    pub(crate) fn is_same(&self, one: &T, other: &T) -> bool {
        (self.field)(one, self.name).is_same((self.field)(other, self.name))
    }
}

/// [`ConfigValue`] as a trait object, so that its code is compiled once per type, not once per key.
pub(crate) trait Field: Any {
    fn read(&mut self, value: &DeValue<'_>) -> bool;
    fn parse(&mut self, text: &str) -> bool;
    fn show(&self) -> String;
    fn is_same(&self, other: &dyn Any) -> bool;
}

impl<V: ConfigValue + 'static> Field for V {
    fn read(&mut self, value: &DeValue<'_>) -> bool {
        V::from_toml(value).map(|value| *self = value).is_some()
    }

    fn parse(&mut self, text: &str) -> bool {
        V::from_text(text).map(|value| *self = value).is_some()
    }

    fn show(&self) -> String {
        self.to_toml()
    }

    fn is_same(&self, other: &dyn Any) -> bool {
        other.downcast_ref::<V>() == Some(self)
    }
}

/// Returns `section.name`, or only the name for a top-level key.
pub(super) fn path(section: &str, name: &str) -> String {
    if section.is_empty() { name.to_owned() } else { format!("{section}.{name}") }
}

/// The keys that precede the sections of the protocols on the reference page.
pub(super) const LEADING_KEYS: &[&[Key<Config>]] = &[
    Config::KEYS,
    crate::NodeConfig::KEYS,
    crate::TransportConfig::KEYS,
    crate::LimitsConfig::KEYS,
    crate::StorageConfig::KEYS,
    crate::HttpConfig::KEYS,
];

/// The keys that follow the sections of the protocols on the reference page.
pub(super) const TRAILING_KEYS: &[&[Key<Config>]] = &[
    crate::DefaultStreamConfig::KEYS,
    crate::MemoryConfig::KEYS,
    #[cfg(feature = "standard")]
    crate::ClusterConfig::KEYS,
    crate::SecurityConfig::KEYS,
    crate::PasswordFileConfig::KEYS,
    crate::OperatorModeConfig::KEYS,
    #[cfg(feature = "standard")]
    crate::JwtConfig::KEYS,
    #[cfg(feature = "standard")]
    crate::HttpAuthConfig::KEYS,
    #[cfg(feature = "standard")]
    crate::LdapConfig::KEYS,
    #[cfg(feature = "standard")]
    crate::OidcConfig::KEYS,
    crate::TlsConfig::KEYS,
    crate::AlarmsConfig::KEYS,
    crate::HistoryConfig::KEYS,
    crate::JetStreamConfig::KEYS,
    #[cfg(feature = "standard")]
    crate::Mq9Config::KEYS,
    #[cfg(feature = "standard")]
    crate::AgentsConfig::KEYS,
    crate::LeafnodeConfig::KEYS,
    crate::RemoteConfig::KEYS,
    crate::SyncConfig::KEYS,
    #[cfg(feature = "standard")]
    crate::TierConfig::KEYS,
    #[cfg(feature = "standard")]
    crate::BackupConfig::KEYS,
    #[cfg(feature = "standard")]
    crate::ObjectStoreConfig::KEYS,
    crate::QuotaConfig::KEYS,
    crate::AuditConfig::KEYS,
    crate::TracingConfig::KEYS,
];
