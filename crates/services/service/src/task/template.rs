//! Subjects with placeholders, such as `alerts/{subject}`.

use std::fmt;

use model::filter::Filter;
use model::subject::Subject;

const SUBJECT: &str = "{subject}";
const GROUP: &str = "{group}";

/// A subject in which whole levels can be `{subject}` or `{group}`. A placeholder can expand to
/// several levels.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SubjectTemplate {
    levels: Vec<String>,
    /// The levels that are removed from the start of `{subject}`, with a final slash; or empty.
    prefix: String,
}

impl SubjectTemplate {
    /// Interprets the placeholders of a subject.
    ///
    /// # Errors
    ///
    /// Returns a message if a level has other braces, or if the subject is reserved.
    pub fn new(subject: &Subject) -> Result<Self, String> {
        let levels: Vec<String> = subject.to_string().split('/').map(str::to_owned).collect();
        let is_unknown =
            |level: &&String| level.contains(['{', '}']) && *level != SUBJECT && *level != GROUP;
        if let Some(level) = levels.iter().find(is_unknown) {
            return Err(format!(
                "unknown placeholder {level:?}; use {SUBJECT} or {GROUP} as a whole level"
            ));
        }
        let template = Self { levels, prefix: String::new() };
        template.render("_", "_")?;
        Ok(template)
    }

    /// Removes these levels from each value of `{subject}` that starts with them and has further ones.
    #[must_use]
    pub fn removing(self, prefix: &Subject) -> Self {
        Self { prefix: format!("{prefix}/"), ..self }
    }

    /// Returns `true` if the template contains `{subject}`.
    pub fn uses_subject(&self) -> bool {
        self.levels.iter().any(|level| level == SUBJECT)
    }

    /// Returns `true` if the template contains `{group}`.
    pub fn uses_group(&self) -> bool {
        self.levels.iter().any(|level| level == GROUP)
    }

    /// Returns a filter in the MQTT spelling that matches all results, if `input` matches the values of
    /// `{subject}`.
    pub(crate) fn pattern(&self, input: Option<&Filter>) -> String {
        let mut levels = Vec::new();
        let input = input.map(Filter::to_string);
        let input = input.as_deref().and_then(|input| input.strip_prefix(&self.prefix));
        for level in &self.levels {
            levels.push(match (level.as_str(), input) {
                (SUBJECT, Some(input)) => input.to_owned(),
                (SUBJECT | GROUP, _) => "+/#".to_owned(),
                (literal, _) => literal.to_owned(),
            });
            // No level can follow `#`, which already matches the rest.
            if levels.last().is_some_and(|last| last.ends_with('#')) {
                break;
            }
        }
        levels.join("/")
    }

    /// Replaces the placeholders with texts in the MQTT spelling.
    ///
    /// # Errors
    ///
    /// Returns a message if the result is not a valid subject, or if it is reserved.
    pub fn render(&self, subject: &str, group: &str) -> Result<Subject, String> {
        let levels = self.levels.iter().map(|level| match level.as_str() {
            SUBJECT => subject.strip_prefix(&self.prefix).unwrap_or(subject),
            GROUP => group,
            literal => literal,
        });
        let text = levels.collect::<Vec<_>>().join("/");
        match Subject::from_canonical(text.into()) {
            Ok(subject) if subject.is_none() || subject.is_private() || subject.is_inbox() => {
                Err("the output subject must not be empty or start with $ or _INBOX".to_owned())
            }
            Ok(subject) => Ok(subject),
            Err(error) => Err(format!("invalid output subject: {error}")),
        }
    }
}

impl fmt::Display for SubjectTemplate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.levels.join("/"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn template(text: &'static str) -> Result<SubjectTemplate, String> {
        SubjectTemplate::new(&Subject::from_canonical(text.into()).unwrap())
    }

    #[test]
    fn template_expands_placeholders() {
        let subject = template("out/{group}/{subject}").unwrap().render("a/b", "g").unwrap();
        assert_eq!(subject.to_string(), "out/g/a/b");
    }

    #[test]
    fn prefix_is_removed_as_whole_levels() {
        let prefix = Subject::from_canonical("v3/app".into()).unwrap();
        let to = template("in/{subject}").unwrap().removing(&prefix);
        let render = |subject| to.render(subject, "").unwrap().to_string();
        assert_eq!(["v3/app/up", "v3/apple"].map(render), ["in/up", "in/v3/apple"]);
        let pattern = |text: &'static str| to.pattern(Some(&Filter::mqtt(&text.into()).unwrap()));
        assert_eq!(["v3/app/+/up", "v3/+/up"].map(pattern), ["in/+/up", "in/+/#"]);
    }

    #[test]
    fn pattern_matches_all_results() {
        let input = Filter::mqtt(&"in/+".into()).unwrap();
        let pattern = |text| template(text).unwrap().pattern(Some(&input));
        assert_eq!([pattern("a/b"), pattern("a/{subject}/z")], ["a/b", "a/in/+/z"]);
        assert_eq!(pattern("a/{group}/z"), "a/+/#");
    }

    #[test]
    fn template_rejects_unknown_placeholders_and_reserved_results() {
        assert!(template("out/x{group}").is_err());
        assert!(template("$SYS/{group}").is_err());
        for group in ["$SYS/x", "_INBOX/x", "a/#", ""] {
            assert!(template("{group}").unwrap().render("a", group).is_err(), "{group}");
        }
    }
}
