//! CEL expressions over a record.
//!
//! JSON numbers are doubles, as in the JSON mapping of the CEL specification. Integers that a double
//! cannot represent exactly stay integers.

use std::collections::{BTreeSet, HashMap};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, LazyLock};

use cel::common::ast::{EntryExpr, Expr, operators};
use cel::common::types::{
    CelBool, CelDouble, CelInt, CelList, CelMap, CelMapKey, CelNull, CelString, CelUInt,
};
use cel::common::value::Val;
use cel::objects::Key;
use cel::{Context, Env, IdedExpr, Program, Value};
use model::record::Header;
use serde_json::Value as Json;
use service::task::InputRecord;

/// Maximum length of an expression in bytes.
const SOURCE_BYTES_MAX: usize = 2048;
/// Maximum size of a payload that is parsed, in bytes.
const PAYLOAD_BYTES_MAX: usize = 256 << 10;
/// Maximum product of the items of a macro and the size of the other values that it reads for each.
const MACRO_WORK_MAX: usize = 500_000;
/// The largest integer up to which a double represents every integer.
const EXACT_INTEGER_MAX: u64 = 1 << 53;

const VARIABLES: [&str; 7] =
    ["value", "payload", "subject", "tokens", "key", "headers", "timestamp"];
const TYPE_NAMES: [&str; 10] =
    ["bool", "bytes", "double", "int", "list", "map", "null_type", "string", "type", "uint"];

static ENVIRONMENT: LazyLock<Arc<Env>> = LazyLock::new(|| {
    let mut environment = Env::stdlib();
    let added = environment.add_extension(cel::extensions::math);
    added.expect("the math extension is compatible with the standard library");
    Arc::new(environment)
});

/// The names of the variables that the expressions of a pipeline use.
pub(crate) type Variables = BTreeSet<&'static str>;

/// A compiled expression.
#[derive(Debug)]
pub(crate) struct Expression {
    source: String,
    program: Program,
    /// The macros in the order of their evaluation.
    macros: Vec<Macro>,
}

/// A macro such as `all` or `map` that reads parts of the record for each item. The interpreter
/// cannot be interrupted, so the work is estimated first.
#[derive(Debug)]
struct Macro {
    range: IdedExpr,
    repeated: Vec<IdedExpr>,
}

impl Macro {
    /// Adds the macros of an expression to `found`, inner ones first.
    fn collect(node: &IdedExpr, found: &mut Vec<Self>) {
        children(node).into_iter().for_each(|child| Self::collect(child, found));
        let Expr::Comprehension(inner) = &node.expr else { return };
        let (mut repeated, mut open) = (Vec::new(), vec![&inner.loop_step]);
        while let Some(node) = open.pop() {
            match path_root(node) {
                Some(name) if VARIABLES.contains(&name) && name != inner.iter_var => {
                    repeated.push(node.clone())
                }
                Some(_) | None => open.extend(children(node)),
            }
        }
        if !repeated.is_empty() {
            found.push(Self { range: inner.iter_range.clone(), repeated });
        }
    }

    fn work(&self, scope: &Scope) -> usize {
        let items = match Value::resolve(&self.range, &scope.0) {
            Ok(Value::List(items)) => items.len(),
            Ok(Value::Map(map)) => map.map.len(),
            Ok(_) | Err(_) => 0,
        };
        let repeated = self.repeated.iter().filter_map(|path| Value::resolve(path, &scope.0).ok());
        items.saturating_mul(repeated.map(|value| weight(&value)).sum())
    }
}

/// Returns the variable at the start of a constant path, such as `value.limits[0]`.
#[expect(clippy::wildcard_enum_match_arm, reason = "no other expression is a path")]
fn path_root(node: &IdedExpr) -> Option<&str> {
    match &node.expr {
        Expr::Ident(name) => Some(name),
        Expr::Select(select) => path_root(&select.operand),
        Expr::Call(call) if call.func_name == operators::INDEX => match &call.args[..] {
            [operand, IdedExpr { expr: Expr::Literal(_), .. }] => path_root(operand),
            _ => None,
        },
        _ => None,
    }
}

/// Returns the number of values in a value. Long strings count several times.
#[expect(clippy::wildcard_enum_match_arm, reason = "a record has no other large values")]
fn weight(value: &Value) -> usize {
    1 + match value {
        Value::String(text) => text.len() / 32,
        Value::List(items) => items.iter().map(weight).sum(),
        Value::Map(map) => {
            map.map.iter().map(|(key, value)| weight(&key.into()) + weight(value)).sum()
        }
        _ => 0,
    }
}

