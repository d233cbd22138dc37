//! Decodes the JWTs of NATS and verifies their signatures. The format is that of
//! <https://github.com/nats-io/jwt>.
//!
//! The types that hold restrictions reject unknown fields, so that a restriction from a later version
//! of the format cannot go unnoticed.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use nkeys::{KeyPair, KeyPairType};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::registry::protocols::JWT_CLAIMS_FIELD;

/// The value of a limit that does not apply. A limit that is left out is 0.
pub(super) const NO_LIMIT: i64 = -1;

/// Converts a limit of a JWT.
pub(super) fn limit(value: i64) -> Option<u64> {
    u64::try_from(value).ok()
}

/// Returns `true` if a text is a public key of this type.
pub(super) fn is_key(text: &str, kind: &KeyPairType) -> bool {
    KeyPair::from_public_key(text).is_ok_and(|key| key.key_pair_type() == *kind)
}

/// Returns `true` if `signature` is the signature of `content` by a public key.
pub(super) fn is_signed_by(key: &str, content: &[u8], signature: &[u8]) -> bool {
    KeyPair::from_public_key(key).is_ok_and(|key| key.verify(content, signature).is_ok())
}

/// A JWT that its issuer has signed. Whether the issuer is trusted is not known yet.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Jwt {
    #[serde(rename = "iss")]
    pub(super) issuer: String,
    #[serde(rename = "sub")]
    pub(super) subject: String,
    pub(super) name: String,
    /// In Unix seconds.
    #[serde(rename = "iat")]
    pub(super) issued_at: i64,
    exp: i64,
    nbf: i64,
    /// Version 1 has this field and the next two at the top level, and version 2 in `nats`.
    #[serde(rename = "type")]
    pub(super) kind: String,
    pub(super) tags: Vec<String>,
    pub(super) issuer_account: String,
    #[serde(skip)]
    pub(super) is_version_1: bool,
    /// The fields that depend on the kind.
    #[serde(skip)]
    claims: Map<String, Value>,
}

impl Jwt {
    /// Decodes a JWT and verifies its signature. An error contains no text of the JWT.
    pub(super) fn verify(text: &str) -> Result<Self, &'static str> {
        const MALFORMED: &str = "it is not a well-formed JWT";
        let decode = |part| URL_SAFE_NO_PAD.decode(part).map_err(|_| MALFORMED);
        let json = |part| {
            let decoded = decode(part)?;
            model::json_memory::check_keys(&decoded).map_err(|_| MALFORMED)?;
            serde_json::from_slice::<Value>(&decoded).map_err(|_| MALFORMED)
        };

        let (header_and_payload, signature) = text.rsplit_once('.').ok_or(MALFORMED)?;
        let (header, payload) = header_and_payload.split_once('.').ok_or(MALFORMED)?;
        if !matches!(json(header)?["alg"].as_str(), Some("ed25519" | "ed25519-nkey")) {
            return Err(MALFORMED);
        }

        let fields = without_nulls(json(payload)?);
        let mut jwt = Self::deserialize(&fields).map_err(|_| MALFORMED)?;
        if let Some(claims) = fields.get(JWT_CLAIMS_FIELD) {
            jwt.claims = claims.as_object().ok_or(MALFORMED)?.clone();
        }

        // Version 1 has the type, the tags and the issuer account at the top level. Version 2 has
        // them among its claims, from which `take` removes them; a missing one gets its default.
        jwt.is_version_1 = !jwt.kind.is_empty();
        if !jwt.is_version_1 {
            if jwt.take::<u32>("version") != Some(2) {
                return Err("its version is neither 1 nor 2");
            }
            jwt.kind = jwt.take("type").ok_or(MALFORMED)?;
            jwt.tags = jwt.take("tags").ok_or(MALFORMED)?;
            jwt.issuer_account = jwt.take("issuer_account").ok_or(MALFORMED)?;
        }

