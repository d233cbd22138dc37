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
//! NFA and visits only its active states, whose number [`Glob::steps`] bounds.

use std::str::FromStr;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use thiserror::Error;

use crate::memory::heap_bytes;
use crate::{NameRegex, RegexError};

/// Maximum length of a pattern in bytes.
const TEXT_MAX: usize = 1024;
/// Names up to this length are matched by backtracking, which does not allocate but is quadratic in
/// the worst case.
const SHORT: usize = 128;
/// Maximum length of the value of a variable in bytes. A client chooses its id, and each variable
/// of each grant copies it.
pub(crate) const VALUE_BYTES_MAX: usize = 256;
/// The steps that one active state of the NFA takes for a byte. Skipping a byte is one step.
pub(crate) const STATE_STEPS: usize = 4;

/// A parsed glob pattern. The separator and the variables are bound later.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize, derive_more::Display)]
#[serde(try_from = "String", into = "String")]
#[display("{text}")]
pub struct Pattern {
    text: Arc<str>,
    pieces: Arc<[Piece]>,
    variables: Variables,
    /// If set, it replaces the pieces.
    regex: Option<NameRegex>,
}

/// How often a pattern or an expression contains each variable.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct Variables {
    pub(crate) users: u16,
    pub(crate) clients: u16,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Piece {
    Byte(u8),
    /// A byte escaped with `\`.
    Escaped(u8),
    /// `*`
    Star,
    /// `**`
    DoubleStar,
    User,
    Client,
}

/// The result of [`Pattern::shape`].
pub(crate) struct Shape {
    pub(crate) levels: usize,
    pub(crate) after_prefix: usize,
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
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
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
            return Ok(Self::new(text, &[], regex));
        }
        if text.len() > TEXT_MAX {
            return Err(PatternError::TooLong);
        }

        Ok(Self::new(text, &parse_pieces(text)?, None))
    }
}

/// Parses a pattern that is not a regular expression.
fn parse_pieces(mut rest: &str) -> Result<Vec<Piece>, PatternError> {
    let mut pieces = Vec::new();
    while let Some(first) = rest.chars().next() {
        if rest.starts_with("***") {
            return Err(PatternError::Stars);
        }
        if matches!(first, '+' | '#' | '>') {
            return Err(PatternError::ProtocolWildcard(first));
        }

        if let Some(after) = rest.strip_prefix("**") {
            pieces.push(Piece::DoubleStar);
            rest = after;
        } else if let Some(after) = rest.strip_prefix('*') {
            pieces.push(Piece::Star);
            rest = after;
        } else if let Some(variable) = rest.strip_prefix("${") {
            let (name, after) = variable.split_once('}').ok_or(PatternError::Variable)?;
            match name {
                "user" => pieces.push(Piece::User),
                "client" => pieces.push(Piece::Client),
                _ => return Err(PatternError::Variable),
            }
            rest = after;
        } else if let Some(escaped) = rest.strip_prefix('\\') {
            let letter = escaped.chars().next().ok_or(PatternError::Escape)?;
            let (literal, after) = escaped.split_at(letter.len_utf8());
            pieces.extend(literal.bytes().map(Piece::Escaped));
            rest = after;
        } else {
            let (literal, after) = rest.split_at(first.len_utf8());
            pieces.extend(literal.bytes().map(Piece::Byte));
            rest = after;
        }
    }
    Ok(pieces)
}

impl TryFrom<String> for Pattern {
    type Error = PatternError;

    fn try_from(text: String) -> Result<Self, PatternError> {
        text.parse()
    }
}

impl From<Pattern> for String {
    fn from(pattern: Pattern) -> Self {
        pattern.to_string()
    }
}

