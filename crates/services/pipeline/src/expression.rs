//! CEL expressions over a record.
//!
//! JSON numbers are doubles, as in the JSON mapping of the CEL specification. Integers that a double
//! cannot represent exactly stay integers.

use std::collections::{BTreeSet, HashMap};
use std::panic::{AssertUnwindSafe, catch_unwind};

use cel::common::ast::{EntryExpr, Expr};
use cel::common::types::{
    CelBool, CelBytes, CelDouble, CelInt, CelList, CelMap, CelMapKey, CelNull, CelString, CelUInt,
};
use cel::common::value::Val;
use cel::objects::{Key, OptionalValue};
use cel::{Context, ExecutionError, IdedExpr, Value};
use model::record::Header;
use serde_json::Value as Json;
use service::task::{InputRecord, Reason};

use crate::cost::{self, DEPTH_MAX, Steps};
use crate::functions::{self, ENVIRONMENT, NAMESPACES};

/// Maximum length of an expression in bytes.
const SOURCE_BYTES_MAX: usize = 2048;
/// Maximum size of a payload that is parsed, in bytes.
const PAYLOAD_BYTES_MAX: usize = 256 << 10;
/// Maximum length of the reason why an evaluation has failed, in characters. It can quote values.
const REASON_CHARS_MAX: usize = 300;
/// Maximum length of the expression in such a message, so that the reason fits into a dead letter's header.
const QUOTED_CHARS_MAX: usize = 150;
/// Maximum number of items that `for_each` takes from one record. One commit has all their results.
const ITEMS_MAX: usize = 5_000;
/// The largest integer up to which a double represents every integer.
const EXACT_INTEGER_MAX: u64 = 1 << 53;

const VARIABLES: [&str; 12] = [
    "value",
    "payload",
    "raw",
    "subject",
    "tokens",
    "key",
    "headers",
    "timestamp",
    "client_id",
    "user",
    "sparkplug",
    "item",
];
const PAYLOAD_VARIABLES: [&str; 5] = ["value", "payload", "raw", "sparkplug", "item"];
const TYPE_NAMES: [&str; 10] =
    ["bool", "bytes", "double", "int", "list", "map", "null_type", "string", "type", "uint"];

/// The names of the variables that the expressions of a pipeline use.
pub(crate) type Variables = BTreeSet<&'static str>;

/// A compiled expression.
#[derive(Debug)]
pub(crate) struct Expression {
    source: String,
    /// The parsed expression, which counts its steps.
    root: IdedExpr,
    /// The steps for the nodes of the expression.
    size: usize,
    /// `true` if it uses one of the [`PAYLOAD_VARIABLES`].
    pub(crate) reads_payload: bool,
    /// `true` if it uses the payload, the key or the headers.
    pub(crate) reads_content: bool,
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

        let mut root = program.expression().clone();
        let macro_variables = &[];
        let depth = 1;
        let mut own = Variables::new();
        let size = link(&mut root, macro_variables, &mut own, depth)
            .and_then(|()| cost::instrument(&mut root));
        let size = size.map_err(|reason| format!("invalid CEL expression {source:?}: {reason}"))?;

