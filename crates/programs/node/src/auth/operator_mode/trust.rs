//! Reads the operators and accounts of `[operator_mode]`.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

use config::OperatorModeConfig;
use nkeys::KeyPairType;
use security::TenantName;

use super::account::Account;
use super::claims::{Jwt, OperatorClaims, Validity, is_key};
use crate::auth::AuthConfigError;

/// Maximum size of the file of an operator JWT or an account JWT.
const JWT_FILE_BYTES_MAX: u64 = 1 << 20;
/// Maximum depth of the directories in which account JWTs are searched.
const DIRECTORY_DEPTH_MAX: usize = 5;

/// The accounts that are trusted, and the settings of their logins.
#[derive(Debug, Default)]
pub(super) struct Trust {
    pub(super) is_enabled: bool,
    /// By public key.
    pub(super) accounts: BTreeMap<String, Account>,
    /// The server's JetStream domain, or empty.
    pub(super) domain: String,
}

/// A key that can issue accounts.
#[derive(Clone, Copy, Debug, Default)]
struct OperatorKey {
    validity: Validity,
    /// Its accounts must issue users with signing keys.
    is_strict: bool,
}

impl Trust {
    /// Validates the section, reads its JWTs and gives each account a tenant. An untrusted account
    /// causes only a warning. `domain` is the server's JetStream domain.
    pub(super) fn read(config: &OperatorModeConfig, domain: &str) -> Result<Self, AuthConfigError> {
        let is_enabled = !config.operators.is_empty() || !config.account_keys.is_empty();
        if !is_enabled && !config.accounts.is_empty() {
            let message =
                "no account is trusted; set operator_mode.operators or operator_mode.account_keys";
            return Err(AuthConfigError::new("operator_mode.accounts", message));
        }
        if !config.account_keys.iter().all(|key| is_key(key, &KeyPairType::Account)) {
            let message = "expected public keys of accounts (56 characters, starting with A)";
            return Err(AuthConfigError::new("operator_mode.account_keys", message));
        }

        let error = |key| move |message: String| AuthConfigError::new(key, &message);
        let operators =
            operator_keys(&config.operators).map_err(error("operator_mode.operators"))?;
        let jwts = account_jwts(&config.accounts).map_err(error("operator_mode.accounts"))?;
        let mut accounts = trusted_accounts(jwts, &operators, &config.account_keys);
        assign_tenants(&mut accounts, &config.tenants).map_err(error("operator_mode.tenants"))?;
        for account in accounts.values() {
            if let Some(reason) = &account.refusal {
                tracing::warn!("the users of {account} cannot log in: {reason}");
            }
        }

        let domain = domain.to_owned();
        Ok(Self { is_enabled, accounts, domain })
    }
}

/// Decodes an item of the configuration that is a JWT or the path of one.
fn read_item(item: &str) -> Result<Jwt, String> {
    // Every JWT starts with the Base64 encoding of `{"`.
    if item.starts_with("eyJ") {
        return Jwt::verify(item).map_err(|reason| format!("an inline JWT is invalid: {reason}"));
    }
    if item.starts_with('S') && nkeys::KeyPair::from_seed(item).is_ok() {
        return Err("an item is a private seed; use the public key".to_owned());
    }
    read_file(Path::new(item))
}

/// Reads a JWT. Its file can have the lines with dashes that `nsc` puts around it.
fn read_file(path: &Path) -> Result<Jwt, String> {
    let failed = |reason: &str| format!("failed to read the JWT {}: {reason}", path.display());
    let metadata = fs::metadata(path).map_err(|error| failed(&error.to_string()))?;
    if !metadata.is_file() || metadata.len() > JWT_FILE_BYTES_MAX {
        return Err(failed("expected a file of at most 1 MiB"));
    }
    let text = fs::read_to_string(path).map_err(|error| failed(&error.to_string()))?;
    let line = text.lines().map(str::trim).find(|line| line.starts_with("eyJ"));
    Jwt::verify(line.unwrap_or_default()).map_err(failed)
}

/// Adds the JWTs below a directory. The users in a store of `nsc` can be many, and are not needed.
fn read_directory(directory: &Path, depth: usize, jwts: &mut Vec<Jwt>) -> Result<(), String> {
    let failed = |error| format!("failed to read the directory {}: {error}", directory.display());
    let is_account = directory.parent().is_some_and(|parent| parent.ends_with("accounts"));
    for entry in fs::read_dir(directory).map_err(failed)? {
        let entry = entry.map_err(failed)?;
        let name = entry.file_name();
        let path = entry.path();
        if name.as_encoded_bytes().starts_with(b".") || (is_account && name == "users") {
            continue;
        }

        if path.is_dir() && depth < DIRECTORY_DEPTH_MAX {
            read_directory(&path, depth + 1, jwts)?;
        } else if path.extension().is_some_and(|extension| extension == "jwt") {
            let jwt = read_file(&path)?;
            if is_account_jwt(&jwt) {
                jwts.push(jwt);
            }
        }
    }
    Ok(())
}

