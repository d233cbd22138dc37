//! A trusted account: its signing keys, its revocations and its limits.

use std::fmt;

use broker_api::StreamLimits;
use security::{AccountUser, TenantName};
use serde_json::{Map, Value, json};
use sha2::{Digest, Sha256};

use super::claims::{
    AccountClaims, AccountLimits, JetStreamClaims, Jwt, NO_LIMIT, SigningKey, Validity, limit,
};

/// The claims of an account that restrict nothing.
const INFORMATIONAL: [&str; 4] = ["description", "info_url", "trace", "cluster_traffic"];
/// The claims of an export that restrict nothing.
const INFORMATIONAL_OF_EXPORT: [&str; 6] =
    ["name", "description", "info_url", "advertise", "allow_trace", "service_latency"];

#[derive(Debug, Default)]
pub(super) struct Account {
    pub(super) key: String,
    pub(super) name: String,
    pub(super) tags: Vec<String>,
    pub(super) tenant: TenantName,
    pub(super) validity: Validity,
    /// The account's own key cannot issue users.
    pub(super) needs_signing_key: bool,
    pub(super) claims: AccountClaims,
    /// The reason why none of its users can log in.
    pub(super) refusal: Option<String>,
}

impl fmt::Display for Account {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the account {:?} ({})", self.name, self.key)
    }
}

impl Account {
    /// Creates an account of which only the public key is known.
    pub(super) fn without_limits(key: &str) -> Self {
        let jetstream = JetStreamClaims {
            mem_storage: NO_LIMIT,
            disk_storage: NO_LIMIT,
            ..JetStreamClaims::default()
        };
        let limits = AccountLimits {
            subs: NO_LIMIT,
            payload: NO_LIMIT,
            conn: NO_LIMIT,
            leaf: NO_LIMIT,
            jetstream,
            ..AccountLimits::default()
        };
        let claims = AccountClaims { limits, ..AccountClaims::default() };
        Self { key: key.to_owned(), claims, ..Self::default() }
    }

    pub(super) fn from_jwt(jwt: Jwt) -> Self {
        let claims = match jwt.is_version_1 {
            true => Err("its JWT has version 1; upgrade it with `nsc upgrade-jwt`".to_owned()),
            false => jwt.claims().and_then(|claims| check_supported(&claims).map(|()| claims)),
        };
        let refusal = claims.as_ref().err().cloned();
        let validity = jwt.validity();
        let Jwt { subject: key, name, tags, .. } = jwt;
        let claims = claims.unwrap_or_default();
        Self { key, name, tags, validity, claims, refusal, ..Self::default() }
    }

    /// Fails if the account cannot be used at this time.
    pub(super) fn check(&self, unix_ms: i64) -> Result<(), String> {
        if let Some(reason) = &self.refusal {
            return Err(format!("{self} is not usable: {reason}"));
        }
        self.validity.check(unix_ms).map_err(|state| format!("{self} or its operator {state}"))
    }

    /// Returns `true` if a key can sign for the account.
    pub(super) fn has_signer(&self, issuer: &str) -> bool {
        let is_issuer = |own: &SigningKey| match own {
            SigningKey::Plain(key) | SigningKey::Scoped { key, .. } => key == issuer,
        };
        (issuer == self.key && !self.needs_signing_key)
            || self.claims.signing_keys.iter().any(is_issuer)
    }

    /// Returns the template of a scoped signing key.
    pub(super) fn template(&self, issuer: &str) -> Option<&Map<String, Value>> {
        self.claims.signing_keys.iter().find_map(|own| match own {
            SigningKey::Scoped { key, template, .. } if key == issuer => Some(template),
            SigningKey::Scoped { .. } | SigningKey::Plain(_) => None,
        })
    }

    /// Checks what can end a login later. `key` is the user's public key.
    pub(super) fn check_user(
        &self,
        key: &str,
        user: &AccountUser,
        unix_ms: i64,
    ) -> Result<(), String> {
        self.check(unix_ms)?;
        if !self.has_signer(&user.issuer) {
            Err(format!("its issuer {} is not a signing key of {self}", user.issuer))
        } else if self.claims.revocations.contains(key, user.issued_at) {
            Err(format!("{self} has revoked it"))
        } else if user.is_bearer && self.claims.limits.disallow_bearer {
            Err(format!("{self} does not allow bearer tokens"))
        } else {
            Ok(())
        }
    }

    /// Returns a digest of the settings from which the identity of a user is derived. The limit on
    /// connections is left out, because it matters only at a login.
    pub(super) fn digest(&self, user: &AccountUser) -> u64 {
        let AccountClaims { limits, default_permissions, .. } = &self.claims;
        let settings = json!([
            self.tenant,
            self.validity.end_ms,
            [limits.subs, limits.payload],
            self.has_jetstream(),
            self.template(&user.issuer).map(|template| (template, &self.name, &self.tags)),
            (!user.has_permissions).then_some(default_permissions),
        ]);
        let digest = Sha256::digest(settings.to_string());
        digest.iter().take(8).fold(0, |number, byte| number << 8 | u64::from(*byte))
    }