        let reads_payload = PAYLOAD_VARIABLES.iter().any(|name| own.contains(name));
        let reads_content = reads_payload || own.contains("key") || own.contains("headers");
        used.extend(own);
        Ok(Self { source: source.to_owned(), root, size, reads_payload, reads_content })
    }

    fn evaluate(&self, scope: &Scope) -> Result<Value, Reason> {
        self.run(scope, || Value::resolve(&self.root, &scope.context))
    }

    fn run<T>(
        &self,
        scope: &Scope,
        evaluate: impl FnOnce() -> Result<T, ExecutionError>,
    ) -> Result<T, Reason> {
        // A record that makes the interpreter panic must not stop the pipeline for good.
        match scope.steps.count(self.size, || catch_unwind(AssertUnwindSafe(evaluate))) {
            Some(Ok(result)) => result.map_err(|error| self.explain(&error)),
            Some(Err(_)) => Err(self.failed("internal error")),
            None => Err(self.failed(&cost::limit_reached())),
        }
    }

    /// Returns the reason for a failure with a cause that quotes nothing from the record.
    fn failed(&self, cause: &str) -> Reason {
        let source = &self.source;
        format!("failed to evaluate {source:.QUOTED_CHARS_MAX$}: {cause:.REASON_CHARS_MAX$}").into()
    }

    /// Returns the reason for an error of the interpreter, most of which quote values.
    #[expect(clippy::wildcard_enum_match_arm, reason = "the library can add variants")]
    fn explain(&self, error: &ExecutionError) -> Reason {
        let whole = self.failed(&error.to_string());
        let cause = match error {
            // A key that the expression does not spell out comes from the record.
            ExecutionError::NoSuchKey(key) if self.source.contains(key.as_str()) => return whole,
            ExecutionError::NoSuchOverload(_) | ExecutionError::UnexpectedType { .. } => {
                return whole;
            }
            ExecutionError::NoSuchKey(_) => "a key is missing".to_owned(),
            ExecutionError::IndexOutOfBounds(_) => "an index is out of bounds".to_owned(),
            ExecutionError::FunctionError { function, .. } => {
                format!("the function {function} refuses its argument")
            }
            _ => "a value has the wrong type or is out of range".to_owned(),
        };
        Reason::with_summary(self.failed(&cause).text, whole.text)
    }

    pub(crate) fn condition(&self, scope: &Scope) -> Result<bool, Reason> {
        let Value::Bool(result) = self.evaluate(scope)? else {
            return Err(self.failed("the result is not a bool"));
        };
        Ok(result)
    }

    /// Returns a number, or `None` for an absent optional.
    pub(crate) fn optional_number(&self, scope: &Scope) -> Result<Option<f64>, Reason> {
        let Some(json) = self.optional_json(scope)? else { return Ok(None) };
        json.as_f64().map(Some).ok_or_else(|| self.failed("the result is not a finite number"))
    }

    /// Like [`Self::json`], but the result is `None` for an absent optional.
    pub(crate) fn optional_json(&self, scope: &Scope) -> Result<Option<Json>, Reason> {
        let value = self.evaluate(scope)?;
        if is_absent(&value) { Ok(None) } else { self.convert(&value).map(Some) }
    }

    /// Returns a string result as it is, and any other result as JSON text.
    pub(crate) fn text(&self, scope: &Scope) -> Result<String, Reason> {
        let json = self.json(scope)?;
        Ok(json.as_str().map_or_else(|| json.to_string(), str::to_owned))
    }

    pub(crate) fn json(&self, scope: &Scope) -> Result<Json, Reason> {
        self.convert(&self.evaluate(scope)?)
    }

    /// Like [`Self::json`], but the result is `None` if the expression needs a missing value, and null if
    /// it needs a null one.
    pub(crate) fn json_if_present(&self, scope: &Scope) -> Result<Option<Json>, Reason> {
        let value = self.run(scope, || match Value::resolve(&self.root, &scope.context) {
            Err(ExecutionError::NoSuchKey(_) | ExecutionError::IndexOutOfBounds(_)) => Ok(None),
            Err(ExecutionError::NoSuchOverload(call))
                if call.argument_types().iter().any(|name| name == "null_type") =>
            {
                Ok(Some(Value::Null))
            }
            Err(ExecutionError::UnexpectedType { got, .. }) if got == "null_type" => {
                Ok(Some(Value::Null))
            }
            Ok(value) if is_absent(&value) => Ok(None),
            result => result.map(Some),
        });
        value?.map(|value| self.convert(&value)).transpose()
    }

    fn convert(&self, value: &Value) -> Result<Json, Reason> {
        to_json(value).ok_or_else(|| self.failed("the result has no JSON form"))
    }

    /// Returns the items of a list, or an object with `key` and `value` for each field of a map.
    pub(crate) fn items(&self, scope: &Scope) -> Result<Vec<Json>, Reason> {
        let entry =
            |(key, value): (String, Json)| serde_json::json!({ "key": key, "value": value });
        match self.json(scope)? {
            Json::Array(items) if items.len() <= ITEMS_MAX => Ok(items),
            Json::Object(fields) if fields.len() <= ITEMS_MAX => {
                Ok(fields.into_iter().map(entry).collect())
            }
            Json::Array(_) | Json::Object(_) => {
                Err(self.failed(&format!("the result has more than {ITEMS_MAX} items")))
            }
            Json::Null | Json::Bool(_) | Json::Number(_) | Json::String(_) => {
                Err(self.failed("the result is not a list or a map"))
            }
        }
    }

    /// Returns a time in milliseconds since the Unix epoch. `unit_ns` is the unit of a number.
    pub(crate) fn time_ms(&self, scope: &Scope, unit_ns: Option<u32>) -> Result<i64, Reason> {
        let time = self.json(scope)?;
        match (unit_ns.map(i128::from), time.as_i64(), time.as_f64()) {
            (Some(unit), Some(whole), _) => {
                Ok(i64::try_from(i128::from(whole) * unit / 1_000_000).unwrap_or(i64::MAX))
            }
            (Some(unit), _, Some(number)) => Ok((number * (unit as f64 / 1e6)) as i64),
            (Some(_), ..) => Err(self.failed("the result is not a number; check `time_unit`")),
            (None, ..) => functions::time::rfc3339_to_ms(time.as_str().unwrap_or_default())
                .map_err(|reason| self.failed(reason)),
        }
    }
}

