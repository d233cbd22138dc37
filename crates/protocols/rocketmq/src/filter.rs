//! Tag and SQL92 filters.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use sqlparser::ast::{BinaryOperator, Expr, InTarget, UnaryOperator, Value};
use sqlparser::dialect::AnsiDialect;
use sqlparser::parser::Parser;
use sqlparser::tokenizer::{Token, Tokenizer};

use crate::client::Client;
use crate::connection::lock;
use crate::error::{Argument, Error, Result};
use crate::message::Message;

/// Maximum length of an expression in bytes.
const EXPRESSION_BYTES_MAX: usize = 16 << 10;
/// Maximum number of operators in an SQL expression, which limits the depth of its tree.
const OPERATORS_MAX: usize = 256;
/// Maximum nesting of parentheses. The parser backtracks at each level of a malformed expression.
const PARENTHESES_MAX: usize = 6;
const RECURSION_MAX: usize = 20;
/// Maximum length of a number in bytes, which limits the cost of a comparison.
const NUMBER_BYTES_MAX: usize = 64;
/// The approximate memory of a compiled expression for each byte of its text.
const BYTES_PER_BYTE: usize = 32;
const KEYWORDS: [&str; 9] = ["AND", "OR", "NOT", "IN", "BETWEEN", "IS", "NULL", "TRUE", "FALSE"];

/// The operators that search a text. The parser does not know them, so each becomes `LIKE`, and its
/// first letter is put before its text.
const SEARCHES: [&str; 3] = ["CONTAINS", "STARTSWITH", "ENDSWITH"];

/// A compiled filter.
#[derive(Debug)]
pub(crate) enum MessageFilter {
    All,
    Tags(BTreeSet<String>),
    Sql(Condition),
}

/// A number. Two integers are compared exactly, because `f64` has only 53 bits.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Number {
    integer: Option<i128>,
    float: f64,
}

impl Number {
    fn parse(text: &str) -> Option<Self> {
        if text.len() > NUMBER_BYTES_MAX {
            return None;
        }
        Some(Self { integer: text.parse().ok(), float: text.parse().ok()? })
    }

    fn compare(self, other: Self) -> Option<Ordering> {
        match self.integer.zip(other.integer) {
            Some((left, right)) => Some(left.cmp(&right)),
            None => self.float.partial_cmp(&other.float),
        }
    }
}

#[derive(Clone, Debug)]
pub(crate) enum Operand {
    Property(String),
    Text(String),
    Number(Number),
    Boolean(bool),
}

#[derive(Debug)]
pub(crate) enum Condition {
    Constant(bool),
    Not(Box<Self>),
    And(Box<[Self; 2]>),
    Or(Box<[Self; 2]>),
    IsNull(Operand),
    /// A property, and a sorted list of constants for each type.
    In(Operand, Vec<Vec<Operand>>),
    /// An operand, the test of its text, and the argument of that test.
    Search(Operand, fn(&str, &str) -> bool, String),
    Compare(Operand, fn(Ordering) -> bool, Operand),
}

fn invalid(reason: impl std::fmt::Display) -> Error {
    Error::invalid(Argument::Filter, format!("invalid filter expression: {reason}"))
}

/// Returns the filter of an expression, which the connection compiles only once in a while.
pub(crate) fn compile(
    client: &Client,
    is_sql: bool,
    expression: &str,
) -> Result<Arc<MessageFilter>> {
    if !is_sql {
        return MessageFilter::parse(is_sql, expression).map(Arc::new);
    }

    let filters = &mut lock(&client.cache).filters;
    if let Some(filter) = filters.get(client.now(), expression) {
        return Ok(filter.clone());
    }
    let filter = Arc::new(MessageFilter::parse(is_sql, expression)?);
    filters.insert(client, expression.to_owned(), filter.clone(), memory(expression));
    Ok(filter)
}

/// Estimates the memory of a compiled expression in bytes.
pub(crate) fn memory(expression: &str) -> usize {
    expression.len() * BYTES_PER_BYTE
}

impl MessageFilter {
    /// Compiles `TagA || TagB`, or a condition on the properties and `TAGS`.
    pub(crate) fn parse(is_sql: bool, expression: &str) -> Result<Self> {
        if expression.len() > EXPRESSION_BYTES_MAX {
            return Err(invalid(format_args!("it exceeds {EXPRESSION_BYTES_MAX} bytes")));
        }

        if is_sql {
            let mut parser = Parser::new(&AnsiDialect {})
                .with_recursion_limit(RECURSION_MAX)
                .with_tokens(tokenize(expression)?);
            let tree = parser.parse_expr().map_err(invalid)?;
            parser.expect_token(&Token::EOF).map_err(invalid)?;
            return Condition::of(&tree).map(Self::Sql);
        }

        if matches!(expression.trim(), "" | "*") {
            return Ok(Self::All);
        }
        let tags = expression.split("||").map(str::trim).filter(|tag| !tag.is_empty());
        Ok(Self::Tags(tags.map(str::to_owned).collect()))
    }

