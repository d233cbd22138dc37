//! Regular expressions over names and routing keys, as RabbitMQ's permissions and policies use them
//! (ADR 82). Matching takes O(expression × name) time, except for the lookarounds of policies.

#[cfg(feature = "lookaround")]
mod lookaround;

use std::hash::{Hash, Hasher};
use std::str::FromStr;
use std::sync::{Arc, Mutex};

use regex_lite::{Regex, RegexBuilder};
use thiserror::Error;

use crate::memory::heap_bytes;

/// Maximum length of an expression in bytes.
const TEXT_MAX: usize = 4096;
/// Maximum size of a compiled expression in bytes.
const COMPILED_MAX: usize = 256 << 10;
/// Like [`COMPILED_MAX`], for an expression that is matched against many names at once.
const SMALL_COMPILED_MAX: usize = 32 << 10;
/// Maximum number of groups that remain capturing. A match needs memory for each in every state.
const CAPTURES_MAX: usize = 4;
/// The compiled size of one state in bytes.
pub(crate) const STATE_BYTES: usize = 32;
/// The steps for one byte of a name that an active state takes, and those of the search itself.
const STATE_STEPS: usize = 2;
const SEARCH_STEPS: usize = 6;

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
    excluded: Option<Automaton>,
    /// `None` for the empty expression, and for those that match every name.
    included: Option<Automaton>,
    /// `true` if [`contains_name`] matches the text, which then has no automaton.
    is_plain_name: bool,
    /// See [`NameRegex::steps`].
    steps: usize,
    /// If present, it replaces the other two expressions.
    #[cfg(feature = "lookaround")]
    lookaround: Option<lookaround::Lookaround>,
}

struct Automaton {
    regex: Regex,
    /// A bound on the compiled size in bytes.
    size: usize,
    /// Held while a thread uses the cache of `regex`.
    cache_lock: Mutex<()>,
}

impl Automaton {
    fn is_match(&self, name: &str) -> bool {
        // The library would keep a cache for each thread that has matched at the same time. A clone
        // shares the states, and frees its own cache.
        match self.cache_lock.try_lock() {
            Ok(_guard) => self.regex.is_match(name),
            Err(_) => self.regex.clone().is_match(name),
        }
    }

    fn memory(&self) -> usize {
        memory_of(self.size) + self.size * (self.regex.captures_len() - 1)
    }
}

