//! The regular expressions of a JSON schema.
//!
//! The library's matchers cannot be interrupted, and a short pattern can take seconds for one
//! string. This module therefore simulates the library's NFA itself (Thompson's algorithm).

use regex_automata::nfa::thompson::{Compiler, Config, NFA, State, WhichCaptures};

use crate::format::Steps;

/// Maximum size of the automata of a schema in bytes.
const AUTOMATA_BYTES_MAX: usize = 2_000_000;
/// Maximum length of a pattern in bytes.
const PATTERN_BYTES_MAX: usize = 1_024;
/// The work of parsing can leave no trace in an automaton, as in `\pL{0}`. It counts as this many
/// bytes: for a pattern, for a Unicode class, and for the case folding of a large class.
const PATTERN_COST: usize = 2_048;
const UNICODE_CLASS_COST: usize = 8_192;
const CASE_FOLDING_COST: usize = 200_000;

/// Spells out the escapes that cover only ASCII in ECMA 262, but all of Unicode in the matcher.
pub(crate) fn with_ascii_escapes(pattern: &str) -> String {
    let (mut out, mut letters) = (String::new(), pattern.chars());
    while let Some(letter) = letters.next() {
        match if letter == '\\' { letters.next() } else { None } {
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

/// Compiles the patterns of one schema, within a limit for all of them.
#[derive(Debug)]
pub(crate) struct PatternCompiler {
    compiler: Compiler,
    used_bytes: usize,
}

impl PatternCompiler {
    pub(crate) fn new() -> Self {
        Self { compiler: Compiler::new(), used_bytes: 0 }
    }

    pub(crate) fn used_bytes(&self) -> usize {
        self.used_bytes
    }

    /// Compiles a pattern. Lookaround and backreferences are not supported.
    pub(crate) fn compile(&mut self, text: &str) -> Result<Pattern, String> {
        let nfa = (text.len() <= PATTERN_BYTES_MAX).then(|| self.build(&with_ascii_escapes(text)));
        nfa.flatten()
            .map(Pattern)
            .ok_or_else(|| format!("the pattern `{text:.80}` is invalid or too complex"))
    }

    fn build(&mut self, pattern: &str) -> Option<NFA> {
        self.used_bytes += parsing_cost(pattern);
        let limit = AUTOMATA_BYTES_MAX.checked_sub(self.used_bytes)?;
        let config = Config::new().which_captures(WhichCaptures::None).nfa_size_limit(Some(limit));
        let nfa = self.compiler.configure(config).build(pattern).ok()?;
        self.used_bytes += nfa.memory_usage();
        Some(nfa)
    }
}

#[derive(Debug)]
pub(crate) struct Pattern(NFA);

impl Pattern {
    /// Returns whether the pattern matches anywhere in a text. It fails if the steps run out.
    pub(crate) fn is_match(&self, text: &str, steps: &mut Steps) -> Result<bool, String> {
        let (nfa, bytes) = (&self.0, text.as_bytes());
        steps.take(4 + nfa.states().len() / 128, 0)?;
        // Each state has the last position at which it was reached, plus one.
        let mut reached = vec![0_u32; nfa.states().len()];
        let (mut current, mut next) = (vec![nfa.start_unanchored()], Vec::new());
        for (at, stamp) in (0..=bytes.len()).zip(1..) {
            let (byte, mut visits) = (bytes.get(at).copied(), 1);
            while let Some(id) = current.pop() {
                visits += 1;
                if std::mem::replace(&mut reached[id.as_usize()], stamp) == stamp {
                    continue;
                }
                let target = match nfa.state(id) {
                    State::Match { .. } => return steps.take(visits / 2, 0).map(|()| true),
                    State::ByteRange { trans } => trans.matches(bytes, at).then_some(trans.next),
                    State::Sparse(ranges) => {
                        visits += ranges.transitions.len() / 8;
                        byte.and_then(|byte| ranges.matches_byte(byte))
                    }
                    State::Dense(table) => byte.and_then(|byte| table.matches_byte(byte)),
                    State::Fail => None,
                    State::Look { look, .. } if !nfa.look_matcher().matches(*look, bytes, at) => {
                        None
                    }
                    State::Look { next, .. } | State::Capture { next, .. } => {
                        current.push(*next);
                        None
                    }
                    State::BinaryUnion { alt1, alt2 } => {
                        current.extend_from_slice(&[*alt1, *alt2]);
                        None
                    }
                    State::Union { alternates } => {
                        current.extend_from_slice(alternates);
                        None
                    }
                };
                next.extend(target);
            }
            steps.take(visits / 2, 0)?;
            if next.is_empty() {
                break;
            }
            std::mem::swap(&mut current, &mut next);
        }
        Ok(false)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn common_patterns_match_within_the_allowance() {
        let cases = [
            (r"^[\w.%+-]+@[\w.-]+\.[A-Za-z]{2,63}$", "a.b@example.com", "é@example.com"),
            (r"^.{1,255}$", "é", ""),
            (r"^\p{L}+$", "éa", "a1"),
            (r"\bfoo\b", "éfoo.", "afoo"),
            (r"\d{4}-\d{2}", "in 2026-12", "2026-1"),
            (r"(?i)^[^a]b$", "xB", "Ab"),
        ];
        for (text, good, bad) in cases {
            let pattern = PatternCompiler::new().compile(text).unwrap();
            let found = [good, bad].map(|text| pattern.is_match(text, &mut Steps::for_payload(0)));
            assert_eq!(found, [Ok(true), Ok(false)], "{text}");
        }
    }

    #[test]
    fn pattern_that_is_costly_to_compile_is_refused() {
        for text in ["(a{1000}){1000}", &r"(?i)\p{Any}{0}".repeat(20), "(?=a)b"] {
            assert!(PatternCompiler::new().compile(text).is_err(), "{text}");
        }
    }
}
