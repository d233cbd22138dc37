//! Topic rewrite rules.
//!
//! ```text
//! ACTION SOURCE REGEX DESTINATION        publish x/# ^x/y/(.+)$ z/$1
//! ```
//!
//! As in EMQX, only the first rule whose source filter covers the topic applies. If its regular
//! expression does not match, the topic is unchanged. The `client_rewriter` module applies the rules
//! to packets.

use std::sync::Arc;

use broker_api::Node;
use bytes::Bytes;
use model::filter::Filter;
use regex_lite::{Captures, Regex, RegexBuilder};

/// Maximum number of rules. Every message may be matched against each of them.
const RULES_MAX: usize = 100;
/// Maximum size of one compiled regular expression.
const REGEX_BYTES: usize = 64 * 1024;

/// The operation in which a client uses a topic.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TopicAction {
    /// PUBLISH, or a will.
    Publish,
    /// SUBSCRIBE or UNSUBSCRIBE.
    Subscribe,
}

/// The values of the `%c` and `%u` placeholders.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ClientNames<'a> {
    /// The client identifier.
    pub(crate) client: &'a str,
    /// The user name.
    pub(crate) user: &'a str,
}

/// A placeholder's value is empty or contains `/`, `+` or `#`, so it could address other clients'
/// topics.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct RewriteError;

/// All rules, in order.
#[derive(Clone, Debug, Default)]
pub(crate) struct RewriteRules(Arc<[Rule]>);

#[derive(Debug)]
struct Rule {
    /// `None` if the rule applies to both operations.
    only: Option<TopicAction>,
    source: String,
    regex: Regex,
    destination: Vec<TemplatePart>,
}

/// A part of a destination template.
#[derive(Debug, PartialEq, Eq)]
enum TemplatePart {
    Text(String),
    /// A capture group. Group 0 is the whole match.
    Group(usize),
    Client,
    User,
}

impl RewriteRules {
    /// Parses rules.
    ///
    /// # Errors
    ///
    /// Returns a one-sentence description of the first invalid rule.
    pub(crate) fn read(texts: &[String]) -> Result<Self, String> {
        if texts.len() > RULES_MAX {
            return Err(format!("expected at most {RULES_MAX} rules, found {}", texts.len()));
        }
        let rule = |text: &String| Rule::read(text).map_err(|what| format!("{text:?}: {what}"));
        Ok(Self(texts.iter().map(rule).collect::<Result<_, _>>()?))
    }

    /// Parses the rules of a server, whose configuration has already been validated.
    pub(crate) fn of(node: &Node) -> Self {
        Self::read(&node.clients.rewrites).unwrap_or_default()
    }

    /// Returns `true` if there are no rules.
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the rewritten topic name or filter, or `None` if it is unchanged.
    ///
    /// # Errors
    ///
    /// Returns [`RewriteError`] if a placeholder cannot be substituted safely.
    pub(crate) fn rewrite(
        &self,
        what: TopicAction,
        topic: &str,
        names: ClientNames<'_>,
    ) -> Result<Option<String>, RewriteError> {
        let applies =
            |rule: &&Rule| rule.only.is_none_or(|only| only == what) && covers(&rule.source, topic);
        let Some(rule) = self.0.iter().find(applies) else { return Ok(None) };
        let Some(found) = rule.regex.captures(topic) else { return Ok(None) };
        rule.fill(&found, names).map(Some)
    }
}

impl Rule {
    /// Parses and validates one rule.
    fn read(text: &str) -> Result<Self, String> {
        let words: Vec<&str> = text.split_ascii_whitespace().collect();
        let [action, source, regex, destination] = words[..] else {
            return Err("expected four words: ACTION SOURCE REGEX DESTINATION".to_owned());
        };

        let only = match action {
            "publish" => Some(TopicAction::Publish),
            "subscribe" => Some(TopicAction::Subscribe),
            "all" => None,
            _ => return Err(format!("expected publish, subscribe or all, found {action:?}")),
        };
        Filter::mqtt(&Bytes::copy_from_slice(source.as_bytes()))
            .map_err(|error| format!("{source:?} is not a valid topic filter: {error}"))?;
        let regex = RegexBuilder::new(regex).size_limit(REGEX_BYTES).build();
        let regex = regex.map_err(|error| format!("invalid regular expression: {error}"))?;

        let groups = regex.captures_len();
        let destination = parts(destination);
        for part in &destination {
            match part {
                TemplatePart::Group(group) if *group >= groups => {
                    return Err(format!(
                        "capture group ${group} does not exist in the regular expression"
                    ));
                }
                TemplatePart::Text(text)
                    if only != Some(TopicAction::Subscribe) && text.contains(['+', '#']) =>
                {
                    return Err(
                        "the destination of a publish rule must not contain wildcards".to_owned()
                    );
                }
                TemplatePart::Text(_)
                | TemplatePart::Group(_)
                | TemplatePart::Client
                | TemplatePart::User => {}
            }
        }
        Ok(Self { only, source: source.to_owned(), regex, destination })
    }

    /// Builds the destination topic from the captured groups and the client's names.
    fn fill(&self, found: &Captures<'_>, names: ClientNames<'_>) -> Result<String, RewriteError> {
        let level = |name: &'_ str| {
            let is_one_level = !name.is_empty() && !name.contains(['/', '+', '#']);
            if is_one_level { Ok(name.to_owned()) } else { Err(RewriteError) }
        };
        let text = |part: &TemplatePart| match part {
            TemplatePart::Text(text) => Ok(text.clone()),
            TemplatePart::Group(group) => {
                Ok(found.get(*group).map_or_else(String::new, |group| group.as_str().to_owned()))
            }
            TemplatePart::Client => level(names.client),
            TemplatePart::User => level(names.user),
        };
        self.destination.iter().map(text).collect()
    }
}

