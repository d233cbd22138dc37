//! Measures the regular expressions of a JSON schema.
//!
//! The matcher builds a DFA while it runs. If the complete DFA fits into its cache, a match takes
//! constant time per byte and known memory. Otherwise a short pattern can take seconds for one string.

use std::collections::BTreeSet;

use regex_automata::hybrid::dfa::DFA;
use regex_automata::nfa::thompson::{Compiler, Config, NFA, WhichCaptures};
use regex_automata::util::start;
use regex_automata::{Anchored, MatchKind};

/// Maximum size of the automata of a schema in bytes. It is below the cache size of the matcher.
pub(crate) const AUTOMATA_BYTES_MAX: usize = 2_000_000;
/// Maximum length of a pattern in bytes.
const PATTERN_BYTES_MAX: usize = 1_024;
/// The work of parsing can leave no trace in an automaton, as in `\pL{0}`. It counts as this many
/// bytes: for a pattern, for a Unicode class, and for the case folding of a large class.
const PATTERN_COST: usize = 4_096;
const UNICODE_CLASS_COST: usize = 8_192;
const CASE_FOLDING_COST: usize = 200_000;

/// Spells out the escapes that cover only ASCII in ECMA 262, but all of Unicode in the matcher.
pub(crate) fn with_ascii_escapes(pattern: &str) -> String {
    let mut out = String::new();
    let mut letters = pattern.chars();
    while let Some(letter) = letters.next() {
        let escaped = if letter == '\\' { letters.next() } else { None };
        match escaped {
            None => out.push(letter),
            Some('d') => out.push_str("[0-9]"),
            Some('D') => out.push_str("[^0-9]"),
            Some('w') => out.push_str("[0-9A-Za-z_]"),
            Some('W') => out.push_str("[^0-9A-Za-z_]"),
            Some('b') => out.push_str(r"(?-u:\b)"),
            Some('B') => out.push_str(r"(?-u:\B)"),
            Some(other) => out.extend(['\\', other]),
        }
    }
    out
}

/// Returns an upper bound on the work of parsing a pattern.
fn parsing_cost(pattern: &str) -> usize {
    let count = |parts: &[&str]| parts.iter().map(|part| pattern.matches(part).count()).sum();
    let unicode_classes: usize = count(&[r"\p", r"\P"]);

    // The comments of the flag `x` could hide the flag `i` or a negation.
    let has_flag = |flag| {
        let mut groups = pattern.split("(?").skip(1);
        groups.any(|group| group.chars().take_while(char::is_ascii_alphabetic).any(|it| it == flag))
    };
    let has_large_class = !pattern.is_ascii()
        || unicode_classes + count(&["[^", ":^", r"\S", r"\x", r"\u", r"\U"]) > 0;
    let folded = match has_flag('x') || (has_flag('i') && has_large_class) {
        true => unicode_classes + count(&["[", "&&", "--", "~~"]),
        false => 0,
    };

    PATTERN_COST
        + 8 * pattern.len()
        + unicode_classes * UNICODE_CLASS_COST
        + folded * CASE_FOLDING_COST
}

/// Returns the bytes that matching can need, plus the cost of preparing the pattern. Returns `None`
/// if that exceeds `limit` or the pattern has no DFA, as with lookahead and backreferences.
pub(crate) fn automata_bytes(pattern: &str, limit: usize) -> Option<usize> {
    if pattern.len() > PATTERN_BYTES_MAX {
        return None;
    }

    // The validator spells out one escape at a time, and then parses the longer pattern again.
    // This work counts against the limit as if it were memory.
    let escapes = pattern.matches('\\').count();
    let escape_cost = escapes * (pattern.len() + 24 * escapes);
    let pattern = with_ascii_escapes(pattern);
    let preparation_cost = parsing_cost(&pattern) + escape_cost;
    let limit = limit.checked_sub(preparation_cost)?;

    let compile = |is_reverse| {
        let config = Config::new().which_captures(WhichCaptures::None).reverse(is_reverse);
        Compiler::new().configure(config.nfa_size_limit(Some(limit))).build(&pattern).ok()
    };
    let forward = compile(false)?;
    let is_anchored = forward.is_always_start_anchored();
    let mut bytes = dfa_bytes(forward, limit)?;
    if !is_anchored {
        // The matcher can also search backward, from the end or from a literal.
        bytes += dfa_bytes(compile(true)?, limit.checked_sub(bytes)?)?;
    }
    (bytes <= limit).then_some(bytes + preparation_cost)
}

/// Builds every state that a search can reach before its first match.
/// Returns their weighted size in bytes, or `None` if they do not fit into `limit`.
fn dfa_bytes(nfa: NFA, limit: usize) -> Option<usize> {
    // Building a state takes time for each class of bytes, so many classes count more.
    let weight = nfa.byte_classes().alphabet_len().div_ceil(64);
    let nfa_bytes = nfa.memory_usage();
    let is_reverse = nfa.is_reverse();
    // With no clearing of the cache allowed, building a state beyond the limit fails.
    let config = DFA::config()
        .match_kind(if is_reverse { MatchKind::All } else { MatchKind::LeftmostFirst })
        .cache_capacity(limit.checked_sub(nfa_bytes)? / weight)
        .minimum_cache_clear_count(Some(0));
    let dfa = DFA::builder().configure(config).build_from_nfa(nfa).ok()?;
    let mut cache = dfa.create_cache();

    let anchored = if is_reverse { Anchored::Yes } else { Anchored::No };
    let first = dfa.start_state(&mut cache, &start::Config::new().anchored(anchored)).ok()?;
    let mut seen = BTreeSet::from([first]);
    let mut open = vec![first];
    while let Some(state) = open.pop() {
        for byte in dfa.byte_classes().representatives(..).filter_map(|unit| unit.as_u8()) {
            let next = dfa.next_state(&mut cache, state, byte).ok()?;
            // A reverse search continues after a match, to find the earliest start.
            let ends_search = next.is_dead() || (!is_reverse && next.is_match());
            if !ends_search && seen.insert(next) {
                open.push(next);
            }
        }
    }

    Some(nfa_bytes + cache.memory_usage() * weight)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn common_patterns_fit() {
        let email = r"^[\w.%+-]+@[\w.-]+\.[A-Za-z]{2,63}$";
        for pattern in [email, r"^.{1,255}$", r"^\p{L}+$", r"\bfoo\b", r"\d{4}-\d{2}", ""] {
            assert!(automata_bytes(pattern, AUTOMATA_BYTES_MAX).is_some(), "{pattern}");
        }
    }

    #[test]
    fn pattern_with_large_or_no_automaton_is_refused() {
        for pattern in [
            "a[ab]{2000}c",
            "[ab]{20}a[ab]*$",
            r"\p{L}{190}",
            "(?=a)b",
            &format!("[{}]", r"\s".repeat(500)),
        ] {
            assert_eq!(automata_bytes(pattern, 200_000), None, "{pattern}");
        }
    }
}