fn is_account_jwt(jwt: &Jwt) -> bool {
    jwt.kind == "account" && is_key(&jwt.subject, &KeyPairType::Account)
}

/// Returns the keys that can issue accounts. An item is a public key, a JWT or the path of one.
fn operator_keys(items: &[String]) -> Result<BTreeMap<String, OperatorKey>, String> {
    let mut keys = BTreeMap::new();
    for item in items {
        if is_key(item, &KeyPairType::Operator) {
            keys.entry(item.clone()).or_default();
            continue;
        }

        let jwt = read_item(item)?;
        let claims: OperatorClaims = jwt.claims()?;
        let is_self_signed = jwt.issuer == jwt.subject || claims.signing_keys.contains(&jwt.issuer);
        if jwt.kind != "operator" || !is_self_signed {
            return Err(format!("the JWT of {:?} is not that of an operator", jwt.name));
        }

        let key =
            OperatorKey { validity: jwt.validity(), is_strict: claims.strict_signing_key_usage };
        keys.extend(claims.signing_keys.into_iter().map(|signer| (signer, key)));
        // A strict operator issues accounts only with its signing keys.
        if !key.is_strict {
            keys.insert(jwt.subject, key);
        }
    }
    Ok(keys)
}

fn account_jwts(items: &[String]) -> Result<Vec<Jwt>, String> {
    let mut jwts = Vec::new();
    for item in items {
        if Path::new(item).is_dir() {
            read_directory(Path::new(item), 0, &mut jwts)?;
            continue;
        }
        let jwt = read_item(item)?;
        if !is_account_jwt(&jwt) {
            return Err(format!("the JWT of {:?} is not that of an account", jwt.name));
        }
        jwts.push(jwt);
    }
    Ok(jwts)
}

/// Returns the accounts. Of several JWTs for one account, the latest trusted one counts.
/// An account with only untrusted JWTs is included with the reason for its refusal. One in
/// `account_keys` without a JWT has no limits.
fn trusted_accounts(
    mut jwts: Vec<Jwt>,
    operators: &BTreeMap<String, OperatorKey>,
    account_keys: &[String],
) -> BTreeMap<String, Account> {
    let trusted_issuer = |jwt: &Jwt| {
        if let Some(operator) = operators.get(&jwt.issuer) {
            return Some(*operator);
        }
        // An account in `account_keys` can issue its own JWT.
        let is_listed = jwt.issuer == jwt.subject && account_keys.contains(&jwt.subject);
        is_listed.then(OperatorKey::default)
    };
    // The JWT that counts comes last, so it replaces the others below.
    jwts.sort_by_key(|jwt| (trusted_issuer(jwt).is_some(), jwt.issued_at));

    let listed = account_keys.iter().map(|key| (key.clone(), Account::without_limits(key)));
    let mut accounts: BTreeMap<_, _> = listed.collect();
    for jwt in jwts {
        let operator = trusted_issuer(&jwt);
        let issuer = jwt.issuer.clone();
        let mut account = Account::from_jwt(jwt);
        if let Some(operator) = operator {
            account.validity = account.validity.and(operator.validity);
            account.needs_signing_key = operator.is_strict;
        } else {
            account.refusal =
                Some(format!("its issuer {issuer} is not in operator_mode.operators"));
        }
        accounts.insert(account.key.clone(), account);
    }
    accounts
}

/// Gives each account its own tenant: the one that `items` map it to, or one named after its key.
fn assign_tenants(
    accounts: &mut BTreeMap<String, Account>,
    items: &[String],
) -> Result<(), String> {
    let mut mapped = BTreeMap::new();
    for item in items {
        let invalid =
            "expected items such as \"ABC... -> fleet\", with the public key of an account";
        let (key, tenant) = item.split_once("->").ok_or(invalid)?;
        let key = key.trim();
        let tenant = tenant.trim();
        if !is_key(key, &KeyPairType::Account) || security::check_name(tenant).is_err() {
            return Err(invalid.to_owned());
        }

        if mapped.insert(key, TenantName::from_grant_name(tenant)).is_some() {
            return Err(format!("the account {key} is listed twice"));
        }
    }

    let mut used = BTreeSet::new();
    for (key, account) in accounts {
        let tenant = mapped.get(key.as_str()).cloned().unwrap_or_else(|| key.as_str().into());
        if !used.insert(tenant.clone()) {
            return Err(format!("{account} has the tenant of another account; give each its own"));
        }
        account.tenant = tenant;
    }
    Ok(())
}