/// Estimates the memory of an automaton with this compiled size. The vector of its states can be half
/// empty, and its cache is about twice as large as the states.
pub(crate) const fn memory_of(size: usize) -> usize {
    768 + 4 * size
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

    /// Returns `true` if the expression matches every name that begins with `prefix`. False negatives
    /// are possible.
    pub(crate) fn covers_prefix(&self, prefix: &[u8]) -> bool {
        // A match in the prefix is also one in a longer name, unless it depends on what follows.
        let text = self.as_str();
        let text = text.strip_suffix(".*$").filter(|head| !head.ends_with('\\')).unwrap_or(text);
        let looks_ahead =
            ["$", r"\z", r"\b", r"\B", r"\>", "(?!"].iter().any(|it| text.contains(it));
        !looks_ahead && self.is_match(prefix)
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
        if self.0.is_plain_name {
            return Some(contains_name(&name, self.as_str()));
        }
        let matches =
            |regex: &Option<Automaton>| regex.as_ref().is_some_and(|it| it.is_match(&name));
        Some(!matches(&self.0.excluded) && matches(&self.0.included))
    }

    /// Returns a bound on the work of matching one byte of a name, as a compiled size in bytes. It is
    /// 0 for an anchored expression without repetitions, groups or alternatives before a final `.*`,
    /// which has only one way to match.
    pub fn match_cost(&self) -> usize {
        #[cfg(feature = "lookaround")]
        if let Some(lookaround) = &self.0.lookaround {
            return lookaround.cost;
        }
        let text = self.as_str();
        if self.0.is_plain_name {
            return text.len();
        }
        let head = text.strip_suffix(".*").unwrap_or(text);
        let is_fixed = head.starts_with('^') && !head.contains(['*', '+', '?', '{', '|', '(']);
        if is_fixed { 0 } else { self.size() }
    }

    /// Returns a bound on the work of matching one byte of a name, in the unit of wildcard patterns.
    pub(crate) fn steps(&self) -> usize {
        self.0.steps
    }

    /// Returns a bound on the compiled size in bytes.
    pub(crate) fn size(&self) -> usize {
        self.automata().map(|automaton| automaton.size).sum()
    }

    /// Estimates the memory of the expression in bytes, including the cache of its matches.
    pub fn memory(&self) -> usize {
        let own = heap_bytes(size_of::<Compiled>()) + 2 * heap_bytes(self.as_str().len());
        #[cfg(feature = "lookaround")]
        if let Some(lookaround) = &self.0.lookaround {
            return own + lookaround.memory;
        }
        own + self.automata().map(Automaton::memory).sum::<usize>()
    }

    fn automata(&self) -> impl Iterator<Item = &Automaton> {
        self.0.excluded.iter().chain(&self.0.included)
    }

    /// Returns `true` for the usual expressions that match every name.
    pub(crate) fn is_everything(&self) -> bool {
        is_everything(self.as_str())
    }

    /// Compiles an expression over routing keys, with `{username}`, `{vhost}` and `{client_id}`
    /// replaced by literal text. It fails if the compiled size exceeds `size_limit`.
    pub(crate) fn expand(
        text: &str,
        [user, tenant, client]: [&str; 3],
        size_limit: usize,
    ) -> Result<Self, RegexError> {
        let mut expanded = text.to_owned();
        for (name, value) in [("{username}", user), ("{vhost}", tenant), ("{client_id}", client)] {
            if expanded.matches(name).count() * value.len() > TEXT_MAX {
                return Err(too_long());
            }
            // Escaping also keeps a value from being taken for a later variable.
            expanded = expanded.replace(name, &regex_lite::escape(value));
        }
        Self::compile(&expanded, size_limit.min(COMPILED_MAX))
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
        // NServiceBus creates a policy for each queue, with the queue's name as the pattern. Only a
        // hundred automata for such names would fit into the limit on the cost of all policies.
        if is_plain_name(text) {
            let compiled =
                Compiled { text: text.to_owned(), is_plain_name: true, ..Compiled::default() };
            return Ok(Self(Arc::new(compiled)));
        }

        let linear = Self::parse_small(text);
        #[cfg(feature = "lookaround")]
        if linear.is_err() && text.len() <= TEXT_MAX && lookaround::is_in(text) {
            let lookaround = Some(lookaround::Lookaround::new(text).map_err(RegexError)?);
            let text = text.to_owned();
            return Ok(Self(Arc::new(Compiled { text, lookaround, ..Compiled::default() })));
        }
        linear
    }

    /// Compiles an expression into up to two automata: a name must match `included`, and must not
    /// match `excluded`, which is the `A` of a leading `^(?!A)`.
    fn compile(text: &str, size_limit: usize) -> Result<Self, RegexError> {
        if text.len() > TEXT_MAX {
            return Err(too_long());
        }

        let compile = |text: &str| build(text, size_limit).map(Some);
        // The library has no lookahead, so a leading one becomes a second automaton.
        let (excluded, included) = match split_lookahead(text) {
            Some((excluded, rest)) => {
                (compile(&format!("^(?:{excluded})"))?, compile(&format!("^{rest}"))?)
            }
            // These expressions need no automaton, because their result is the same for all names.
            None if text.is_empty() || is_everything(text) => (None, None),
            None => (None, compile(text)?),
        };

        let steps = excluded.iter().chain(&included).map(steps_of).sum();
        Ok(Self(Arc::new(Compiled {
            text: text.to_owned(),
            excluded,
            included,
            is_plain_name: false,
            steps,
            #[cfg(feature = "lookaround")]
            lookaround: None,
        })))
    }
}

fn too_long() -> RegexError {
    RegexError(format!("it is longer than {TEXT_MAX} bytes"))
}

