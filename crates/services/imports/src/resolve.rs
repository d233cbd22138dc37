//! Decides which imports are permitted, by the rules of nats-server.

use std::collections::{HashMap, HashSet};
use std::time::Duration;

use model::filter::Filter;
use security::TenantName;

use crate::mapping::{self, Mapping};
use crate::rules::{Export, Import, Kind, ResponseType, Rules};

/// Maximum number of imports of all tenants.
const IMPORTS_MAX: usize = 10_000;

/// The reason why an import has no effect.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Rejection {
    /// A subject is malformed. Contains the reason.
    #[error("{0}")]
    Invalid(String),
    /// No export contains all subjects of the import.
    #[error("the other tenant has no export of this kind that contains the subject; add one")]
    NotExported,
    /// The export is private, or the subject has another account at the token position.
    #[error("the export does not admit this tenant; check its importers or its token position")]
    NotPermitted,
    /// The import is a service of the JetStream API.
    #[error("the JetStream API cannot be imported; import the subjects of a stream instead")]
    JetStreamApi,
    /// The tenant has the same import already.
    #[error("the tenant has the same import already; remove one of them")]
    Duplicate,
    /// Imports lead the messages back to where they came from.
    #[error("the import forms a cycle with other imports; use subjects that do not overlap")]
    Cycle,
    /// The server has too many imports.
    #[error("the server has {IMPORTS_MAX} imports already; combine some with wildcards")]
    TooMany,
}

/// A permitted import, with the settings of its export.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Route {
    pub(crate) mapping: Mapping,
    pub(crate) response_type: ResponseType,
    pub(crate) response_threshold: Duration,
}

impl Export {
    /// Checks the subject.
    ///
    /// # Errors
    ///
    /// Returns the reason why the subject is malformed.
    pub fn check(&self) -> Result<(), String> {
        mapping::filter(&self.subject).map(drop)
    }
}

/// Checks that all imports are permitted.
///
/// # Errors
///
/// Returns the index of the first import that is not, and the reason.
pub fn check(rules: &Rules) -> Result<(), (usize, Rejection)> {
    let mut all = resolve(rules).into_iter().enumerate();
    all.try_for_each(|(index, route)| route.map(drop).map_err(|reason| (index, reason)))
}

/// Returns the result for each import. Of the imports that form a cycle, the last is rejected.
pub(crate) fn resolve(rules: &Rules) -> Vec<Result<Route, Rejection>> {
    let mut resolver = Resolver::default();
    for export in rules.exports.iter().filter(|export| export.check().is_ok()) {
        resolver.exports.entry((&export.tenant, export.kind)).or_default().push(export);
    }
    rules.imports.iter().map(|import| resolver.add(import)).collect()
}

#[derive(Default)]
struct Resolver<'a> {
    exports: HashMap<(&'a TenantName, Kind), Vec<&'a Export>>,
    /// The permitted imports with their destination tenants, by their source tenant.
    permitted: HashMap<(&'a TenantName, Kind), Vec<(&'a TenantName, Mapping)>>,
    /// The importer, the exporter and the source subject of each permitted import.
    keys: HashSet<(&'a TenantName, &'a TenantName, Kind, Filter)>,
}

impl<'a> Resolver<'a> {
    /// Checks an import against the exports and the earlier imports, and notes it if it is
    /// permitted.
    fn add(&mut self, import: &'a Import) -> Result<Route, Rejection> {
        if self.keys.len() >= IMPORTS_MAX {
            return Err(Rejection::TooMany);
        }
        let mapping = Mapping::new(import).map_err(Rejection::Invalid)?;
        let export = self.export_for(import)?;
        if import.kind == Kind::Service && import.subject.starts_with("$JS.") {
            return Err(Rejection::JetStreamApi);
        }
        if self.forms_cycle(import, &mapping) {
            return Err(Rejection::Cycle);
        }

        let key = (&import.tenant, &import.from, import.kind, mapping.source.clone());
        let is_new = self.keys.insert(key);
        if !is_new {
            return Err(Rejection::Duplicate);
        }

        let (source, destination) = import.source_and_destination();
        let others = self.permitted.entry((source, import.kind)).or_default();
        others.push((destination, mapping.clone()));
        let response_type = export.response_type;
        let response_threshold = export.threshold();
        Ok(Route { mapping, response_type, response_threshold })
    }