impl Expression {
    /// Compiles an expression and adds its variables to `used`.
    pub(crate) fn compile(source: &str, used: &mut Variables) -> Result<Self, String> {
        if source.len() > SOURCE_BYTES_MAX {
            return Err(format!("an expression can have at most {SOURCE_BYTES_MAX} bytes"));
        }
        let program = ENVIRONMENT.compile(source).map_err(|errors| {
            let reason = errors.errors.first().map_or("syntax error", |error| &error.msg);
            format!("invalid CEL expression {source:?}: {reason}")
        })?;
        collect_variables(program.expression(), &[], used)
            .map_err(|reason| format!("invalid CEL expression {source:?}: {reason}"))?;
        let mut macros = Vec::new();
        Macro::collect(program.expression(), &mut macros);
        Ok(Self { source: source.to_owned(), program, macros })
    }

    fn evaluate(&self, scope: &Scope) -> Result<Value, String> {
        let execute = || {
            if self.macros.iter().any(|one| one.work(scope) > MACRO_WORK_MAX) {
                return Err(self.failed("a macro would read too many values; use shorter lists"));
            }
            self.program.execute(&scope.0).map_err(|error| self.failed(&error.to_string()))
        };
        // A record that makes the interpreter panic must not stop the pipeline for good.
        catch_unwind(AssertUnwindSafe(execute))
            .unwrap_or_else(|_| Err(self.failed("internal error")))
    }

    fn failed(&self, reason: &str) -> String {
        format!("failed to evaluate {}: {reason}", self.source)
    }

    pub(crate) fn condition(&self, scope: &Scope) -> Result<bool, String> {
        let Value::Bool(result) = self.evaluate(scope)? else {
            return Err(self.failed("the result is not a bool"));
        };
        Ok(result)
    }

    pub(crate) fn number(&self, scope: &Scope) -> Result<f64, String> {
        self.json(scope)?.as_f64().ok_or_else(|| self.failed("the result is not a finite number"))
    }

    /// Returns a string result as it is, and any other result as JSON text.
    pub(crate) fn text(&self, scope: &Scope) -> Result<String, String> {
        let json = self.json(scope)?;
        Ok(json.as_str().map_or_else(|| json.to_string(), str::to_owned))
    }

    pub(crate) fn json(&self, scope: &Scope) -> Result<Json, String> {
        to_json(&self.evaluate(scope)?).ok_or_else(|| self.failed("the result has no JSON form"))
    }
}

/// Checks the identifiers of an expression. `bound` has the variables of the enclosing macro.
///
/// Macros cannot be nested, because a publisher could otherwise cause quadratic work with long lists.
fn collect_variables(node: &IdedExpr, bound: &[&str], used: &mut Variables) -> Result<(), String> {
    match &node.expr {
        Expr::Ident(name) if bound.contains(&name.as_str()) => {}
        Expr::Ident(name) => {
            if let Some(variable) = VARIABLES.iter().find(|variable| **variable == name.as_str()) {
                used.insert(*variable);
            } else if name != "math" && !TYPE_NAMES.contains(&name.as_str()) {
                return Err(format!("unknown variable {name}; use {}", VARIABLES.join(", ")));
            }
        }
        Expr::Comprehension(_) if !bound.is_empty() => {
            return Err("macros such as all, exists and map cannot be nested".to_owned());
        }
        Expr::Comprehension(inner) => {
            let mut bound = vec![inner.iter_var.as_str(), inner.accu_var.as_str()];
            bound.extend(inner.iter_var2.as_deref());
            collect_variables(&inner.loop_step, &bound, used)?;
        }
        Expr::Struct(_) => return Err("message types are not supported; use a map".to_owned()),
        Expr::Call(_)
        | Expr::Select(_)
        | Expr::List(_)
        | Expr::Map(_)
        | Expr::Literal(_)
        | Expr::Unspecified => {}
    }
    children(node).into_iter().try_for_each(|child| collect_variables(child, bound, used))
}

/// Returns the operands of an expression. Those of a macro do not include its body.
fn children(node: &IdedExpr) -> Vec<&IdedExpr> {
    match &node.expr {
        Expr::Comprehension(inner) => vec![&inner.iter_range],
        Expr::Call(call) => call.target.as_deref().into_iter().chain(&call.args).collect(),
        Expr::Select(select) => vec![&*select.operand],
        Expr::List(list) => list.elements.iter().collect(),
        Expr::Map(map) => {
            let entries = map.entries.iter().flat_map(|entry| match &entry.expr {
                EntryExpr::MapEntry(entry) => vec![&entry.key, &entry.value],
                EntryExpr::StructField(field) => vec![&field.value],
            });
            entries.collect()
        }
        Expr::Ident(_) | Expr::Struct(_) | Expr::Literal(_) | Expr::Unspecified => Vec::new(),
    }
}