/// Checks the variables and links the functions of an expression. `bound` has the variables of the
/// enclosing macro. The record's variables that the expression reads are added to `used`.
///
/// Macros cannot be nested, because a publisher could otherwise cause quadratic work with long lists.
fn link(
    node: &mut IdedExpr,
    bound: &[&str],
    used: &mut Variables,
    depth: usize,
) -> Result<(), String> {
    if depth > DEPTH_MAX {
        return Err(format!("it is nested more than {DEPTH_MAX} levels deep"));
    }

    let mut operands: Vec<&mut IdedExpr> = Vec::new();
    match &mut node.expr {
        Expr::Ident(name) if bound.contains(&name.as_str()) => {}
        Expr::Ident(name) => record_variable(name, used)?,
        // Reject a macro inside a looping one, which binds `@result`. The other macros only give a
        // name to a value, so they can contain macros.
        Expr::Comprehension(_) if bound.contains(&"@result") => {
            return Err("macros such as all, exists and map cannot be nested".to_owned());
        }
        Expr::Comprehension(inner) => {
            let inner = &mut **inner;
            link_macro_body(inner, bound, used, depth)?;
            operands.extend([&mut inner.iter_range, &mut inner.accu_init]);
        }
        Expr::Call(call) => {
            functions::link(call, bound)?;
            operands.extend(call.target.as_deref_mut().into_iter().chain(&mut call.args));
        }
        Expr::Select(select) if functions::is_text(&select.operand, bound) => {
            return Err(format!("a text has no fields; use value.{} for JSON", select.field));
        }
        Expr::Select(select) => operands.push(&mut select.operand),
        Expr::List(list) => operands.extend(&mut list.elements),
        Expr::Map(map) => {
            for entry in &mut map.entries {
                if let EntryExpr::MapEntry(entry) = &mut entry.expr {
                    operands.extend([&mut entry.key, &mut entry.value]);
                }
            }
        }
        Expr::Struct(_) | Expr::Literal(_) | Expr::Unspecified => {}
    }

    operands.into_iter().try_for_each(|operand| link(operand, bound, used, depth + 1))
}

/// Adds a variable to `used`. Fails if `name` is neither a variable nor a type.
fn record_variable(name: &str, used: &mut Variables) -> Result<(), String> {
    if let Some(variable) = VARIABLES.iter().find(|variable| **variable == name) {
        used.insert(*variable);
    } else if !TYPE_NAMES.contains(&name) {
        return Err(format!("unknown variable {name}; use {}", VARIABLES.join(", ")));
    }
    Ok(())
}

/// Links the parts of a macro in which its own variables are visible.
fn link_macro_body(
    inner: &mut cel::common::ast::ComprehensionExpr,
    bound: &[&str],
    used: &mut Variables,
    depth: usize,
) -> Result<(), String> {
    let mut bound_inside = vec![inner.iter_var.as_str(), inner.accu_var.as_str()];
    if let Some(second) = inner.iter_var2.as_deref() {
        bound_inside.push(second);
    }
    bound_inside.extend_from_slice(bound);
    if let Some(name) = bound_inside.iter().find(|name| NAMESPACES.contains(name)) {
        return Err(format!("the variable of a macro cannot be named {name}"));
    }

    link(&mut inner.loop_step, &bound_inside, used, depth + 1)?;
    link(&mut inner.result, &bound_inside, used, depth + 1)
}

