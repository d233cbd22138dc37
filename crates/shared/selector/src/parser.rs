//! Parses a selector with `sqlparser`, and converts the result to an [`Expression`].

#![expect(clippy::wildcard_enum_match_arm, reason = "SQL has many other tokens and expressions")]

mod tokens;

use std::cmp::Ordering;

use sqlparser::ast::{self, BinaryOperator, Expr, InTarget, UnaryOperator};
use sqlparser::dialect::Dialect;
use sqlparser::keywords::Keyword;
use sqlparser::parser::{Parser, ParserError};
use sqlparser::tokenizer::Token;

use self::tokens::{parse_number, tokenize};
use crate::InvalidSelector;
use crate::expression::{Constants, Expression};
use crate::pattern::Pattern;
use crate::value::{Arithmetic, Value};

/// Maximum number of operators, which limits the depth of the tree.
const OPERATORS_MAX: usize = 256;
/// Maximum recursion of the parser. Each pair of parentheses and each right operand takes a level.
const DEPTH_MAX: usize = 32;
const INVALID_LIST: &str = "IN needs a property and a list of constants";

type Result<T, E = InvalidSelector> = std::result::Result<T, E>;

fn invalid(reason: impl std::fmt::Display) -> InvalidSelector {
    InvalidSelector(reason.to_string())
}

impl From<ParserError> for InvalidSelector {
    fn from(error: ParserError) -> Self {
        match error {
            ParserError::TokenizerError(reason) | ParserError::ParserError(reason) => {
                Self(format!("{reason:.100}"))
            }
            ParserError::RecursionLimitExceeded => {
                Self(format!("it is nested more than {DEPTH_MAX} levels deep"))
            }
        }
    }
}

/// Allows only the operands of selectors. The parser would otherwise try subqueries, types and
/// functions, and backtrack at each level of a malformed expression.
#[derive(Debug)]
struct SelectorDialect;

impl Dialect for SelectorDialect {
    fn is_identifier_start(&self, character: char) -> bool {
        tokens::is_word_character(character)
    }

    fn is_identifier_part(&self, character: char) -> bool {
        tokens::is_word_character(character)
    }

    fn parse_prefix(&self, parser: &mut Parser<'_>) -> Option<Result<Expr, ParserError>> {
        Some(parse_operand(parser))
    }
}

fn parse_operand(parser: &mut Parser<'_>) -> Result<Expr, ParserError> {
    let next = parser.next_token();
    match &next.token {
        Token::LParen => {
            let inner = parser.parse_expr()?;
            parser.expect_token(&Token::RParen)?;
            Ok(inner)
        }
        sign @ (Token::Plus | Token::Minus) => {
            let op = if *sign == Token::Plus { UnaryOperator::Plus } else { UnaryOperator::Minus };
            let highest_precedence = u8::MAX;
            Ok(Expr::UnaryOp { op, expr: Box::new(parser.parse_subexpr(highest_precedence)?) })
        }
        Token::Word(word) if word.keyword == Keyword::NOT => parser.parse_not(),
        Token::Word(word) if word.quote_style.is_some() => {
            Ok(Expr::Identifier(ast::Ident::new(&word.value)))
        }
        _ => {
            parser.prev_token();
            parser.parse_value().map(Expr::Value)
        }
    }
}

/// Parses each alternative of the outermost `OR` by itself. Camel has one with an equality for each
/// open request. These become one list, and do not count as operators.
pub(crate) fn parse(text: &str) -> Result<Expression> {
    let tokens = tokenize(text)?;
    let mut depth = 0_i32;
    let mut alternatives = tokens.split(|token| {
        depth += i32::from(*token == Token::LParen) - i32::from(*token == Token::RParen);
        depth == 0 && is_keyword(token, Keyword::OR)
    });

    let first = alternatives.next().unwrap_or_default();
    let mut operators = count_operators(first);
    let mut whole = parse_alternative(first, operators)?;
    for alternative in alternatives {
        let with_alternative = operators + 1 + count_operators(alternative);
        let mut added = parse_alternative(alternative, with_alternative)?;
        if let Expression::In(name, constants) = &mut *whole
            && let Expression::In(added_name, added_constants) = &mut *added
            && name == added_name
            && added_constants.has_only_texts()
        {
            constants.texts.extend(std::mem::take(&mut added_constants.texts));
        } else {
            whole = Box::new(Expression::Or(whole, added));
            operators = with_alternative;
        }
    }
    Ok(*whole)
}

