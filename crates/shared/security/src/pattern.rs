//! Glob patterns over subjects and resource names.
//!
//! ```text
//! *               any characters except the separator
//! **              any characters
//! SEP** (at end)  the parent itself and everything below it
//! ${user}         the user name
//! ${client}       the client id
//! ${regex:R}      as the whole pattern: the names that the regular expression R matches
//! \X              the literal X; an escaped separator before ** excludes the parent
//! ```
//!
//! The separator is `/` for subjects and `.` for names. A filter is matched as a set of names: its
//! wildcards are [`Symbol`]s that only a wildcard of the pattern can absorb. Matching simulates an
//! NFA, so it takes O(pattern × name) time.

use std::str::FromStr;

use serde::{Deserialize, Serialize};
use thiserror::Error;

use crate::{NameRegex, RegexError};

/// Maximum length of a pattern in bytes.
const TEXT_MAX: usize = 1024;
/// Names up to this length are matched by backtracking, which does not allocate but is quadratic in
/// the worst case.
const SHORT: usize = 128;

/// A parsed glob pattern. The separator and the variables are bound later.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize, derive_more::Display)]
#[serde(try_from = "String", into = "String")]
#[display("{text}")]
pub struct Pattern {
    text: String,
    pieces: Vec<Piece>,
    /// If set, it replaces the pieces.
    regex: Option<NameRegex>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Piece {
    Byte(u8),
    /// A byte escaped with `\`.
    Plain(u8),
    /// `*`
    Run,
    /// `**`
    All,
    User,
    Client,
}

/// The reason why the text of a pattern is invalid.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum PatternError {
    /// The pattern is empty.
    #[error("the pattern must not be empty; use ** to match everything")]
    Empty,
    /// The pattern is longer than 1,024 bytes.
    #[error("the pattern is longer than {TEXT_MAX} bytes")]
    TooLong,
    /// The pattern contains an unescaped MQTT or NATS wildcard.
    #[error(
        "{0:?} is not a wildcard in patterns; use * (one level) or ** (all levels), or \\{0} \
         for the literal character"
    )]
    ProtocolWildcard(char),
    /// The pattern contains an unknown `${..}` variable.
    #[error("unknown variable in pattern; use ${{user}} or ${{client}}, or \\$ for a literal $")]
    Variable,
    /// The pattern ends with `\`.
    #[error("the pattern ends with a backslash; use \\\\ for a literal backslash")]
    Escape,
    /// The pattern contains more than two consecutive stars.
    #[error("*** is not a valid wildcard; use * or **")]
    Stars,
    /// The regular expression is invalid.
    #[error(transparent)]
    Regex(#[from] RegexError),
}

/// One character of a filter, or one of its wildcards.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Symbol {
    /// A literal byte.
    Byte(u8),
    /// Any one token.
    One,
    /// Zero or more further tokens, each preceded by a separator.
    Rest,
    /// Zero or more tokens at the start of the filter.
    Any,
}

impl FromStr for Pattern {
    type Err = PatternError;

    fn from_str(text: &str) -> Result<Self, PatternError> {
        if text.is_empty() {
            return Err(PatternError::Empty);
        }
        if let Some(regex) = text.strip_prefix("${regex:").and_then(|rest| rest.strip_suffix('}')) {
            let regex = Some(regex.parse()?);
            return Ok(Self { text: text.to_owned(), pieces: Vec::new(), regex });
        }
        if text.len() > TEXT_MAX {
            return Err(PatternError::TooLong);
        }
        let mut pieces = Vec::new();
        let mut rest = text;
        while let Some(first) = rest.chars().next() {
            let (piece, taken) = if rest.starts_with("***") {
                return Err(PatternError::Stars);
            } else if rest.starts_with("**") {
                (Some(Piece::All), 2)
            } else if first == '*' {
                (Some(Piece::Run), 1)
            } else if let Some(named) = rest.strip_prefix("${") {
                let (name, _) = named.split_once('}').ok_or(PatternError::Variable)?;
                let piece = match name {
                    "user" => Piece::User,
                    "client" => Piece::Client,
                    _ => return Err(PatternError::Variable),
                };
                (Some(piece), name.len() + 3)
            } else if first == '\\' {
                let meant = rest.chars().nth(1).ok_or(PatternError::Escape)?;
                pieces.extend(rest[1..=meant.len_utf8()].bytes().map(Piece::Plain));
                (None, 1 + meant.len_utf8())
            } else if matches!(first, '+' | '#' | '>') {
                return Err(PatternError::ProtocolWildcard(first));
            } else {
                pieces.extend(rest[..first.len_utf8()].bytes().map(Piece::Byte));
                (None, first.len_utf8())
            };
            pieces.extend(piece);
            rest = &rest[taken..];
        }
        Ok(Self { text: text.to_owned(), pieces, regex: None })
    }
}