/// Returns `true` for an expression that is as short as a queue name, and has no operator but `.`.
fn is_plain_name(text: &str) -> bool {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
    (1..=255).contains(&text.len()) && text.bytes().all(is_plain)
}

/// Returns `true` if an expression that [`is_plain_name`] accepts matches anywhere in a name.
fn contains_name(name: &str, pattern: &str) -> bool {
    let matches = |wanted, found| if wanted == '.' { found != '\n' } else { found == wanted };
    name.char_indices().any(|(start, _)| {
        let mut rest = name[start..].chars();
        pattern.chars().all(|wanted| rest.next().is_some_and(|found| matches(wanted, found)))
    })
}

fn is_everything(text: &str) -> bool {
    matches!(text, ".*" | "^.*" | "^.*$")
}

/// Computes [`NameRegex::steps`]. A list of names has one active state for each of them. In any other
/// expression, all states can be active.
fn steps_of(automaton: &Automaton) -> usize {
    let text = automaton.regex.as_str();
    // The first position of a name decides these.
    if matches!(text, "^" | "^$" | "^(?:.*)") {
        return 0;
    }
    let states = listed_names(text).unwrap_or(automaton.size / STATE_BYTES);
    SEARCH_STEPS + states * STATE_STEPS
}

/// Returns the number of alternatives of an anchored list of names and prefixes, such as `^a.*`,
/// `^a$|^b.*` or `^app\.(a|b.*)$`. Returns `None` for any other expression.
fn listed_names(text: &str) -> Option<usize> {
    let is_fixed = |text: &str| !text.contains(['*', '+', '?', '{', '|', '(', ')']);
    // An alternative is fixed text, optionally followed by `.*` or `.+`, and by `$`.
    let is_name = |text: &str| {
        let text = text.strip_suffix('$').unwrap_or(text);
        let prefix = text.strip_suffix(".*").or(text.strip_suffix(".+"));
        is_fixed(prefix.unwrap_or(text))
    };

    // Without a group, each alternative needs its own anchor, as in `^a$|^b.*`.
    let Some((head, rest)) = text.split_once('(') else {
        let is_list = text.split('|').all(|name| name.starts_with('^') && is_name(name));
        return is_list.then(|| text.split('|').count());
    };

    // The other form is `^head(a|b)tail`. Check that the parenthesis is neither escaped nor in a
    // class, because the alternatives would then not be anchored.
    let is_group = head.starts_with('^') && !head.ends_with('\\') && !head.contains('[');
    let (names, tail) = rest.strip_prefix("?:").unwrap_or(rest).rsplit_once(')')?;
    let is_list = is_group
        && is_fixed(head)
        && names.split('|').all(is_name)
        && matches!(tail, "" | "$" | ".*" | ".*$");
    is_list.then(|| names.split('|').count())
}

/// Compiles an expression. If it has too many capturing groups, they are made non-capturing.
fn build(text: &str, size_limit: usize) -> Result<Automaton, RegexError> {
    let automaton = build_measured(text, size_limit)?;
    let captures = automaton.regex.captures_len() - 1;
    if captures <= CAPTURES_MAX {
        return Ok(automaton);
    }

    // The library's counts prove that every group was changed, and nothing else.
    let (plain, changed) = without_captures(text);
    match build_measured(&plain, size_limit) {
        Ok(rebuilt) if changed == captures && rebuilt.regex.captures_len() == 1 => Ok(rebuilt),
        Ok(_) | Err(_) => Err(RegexError(format!(
            "it has more than {CAPTURES_MAX} groups; write them as (?:...)"
        ))),
    }
}

/// The library reports only whether an expression fits a size limit, so this raises the limit until
/// it does. The first one is enough for literal text.
fn build_measured(text: &str, size_limit: usize) -> Result<Automaton, RegexError> {
    let mut size = size_limit.min((text.len() + 4) * STATE_BYTES);
    loop {
        match RegexBuilder::new(text).size_limit(size).build() {
            Ok(regex) => return Ok(Automaton { regex, size, cache_lock: Mutex::default() }),
            Err(error) if size == size_limit => return Err(RegexError(error.to_string())),
            Err(_) => size = size_limit.min(size + size / 2),
        }
    }
}