    /// Returns the export that admits an import. Only the most specific exports decide, so that a
    /// private export keeps its restriction inside a public one.
    fn export_for(&self, import: &'a Import) -> Result<&'a Export, Rejection> {
        let all = self.exports.get(&(&import.from, import.kind)).into_iter().flatten();
        let matching: Vec<&'a Export> =
            all.copied().filter(|export| contains(&export.subject, &import.subject)).collect();
        let is_most_specific = |export: &Export| {
            let mut others = matching.iter().filter(|other| other.subject != export.subject);
            !others.any(|other| contains(&export.subject, &other.subject))
        };

        match matching.iter().find(|export| admits(export, import) && is_most_specific(export)) {
            Some(&export) => Ok(export),
            None if matching.is_empty() => Err(Rejection::NotExported),
            None => Err(Rejection::NotPermitted),
        }
    }

    /// Returns `true` if imports of the same kind can lead from the destination back to the source.
    fn forms_cycle(&self, import: &'a Import, mapping: &Mapping) -> bool {
        let (source, destination) = import.source_and_destination();
        let mut open = vec![(destination, &mapping.destination)];
        let mut seen = HashSet::new();
        while let Some((tenant, subjects)) = open.pop() {
            if tenant == source && subjects.overlaps(&mapping.source) {
                return true;
            }
            let onward = self.permitted.get(&(tenant, import.kind)).into_iter().flatten();
            for (to, next) in onward.filter(|(_, next)| subjects.overlaps(&next.source)) {
                if seen.insert((*to, &next.destination)) {
                    open.push((*to, &next.destination));
                }
            }
        }
        false
    }
}

fn admits(export: &Export, import: &Import) -> bool {
    if let Some(position) = export.account_token_position {
        let token = position.checked_sub(1).and_then(|at| import.subject.split('.').nth(at));
        // A tenant can have the name of a wildcard.
        return token.filter(|token| !matches!(*token, "*" | ">")) == Some(import.account_name());
    }
    let is_listed = export.importers.as_ref().is_none_or(|all| all.contains(&import.tenant));
    is_listed || import.is_activated
}

/// Returns `true` if `outer` matches every subject that `inner` matches. Both must be valid.
fn contains(outer: &str, inner: &str) -> bool {
    let mut tokens = inner.split('.');
    for expected in outer.split('.') {
        match (expected, tokens.next()) {
            (">", Some(_)) => return true,
            ("*", Some(token)) if token != ">" => {}
            (_, token) if token == Some(expected) => {}
            _ => return false,
        }
    }
    tokens.next().is_none()
}

#[cfg(test)]
mod tests {

    use super::*;

    fn export(tenant: &str, subject: &str) -> Export {
        Export { tenant: tenant.into(), subject: subject.to_owned(), ..Export::default() }
    }

    fn import(tenant: &str, from: &str, subject: &str, to: &str) -> Import {
        let [subject, to] = [subject, to].map(str::to_owned);
        Import { tenant: tenant.into(), from: from.into(), subject, to, ..Import::default() }
    }

    fn rejection(exports: &[Export], imports: &[Import]) -> Option<(usize, Rejection)> {
        check(&Rules { exports: exports.to_vec(), imports: imports.to_vec() }).err()
    }

    #[test]
    fn import_needs_an_export_that_contains_it() {
        let exports = [export("a", "x.*"), export("c", ">")];
        assert_eq!(rejection(&exports, &[import("b", "a", "x.y", "")]), None);
        let service = Import { kind: Kind::Service, ..import("b", "a", "x.y", "") };
        let others = ["x.>", "x", "x.y.z", "*.y", ">"].map(|it| import("b", "a", it, ""));
        for import in others.into_iter().chain([service]) {
            assert_eq!(rejection(&exports, &[import]), Some((0, Rejection::NotExported)));
        }
    }

    #[test]
    fn most_specific_export_decides_who_can_import() {
        let exports = [
            export("a", ">"),
            Export { importers: Some(vec!["b".into()]), ..export("a", "private.>") },
            Export { account_token_position: Some(2), ..export("a", "own.*.>") },
        ];
        let activated = |subject| Import { is_activated: true, ..import("c", "a", subject, "") };
        for (import, is_admitted) in [
            (import("b", "a", "private.x", ""), true),
            (import("c", "a", "private.x", ""), false),
            (activated("private.x"), true),
            (import("c", "a", "own.c.>", ""), true),
            (import("", "a", "own.$G.>", ""), true),
            (import("c", "a", "own.b.>", ""), false),
            (import("*", "a", "own.*.>", ""), false),
            (activated("own.*.>"), false),
        ] {
            let expected = (!is_admitted).then_some((0, Rejection::NotPermitted));
            assert_eq!(rejection(&exports, std::slice::from_ref(&import)), expected, "{import:?}");
        }
    }

    #[test]
    fn import_is_rejected_when_it_closes_a_cycle_or_repeats() {
        let exports = ["a", "b", "c"].map(|tenant| export(tenant, ">"));
        let with = |last| [import("b", "a", "x.*", "y.*"), import("c", "b", "y.1", "z"), last];
        assert_eq!(rejection(&exports, &with(import("a", "c", "z", "w"))), None);
        let cycle = with(import("a", "c", "z", "x.1"));
        assert_eq!(rejection(&exports, &cycle), Some((2, Rejection::Cycle)));
        let own = [import("a", "a", "x", "")];
        assert_eq!(rejection(&exports, &own), Some((0, Rejection::Cycle)));
        let repeated = with(import("c", "b", "y.1", "w"));
        assert_eq!(rejection(&exports, &repeated), Some((2, Rejection::Duplicate)));
    }
}