impl TryFrom<String> for Pattern {
    type Error = PatternError;

    fn try_from(text: String) -> Result<Self, PatternError> {
        text.parse()
    }
}

impl From<Pattern> for String {
    fn from(pattern: Pattern) -> Self {
        pattern.text
    }
}

impl Pattern {
    /// Returns the pattern that matches exactly `text`.
    ///
    /// # Errors
    ///
    /// Returns [`PatternError`] if the text is empty or too long.
    pub fn literal(text: &str) -> Result<Self, PatternError> {
        let mut escaped = String::new();
        for letter in text.chars() {
            if matches!(letter, '*' | '+' | '#' | '>' | '\\' | '$') {
                escaped.push('\\');
            }
            escaped.push(letter);
        }
        escaped.parse()
    }

    /// Returns the pattern that matches every name that begins with `text`.
    ///
    /// # Errors
    ///
    /// Returns [`PatternError`] if the text is empty or too long.
    pub fn prefixed(text: &str) -> Result<Self, PatternError> {
        let mut escaped = Self::literal(text)?.text;
        if escaped.ends_with(['.', '/']) {
            escaped.insert(escaped.len() - 1, '\\');
        }
        escaped.push_str("**");
        escaped.parse()
    }

    /// Returns the pattern that matches every name.
    pub fn everything() -> Self {
        Self { text: "**".to_owned(), pieces: vec![Piece::All], regex: None }
    }

    /// Returns the regular expression of a pattern of the form `${regex:R}`.
    pub fn regex(&self) -> Option<&NameRegex> {
        self.regex.as_ref()
    }

    /// Returns the literal text and `true` for a prefix pattern, or `false` for an exact one.
    /// Returns `None` for any other pattern.
    pub fn as_prefix(&self) -> Option<(String, bool)> {
        if self.regex.is_some() {
            return None;
        }
        let (open, fixed) = match self.pieces.split_last() {
            Some((Piece::All, fixed)) => (true, fixed),
            Some(_) | None => (false, &self.pieces[..]),
        };
        let byte = |piece: &Piece| match piece {
            Piece::Byte(byte) | Piece::Plain(byte) => Some(*byte),
            Piece::Run | Piece::All | Piece::User | Piece::Client => None,
        };
        let text = fixed.iter().map(byte).collect::<Option<Vec<u8>>>()?;
        Some((String::from_utf8(text).ok()?, open))
    }

    /// Returns `true` if this pattern matches every name that `other` matches, for all users and
    /// clients. False negatives are possible.
    pub(crate) fn covers(&self, other: &Self, separator: u8) -> bool {
        let Some(glob) = self.bind(b"", b"", separator) else { return false };
        if self == other || glob.is_everything() {
            return true;
        }
        let (pieces, end) = match &other.pieces[..] {
            [pieces @ .., Piece::Byte(byte), Piece::All] if *byte == separator => {
                (pieces, Some(Symbol::Rest))
            }
            pieces => (pieces, None),
        };
        let symbols = pieces.iter().map(|piece| match piece {
            Piece::Byte(byte) | Piece::Plain(byte) => Symbol::Byte(*byte),
            Piece::Run | Piece::User | Piece::Client => Symbol::One,
            Piece::All => Symbol::Any,
        });
        self.regex.is_none()
            && other.regex.is_none()
            && glob.covers(&symbols.chain(end).collect::<Vec<_>>())
    }