/// Replaces the start of each capturing group with `(?:`, and returns the number of replacements.
fn without_captures(mut rest: &str) -> (String, usize) {
    let mut plain = String::new();
    let mut changed = 0;
    let mut class_depth = 0_usize;
    while let Some(letter) = rest.chars().next() {
        let mut after = rest[letter.len_utf8()..].chars();
        plain.push(letter);

        let is_named = rest.starts_with("(?<") || rest.starts_with("(?P<");
        let is_capturing = is_named || !rest.starts_with("(?");
        match letter {
            // An escaped character opens no class or group.
            '\\' => plain.extend(after.next()),
            '[' => class_depth += 1,
            ']' => class_depth = class_depth.saturating_sub(1),
            '(' if class_depth == 0 && is_capturing => {
                if is_named {
                    let after_name = rest.split_once('>').map_or("", |(_name, tail)| tail);
                    after = after_name.chars();
                }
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
    let mut depth = 1_usize;
    let mut in_class = false;
    let mut lookahead_end = None;

    // The scan continues after the lookahead, to find alternatives at the top level of `B`.
    let mut bytes = body.bytes().enumerate();
    while let Some((index, byte)) = bytes.next() {
        match byte {
            b'\\' => drop(bytes.next()),
            b'[' | b']' => in_class = byte == b'[',
            b'(' if !in_class => depth += 1,
            b')' if !in_class => depth = depth.checked_sub(1)?,
            b'|' if !in_class && depth == 0 => return None,
            _ => {}
        }
        if depth == 0 && lookahead_end.is_none() {
            lookahead_end = Some(index);
        }
    }

    let end = lookahead_end?;
    Some((&body[..end], &body[end + 1..]))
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
    fn plain_name_of_a_policy_matches_like_its_automaton_at_a_lower_cost() {
        for pattern in ["Sales", "Shop.Sales-1", ".", "aab"] {
            let plain = NameRegex::parse_policy(pattern).unwrap();
            let automaton = NameRegex::parse_small(pattern).unwrap();
            assert_eq!(plain.match_cost(), pattern.len());
            for name in
                ["", "Sale", "aaab", "My.Shop.Sales-12", "Shop\u{e9}Sales-1", "Shop\nSales-1"]
            {
                let expected = automaton.is_match(name.as_bytes());
                assert_eq!(plain.is_match(name.as_bytes()), expected, "{pattern} in {name:?}");
            }
        }
    }

    #[test]
    fn many_groups_do_not_capture() {
        let text = r"^(a)(?<n>b)(?:c)\([[:digit:](](é|e)".to_owned() + &"()".repeat(1_000);
        assert_eq!(build(&text, COMPILED_MAX).unwrap().regex.captures_len(), 1);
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
    fn list_of_names_takes_steps_only_for_its_alternatives() {
        for (list, names) in [("^a.*", 1), ("^a$|^b.*", 2), (r"^app\.(?:a|b.*|[cd])$", 3)] {
            assert_eq!(listed_names(list), Some(names), "{list}");
        }
        for other in ["a", "^a|b", "^(a.*)aa", "^(a|b)*", r"^\(a|b\)", "^[(]a|b[)]", "^(a)|(b)"] {
            assert_eq!(listed_names(other), None, "{other}");
        }
    }

    #[test]
    fn memory_covers_the_states_of_a_short_expression() {
        let regex: NameRegex = "(?:a{999}){7}".parse().expect("valid");
        assert!(regex.memory() > 3 * 6_993 * STATE_BYTES);
    }

    #[test]
    fn variables_are_literal_text() {
        let regex =
            NameRegex::expand("^{username}-", [".*{vhost}", "v", ""], COMPILED_MAX).expect("valid");
        assert!(regex.is_match(b".*{vhost}-1") && !regex.is_match(b"av-1"));
    }
}
