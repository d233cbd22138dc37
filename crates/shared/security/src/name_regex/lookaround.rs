//! Expressions with lookahead or lookbehind, which are matched by backtracking (ADR 82).
//!
//! The library limits the backtracking steps. The limit on the weight bounds the work of one step.

use fancy_regex::{BytesMode, Expr, Regex, RegexBuilder};

/// Maximum number of backtracking steps. `^((?!dlq).)*$` needs up to three for each byte of a name.
const STEPS_MAX: usize = 2048;
/// Maximum weight of an expression, and the weight of a lookaround, which can read the whole name.
const WEIGHT_MAX: usize = 256;
const LOOKAROUND_WEIGHT: usize = 32;
/// The match cost of one unit of weight.
const COST_PER_WEIGHT: usize = 64;
/// Maximum size of each automaton that matches a part of the expression, in bytes.
const PART_BYTES_MAX: usize = 32 << 10;
/// The size up to which the library caches the states of each of these automata, and the size of a state.
const CACHE_BYTES_MAX: usize = 2 << 20;
const CACHED_STATE_BYTES: usize = 256;

pub(super) struct Lookaround {
    pub(super) regex: Regex,
    /// See [`super::NameRegex::match_cost`].
    pub(super) cost: usize,
    /// See [`super::NameRegex::memory`]. It includes the caches of one thread.
    pub(super) memory: usize,
}

impl Lookaround {
    pub(super) fn new(text: &str) -> Result<Self, String> {
        let tree = Expr::parse_tree(text).map_err(|error| error.to_string())?;
        let weight = weight(&tree.expr, Nesting::OutsideLookaround)?;
        let cost = weight * COST_PER_WEIGHT;

        // Each choice can double the number of states, as in `.*a.{20}`.
        let states = weight << choices(&tree.expr).min(16);
        let parts = 1 + weight / LOOKAROUND_WEIGHT;
        let caches = states.saturating_mul(CACHED_STATE_BYTES).min(parts * CACHE_BYTES_MAX);
        let memory = parts * PART_BYTES_MAX + caches;

        let regex = RegexBuilder::new(text)
            .bytes_mode(BytesMode::Ascii)
            .backtrack_limit(STEPS_MAX)
            .delegate_size_limit(PART_BYTES_MAX)
            .delegate_dfa_size_limit(PART_BYTES_MAX)
            .build()
            .map_err(|error| error.to_string())?;
        Ok(Self { regex, cost, memory })
    }
}

/// Returns `true` if an expression appears to have a lookaround.
pub(super) fn is_in(text: &str) -> bool {
    ["(?!", "(?=", "(?<!", "(?<="].into_iter().any(|start| text.contains(start))
}

/// The place of a subexpression.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Nesting {
    OutsideLookaround,
    InsideLookaround,
}

/// Returns the number of elements of an expression whose counted repetitions are written out.
fn weight(expr: &Expr, nesting: Nesting) -> Result<usize, String> {
    let is_lookaround = matches!(expr, Expr::LookAround(..));
    let is_plain = matches!(expr, Expr::Empty | Expr::Any { .. } | Expr::Literal { .. })
        || matches!(expr, Expr::Assertion(_) | Expr::Delegate { .. } | Expr::Repeat { .. })
        || matches!(expr, Expr::Concat(_) | Expr::Alt(_) | Expr::Group(_));
    let is_supported = is_plain || (is_lookaround && nesting == Nesting::OutsideLookaround);
    if !is_supported {
        return Err("nested lookarounds, backreferences and atomic groups are not supported".into());
    }

    let child_nesting = if is_lookaround { Nesting::InsideLookaround } else { nesting };
    let mut sum = if is_lookaround { LOOKAROUND_WEIGHT } else { 1 };
    for child in expr.children_iter() {
        sum += weight(child, child_nesting)?;
    }
    if let Expr::Repeat { lo, hi, .. } = *expr {
        sum = sum.saturating_mul(copies(lo, hi));
    }

    if sum > WEIGHT_MAX {
        return Err("it is too large for a pattern with lookarounds; use several policies".into());
    }
    Ok(sum)
}

/// Returns the number of classes and alternatives of an expression whose counted repetitions are
/// written out. Its weight must have been checked.
fn choices(expr: &Expr) -> usize {
    let is_choice = matches!(expr, Expr::Any { .. } | Expr::Delegate { .. } | Expr::Alt(_));
    let sum = usize::from(is_choice) + expr.children_iter().map(choices).sum::<usize>();
    if let Expr::Repeat { lo, hi, .. } = *expr { sum * copies(lo, hi) } else { sum }
}

/// Returns how often a repetition is written out.
fn copies(lo: usize, hi: usize) -> usize {
    if hi == usize::MAX { lo.max(1) } else { hi.max(lo).max(1) }
}

#[cfg(test)]
mod tests {
    use crate::NameRegex;

    fn try_match(pattern: &str, name: &str) -> Option<bool> {
        NameRegex::parse_policy(pattern).expect(pattern).try_match(name.as_bytes())
    }

    #[test]
    fn usual_patterns_decide_the_longest_names() {
        let name = "q".repeat(251);
        for pattern in [
            "^((?!dlq).)*$",
            "^(?:(?!retry|dlq)(?!é).)+$",
            r"^(?!amq\.)(?!.*\.dlq$).*",
            r"^q(?!\w+\.dlq)",
            r"^.*(?<!\.dlq)$",
            "(?i)^(?=.*JOB)",
        ] {
            assert_eq!(try_match(pattern, &format!("{name}.job")), Some(true), "{pattern}");
            assert_eq!(try_match(pattern, &format!("{name}.dlq")), Some(false), "{pattern}");
        }
    }

    #[test]
    fn memory_includes_the_states_that_matches_can_cache() {
        let memory = |pattern: &str| NameRegex::parse_policy(pattern).expect(pattern).memory();
        assert!(memory("^((?!dlq).)*$") < 128 << 10);
        assert!(memory("^(?=.*a.{20}!)") > 2 << 20);
    }

    #[test]
    fn exponential_match_ends_at_the_step_limit() {
        assert_eq!(try_match("^((?!x)a|a)*(?!x)b", &"a".repeat(255)), None);
    }

    #[test]
    fn work_that_the_library_does_not_count_is_refused() {
        for pattern in ["((?=a){999}){999}", "((?=((?=.*).)*).)*", r"(?=a)(a)\1", "(?=a)(?>a*)"] {
            assert!(NameRegex::parse_policy(pattern).is_err(), "{pattern}");
        }
    }
}