fn is_keyword(token: &Token, keyword: Keyword) -> bool {
    matches!(token, Token::Word(word) if word.keyword == keyword)
}

fn count_operators(tokens: &[Token]) -> usize {
    let is_operator = |token: &&Token| match token {
        Token::Word(word) => word.quote_style.is_none(),
        Token::Number(..) | Token::SingleQuotedString(_) => false,
        Token::Comma | Token::LParen | Token::RParen => false,
        _ => true,
    };
    tokens.iter().filter(is_operator).count()
}

/// Parses one alternative, with which the selector has this number of operators.
fn parse_alternative(tokens: &[Token], operators: usize) -> Result<Box<Expression>> {
    if operators > OPERATORS_MAX {
        return Err(invalid(format_args!("it has more than {OPERATORS_MAX} operators")));
    }
    // The parser would take `IN ((` for the start of a subquery, which needs much of the stack.
    let starts_subquery =
        |three: &[Token]| is_keyword(&three[0], Keyword::IN) && three[2] == Token::LParen;
    if tokens.windows(3).any(starts_subquery) {
        return Err(invalid(INVALID_LIST));
    }

    let mut parser =
        Parser::new(&SelectorDialect).with_recursion_limit(DEPTH_MAX).with_tokens(tokens.to_vec());
    let tree = parser.parse_expr()?;
    parser.expect_token(&Token::EOF)?;
    condition(&tree)
}

fn convert(tree: &Expr) -> Result<Expression> {
    let boxed = |tree: &Expr| convert(tree).map(Box::new);
    match tree {
        Expr::Identifier(name) => Ok(Expression::Field(name.value.clone())),
        Expr::Value(value) => constant(&value.value).map(Expression::Constant),

        Expr::UnaryOp { op: UnaryOperator::Not, expr } => Ok(Expression::Not(condition(expr)?)),
        Expr::UnaryOp { op: UnaryOperator::Plus, expr } => Ok(*number(expr)?),
        Expr::UnaryOp { op: UnaryOperator::Minus, expr } => negative(expr),
        Expr::BinaryOp { left, op, right } => binary(left, op, right),

        Expr::IsNull(inner) => Ok(Expression::IsNull(boxed(inner)?)),
        Expr::IsNotNull(inner) => Ok(Expression::Not(Box::new(Expression::IsNull(boxed(inner)?)))),
        Expr::Between { expr, negated, low, high } => {
            let between =
                Expression::Between { operand: boxed(expr)?, low: boxed(low)?, high: boxed(high)? };
            Ok(negated_if(*negated, between))
        }
        Expr::In { expr, target: InTarget::List(list), negated, .. } => {
            Ok(negated_if(*negated, membership(expr, list)?))
        }
        Expr::Like { negated, expr, pattern, escape_char, .. } => {
            search(boxed(expr)?, *negated, pattern, escape_char.as_deref())
        }
        _ => Err(invalid("it has a predicate that is not supported")),
    }
}

fn constant(literal: &ast::Value) -> Result<Value<String>> {
    match literal {
        ast::Value::Number(digits, _) => parse_number(digits)
            .ok_or_else(|| invalid(format_args!("{digits:.70} is not a valid number"))),
        ast::Value::SingleQuotedString(text) => Ok(Value::Text(text.clone())),
        ast::Value::Boolean(value) => Ok(Value::Boolean(*value)),
        _ => Err(invalid("NULL can only follow IS or IS NOT")),
    }
}

fn binary(left: &Expr, operator: &BinaryOperator, right: &Expr) -> Result<Expression> {
    let compare = |test: fn(Ordering) -> bool| -> Result<Expression> {
        Ok(Expression::Compare(Box::new(convert(left)?), test, Box::new(convert(right)?)))
    };
    let calculate = |operator: Arithmetic| -> Result<Expression> {
        Ok(Expression::Calculate(number(left)?, operator, number(right)?))
    };

    match operator {
        BinaryOperator::And => Ok(Expression::And(condition(left)?, condition(right)?)),
        BinaryOperator::Or => Ok(Expression::Or(condition(left)?, condition(right)?)),
        BinaryOperator::Eq => Ok(equality(convert(left)?, convert(right)?)),
        BinaryOperator::NotEq => compare(Ordering::is_ne),
        BinaryOperator::Lt => compare(Ordering::is_lt),
        BinaryOperator::LtEq => compare(Ordering::is_le),
        BinaryOperator::Gt => compare(Ordering::is_gt),
        BinaryOperator::GtEq => compare(Ordering::is_ge),
        BinaryOperator::Plus => calculate(Arithmetic::Add),
        BinaryOperator::Minus => calculate(Arithmetic::Subtract),
        BinaryOperator::Multiply => calculate(Arithmetic::Multiply),
        BinaryOperator::Divide => calculate(Arithmetic::Divide),
        other => Err(invalid(format_args!("{other} is not supported"))),
    }
}

