//! Limits the work and the memory of the expressions for one record (ADR 145).
//!
//! The interpreter cannot be interrupted. But most operations are linear in the size of their operands, so
//! [`instrument`] wraps every operand in a function that counts its size and fails at the limit:
//!
//! ```text
//! value.a.map(x, x + x)   ->   @loop(value.a, BODY).map(x, @copy(@copy(x) + @copy(x)))
//! ```
//!
//! The names of these functions are not valid in the source of an expression. A step is one value, 16
//! bytes of a text, or one node in the body of a macro, so the count does not depend on the machine.
//! The other operations [`charge`] their work in advance.

use std::cell::Cell;

use cel::common::ast::{CallExpr, EntryExpr, Expr, LiteralValue, operators};
use cel::common::functions::Function;
use cel::common::types::{
    CelBytes, CelInt, CelList, CelMap, CelOptional, CelString, DYN_TYPE, INT_TYPE,
};
use cel::common::value::{CowVal, Val};
use cel::{Env, ExecutionError, IdedExpr};

/// Maximum number of steps of all expressions of a pipeline for one record.
const STEPS_MAX: usize = 1_000_000;
/// Maximum depth of an expression, which bounds the stack of the interpreter.
pub(crate) const DEPTH_MAX: usize = 128;
/// Maximum size of a parsed expression, in steps. Some macros repeat their operand.
const SIZE_MAX: usize = 4_096;
/// The cost of copying a value, relative to reading it. The copies for a record take about 16 MiB at most.
pub(crate) const COPY_FACTOR: usize = 4;
pub(crate) const BYTES_PER_STEP: usize = 16;

const READ: &str = "@read";
const COPY: &str = "@copy";
const LOOP: &str = "@loop";

thread_local! {
    /// The steps of the record that this thread evaluates. The functions of an [`Env`] have no state.
    static USED: Cell<usize> = const { Cell::new(0) };
}

/// The steps that the expressions have taken for one record.
#[derive(Debug, Default)]
pub(crate) struct Steps(Cell<usize>);

impl Steps {
    /// Evaluates an instrumented expression. Returns `None` if the limit is reached, even if the
    /// expression has absorbed that error, as `||` can. `size` is that of the expression.
    pub(crate) fn count<T>(&self, size: usize, evaluate: impl FnOnce() -> T) -> Option<T> {
        USED.set(self.0.get());
        let is_within_limit = spend(size);
        let result = if is_within_limit { Some(evaluate()) } else { None };
        self.0.set(USED.get());
        if USED.get() <= STEPS_MAX { result } else { None }
    }
}

/// Returns the reason for a record at which [`Steps::count`] has failed.
pub(crate) fn limit_reached() -> String {
    format!(
        "the record needs more than {STEPS_MAX} steps; use shorter lists or simpler expressions"
    )
}

/// Declares the functions that [`instrument`] inserts.
pub(crate) fn add_functions(environment: &mut Env) {
    let functions: [(_, _, Function); 3] = [
        (READ, vec![DYN_TYPE], count_read),
        (COPY, vec![DYN_TYPE], count_copy),
        (LOOP, vec![DYN_TYPE, INT_TYPE], count_loop),
    ];
    for (name, arguments, function) in functions {
        let added = environment.add_overload(name, name, arguments, function);
        added.expect("the standard library has no function of this name");
    }
}

type Counted<'b, 'v> = Result<CowVal<'b, 'v>, ExecutionError>;

fn count_read<'b, 'v>(arguments: Vec<CowVal<'b, 'v>>) -> Counted<'b, 'v> {
    count_first(arguments, 1)
}

fn count_copy<'b, 'v>(arguments: Vec<CowVal<'b, 'v>>) -> Counted<'b, 'v> {
    count_first(arguments, COPY_FACTOR)
}