    /// Returns the length of the pattern's text in bytes.
    pub(crate) fn text_len(&self) -> usize {
        self.text.len()
    }

    /// Returns `true` if the pattern contains `${client}`.
    pub(crate) fn depends_on_client_id(&self) -> bool {
        self.pieces.contains(&Piece::Client)
    }

    /// Substitutes the variables. Returns `None` if a value is not a safe substitution.
    pub(crate) fn bind(&self, user: &[u8], client: &[u8], separator: u8) -> Option<Glob> {
        if let Some(regex) = &self.regex {
            let only = (!regex.is_everything()).then(|| regex.clone());
            return Some(Glob { only, ..Glob::everything(separator) });
        }
        let mut atoms = Vec::new();
        for (at, piece) in self.pieces.iter().enumerate() {
            let id = match piece {
                Piece::User => user,
                Piece::Client => client,
                Piece::Byte(byte) => {
                    let parent = *byte == separator
                        && self.pieces.get(at + 1) == Some(&Piece::All)
                        && self.pieces.len() == at + 2;
                    atoms.push(if parent { Atom::Below } else { Atom::Byte(*byte) });
                    continue;
                }
                Piece::Plain(byte) => {
                    atoms.push(Atom::Byte(*byte));
                    continue;
                }
                Piece::Run => {
                    atoms.push(Atom::Run);
                    continue;
                }
                Piece::All => {
                    atoms.push(Atom::All);
                    continue;
                }
            };
            if !is_valid_substitution(id) {
                return None;
            }
            atoms.extend(id.iter().map(|byte| Atom::Byte(*byte)));
        }
        Some(Glob::new(atoms, separator))
    }
}

/// Returns `true` if `id` can replace a variable: it must be a single literal token in every
/// protocol.
fn is_valid_substitution(id: &[u8]) -> bool {
    let foreign = |byte: &u8| byte.is_ascii_control() || b"/.+#*>".contains(byte);
    !id.is_empty() && !id.iter().any(foreign)
}

/// A pattern with its variables and separator bound, ready for matching.
#[derive(Clone, Debug, PartialEq, Eq, wire::Wire)]
pub(crate) struct Glob {
    /// The literal prefix of every match.
    prefix: Box<[u8]>,
    /// The rest of the pattern.
    atoms: Box<[Atom]>,
    separator: u8,
    /// If set, the glob matches the names that this expression matches. Filters are never compared
    /// with such a glob.
    only: Option<NameRegex>,
    /// If set, the glob matches the subjects whose routing keys this expression does not match,
    /// except for inboxes.
    unless_key: Option<NameRegex>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, wire::Wire)]
enum Atom {
    Byte(u8),
    Run,
    All,
    /// The separator before a final `**`. It also matches the end of the name.
    Below,
}

impl Glob {
    fn new(atoms: Vec<Atom>, separator: u8) -> Self {
        let literal = |atom: &Atom| match atom {
            Atom::Byte(byte) => Some(*byte),
            Atom::Run | Atom::All | Atom::Below => None,
        };
        let prefix: Box<[u8]> = atoms.iter().map_while(literal).collect();
        let atoms = atoms[prefix.len()..].into();
        Self { prefix, atoms, separator, only: None, unless_key: None }
    }

    /// Returns the glob of the subjects whose routing keys do not match.
    pub(crate) fn unless_key(regex: NameRegex) -> Self {
        Self { unless_key: Some(regex), ..Self::everything(b'/') }
    }

    /// Returns the glob that matches every name.
    pub(crate) fn everything(separator: u8) -> Self {
        Self::new(vec![Atom::All], separator)
    }

    /// Returns a glob that matches at least the names that `filter` matches.
    pub(crate) fn of_filter(filter: &[Symbol], separator: u8) -> Self {
        let mut atoms = Vec::new();
        for (at, symbol) in filter.iter().enumerate() {
            match symbol {
                Symbol::Byte(byte) => atoms.push(Atom::Byte(*byte)),
                Symbol::One => atoms.push(Atom::Run),
                Symbol::Rest if at + 1 == filter.len() => atoms.extend([Atom::Below, Atom::All]),
                Symbol::Rest | Symbol::Any => atoms.push(Atom::All),
            }
        }
        Self::new(atoms, separator)
    }

