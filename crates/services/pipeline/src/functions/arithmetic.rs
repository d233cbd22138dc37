//! Arithmetic in which integers and doubles mix. CEL itself requires the same type on both sides.

use cel::common::ast::{CallExpr, Expr, operators as op};
use cel::common::types::{CelDouble, CelInt, CelUInt, DYN_TYPE, STRING_TYPE};
use cel::common::value::{CowVal, Val};
use cel::{DeclarationError, Env, ExecutionError};

use super::{Arguments, Evaluated, redirect, text};

/// Takes two operands and the name of their operator.
const CALCULATE: &str = "@calculate";

pub(super) fn declare(environment: &mut Env) -> Result<(), DeclarationError> {
    environment.add_overload(CALCULATE, CALCULATE, vec![DYN_TYPE, DYN_TYPE, STRING_TYPE], calculate)
}

/// Directs an arithmetic operator to [`calculate`], unless it extends the result of a macro.
pub(super) fn link(call: &mut CallExpr) {
    if let op::ADD | op::SUBSTRACT | op::MULTIPLY | op::DIVIDE | op::MODULO =
        call.func_name.as_str()
        && !matches!(&call.args[0].expr, Expr::Ident(name) if name.starts_with('@'))
    {
        redirect(call, CALCULATE);
    }
}

fn as_double(value: &(dyn Val + '_)) -> Option<f64> {
    let double = value.downcast_ref::<CelDouble>().map(|number| *number.inner());
    double
        .or_else(|| Some(*value.downcast_ref::<CelInt>()?.inner() as f64))
        .or_else(|| Some(*value.downcast_ref::<CelUInt>()?.inner() as f64))
}

/// Applies an operator. Numbers of different types are first converted to doubles.
fn calculate<'b, 'v>(arguments: Arguments<'b, 'v>) -> Evaluated<'b, 'v> {
    let left = arguments[0].as_ref();
    let right = arguments[1].as_ref();
    let operator = text(&arguments, 2);

    let has_mixed_types = left.get_type() != right.get_type();
    if (has_mixed_types || left.downcast_ref::<CelDouble>().is_some())
        && let (Some(left), Some(right)) = (as_double(left), as_double(right))
    {
        return Ok(CowVal::owned(CelDouble::from(match operator {
            op::ADD => left + right,
            op::SUBSTRACT => left - right,
            op::MULTIPLY => left * right,
            op::DIVIDE => left / right,
            _ => left % right,
        })));
    }

    let unsupported = || {
        let types = vec![left.get_type().name().to_owned(), right.get_type().name().to_owned()];
        ExecutionError::no_such_overload(operator, types)
    };
    if has_mixed_types {
        return Err(unsupported());
    }
    Ok(CowVal::Owned(match operator {
        op::ADD => left.as_adder().ok_or_else(unsupported)?.add(right)?.into_owned(),
        op::SUBSTRACT => left.as_subtractor().ok_or_else(unsupported)?.sub(right)?.into_owned(),
        op::MULTIPLY => left.as_multiplier().ok_or_else(unsupported)?.mul(right)?.into_owned(),
        op::DIVIDE => left.as_divider().ok_or_else(unsupported)?.div(right)?.into_owned(),
        _ => left.as_modder().ok_or_else(unsupported)?.modulo(right)?.into_owned(),
    }))
}
