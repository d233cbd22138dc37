//! Splits a selector into the tokens of the SQL parser.
//!
//! The tokenizer of that library does not fit, because JMS has the literals of Java (`1.5F`, `0x1FL`)
//! and no comments (`a --1`). Each word other than a keyword of selectors is quoted, so that a
//! property can have a name such as `order` or `date`.

use sqlparser::tokenizer::Token;

use crate::InvalidSelector;
use crate::value::{NUMBER_BYTES_MAX, Value};

/// Maximum number of tokens, which limits the time and the memory of the parser.
const TOKENS_MAX: usize = 16 << 10;
const KEYWORDS: [&str; 9] = ["AND", "OR", "NOT", "IN", "BETWEEN", "IS", "NULL", "TRUE", "FALSE"];
/// The operators that search a text. The parser knows only the first, so each becomes `LIKE`, and its
/// initial is put before its argument: `CONTAINS 'abc'` becomes `LIKE 'Cabc'`.
const SEARCHES: [&str; 4] = ["LIKE", "CONTAINS", "STARTSWITH", "ENDSWITH"];
/// A symbol comes before those that are its prefix.
static SYMBOLS: [(&str, Token); 14] = [
    ("<>", Token::Neq),
    ("!=", Token::Neq),
    ("<=", Token::LtEq),
    (">=", Token::GtEq),
    ("<", Token::Lt),
    (">", Token::Gt),
    ("=", Token::Eq),
    ("+", Token::Plus),
    ("-", Token::Minus),
    ("*", Token::Mul),
    ("/", Token::Div),
    ("(", Token::LParen),
    (")", Token::RParen),
    (",", Token::Comma),
];

pub(super) fn tokenize(text: &str) -> Result<Vec<Token>, InvalidSelector> {
    let mut tokens = Vec::new();
    let mut rest = text.trim_start();
    while !rest.is_empty() {
        rest = push_token(rest, &mut tokens)?.trim_start();
        if tokens.len() > TOKENS_MAX {
            return Err(InvalidSelector(format!("it has more than {TOKENS_MAX} tokens")));
        }
    }
    Ok(tokens)
}

/// Adds the token at the start of `input`, and returns the text after it.
fn push_token<'a>(input: &'a str, tokens: &mut Vec<Token>) -> Result<&'a str, InvalidSelector> {
    if input.starts_with('\'') {
        let (text, rest) = split_quoted(input, '\'')?;
        tokens.push(Token::SingleQuotedString(text));
        Ok(rest)
    } else if input.starts_with('"') {
        let (name, rest) = split_quoted(input, '"')?;
        tokens.push(Token::make_word(&name, Some('"')));
        Ok(rest)
    } else if input.starts_with(|first: char| first.is_ascii_digit() || first == '.') {
        let (literal, rest) = input.split_at(number_length(input));
        tokens.push(Token::Number(literal.to_owned(), false));
        Ok(rest)
    } else if input.starts_with(is_word_character) {
        push_word(input, tokens)
    } else if let Some((symbol, token)) = SYMBOLS.iter().find(|(name, _)| input.starts_with(name)) {
        tokens.push(token.clone());
        Ok(&input[symbol.len()..])
    } else {
        Err(InvalidSelector(format!("the character {input:.1} is not supported")))
    }
}

/// Like [`push_token`], for a keyword or the name of a property.
fn push_word<'a>(input: &'a str, tokens: &mut Vec<Token>) -> Result<&'a str, InvalidSelector> {
    let length = input.find(|next| !is_word_character(next)).unwrap_or(input.len());
    let (word, rest) = input.split_at(length);
    let upper = word.to_ascii_uppercase();
    // The searches and `ESCAPE` are keywords only before a text.
    let precedes_text = rest.trim_start().starts_with('\'');

    if precedes_text && SEARCHES.contains(&upper.as_str()) {
        let (argument, rest) = split_quoted(rest.trim_start(), '\'')?;
        tokens.push(Token::make_keyword("LIKE"));
        tokens.push(Token::SingleQuotedString(format!("{upper:.1}{argument}")));
        return Ok(rest);
    }

    let is_keyword = KEYWORDS.contains(&upper.as_str()) || (precedes_text && upper == "ESCAPE");
    tokens.push(if is_keyword {
        Token::make_keyword(&upper)
    } else {
        Token::make_word(word, Some('"'))
    });
    Ok(rest)
}

pub(super) fn is_word_character(character: char) -> bool {
    character.is_alphanumeric() || character == '_' || character == '$'
}

/// Returns the text between two quotes, in which a doubled quote stands for one, and the rest.
fn split_quoted(input: &str, quote: char) -> Result<(String, &str), InvalidSelector> {
    let mut text = String::new();
    let mut rest = input;
    loop {
        let Some((part, after)) = rest[1..].split_once(quote) else {
            return Err(InvalidSelector(format!("{input:.30} lacks its closing quote")));
        };
        text.push_str(part);
        if !after.starts_with(quote) {
            return Ok((text, after));
        }
        text.push(quote);
        rest = after;
    }
}

/// Returns the length of the numeric literal at the start of `input`.
fn number_length(input: &str) -> usize {
    let is_hexadecimal = input.starts_with("0x") || input.starts_with("0X");
    let mut starts_exponent = false;
    for (length, byte) in input.bytes().enumerate() {
        let is_exponent_sign = starts_exponent && matches!(byte, b'+' | b'-');
        if !byte.is_ascii_alphanumeric() && byte != b'.' && !is_exponent_sign {
            return length;
        }
        starts_exponent = !is_hexadecimal && matches!(byte, b'e' | b'E');
    }
    input.len()
}

/// Returns the value of a numeric literal.
pub(super) fn parse_number(literal: &str) -> Option<Value<String>> {
    if literal.len() > NUMBER_BYTES_MAX {
        return None;
    }
    let literal = literal.to_ascii_lowercase();

    let integer = literal.strip_suffix('l').unwrap_or(&literal);
    let (digits, radix) = match integer.strip_prefix("0x") {
        Some(digits) => (digits, 16),
        None if integer.starts_with('0') => (integer, 8),
        None => (integer, 10),
    };
    if let Ok(value) = i128::from_str_radix(digits, radix) {
        return Some(Value::Integer(value));
    }

    let float = match literal.strip_suffix('f') {
        // The lower precision lets the literal equal a field of the type `float`.
        Some(digits) => digits.parse::<f32>().map(f64::from),
        None => literal.strip_suffix('d').unwrap_or(&literal).parse(),
    };
    float.ok().map(Value::Float)
}
