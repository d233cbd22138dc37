//! ApiVersions: advertises every API of the codec with exactly the versions that get a response.
//!
//! Ranges that are narrower than Kafka's break clients, because librdkafka detects features by the
//! presence of old versions. Ranges that are too wide make clients hang. Produce versions 0 to 2
//! are advertised for that reason and get an error response, but no current client sends them.

use std::ops::RangeInclusive;

use kafka_codec::messages::api_versions_response::{
    ApiVersion, ApiVersionsResponse, FinalizedFeatureKey, SupportedFeatureKey,
};
use kafka_codec::{ApiKey, ErrorCode};

/// Returns each advertised API with its versions.
pub fn advertised() -> impl Iterator<Item = (ApiKey, RangeInclusive<i16>)> {
    ApiKey::ALL.iter().map(|api| {
        let (first, last) = api.versions();
        (*api, first..=last)
    })
}

/// The features and their levels (KIP-584). Clients choose their protocols by them. Only tools read
/// `metadata.version`; 25 is Kafka 4.0.
const FEATURES: &[(&str, i16)] = &[
    ("group.version", 1),
    ("metadata.version", 25),
    ("share.version", 1),
    ("transaction.version", 2),
];

/// Builds the response to a supported version.
pub(crate) fn response() -> ApiVersionsResponse {
    let supported = |&(name, level): &(&str, i16)| SupportedFeatureKey {
        name: name.into(),
        min_version: level,
        max_version: level,
    };
    let finalized = |&(name, level): &(&str, i16)| FinalizedFeatureKey {
        name: name.into(),
        min_version_level: level,
        max_version_level: level,
    };
    ApiVersionsResponse {
        api_keys: ApiKey::ALL.iter().copied().map(entry).collect(),
        supported_features: FEATURES.iter().map(supported).collect(),
        finalized_features_epoch: 1,
        finalized_features: FEATURES.iter().map(finalized).collect(),
        ..Default::default()
    }
}

/// Builds the version 0 response to an unsupported ApiVersions version (KIP-511). The client then
/// retries with a version in the returned range.
pub(crate) fn unsupported() -> ApiVersionsResponse {
    ApiVersionsResponse {
        error_code: ErrorCode::UnsupportedVersion.into(),
        api_keys: vec![entry(ApiKey::ApiVersions)],
        ..Default::default()
    }
}

fn entry(api: ApiKey) -> ApiVersion {
    let (min_version, max_version) = api.versions();
    ApiVersion { api_key: api.number(), min_version, max_version }
}
