//! Splits an SQL expression into tokens.

use super::super::scalar::Scalar;
use super::super::{Field, PROPERTY_NAMES};
use super::{Arithmetic, Comparison};

/// The smallest unit of the grammar.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum Token {
    /// One of [`KEYWORDS`], a parenthesis or a comma.
    Syntax(&'static str),
    Comparison(Comparison),
    Arithmetic(Arithmetic),
    /// A boolean or a number.
    Constant(Scalar<'static>),
    String(String),
    Binary(Vec<u8>),
    Field(Field),
}

/// A token and the position of its first character, counted from 1.
pub(super) type Located = (Token, usize);

/// The words of the grammar, which are valid in upper case only.
const KEYWORDS: [&str; 9] = ["AND", "OR", "NOT", "LIKE", "ESCAPE", "IN", "IS", "NULL", "UTC"];

/// The other words that are not valid as a name, in upper or lower case.
const RESERVED: [&str; 11] = [
    "TRUE",
    "FALSE",
    "EXISTS",
    "NAN",
    "INF",
    "LOWER",
    "UPPER",
    "LEFT",
    "RIGHT",
    "SUBSTRING",
    "DATE",
];

/// Operators and punctuation. An operator precedes those that are a prefix of it.
const SYMBOLS: [(&str, Token); 15] = [
    ("<>", Token::Comparison(Comparison::NotEqual)),
    ("!=", Token::Comparison(Comparison::NotEqual)),
    ("<=", Token::Comparison(Comparison::LessOrEqual)),
    (">=", Token::Comparison(Comparison::GreaterOrEqual)),
    ("<", Token::Comparison(Comparison::Less)),
    (">", Token::Comparison(Comparison::Greater)),
    ("=", Token::Comparison(Comparison::Equal)),
    ("+", Token::Arithmetic(Arithmetic::Add)),
    ("-", Token::Arithmetic(Arithmetic::Subtract)),
    ("*", Token::Arithmetic(Arithmetic::Multiply)),
    ("/", Token::Arithmetic(Arithmetic::Divide)),
    ("%", Token::Arithmetic(Arithmetic::Remainder)),
    ("(", Token::Syntax("(")),
    (")", Token::Syntax(")")),
    (",", Token::Syntax(",")),
];

/// Returns all tokens of `text`.
pub(super) fn tokenize(text: &str) -> Result<Vec<Located>, String> {
    let mut tokens = Vec::new();
    let mut rest = text;
    let mut position = 1;
    while let Some(first) = rest.chars().next() {
        let mut after = &rest[first.len_utf8()..];
        if !first.is_ascii_whitespace() {
            let token;
            (token, after) =
                scan(first, rest).map_err(|error| format!("at character {position}: {error}"))?;
            tokens.push((token, position));
        }
        position += rest[..rest.len() - after.len()].chars().count();
        rest = after;
    }
    Ok(tokens)
}

/// The token at the start of a text and the text after it, or an error without a position.
type Scanned<'a> = Result<(Token, &'a str), String>;

fn scan(first: char, text: &str) -> Scanned<'_> {
    match first {
        '\'' | '"' => string(first, &text[1..]),
        '[' => delimited_name(&text[1..]),
        '0' if text.starts_with("0x") => binary(&text[2..]),
        '0'..='9' => number(text),
        'a'..='z' | 'A'..='Z' => word(text),
        _ => SYMBOLS
            .into_iter()
            .find_map(|(symbol, token)| Some((token, text.strip_prefix(symbol)?)))
            .ok_or_else(|| {
                format!("{first:?} is not valid here; put a string in quotes, and a name in `[]`")
            }),
    }
}

fn string(quote: char, text: &str) -> Scanned<'_> {
    let mut content = String::new();
    let mut rest = text;
    while let Some((part, after)) = rest.split_once(quote) {
        content.push_str(part);
        let Some(after_pair) = after.strip_prefix(quote) else {
            return Ok((Token::String(content), after));
        };
        content.push(quote);
        rest = after_pair;
    }
    Err(format!("the string does not end; add the closing {quote}"))
}

fn delimited_name(text: &str) -> Scanned<'_> {
    let mut name = String::new();
    let mut characters = text.chars();
    while let Some(character) = characters.next() {
        match character {
            '[' | ']' if characters.as_str().starts_with(character) => name.extend(characters.next()),
            ']' => {
                return Ok((
                    Token::Field(Field::ApplicationProperty(name)),
                    characters.as_str(),
                ));
            }
            '[' => return Err("the name contains a single `[`; write it as `[[`".into()),
            _ if character.is_ascii_control() => {
                return Err(format!(
                    "the name contains the control character {character:?}; remove it"
                ));
            }
            _ => name.push(character),
        }
    }
    Err("the name does not end; add the closing `]`".into())
}

