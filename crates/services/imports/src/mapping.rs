//! The subjects of an import in its two tenants.

use model::filter::{Filter, WildcardScope};
use model::render;
use model::subject::Subject;
use model::transform::SubjectTransform;

use crate::rules::{Import, Kind};

const UNUSED_WILDCARDS: &str = "`to` must use each wildcard of the subject exactly once";

/// Maps the subjects of the tenant in which messages are published to those of the other tenant.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Mapping {
    pub(crate) source: Filter,
    pub(crate) destination: Filter,
    /// The subjects in the importing tenant, in NATS spelling.
    pub(crate) local: String,
    rule: Rule,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Rule {
    Same,
    Fixed(Subject),
    Transform(SubjectTransform),
}

impl Mapping {
    /// Returns the mapping of an import, or the reason why its subjects are invalid.
    pub(crate) fn new(import: &Import) -> Result<Self, String> {
        let subject = import.subject.as_str();
        let exported = filter(subject)?;
        if subject.split('.').any(|token| token.starts_with("{{") || reference(token).is_some()) {
            return Err("only `to` can refer to a wildcard".to_owned());
        }

        let to = local_subject(import)?;
        // `local` is the subject in the importing tenant, with `*` for each reference to a wildcard
        // of the exported subject. `wildcard_numbers` has the numbers of those wildcards.
        let (local, wildcard_numbers) = wildcards_of(&to);
        // The messages of a stream flow to the importer, and the requests of a service from it.
        let (source, destination) = match import.kind {
            Kind::Stream => (exported.clone(), filter(&local)?),
            Kind::Service => (filter(&local)?, exported.clone()),
        };

        // As in nats-server, many subjects can stand for one service.
        if exported.is_literal()
            && let Some(only) = destination.as_literal()
        {
            return Ok(Self { source, destination, local, rule: Rule::Fixed(only) });
        }

        let wildcards = subject.split('.').filter(|token| *token == "*").count();
        let has_rest = |text: &str| text.rsplit('.').next() == Some(">");
        if wildcard_numbers.len() != wildcards || has_rest(subject) != has_rest(&local) {
            return Err(UNUSED_WILDCARDS.to_owned());
        }
        // The position in `to` of each wildcard of the subject, counted from 1.
        let mut local_positions = Vec::new();
        for number in 1..=wildcards {
            let index =
                wildcard_numbers.iter().position(|used| *used == number).ok_or(UNUSED_WILDCARDS)?;
            local_positions.push(index + 1);
        }

        let rule = if to == subject {
            Rule::Same
        } else {
            let transform = match import.kind {
                Kind::Stream => {
                    SubjectTransform::parse(subject, &numbered(&local, &wildcard_numbers))
                }
                Kind::Service => {
                    SubjectTransform::parse(&local, &numbered(subject, &local_positions))
                }
            };
            Rule::Transform(transform.map_err(|error| error.to_string())?)
        };
        Ok(Self { source, destination, local, rule })
    }

    /// Maps a subject. Returns `None` if the result would be too long.
    pub(crate) fn apply(&self, subject: &Subject) -> Option<Subject> {
        match &self.rule {
            Rule::Same => Some(subject.clone()),
            Rule::Fixed(only) => Some(only.clone()),
            Rule::Transform(transform) => transform.apply(subject),
        }
    }
}

/// Parses a subject with wildcards. As in nats-server, they also match subjects that start with `$`.
pub(crate) fn filter(subject: &str) -> Result<Filter, String> {
    match Filter::nats(subject.as_bytes()) {
        Ok(filter) => Ok(filter.with_scope(WildcardScope::All)),
        Err(error) => Err(format!("{subject:?} is not a valid subject: {error}")),
    }
}

fn local_subject(import: &Import) -> Result<String, String> {
    let Import { subject, to, prefix, kind, .. } = import;
    if prefix.is_empty() {
        return Ok(if to.is_empty() { subject } else { to }.clone());
    }
    if *kind == Kind::Service || !to.is_empty() {
        return Err("only a stream without `to` can have a prefix".to_owned());
    }
    let prefix = prefix.strip_suffix('.').unwrap_or(prefix);
    render::nats::parse(prefix.as_bytes())
        .map_err(|error| format!("the prefix must be a subject without wildcards: {error}"))?;
    Ok(format!("{prefix}.{subject}"))
}