/// Counts the body for all items in advance, because `all` and `exists` continue after an error.
fn count_loop<'b, 'v>(arguments: Vec<CowVal<'b, 'v>>) -> Counted<'b, 'v> {
    if let [range, body] = &arguments[..] {
        let items = range.downcast_ref::<CelList<'_>>().map(|list| list.inner().len());
        let items = items.or_else(|| Some(range.downcast_ref::<CelMap<'_>>()?.inner().len()));
        let body = body.downcast_ref::<CelInt>().map_or(0, |size| *size.inner() as usize);
        spend(items.unwrap_or(0).saturating_mul(body));
    }
    count_first(arguments, 1)
}

fn count_first<'b, 'v>(arguments: Vec<CowVal<'b, 'v>>, factor: usize) -> Counted<'b, 'v> {
    let value = arguments.into_iter().next().filter(|value| weigh(value.as_ref(), factor));
    value.ok_or_else(|| ExecutionError::function_error(READ, "too many steps"))
}

/// Counts the steps of an operation, which must not run if this fails.
pub(crate) fn charge(steps: usize) -> Result<(), ExecutionError> {
    if spend(steps) { Ok(()) } else { Err(ExecutionError::function_error(READ, "too many steps")) }
}

/// Returns `false` if the limit is reached.
fn spend(steps: usize) -> bool {
    USED.set(USED.get().saturating_add(steps));
    USED.get() <= STEPS_MAX
}

/// Spends the size of a value. It stops at the limit, and then returns `false`.
pub(crate) fn weigh(value: &(dyn Val + '_), factor: usize) -> bool {
    let text = value.downcast_ref::<CelString<'_>>().map(|text| text.inner().len());
    let bytes = text.or_else(|| Some(value.downcast_ref::<CelBytes<'_>>()?.inner().len()));
    let is_within_limit = spend((1 + bytes.unwrap_or(0) / BYTES_PER_STEP) * factor);
    if !is_within_limit {
        return false;
    }

    if let Some(list) = value.downcast_ref::<CelList<'_>>() {
        list.inner().iter().all(|item| weigh(item.as_ref(), factor))
    } else if let Some(map) = value.downcast_ref::<CelMap<'_>>() {
        map.inner()
            .iter()
            .all(|(key, item)| weigh(key.inner(), factor) && weigh(item.as_ref(), factor))
    } else {
        let inner = value.downcast_ref::<CelOptional<'_>>().and_then(|optional| optional.inner());
        inner.is_none_or(|inner| weigh(inner, factor))
    }
}

/// Makes a parsed expression count its steps, including the copy of its result. Returns its size.
pub(crate) fn instrument(root: &mut IdedExpr) -> Result<usize, String> {
    let size = visit(root, Some(COPY))?;
    if size > SIZE_MAX {
        return Err("it is too large; use fewer macros".to_owned());
    }
    Ok(size)
}

/// Inserts the calls that count costs at run time into a node and its operands. `counter` names the
/// counting function for the node's own value, if it needs one.
///
/// Returns the size of the node, which is the part of its cost that is known now, in steps.
fn visit(node: &mut IdedExpr, counter: Option<&str>) -> Result<usize, String> {
    let mut size = 1;
    match &mut node.expr {
        Expr::Ident(name) => size += name.len() / BYTES_PER_STEP,
        Expr::Literal(LiteralValue::String(text)) => {
            size += text.inner().len() * COPY_FACTOR / BYTES_PER_STEP
        }
        Expr::Literal(LiteralValue::Bytes(bytes)) => {
            size += bytes.inner().len() * COPY_FACTOR / BYTES_PER_STEP
        }
        Expr::Literal(_) | Expr::Unspecified => {}
        Expr::Struct(_) => return Err("message types are not supported; use a map".to_owned()),
        Expr::Select(select) => {
            size += visit(&mut select.operand, None)?;
            size += select.field.len() / BYTES_PER_STEP;
        }
        Expr::List(list) => {
            for item in &mut list.elements {
                size += visit(item, Some(COPY))?;
            }
            size += list.elements.len() * COPY_FACTOR;
        }
        Expr::Map(map) => {
            for entry in &mut map.entries {
                if let EntryExpr::MapEntry(entry) = &mut entry.expr {
                    size += visit(&mut entry.key, Some(COPY))?;
                    size += visit(&mut entry.value, Some(COPY))?;
                }
            }
            size += map.entries.len() * 2 * COPY_FACTOR;
        }
        Expr::Call(CallExpr { func_name, target, args }) => {
            for (index, argument) in target.as_deref_mut().into_iter().chain(args).enumerate() {
                size += visit(argument, counter_of(func_name, index))?;
            }
        }
        Expr::Comprehension(inner) => {
            size += visit(&mut inner.iter_range, None)?;
            size += visit(&mut inner.accu_init, Some(COPY))?;
            size += visit(&mut inner.result, Some(COPY))?;

            // The body runs once per item, so pass its size to `@loop`, which sees the list.
            let body_size = visit(&mut inner.loop_cond, None)? + visit(&mut inner.loop_step, None)?;
            size += body_size;
            let literal = Expr::Literal(LiteralValue::Int(CelInt::from(body_size as i64)));
            wrap(&mut inner.iter_range, LOOP, Some(IdedExpr { id: 0, expr: literal }));
        }
    }

    if let Some(counter) = counter
        && needs_counter(&node.expr)
    {
        wrap(node, counter, None);
    }
    Ok(size)
}

/// Returns `true` if the value of a node must be counted during the evaluation.
fn needs_counter(expr: &Expr) -> bool {
    match expr {
        // The interpreter extends the result of a macro in place only if `@result + [item]` keeps
        // its form.
        Expr::Ident(name) => !name.starts_with('@'),
        Expr::Select(_) | Expr::Call(_) | Expr::Comprehension(_) => true,
        // A literal is part of the size, and the items of a new list or map are counted one by one.
        Expr::Literal(_) | Expr::List(_) | Expr::Map(_) | Expr::Struct(_) | Expr::Unspecified => {
            false
        }
    }
}

/// Returns the function that counts an operand, or `None` if the operation does not depend on its size.
fn counter_of(function: &str, operand: usize) -> Option<&'static str> {
    use operators as op;
    match (function, operand) {
        (op::CONDITIONAL | op::LOGICAL_AND | op::LOGICAL_OR | op::NOT_STRICTLY_FALSE, _)
        | (op::LOGICAL_NOT | op::INDEX, 0) => None,
        (
            op::EQUALS | op::NOT_EQUALS | op::IN | "size" | "contains" | "startsWith" | "endsWith",
            _,
        )
        | (op::LESS | op::LESS_EQUALS | op::GREATER | op::GREATER_EQUALS, _) => Some(READ),
        // The result of any other operation, or its error, can contain the operand.
        _ => Some(COPY),
    }
}

fn wrap(node: &mut IdedExpr, function: &str, second: Option<IdedExpr>) {
    let args = std::iter::once(std::mem::take(node)).chain(second).collect();
    node.expr = Expr::Call(CallExpr { func_name: function.to_owned(), target: None, args });
}
