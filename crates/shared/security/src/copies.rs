//! Extends denies to the subjects that the server has chosen for its own copies (ADR 161).
//!
//! Such a subject, like that of a rule's dead letters, has *origins*: the subjects, streams, queues and
//! exchanges whose messages are copied there. A deny for consuming an origin is compiled into a deny
//! for the subject, so it applies on every path, and no path needs its own lookup.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::memory::heap_bytes;
use crate::pattern::{Glob, STATE_STEPS};
use crate::rule::{CHECK_STEPS_MAX, Rule};
use crate::{Action, Actions, ResourceKind, Symbol};

/// Maximum number of steps for comparing the denies of one client with the origins, which is a few
/// milliseconds. Each origin that is left then counts as denied.
const STEPS_MAX: usize = 8 * CHECK_STEPS_MAX;

/// The kinds of resources whose denies follow a copy.
const ORIGIN_KINDS: [ResourceKind; 4] =
    [ResourceKind::Subject, ResourceKind::Stream, ResourceKind::Queue, ResourceKind::Exchange];

/// Something whose messages the server copies.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Origin {
    /// The subjects of a filter.
    Subjects {
        /// The filter.
        filter: Vec<Symbol>,
        /// `true` if its leading wildcard matches neither `$...` nor `_INBOX`.
        skips_private: bool,
    },
    /// A stream, a queue or an exchange, with the name that grants use.
    Resource(ResourceKind, Vec<u8>),
    /// Origins that were too many to list. Every deny for consuming applies.
    Unknown,
}

impl Origin {
    fn len(&self) -> usize {
        match self {
            Self::Subjects { filter, .. } => filter.len(),
            Self::Resource(_, name) => name.len(),
            Self::Unknown => 0,
        }
    }

    /// Returns `true` if the glob of a deny for this kind of resource covers a part of the origin, or
    /// if `steps` has reached its limit.
    fn is_denied_by(&self, kind: ResourceKind, glob: &Glob, steps: &mut usize) -> bool {
        let has_common_prefix = match self {
            Self::Subjects { filter, skips_private } => {
                let prefix = glob.prefix();
                let is_private = prefix.starts_with(b"$") || prefix.starts_with(b"_INBOX/");
                let is_in_scope = !(*skips_private && is_private);
                kind == ResourceKind::Subject && is_in_scope && glob.agrees_with_prefix(filter)
            }
            Self::Resource(own_kind, name) => *own_kind == kind && name.starts_with(glob.prefix()),
            Self::Unknown => true,
        };

        *steps += 1;
        if has_common_prefix {
            *steps += (glob.steps() + STATE_STEPS) * self.len();
        }
        if *steps > STEPS_MAX {
            return true;
        }

        has_common_prefix
            && match self {
                Self::Subjects { filter, .. } => glob.overlaps(filter),
                Self::Resource(_, name) => glob.matches(name),
                Self::Unknown => true,
            }
    }
}