impl Pattern {
    fn new(text: &str, pieces: &[Piece], regex: Option<NameRegex>) -> Self {
        let mut variables = Variables::default();
        for piece in pieces {
            match piece {
                Piece::User => variables.users += 1,
                Piece::Client => variables.clients += 1,
                Piece::Byte(_) | Piece::Escaped(_) | Piece::Star | Piece::DoubleStar => {}
            }
        }
        Self { text: text.into(), pieces: pieces.into(), variables, regex }
    }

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
        let mut escaped = Self::literal(text)?.to_string();
        if escaped.ends_with(['.', '/']) {
            escaped.insert(escaped.len() - 1, '\\');
        }
        escaped.push_str("**");
        escaped.parse()
    }

    /// Returns the pattern that matches every name.
    pub fn everything() -> Self {
        Self::new("**", &[Piece::DoubleStar], None)
    }

    /// Returns `true` for `**`.
    pub(crate) fn is_everything(&self) -> bool {
        *self.pieces == [Piece::DoubleStar]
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

        let (is_prefix, fixed) = match self.pieces.split_last() {
            Some((Piece::DoubleStar, fixed)) => (true, fixed),
            Some(_) | None => (false, &self.pieces[..]),
        };
        let byte = |piece: &Piece| match piece {
            Piece::Byte(byte) | Piece::Escaped(byte) => Some(*byte),
            Piece::Star | Piece::DoubleStar | Piece::User | Piece::Client => None,
        };
        let text = fixed.iter().map(byte).collect::<Option<Vec<u8>>>()?;
        Some((String::from_utf8(text).ok()?, is_prefix))
    }

    /// Returns `true` if this pattern matches every name that `other` matches, for all users and
    /// clients. False negatives are possible.
    pub(crate) fn covers(&self, other: &Self, separator: u8) -> bool {
        // What a pattern with variables matches depends on the client, so it covers nothing.
        let Some(glob) = self.glob_if_constant(separator) else { return false };
        if self == other || glob.is_everything() {
            return true;
        }
        if self.regex.is_some() || other.regex.is_some() {
            return false;
        }

        // `other` is compared as a filter, in which a variable stands for any one token.
        let (pieces, end) = match &other.pieces[..] {
            [pieces @ .., Piece::Byte(byte), Piece::DoubleStar] if *byte == separator => {
                (pieces, Some(Symbol::Rest))
            }
            pieces => (pieces, None),
        };
        let symbols = pieces.iter().map(|piece| match piece {
            Piece::Byte(byte) | Piece::Escaped(byte) => Symbol::Byte(*byte),
            Piece::Star | Piece::User | Piece::Client => Symbol::One,
            Piece::DoubleStar => Symbol::Any,
        });
        let filter: Vec<Symbol> = symbols.chain(end).collect();
        glob.covers(&filter)
    }

    /// Returns the length of the pattern's text in bytes.
    pub(crate) fn text_len(&self) -> usize {
        self.text.len()
    }

    /// Returns the numbers of `${user}` and `${client}` in the pattern.
    pub(crate) fn variables(&self) -> Variables {
        self.variables
    }

    /// Returns `true` if the patterns begin with different text, so that neither covers the other.
    pub(crate) fn differs_in_prefix(&self, other: &Self) -> bool {
        let literal = |piece: &Piece| match piece {
            Piece::Byte(byte) | Piece::Escaped(byte) => Some(*byte),
            Piece::Star | Piece::DoubleStar | Piece::User | Piece::Client => None,
        };
        let own = self.pieces.iter().map_while(literal);
        own.zip(other.pieces.iter().map_while(literal)).any(|(own, other)| own != other)
    }

    /// Returns [`Glob::steps`] for the worst values of the variables.
    pub(crate) fn steps(&self, separator: u8) -> usize {
        // A variable in the text that a wildcard searches for can repeat the first byte of that text.
        let mut searched_variables = 0;
        let mut is_searched = false;
        for piece in &*self.pieces {
            match piece {
                Piece::Star | Piece::DoubleStar => is_searched = true,
                Piece::Byte(byte) | Piece::Escaped(byte) if *byte == separator => {
                    is_searched = false
                }
                Piece::User | Piece::Client if is_searched => searched_variables += 1,
                Piece::Byte(_) | Piece::Escaped(_) | Piece::User | Piece::Client => {}
            }
        }

        let steps = self.bind(b"x", b"x", separator).map_or(0, |glob| glob.steps);
        steps + searched_variables * VALUE_BYTES_MAX
    }

    /// Returns the number of levels and the number of bytes and wildcards after the literal prefix.
    pub(crate) fn shape(&self, separator: u8) -> Shape {
        let is_separator = |piece: &&Piece| matches!(piece, Piece::Byte(byte) | Piece::Escaped(byte) if *byte == separator);
        let is_wildcard = |piece: &Piece| matches!(piece, Piece::Star | Piece::DoubleStar);
        let prefix = self.pieces.iter().position(is_wildcard).unwrap_or(self.pieces.len());
        Shape {
            levels: 1 + self.pieces.iter().filter(is_separator).count(),
            after_prefix: self.pieces.len() - prefix,
        }
    }

    /// Returns the glob of this pattern, or `None` if it has a variable.
    fn glob_if_constant(&self, separator: u8) -> Option<Glob> {
        // An empty value is not a valid substitution, so this fails at the first variable.
        self.bind(b"", b"", separator)
    }

    /// Substitutes the variables. Returns `None` if a value is not a safe substitution.
    pub(crate) fn bind(&self, user: &[u8], client: &[u8], separator: u8) -> Option<Glob> {
        if let Some(regex) = &self.regex {
            // An expression becomes a glob for all names, which `only` restricts to its matches.
            let only = if regex.is_everything() { None } else { Some(regex.clone()) };
            return Some(Glob { only, steps: regex.steps(), ..Glob::everything(separator) });
        }

        let mut atoms = Vec::new();
        for (index, piece) in self.pieces.iter().enumerate() {
            match piece {
                // The separator before a final `**` is optional, so that `a/**` also matches `a`.
                Piece::Byte(byte)
                    if *byte == separator && self.pieces[index + 1..] == [Piece::DoubleStar] =>
                {
                    atoms.push(Atom::Below)
                }
                Piece::Byte(byte) | Piece::Escaped(byte) => atoms.push(Atom::Byte(*byte)),
                Piece::Star => atoms.push(Atom::Run),
                Piece::DoubleStar => atoms.push(Atom::All),
                Piece::User | Piece::Client => {
                    let value = if *piece == Piece::User { user } else { client };
                    if !is_valid_substitution(value) {
                        return None;
                    }
                    atoms.extend(value.iter().map(|byte| Atom::Byte(*byte)));
                }
            }
        }
        Some(Glob::new(atoms, separator))
    }
}