/// The variables of one record.
pub(crate) struct Scope(Context<'static, 'static>);

impl Scope {
    /// Binds the variables in `used`. The payload is parsed only if `value` is among them.
    pub(crate) fn new(input: &InputRecord, used: &Variables) -> Result<Self, String> {
        let mut context = Context::with_env(ENVIRONMENT.clone());
        let record = &input.record;
        for name in used {
            let value: Box<dyn Val> = match *name {
                "value" => from_json(parse_payload(input)?),
                "payload" => string(payload(input)?),
                "subject" => string(input.subject.as_bytes()),
                "tokens" => {
                    let tokens = input.subject.plain_tokens().map(|token| string(&token));
                    Box::new(CelList::from(tokens.collect::<Vec<_>>()))
                }
                "key" => string(record.key.as_deref().unwrap_or_default()),
                "headers" => {
                    let entry = |header: &Header| {
                        let name = String::from_utf8_lossy(&header.name).into_owned();
                        (CelMapKey::from(name), string(header.value.as_deref().unwrap_or_default()))
                    };
                    let entries: HashMap<_, _> = record.headers.iter().map(entry).collect();
                    Box::new(CelMap::from(entries))
                }
                _ => Box::new(CelInt::from(record.timestamp_ms)),
            };
            context.add_variable_as_val(*name, value);
        }
        Ok(Self(context))
    }
}

fn payload(input: &InputRecord) -> Result<&[u8], String> {
    let payload = input.record.value.as_deref().unwrap_or_default();
    if payload.len() > PAYLOAD_BYTES_MAX {
        return Err(format!("the payload exceeds the limit of {PAYLOAD_BYTES_MAX} bytes"));
    }
    Ok(payload)
}

/// Parses the payload of a record as JSON.
pub(crate) fn parse_payload(input: &InputRecord) -> Result<Json, String> {
    serde_json::from_slice(payload(input)?)
        .map_err(|error| format!("the payload is not JSON: {error}"))
}

fn string(bytes: &[u8]) -> Box<dyn Val> {
    Box::new(CelString::from(String::from_utf8_lossy(bytes).into_owned()))
}

fn from_json(json: Json) -> Box<dyn Val> {
    match json {
        Json::Null => Box::new(CelNull),
        Json::Bool(value) => Box::new(CelBool::from(value)),
        Json::Number(number) => match (number.as_i64(), number.as_u64()) {
            (Some(int), _) if int.unsigned_abs() > EXACT_INTEGER_MAX => Box::new(CelInt::from(int)),
            (None, Some(uint)) => Box::new(CelUInt::from(uint)),
            _ => Box::new(CelDouble::from(number.as_f64().unwrap_or(f64::NAN))),
        },
        Json::String(text) => Box::new(CelString::from(text)),
        Json::Array(items) => {
            Box::new(CelList::from(items.into_iter().map(from_json).collect::<Vec<_>>()))
        }
        Json::Object(fields) => {
            let entry = |(name, value): (String, Json)| (CelMapKey::from(name), from_json(value));
            Box::new(CelMap::from(fields.into_iter().map(entry).collect::<HashMap<_, _>>()))
        }
    }
}

/// Converts a double to JSON. A whole number has no fraction, and an infinite one is `null`.
pub(crate) fn number(value: f64) -> Json {
    let is_whole = value.fract() == 0.0 && value.abs() <= EXACT_INTEGER_MAX as f64;
    if is_whole { Json::from(value as i64) } else { Json::from(value) }
}

#[expect(clippy::wildcard_enum_match_arm, reason = "the variants depend on the library's features")]
fn to_json(value: &Value) -> Option<Json> {
    Some(match value {
        Value::Null => Json::Null,
        Value::Bool(value) => Json::from(*value),
        Value::Int(value) => Json::from(*value),
        Value::UInt(value) => Json::from(*value),
        Value::Float(value) => number(*value),
        Value::String(text) => Json::from(text.as_str()),
        Value::List(items) => Json::Array(items.iter().map(to_json).collect::<Option<_>>()?),
        Value::Map(map) => {
            let field = |(key, value): (&Key, &Value)| {
                let Key::String(name) = key else { return None };
                Some((name.as_str().to_owned(), to_json(value)?))
            };
            // Equal maps must have equal texts, because `on_change` compares those.
            let mut fields = map.map.iter().map(field).collect::<Option<Vec<_>>>()?;
            fields.sort_unstable_by(|one, other| one.0.cmp(&other.0));
            Json::Object(fields.into_iter().collect())
        }
        _ => return None,
    })
}