    pub(crate) fn matches(&self, message: &Message) -> bool {
        match self {
            Self::All => true,
            Self::Tags(tags) => message.tag.as_ref().is_some_and(|tag| tags.contains(tag)),
            Self::Sql(condition) => condition.evaluate(message) == Some(true),
        }
    }
}

/// Returns the tokens of the subset of SQL that filters use. Every other word is quoted, so that a
/// property can have a name such as `order` or `date`.
fn tokenize(expression: &str) -> Result<Vec<Token>> {
    let tokens = Tokenizer::new(&AnsiDialect {}, expression).tokenize().map_err(invalid)?;
    let mut tokens =
        tokens.into_iter().filter(|token| !matches!(token, Token::Whitespace(_))).peekable();

    let mut rewritten = Vec::new();
    while let Some(token) = tokens.next() {
        let Token::Word(word) = &token else {
            rewritten.push(token);
            continue;
        };

        if let Some(search) = SEARCHES.iter().find(|name| word.value.eq_ignore_ascii_case(name))
            && let Some(Token::SingleQuotedString(argument)) = tokens.peek_mut()
        {
            // A text search is passed to the parser as `LIKE`, with its initial before the
            // argument: `CONTAINS 'abc'` becomes `LIKE 'Cabc'`, which `Condition::search` reads.
            argument.insert_str(0, &search[..1]);
            rewritten.push(Token::make_keyword("LIKE"));
        } else if is_keyword(&word.value) {
            rewritten.push(token);
        } else {
            rewritten.push(Token::make_word(&word.value, Some('"')));
        }
    }

    check_tokens(&rewritten)?;
    Ok(rewritten)
}

fn is_keyword(word: &str) -> bool {
    KEYWORDS.iter().any(|keyword| word.eq_ignore_ascii_case(keyword))
}

/// Rejects an expression with an unsupported token, too many operators or too deep a nesting.
fn check_tokens(tokens: &[Token]) -> Result<()> {
    let mut operators = 0;
    let mut depth = 0_usize;
    for token in tokens {
        #[expect(clippy::wildcard_enum_match_arm, reason = "SQL has many other tokens")]
        match token {
            // This is the name of a property, which `tokenize` has quoted.
            Token::Word(word) if word.quote_style.is_some() && !is_keyword(&word.value) => {}
            Token::Number(..) | Token::SingleQuotedString(_) | Token::Comma => {}
            Token::LParen => depth += 1,
            Token::RParen => depth = depth.saturating_sub(1),
            Token::Word(_)
            | Token::Minus
            | Token::Eq
            | Token::Neq
            | Token::Lt
            | Token::LtEq
            | Token::Gt
            | Token::GtEq => operators += 1,
            other => return Err(invalid(format_args!("{other} is not supported"))),
        }

        if operators > OPERATORS_MAX || depth > PARENTHESES_MAX {
            return Err(invalid(format_args!(
                "it has more than {OPERATORS_MAX} operators or {PARENTHESES_MAX} levels of parentheses"
            )));
        }
    }
    Ok(())
}

#[expect(clippy::wildcard_enum_match_arm, reason = "SQL has many other expressions")]
impl Operand {
    fn of(tree: &Expr) -> Result<Self> {
        let expected = || invalid("expected a property or a constant");
        match tree {
            Expr::Nested(inner) => Self::of(inner),
            Expr::Identifier(name) => Ok(Self::Property(name.value.clone())),
            Expr::UnaryOp { op: UnaryOperator::Minus, expr } => match Self::of(expr)? {
                Self::Number(Number { integer, float }) => Ok(Self::Number(Number {
                    integer: integer.and_then(i128::checked_neg),
                    float: -float,
                })),
                _ => Err(expected()),
            },
            Expr::Value(value) => match &value.value {
                Value::Number(digits, _) => {
                    Number::parse(digits).map(Self::Number).ok_or_else(expected)
                }
                Value::SingleQuotedString(text) => Ok(Self::Text(text.clone())),
                Value::Boolean(value) => Ok(Self::Boolean(*value)),
                _ => Err(expected()),
            },
            _ => Err(expected()),
        }
    }

    fn text<'a>(&'a self, message: &'a Message) -> Option<&'a str> {
        match self {
            Self::Property(name) if name == "TAGS" => message.tag.as_deref(),
            Self::Property(name) if name == "KEYS" => message.keys.as_deref(),
            Self::Property(name) => message.properties.get(name).map(String::as_str),
            Self::Text(text) => Some(text),
            _ => None,
        }
    }

