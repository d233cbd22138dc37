//! The patterns of `LIKE`.

use crate::{InvalidSelector, STEPS_MAX};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Element {
    Literal(char),
    /// `_`
    AnyCharacter,
    /// `%`
    AnySequence,
}

#[derive(Debug)]
pub(crate) struct Pattern(Vec<Element>);

impl Pattern {
    pub(crate) fn parse(text: &str, escape: Option<char>) -> Result<Self, InvalidSelector> {
        let incomplete = || InvalidSelector("a pattern ends with its escape character".to_owned());
        let mut elements = Vec::new();
        let mut characters = text.chars();
        while let Some(character) = characters.next() {
            elements.push(match character {
                _ if Some(character) == escape => {
                    Element::Literal(characters.next().ok_or_else(incomplete)?)
                }
                '_' => Element::AnyCharacter,
                '%' => Element::AnySequence,
                _ => Element::Literal(character),
            });
        }
        Ok(Self(elements))
    }

    /// Tests a whole text, and adds to `steps`. The result is unknown if they exceed their limit.
    pub(crate) fn matches(&self, text: &str, steps: &mut usize) -> Option<bool> {
        let mut pattern = self.0.iter();
        let mut text = text.chars();
        // The pattern and the text after the latest `%`. An earlier `%` never needs another length.
        let mut after_sequence = None;

        while *steps <= STEPS_MAX {
            *steps += 1;
            let is_equal = match pattern.next() {
                Some(Element::AnySequence) if pattern.as_slice().is_empty() => return Some(true),
                Some(Element::AnySequence) => {
                    after_sequence = Some((pattern.clone(), text.clone()));
                    true
                }
                Some(Element::AnyCharacter) => text.next().is_some(),
                Some(Element::Literal(expected)) => text.next() == Some(*expected),
                None if text.as_str().is_empty() => return Some(true),
                None => false,
            };
            if is_equal {
                continue;
            }

            // Let the latest `%` cover one more character, and try again from there.
            let Some((later_pattern, later_text)) = &mut after_sequence else { return Some(false) };
            if later_text.next().is_none() {
                return Some(false);
            }
            pattern = later_pattern.clone();
            text = later_text.clone();
        }
        None
    }
}
