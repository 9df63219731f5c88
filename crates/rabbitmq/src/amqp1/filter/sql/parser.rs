//! Builds the syntax tree by recursive descent.
//!
//! ```text
//! disjunction = conjunction { OR conjunction }
//! conjunction = negation { AND negation }
//! negation    = NOT negation | predicate
//! predicate   = field IS [NOT] NULL
//!             | sum [ comparison sum | [NOT] IN "(" sum { "," sum } ")"
//!                   | [NOT] LIKE string [ESCAPE string] ]
//! sum         = product { ("+" | "-") product }
//! product     = signed { ("*" | "/" | "%") signed }
//! signed      = ["+" | "-"] primary
//! primary     = constant | field | UTC "(" ")" | "(" disjunction ")"
//! ```

use super::super::scalar::Scalar;
use super::lexer::{Located, Token};
use super::like::Pattern;
use super::{Arithmetic, Expression};

/// Parses all tokens as one expression.
pub(super) fn parse(tokens: &[Located]) -> Parsed {
    let mut parser = Parser { rest: tokens };
    let expression = parser.disjunction()?;
    if !parser.rest.is_empty() {
        return Err(parser.expected("AND, OR or the end of the expression"));
    }
    Ok(expression)
}

type Parsed = Result<Expression, String>;

struct Parser<'a> {
    rest: &'a [Located],
}

impl<'a> Parser<'a> {
    fn disjunction(&mut self) -> Parsed {
        let mut left = self.conjunction()?;
        while self.accept("OR") {
            left = Expression::Or(left.into(), self.conjunction()?.into());
        }
        Ok(left)
    }

    fn conjunction(&mut self) -> Parsed {
        let mut left = self.negation()?;
        while self.accept("AND") {
            left = Expression::And(left.into(), self.negation()?.into());
        }
        Ok(left)
    }

    fn negation(&mut self) -> Parsed {
        if self.accept("NOT") {
            Ok(Expression::Not(self.negation()?.into()))
        } else {
            self.predicate()
        }
    }

    fn predicate(&mut self) -> Parsed {
        if let [(Token::Field(field), _), (Token::Syntax("IS"), _), rest @ ..] = self.rest {
            self.rest = rest;
            let negated = self.accept("NOT");
            self.require("NULL")?;
            return Ok(negate_if(negated, Expression::IsNull(field.clone())));
        }
        let left = Box::new(self.sum()?);
        if let [(Token::Comparison(operator), _), rest @ ..] = self.rest {
            self.rest = rest;
            return Ok(Expression::Comparison(left, *operator, self.sum()?.into()));
        }
        let negated = self.accept("NOT");
        if self.accept("IN") {
            Ok(negate_if(negated, Expression::In(left, self.list()?)))
        } else if self.accept("LIKE") {
            Ok(negate_if(negated, Expression::Like(left, self.pattern()?.into())))
        } else if negated {
            Err(self.expected("IN or LIKE"))
        } else {
            Ok(*left)
        }
    }

    fn list(&mut self) -> Result<Vec<Expression>, String> {
        self.require("(")?;
        let mut items = vec![self.sum()?];
        while self.accept(",") {
            items.push(self.sum()?);
        }
        self.require(")")?;
        Ok(items)
    }

    fn pattern(&mut self) -> Result<Pattern, String> {
        let [(Token::String(text), position), rest @ ..] = self.rest else {
            return Err(self.expected("a pattern in quotes"));
        };
        self.rest = rest;
        let escape = if self.accept("ESCAPE") {
            Some(self.character()?)
        } else {
            None
        };
        Pattern::parse(text, escape).map_err(|error| format!("at character {position}: {error}"))
    }

    fn character(&mut self) -> Result<char, String> {
        if let [(Token::String(text), _), rest @ ..] = self.rest
            && let Ok(character) = text.parse()
        {
            self.rest = rest;
            return Ok(character);
        }
        Err(self.expected("one character in quotes"))
    }

    fn sum(&mut self) -> Parsed {
        let mut left = self.product()?;
        while let Some(operator) = self.operator(&[Arithmetic::Add, Arithmetic::Subtract]) {
            left = Expression::Arithmetic(left.into(), operator, self.product()?.into());
        }
        Ok(left)
    }

    fn product(&mut self) -> Parsed {
        let mut left = self.signed()?;
        while let Some(operator) =
            self.operator(&[Arithmetic::Multiply, Arithmetic::Divide, Arithmetic::Remainder])
        {
            left = Expression::Arithmetic(left.into(), operator, self.signed()?.into());
        }
        Ok(left)
    }

    /// Represents `-x` as `0 - x` and `+x` as `0 + x`.
    fn signed(&mut self) -> Parsed {
        let Some(sign) = self.operator(&[Arithmetic::Add, Arithmetic::Subtract]) else {
            return self.primary();
        };
        let zero = Expression::Constant(Scalar::Integer(0));
        Ok(Expression::Arithmetic(zero.into(), sign, self.primary()?.into()))
    }

    fn primary(&mut self) -> Parsed {
        if self.accept("(") {
            let inner = self.disjunction()?;
            self.require(")")?;
            return Ok(inner);
        }
        if self.accept("UTC") {
            self.require("(")?;
            self.require(")")?;
            return Ok(Expression::Utc);
        }
        let operand = match self.peek() {
            Some(Token::Constant(constant)) => Expression::Constant(*constant),
            Some(Token::String(text)) => Expression::Bytes(text.clone().into_bytes()),
            Some(Token::Binary(bytes)) => Expression::Bytes(bytes.clone()),
            Some(Token::Field(field)) => Expression::Field(field.clone()),
            _ => return Err(self.expected("a constant, a name or `(`")),
        };
        self.rest = &self.rest[1..];
        Ok(operand)
    }

    /// Consumes the next token if it is one of these operators.
    fn operator(&mut self, operators: &[Arithmetic]) -> Option<Arithmetic> {
        match self.rest {
            [(Token::Arithmetic(operator), _), rest @ ..] if operators.contains(operator) => {
                self.rest = rest;
                Some(*operator)
            }
            _ => None,
        }
    }

    fn require(&mut self, syntax: &'static str) -> Result<(), String> {
        if self.accept(syntax) {
            Ok(())
        } else {
            Err(self.expected(&format!("`{syntax}`")))
        }
    }

    /// Consumes the next token if it is this keyword or punctuation.
    fn accept(&mut self, syntax: &'static str) -> bool {
        let found = self.peek() == Some(&Token::Syntax(syntax));
        if found {
            self.rest = &self.rest[1..];
        }
        found
    }

    fn peek(&self) -> Option<&'a Token> {
        self.rest.first().map(|(token, _)| token)
    }

    fn expected(&self, expected: &str) -> String {
        match self.rest.first() {
            Some((_, position)) => format!("at character {position}: unexpected token; write {expected}"),
            None => format!("the expression ends too early; add {expected}"),
        }
    }
}

fn negate_if(negated: bool, expression: Expression) -> Expression {
    if negated {
        Expression::Not(expression.into())
    } else {
        expression
    }
}