    /// Converts the glob to names with another separator. `convert` converts the literal text
    /// between two separators or wildcards.
    pub(crate) fn converted(&self, separator: u8, convert: impl Fn(&[u8]) -> Vec<u8>) -> Self {
        let (mut atoms, mut text) = (Vec::new(), Vec::new());
        let prefix = self.prefix.iter().map(|byte| Atom::Byte(*byte));
        for atom in prefix.chain(self.atoms.iter().copied()).map(Some).chain([None]) {
            let boundary = match atom {
                Some(Atom::Byte(byte)) if byte != self.separator => {
                    text.push(byte);
                    continue;
                }
                Some(Atom::Byte(_)) => Some(Atom::Byte(separator)),
                Some(Atom::Run | Atom::All | Atom::Below) | None => atom,
            };
            atoms.extend(convert(&std::mem::take(&mut text)).into_iter().map(Atom::Byte));
            atoms.extend(boundary);
        }
        Self::new(atoms, separator)
    }

    /// Returns the literal text with which every match begins.
    pub(crate) fn prefix(&self) -> &[u8] {
        &self.prefix
    }

    pub(crate) fn is_everything(&self) -> bool {
        self.prefix.is_empty()
            && *self.atoms == [Atom::All]
            && self.only.is_none()
            && self.unless_key.is_none()
    }

    /// Returns `true` if the glob matches `name`.
    pub(crate) fn matches(&self, name: &[u8]) -> bool {
        let Some(rest) = name.strip_prefix(&*self.prefix) else { return false };
        match *self.atoms {
            [] => rest.is_empty(),
            [Atom::All] => match (&self.only, &self.unless_key) {
                (None, None) => true,
                (Some(regex), _) => regex.is_match(name),
                (None, Some(regex)) => {
                    let symbols = name.iter().map(|byte| Symbol::Byte(*byte));
                    is_other_subject(regex, symbols)
                }
            },
            [Atom::Below, Atom::All] => rest.first().is_none_or(|byte| *byte == self.separator),
            [.., Atom::Byte(last)] if rest.last() != Some(&last) => false,
            _ if rest.len() <= SHORT => self.matches_short(rest),
            _ => self.run(rest.iter().map(|byte| Symbol::Byte(*byte))),
        }
    }

    /// Matches a short name by backtracking: on a mismatch, the last wildcard consumes one more
    /// byte. Earlier wildcards need no retry, because a later `**` can consume the same bytes and a
    /// `*` never crosses a separator.
    #[inline(never)]
    fn matches_short(&self, name: &[u8]) -> bool {
        let (mut at, mut atom) = (0, 0);
        // The backtracking points: the atom after the wildcard and the name position last tried.
        let mut run: Option<(usize, usize)> = None;
        let mut all = run;
        loop {
            let next = name.get(at).copied();
            match (self.atoms.get(atom), next) {
                (None, None) | (Some(Atom::Below), None) => return true,
                (Some(Atom::Below), Some(byte)) if byte == self.separator => return true,
                (Some(Atom::Byte(expected)), Some(byte)) if *expected == byte => {
                    (at, atom) = (at + 1, atom + 1);
                    continue;
                }
                (Some(Atom::Run), _) => {
                    atom += 1;
                    run = Some((atom, at));
                    continue;
                }
                (Some(Atom::All), _) => {
                    atom += 1;
                    (run, all) = (None, Some((atom, at)));
                    if atom == self.atoms.len() {
                        return true;
                    }
                    continue;
                }
                (None | Some(Atom::Byte(_) | Atom::Below), _) => {}
            }
            let more = |(_, tried): &(usize, usize)| name.get(*tried);
            if let Some((follows, tried)) =
                run.filter(|run| more(run).is_some_and(|byte| *byte != self.separator))
            {
                (at, atom) = (tried + 1, follows);
                run = Some((follows, at));
            } else if let Some((follows, tried)) = all.filter(|all| more(all).is_some()) {
                (at, atom) = (tried + 1, follows);
                (run, all) = (None, Some((follows, at)));
            } else {
                return false;
            }
        }
    }

