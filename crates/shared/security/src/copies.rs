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
use crate::{Action, Actions, Effect, Grant, ResourceKind, Symbol};

/// The number of steps for comparing the denies of one client with the origins, which is a few
/// milliseconds. All origins have equal shares, and a subject that has used up its shares is denied.
const STEPS_MAX: usize = 8 * CHECK_STEPS_MAX;
/// The smallest share of an origin, which the origins of other subjects cannot take away.
const ORIGIN_STEPS_MIN: usize = 1_024;

/// The kinds of resources whose denies follow a copy.
const ORIGIN_KINDS: [ResourceKind; 4] =
    [ResourceKind::Subject, ResourceKind::Stream, ResourceKind::Queue, ResourceKind::Exchange];

const SEPARATOR: Symbol = Symbol::Byte(b'/');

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

    /// Returns the tokens with which all subjects of the origin begin, or `None` if it has no subjects.
    fn leading_tokens(&self) -> Option<&[Symbol]> {
        match self {
            Self::Subjects { filter, .. } => {
                let wildcard = filter.iter().position(|symbol| !matches!(symbol, Symbol::Byte(_)));
                let literal = &filter[..wildcard.unwrap_or(filter.len())];
                Some(literal.strip_suffix(&[SEPARATOR]).unwrap_or(literal))
            }
            Self::Resource(..) | Self::Unknown => None,
        }
    }

    /// Returns `true` if the glob of a deny for this kind of resource covers a part of the origin, or
    /// if too few steps are left to find out.
    fn is_denied_by(&self, kind: ResourceKind, glob: &Glob, steps_left: &mut usize) -> bool {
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

        let compared = if has_common_prefix { self.len() } else { 0 };
        *steps_left = steps_left.saturating_sub(1 + (glob.steps() + STATE_STEPS) * compared);
        if *steps_left == 0 {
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

/// Returns `true` for a deny of the kind that copies inherit.
pub(crate) fn is_inherited_deny(grant: &Grant) -> bool {
    grant.effect == Effect::Deny
        && grant.actions.has(Action::Consume)
        && ORIGIN_KINDS.contains(&grant.kind)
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
    let mut steps = STEPS_MAX;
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
    pub(crate) fn origin_count(&self, filter: &[Symbol]) -> usize {
        self.by_filter.get(filter).map_or(0, |subject| subject.origins.len())
    }

    pub(crate) fn memory(&self) -> usize {
        self.memory
    }

    /// Adds an origin to a subject, whose filter has no wildcard. Returns `false` if it has it already.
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

        let mut comparison = Comparison::new(self);
        let mut inherited = Vec::new();
        for (kind, rule) in denies {
            let mut unexamined = Vec::new();
            for glob in rule.globs() {
                unexamined.extend(comparison.apply_deny(kind, glob));
            }

            // A denied subject can be the origin of further copies, so it is compared too.
            let mut denied = Vec::new();
            while let Some(subject) = unexamined.pop() {
                unexamined.extend(comparison.deny_copies_of(subject));
                denied.push(comparison.candidates[subject].subject.globs.clone());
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

/// A subject for copies during a [`Comparison`].
struct Candidate<'a> {
    filter: &'a [Symbol],
    subject: &'a CopySubject,
    steps_left: usize,
    is_denied: bool,
}

impl Candidate<'_> {
    /// Compares the origins with the glob of a deny. Returns `true` if it is the first to cover one.
    fn apply_deny(&mut self, kind: ResourceKind, glob: &Glob) -> bool {
        if self.is_denied {
            return false;
        }
        let mut origins = self.subject.origins.iter();
        self.is_denied = origins.any(|own| own.is_denied_by(kind, glob, &mut self.steps_left));
        self.is_denied
    }
}

/// Compares the denies of one client with all origins. Each subject has its own steps, so the subjects
/// of one user cannot make those of another too costly. Numbers are positions in `candidates`.
struct Comparison<'a> {
    candidates: Vec<Candidate<'a>>,
    /// Contains all candidates that are not denied.
    permitted: Vec<usize>,
    /// The candidates by the [`Origin::leading_tokens`] of their origins.
    by_origin: BTreeMap<&'a [Symbol], Vec<usize>>,
}

impl<'a> Comparison<'a> {
    fn new(copies: &'a CopySubjects) -> Self {
        let share = (STEPS_MAX / copies.origins.max(1)).max(ORIGIN_STEPS_MIN);
        let mut candidates = Vec::new();
        let mut by_origin = BTreeMap::<_, Vec<_>>::new();
        for (number, (filter, subject)) in copies.by_filter.iter().enumerate() {
            let steps_left = share * subject.origins.len();
            candidates.push(Candidate { filter, subject, steps_left, is_denied: false });
            for tokens in subject.origins.iter().filter_map(Origin::leading_tokens) {
                by_origin.entry(tokens).or_default().push(number);
            }
        }
        Self { permitted: (0..candidates.len()).collect(), candidates, by_origin }
    }

    /// Returns the further candidates that the glob of a deny covers.
    fn apply_deny(&mut self, kind: ResourceKind, glob: &Glob) -> Vec<usize> {
        deny_among(&mut self.candidates, &mut self.permitted, kind, glob)
    }

    /// Returns the further candidates that have a denied one as an origin. It costs no step of a
    /// candidate whose origins begin with other tokens.
    fn deny_copies_of(&mut self, denied: usize) -> Vec<usize> {
        let Candidate { filter, subject, .. } = self.candidates[denied];
        let is_token_end = |end: &usize| filter.get(*end).is_none_or(|next| *next == SEPARATOR);
        let glob = &subject.globs[0];

        let mut copies = Vec::new();
        for end in std::iter::once(0).chain((1..=filter.len()).filter(is_token_end)) {
            if let Some(numbers) = self.by_origin.get_mut(&filter[..end]) {
                copies.extend(deny_among(
                    &mut self.candidates,
                    numbers,
                    ResourceKind::Subject,
                    glob,
                ));
            }
        }
        copies
    }
}

/// Applies the glob of a deny to the candidates in `numbers`, and leaves only the permitted ones there.
/// Returns those that were not denied before.
fn deny_among(
    candidates: &mut [Candidate<'_>],
    numbers: &mut Vec<usize>,
    kind: ResourceKind,
    glob: &Glob,
) -> Vec<usize> {
    let mut denied = Vec::new();
    numbers.retain(|number| {
        let candidate = &mut candidates[*number];
        if candidate.apply_deny(kind, glob) {
            denied.push(*number);
        }
        !candidate.is_denied
    });
    denied
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{AccessPolicy, Identity, Permissions, PermissionsCompiler, TenantName};

    fn symbols(subject: &str) -> Vec<Symbol> {
        subject.bytes().map(Symbol::Byte).collect()
    }

    fn subject(name: &str) -> Origin {
        Origin::Subjects { filter: symbols(name), skips_private: false }
    }

    fn compile(copies: &[(&str, Origin)], denies: &[String]) -> Permissions {
        let mut compiler = PermissionsCompiler::new(&TenantName::DEFAULT, <[u8]>::to_vec);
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
    fn deny_reaches_a_copy_of_a_copy_through_wildcards() {
        let origin = |prefix, wildcard| Origin::Subjects {
            filter: [symbols(prefix), vec![wildcard]].concat(),
            skips_private: false,
        };
        let copies = [
            ("dead/a", subject("secret/x")),
            ("one", origin("dead/", Symbol::One)),
            ("rest", origin("dead", Symbol::Rest)),
            ("same", origin("dead/a", Symbol::Rest)),
        ];
        let permissions = compile(&copies, &["deny consume subject secret/**".to_owned()]);
        for (name, _) in copies {
            assert!(is_denied(&permissions, Action::Consume, name), "{name}");
        }
    }

    #[test]
    fn other_subjects_cannot_use_up_the_steps_of_a_subject() {
        let names: Vec<_> = (0..10_000).map(|number| format!("retry/{number}")).collect();
        let origins = [Origin::Unknown, subject(&"a".repeat(200))].into_iter().cycle();
        let mut copies: Vec<_> = names.iter().map(String::as_str).zip(origins).collect();
        copies.push(("retry/billing", subject("orders")));

        let permissions = compile(&copies, &["deny consume subject **/secret".to_owned()]);
        assert!(is_denied(&permissions, Action::Consume, "retry/0"));
        assert!(!is_denied(&permissions, Action::Consume, "retry/billing"));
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
