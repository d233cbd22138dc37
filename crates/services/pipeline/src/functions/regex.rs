//! Regular expressions. Those of the CEL library have no limits, and need a much larger engine.

use cel::common::types::{CelBool, CelNull, STRING_TYPE};
use cel::common::value::CowVal;
use cel::{DeclarationError, Env, ExecutionError};
use regex_lite::{Regex, RegexBuilder};

use super::{Arguments, Evaluated, INVALID_ARGUMENT, string, text};
use crate::cost::{BYTES_PER_STEP, COPY_FACTOR, charge};

/// Maximum size of a compiled pattern in KiB.
const COMPILED_KIB_MAX: usize = 32;
/// Maximum length of a pattern in bytes, and of its number of groups.
const PATTERN_BYTES_MAX: usize = 1 << 10;
const GROUPS_MAX: usize = 9;

pub(super) fn declare(environment: &mut Env) -> Result<(), DeclarationError> {
    let strings = |count: usize| (0..count).map(|_| STRING_TYPE).collect::<Vec<_>>();
    environment.add_member_overload("matches", "method", STRING_TYPE, strings(1), matches)?;
    environment.add_overload("matches", "function", strings(2), matches)?;
    environment.add_overload("regex.extract", "function", strings(2), extract)?;
    environment.add_overload("regex.replace", "function", strings(3), replace)
}

/// Compiles the pattern in the second argument, and charges one search of the text in the first.
/// Returns the expression, and the steps that a search costs for each byte of text.
fn compile(arguments: &[CowVal<'_, '_>]) -> Result<(Regex, usize), ExecutionError> {
    let invalid = |reason: String| {
        ExecutionError::function_error(
            INVALID_ARGUMENT,
            format!("invalid regular expression: {reason}"),
        )
    };
    let pattern = text(arguments, 1);
    if pattern.len() > PATTERN_BYTES_MAX {
        return Err(invalid(format!("it has more than {PATTERN_BYTES_MAX} bytes")));
    }

    // The cost grows with the compiled size, which the library does not report. Find it by doubling
    // the size limit until the pattern compiles.
    let mut kib = 1;
    loop {
        charge(pattern.len() + (kib << 10) / BYTES_PER_STEP)?;
        match RegexBuilder::new(pattern).size_limit(kib << 10).build() {
            Ok(regex) if regex.captures_len() > GROUPS_MAX + 1 => {
                return Err(invalid(format!("it has more than {GROUPS_MAX} groups; use (?:...)")));
            }
            Ok(regex) => {
                let steps_per_byte = 2 * kib;
                charge(text(arguments, 0).len() * steps_per_byte)?;
                return Ok((regex, steps_per_byte));
            }
            Err(error) if kib >= COMPILED_KIB_MAX => return Err(invalid(error.to_string())),
            Err(_) => kib *= 2,
        }
    }
}

fn matches<'b, 'v>(arguments: Arguments<'b, 'v>) -> Evaluated<'b, 'v> {
    Ok(CowVal::owned(CelBool::from(compile(&arguments)?.0.is_match(text(&arguments, 0)))))
}

/// Returns the first group of the first match, or the match if the pattern has no group.
fn extract<'b, 'v>(arguments: Arguments<'b, 'v>) -> Evaluated<'b, 'v> {
    let groups = compile(&arguments)?.0.captures(text(&arguments, 0));
    let found = groups.and_then(|groups| groups.get(usize::from(groups.len() > 1)));
    Ok(found.map_or_else(|| CowVal::owned(CelNull), |found| string(found.as_str().to_owned())))
}

fn replace<'b, 'v>(arguments: Arguments<'b, 'v>) -> Evaluated<'b, 'v> {
    let (regex, steps_per_byte) = compile(&arguments)?;
    let source = text(&arguments, 0);
    let replacement = text(&arguments, 2);
    let references = replacement.matches('$').count();

    let mut result = String::new();
    let mut end = 0;
    for groups in regex.captures_iter(source) {
        let Some(found) = groups.get(0) else { break };
        // Each reference can repeat the match, and its parser can read the whole replacement.
        let bytes = (references + 1).saturating_mul(found.len() + replacement.len());
        charge(bytes / BYTES_PER_STEP * COPY_FACTOR)?;

        result.push_str(&source[end..found.start()]);
        groups.expand(replacement, &mut result);
        end = found.end();
        // The next search can read the whole rest, even if its match is near.
        charge((source.len() - end) * steps_per_byte)?;
    }

    result.push_str(&source[end..]);
    Ok(string(result))
}
