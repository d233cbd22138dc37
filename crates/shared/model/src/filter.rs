//! Subject filters, in one representation for all protocols.
//!
//! | token | matches | MQTT | NATS | AMQP |
//! |---|---|---|---|---|
//! | literal | itself | yes | yes | yes |
//! | one | exactly one token | `+` | `*` | `*` |
//! | tail zero | zero or more tokens at the end | `#` | | `#` |
//! | tail one | one or more tokens at the end | `+/#` | `>` | `*.#` |
//! | any zero | zero or more tokens anywhere | | | `#` |
//!
//! A filter is stored as text: levels separated by `/`, with `+` for one token and `#` for zero or
//! more. Literal levels are canonical subject tokens, which contain neither character. An MQTT
//! topic filter is therefore parsed without a copy, and equivalent filters from different protocols
//! compare equal.

use std::fmt;

use bytes::{BufMut, Bytes, BytesMut};

use crate::budget::heap_bytes;
use crate::render::{self, RenderError};
use crate::subject::{
    Subject, SubjectError, Tokens, check_length, check_text, check_utf8, is_inbox, is_private,
    is_site_reply,
};

/// The first tokens that a leading wildcard can match.
///
/// A filter that begins with a literal token always has the scope [`All`](WildcardScope::All).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u8)]
pub enum WildcardScope {
    /// Every subject. Used inside a named AMQP exchange, for purges and for catch-all streams.
    All = 0,
    /// Excludes `$...`, `_sync` and `_INBOX`. Used by MQTT [MQTT-4.7.2-1] and by AMQP on the shared
    /// exchange.
    Public = 1,
    /// Excludes `$...` and `_sync`, but includes `_INBOX`. Used by NATS.
    Inboxes = 2,
}

/// A pattern over subjects. Clones share the bytes.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, derive_more::Debug)]
#[debug("Filter({:?}, {scope:?})", String::from_utf8_lossy(text))]
pub struct Filter {
    /// Invariant: passes `check_text`; every level is `+`, `#`, or contains neither character.
    text: Bytes,
    /// Invariant: `All` unless the first level is a wildcard, so that equivalent filters compare
    /// equal.
    scope: WildcardScope,
}

/// The positions of a filter's wildcards.
///
/// Unless they have a `#` before the last level, different filters of the same shape never match
/// the same subject. The number of shapes therefore bounds the work of matching.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct FilterShape {
    /// Bit sets of the levels that are `+` and `#`.
    one: u128,
    any: u128,
    levels: u8,
    scope: WildcardScope,
}

impl FilterShape {
    /// Returns the number of levels, or 0 for a filter without wildcards. All such filters have the
    /// same shape.
    #[must_use]
    pub fn levels(self) -> u32 {
        u32::from(self.levels)
    }

    /// Returns the number of `#` levels before the last level.
    #[must_use]
    pub fn inner_any_levels(self) -> u32 {
        let last = 1_u128 << self.levels.saturating_sub(1);
        (self.any & !last).count_ones()
    }
}

/// One token of a filter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FilterToken<'a> {
    /// A literal token in canonical form.
    Literal(&'a [u8]),
    /// Exactly one token.
    One,
    /// Zero or more tokens, at the end.
    TailZero,
    /// One or more tokens, at the end.
    TailOne,
    /// Zero or more tokens, before the end.
    AnyZero,
}

/// One level of a filter's text.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Level<'a> {
    Literal(&'a [u8]),
    One,
    Any,
}

/// The levels of a filter's text, in order.
#[derive(Clone, Debug)]
pub(crate) struct Levels<'a>(Tokens<'a>);

impl<'a> Iterator for Levels<'a> {
    type Item = Level<'a>;

    fn next(&mut self) -> Option<Level<'a>> {
        self.0.next().map(|token| match token {
            b"+" => Level::One,
            b"#" => Level::Any,
            literal => Level::Literal(literal),
        })
    }
}

/// The tokens chosen so far in the search for a subject that matches two filters.
#[derive(Clone, Copy, PartialEq, Eq)]
enum OverlapState {
    NoTokens,
    OneEmptyToken,
    ValidSubject,
}