fn membership(property: &Expr, list: &[Expr]) -> Result<Expression> {
    let Expression::Field(name) = convert(property)? else { return Err(invalid(INVALID_LIST)) };
    let mut values = Vec::new();
    for item in list {
        let Expression::Constant(value) = convert(item)? else { return Err(invalid(INVALID_LIST)) };
        values.push(value);
    }
    Ok(Expression::In(name, Constants::new(values)))
}

/// Converts one of the operators that [`tokenize`] has turned into `LIKE`.
fn search(
    operand: Box<Expression>,
    is_negated: bool,
    argument: &Expr,
    escape: Option<&Expr>,
) -> Result<Expression> {
    let invalid_escape = || invalid("ESCAPE needs LIKE and a single character");
    let escape = match escape {
        Some(escape) => Some(text(escape)?.parse::<char>().map_err(|_| invalid_escape())?),
        None => None,
    };

    let argument = text(argument)?;
    let (initial, part) = argument.split_at_checked(1).unwrap_or_default();
    let test: fn(&str, &str) -> bool = match initial {
        "L" => {
            let like = Expression::Like(operand, Pattern::parse(part, escape)?);
            return Ok(negated_if(is_negated, like));
        }
        _ if escape.is_some() => return Err(invalid_escape()),
        "S" => |text, part| text.starts_with(part),
        "E" => |text, part| text.ends_with(part),
        _ => |text, part| text.contains(part),
    };
    Ok(Expression::Search { operand, test, part: part.to_owned(), is_negated })
}

fn text(tree: &Expr) -> Result<String> {
    match convert(tree)? {
        Expression::Constant(Value::Text(text)) => Ok(text),
        _ => Err(invalid("expected a text in single quotes")),
    }
}

/// Converts an operand that must be true or false.
fn condition(tree: &Expr) -> Result<Box<Expression>> {
    let operand = convert(tree)?;
    if let Expression::Constant(Value::Integer(_) | Value::Float(_) | Value::Text(_))
    | Expression::Calculate(..) = operand
    {
        return Err(invalid("a number or a text is not a condition"));
    }
    Ok(Box::new(operand))
}

/// Converts an operand that must be a number.
fn number(tree: &Expr) -> Result<Box<Expression>> {
    let operand = convert(tree)?;
    if let Expression::Constant(Value::Integer(_) | Value::Float(_))
    | Expression::Field(_)
    | Expression::Calculate(..) = operand
    {
        return Ok(Box::new(operand));
    }
    Err(invalid("an arithmetic operator needs numbers"))
}

/// Builds an equality. That of a field and a text becomes an `IN`, to which an `OR` can add texts.
fn equality(left: Expression, right: Expression) -> Expression {
    match (left, right) {
        (Expression::Field(name), Expression::Constant(text @ Value::Text(_)))
        | (Expression::Constant(text @ Value::Text(_)), Expression::Field(name)) => {
            Expression::In(name, Constants::new(vec![text]))
        }
        (left, right) => Expression::Compare(Box::new(left), Ordering::is_eq, Box::new(right)),
    }
}

fn negated_if(is_negated: bool, inner: Expression) -> Expression {
    if is_negated { Expression::Not(Box::new(inner)) } else { inner }
}

/// Applies a minus sign. A constant remains one, so that a list can have it.
fn negative(tree: &Expr) -> Result<Expression> {
    let operand = number(tree)?;
    if let Expression::Constant(Value::Integer(value)) = *operand {
        Ok(Expression::Constant(Value::Integer(-value)))
    } else if let Expression::Constant(Value::Float(value)) = *operand {
        Ok(Expression::Constant(Value::Float(-value)))
    } else {
        let zero = Box::new(Expression::Constant(Value::Integer(0)));
        Ok(Expression::Calculate(zero, Arithmetic::Subtract, operand))
    }
}