    /// Returns `true` if the glob matches every name that `filter` matches.
    pub(crate) fn covers(&self, filter: &[Symbol]) -> bool {
        if self.unless_key.is_some() {
            let is_literal = filter.iter().all(|symbol| matches!(symbol, Symbol::Byte(_)));
            return is_literal && self.overlaps(filter);
        }
        let Some((head, rest)) = filter.split_at_checked(self.prefix.len()) else { return false };
        let same = head.iter().zip(&*self.prefix).all(|(s, byte)| *s == Symbol::Byte(*byte));
        same && self.run(rest.iter().copied())
    }

    fn run(&self, symbols: impl Iterator<Item = Symbol>) -> bool {
        let mut states = States::at_start(self.atoms.len());
        self.skip_empty(&mut states);
        for symbol in symbols {
            let mut next = States::none(self.atoms.len());
            for at in states.iter() {
                let Some(atom) = self.atoms.get(at) else { continue };
                match (atom, symbol) {
                    (Atom::Byte(expected), Symbol::Byte(byte)) if *expected == byte => {
                        next.add(at + 1)
                    }
                    (Atom::Run, Symbol::Byte(byte)) if byte != self.separator => next.add(at),
                    (Atom::Run, Symbol::One) | (Atom::All, _) | (Atom::Below, Symbol::Rest) => {
                        next.add(at);
                    }
                    (Atom::Below, Symbol::Byte(byte)) if byte == self.separator => next.add(at + 1),
                    _ => {}
                }
            }
            self.skip_empty(&mut next);
            states = next;
        }
        states.has(self.atoms.len())
    }

    /// Returns `true` if the glob might match a name that `filter` matches. False positives are
    /// possible. False negatives are possible only with a condition on the routing key, which is
    /// applied to the text of the binding key, as in RabbitMQ.
    pub(crate) fn overlaps(&self, filter: &[Symbol]) -> bool {
        if let Some(regex) = &self.unless_key {
            return is_other_subject(regex, filter.iter().copied());
        }
        let prefix = self.prefix.iter().map(|byte| Atom::Byte(*byte));
        let atoms: Box<[Atom]> = prefix.chain(self.atoms.iter().copied()).collect();
        let whole = Self { atoms, ..Self::everything(self.separator) };
        whole.intersects(filter)
    }

    fn intersects(&self, filter: &[Symbol]) -> bool {
        let end = self.atoms.len();
        let mut states = States::at_start(end);
        self.skip_empty(&mut states);
        for symbol in filter {
            let mut next = States::none(end);
            for at in states.iter() {
                match symbol {
                    Symbol::Byte(byte) => match self.atoms.get(at) {
                        Some(Atom::Byte(expected)) if expected == byte => next.add(at + 1),
                        Some(Atom::Below) if *byte == self.separator => next.add(at + 1),
                        Some(Atom::Run) if *byte != self.separator => next.add(at),
                        Some(Atom::All) => next.add(at),
                        Some(Atom::Byte(_) | Atom::Below | Atom::Run) | None => {}
                    },
                    Symbol::One => {
                        // One token can advance to any position up to the next separator.
                        for to in at..=end {
                            next.add(to);
                            let stops = match self.atoms.get(to) {
                                Some(Atom::Byte(byte)) => *byte == self.separator,
                                Some(Atom::Below) => true,
                                Some(Atom::Run | Atom::All) | None => false,
                            };
                            if stops {
                                break;
                            }
                        }
                    }
                    // Further tokens begin with a separator.
                    Symbol::Rest => match self.atoms.get(at) {
                        Some(Atom::Byte(byte)) if *byte != self.separator => next.add(at),
                        Some(Atom::Run) | None => next.add(at),
                        Some(Atom::Byte(_) | Atom::Below | Atom::All) => {
                            (at..=end).for_each(|to| next.add(to));
                        }
                    },
                    Symbol::Any => (at..=end).for_each(|to| next.add(to)),
                }
            }
            self.skip_empty(&mut next);
            states = next;
        }
        states.has(end)
    }