/// Parses a destination template with the placeholders `$1`, `%c` and `%u`.
fn parts(text: &str) -> Vec<TemplatePart> {
    let mut parts = Vec::new();
    let mut plain = String::new();
    let mut rest = text;
    while let Some(first) = rest.chars().next() {
        let Some((part, length)) = placeholder(rest) else {
            plain.push(first);
            rest = &rest[first.len_utf8()..];
            continue;
        };

        if !plain.is_empty() {
            parts.push(TemplatePart::Text(std::mem::take(&mut plain)));
        }
        parts.push(part);
        rest = &rest[length..];
    }

    if !plain.is_empty() {
        parts.push(TemplatePart::Text(plain));
    }
    parts
}

/// Returns the placeholder at the start of `text`, and its length.
fn placeholder(text: &str) -> Option<(TemplatePart, usize)> {
    if text.starts_with("%c") {
        return Some((TemplatePart::Client, 2));
    }
    if text.starts_with("%u") {
        return Some((TemplatePart::User, 2));
    }

    let digits = text.strip_prefix('$')?.bytes().take_while(u8::is_ascii_digit).count();
    if digits == 0 {
        return None;
    }
    // A number that overflows is rejected later, like any other group that does not exist.
    let group = text[1..=digits].parse().unwrap_or(usize::MAX);
    Some((TemplatePart::Group(group), 1 + digits))
}

/// Returns `true` if `filter` matches a topic name, or every topic that another filter matches.
fn covers(filter: &str, topic: &str) -> bool {
    if topic.starts_with('$') && filter.starts_with(['+', '#']) {
        return false;
    }
    let mut wanted = filter.split('/');
    let mut levels = topic.split('/');
    loop {
        match (wanted.next(), levels.next()) {
            (Some("#"), _) | (None, None) => return true,
            (Some("+"), Some(level)) if level != "#" => {}
            (Some(wanted), Some(level)) if wanted == level => {}
            (Some(_) | None, Some(_)) | (Some(_), None) => return false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NAMES: ClientNames<'_> = ClientNames { client: "pump-7", user: "ada" };

    fn rules(texts: &[&str]) -> Result<RewriteRules, String> {
        RewriteRules::read(&texts.iter().map(|text| (*text).to_owned()).collect::<Vec<_>>())
    }

    fn both(rules: &RewriteRules, topic: &str) -> [Option<String>; 2] {
        [TopicAction::Publish, TopicAction::Subscribe]
            .map(|what| rules.rewrite(what, topic, NAMES).unwrap())
    }

    #[test]
    fn rewrite_uses_first_covering_rule() {
        let rules = rules(&[
            r"all y/+/z/# ^y/(.+)/z/(.+)$ y/z/$2",
            r"all x/# ^x/y/(.+)$ z/y/x/$1",
            r"all x/y/+ ^x/y/(\d+)$ z/y/$1",
        ])
        .unwrap();
        for (topic, expected) in [
            ("x/y/2", Some("z/y/x/2")),
            ("x/1/2", None),
            ("y/a/z/b", Some("y/z/b")),
            ("y/def", None),
            ("$x/y/2", None),
        ] {
            let expected = expected.map(str::to_owned);
            assert_eq!(both(&rules, topic), [expected.clone(), expected], "{topic}");
        }
    }

    #[test]
    fn rewrite_rule_applies_only_to_its_action() {
        let rules = rules(&["publish a ^a$ p", "subscribe a/# ^a(/.*)?$ s/+/$0"]).unwrap();
        assert_eq!(both(&rules, "a"), [Some("p".to_owned()), Some("s/+/a".to_owned())]);
        assert_eq!(both(&rules, "a/#"), [None, Some("s/+/a/#".to_owned())]);
        assert!(!rules.is_empty() && RewriteRules::default().is_empty());
    }

    #[test]
    fn rewrite_fails_when_placeholder_is_not_one_level() {
        let rules = rules(&["all # ^(.*)$ %c/%u/$1/%d$"]).unwrap();
        assert_eq!(both(&rules, "t")[0].as_deref(), Some("pump-7/ada/t/%d$"));
        for (client, user) in [("a/b", "u"), ("#", "u"), ("c", "+"), ("c", "")] {
            let got = rules.rewrite(TopicAction::Subscribe, "t", ClientNames { client, user });
            assert_eq!(got, Err(RewriteError), "{client} {user}");
        }
    }

    #[test]
    fn invalid_rule_error_names_the_problem() {
        for (text, what) in [
            ("publish a ^a$", "four words"),
            ("both a ^a$ b", "publish, subscribe or all"),
            ("all a# ^a$ b", "not a valid topic filter"),
            ("all a ^(a$ b", "invalid regular expression"),
            ("all a ^a$ b/$1", "$1 does not exist"),
            ("all a ^a$ b/#", "wildcards"),
            ("all a (a{1000}){1000} b", "invalid regular expression"),
        ] {
            let error = rules(&[text]).unwrap_err();
            assert!(error.contains(what), "{text}: {error}");
        }
        assert!(rules(&["all a ^a$ b"; RULES_MAX + 1]).is_err());
    }

    #[test]
    fn filters_cover_topics_and_other_filters() {
        for (filter, topic, expected) in [
            ("a/#", "a", true),
            ("a/#", "a/b/+", true),
            ("a/+", "a/#", false),
            ("a/+", "a", false),
            ("a/+/c", "a/+/c", true),
            ("#", "$SYS/x", false),
            ("$SYS/#", "$SYS/x", true),
        ] {
            assert_eq!(covers(filter, topic), expected, "{filter} {topic}");
        }
    }
}
