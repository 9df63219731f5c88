//! Evaluates an expression in three-valued logic. `None` is SQL's *unknown*.

use std::cmp::Ordering;
use std::time::SystemTime;

use super::super::Fields;
use super::super::scalar::Scalar;
use super::{Arithmetic, Comparison, Expression};

impl Expression {
    /// Evaluates the expression as a condition. A value that is not a boolean is unknown.
    pub(in super::super) fn truth(&self, fields: &Fields) -> Option<bool> {
        match self.value(fields)? {
            Scalar::Boolean(truth) => Some(truth),
            _ => None,
        }
    }

    fn value<'a>(&'a self, fields: &'a Fields) -> Option<Scalar<'a>> {
        let truth = match self {
            Self::Constant(constant) => return Some(*constant),
            Self::Bytes(bytes) => return Some(Scalar::Bytes(bytes)),
            Self::Field(field) => return field.read(fields),
            Self::Utc => return unix_time_ms().map(Scalar::Integer),
            Self::Arithmetic(left, operator, right) => {
                return operator.apply(left.value(fields)?, right.value(fields)?);
            }
            Self::Not(operand) => !operand.truth(fields)?,
            Self::And(left, right) => connect(left, right, false, fields)?,
            Self::Or(left, right) => connect(left, right, true, fields)?,
            Self::Comparison(left, operator, right) => {
                operator.holds(left.value(fields)?, right.value(fields)?)
            }
            Self::IsNull(field) => field.read(fields).is_none(),
            // As in RabbitMQ, and unlike standard SQL, an unknown item does not make the result unknown.
            Self::In(operand, items) => {
                let value = operand.value(fields)?;
                items.iter().any(|item| item.value(fields) == Some(value))
            }
            Self::Like(operand, pattern) => match operand.value(fields)? {
                Scalar::Bytes(bytes) => pattern.matches(bytes)?,
                _ => return None,
            },
        };
        Some(Scalar::Boolean(truth))
    }
}

/// Evaluates `AND` or `OR`. `decisive` is the value of one operand that determines the result.
fn connect(left: &Expression, right: &Expression, decisive: bool, fields: &Fields) -> Option<bool> {
    let left = left.truth(fields);
    if left == Some(decisive) {
        return left;
    }
    let right = right.truth(fields);
    if right == Some(decisive) {
        right
    } else {
        left.and(right)
    }
}

fn unix_time_ms() -> Option<i128> {
    // Discarded: a clock that is set before 1970 makes `UTC()` unknown.
    SystemTime::UNIX_EPOCH.elapsed().ok()?.as_millis().try_into().ok()
}

impl Comparison {
    /// Values of different types are unequal, and neither is less than the other.
    fn holds(self, left: Scalar<'_>, right: Scalar<'_>) -> bool {
        match self {
            Self::Equal => left == right,
            Self::NotEqual => left != right,
            Self::Less => left.order(right).is_some_and(Ordering::is_lt),
            Self::LessOrEqual => left.order(right).is_some_and(Ordering::is_le),
            Self::Greater => left.order(right).is_some_and(Ordering::is_gt),
            Self::GreaterOrEqual => left.order(right).is_some_and(Ordering::is_ge),
        }
    }
}

impl Arithmetic {
    /// A quotient is a float, and so is an integer that exceeds 128 bits. An infinite result is unknown.
    fn apply<'a>(self, left: Scalar<'a>, right: Scalar<'a>) -> Option<Scalar<'a>> {
        if let (Scalar::Integer(left), Scalar::Integer(right)) = (left, right) {
            let exact = match self {
                Self::Add => left.checked_add(right),
                Self::Subtract => left.checked_sub(right),
                Self::Multiply => left.checked_mul(right),
                Self::Divide => None,
                Self::Remainder => (right != 0).then(|| left.wrapping_rem(right)),
            };
            if let Some(exact) = exact {
                return Some(Scalar::Integer(exact));
            }
        }
        let left = to_float(left)?;
        let right = to_float(right)?;
        Scalar::finite(match self {
            Self::Add => left + right,
            Self::Subtract => left - right,
            Self::Multiply => left * right,
            Self::Divide => left / right,
            Self::Remainder => return None,
        })
    }
}

fn to_float(value: Scalar<'_>) -> Option<f64> {
    match value {
        Scalar::Integer(number) => Some(number as f64),
        Scalar::Float(number) => Some(number),
        Scalar::Boolean(_) | Scalar::Bytes(_) => None,
    }
}
