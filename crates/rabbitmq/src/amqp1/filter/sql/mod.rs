//! SQL filters: the syntax tree of an expression, and the limits on its size.

mod eval;
mod lexer;
mod like;
mod parser;

use serde_amqp::Value;

use super::Field;
use super::scalar::Scalar;
use like::Pattern;

/// The most characters in an expression. It is RabbitMQ's limit.
const CHARACTERS_MAX: usize = 4096;

/// The most tokens in an expression. It is RabbitMQ's limit, and it bounds the depth of all recursion.
const TOKENS_MAX: usize = 200;

/// Parses the value of an SQL filter.
pub(super) fn parse(value: &Value) -> Result<Expression, String> {
    let Value::String(text) = value else {
        return Err("the value is not a string; send the expression as a string".into());
    };
    let count = text.chars().count();
    if count > CHARACTERS_MAX {
        return Err(format!(
            "the expression has {count} characters; shorten it to {CHARACTERS_MAX}"
        ));
    }
    let tokens = lexer::tokenize(text)?;
    if tokens.len() > TOKENS_MAX {
        return Err(format!(
            "the expression has {} tokens; shorten it to {TOKENS_MAX}",
            tokens.len()
        ));
    }
    parser::parse(&tokens)
}

/// A node of the syntax tree.
#[derive(Debug)]
pub(super) enum Expression {
    /// A boolean or a number.
    Constant(Scalar<'static>),
    /// A string or a binary constant.
    Bytes(Vec<u8>),
    Field(Field),
    Utc,
    Not(Box<Self>),
    And(Box<Self>, Box<Self>),
    Or(Box<Self>, Box<Self>),
    Comparison(Box<Self>, Comparison, Box<Self>),
    Arithmetic(Box<Self>, Arithmetic, Box<Self>),
    IsNull(Field),
    In(Box<Self>, Vec<Self>),
    Like(Box<Self>, Box<Pattern>),
}

/// A comparison operator.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Comparison {
    Equal,
    NotEqual,
    Less,
    LessOrEqual,
    Greater,
    GreaterOrEqual,
}

/// An arithmetic operator.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Arithmetic {
    Add,
    Subtract,
    Multiply,
    Divide,
    Remainder,
}
