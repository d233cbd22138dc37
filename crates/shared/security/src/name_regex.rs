//! Regular expressions over names and routing keys, as RabbitMQ's permissions and policies use them
//! (ADR 82). Matching takes O(expression × name) time, except for the lookarounds of policies.

#[cfg(feature = "lookaround")]
mod lookaround;

use std::hash::{Hash, Hasher};
use std::str::FromStr;
use std::sync::Arc;

use regex_lite::{Regex, RegexBuilder};
use thiserror::Error;

/// Maximum length of an expression in bytes.
const TEXT_MAX: usize = 4096;
/// Maximum size of a compiled expression in bytes.
const COMPILED_MAX: usize = 256 << 10;
/// Like [`COMPILED_MAX`], for an expression that is matched against many names at once.
const SMALL_COMPILED_MAX: usize = 32 << 10;
/// Maximum number of groups that remain capturing. A match needs memory for each in every state.
const CAPTURES_MAX: usize = 4;

/// A regular expression that matches anywhere in a name, unless it is anchored. The empty expression
/// matches nothing. Only [`NameRegex::parse_policy`] supports other lookarounds than a leading
/// `^(?!...)`.
#[derive(Clone, derive_more::Debug)]
#[debug("{:?}", self.as_str())]
pub struct NameRegex(Arc<Compiled>);

#[derive(Default)]
struct Compiled {
    text: String,
    /// The content of the leading negative lookahead.
    excluded: Option<Regex>,
    /// `None` for the empty expression.
    included: Option<Regex>,
    /// If present, it replaces the other two expressions.
    #[cfg(feature = "lookaround")]
    lookaround: Option<lookaround::Lookaround>,
}

/// The reason why a regular expression is invalid.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[error("invalid regular expression: {0}")]
pub struct RegexError(String);

impl NameRegex {
    /// Returns the text of the expression.
    pub fn as_str(&self) -> &str {
        &self.0.text
    }

    /// Returns `true` if the expression matches the name.
    pub fn is_match(&self, name: &[u8]) -> bool {
        self.try_match(name) == Some(true)
    }

    /// Like [`Self::is_match`], but returns `None` if the pattern of a policy needs too many steps.
    pub fn try_match(&self, name: &[u8]) -> Option<bool> {
        if self.is_everything() {
            return Some(true);
        }
        #[cfg(feature = "lookaround")]
        if let Some(lookaround) = &self.0.lookaround {
            return lookaround.regex.is_match(name).ok();
        }
        let name = String::from_utf8_lossy(name);
        let matches = |regex: &Option<Regex>| regex.as_ref().is_some_and(|it| it.is_match(&name));
        Some(!matches(&self.0.excluded) && matches(&self.0.included))
    }

    /// Returns a bound on the work of matching one byte of a name, as a compiled size in bytes. It is
    /// 0 for an anchored expression without repetitions, groups or alternatives before a final `.*`,
    /// which has only one way to match. This compiles the expression several times.
    pub fn match_cost(&self) -> usize {
        const PRECISION: usize = 64;
        #[cfg(feature = "lookaround")]
        if let Some(lookaround) = &self.0.lookaround {
            return lookaround.cost;
        }
        let text = self.as_str();
        let head = text.strip_suffix(".*").unwrap_or(text);
        let is_fixed = head.starts_with('^') && !head.contains(['*', '+', '?', '{', '|', '(']);
        if is_fixed || self.is_everything() {
            return 0;
        }
        // The library reports only whether an expression fits a size limit.
        let (mut too_small, mut enough) = (0, COMPILED_MAX);
        while enough - too_small > PRECISION {
            let size = usize::midpoint(too_small, enough);
            match Self::compile(text, size) {
                Ok(_) => enough = size,
                Err(_) => too_small = size,
            }
        }
        if self.0.excluded.is_some() { 2 * enough } else { enough }
    }

    /// Returns `true` for the usual expressions that match every name.
    pub(crate) fn is_everything(&self) -> bool {
        matches!(self.as_str(), ".*" | "^.*" | "^.*$")
    }