    /// Compares two operands as the type of the constant. The result is unknown if a property is
    /// missing or has another type.
    fn compare(&self, other: &Self, message: &Message) -> Option<Ordering> {
        match (self, other) {
            (Self::Number(left), Self::Number(right)) => left.compare(*right),
            (Self::Boolean(left), Self::Boolean(right)) => Some(left.cmp(right)),
            (_, Self::Number(right)) => Number::parse(self.text(message)?)?.compare(*right),
            (_, Self::Boolean(right)) => {
                Some(self.text(message)?.eq_ignore_ascii_case("true").cmp(right))
            }
            (Self::Number(_) | Self::Boolean(_), _) => {
                other.compare(self, message).map(Ordering::reverse)
            }
            _ => Some(self.text(message)?.cmp(other.text(message)?)),
        }
    }
}

impl Condition {
    #[expect(clippy::wildcard_enum_match_arm, reason = "SQL has many other expressions")]
    fn of(tree: &Expr) -> Result<Self> {
        let negate =
            |negated: bool, inner| if negated { Self::Not(Box::new(inner)) } else { inner };
        let compare = |left: &Expr, test: fn(Ordering) -> bool, right: &Expr| -> Result<Self> {
            Ok(Self::Compare(Operand::of(left)?, test, Operand::of(right)?))
        };

        match tree {
            Expr::Nested(inner) => Self::of(inner),
            Expr::UnaryOp { op: UnaryOperator::Not, expr } => {
                Ok(Self::Not(Box::new(Self::of(expr)?)))
            }
            Expr::IsNull(inner) => Ok(Self::IsNull(Operand::of(inner)?)),
            Expr::IsNotNull(inner) => Ok(Self::Not(Box::new(Self::IsNull(Operand::of(inner)?)))),
            Expr::In { expr, target: InTarget::List(list), negated, .. } => {
                Ok(negate(*negated, Self::membership(expr, list)?))
            }
            // `tokenize` has turned the operators of `SEARCHES` into `LIKE`.
            Expr::Like { negated, expr, pattern, .. } => Self::search(expr, *negated, pattern),
            Expr::Between { expr, negated, low, high } => {
                let both =
                    [compare(expr, Ordering::is_ge, low)?, compare(expr, Ordering::is_le, high)?];
                Ok(negate(*negated, Self::And(Box::new(both))))
            }
            Expr::BinaryOp { left, op, right } => match op {
                BinaryOperator::And => Ok(Self::And(Box::new([Self::of(left)?, Self::of(right)?]))),
                BinaryOperator::Or => Ok(Self::Or(Box::new([Self::of(left)?, Self::of(right)?]))),
                BinaryOperator::Eq => compare(left, Ordering::is_eq, right),
                BinaryOperator::NotEq => compare(left, Ordering::is_ne, right),
                BinaryOperator::Lt => compare(left, Ordering::is_lt, right),
                BinaryOperator::LtEq => compare(left, Ordering::is_le, right),
                BinaryOperator::Gt => compare(left, Ordering::is_gt, right),
                BinaryOperator::GtEq => compare(left, Ordering::is_ge, right),
                other => Err(invalid(format_args!("{other} is not supported"))),
            },
            other => match Operand::of(other) {
                Ok(Operand::Boolean(value)) => Ok(Self::Constant(value)),
                _ => Err(invalid("expected a comparison")),
            },
        }
    }

    /// Compiles one of [`SEARCHES`].
    fn search(operand: &Expr, negated: bool, pattern: &Expr) -> Result<Self> {
        let Operand::Text(pattern) = Operand::of(pattern)? else {
            return Err(invalid("expected a text"));
        };
        let (letter, part) = pattern.split_at_checked(1).unwrap_or_default();
        let test: fn(&str, &str) -> bool = match (letter, negated) {
            ("S", false) => |text, part| text.starts_with(part),
            ("S", true) => |text, part| !text.starts_with(part),
            ("E", false) => |text, part| text.ends_with(part),
            ("E", true) => |text, part| !text.ends_with(part),
            (_, false) => |text, part| text.contains(part),
            (_, true) => |text, part| !text.contains(part),
        };
        Ok(Self::Search(Operand::of(operand)?, test, part.to_owned()))
    }

    /// Compiles `IN` for a binary search, so that a long list costs little for each message.
    fn membership(property: &Expr, list: &[Expr]) -> Result<Self> {
        let expected = || invalid("IN needs a property and a list of constants");
        let property @ Operand::Property(_) = Operand::of(property)? else {
            return Err(expected());
        };

        // A property is compared as the type of the constant, so each type has its own sorted list.
        let mut by_type = BTreeMap::<&str, Vec<Operand>>::new();
        for item in list {
            let item = Operand::of(item)?;
            let kind = match item {
                Operand::Property(_) => return Err(expected()),
                Operand::Text(_) => "text",
                Operand::Number(Number { integer: Some(_), .. }) => "integer",
                Operand::Number(_) => "float",
                Operand::Boolean(_) => "boolean",
            };
            by_type.entry(kind).or_default().push(item);
        }

        // The comparison of two constants does not read the message.
        let unused = Message::default();
        for items in by_type.values_mut() {
            items.sort_by(|left, right| left.compare(right, &unused).unwrap_or(Ordering::Equal));
        }
        Ok(Self::In(property, by_type.into_values().collect()))
    }