/// Returns the rules that deny consuming an origin, each with the kind of its resources.
fn consume_denies<'a, I>(
    denies_of: impl Fn(ResourceKind) -> I,
) -> impl Iterator<Item = (ResourceKind, &'a Rule)>
where
    I: Iterator<Item = &'a Rule>,
{
    let with_kind = move |kind| denies_of(kind).map(move |rule| (kind, rule));
    let all = ORIGIN_KINDS.into_iter().flat_map(with_kind);
    all.filter(|(_, rule)| rule.actions.has(Action::Consume))
}

/// Returns `true` if one of the rules from `denies_of` denies consuming one of the origins.
pub(crate) fn is_any_denied<'a, I: Iterator<Item = &'a Rule>>(
    origins: &[Origin],
    denies_of: impl Fn(ResourceKind) -> I,
) -> bool {
    let mut steps = 0;
    consume_denies(denies_of).any(|(kind, rule)| {
        rule.globs()
            .any(|glob| origins.iter().any(|origin| origin.is_denied_by(kind, glob, &mut steps)))
    })
}

#[derive(Debug)]
struct CopySubject {
    /// It has one element. The rules of all clients share it.
    globs: Arc<[Glob]>,
    origins: Vec<Origin>,
}

/// The subjects of a tenant's copies, with their origins.
#[derive(Debug, Default)]
pub(crate) struct CopySubjects {
    by_filter: BTreeMap<Vec<Symbol>, CopySubject>,
    /// The number of origins of all subjects.
    origins: usize,
    /// The estimated memory in bytes.
    memory: usize,
}

impl CopySubjects {
    pub(crate) fn origins(&self) -> usize {
        self.origins
    }

    pub(crate) fn memory(&self) -> usize {
        self.memory
    }

    /// Adds an origin to the subjects of a filter. Returns `false` if they have it already.
    pub(crate) fn add(&mut self, filter: &[Symbol], origin: &Origin) -> bool {
        let subject = self.by_filter.entry(filter.to_vec()).or_insert_with(|| {
            let glob = Glob::of_filter(filter, ResourceKind::Subject.separator());
            CopySubject { globs: Arc::new([glob]), origins: Vec::new() }
        });
        if subject.origins.contains(origin) {
            return false;
        }

        // Most subjects have one origin, so each origin is charged for its subject too.
        let symbols = 2 * filter.len() + origin.len();
        let fixed_bytes = size_of::<(CopySubject, Glob, Origin)>();
        self.memory += heap_bytes(symbols * size_of::<Symbol>()) + 2 * fixed_bytes;
        subject.origins.push(origin.clone());
        self.origins += 1;
        true
    }

    /// Returns the denies for subjects that follow from the rules of `denies_of`. Each repeats one of
    /// these rules for consuming, and lists the subjects that it denies in [`Rule::captured`].
    pub(crate) fn inherited_denies<'a, I: Iterator<Item = &'a Rule>>(
        &'a self,
        denies_of: impl Fn(ResourceKind) -> I,
    ) -> Vec<Rule> {
        let mut denies = consume_denies(denies_of).peekable();
        if self.by_filter.is_empty() || denies.peek().is_none() {
            return Vec::new();
        }

        let mut permitted: Vec<&CopySubject> = self.by_filter.values().collect();
        let mut steps = 0;
        let mut inherited = Vec::new();
        for (kind, rule) in denies {
            // A denied subject can be the origin of further copies, so it is compared too.
            let mut unexamined: Vec<_> = rule.globs().map(|glob| (kind, glob)).collect();
            let mut denied = Vec::new();
            while let Some((kind, glob)) = unexamined.pop() {
                permitted.retain(|subject| {
                    let mut origins = subject.origins.iter();
                    let is_denied = origins.any(|own| own.is_denied_by(kind, glob, &mut steps));
                    if is_denied {
                        unexamined.push((ResourceKind::Subject, &subject.globs[0]));
                        denied.push(subject.globs.clone());
                    }
                    !is_denied
                });
            }

            if let Some(first) = denied.pop() {
                let consume = Actions::of([Action::Consume]);
                let of_first = Rule::new(&rule.grant, consume, first[0].clone(), &rule.source);
                inherited.push(Rule { captured: denied, ..of_first });
            }
        }
        inherited
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{AccessPolicy, Identity, Permissions, PermissionsCompiler};

    fn symbols(subject: &str) -> Vec<Symbol> {
        subject.bytes().map(Symbol::Byte).collect()
    }

    fn subject(name: &str) -> Origin {
        Origin::Subjects { filter: symbols(name), skips_private: false }
    }

    fn compile(copies: &[(&str, Origin)], denies: &[String]) -> Permissions {
        let mut compiler = PermissionsCompiler::new("", <[u8]>::to_vec);
        for (copy, origin) in copies {
            assert!(compiler.add_origin(&symbols(copy), origin));
        }
        let grants = denies.iter().map(|deny| deny.parse().expect("a grant")).collect();
        let identity = Identity { builtin: false, grants, ..Identity::builtin("eve") };
        AccessPolicy::default().compile_with(&compiler, &identity, b"", None)
    }

    fn is_denied(permissions: &Permissions, action: Action, subject: &str) -> bool {
        permissions.denies(action, ResourceKind::Subject, subject.as_bytes())
    }

    #[test]
    fn deny_reaches_the_copies_of_its_resources_and_their_copies() {
        let everything = Origin::Subjects { filter: vec![Symbol::Any], skips_private: true };
        let copies = [
            ("a", subject("b")),
            ("b", subject("secret/x")),
            ("c", Origin::Resource(ResourceKind::Queue, b"jobs".to_vec())),
            ("d", everything),
            ("e", Origin::Unknown),
        ];
        for (deny, expected) in [
            ("deny all subject secret/**", "abde"),
            ("deny consume stream secret.x", "abde"),
            ("deny consume queue jobs", "cde"),
            ("deny consume subject other/**", "de"),
            ("deny publish subject secret/**", ""),
        ] {
            let permissions = compile(&copies, &[deny.to_owned()]);
            let names = copies.iter().map(|(name, _)| *name);
            let denied = names.filter(|name| is_denied(&permissions, Action::Consume, name));
            assert_eq!(denied.collect::<String>(), expected, "{deny}");
            assert!(!is_denied(&permissions, Action::Publish, "b"), "{deny}");
        }

        let permissions = compile(&copies[..4], &["deny consume subject $SYS/**".to_owned()]);
        assert!(!is_denied(&permissions, Action::Consume, "d"));
    }

    #[test]
    fn copies_are_denied_when_the_comparison_is_too_costly() {
        let copies = [("copy", subject(&"a".repeat(1_000)))];
        for (count, expected) in [(2, false), (500, true)] {
            let denies: Vec<_> =
                (0..count).map(|number| format!("deny consume subject *b{number}*")).collect();
            assert_eq!(is_denied(&compile(&copies, &denies), Action::Consume, "copy"), expected);
        }
    }
}
