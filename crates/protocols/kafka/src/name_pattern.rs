//! A client's regular expression for the names of topics or transactional IDs.
//!
//! A lazy DFA needs constant time per byte, except when it computes a transition, which takes time
//! in proportion to the size of the expression. That work has a budget for all names together.

use kafka_codec::ErrorCode;
use regex_automata::hybrid::dfa::{Cache, DFA};
use regex_automata::nfa::thompson::{self, WhichCaptures};
use regex_automata::util::syntax;
use regex_automata::{Anchored, Input};

/// The limits of an expression, in bytes of text, of compiled size and of computed transitions.
const TEXT_BYTES_MAX: usize = 4 << 10;
const COMPILED_BYTES_MAX: usize = 64 << 10;
const CACHE_BYTES_MAX: usize = 2 << 20;
/// Maximum product of the computed transitions and the states of the compiled expression.
const WORK_MAX: usize = 10_000_000;

const INVALID: ErrorCode = ErrorCode::InvalidRegularExpression;

/// An expression that must match a whole name.
#[derive(Debug)]
pub(crate) struct NamePattern {
    dfa: DFA,
    cache: Cache,
    /// The number of transitions that can still be computed.
    budget: usize,
}

impl NamePattern {
    pub(crate) fn new(pattern: &str) -> Result<Self, ErrorCode> {
        // The pattern is wrapped in `^(?:...)$` below. It must also be valid alone, because one
        // such as `a)|(b` would escape from those anchors.
        let syntax = syntax::Config::new().unicode(false).utf8(false);
        if pattern.len() > TEXT_BYTES_MAX
            || can_enable_unicode(pattern)
            || syntax::parse_with(pattern, &syntax).is_err()
        {
            return Err(INVALID);
        }

        let compiler = thompson::Config::new()
            .utf8(false)
            .which_captures(WhichCaptures::None)
            .nfa_size_limit(Some(COMPILED_BYTES_MAX));
        // A full cache makes the search fail, instead of being cleared.
        let config =
            DFA::config().cache_capacity(CACHE_BYTES_MAX).minimum_cache_clear_count(Some(0));
        let dfa = DFA::builder()
            .configure(config)
            .syntax(syntax)
            .thompson(compiler)
            .build(&format!("^(?:{pattern})$"))
            .map_err(|_| INVALID)?;

        // The budget is a number of transitions, each of which can visit every state of the NFA.
        let budget = WORK_MAX / dfa.get_nfa().states().len().max(1);
        Ok(Self { cache: dfa.create_cache(), dfa, budget })
    }

    /// Keeps the items whose names match. It fails if that needs more work than the budget allows.
    pub(crate) fn select<T>(
        &mut self,
        items: impl IntoIterator<Item = T>,
        name_of: impl Fn(&T) -> &[u8],
    ) -> Result<Vec<T>, ErrorCode> {
        let mut selected = Vec::new();
        for item in items {
            if self.is_match(name_of(&item)).ok_or(INVALID)? {
                selected.push(item);
            }
        }
        Ok(selected)
    }

    /// Returns `None` if the budget or the cache is exhausted.
    fn is_match(&mut self, name: &[u8]) -> Option<bool> {
        let Self { dfa, cache, budget } = self;
        let input = Input::new(name).anchored(Anchored::Yes);
        let mut state = dfa.start_state_forward(cache, &input).ok()?;
        for &byte in name {
            if state.is_dead() {
                return Some(false);
            }
            // Only a transition that may be missing from the cache counts against the budget.
            if state.is_tagged() || dfa.next_state_untagged(cache, state, byte).is_unknown() {
                *budget = budget.checked_sub(1)?;
            }
            state = dfa.next_state(cache, state, byte).ok()?;
        }
        Some(dfa.next_eoi_state(cache, state).ok()?.is_match())
    }
}

/// Returns `true` if the expression has the flag `u`, whose classes are slow to compile, or the flag
/// `x`, whose comments could hide it.
fn can_enable_unicode(pattern: &str) -> bool {
    pattern.split("(?").skip(1).any(|group| {
        let mut flags =
            group.chars().take_while(|letter| letter.is_ascii_alphabetic() || *letter == '-');
        flags.any(|flag| matches!(flag, 'u' | 'x'))
    })
}