fn binary(text: &str) -> Scanned<'_> {
    let (digits, rest) = split_while(text, |digit| matches!(digit, '0'..='9' | 'A'..='F'));
    let pairs = (0..digits.len())
        .step_by(2)
        .map(|start| digits.get(start..start + 2));
    // Discarded: the digits are hexadecimal, so only an incomplete pair fails.
    let bytes: Option<Vec<u8>> = pairs.map(|pair| u8::from_str_radix(pair?, 16).ok()).collect();
    match bytes {
        Some(bytes) if !bytes.is_empty() => Ok((Token::Binary(bytes), rest)),
        _ => Err("the binary constant is not valid; write pairs of upper-case digits, as in `0x0AFF`".into()),
    }
}

fn number(text: &str) -> Scanned<'_> {
    let mut rest = after_digits(text).unwrap_or(text);
    if let Some(after_fraction) = rest.strip_prefix('.').and_then(after_digits) {
        let exponent = after_fraction.strip_prefix('E');
        let unsigned = exponent.map(|exponent| exponent.strip_prefix(['+', '-']).unwrap_or(exponent));
        rest = unsigned.and_then(after_digits).unwrap_or(after_fraction);
    }
    let digits = &text[..text.len() - rest.len()];
    let number = match (digits.parse(), digits.parse()) {
        (Ok(integer), _) => Some(Scalar::Integer(integer)),
        (_, Ok(float)) => Scalar::finite(float),
        _ => None,
    };
    let number = number.ok_or("the number is too large; write one below 1.0E308")?;
    Ok((Token::Constant(number), rest))
}

/// Returns `None` if the text does not start with a digit.
fn after_digits(text: &str) -> Option<&str> {
    let (digits, rest) = split_while(text, |digit| digit.is_ascii_digit());
    (!digits.is_empty()).then_some(rest)
}

fn word(text: &str) -> Scanned<'_> {
    let in_name = |character: char| character.is_ascii_alphanumeric() || character == '_';
    let (word, rest) = split_while(text, in_name);
    if let Some(after_dot) = rest.strip_prefix('.')
        && after_dot.starts_with(|first: char| first.is_ascii_alphabetic())
    {
        let (name, rest) = split_while(after_dot, in_name);
        return Ok((Token::Field(qualified_field(word, name)?), rest));
    }
    let token = if let Some(keyword) = KEYWORDS.into_iter().find(|keyword| *keyword == word) {
        Token::Syntax(keyword)
    } else if word == "TRUE" || word == "FALSE" {
        Token::Constant(Scalar::Boolean(word == "TRUE"))
    } else if KEYWORDS
        .iter()
        .chain(&RESERVED)
        .any(|reserved| reserved.eq_ignore_ascii_case(word))
    {
        return Err(format!(
            "`{word}` is reserved; write `[{word}]` for a property, or one of {}, TRUE, FALSE in upper case",
            KEYWORDS.join(", ")
        ));
    } else {
        Token::Field(Field::ApplicationProperty(word.into()))
    };
    Ok((token, rest))
}

fn qualified_field(section: &str, name: &str) -> Result<Field, String> {
    match section {
        "a" | "application_properties" => Ok(Field::ApplicationProperty(name.into())),
        "h" | "header" if name == "priority" => Ok(Field::Priority),
        "h" | "header" => Err(format!(
            "a filter cannot read the header's `{name:.64}`; use `priority`"
        )),
        "p" | "properties" => {
            let names = PROPERTY_NAMES.map(|known| known.replace('-', "_"));
            let position = names.iter().position(|known| known == name);
            position
                .map(Field::Property)
                .ok_or_else(|| format!("`{name:.64}` is not a property; use one of {}", names.join(", ")))
        }
        _ => Err(format!(
            "a filter cannot read the section `{section:.64}`; use `header`, `properties` or \
             `application_properties`, or put a name that contains a dot in `[]`"
        )),
    }
}

fn split_while(text: &str, accepts: impl Fn(char) -> bool) -> (&str, &str) {
    text.split_at(text.find(|character| !accepts(character)).unwrap_or(text.len()))
}
