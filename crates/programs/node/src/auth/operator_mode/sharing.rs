//! Converts the exports and imports of the accounts to the rules between tenants (ADR 130), and
//! verifies activation tokens.

use std::time::Duration;

use imports::{Export, Import, Kind, Registry, ResponseType, Rules, Source};

use super::account::Account;
use super::claims::{ActivationClaims, ExportClaims, ExportKind, ImportClaims, Jwt, Validity};
use super::trust::Trust;

/// Declares the rules of the accounts that are valid now. Returns the next time at which an account
/// or an activation token starts or ends, in Unix milliseconds.
pub(super) fn declare(registry: &Registry, trust: &Trust, unix_ms: i64) -> Option<i64> {
    let mut rules = Rules::default();
    let mut validities = Vec::new();
    for account in trust.accounts.values() {
        let claims = &account.claims;
        // An account that is not valid yet counts too, because its start changes the rules.
        if !claims.exports.is_empty() || !claims.imports.is_empty() {
            validities.push(account.validity);
        }
        if account.check(unix_ms).is_err() {
            continue;
        }

        rules.exports.extend(claims.exports.iter().map(|export| to_export(account, export)));
        rules.imports.extend(imports_of(account, trust, unix_ms, &mut validities));
    }

    registry.declare(Source::AccountJwts, rules);
    validities.into_iter().filter_map(|validity| validity.next_change(unix_ms)).min()
}

/// Returns the imports of an account from known exporters. Adds the period of each verified
/// activation token to `validities`, even if the token is not valid now.
fn imports_of(
    account: &Account,
    trust: &Trust,
    unix_ms: i64,
    validities: &mut Vec<Validity>,
) -> Vec<Import> {
    let mut imports = Vec::new();
    for claims in &account.claims.imports {
        let Some(exporter) = trust.accounts.get(&claims.account) else {
            let subject = &claims.subject;
            let key = &claims.account;
            tracing::warn!("{account} cannot import {subject:?}: the account {key:?} is not known");
            continue;
        };

        let mut import = to_import(account, exporter, claims);
        if !claims.token.is_empty() {
            let validity = activation(account, exporter, claims, &import.subject);
            if let Ok(validity) = validity {
                validities.push(validity);
            }
            let checked = validity.and_then(|validity| validity.check(unix_ms));
            if let Err(state) = checked {
                let subject = &import.subject;
                tracing::warn!("the activation token of {account} for {subject:?} {state}");
            }
            import.is_activated = checked.is_ok();
        }
        imports.push(import);
    }
    imports
}

fn to_kind(kind: ExportKind) -> Kind {
    match kind {
        ExportKind::Stream => Kind::Stream,
        ExportKind::Service => Kind::Service,
    }
}

fn to_export(account: &Account, claims: &ExportClaims) -> Export {
    let position = claims.account_token_position;
    let threshold = claims.response_threshold;
    Export {
        tenant: account.tenant.clone(),
        kind: to_kind(claims.kind),
        subject: claims.subject.clone(),
        // With an empty list, a tenant can import only with an activation token.
        importers: claims.token_req.then(Vec::new),
        account_token_position: (position > 0).then_some(position),
        response_type: match claims.response_type.as_str() {
            "Stream" => ResponseType::Stream,
            "Chunked" => ResponseType::Chunked,
            _ => ResponseType::Singleton,
        },
        response_threshold: (threshold > 0).then(|| Duration::from_nanos(threshold)),
    }
}

fn to_import(account: &Account, exporter: &Account, claims: &ImportClaims) -> Import {
    let ImportClaims { subject, to, local_subject, .. } = claims;
    // For a service, the field `to` has the exporter's subject. For a stream, it has a prefix.
    let (subject, to, prefix) = match claims.kind {
        ExportKind::Service if !to.is_empty() => (to, subject, ""),
        ExportKind::Service | ExportKind::Stream => (subject, local_subject, to.as_str()),
    };
    Import {
        name: claims.name.clone(),
        tenant: account.tenant.clone(),
        account: account.key.clone(),
        kind: to_kind(claims.kind),
        from: exporter.tenant.clone(),
        subject: subject.clone(),
        to: to.clone(),
        prefix: prefix.to_owned(),
        is_activated: false,
    }
}

/// Verifies the activation token of an import of the exporter's `subject`, and returns the time in
/// which it is valid. The error, such as "is revoked", completes "the token ...".
fn activation(
    importer: &Account,
    exporter: &Account,
    import: &ImportClaims,
    subject: &str,
) -> Result<Validity, &'static str> {
    let jwt = Jwt::verify(&import.token).map_err(|_| "is malformed or has an invalid signature")?;
    let claims: ActivationClaims = jwt.claims().map_err(|_| "has unsupported claims")?;

    // A scoped signing key can issue only users, with the permissions of its template.
    let is_issued = jwt.kind == "activation"
        && jwt.account() == exporter.key
        && exporter.has_signer(&jwt.issuer)
        && exporter.template(&jwt.issuer).is_none();
    let is_revoked = |export: &ExportClaims| {
        export.kind == import.kind
            && contains(&export.subject, subject)
            && export.revocations.contains(&importer.key, jwt.issued_at)
    };

    if !is_issued {
        Err("is not issued by the exporter")
    } else if jwt.subject != importer.key {
        Err("is for another account")
    } else if claims.kind != import.kind || !contains(&claims.subject, subject) {
        Err("is for another subject")
    } else if exporter.claims.exports.iter().any(is_revoked) {
        Err("is revoked")
    } else {
        Ok(jwt.validity())
    }
}

/// Returns `true` if `outer` matches every subject that `inner` matches.
fn contains(outer: &str, inner: &str) -> bool {
    let mut rest = inner.split('.');
    for token in outer.split('.') {
        match (token, rest.next()) {
            (">", Some(_)) => return true,
            (_, Some(other)) if other == token || (token == "*" && other != ">") => {}
            _ => return false,
        }
    }
    rest.next().is_none()
}
