//! The tree of a selector, and its evaluation in the three-valued logic of SQL. `None` is unknown.

use std::cmp::Ordering;
use std::collections::BTreeSet;
use std::mem::discriminant;

use crate::STEPS_MAX;
use crate::pattern::Pattern;
use crate::value::{Arithmetic, Value};

/// The steps of one node of the tree, without those for its text.
const NODE_STEPS: usize = 16;
/// The bytes of a text that one step compares or searches.
const BYTES_PER_STEP: usize = 8;

#[derive(Debug)]
pub(crate) enum Expression {
    Constant(Value<String>),
    Field(String),
    Calculate(Box<Self>, Arithmetic, Box<Self>),
    Not(Box<Self>),
    And(Box<Self>, Box<Self>),
    Or(Box<Self>, Box<Self>),
    Compare(Box<Self>, fn(Ordering) -> bool, Box<Self>),
    Between {
        operand: Box<Self>,
        low: Box<Self>,
        high: Box<Self>,
    },
    IsNull(Box<Self>),
    /// The name of a field, and the constants of which it must equal one.
    In(String, Constants),
    Like(Box<Self>, Pattern),
    /// `CONTAINS`, `STARTSWITH` or `ENDSWITH`.
    Search {
        operand: Box<Self>,
        test: fn(&str, &str) -> bool,
        part: String,
        is_negated: bool,
    },
}

/// The list of an `IN`. It is sorted, so that a long list costs little for each message.
#[derive(Debug, Default)]
pub(crate) struct Constants {
    pub(crate) texts: BTreeSet<String>,
    /// One list for each further type. No list is empty.
    others: Vec<Vec<Value<String>>>,
}

impl Constants {
    pub(crate) fn new(values: Vec<Value<String>>) -> Self {
        let mut constants = Self::default();
        for value in values {
            if let Value::Text(text) = value {
                constants.texts.insert(text);
                continue;
            }
            let mut lists = constants.others.iter_mut();
            match lists.find(|list| discriminant(&list[0]) == discriminant(&value)) {
                Some(list) => list.push(value),
                None => constants.others.push(vec![value]),
            }
        }

        for list in &mut constants.others {
            list.sort_unstable_by(|left, right| {
                left.borrowed().order(right.borrowed()).unwrap_or(Ordering::Equal)
            });
            list.shrink_to_fit();
        }
        constants
    }

    pub(crate) fn has_only_texts(&self) -> bool {
        self.others.is_empty()
    }

    /// The result is unknown for null, and for an untyped field that has the form of no constant.
    fn contains(&self, value: Value<&str>) -> Option<bool> {
        let mut is_known = value != Value::Null && !self.texts.is_empty();
        let mut is_found = value.text().is_some_and(|text| self.texts.contains(text));
        for list in &self.others {
            let typed = value.typed_like(list[0].borrowed());
            let found = list
                .binary_search_by(|item| item.borrowed().order(typed).unwrap_or(Ordering::Less));
            is_known |= typed != Value::Null;
            is_found |= found.is_ok();
        }
        is_known.then_some(is_found)
    }
}

impl Expression {
    /// Returns the texts of which a field must have one for the condition to be true, if it lists them.
    pub(crate) fn required_texts(&self, field: &str) -> Option<BTreeSet<&str>> {
        if let Self::And(left, right) = self {
            left.required_texts(field).or_else(|| right.required_texts(field))
        } else if let Self::Or(left, right) = self {
            let mut texts = left.required_texts(field)?;
            texts.extend(right.required_texts(field)?);
            Some(texts)
        } else if let Self::In(name, constants) = self
            && name == field
            && constants.has_only_texts()
        {
            Some(constants.texts.iter().map(String::as_str).collect())
        } else {
            None
        }
    }
}

fn and(left: Option<bool>, right: Option<bool>) -> Option<bool> {
    match (left, right) {
        (Some(false), _) | (_, Some(false)) => Some(false),
        (Some(true), Some(true)) => Some(true),
        _ => None,
    }
}

fn or(left: Option<bool>, right: Option<bool>) -> Option<bool> {
    match (left, right) {
        (Some(true), _) | (_, Some(true)) => Some(true),
        (Some(false), Some(false)) => Some(false),
        _ => None,
    }
}

/// Evaluates expressions for one message.
pub(crate) struct Evaluator<'a, 'f> {
    pub(crate) field: &'f dyn Fn(&str) -> Value<&'a str>,
    pub(crate) steps: usize,
}

impl<'a> Evaluator<'a, '_> {
    pub(crate) fn truth(&mut self, condition: &'a Expression) -> Option<bool> {
        self.value(condition).truth()
    }

    /// Returns the value of a field, and counts the steps of comparing it.
    fn read_field(&mut self, name: &str) -> Value<&'a str> {
        let value = (self.field)(name);
        self.steps += (name.len() + value.text().map_or(0, str::len)) / BYTES_PER_STEP;
        value
    }

    fn value(&mut self, expression: &'a Expression) -> Value<&'a str> {
        if self.steps > STEPS_MAX {
            return Value::Null;
        }
        self.steps += NODE_STEPS;

        let truth = match expression {
            Expression::Constant(value) => {
                self.steps += value.borrowed().text().map_or(0, str::len) / BYTES_PER_STEP;
                return value.borrowed();
            }
            Expression::Field(name) => return self.read_field(name),
            Expression::Calculate(left, operator, right) => {
                return self.value(left).calculate(*operator, self.value(right));
            }

            Expression::Not(inner) => self.truth(inner).map(|value| !value),
            Expression::And(left, right) => and(self.truth(left), self.truth(right)),
            Expression::Or(left, right) => or(self.truth(left), self.truth(right)),

            Expression::Compare(left, test, right) => {
                self.value(left).compare(*test, self.value(right))
            }
            Expression::Between { operand, low, high } => {
                let value = self.value(operand);
                let reaches_low = value.compare(Ordering::is_ge, self.value(low));
                and(reaches_low, value.compare(Ordering::is_le, self.value(high)))
            }
            Expression::IsNull(operand) => Some(self.value(operand) == Value::Null),
            Expression::In(name, constants) => constants.contains(self.read_field(name)),

            Expression::Like(operand, pattern) => match self.value(operand) {
                Value::Null => None,
                Value::Text(text) | Value::Untyped(text) => pattern.matches(text, &mut self.steps),
                Value::Boolean(_) | Value::Integer(_) | Value::Float(_) => Some(false),
            },
            // As in Apache RocketMQ, a missing field or an empty part gives `false`, also with `NOT`.
            Expression::Search { operand, test, part, is_negated } => {
                let text = self.value(operand).text();
                Some(!part.is_empty() && text.is_some_and(|text| test(text, part) != *is_negated))
            }
        };
        truth.map_or(Value::Null, Value::Boolean)
    }
}