        // The signature of version 1 does not cover the header.
        let signed = if jwt.is_version_1 { payload } else { header_and_payload };
        match is_signed_by(&jwt.issuer, signed.as_bytes(), &decode(signature)?) {
            true => Ok(jwt),
            false => Err("its signature is not valid"),
        }
    }

    /// Removes a field from `nats`. Returns `None` if it has another type.
    fn take<T: DeserializeOwned + Default>(&mut self, name: &str) -> Option<T> {
        self.claims
            .remove(name)
            .map_or_else(|| Some(T::default()), |value| T::deserialize(value).ok())
    }

    /// Decodes the fields that depend on the kind.
    pub(super) fn claims<T: DeserializeOwned>(&self) -> Result<T, String> {
        T::deserialize(Value::Object(self.claims.clone()))
            .map_err(|error| format!("it has a claim that the server does not support: {error}"))
    }

    /// Returns the account that has issued a user or an activation.
    pub(super) fn account(&self) -> &str {
        if self.issuer_account.is_empty() { &self.issuer } else { &self.issuer_account }
    }

    pub(super) fn validity(&self) -> Validity {
        let end_ms = (self.exp > 0).then(|| self.exp.saturating_mul(1000));
        Validity { start_ms: self.nbf.saturating_mul(1000), end_ms }
    }
}

/// Removes the fields whose value is null, which means the same as a missing field.
fn without_nulls(value: Value) -> Value {
    if let Value::Object(fields) = value {
        let present = fields.into_iter().filter(|(_, value)| !value.is_null());
        Value::Object(present.map(|(name, value)| (name, without_nulls(value))).collect())
    } else if let Value::Array(items) = value {
        items.into_iter().map(without_nulls).collect()
    } else {
        value
    }
}

/// The time in which a JWT is valid, in Unix milliseconds.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Validity {
    pub(super) start_ms: i64,
    pub(super) end_ms: Option<i64>,
}

impl Validity {
    /// Returns the time in which both are valid.
    pub(super) fn and(self, other: Self) -> Self {
        let end_ms = self.end_ms.into_iter().chain(other.end_ms).min();
        Self { start_ms: self.start_ms.max(other.start_ms), end_ms }
    }

    /// Checks a time. The error is the predicate of a sentence.
    pub(super) fn check(self, unix_ms: i64) -> Result<(), &'static str> {
        if unix_ms < self.start_ms {
            Err("is not valid yet")
        } else if self.end_ms.is_some_and(|end| end <= unix_ms) {
            Err("has expired")
        } else {
            Ok(())
        }
    }

    /// Returns the next time at which the result of [`Self::check`] changes.
    pub(super) fn next_change(self, unix_ms: i64) -> Option<i64> {
        self.end_ms.into_iter().chain([self.start_ms]).filter(|at| *at > unix_ms).min()
    }
}

/// The times up to which JWTs are revoked, in Unix seconds, by public key or for all with `*`.
#[derive(Debug, Default, Deserialize)]
pub(super) struct Revocations(BTreeMap<String, i64>);

