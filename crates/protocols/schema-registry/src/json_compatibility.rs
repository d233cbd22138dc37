//! Decides whether one JSON schema can replace another, with the verdicts of Confluent's registry.
//!
//! Those verdicts compare the structure of two schemas, not the sets of documents that they accept.
//! Each schema is first split into parts of a single kind, and only parts of the same kind match.
//! The keywords that are not named here are not compared (ADR 126).
//!
//! The *writer* is the schema that the documents were written with, and the *reader* is the one
//! that must accept them.
//!
//! Work is counted in *steps*. `steps.take` fails once the work or the depth exceeds its limit.

use std::collections::{BTreeSet, HashMap, HashSet};

use regex_automata::meta::Regex;
use serde_json::Value;

use crate::format::Steps;
use crate::json::JsonSchema;
use crate::pattern::with_ascii_escapes;

/// The keywords that give a type to a schema without `type`.
const TYPE_KEYWORDS: [(&str, &str); 4] = [
    (
        "array",
        "items prefixItems additionalItems unevaluatedItems minItems maxItems uniqueItems contains",
    ),
    ("number", "minimum maximum exclusiveMinimum exclusiveMaximum multipleOf"),
    (
        "object",
        "properties patternProperties additionalProperties unevaluatedProperties propertyNames \
         required minProperties maxProperties dependencies dependentRequired dependentSchemas",
    ),
    ("string", "minLength maxLength pattern"),
];

type Verdict = Result<(), String>;

/// Checks that `reader` is compatible with the documents of `writer`.
pub(crate) fn check(reader: &JsonSchema, writer: &JsonSchema) -> Verdict {
    let assumed = HashSet::new();
    let steps = Steps::for_comparison();
    let mut comparison = Comparison { assumed, patterns: HashMap::new(), steps };
    let verdict = comparison.schemas(Subschema::root(reader), Subschema::root(writer), 0);
    // A comparison that has run out of steps must not blame an alternative.
    comparison.steps.take(0, 0).and(verdict)
}

/// A position in a schema. A missing subschema is `null`, and accepts everything.
#[derive(Clone, Copy)]
struct Subschema<'a> {
    schema: &'a JsonSchema,
    value: &'a Value,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Combinator {
    All,
    Any,
    One,
}

