//! The values of fields and constants, with their comparison and their arithmetic.

use std::cmp::Ordering;

/// Maximum length of a number in bytes, which limits the cost of a comparison.
pub(crate) const NUMBER_BYTES_MAX: usize = 64;

/// A value whose text is a `String` or a `&str`.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Value<T> {
    /// A missing field, or an unknown result.
    Null,
    /// A truth value.
    Boolean(bool),
    /// An integer. Two integers are compared exactly, because `f64` has only 53 bits.
    Integer(i128),
    /// An approximate number.
    Float(f64),
    /// A string, which never equals a number or a truth value.
    Text(T),
    /// A field of a protocol without types. It is read as the type of the other operand.
    Untyped(T),
}

/// An arithmetic operator.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Arithmetic {
    Add,
    Subtract,
    Multiply,
    Divide,
}

impl Value<String> {
    /// Returns the same value with a reference to its text.
    pub fn borrowed(&self) -> Value<&str> {
        match self {
            Self::Null => Value::Null,
            Self::Boolean(value) => Value::Boolean(*value),
            Self::Integer(value) => Value::Integer(*value),
            Self::Float(value) => Value::Float(*value),
            Self::Text(text) => Value::Text(text),
            Self::Untyped(text) => Value::Untyped(text),
        }
    }
}

impl<'a> Value<&'a str> {
    /// Returns the text of a string or of an untyped field.
    pub fn text(self) -> Option<&'a str> {
        if let Self::Text(text) | Self::Untyped(text) = self { Some(text) } else { None }
    }

    pub(crate) fn truth(self) -> Option<bool> {
        match self {
            Self::Boolean(value) => Some(value),
            Self::Untyped(text) => Some(text.eq_ignore_ascii_case("true")),
            Self::Null | Self::Integer(_) | Self::Float(_) | Self::Text(_) => None,
        }
    }

    /// Returns the value as an integer or a float, or null if it is no number.
    fn number(self) -> Self {
        match self {
            Self::Integer(_) | Self::Float(_) => self,
            Self::Untyped(text) if text.len() <= NUMBER_BYTES_MAX => match text.parse() {
                Ok(integer) => Self::Integer(integer),
                Err(_) => text.parse().map_or(Self::Null, Self::Float),
            },
            Self::Null | Self::Boolean(_) | Self::Text(_) | Self::Untyped(_) => Self::Null,
        }
    }

    fn float(self) -> Option<f64> {
        match self {
            Self::Integer(value) => Some(value as f64),
            Self::Float(value) => Some(value),
            Self::Null | Self::Boolean(_) | Self::Text(_) | Self::Untyped(_) => None,
        }
    }

    /// Reads an untyped field as the type of `other`. The result is null if it has another form.
    pub(crate) fn typed_like(self, other: Self) -> Self {
        let Self::Untyped(text) = self else { return self };
        match other {
            Self::Boolean(_) => self.truth().map_or(Self::Null, Self::Boolean),
            Self::Integer(_) | Self::Float(_) => self.number(),
            Self::Null | Self::Text(_) | Self::Untyped(_) => Self::Text(text),
        }
    }

    /// Orders two values of like types.
    pub(crate) fn order(self, other: Self) -> Option<Ordering> {
        match (self, other) {
            (Self::Boolean(left), Self::Boolean(right)) => Some(left.cmp(&right)),
            (Self::Integer(left), Self::Integer(right)) => Some(left.cmp(&right)),
            (Self::Text(left), Self::Text(right)) => Some(left.cmp(right)),
            _ => self.float()?.partial_cmp(&other.float()?),
        }
    }

    /// Compares two values. The result is unknown if one is null, and false for unlike types.
    pub(crate) fn compare(self, test: fn(Ordering) -> bool, other: Self) -> Option<bool> {
        let left = self.typed_like(other);
        let right = other.typed_like(self);
        if left == Self::Null || right == Self::Null {
            return None;
        }
        Some(left.order(right).is_some_and(test))
    }

    /// Calculates with the numeric promotion of Java. The result is null if an operand is no number,
    /// or if an operation on integers overflows or divides by zero.
    pub(crate) fn calculate(self, operator: Arithmetic, other: Self) -> Self {
        let left = self.number();
        let right = other.number();
        if let Self::Integer(left) = left
            && let Self::Integer(right) = right
        {
            let result = match operator {
                Arithmetic::Add => left.checked_add(right),
                Arithmetic::Subtract => left.checked_sub(right),
                Arithmetic::Multiply => left.checked_mul(right),
                Arithmetic::Divide => left.checked_div(right),
            };
            return result.map_or(Self::Null, Self::Integer);
        }

        let Some((left, right)) = left.float().zip(right.float()) else { return Self::Null };
        Self::Float(match operator {
            Arithmetic::Add => left + right,
            Arithmetic::Subtract => left - right,
            Arithmetic::Multiply => left * right,
            Arithmetic::Divide => left / right,
        })
    }
}