impl Revocations {
    pub(super) fn contains(&self, key: &str, issued_at: i64) -> bool {
        [key, "*"].into_iter().filter_map(|key| self.0.get(key)).any(|until| issued_at <= *until)
    }
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct OperatorClaims {
    pub(super) signing_keys: Vec<String>,
    /// Only signing keys can issue accounts and users.
    pub(super) strict_signing_key_usage: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct SubjectLists {
    pub(super) allow: Vec<String>,
    pub(super) deny: Vec<String>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct ResponseClaims {
    pub(super) max: i64,
    /// In nanoseconds.
    pub(super) ttl: i64,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct PermissionClaims {
    #[serde(rename = "pub")]
    pub(super) publish: SubjectLists,
    #[serde(rename = "sub")]
    pub(super) subscribe: SubjectLists,
    #[serde(rename = "resp")]
    pub(super) responses: Option<ResponseClaims>,
}

#[derive(Clone, Debug, PartialEq, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub(super) struct TimeRange {
    pub(super) start: String,
    pub(super) end: String,
}

/// Version 1 separates networks with commas.
#[derive(Clone, Debug, PartialEq, Deserialize, Serialize)]
#[serde(untagged)]
pub(super) enum Networks {
    List(Vec<String>),
    Text(String),
}

impl Default for Networks {
    fn default() -> Self {
        Self::List(Vec::new())
    }
}

/// The permissions and limits of a user, or the template of a scoped signing key.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct UserClaims {
    #[serde(rename = "pub")]
    publish: SubjectLists,
    #[serde(rename = "sub")]
    subscribe: SubjectLists,
    resp: Option<ResponseClaims>,
    pub(super) src: Networks,
    pub(super) times: Vec<TimeRange>,
    pub(super) times_location: String,
    pub(super) subs: Option<i64>,
    pub(super) data: Option<i64>,
    pub(super) payload: Option<i64>,
    /// A limit of version 1 on the number of messages.
    pub(super) max: Option<i64>,
    pub(super) bearer_token: bool,
    pub(super) proxy_required: bool,
    pub(super) allowed_connection_types: Vec<String>,
}

impl UserClaims {
    pub(super) fn permissions(&self) -> PermissionClaims {
        let publish = self.publish.clone();
        let subscribe = self.subscribe.clone();
        PermissionClaims { publish, subscribe, responses: self.resp }
    }

    /// Returns `true` if no permission and no limit is set, as a scoped signing key requires.
    pub(super) fn is_empty(&self) -> bool {
        let [subs, data, payload] =
            [self.subs, self.data, self.payload].map(|limit| limit.filter(|limit| *limit != 0));
        Self { subs, data, payload, ..self.clone() } == Self::default()
    }
}

/// An item of `signing_keys`.
#[derive(Debug, Deserialize)]
#[serde(untagged)]
pub(super) enum SigningKey {
    Plain(String),
    Scoped {
        kind: String,
        key: String,
        /// It is decoded at a login, so that an unsupported claim affects only this key's users.
        #[serde(default)]
        template: Map<String, Value>,
    },
}

/// The JetStream limits of an account or of one of its tiers.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct JetStreamClaims {
    pub(super) mem_storage: i64,
    pub(super) disk_storage: i64,
    pub(super) streams: i64,
    pub(super) consumer: i64,
    pub(super) max_ack_pending: i64,
    pub(super) mem_max_stream_bytes: i64,
    pub(super) disk_max_stream_bytes: i64,
    pub(super) max_bytes_required: bool,
    #[serde(flatten)]
    pub(super) unknown: Map<String, Value>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct AccountLimits {
    pub(super) subs: i64,
    pub(super) data: i64,
    pub(super) payload: i64,
    pub(super) imports: i64,
    pub(super) exports: i64,
    pub(super) wildcards: bool,
    pub(super) disallow_bearer: bool,
    pub(super) conn: i64,
    pub(super) leaf: i64,
    pub(super) tiered_limits: BTreeMap<String, JetStreamClaims>,
    #[serde(flatten)]
    pub(super) jetstream: JetStreamClaims,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum ExportKind {
    #[default]
    Stream,
    Service,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct ExportClaims {
    pub(super) subject: String,
    #[serde(rename = "type")]
    pub(super) kind: ExportKind,
    pub(super) token_req: bool,
    pub(super) revocations: Revocations,
    pub(super) response_type: String,
    /// In nanoseconds.
    pub(super) response_threshold: u64,
    pub(super) account_token_position: usize,
    #[serde(flatten)]
    pub(super) other: Map<String, Value>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct ImportClaims {
    pub(super) name: String,
    pub(super) subject: String,
    pub(super) account: String,
    pub(super) token: String,
    /// The predecessor of `local_subject`.
    pub(super) to: String,
    pub(super) local_subject: String,
    #[serde(rename = "type")]
    pub(super) kind: ExportKind,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct ActivationClaims {
    pub(super) subject: String,
    /// Version 1 calls it `type`.
    #[serde(alias = "type")]
    pub(super) kind: ExportKind,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct AccountClaims {
    pub(super) imports: Vec<ImportClaims>,
    pub(super) exports: Vec<ExportClaims>,
    pub(super) limits: AccountLimits,
    pub(super) signing_keys: Vec<SigningKey>,
    pub(super) revocations: Revocations,
    pub(super) default_permissions: PermissionClaims,
    pub(super) mappings: Map<String, Value>,
    pub(super) authorization: Map<String, Value>,
    #[serde(flatten)]
    pub(super) other: Map<String, Value>,
}