    /// Returns the tiers in which the account can store messages.
    fn tiers(&self) -> impl Iterator<Item = &JetStreamClaims> {
        let limits = &self.claims.limits;
        let all = limits.tiered_limits.values().chain([&limits.jetstream]);
        all.filter(|tier| tier.mem_storage != 0 || tier.disk_storage != 0)
    }

    pub(super) fn has_jetstream(&self) -> bool {
        self.tiers().next().is_some()
    }

    /// Returns the limits on the streams of the tenant, if they differ from those of the server. All
    /// streams have the same number of replicas, so the lowest limits of all tiers apply.
    pub(super) fn stream_limits(&self, server: &StreamLimits) -> Option<StreamLimits> {
        let is_disabled = !self.has_jetstream() || server.disabled_tenants.contains(&self.tenant);
        let disabled_tenants = if is_disabled { vec![self.tenant.clone()] } else { Vec::new() };
        let base = StreamLimits { disabled_tenants: Vec::new(), ..server.clone() };
        let mut limits = StreamLimits { disabled_tenants, ..base.clone() };

        // Zero is a limit only for storage.
        let positive = |value| limit(value).filter(|value| *value > 0);
        for tier in self.tiers() {
            lower(&mut limits.memory_bytes, limit(tier.mem_storage));
            lower(&mut limits.disk_bytes, limit(tier.disk_storage));
            lower(&mut limits.streams, positive(tier.streams));
            lower(&mut limits.consumers, positive(tier.consumer));
            lower(&mut limits.memory_stream_bytes, positive(tier.mem_max_stream_bytes));
            lower(&mut limits.disk_stream_bytes, positive(tier.disk_max_stream_bytes));
            let pending = positive(tier.max_ack_pending).and_then(|max| u32::try_from(max).ok());
            lower(&mut limits.max_pending, pending);
            limits.requires_max_bytes |= tier.max_bytes_required;
        }

        (limits != base).then_some(limits)
    }
}

/// Lowers a limit to `other` if that is stricter. `None` means unlimited.
fn lower<T: Copy + Ord>(current: &mut Option<T>, other: Option<T>) {
    if let Some(other) = other
        && current.is_none_or(|value| other < value)
    {
        *current = Some(other);
    }
}

/// Returns the name of the first claim that is unknown and could be a restriction.
fn unknown_claim(claims: &AccountClaims) -> Option<&String> {
    let of_account = claims.other.keys().filter(|name| !INFORMATIONAL.contains(&name.as_str()));
    let of_exports = claims
        .exports
        .iter()
        .flat_map(|export| export.other.keys())
        .filter(|name| !INFORMATIONAL_OF_EXPORT.contains(&name.as_str()));
    let tiers = claims.limits.tiered_limits.values().chain([&claims.limits.jetstream]);
    let of_tiers = tiers.flat_map(|tier| tier.unknown.keys());
    of_account.chain(of_exports).chain(of_tiers).next()
}

/// Fails if the server would have to ignore a claim, or if the account exceeds its own limits.
fn check_supported(claims: &AccountClaims) -> Result<(), String> {
    let AccountClaims { limits, imports, exports, .. } = claims;
    if let Some(name) = unknown_claim(claims) {
        return Err(format!("the server does not support the claim {name:?}"));
    }

    let has_unknown_scope = claims.signing_keys.iter().any(|key| match key {
        SigningKey::Scoped { kind, .. } => kind != "user_scope",
        SigningKey::Plain(_) => false,
    });
    let has_callout =
        claims.authorization.get("auth_users").is_some_and(|users| *users != json!([]));
    let unsupported = [
        (has_unknown_scope, "the kind of a scoped signing key"),
        (has_callout, "auth callout"),
        (!claims.mappings.is_empty(), "subject mappings"),
        (limits.data > 0, "the limit `data`"),
    ];
    if let Some((_, feature)) = unsupported.into_iter().find(|(is_used, _)| *is_used) {
        return Err(format!("the server does not support {feature}"));
    }

    let exceeds = |max, count: usize| limit(max).is_some_and(|max| count as u64 > max);
    let mut tokens = exports.iter().flat_map(|export| export.subject.split('.'));
    // The claim `wildcards` applies only to an account whose exports are limited.
    let forbids_wildcards = limits.exports != NO_LIMIT && !limits.wildcards;
    if exceeds(limits.imports, imports.len())
        || exceeds(limits.exports, exports.len())
        || (forbids_wildcards && tokens.any(|token| matches!(token, "*" | ">")))
    {
        return Err("its imports or exports exceed its limits".to_owned());
    }
    Ok(())
}