    /// Compiles an expression over routing keys, with `{username}`, `{vhost}` and `{client_id}`
    /// replaced by literal text.
    pub(crate) fn expand(
        text: &str,
        [user, tenant, client]: [&str; 3],
    ) -> Result<Self, RegexError> {
        let variables = [("{username}", user), ("{vhost}", tenant), ("{client_id}", client)];
        let expanded = variables.into_iter().fold(text.to_owned(), |text, (name, value)| {
            // Escaping also keeps a value from being taken for a later variable.
            text.replace(name, &regex_lite::escape(value))
        });
        expanded.parse()
    }
}

impl FromStr for NameRegex {
    type Err = RegexError;

    fn from_str(text: &str) -> Result<Self, RegexError> {
        Self::compile(text, COMPILED_MAX)
    }
}

impl NameRegex {
    /// Compiles an expression that will be matched against many names, with a lower size limit.
    ///
    /// # Errors
    ///
    /// Returns [`RegexError`] if the expression is invalid or too large.
    pub fn parse_small(text: &str) -> Result<Self, RegexError> {
        Self::compile(text, SMALL_COMPILED_MAX)
    }

    /// Like [`Self::parse_small`], with lookahead and lookbehind. Permissions cannot have them, because
    /// a match can end without a result.
    ///
    /// # Errors
    ///
    /// Returns [`RegexError`] if the expression is invalid or too large.
    pub fn parse_policy(text: &str) -> Result<Self, RegexError> {
        let linear = Self::parse_small(text);
        #[cfg(feature = "lookaround")]
        if linear.is_err() && text.len() <= TEXT_MAX && lookaround::is_in(text) {
            let lookaround = Some(lookaround::Lookaround::new(text).map_err(RegexError)?);
            let text = text.to_owned();
            return Ok(Self(Arc::new(Compiled { text, lookaround, ..Compiled::default() })));
        }
        linear
    }

    fn compile(text: &str, size_limit: usize) -> Result<Self, RegexError> {
        if text.len() > TEXT_MAX {
            return Err(RegexError(format!("it is longer than {TEXT_MAX} bytes")));
        }
        let compile = |text: &str| build(text, size_limit).map(Some);
        let (excluded, included) = match split_lookahead(text) {
            Some((excluded, rest)) => {
                (compile(&format!("^(?:{excluded})"))?, compile(&format!("^{rest}"))?)
            }
            None if text.is_empty() => (None, None),
            None => (None, compile(text)?),
        };
        Ok(Self(Arc::new(Compiled {
            text: text.to_owned(),
            excluded,
            included,
            #[cfg(feature = "lookaround")]
            lookaround: None,
        })))
    }
}

fn build(text: &str, size_limit: usize) -> Result<Regex, RegexError> {
    let build = |text: &str| RegexBuilder::new(text).size_limit(size_limit).build();
    let regex = build(text).map_err(|error| RegexError(error.to_string()))?;
    let captures = regex.captures_len() - 1;
    if captures <= CAPTURES_MAX {
        return Ok(regex);
    }
    // The library's counts prove that every group was changed, and nothing else.
    let (plain, changed) = without_captures(text);
    let plain = build(&plain).ok().filter(|plain| changed == captures && plain.captures_len() == 1);
    plain.ok_or_else(|| {
        RegexError(format!("it has more than {CAPTURES_MAX} groups; write them as (?:...)"))
    })
}

/// Replaces the start of each capturing group with `(?:`, and returns the number of replacements.
fn without_captures(mut rest: &str) -> (String, usize) {
    let (mut plain, mut changed, mut classes) = (String::new(), 0, 0_usize);
    while let Some(letter) = rest.chars().next() {
        let mut after = rest[letter.len_utf8()..].chars();
        plain.push(letter);
        let is_named = rest.starts_with("(?<") || rest.starts_with("(?P<");
        match letter {
            '\\' => plain.extend(after.next()),
            '[' => classes += 1,
            ']' => classes = classes.saturating_sub(1),
            '(' if classes == 0 && (is_named || !rest.starts_with("(?")) => {
                while is_named && after.next().is_some_and(|letter| letter != '>') {}
                plain.push_str("?:");
                changed += 1;
            }
            _ => {}
        }
        rest = after.as_str();
    }
    (plain, changed)
}

