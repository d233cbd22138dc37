//! Topics written anew: rules by which what clients name becomes another topic.
//!
//! ```text
//! ACTION SOURCE REGEX DESTINATION        publish x/# ^x/y/(.+)$ z/$1
//! ```
//!
//! The first rule whose source covers a topic is its rule, as in EMQX. Where the expression does not
//! match, the topic stays as it is. Absent: which packets name topics.

use std::sync::Arc;

use bytes::Bytes;
use model::filter::Filter;
use protocol::Node;
use regex_lite::{Captures, Regex, RegexBuilder};

/// Most rules: each may be looked at for each message.
const RULES_MAX: usize = 100;
/// Memory that one compiled expression may take.
const REGEX_BYTES: usize = 64 * 1024;

/// What a client does with a topic.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TopicAction {
    /// It publishes there.
    Publish,
    /// It subscribes to it, or ends that.
    Subscribe,
}

/// Whose topic it is.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ClientNames<'a> {
    /// The client's name.
    pub(crate) client: &'a str,
    /// The user's.
    pub(crate) user: &'a str,
}

/// A rule names the client or its user, and that name would mean other topics than its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct RewriteError;

/// All rules, in order.
#[derive(Clone, Debug, Default)]
pub(crate) struct RewriteRules(Arc<[Rule]>);

#[derive(Debug)]
struct Rule {
    /// `None`: both.
    only: Option<TopicAction>,
    source: String,
    regex: Regex,
    destination: Vec<TemplatePart>,
}

/// A piece of a destination.
#[derive(Debug, PartialEq, Eq)]
enum TemplatePart {
    Text(String),
    /// What a group of the expression matched; 0 = all of it.
    Group(usize),
    Client,
    User,
}

impl RewriteRules {
    /// Reads rules.
    ///
    /// # Errors
    ///
    /// What is wrong with the first one that cannot be used, as one sentence.
    pub(crate) fn read(texts: &[String]) -> Result<Self, String> {
        if texts.len() > RULES_MAX {
            return Err(format!("expected {RULES_MAX} rules at most, found {}", texts.len()));
        }
        let rule = |text: &String| Rule::read(text).map_err(|what| format!("{text:?}: {what}"));
        Ok(Self(texts.iter().map(rule).collect::<Result<_, _>>()?))
    }

    /// Those of a client's server, which has checked them.
    pub(crate) fn of(node: &Node) -> Self {
        Self::read(&node.clients.rewrites).unwrap_or_default()
    }

    /// Whether there are none.
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The topic or topic filter that this one stands for; `None`: it stays.
    ///
    /// # Errors
    ///
    /// [`Unnameable`].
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
            .map_err(|error| format!("{source:?} is no topic filter: {error}"))?;
        let regex = RegexBuilder::new(regex).size_limit(REGEX_BYTES).build();
        let regex = regex.map_err(|error| format!("the expression cannot be used: {error}"))?;
        let groups = regex.captures_len();
        let destination = parts(destination);
        for part in &destination {
            match part {
                TemplatePart::Group(group) if *group >= groups => {
                    return Err(format!("${group} is not there: the expression has no such group"));
                }
                TemplatePart::Text(text)
                    if only != Some(TopicAction::Subscribe) && text.contains(['+', '#']) =>
                {
                    return Err("nobody can publish to a destination with wildcards".to_owned());
                }
                TemplatePart::Text(_)
                | TemplatePart::Group(_)
                | TemplatePart::Client
                | TemplatePart::User => {}
            }
        }
        Ok(Self { only, source: source.to_owned(), regex, destination })
    }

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

/// Takes a destination apart: `$1`, `%c` and `%u` stand for something.
fn parts(text: &str) -> Vec<TemplatePart> {
    let (mut parts, mut plain, mut rest) = (Vec::new(), String::new(), text);
    while let Some(first) = rest.chars().next() {
        let digits = rest
            .strip_prefix('$')
            .map_or(0, |after| after.bytes().take_while(u8::is_ascii_digit).count());
        let (part, length) = match rest {
            _ if rest.starts_with("%c") => (TemplatePart::Client, 2),
            _ if rest.starts_with("%u") => (TemplatePart::User, 2),
            _ if digits > 0 => {
                (TemplatePart::Group(rest[1..=digits].parse().unwrap_or(usize::MAX)), 1 + digits)
            }
            _ => {
                plain.push(first);
                rest = &rest[first.len_utf8()..];
                continue;
            }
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

/// Whether a topic filter covers a topic, or all that another filter covers.
fn covers(filter: &str, topic: &str) -> bool {
    if topic.starts_with('$') && filter.starts_with(['+', '#']) {
        return false;
    }
    let (mut wanted, mut levels) = (filter.split('/'), topic.split('/'));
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
    fn the_first_rule_that_covers_a_topic_decides() {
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
    fn a_rule_is_for_publishers_or_subscribers_or_both() {
        let rules = rules(&["publish a ^a$ p", "subscribe a/# ^a(/.*)?$ s/+/$0"]).unwrap();
        assert_eq!(both(&rules, "a"), [Some("p".to_owned()), Some("s/+/a".to_owned())]);
        assert_eq!(both(&rules, "a/#"), [None, Some("s/+/a/#".to_owned())]);
        assert!(!rules.is_empty() && RewriteRules::default().is_empty());
    }

    #[test]
    fn a_name_that_would_mean_other_topics_names_nothing() {
        let rules = rules(&["all # ^(.*)$ %c/%u/$1/%d$"]).unwrap();
        assert_eq!(both(&rules, "t")[0].as_deref(), Some("pump-7/ada/t/%d$"));
        for (client, user) in [("a/b", "u"), ("#", "u"), ("c", "+"), ("c", "")] {
            let got = rules.rewrite(TopicAction::Subscribe, "t", ClientNames { client, user });
            assert_eq!(got, Err(RewriteError), "{client} {user}");
        }
    }

    #[test]
    fn what_is_wrong_is_said() {
        for (text, what) in [
            ("publish a ^a$", "four words"),
            ("both a ^a$ b", "publish, subscribe or all"),
            ("all a# ^a$ b", "no topic filter"),
            ("all a ^(a$ b", "cannot be used"),
            ("all a ^a$ b/$1", "$1 is not there"),
            ("all a ^a$ b/#", "wildcards"),
            ("all a (a{1000}){1000} b", "cannot be used"),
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