    /// Adds the states that are reachable without consuming input (the epsilon closure).
    fn skip_empty(&self, states: &mut States) {
        for (at, atom) in self.atoms.iter().enumerate() {
            if states.has(at) {
                match atom {
                    Atom::Run | Atom::All => states.add(at + 1),
                    Atom::Below => states.add(self.atoms.len()),
                    Atom::Byte(_) => {}
                }
            }
        }
    }
}

/// Returns the routing key of a subject, or the binding key of a filter.
pub(crate) fn routing_key(symbols: impl Iterator<Item = Symbol>) -> String {
    let (mut key, mut needs_dot) = (Vec::new(), false);
    for symbol in symbols {
        if std::mem::replace(&mut needs_dot, symbol == Symbol::Any) {
            key.push(b'.');
        }
        match symbol {
            Symbol::Byte(b'/') => key.push(b'.'),
            Symbol::Byte(b'.') => key.extend(b"%2E"),
            Symbol::Byte(byte) => key.push(byte),
            Symbol::One => key.push(b'*'),
            Symbol::Rest => key.extend(b".#"),
            Symbol::Any => key.push(b'#'),
        }
    }
    String::from_utf8_lossy(&key).replace("%2F", "/").replace("%2B", "+").replace("%23", "#")
}

/// Returns `true` unless a subject or filter is an inbox or has a matching routing key.
fn is_other_subject(regex: &NameRegex, symbols: impl Iterator<Item = Symbol>) -> bool {
    let key = routing_key(symbols);
    !key.starts_with("_INBOX.") && !regex.is_match(key.as_bytes())
}

/// A set of NFA states: positions in a glob, from 0 to its length.
struct States(Vec<bool>);

impl States {
    fn none(length: usize) -> Self {
        Self(vec![false; length + 1])
    }

    fn at_start(length: usize) -> Self {
        let mut states = Self::none(length);
        states.add(0);
        states
    }

    fn add(&mut self, at: usize) {
        self.0[at] = true;
    }

    fn has(&self, at: usize) -> bool {
        self.0[at]
    }