impl OverlapState {
    const COUNT: usize = 3;
}

impl Filter {
    /// Parses an MQTT topic filter (MQTT 5.0 §4.7.1) without copying. A `$share/...` prefix is not
    /// interpreted.
    ///
    /// # Errors
    ///
    /// Returns [`SubjectError`] if the filter is empty, a wildcard does not occupy a whole level,
    /// `#` is not the last level [MQTT-4.7.1-1] [MQTT-4.7.1-2], or the text is not valid in a
    /// subject.
    pub fn mqtt(filter: &Bytes) -> Result<Self, SubjectError> {
        if filter.is_empty() {
            return Err(SubjectError::Empty);
        }
        let inner = filter.strip_suffix(b"#").unwrap_or(filter);
        if inner.contains(&b'#') {
            return Err(SubjectError::Wildcard);
        }
        Self::checked(filter.clone(), WildcardScope::Public)
    }

    /// Parses a NATS subscription subject: `*` matches one token and `>` the remaining tokens.
    ///
    /// # Errors
    ///
    /// Returns [`SubjectError`] if `>` is not the last token or a token is not valid in NATS.
    pub fn nats(subject: &[u8]) -> Result<Self, SubjectError> {
        if subject.is_empty() {
            return Err(SubjectError::Empty);
        }
        check_utf8(subject)?;

        let mut text = BytesMut::with_capacity(subject.len() + 2);
        let mut tokens = subject.split(|&byte| byte == b'.').enumerate().peekable();
        while let Some((at, token)) = tokens.next() {
            if at > 0 {
                text.put_u8(b'/');
            }
            match token {
                b"*" => text.put_u8(b'+'),
                b">" if tokens.peek().is_some() => return Err(SubjectError::Wildcard),
                b">" => text.put_slice(b"+/#"),
                literal => render::nats::read_token(literal, &mut text)?,
            }
            check_length(&text)?;
        }
        Self::checked(text.freeze(), WildcardScope::Inboxes)
    }

    /// Parses the binding key of an AMQP topic exchange: `*` matches one word and `#` zero or more.
    ///
    /// Every other word is literal, so a binding key cannot match the literal words `*` and `#`.
    ///
    /// # Errors
    ///
    /// Returns [`SubjectError`] if the key is not UTF-8, contains NUL or exceeds the subject
    /// limits.
    pub fn amqp(key: &[u8]) -> Result<Self, SubjectError> {
        check_utf8(key)?;
        let mut text = BytesMut::with_capacity(key.len());
        for (at, word) in key.split(|&byte| byte == b'.').enumerate() {
            if at > 0 {
                text.put_u8(b'/');
            }
            match word {
                b"*" => text.put_u8(b'+'),
                b"#" => text.put_u8(b'#'),
                literal => render::amqp::read_token(literal, &mut text)?,
            }
            check_length(&text)?;
        }
        Self::checked(text.freeze(), WildcardScope::Public)
    }

    /// Returns the filter that matches only `subject`, as used for a Kafka topic or a direct
    /// binding.
    #[must_use]
    pub fn literal(subject: &Subject) -> Self {
        Self { text: subject.bytes().clone(), scope: WildcardScope::All }
    }

    /// Returns the filter that matches every subject within `scope`.
    #[must_use]
    pub fn everything(scope: WildcardScope) -> Self {
        Self { text: Bytes::from_static(b"#"), scope }
    }

    /// Returns this filter with another scope. A filter that begins with a literal token is
    /// unchanged.
    #[must_use]
    pub fn with_scope(self, scope: WildcardScope) -> Self {
        Self::normalized(self.text, scope)
    }

    fn checked(text: Bytes, scope: WildcardScope) -> Result<Self, SubjectError> {
        check_text(&text)?;
        let wild = |byte: &u8| matches!(byte, b'+' | b'#');
        if Tokens::of(&text).any(|token| token.len() > 1 && token.iter().any(wild)) {
            return Err(SubjectError::Wildcard);
        }
        Ok(Self::normalized(text, scope))
    }