/// Splits `^(?!A)B` into `A` and `B`, unless `B` has alternatives that the lookahead does not cover.
fn split_lookahead(text: &str) -> Option<(&str, &str)> {
    let body = text.strip_prefix("^(?!")?;
    let (mut depth, mut in_class, mut end) = (1_usize, false, None);
    let mut bytes = body.bytes().enumerate();
    while let Some((at, byte)) = bytes.next() {
        match byte {
            b'\\' => drop(bytes.next()),
            b'[' | b']' => in_class = byte == b'[',
            b'(' if !in_class => depth += 1,
            b')' if !in_class => depth = depth.checked_sub(1)?,
            b'|' if !in_class && depth == 0 => return None,
            _ => {}
        }
        end = end.or((depth == 0).then_some(at));
    }
    end.map(|end| (&body[..end], &body[end + 1..]))
}

impl PartialEq for NameRegex {
    fn eq(&self, other: &Self) -> bool {
        self.as_str() == other.as_str()
    }
}

impl Eq for NameRegex {}

impl Hash for NameRegex {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.as_str().hash(state);
    }
}

impl wire::Wire for NameRegex {
    fn encode(&self, out: &mut wire::Encoder) {
        out.text(self.as_str());
    }

    fn decode(input: &mut wire::Decoder<'_>) -> wire::Result<Self> {
        input.text()?.parse().map_err(|error| wire::DecodeError::invalid("expression", error))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn matches(regex: &str, name: &str) -> bool {
        regex.parse::<NameRegex>().expect(regex).is_match(name.as_bytes())
    }

    #[test]
    fn many_groups_do_not_capture() {
        let text = r"^(a)(?<n>b)(?:c)\([[:digit:](](é|e)".to_owned() + &"()".repeat(1_000);
        assert_eq!(build(&text, COMPILED_MAX).unwrap().captures_len(), 1);
        assert!(matches(&text, "abc((é") && !matches(&text, "abc(?é"));
        assert!(build("()()()()()[](]", COMPILED_MAX).is_err());
    }

    #[test]
    fn regex_matches_anywhere_and_empty_regex_matches_nothing() {
        assert!(matches("der", "orders") && !matches("^der", "orders"));
        assert!(matches(".*", "") && !matches("", "") && !matches("", "orders"));
    }

    #[test]
    fn leading_negative_lookahead_excludes_names() {
        assert!(matches(r"^(?!amq\.).*", "orders") && !matches(r"^(?!amq\.).*", "amq.gen-1"));
        assert!(matches("^(?!a|(b))(c|d)", "d") && !matches("^(?!a|(b))(b|d)", "b"));
        for unsupported in ["^(?!a)b|c", "a(?!b)", "(", r"(a)\1"] {
            assert!(unsupported.parse::<NameRegex>().is_err(), "{unsupported}");
        }
    }

    #[test]
    fn match_cost_grows_with_the_ways_to_match() {
        let cost = |regex: &str| regex.parse::<NameRegex>().expect(regex).match_cost();
        assert_eq!([".*", r"^jobs\.", "^jobs[.].*", "^jobs$"].map(cost), [0; 4]);
        assert!((1..2048).contains(&cost(r"^(?!amq\.).*")));
        assert!(cost("^(?:.?){200}!") > 8 << 10);
    }

    #[test]
    fn variables_are_literal_text() {
        let regex = NameRegex::expand("^{username}-", [".*{vhost}", "v", ""]).expect("valid");
        assert!(regex.is_match(b".*{vhost}-1") && !regex.is_match(b"av-1"));
    }
}