/// Returns the number in `$1` or `{{wildcard(1)}}`.
fn reference(token: &str) -> Option<usize> {
    let call = token.replace(' ', "").to_ascii_lowercase();
    let argument = || call.strip_prefix("{{wildcard(")?.strip_suffix(")}}");
    call.strip_prefix('$').or_else(argument)?.parse().ok()
}

/// Replaces the references with `*`, and returns the number of the wildcard that each stands for.
/// Other functions cannot be reversed, so they get the invalid number 0.
fn wildcards_of(to: &str) -> (String, Vec<usize>) {
    let mut tokens = Vec::new();
    let mut order = Vec::new();
    for token in to.split('.') {
        let number = match token {
            "*" => Some(order.len() + 1),
            _ if token.starts_with("{{") => Some(reference(token).unwrap_or(0)),
            _ => reference(token),
        };
        match number {
            Some(number) => {
                order.push(number);
                tokens.push("*");
            }
            None => tokens.push(token),
        }
    }
    (tokens.join("."), order)
}

/// Replaces each `*` with a reference to the next of these numbers.
fn numbered(subject: &str, numbers: &[usize]) -> String {
    let mut numbers = numbers.iter();
    let tokens = subject.split('.').map(|token| {
        let number = if token == "*" { numbers.next() } else { None };
        number.map_or_else(|| token.to_owned(), |number| format!("${number}"))
    });
    tokens.collect::<Vec<_>>().join(".")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mapping(kind: Kind, subject: &str, to: &str, prefix: &str) -> Result<Mapping, String> {
        let subject = subject.to_owned();
        let to = to.to_owned();
        let prefix = prefix.to_owned();
        Mapping::new(&Import { kind, subject, to, prefix, ..Import::default() })
    }

    #[test]
    fn mapping_follows_the_direction_of_the_messages() {
        for (kind, subject, to, prefix, input, output) in [
            (Kind::Stream, "a.>", "", "", "a.b.c", "a.b.c"),
            (Kind::Stream, "a.*.>", "", "x.y", "a.b.c", "x.y.a.b.c"),
            (Kind::Stream, ">", "", "x.", "$JS.EVENT", "x.$JS.EVENT"),
            (Kind::Stream, "a", "b", "", "a", "b"),
            (Kind::Stream, "*.*.*", "$2.$3.{{ Wildcard(1) }}", "", "a.b.c", "b.c.a"),
            (Kind::Service, "*.*.*", "$2.$3.$1", "", "b.c.a", "a.b.c"),
            (Kind::Service, "a.*.>", "x.*.>", "", "x.b.c.d", "a.b.c.d"),
            (Kind::Service, "a", "x.>", "", "x.b.c", "a"),
        ] {
            let mapping = mapping(kind, subject, to, prefix).unwrap();
            let [input, output] =
                [input, output].map(|name| render::nats::parse(name.as_bytes()).unwrap());
            assert!(mapping.source.matches(&input) && mapping.destination.matches(&output), "{to}");
            assert_eq!(mapping.apply(&input), Some(output), "{subject} to {to}");
        }
    }

    #[test]
    fn mapping_is_rejected_when_it_cannot_be_reversed() {
        for (subject, to, prefix) in [
            ("a.*", "b", ""),
            ("a.>", "b.*", ""),
            ("*.*", "$1.$1", ""),
            ("*", "$2", ""),
            ("*", "{{partition(2,1)}}", ""),
            ("a", "b.*", ""),
            ("a.$1.*", "b.*", ""),
            ("a..b", "", ""),
            ("a", "", "x.*"),
            ("a", "b", "x"),
        ] {
            assert!(mapping(Kind::Stream, subject, to, prefix).is_err(), "{subject} to {to}");
        }
    }
}