    fn normalized(text: Bytes, scope: WildcardScope) -> Self {
        let filter = Self { text, scope };
        if filter.starts_with_wildcard() {
            filter
        } else {
            Self { scope: WildcardScope::All, ..filter }
        }
    }

    fn starts_with_wildcard(&self) -> bool {
        matches!(self.text.first(), Some(b'+' | b'#'))
    }

    /// Returns the tokens in order.
    pub fn tokens(&self) -> impl Iterator<Item = FilterToken<'_>> {
        let mut rest = Tokens::of(&self.text);
        std::iter::from_fn(move || {
            Some(match rest.next()? {
                b"+" if rest.rest() == Some(b"#") => {
                    rest.next();
                    FilterToken::TailOne
                }
                b"+" => FilterToken::One,
                b"#" if rest.rest().is_none() => FilterToken::TailZero,
                b"#" => FilterToken::AnyZero,
                literal => FilterToken::Literal(literal),
            })
        })
    }

    /// Returns the levels of the text. Their three kinds are equivalent to the five of
    /// [`Filter::tokens`].
    pub(crate) fn levels(&self) -> Levels<'_> {
        Levels(Tokens::of(&self.text))
    }

    /// Returns the positions of the wildcards.
    #[must_use]
    pub fn shape(&self) -> FilterShape {
        let mut shape = FilterShape { one: 0, any: 0, levels: 0, scope: self.scope };
        if self.is_literal() {
            return shape;
        }
        // `check_text` limits a filter to the 128 levels that the bit sets hold.
        for level in self.levels() {
            shape.one |= u128::from(level == Level::One) << shape.levels;
            shape.any |= u128::from(level == Level::Any) << shape.levels;
            shape.levels += 1;
        }
        shape
    }

    /// Returns the approximate heap memory of the filter in bytes.
    #[must_use]
    pub fn memory(&self) -> usize {
        heap_bytes(self.text.len())
    }

    /// Returns the scope of the leading wildcard.
    #[must_use]
    pub fn scope(&self) -> WildcardScope {
        self.scope
    }

    /// Returns `true` if the filter begins with a wildcard that matches neither `$...` nor
    /// `_INBOX`.
    #[must_use]
    pub fn skips_private(&self) -> bool {
        self.scope == WildcardScope::Public
    }

    /// Returns `true` if the first token is [`crate::subject::SITE_REPLIES`].
    #[must_use]
    pub fn names_site_replies(&self) -> bool {
        is_site_reply(&self.text)
    }

    /// Returns `true` if the filter has no wildcard.
    #[must_use]
    pub fn is_literal(&self) -> bool {
        !self.text.iter().any(|byte| matches!(byte, b'+' | b'#'))
    }

    /// Returns the tokens before the first wildcard in their canonical form. Every matching subject
    /// begins with these bytes.
    #[must_use]
    pub fn literal_prefix(&self) -> Vec<u8> {
        let literal =
            |token| if let FilterToken::Literal(text) = token { Some(text) } else { None };
        self.tokens().map_while(literal).collect::<Vec<_>>().join(&b'/')
    }

    /// Returns the only matching subject, or `None` if the filter has a wildcard.
    #[must_use]
    pub fn as_literal(&self) -> Option<Subject> {
        self.is_literal().then(|| Subject::from_checked(self.text.clone()))
    }

    /// Returns `true` if the subject's first token is within the scope of the leading wildcard.
    fn is_in_scope(&self, subject: &[u8]) -> bool {
        match self.scope {
            WildcardScope::All => true,
            WildcardScope::Public | WildcardScope::Inboxes
                if is_private(subject) || is_site_reply(subject) =>
            {
                false
            }
            WildcardScope::Public => !is_inbox(subject),
            WildcardScope::Inboxes => true,
        }
    }

    /// Returns `true` if the filter matches `subject`. Takes O(levels × tokens) time.
    #[must_use]
    pub fn matches(&self, subject: &Subject) -> bool {
        self.matches_canonical(subject.as_bytes())
    }

    /// Like [`Filter::matches`], for the canonical form of a subject.
    #[must_use]
    pub fn matches_canonical(&self, subject: &[u8]) -> bool {
        if !self.is_in_scope(subject) {
            return false;
        }

        // The leading literal levels are compared as bytes, which is faster than splitting them.
        let mut last_separator = 0;
        for (index, (wanted, byte)) in self.text.iter().zip(subject).enumerate() {
            match wanted {
                b'+' | b'#' => break,
                _ if wanted != byte => return false,
                b'/' => last_separator = index,
                _ => {}
            }
        }

        // Both remainders keep that separator, which gives them the same empty first token.
        let levels = Levels(Tokens::of(&self.text[last_separator..]));
        let tokens = Tokens::of(&subject[last_separator..]);
        Self::levels_match(levels, tokens)
    }

    /// Returns `true` if the levels of a filter consume exactly the tokens of a subject.
    #[inline]
    fn levels_match(mut levels: Levels<'_>, mut tokens: Tokens<'_>) -> bool {
        // The backtracking point: the levels after the last `#` and the tokens that it has not
        // consumed. Only the last `#` needs to be retried, because it can consume anything that an
        // earlier one could.
        let mut retry: Option<(Levels<'_>, Tokens<'_>)> = None;
        loop {
            let fits = match levels.next() {
                Some(Level::Any) if levels.0.rest().is_none() => return true,
                Some(Level::Any) => {
                    retry = Some((levels.clone(), tokens.clone()));
                    true
                }
                Some(Level::One) => tokens.next().is_some(),
                Some(Level::Literal(literal)) => tokens.next() == Some(literal),
                None if tokens.rest().is_none() => return true,
                None => false,
            };

            if !fits {
                // The last `#` consumes one more token, and the levels after it are tried again.
                let Some((levels_after_any, unconsumed)) = &mut retry else { return false };
                if unconsumed.next().is_none() {
                    return false;
                }
                levels = levels_after_any.clone();
                tokens = unconsumed.clone();
            }
        }
    }

    /// Returns `true` if this filter matches every subject that `inner` matches. The result can be
    /// `false` for such a pair if a filter has a `#` before its last level.
    #[must_use]
    pub fn covers(&self, inner: &Self) -> bool {
        // The scope says whether a leading wildcard also matches `$` subjects and reply inboxes.
        let is_in_scope = match inner.levels().next() {
            Some(Level::Literal(first)) => self.is_in_scope(first),
            Some(Level::One | Level::Any) | None => {
                // `All` is the widest scope and `Public` is the narrowest.
                self.scope == WildcardScope::All
                    || self.scope == inner.scope
                    || inner.scope == WildcardScope::Public
            }
        };

        let mut ours = self.levels();
        let mut theirs = inner.levels();
        loop {
            match (ours.next(), theirs.next()) {
                (Some(Level::Any), _) => return is_in_scope && ours.next().is_none(),
                (None, None) => return is_in_scope,
                (Some(Level::One), Some(Level::One | Level::Literal(_))) => {}
                (Some(Level::Literal(our)), Some(Level::Literal(their))) if our == their => {}
                _ => return false,
            }
        }
    }

    /// Returns `true` if at least one subject matches both filters.
    #[must_use]
    pub fn overlaps(&self, other: &Self) -> bool {
        // Most pairs differ in a literal level before any `#`, and need no search.
        for pair in self.levels().zip(other.levels()) {
            match pair {
                (Level::Any, _) | (_, Level::Any) => break,
                (Level::Literal(our), Level::Literal(their)) if our != their => return false,
                _ => {}
            }
        }
        self.search_common_subject(other)
    }

    /// Returns `true` if a subject can be built, token by token, that takes both filters to their
    /// ends. This is a depth-first search over the pairs of their positions.
    fn search_common_subject(&self, other: &Self) -> bool {
        let ours: Vec<_> = self.levels().collect();
        let theirs: Vec<_> = other.levels().collect();
        let their_positions = theirs.len() + 1;
        let mut visited = vec![false; (ours.len() + 1) * their_positions * OverlapState::COUNT];

        // Each entry has the next level of both filters, and the kind of subject built so far.
        let mut pending: Vec<(usize, usize, OverlapState)> = vec![(0, 0, OverlapState::NoTokens)];
        while let Some((our_index, their_index, state)) = pending.pop() {
            let pair_index = our_index * their_positions + their_index;
            let slot = pair_index * OverlapState::COUNT + state as usize;
            if visited[slot] {
                continue;
            }
            visited[slot] = true;

            let our = ours.get(our_index).copied();
            let their = theirs.get(their_index).copied();
            // A single empty token is not a valid subject.
            if our.is_none() && their.is_none() && state != OverlapState::OneEmptyToken {
                return true;
            }

            // A `#` can end without a further token.
            if our == Some(Level::Any) {
                pending.push((our_index + 1, their_index, state));
            }
            if their == Some(Level::Any) {
                pending.push((our_index, their_index + 1, state));
            }

            // Both levels can consume the same token. A `#` then stays, to consume more.
            if let Some(our) = our
                && let Some(their) = their
                && let Some(next_state) = self.after_common_token(other, our, their, state)
            {
                let our_next = if our == Level::Any { our_index } else { our_index + 1 };
                let their_next = if their == Level::Any { their_index } else { their_index + 1 };
                pending.push((our_next, their_next, next_state));
            }
        }
        false
    }

    /// Returns the state after a token that matches both `our` level and `their` level of `other`,
    /// or `None` if there is no such token.
    fn after_common_token<'a>(
        &self,
        other: &Self,
        our: Level<'a>,
        their: Level<'a>,
        state: OverlapState,
    ) -> Option<OverlapState> {
        let token = match (our, their) {
            (Level::Literal(a), Level::Literal(b)) if a != b => return None,
            (Level::Literal(token), _) | (_, Level::Literal(token)) => token,
            // Two wildcards agree on any ordinary token.
            (Level::One | Level::Any, Level::One | Level::Any) => {
                return Some(OverlapState::ValidSubject);
            }
        };

        let is_first_token = state == OverlapState::NoTokens;
        if is_first_token && !self.is_in_both_scopes(other, token) {
            None
        } else if is_first_token && token.is_empty() {
            Some(OverlapState::OneEmptyToken)
        } else {
            Some(OverlapState::ValidSubject)
        }
    }

    fn is_in_both_scopes(&self, other: &Self, token: &[u8]) -> bool {
        self.is_in_scope(token) && other.is_in_scope(token)
    }

    /// Returns the MQTT topic filter without copying.
    ///
    /// # Errors
    ///
    /// Returns [`RenderError`] if `#` occurs before the end or the filter has no tokens.
    pub fn to_mqtt(&self) -> Result<Bytes, RenderError> {
        if self.text.is_empty() {
            return Err(RenderError::NoTokens);
        }
        if self.text.strip_suffix(b"#").unwrap_or(&self.text).contains(&b'#') {
            return Err(RenderError::Wildcard);
        }
        Ok(self.text.clone())
    }

    /// Returns the NATS subscription subject.
    ///
    /// # Errors
    ///
    /// Returns [`RenderError::Wildcard`] for a wildcard of zero or more tokens, which NATS cannot
    /// express.
    pub fn to_nats(&self) -> Result<Bytes, RenderError> {
        if let Some(subject) = self.as_literal() {
            return Ok(render::nats::to_bytes(&subject));
        }

        let mut out = BytesMut::with_capacity(self.text.len());
        for (at, token) in self.tokens().enumerate() {
            if at > 0 {
                out.put_u8(b'.');
            }
            match token {
                FilterToken::Literal(literal) => render::nats::write_token(literal, &mut out),
                FilterToken::One => out.put_u8(b'*'),
                FilterToken::TailOne => out.put_u8(b'>'),
                FilterToken::TailZero | FilterToken::AnyZero => return Err(RenderError::Wildcard),
            }
        }
        Ok(out.freeze())
    }

    /// Returns the AMQP binding key.
    ///
    /// # Errors
    ///
    /// Returns [`RenderError`] if a literal word is `*` or `#`, or the key exceeds
    /// [`ROUTING_KEY_BYTES_MAX`](render::amqp::ROUTING_KEY_BYTES_MAX).
    pub fn to_amqp(&self) -> Result<Bytes, RenderError> {
        let mut out = BytesMut::with_capacity(self.text.len());
        for (at, level) in self.levels().enumerate() {
            if at > 0 {
                out.put_u8(b'.');
            }
            match level {
                // A literal `#` is escaped in the canonical form.
                Level::Literal(b"*" | b"%23") => return Err(RenderError::AmbiguousToken),
                Level::Literal(literal) => render::amqp::write_token(literal, &mut out),
                Level::One => out.put_u8(b'*'),
                Level::Any => out.put_u8(b'#'),
            }
        }

        if out.len() > render::amqp::ROUTING_KEY_BYTES_MAX {
            return Err(RenderError::TooLong(render::amqp::ROUTING_KEY_BYTES_MAX));
        }
        Ok(out.freeze())
    }

    /// Returns the Kafka topic name of a filter without wildcards.
    ///
    /// # Errors
    ///
    /// Returns [`RenderError`] if the filter has a wildcard or the name would be too long.
    pub fn to_kafka(&self) -> Result<Bytes, RenderError> {
        render::kafka::to_bytes(&self.as_literal().ok_or(RenderError::Wildcard)?)
    }

    /// Returns one or two filters that together match at least the same subjects, and whose only
    /// wildcards are [`FilterToken::One`] and [`FilterToken::TailOne`]. Every protocol can express
    /// them. They own their bytes and have the scope [`WildcardScope::All`].
    pub fn portable(&self) -> impl Iterator<Item = Self> + use<> {
        let filter_of = |parts: &[&[u8]]| Self::from_text(&parts.concat(), WildcardScope::All);
        let any = self.text.iter().position(|byte| *byte == b'#');
        let (first, second) = match any.map(|at| &self.text[..at]) {
            None => (filter_of(&[&self.text]), None),
            Some(prefix) if prefix.ends_with(b"+/") => (filter_of(&[prefix, b"#"]), None),
            Some(prefix) => {
                // `a/#` becomes `a/+/#` and `a`.
                let parent = prefix.strip_suffix(b"/").filter(|parent| !parent.is_empty());
                (filter_of(&[prefix, b"+/#"]), parent.map(|parent| filter_of(&[parent])))
            }
        };
        std::iter::once(first).chain(second)
    }

    /// Copies text that satisfies the invariant of a filter.
    pub(crate) fn from_text(text: &[u8], scope: WildcardScope) -> Self {
        Self::normalized(Bytes::copy_from_slice(text), scope)
    }

    /// Encodes the stored form, `[scope: u8][text]`.
    #[must_use]
    pub fn to_bytes(&self) -> Bytes {
        let mut out = BytesMut::with_capacity(1 + self.text.len());
        out.put_u8(self.scope as u8);
        out.put_slice(&self.text);
        out.freeze()
    }

    /// Decodes the stored form without copying.
    ///
    /// # Errors
    ///
    /// Returns [`SubjectError`] if the bytes were not produced by [`Filter::to_bytes`].
    pub fn from_bytes(bytes: &Bytes) -> Result<Self, SubjectError> {
        let scope = match bytes.first() {
            None => return Err(SubjectError::Empty),
            Some(0) => WildcardScope::All,
            Some(1) => WildcardScope::Public,
            Some(2) => WildcardScope::Inboxes,
            Some(_) => return Err(SubjectError::NotCanonical),
        };
        let filter = Self::checked(bytes.slice(1..), scope)?;
        if filter.scope == scope { Ok(filter) } else { Err(SubjectError::NotCanonical) }
    }

    /// Returns a copy that owns its bytes. Use it for long-lived filters, because a parsed filter
    /// keeps its whole read buffer alive.
    #[must_use]
    pub fn detached(&self) -> Self {
        Self { text: Bytes::copy_from_slice(&self.text), scope: self.scope }
    }

    /// Returns the text in the format described in the module documentation.
    pub(crate) fn text(&self) -> &[u8] {
        &self.text
    }
}

/// Formats the filter in MQTT syntax, except that `#` can occur at any level.
impl fmt::Display for Filter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&String::from_utf8_lossy(&self.text))
    }
}