    /// Evaluates the condition in SQL's three-valued logic. `None` is unknown.
    fn evaluate(&self, message: &Message) -> Option<bool> {
        match self {
            Self::Constant(value) => Some(*value),
            Self::Not(inner) => inner.evaluate(message).map(|value| !value),
            Self::And(sides) => match sides.each_ref().map(|side| side.evaluate(message)) {
                [Some(false), _] | [_, Some(false)] => Some(false),
                [Some(true), Some(true)] => Some(true),
                _ => None,
            },
            Self::Or(sides) => match sides.each_ref().map(|side| side.evaluate(message)) {
                [Some(true), _] | [_, Some(true)] => Some(true),
                [Some(false), Some(false)] => Some(false),
                _ => None,
            },

            Self::IsNull(operand) => {
                Some(matches!(operand, Operand::Property(_)) && operand.text(message).is_none())
            }
            Self::In(property, lists) => Self::is_in_lists(property, lists, message),
            // As in Apache RocketMQ, a missing property or an empty argument gives `false`.
            Self::Search(operand, test, part) => {
                Some(!part.is_empty() && operand.text(message).is_some_and(|text| test(text, part)))
            }
            Self::Compare(left, test, right) => left.compare(right, message).map(test),
        }
    }

    /// Evaluates `IN`. `lists` has one sorted list of constants for each type. The result is
    /// unknown if the property is comparable with none of these types.
    #[inline]
    fn is_in_lists(property: &Operand, lists: &[Vec<Operand>], message: &Message) -> Option<bool> {
        let order = |item: &Operand| item.compare(property, message);
        let mut is_comparable = false;
        let mut is_found = false;
        for items in lists {
            if items.first().and_then(order).is_some() {
                is_comparable = true;
                is_found |=
                    items.binary_search_by(|item| order(item).unwrap_or(Ordering::Less)).is_ok();
            }
        }
        is_comparable.then_some(is_found)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn matches(is_sql: bool, expression: &str) -> bool {
        let properties = [("order", "7"), ("region", "eu"), ("rush", "true")];
        let properties = properties.map(|(name, value)| (name.to_owned(), value.to_owned())).into();
        let message = Message { tag: Some("paid".to_owned()), properties, ..Message::default() };
        MessageFilter::parse(is_sql, expression).expect(expression).matches(&message)
    }

    #[test]
    fn tag_filter_matches_any_listed_tag() {
        assert!(
            matches(false, "*") && matches(false, "new || paid") && !matches(false, "new||pai")
        );
    }

    #[test]
    fn sql_filter_follows_three_valued_logic() {
        for expression in [
            "order > 5 AND region = 'eu'",
            "order BETWEEN -1 AND 7.0 and TAGS in ('new', 'paid')",
            "missing IS NULL AND region IS NOT NULL AND rush = TRUE",
            "missing = 1 OR NOT (region <> 'eu')",
            "10 > order AND region NOT IN ('us')",
        ] {
            assert!(matches(true, expression), "{expression}");
        }
        for expression in
            ["missing = 1", "NOT missing = 1", "region > 1", "missing NOT IN ('a')", "FALSE"]
        {
            assert!(!matches(true, expression), "{expression}");
        }
    }

    #[test]
    fn sql_filter_searches_texts() {
        assert!(matches(
            true,
            "TAGS CONTAINS 'ai' AND TAGS startswith 'pa' AND TAGS ENDSWITH 'id'"
        ));
        assert!(matches(true, "TAGS NOT CONTAINS '%' AND contains IS NULL"));
        for expression in ["TAGS STARTSWITH 'ai'", "TAGS NOT ENDSWITH 'd'", "a NOT CONTAINS 'b'"] {
            assert!(!matches(true, expression), "{expression}");
        }
    }

    #[test]
    fn sql_outside_the_subset_is_rejected() {
        let deep = "NOT (".repeat(100);
        let long = "a = 1 AND ".repeat(200) + "TRUE";
        for expression in
            ["", "a", "a = ", "a + 1 = 2", "f(a) = 1", "a = 1 b", &deep, &long, &"NOT ".repeat(200)]
        {
            assert!(MessageFilter::parse(true, expression).is_err(), "{expression}");
        }
    }
}