    fn iter(&self) -> impl Iterator<Item = usize> {
        self.0.iter().enumerate().filter(|(_, on)| **on).map(|(at, _)| at)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn glob(text: &str) -> Glob {
        let pattern: Pattern = text.parse().expect(text);
        pattern.bind(b"ada", b"pump-7", b'/').expect("ids of one token")
    }

    fn matches(text: &str, name: &str) -> bool {
        glob(text).matches(name.as_bytes())
    }

    /// Converts an MQTT filter to symbols.
    fn symbols(filter: &str) -> Vec<Symbol> {
        let mut out = Vec::new();
        for (at, token) in filter.split('/').enumerate() {
            match token {
                "#" if at == 0 => out.push(Symbol::Any),
                "#" => out.push(Symbol::Rest),
                token => {
                    if at > 0 {
                        out.push(Symbol::Byte(b'/'));
                    }
                    match token {
                        "+" => out.push(Symbol::One),
                        token => out.extend(token.bytes().map(Symbol::Byte)),
                    }
                }
            }
        }
        out
    }

    #[test]
    fn stars_stop_at_separators_and_double_stars_do_not() {
        assert!(matches("a/*/c", "a/b/c"));
        assert!(matches("a/*/c", "a//c"));
        assert!(!matches("a/*/c", "a/b/b/c"));
        assert!(matches("a/**", "a/b/c"));
        assert!(matches("a/**", "a"), "the parent also matches");
        assert!(!matches("a/**", "ab"));
        assert!(matches("a**", "ab/c"));
        assert!(matches("**/c", "a/b/c"));
        assert!(matches("dev-*", "dev-7") && !matches("dev-*", "dev-7/x"));
    }

    #[test]
    fn variables_are_literal_text_of_one_token() {
        assert!(matches("u/${user}/**", "u/ada/x") && !matches("u/${user}/**", "u/bob/x"));
        assert!(matches("c/${client}", "c/pump-7"));
        let pattern: Pattern = "c/${client}/**".parse().expect("valid");
        for id in ["#", "+", "a/b", "*", ">", "a.b", "", "a\u{1}", "a#"] {
            assert!(
                pattern.bind(b"ada", id.as_bytes(), b'/').is_none(),
                "{id:?} must not widen the pattern"
            );
        }
    }

    #[test]
    fn pattern_errors_show_the_correct_syntax() {
        let error = |text: &str| text.parse::<Pattern>().expect_err(text).to_string();
        assert!(error("a/+/b").contains("* (one level)"));
        assert!(error("a/#").contains("**"));
        assert!(error("").contains("must not be empty"));
        assert!(error("${tenant}").contains("${user} or ${client}"));
        assert!(error("a\\").contains("ends with a backslash"));
        assert!(error("a***").contains("use * or **"));
        assert!("a\\*b".parse::<Pattern>().is_ok());
        assert!(glob("a\\*b").matches(b"a*b") && !glob("a\\*b").matches(b"axb"));
    }

    #[test]
    fn filters_are_covered_as_sets() {
        let covers = |text: &str, filter: &str| glob(text).covers(&symbols(filter));
        assert!(covers("a/**", "a/#") && covers("a/**", "a/+/c") && covers("**", "#"));
        assert!(covers("a/*/c", "a/+/c") && !covers("a/*/c", "a/#"));
        assert!(!covers("a/dev*", "a/+"), "a filter wildcard matches more than the prefix");
        assert!(!covers("a/b", "a/+") && !covers("a/**", "#") && !covers("a/**", "+/b"));
        assert!(covers("a/*", "a/+") && !covers("a/*", "a/+/+"));
    }

    #[test]
    fn overlaps_are_found() {
        let overlaps = |text: &str, filter: &str| glob(text).overlaps(&symbols(filter));
        assert!(overlaps("a/secret", "a/#") && overlaps("a/secret", "+/+") && overlaps("**", "x"));
        assert!(!overlaps("a/secret", "b/#") && !overlaps("a/secret", "a/+/x"));
    }

    /// A naive reference matcher that tries every split.
    fn oracle(pattern: &[char], name: &[u8]) -> bool {
        match pattern {
            [] => name.is_empty(),
            ['/', '*', '*'] => name.is_empty() || name[0] == b'/',
            ['*', '*', rest @ ..] => (0..=name.len()).any(|n| oracle(rest, &name[n..])),
            ['*', rest @ ..] => (0..=name.len())
                .take_while(|n| !name[..*n].contains(&b'/'))
                .any(|n| oracle(rest, &name[n..])),
            [letter, rest @ ..] => {
                name.first() == Some(&(*letter as u8)) && oracle(rest, &name[1..])
            }
        }
    }

    proptest! {
        #[test]
        fn glob_agrees_with_reference_matcher(
            pattern in "[ab/*]{1,8}", names in proptest::collection::vec("[ab/]{0,8}", 20)
        ) {
            prop_assume!(!pattern.contains("***"));
            let letters: Vec<char> = pattern.chars().collect();
            for name in names {
                let expected = oracle(&letters, name.as_bytes());
                prop_assert_eq!(matches(&pattern, &name), expected, "{} {}", pattern, name);
            }
        }

        #[test]
        fn covers_and_overlaps_are_consistent_with_matches(
            pattern in "[ab/*]{1,8}",
            filter in "([ab]{1,2}|\\+)(/([ab]{1,2}|\\+)){0,2}(/#)?",
            tokens in proptest::collection::vec("[ab]{0,2}", 6),
            more in 0_usize..3,
        ) {
            prop_assume!(!pattern.contains("***"));
            let mut spare = tokens.iter();
            let mut name: Vec<String> = Vec::new();
            for token in filter.split('/') {
                match token {
                    "+" => name.extend(spare.next().cloned()),
                    "#" => name.extend(spare.by_ref().take(more).cloned()),
                    token => name.push(token.to_owned()),
                }
            }
            let name = name.join("/");
            let glob = glob(&pattern);
            let filter = symbols(&filter);
            if glob.covers(&filter) {
                prop_assert!(glob.matches(name.as_bytes()), "{name}");
            }
            if glob.matches(name.as_bytes()) {
                prop_assert!(glob.overlaps(&filter), "{name}");
            }
        }
    }
}