/// The variables of one record.
pub(crate) struct Scope {
    context: Context<'static, 'static>,
    steps: Steps,
}

impl Scope {
    /// Binds the variables in `used`, except `sparkplug` and `item`. Only `value` parses the payload,
    /// or else its JSON form `decoded`.
    pub(crate) fn new(
        input: &InputRecord,
        decoded: Option<&[u8]>,
        used: &Variables,
    ) -> Result<Self, Reason> {
        let mut context = Context::with_env(ENVIRONMENT.clone());
        let record = &input.record;
        for name in used {
            let value: Box<dyn Val> = match *name {
                "value" => from_json(parse_json(decoded.unwrap_or(payload(input)?))?),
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
                "client_id" => record.sender().map_or_else(null, |sender| string(&sender.client)),
                "user" => record.sender().map_or_else(null, |sender| string(&sender.user)),
                "raw" => Box::new(CelBytes::from(payload(input)?.to_vec())),
                "sparkplug" | "item" => continue,
                // The only remaining variable is `timestamp`.
                _ => Box::new(CelInt::from(record.timestamp_ms)),
            };
            context.add_variable_as_val(*name, value);
        }

        Ok(Self { context, steps: Steps::default() })
    }

    /// Returns a variable that [`Self::bind`] has set.
    pub(crate) fn json(&self, name: &str) -> Option<Json> {
        to_json(&Value::try_from(self.context.get_variable(name)?.as_ref()).ok()?)
    }

    /// Sets a variable.
    pub(crate) fn bind(&mut self, name: &str, value: Json) {
        self.context.add_variable_as_val(name, from_json(value));
    }
}

/// Returns the payload of a record, unless it is too large for an expression.
pub(crate) fn payload(input: &InputRecord) -> Result<&[u8], String> {
    let payload = input.record.value.as_deref().unwrap_or_default();
    if payload.len() > PAYLOAD_BYTES_MAX {
        return Err(format!("the payload exceeds the limit of {PAYLOAD_BYTES_MAX} bytes"));
    }
    Ok(payload)
}

/// Parses a payload as JSON.
pub(crate) fn parse_json(payload: &[u8]) -> Result<Json, Reason> {
    // Firmware in C often sends the terminator of its string.
    let payload = payload.strip_suffix(b"\0").unwrap_or(payload);
    model::json_memory::check_keys(payload).map_err(|error| error.to_string())?;
    serde_json::from_slice(payload)
        .map_err(|error| Reason::with_detail("the payload is not JSON", error))
}

fn null() -> Box<dyn Val> {
    Box::new(CelNull)
}

fn string(bytes: &[u8]) -> Box<dyn Val> {
    Box::new(CelString::from(String::from_utf8_lossy(bytes).into_owned()))
}

fn from_json(json: Json) -> Box<dyn Val> {
    match json {
        Json::Null => null(),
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

/// Returns `true` for an optional without a value, and for an object that has only such fields.
fn is_absent(value: &Value) -> bool {
    if let Value::Map(map) = value {
        return !map.map.is_empty() && map.map.values().all(is_absent);
    }
    // The failed conversion of any other value would allocate an error.
    matches!(value, Value::Opaque(_))
        && <&OptionalValue>::try_from(value).is_ok_and(|optional| optional.value().is_none())
}

/// Converts a result to JSON. Returns `None` if a part of it has no JSON form.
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
            // A null in place of an absent field would clear the column of an upsert.
            let present = map.map.iter().filter(|(_, value)| !is_absent(value));
            // Equal maps must have equal texts, because `on_change` compares those.
            let mut fields = present.map(field).collect::<Option<Vec<_>>>()?;
            fields.sort_unstable_by(|(left, _), (right, _)| left.cmp(right));
            Json::Object(fields.into_iter().collect())
        }
        _ => match <&OptionalValue>::try_from(value).ok()?.value() {
            Some(present) => to_json(present)?,
            None => Json::Null,
        },
    })
}