/// Returns `true` if `id` can replace a variable: it must be a single literal token in every
/// protocol.
fn is_valid_substitution(id: &[u8]) -> bool {
    let foreign = |byte: &u8| byte.is_ascii_control() || b"/.+#*>".contains(byte);
    (1..=VALUE_BYTES_MAX).contains(&id.len()) && !id.iter().any(foreign)
}

/// A pattern with its variables and separator bound, ready for matching.
#[derive(Clone, Debug, PartialEq, Eq, wire::Wire)]
pub(crate) struct Glob {
    /// The literal prefix of every match.
    prefix: Box<[u8]>,
    /// The rest of the pattern.
    atoms: Box<[Atom]>,
    separator: u8,
    /// A bound on the work for each byte of a name after the prefix.
    steps: usize,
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
    /// `*`
    Run,
    /// `**`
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
        let atoms = &atoms[prefix.len()..];
        let steps = steps_of(atoms, separator);
        Self { prefix, atoms: atoms.into(), separator, steps, only: None, unless_key: None }
    }

    /// Returns the glob of the subjects whose routing keys do not match.
    pub(crate) fn unless_key(regex: NameRegex) -> Self {
        let steps = regex.steps() + STATE_STEPS;
        Self { unless_key: Some(regex), steps, ..Self::everything(b'/') }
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
        let mut atoms = Vec::new();
        let mut text = Vec::new();
        let prefix = self.prefix.iter().map(|byte| Atom::Byte(*byte));
        for atom in prefix.chain(self.atoms.iter().copied()) {
            let boundary = match atom {
                Atom::Byte(byte) if byte != self.separator => {
                    text.push(byte);
                    continue;
                }
                Atom::Byte(_) => Atom::Byte(separator),
                Atom::Run | Atom::All | Atom::Below => atom,
            };
            atoms.extend(convert(&text).into_iter().map(Atom::Byte));
            atoms.push(boundary);
            text.clear();
        }

        atoms.extend(convert(&text).into_iter().map(Atom::Byte));
        Self::new(atoms, separator)
    }

    /// Returns the literal text with which every match begins.
    pub(crate) fn prefix(&self) -> &[u8] {
        &self.prefix
    }

    /// Returns a bound on the work for each byte of a name. It is 0 for a name or a prefix, whose
    /// cost does not depend on the name.
    pub(crate) fn steps(&self) -> usize {
        self.steps
    }

    /// Returns `true` unless a filter begins with other text than every match.
    pub(crate) fn agrees_with_prefix(&self, filter: &[Symbol]) -> bool {
        let literal = |symbol: &Symbol| match symbol {
            Symbol::Byte(byte) => Some(*byte),
            Symbol::One | Symbol::Rest | Symbol::Any => None,
        };
        filter.iter().map_while(literal).zip(&*self.prefix).all(|(byte, own)| byte == *own)
    }

    /// Estimates the heap memory in bytes, without the expression of a pattern, which its grant has.
    pub(crate) fn heap_bytes(&self) -> usize {
        heap_bytes(self.prefix.len())
            + heap_bytes(size_of_val(&*self.atoms))
            + self.unless_key.as_ref().map_or(0, NameRegex::memory)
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
            // A glob with an expression always has the atoms of `**`.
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
        let mut position = 0;
        let mut atom_index = 0;
        // The backtracking points: the atom after the wildcard and the name position last tried.
        let mut last_star: Option<(usize, usize)> = None;
        let mut last_double_star: Option<(usize, usize)> = None;

        loop {
            // `Run` is `*`, `All` is `**`, and `Below` is the separator before a final `**`.
            match (self.atoms.get(atom_index), name.get(position).copied()) {
                (None, None) | (Some(Atom::Below), None) => return true,
                (Some(Atom::Below), Some(byte)) if byte == self.separator => return true,
                (Some(Atom::Byte(expected)), Some(byte)) if *expected == byte => {
                    position += 1;
                    atom_index += 1;
                    continue;
                }
                (Some(Atom::Run), _) => {
                    atom_index += 1;
                    last_star = Some((atom_index, position));
                    continue;
                }
                (Some(Atom::All), _) => {
                    atom_index += 1;
                    if atom_index == self.atoms.len() {
                        return true;
                    }
                    last_star = None;
                    last_double_star = Some((atom_index, position));
                    continue;
                }
                (None | Some(Atom::Byte(_) | Atom::Below), _) => {}
            }

            // This is a mismatch. The `**` is retried only once the `*` has consumed its level.
            if let Some((next_atom, tried)) = last_star
                && name.get(tried).is_some_and(|byte| *byte != self.separator)
            {
                position = tried + 1;
                atom_index = next_atom;
                last_star = Some((atom_index, position));
            } else if let Some((next_atom, tried)) = last_double_star
                && tried < name.len()
            {
                position = tried + 1;
                atom_index = next_atom;
                last_star = None;
                last_double_star = Some((atom_index, position));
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

        if let Some(regex) = &self.only {
            let byte =
                |symbol: &Symbol| if let Symbol::Byte(byte) = symbol { Some(*byte) } else { None };
            let prefix: Vec<u8> = filter.iter().map_while(byte).collect();
            let is_literal = prefix.len() == filter.len();
            return if is_literal { regex.is_match(&prefix) } else { regex.covers_prefix(&prefix) };
        }

        let Some((head, rest)) = filter.split_at_checked(self.prefix.len()) else { return false };
        let has_prefix =
            head.iter().zip(&*self.prefix).all(|(symbol, byte)| *symbol == Symbol::Byte(*byte));
        has_prefix && self.run(rest.iter().copied())
    }

    /// Returns `true` if the atoms after the prefix match every name that the symbols stand for.
    fn run(&self, symbols: impl Iterator<Item = Symbol>) -> bool {
        let atoms = &*self.atoms;
        simulate(atoms, self.separator, symbols, |next, at, symbol| match (atoms.get(at), symbol) {
            (_, Symbol::Byte(byte)) => next.consume(at, byte),
            (Some(Atom::Run), Symbol::One)
            | (Some(Atom::All), _)
            | (Some(Atom::Below), Symbol::Rest) => next.add(at),
            _ => {}
        })
    }

    /// Returns `true` if the glob might match a name that `filter` matches. False positives are
    /// possible. False negatives are possible only with a condition on the routing key, which is
    /// applied to the text of the binding key, as in RabbitMQ.
    pub(crate) fn overlaps(&self, filter: &[Symbol]) -> bool {
        if let Some(regex) = &self.unless_key {
            return is_other_subject(regex, filter.iter().copied());
        }
        if !self.agrees_with_prefix(filter) {
            return false;
        }

        let is_literal = |symbol: &&Symbol| matches!(symbol, Symbol::Byte(_));
        let common = filter.iter().take(self.prefix.len()).take_while(is_literal).count();
        let prefix = self.prefix[common..].iter().map(|byte| Atom::Byte(*byte));
        let atoms: Vec<Atom> = prefix.chain(self.atoms.iter().copied()).collect();
        intersects(&atoms, self.separator, &filter[common..])
    }
}

/// Returns `true` if the atom after a `*` makes it consume the rest of its level.
fn ends_level(next: Option<&Atom>, separator: u8) -> bool {
    match next {
        None | Some(Atom::Below) => true,
        Some(Atom::Byte(byte)) => *byte == separator,
        Some(Atom::Run | Atom::All) => false,
    }
}

/// Estimates the steps that matching the atoms takes for each byte of a name.
/// `Atom::Run` is `*`, and `Atom::All` is `**`. A level is the text between two separators.
fn steps_of(atoms: &[Atom], separator: u8) -> usize {
    let mut skip_steps = 0;
    // After a `**`, a later `*` can be in any level of the name.
    let mut is_level_known = true;
    let mut active_states = 0;
    for (index, atom) in atoms.iter().enumerate() {
        let rest = &atoms[index + 1..];
        match atom {
            Atom::Byte(_) | Atom::Below => {}
            // A final `**` accepts the rest without reading it.
            Atom::All if rest.is_empty() => {}
            // A `*` that ends its level only skips to the next separator. All of these together
            // read each byte once, so they cost one step in total.
            Atom::Run if is_level_known && ends_level(rest.first(), separator) => skip_steps = 1,
            Atom::Run | Atom::All => {
                if *atom == Atom::All {
                    is_level_known = false;
                }
                active_states += search_states(rest);
            }
        }
    }

    skip_steps + active_states * STATE_STEPS
}

/// Returns how many states can be active while a wildcard searches for the literal text at the
/// start of `rest`: its own, and one partial match for each occurrence of the text's first byte.
fn search_states(rest: &[Atom]) -> usize {
    let text = rest.iter().take_while(|atom| matches!(atom, Atom::Byte(_)));
    1 + text.filter(|atom| Some(*atom) == rest.first()).count()
}

/// Returns `true` if the atoms might match a name that `filter` matches.
fn intersects(atoms: &[Atom], separator: u8, filter: &[Symbol]) -> bool {
    simulate(atoms, separator, filter.iter().copied(), |next, at, symbol| match symbol {
        Symbol::Byte(byte) => next.consume(at, byte),
        // An earlier state of the same level has added these positions.
        Symbol::One if next.first_new() > at => {}
        Symbol::One => {
            // One token can advance to any position up to the next separator.
            let length = atoms[at..].iter().position(|atom| ends_level(Some(atom), separator));
            next.add_range(at, length.map_or(atoms.len(), |length| at + length));
        }
        // Further tokens begin with a separator.
        Symbol::Rest => match atoms.get(at) {
            Some(Atom::Byte(byte)) if *byte != separator => next.add(at),
            Some(Atom::Run) | None => next.add(at),
            Some(Atom::Byte(_) | Atom::Below | Atom::All) => next.add_range(at, atoms.len()),
        },
        Symbol::Any => next.add_range(at, atoms.len()),
    })
}

/// Returns `true` if the NFA of the atoms accepts the symbols. `step` adds the states that follow
/// from one state and one symbol.
/// A state is the index of the next atom to match.
fn simulate(
    atoms: &[Atom],
    separator: u8,
    mut symbols: impl Iterator<Item = Symbol>,
    step: impl Fn(&mut States<'_>, usize, Symbol),
) -> bool {
    let mut states = States { atoms, separator, active: Vec::new() };
    let mut previous = Vec::new();
    states.add(0);

    while !states.active.is_empty() {
        if states.accepts_any_rest() {
            return true;
        }

        // While only a `*` that ends its level is active, skip the rest of the token, because those
        // bytes change no state.
        let symbol = if states.skips_level() {
            let is_token_byte =
                |symbol: &Symbol| matches!(symbol, Symbol::Byte(byte) if *byte != separator);
            symbols.find(|symbol| !is_token_byte(symbol))
        } else {
            symbols.next()
        };
        let Some(symbol) = symbol else { break };

        std::mem::swap(&mut previous, &mut states.active);
        states.active.clear();
        for state in &previous {
            step(&mut states, *state, symbol);
        }
    }

    // A name can end after the last atom, or before the separator of a final `**`.
    states.active.iter().any(|state| matches!(atoms.get(*state), None | Some(Atom::Below)))
}

/// Returns the routing key of a subject, or the binding key of a filter.
pub(crate) fn routing_key(symbols: impl Iterator<Item = Symbol>) -> String {
    let mut key = Vec::new();
    // `Any` is a leading `#` without its separator, so add a dot if another symbol follows it.
    let mut needs_dot = false;
    for symbol in symbols {
        if needs_dot {
            key.push(b'.');
        }
        needs_dot = symbol == Symbol::Any;

        match symbol {
            Symbol::Byte(b'/') => key.push(b'.'),
            Symbol::Byte(b'.') => key.extend(b"%2E"),
            Symbol::Byte(byte) => key.push(byte),
            Symbol::One => key.push(b'*'),
            Symbol::Rest => key.extend(b".#"),
            Symbol::Any => key.push(b'#'),
        }
    }

    // Undo the subject's escapes of these characters, which have no special meaning inside a word
    // of a key.
    String::from_utf8_lossy(&key).replace("%2F", "/").replace("%2B", "+").replace("%23", "#")
}

/// Returns `true` unless a subject or filter is an inbox or has a matching routing key.
fn is_other_subject(regex: &NameRegex, symbols: impl Iterator<Item = Symbol>) -> bool {
    let key = routing_key(symbols);
    !key.starts_with("_INBOX.") && !regex.is_match(key.as_bytes())
}

/// The active states of an NFA: positions in its atoms, from 0 to their number.
///
/// The states are visited in ascending order, and each adds adjacent positions that begin at its own
/// or at the next one. A position that is not above the last active one is therefore active already.
struct States<'a> {
    atoms: &'a [Atom],
    separator: u8,
    active: Vec<usize>,
}

impl States<'_> {
    /// Returns the position after the last active one.
    fn first_new(&self) -> usize {
        self.active.last().map_or(0, |last| last + 1)
    }

    /// Adds a state, and those that follow from it without input (the epsilon closure).
    fn add(&mut self, mut at: usize) {
        if at < self.first_new() {
            return;
        }
        self.active.push(at);
        while matches!(self.atoms.get(at), Some(Atom::Run | Atom::All)) {
            at += 1;
            self.active.push(at);
        }
    }

    /// Adds the states from `first` to `last`, which is not a wildcard.
    fn add_range(&mut self, first: usize, last: usize) {
        let first = first.max(self.first_new());
        self.active.extend(first..=last);
    }

    /// Adds the states that follow from the state `at` and a literal byte.
    fn consume(&mut self, at: usize, byte: u8) {
        match self.atoms.get(at) {
            Some(Atom::Byte(expected)) if *expected == byte => self.add(at + 1),
            Some(Atom::Below) if byte == self.separator => self.add(at + 1),
            Some(Atom::Run) if byte != self.separator => self.add(at),
            Some(Atom::All) => self.add(at),
            Some(Atom::Byte(_) | Atom::Below | Atom::Run) | None => {}
        }
    }

    /// Returns `true` if a final `**` is active.
    fn accepts_any_rest(&self) -> bool {
        matches!(self.active[..], [.., at, _] if self.atoms[at..] == [Atom::All])
    }

    /// Returns `true` if no byte before the next separator changes the states.
    fn skips_level(&self) -> bool {
        let [at, next] = self.active[..] else { return false };
        self.atoms[at] == Atom::Run && ends_level(self.atoms.get(next), self.separator)
    }
}

#[cfg(test)]
mod tests;
