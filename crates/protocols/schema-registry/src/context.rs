//! Contexts, which are separate sets of subjects and schema ids in one registry (ADR 126).
//!
//! The subject `orders` of the context `.eu` has the qualified name `:.eu:orders`. Here a context is
//! written as that prefix, `:.eu:`. The default context has the empty prefix.

/// The prefix that names the default context explicitly.
pub(crate) const DEFAULT_CONTEXT: &str = ":.:";
/// The prefix that selects all contexts in a listing.
pub(crate) const ALL_CONTEXTS: &str = ":*:";

/// Splits a qualified name into its context and the name in that context.
pub(crate) fn split(name: &str) -> (&str, &str) {
    let length = name.strip_prefix(":.").and_then(|rest| rest.find(':'));
    name.split_at(length.filter(|length| *length > 0).map_or(0, |length| length + 3))
}

/// Returns the context of a qualified name.
pub(crate) fn context_of(name: &str) -> &str {
    split(name).0
}

/// Returns the qualified form of a name, which is in `context` unless it names its own.
pub(crate) fn qualify(context: &str, name: &str) -> String {
    // A result that began with this prefix would hide the subject that follows it.
    let rest = name.trim_start_matches(DEFAULT_CONTEXT);
    let context = if rest == name { context } else { "" };
    let name = rest;
    match name.strip_prefix(":.").map(|rest| rest.split_once(':').unwrap_or((rest, ""))) {
        Some(("", subject)) => subject.to_owned(),
        Some((own, subject)) => format!(":.{own}:{subject}"),
        None => format!("{context}{name}"),
    }
}

/// Parses a context in a path, where the colons and the dot are optional.
pub(crate) fn parse(segment: &str) -> Option<String> {
    let name = segment.strip_prefix(':').unwrap_or(segment);
    let name = name.strip_suffix(':').unwrap_or(name);
    let name = name.strip_prefix('.').unwrap_or(name);
    (!name.contains(':')).then(|| qualify("", &format!(":.{name}:")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn context_has_one_spelling_in_a_qualified_name() {
        assert_eq!(qualify(":.eu:", "a:b"), ":.eu:a:b");
        assert_eq!(qualify(":.eu:", ":.us:a"), ":.us:a");
        assert_eq!(qualify(":.eu:", ":.:a"), "a");
        assert_eq!(qualify(":.eu:", ":.::.:a"), "a");
        assert_eq!(qualify("", ":.::.eu"), ":.eu:");
        assert_eq!(qualify("", ":.eu"), ":.eu:");
        assert_eq!(split(":.eu:a:b"), (":.eu:", "a:b"));
        assert_eq!(split(":a:b"), ("", ":a:b"));
        assert!(["eu", ".eu", ":.eu:"].iter().all(|it| parse(it).unwrap() == ":.eu:"));
        assert_eq!((parse("."), parse("a:b")), (Some(String::new()), None));
    }
}
