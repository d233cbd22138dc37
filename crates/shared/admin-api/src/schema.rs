//! The subjects of the schema registry. Serializers use Confluent's API at `/schema-registry`.

use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

/// A subject of the schema registry: the versions of one schema.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct SchemaSubject {
    /// The name, such as `orders-value`.
    pub name: String,
    /// The format of the latest version: `AVRO`, `JSON` or `PROTOBUF`.
    pub format: String,
    /// The number of versions that are not deleted.
    pub versions: u64,
    /// The number of the latest version.
    pub latest: u32,
    /// The schema id of the latest version.
    pub id: u32,
    /// The level of compatibility that a new version must have, such as `BACKWARD`.
    pub compatibility: String,
}

/// One version of a subject.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct SchemaVersion {
    /// The name of the subject.
    pub name: String,
    /// The number of this version.
    pub version: u32,
    /// The numbers of all versions of the subject.
    pub versions: Vec<u32>,
    /// The id with which payloads name the schema.
    pub id: u32,
    /// `AVRO`, `JSON` or `PROTOBUF`.
    pub format: String,
    /// The text of the schema, as it was registered.
    pub schema: String,
    /// The same text with line breaks and indentation.
    pub formatted: String,
}

/// A schema to register. One with references needs Confluent's API.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NewSchema {
    /// `AVRO`, `JSON` or `PROTOBUF`.
    pub format: String,
    /// The text of the schema.
    pub schema: String,
}

/// The settings of a subject.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct SchemaSettings {
    /// `BACKWARD`, `FORWARD` or `FULL`, each also with `_TRANSITIVE`, or `NONE`.
    pub compatibility: String,
}

/// Selects a version of a subject.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(deny_unknown_fields)]
pub struct SchemaQuery {
    /// The version number. By default, the latest version is shown and all versions are deleted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub version: Option<u32>,
}

/// Selects the two versions to compare.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(default, deny_unknown_fields)]
pub struct SchemaDiffQuery {
    /// The old version (default: the one before `to`, or `to` itself if it is the first).
    pub from: Option<u32>,
    /// The new version (default: the latest).
    pub to: Option<u32>,
}

/// The differences between the formatted texts of two versions of a subject.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct SchemaDiff {
    /// The old version.
    pub from: u32,
    /// The new version.
    pub to: u32,
    /// The lines of both versions, in order.
    pub lines: Vec<DiffLine>,
}

/// A line that was removed, added or kept.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct DiffLine {
    /// The line number in the old version; `null` if the line was added.
    pub old: Option<u64>,
    /// The line number in the new version; `null` if the line was removed.
    pub new: Option<u64>,
    /// The text.
    pub text: String,
}