/// A constraint of a single kind.
#[derive(Clone)]
enum Part<'a> {
    Everything,
    Nothing,
    /// A subschema that is split when the comparison reaches it.
    Unsplit(Subschema<'a>),
    /// The keywords of a subschema that apply to one type.
    Typed(&'a str, Subschema<'a>),
    Values(&'a [Value]),
    Not(Subschema<'a>),
    Conditional,
    Combined(Combinator, Vec<Self>),
}

fn list(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

fn strings(value: &Value) -> BTreeSet<&str> {
    list(value).iter().filter_map(Value::as_str).collect()
}

fn members(value: &Value) -> impl Iterator<Item = (&String, &Value)> {
    value.as_object().into_iter().flatten()
}

fn require(is_compatible: bool, reason: impl FnOnce() -> String) -> Verdict {
    if is_compatible { Ok(()) } else { Err(reason()) }
}

impl<'a> Subschema<'a> {
    fn root(schema: &'a JsonSchema) -> Self {
        Self { schema, value: schema.root() }
    }

    fn with(self, value: &'a Value) -> Self {
        Self { value, ..self }
    }

    /// Returns the value of the first keyword that is present and is not a list.
    fn first_of(self, keywords: &[&str]) -> Self {
        let mut present = keywords.iter().filter_map(|keyword| self.value.get(keyword));
        self.with(present.find(|value| !value.is_array()).unwrap_or(&Value::Null))
    }

    /// Splits the subschema into constraints of a single kind, all of which apply.
    fn split(self) -> Result<Part<'a>, String> {
        let value = self.value;
        if *value == false {
            return Ok(Part::Nothing);
        }

        let mut parts = Vec::new();
        if let Some(target) = self.schema.target(value)? {
            let draft = self.schema.root()["$schema"].as_str().unwrap_or_default();
            // Up to draft 7, the keywords beside a `$ref` have no effect.
            if !draft.contains("2019-09") && !draft.contains("2020-12") {
                return Ok(Part::Unsplit(self.with(target)));
            }
            parts.push(Part::Unsplit(self.with(target)));
        }

        self.push_types(&mut parts);
        if let Some(values) = value.get("enum") {
            parts.push(Part::Values(list(values)));
        }
        if let Some(constant) = value.get("const") {
            parts.push(Part::Values(std::slice::from_ref(constant)));
        }
        if let Some(negated) = value.get("not") {
            parts.push(Part::Not(self.with(negated)));
        }
        if value.get("if").is_some() {
            parts.push(Part::Conditional);
        }
        self.push_combinations(&mut parts);

        Ok(match parts.len() {
            0 | 1 => parts.pop().unwrap_or(Part::Everything),
            _ => Part::Combined(Combinator::All, parts),
        })
    }

    /// Adds the constraint of `type`. Without it, adds each type whose keywords are used.
    fn push_types(self, parts: &mut Vec<Part<'a>>) {
        let value = self.value;
        let typed = |name: &'a Value| Some(Part::Typed(name.as_str()?, self));
        match value.get("type") {
            Some(Value::Array(names)) => {
                let alternatives = names.iter().filter_map(typed).collect();
                parts.push(Part::Combined(Combinator::Any, alternatives));
            }
            Some(name) => parts.extend(typed(name)),
            None => {
                for (name, keywords) in TYPE_KEYWORDS {
                    if keywords.split(' ').any(|keyword| value.get(keyword).is_some()) {
                        parts.push(Part::Typed(name, self));
                    }
                }
            }
        }
    }

    /// Adds the constraints of `allOf`, `anyOf` and `oneOf`, without repeated subschemas.
    fn push_combinations(self, parts: &mut Vec<Part<'a>>) {
        for (keyword, combinator) in
            [("allOf", Combinator::All), ("anyOf", Combinator::Any), ("oneOf", Combinator::One)]
        {
            let Some(subschemas) = self.value.get(keyword) else { continue };
            let mut seen = HashSet::new();
            let distinct = list(subschemas).iter().filter(|subschema| seen.insert(*subschema));
            let distinct = distinct.map(|subschema| Part::Unsplit(self.with(subschema)));
            parts.push(Part::Combined(combinator, distinct.collect()));
        }
    }
}

/// Checks that each pair of a lower and an upper bound is at least as wide as the writer's.
fn check_bounds(reader: &Value, writer: &Value, pairs: &[(&str, &str)]) -> Verdict {
    let mut signed = pairs.iter().flat_map(|&(lower, upper)| [(lower, 1.0), (upper, -1.0)]);
    signed.try_for_each(|(keyword, sign)| {
        let is_as_wide = reader[keyword]
            .as_f64()
            .is_none_or(|new| writer[keyword].as_f64().is_some_and(|old| sign * new <= sign * old));
        require(is_as_wide, || format!("{keyword} was added or narrowed"))
    })
}

fn check_numbers(reader: &Value, writer: &Value) -> Verdict {
    let bounds = [("minimum", "maximum"), ("exclusiveMinimum", "exclusiveMaximum")];
    check_bounds(reader, writer, &bounds)?;
    let Some(divisor) = reader["multipleOf"].as_f64() else { return Ok(()) };
    let ratio = writer["multipleOf"].as_f64().unwrap_or(0.0) / divisor;
    // Decimal fractions such as 0.1 have no exact binary form.
    let is_whole = ratio > 0.0 && (ratio - ratio.round()).abs() <= 4.0 * f64::EPSILON * ratio;
    require(is_whole, || "multipleOf was added, or does not divide the earlier value".to_owned())
}

struct Comparison<'a> {
    /// The pairs of subschemas that are compatible, or are being compared.
    assumed: HashSet<(*const Value, *const Value)>,
    /// The compiled names of `patternProperties`. One that does not compile matches nothing.
    patterns: HashMap<&'a str, Option<Regex>>,
    steps: Steps,
}

impl<'a> Comparison<'a> {
    fn schemas(&mut self, reader: Subschema<'a>, writer: Subschema<'a>, depth: usize) -> Verdict {
        self.steps.take(1, depth)?;
        let pair = (std::ptr::from_ref(reader.value), std::ptr::from_ref(writer.value));
        if !self.assumed.insert(pair) {
            return Ok(());
        }
        let verdict = self.parts(&reader.split()?, &writer.split()?, depth);
        if verdict.is_err() {
            self.assumed.remove(&pair);
        }
        verdict
    }

    /// Checks that a part of the reader accepts a part of the writer. `depth` only bounds the
    /// recursion.
    fn parts(&mut self, reader: &Part<'a>, writer: &Part<'a>, depth: usize) -> Verdict {
        self.steps.take(1, depth)?;
        // A typed part counts its level when its keywords are compared.
        let depth = if matches!(reader, Part::Typed(..)) { depth } else { depth + 1 };

        match (reader, writer) {
            (Part::Everything, _) | (_, Part::Nothing) | (Part::Conditional, Part::Conditional) => {
                Ok(())
            }
            (Part::Unsplit(reader), Part::Unsplit(writer)) => self.schemas(*reader, *writer, depth),
            (Part::Unsplit(reader), _) => self.parts(&reader.split()?, writer, depth),
            (_, Part::Unsplit(writer)) => self.parts(reader, &writer.split()?, depth + 1),

            (
                Part::Combined(reader_kind, reader_parts),
                Part::Combined(writer_kind, writer_parts),
            ) => {
                self.combinations((*reader_kind, reader_parts), (*writer_kind, writer_parts), depth)
            }
            // One of the reader's alternatives must accept the writer.
            (Part::Combined(combinator, parts), _) => {
                let is_choice = parts.len() == 1 || *combinator != Combinator::All;
                let is_found =
                    is_choice && parts.iter().any(|part| self.parts(part, writer, depth).is_ok());
                require(is_found, || "the type was changed, or a constraint was added".to_owned())
            }
            // The reader must accept one constraint that all of the writer's documents satisfy.
            (_, Part::Combined(combinator, parts)) => {
                let is_implied = parts.len() == 1 || *combinator == Combinator::All;
                let is_found =
                    is_implied && parts.iter().any(|part| self.parts(reader, part, depth).is_ok());
                require(is_found, || "the type was changed or narrowed".to_owned())
            }

            // A negation reverses the direction of the comparison.
            (Part::Not(reader), Part::Not(writer)) => self
                .schemas(*writer, *reader, depth)
                .map_err(|_| "the schema in not was widened".to_owned()),
            (Part::Values(reader_values), Part::Values(writer_values)) => {
                self.steps.take(reader_values.len() + writer_values.len(), depth)?;
                let allowed: HashSet<_> = reader_values.iter().collect();
                let is_kept = writer_values.iter().all(|value| allowed.contains(value));
                require(is_kept, || "the allowed values were narrowed".to_owned())
            }
            (Part::Typed(reader_type, reader), Part::Typed(writer_type, writer))
                if reader_type == writer_type
                    || (*reader_type == "number" && *writer_type == "integer") =>
            {
                self.keywords(reader_type, *reader, *writer, depth + 1)
            }
            _ => Err("the type was changed or narrowed".to_owned()),
        }
    }

    /// Compares the reader's `allOf`, `anyOf` or `oneOf` with the writer's.
    fn combinations(
        &mut self,
        (reader_combinator, reader_parts): (Combinator, &[Part<'a>]),
        (writer_combinator, writer_parts): (Combinator, &[Part<'a>]),
        depth: usize,
    ) -> Verdict {
        let is_convertible = reader_combinator == writer_combinator
            || reader_combinator == Combinator::Any
            || writer_parts.len() == 1
            || (reader_parts.len() == 1 && writer_combinator == Combinator::All);
        require(is_convertible, || "the way of combining subschemas was changed".to_owned())?;

        let adds_constraint =
            reader_combinator == Combinator::All && reader_parts.len() > writer_parts.len();
        require(!adds_constraint, || "a constraint was added".to_owned())?;
        let removes_alternative =
            writer_combinator != Combinator::All && reader_parts.len() < writer_parts.len();
        require(!removes_alternative, || "an alternative was removed".to_owned())?;

        // Each part of the shorter list needs its own counterpart in the other list.
        let mut matching = Matching {
            new: reader_parts,
            old: writer_parts,
            partners: vec![None; reader_parts.len()],
        };
        let mut matched = 0;
        for index in 0..writer_parts.len() {
            let has_partner = matching.assign(self, index, &mut HashSet::new(), depth);
            if has_partner {
                matched += 1;
            }
        }
        require(matched == reader_parts.len().min(writer_parts.len()), || {
            "one of the combined subschemas has no compatible counterpart".to_owned()
        })
    }

    /// Compares the keywords that apply to the type `kind`.
    fn keywords(
        &mut self,
        kind: &str,
        reader: Subschema<'a>,
        writer: Subschema<'a>,
        depth: usize,
    ) -> Verdict {
        let new = reader.value;
        let old = writer.value;
        match kind {
            "integer" | "number" => check_numbers(new, old),
            "string" => {
                check_bounds(new, old, &[("minLength", "maxLength")])?;
                let is_kept = new.get("pattern").is_none_or(|pattern| *pattern == old["pattern"]);
                require(is_kept, || "pattern was added or changed".to_owned())
            }
            "array" => {
                check_bounds(
                    new,
                    old,
                    &[("minItems", "maxItems"), ("minContains", "maxContains")],
                )?;
                let is_added = new["uniqueItems"] == true && old["uniqueItems"] != true;
                require(!is_added, || "uniqueItems was added".to_owned())?;
                self.items(reader, writer, depth)
            }
            "object" => {
                check_bounds(new, old, &[("minProperties", "maxProperties")])?;
                self.properties(reader, writer, depth)?;
                self.dependencies(reader, writer, depth)
            }
            _ => Ok(()),
        }
    }

    fn items(&mut self, reader: Subschema<'a>, writer: Subschema<'a>, depth: usize) -> Verdict {
        let tuple =
            |of: Subschema<'a>| list(of.value.get("prefixItems").unwrap_or(&of.value["items"]));
        let item = |of: Subschema<'a>, index: usize| match tuple(of).get(index) {
            Some(item) => of.with(item),
            None => of.first_of(&["items", "additionalItems", "unevaluatedItems"]),
        };
        // The last index stands for all items after the tuples.
        (0..=tuple(reader).len().max(tuple(writer).len())).try_for_each(|index| {
            let verdict = self.schemas(item(reader, index), item(writer, index), depth);
            verdict.map_err(|reason| format!("items: {reason}"))
        })
    }

    /// Returns the subschema for a property of an object.
    fn property(&mut self, object: Subschema<'a>, name: &str) -> Result<Subschema<'a>, String> {
        if let Some(declared) = object.value["properties"].get(name) {
            return Ok(object.with(declared));
        }

        let mut rest = additional_properties(object);
        for (pattern, value) in members(&object.value["patternProperties"]) {
            self.steps.take(1, 0)?;
            let compile = || Regex::new(&with_ascii_escapes(pattern)).ok();
            let regex = self.patterns.entry(pattern).or_insert_with(compile);
            if regex.as_ref().is_some_and(|regex| regex.is_match(name)) {
                return Ok(object.with(value));
            } else if !rest.value.is_object() {
                // An object with patterns counts as closed for all other names.
                rest = object.with(&CLOSED);
            }
        }
        Ok(rest)
    }

    /// Compares each property that either object declares, and then the additional properties.
    fn properties(
        &mut self,
        reader: Subschema<'a>,
        writer: Subschema<'a>,
        depth: usize,
    ) -> Verdict {
        let reader_json = reader.value;
        let writer_json = writer.value;
        let required = strings(&reader_json["required"]);
        let was_required = strings(&writer_json["required"]);
        self.steps.take(required.len() + was_required.len(), depth)?;

        let declared =
            members(&reader_json["properties"]).chain(members(&writer_json["properties"]));
        for name in declared.map(|(name, _)| name.as_str()).collect::<BTreeSet<_>>() {
            let reader_property = self.property(reader, name)?;
            let writer_property = self.property(writer, name)?;
            self.schemas(reader_property, writer_property, depth)
                .map_err(|reason| format!("property {name}: {reason}"))?;

            let became_required = required.contains(name)
                && !was_required.contains(name)
                && reader_json["properties"].get(name).is_some();
            require(!became_required || reader_property.value.get("default").is_some(), || {
                format!("property {name} became required without a default")
            })?;
        }

        self.schemas(additional_properties(reader), additional_properties(writer), depth)
            .map_err(|reason| format!("additionalProperties: {reason}"))
    }

    fn dependencies(
        &mut self,
        reader: Subschema<'a>,
        writer: Subschema<'a>,
        depth: usize,
    ) -> Verdict {
        let keywords = ["dependencies", "dependentRequired", "dependentSchemas"];
        for (name, new) in keywords.iter().flat_map(|keyword| members(&reader.value[keyword])) {
            let mut earlier = keywords.iter().filter_map(|keyword| writer.value[keyword].get(name));
            let verdict = match earlier.find(|old| old.is_array() == new.is_array()) {
                None => Err("it was added".to_owned()),
                Some(old) if old.is_array() => {
                    require(strings(new).is_subset(&strings(old)), || "it has new names".to_owned())
                }
                Some(old) => self.schemas(reader.with(new), writer.with(old), depth),
            };
            verdict.map_err(|reason| format!("dependency of {name}: {reason}"))?;
        }
        Ok(())
    }
}

static CLOSED: Value = Value::Bool(false);

fn additional_properties(object: Subschema<'_>) -> Subschema<'_> {
    object.first_of(&["additionalProperties", "unevaluatedProperties"])
}

/// Pairs the writer's subschemas with distinct compatible ones of the reader, by augmenting paths.
struct Matching<'m, 'a> {
    new: &'m [Part<'a>],
    old: &'m [Part<'a>],
    /// For each of the reader's subschemas, the index of the writer's one.
    partners: Vec<Option<usize>>,
}

impl<'a> Matching<'_, 'a> {
    /// Pairs one of the writer's subschemas (`old`) with a compatible one of the reader (`new`),
    /// its partner, and changes earlier pairs if that is necessary. Returns `false` if there is
    /// none. `visited` has the partners that this search has tried.
    fn assign(
        &mut self,
        comparison: &mut Comparison<'a>,
        writer_index: usize,
        visited: &mut HashSet<usize>,
        depth: usize,
    ) -> bool {
        // Free partners come first, so an unchanged order takes one comparison per subschema.
        let mut candidates: Vec<usize> = (0..self.new.len()).collect();
        candidates.sort_by_key(|candidate| self.partners[*candidate].is_some());

        for candidate in candidates {
            let is_compatible = !visited.contains(&candidate)
                && comparison.parts(&self.new[candidate], &self.old[writer_index], depth).is_ok();
            if !is_compatible {
                continue;
            }
            visited.insert(candidate);

            // A taken candidate becomes free if its writer's subschema finds another partner.
            let is_available = match self.partners[candidate] {
                Some(paired_writer_index) => {
                    self.assign(comparison, paired_writer_index, visited, depth + 1)
                }
                None => true,
            };
            if is_available {
                self.partners[candidate] = Some(writer_index);
                return true;
            }
        }
        false
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn accepts(reader: &Value, writer: &Value) -> bool {
        let parse = |schema: &Value| JsonSchema::parse(&schema.to_string(), &[]).unwrap();
        check(&parse(reader), &parse(writer)).is_ok()
    }

    /// Asserts that each second schema can replace the first one, but not the other way around.
    fn assert_widened<const N: usize>(changes: [(Value, Value); N]) {
        for (narrow, wide) in changes {
            assert!(accepts(&wide, &narrow), "{wide} must accept {narrow}");
            assert!(!accepts(&narrow, &wide), "{narrow} must not accept {wide}");
        }
    }

    #[test]
    fn json_types_and_bounds_can_only_widen() {
        assert_widened([
            (json!({ "type": "integer", "maximum": 5 }), json!({ "type": "number", "maximum": 9 })),
            (json!({ "multipleOf": 0.3 }), json!({ "multipleOf": 0.1 })),
            (json!({ "const": "eu" }), json!({ "enum": ["us", "eu"] })),
            (json!({ "type": "integer", "enum": [1, 2] }), json!({ "type": "integer" })),
            (json!({ "not": { "maxLength": 9 } }), json!({ "not": { "maxLength": 3 } })),
            (json!({ "type": "boolean" }), json!({ "type": ["null", "boolean"] })),
        ]);
    }

    #[test]
    fn json_property_can_be_added_only_to_a_closed_object() {
        let sku = json!({ "sku": { "type": "integer" } });
        assert_widened([
            (json!({ "properties": sku }), json!({ "type": "object" })),
            (
                json!({ "additionalProperties": false }),
                json!({ "properties": sku, "additionalProperties": false }),
            ),
            (
                json!({ "unevaluatedProperties": false }),
                json!({ "properties": sku, "unevaluatedProperties": false }),
            ),
            (json!({ "properties": sku }), json!({ "patternProperties": { "ku$": {} } })),
        ]);
    }

    #[test]
    fn json_property_needs_a_default_to_become_required() {
        let order = |sku: Value, required: &[&str]| json!({ "properties": { "sku": sku }, "required": required });
        assert!(!accepts(&order(json!({}), &["sku"]), &order(json!({}), &[])));
        assert!(accepts(&order(json!({ "default": 1 }), &["sku"]), &order(json!({}), &[])));
    }

    #[test]
    fn json_tuples_and_dependencies_are_compared_entry_by_entry() {
        let flag = json!({ "type": "boolean" });
        let draft = "https://json-schema.org/draft/2020-12/schema";
        assert_widened([
            (json!({ "items": [flag, flag, flag] }), json!({ "items": [flag] })),
            (
                json!({ "$schema": draft, "prefixItems": [flag], "items": false }),
                json!({ "items": [flag, flag], "additionalItems": false }),
            ),
            (
                json!({ "dependencies": { "card": ["cvc", "zip"] } }),
                json!({ "$schema": draft, "dependentRequired": { "card": ["cvc"] } }),
            ),
        ]);
    }

    #[test]
    fn json_alternatives_need_distinct_counterparts_in_any_order() {
        let one_of = |limits: &[u32]| json!({ "oneOf": Value::from_iter(limits.iter().map(|it| json!({ "maximum": it }))) });
        assert!(accepts(&one_of(&[9, 2]), &one_of(&[1, 8])));
        assert!(!accepts(&one_of(&[9, 2]), &one_of(&[7, 8])));
        let many = one_of(&Vec::from_iter(0..600));
        assert!(accepts(&many, &many));
    }

    #[test]
    fn json_recursive_schemas_are_compared() {
        let tree = |leaf: &str| json!({ "oneOf": [{ "type": leaf }, { "type": "array", "items": { "$ref": "#" } }] });
        assert_widened([(tree("integer"), tree("number"))]);
    }
}
