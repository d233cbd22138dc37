//! Translates a JSON schema, drafts 4 to 2020-12, to the rules that a payload must follow.
//!
//! Each subschema that the root can reach is translated once, so the work is linear. The schema was
//! checked against its metaschema when it was registered.

use std::collections::{BTreeMap, HashMap};

use crate::json_format::StringFormat;
use crate::json_value::{Json, text_weight};
use crate::pattern::{Pattern, PatternCompiler};

/// The names of the types. The position of each is its bit in [`Rule::Type`].
pub(crate) const TYPES: [&str; 7] =
    ["null", "boolean", "integer", "number", "string", "array", "object"];
/// Maximum memory of the rules of a schema in bytes.
const RULES_BYTES_MAX: usize = 16 << 20;
/// The estimated memory for each unit of [`Json::weight`].
const WEIGHT_BYTES: usize = 64;

/// The index of a subschema. The root has 0.
#[derive(Clone, Copy, Debug)]
pub(crate) struct NodeId(pub(crate) usize);

/// The quantity that a bound limits.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Measure {
    Number,
    Length,
    Items,
    Properties,
}

/// The meaning of a keyword, or of several that depend on each other.
#[derive(Debug)]
pub(crate) enum Rule {
    Type(u8),
    /// The sorted values, and the steps of searching them.
    Enum {
        values: Vec<Json>,
        cost: usize,
    },
    Bound {
        measure: Measure,
        holds: fn(&f64, &f64) -> bool,
        limit: f64,
    },
    MultipleOf(f64),
    Format(StringFormat),
    Pattern(Pattern),
    UniqueItems,
    Items {
        prefix: Vec<NodeId>,
        rest: Option<NodeId>,
    },
    /// Matching items count as evaluated from draft 2020-12 on.
    Contains {
        node: NodeId,
        min: f64,
        max: f64,
        evaluates: bool,
    },
    Required(Vec<Box<str>>),
    Dependent(Vec<(Box<str>, NodeId)>),
    Properties {
        named: BTreeMap<Box<str>, NodeId>,
        patterns: Vec<(Pattern, NodeId)>,
        rest: Option<NodeId>,
    },
    PropertyNames(NodeId),
    AllOf(Vec<NodeId>),
    AnyOf(Vec<NodeId>),
    OneOf(Vec<NodeId>),
    Not(NodeId),
    If {
        condition: NodeId,
        then: Option<NodeId>,
        otherwise: Option<NodeId>,
    },
    /// It is the last rule of its subschema.
    Unevaluated {
        items: Option<NodeId>,
        properties: Option<NodeId>,
    },
}

/// The rules of a subschema, each with its keyword.
type Node = Vec<(&'static str, Rule)>;

/// The keywords in the order in which they are checked, each with the draft that introduced it.
const KEYWORDS: [(&str, u16); 36] = [
    ("type", 4),
    ("const", 6),
    ("enum", 4),
    ("required", 4),
    ("minimum", 4),
    ("maximum", 4),
    ("exclusiveMinimum", 6),
    ("exclusiveMaximum", 6),
    ("multipleOf", 4),
    ("minLength", 4),
    ("maxLength", 4),
    ("minItems", 4),
    ("maxItems", 4),
    ("minProperties", 4),
    ("maxProperties", 4),
    ("format", 4),
    ("pattern", 4),
    ("uniqueItems", 4),
    ("$ref", 4),
    ("prefixItems", 2020),
    ("items", 4),
    ("contains", 6),
    ("properties", 4),
    ("patternProperties", 4),
    ("additionalProperties", 4),
    ("propertyNames", 6),
    ("dependencies", 4),
    ("dependentRequired", 2019),
    ("dependentSchemas", 2019),
    ("allOf", 4),
    ("anyOf", 4),
    ("oneOf", 4),
    ("not", 4),
    ("if", 7),
    ("unevaluatedItems", 2019),
    ("unevaluatedProperties", 2019),
];

#[derive(Debug)]
pub(crate) struct JsonRules {
    pub(crate) nodes: Vec<Node>,
    /// The estimated memory in bytes.
    pub(crate) memory: usize,
}

impl JsonRules {
    pub(crate) fn new(text: &str, imports: &[(&str, &str)]) -> Result<Self, String> {
        let all = imports.iter().copied().chain([("", text)]);
        let documents = all.map(|(name, text)| Document::parse(name, text));
        let documents = documents.collect::<Result<Vec<_>, _>>()?;
        let document = &documents[imports.len()];
        let mut builder = Builder {
            documents: &documents,
            document,
            found: Vec::new(),
            ids: HashMap::new(),
            patterns: PatternCompiler::new(),
            memory: 0,
        };
        builder.id(&document.root);
        let mut nodes = Vec::new();
        while let Some(&(document, schema)) = builder.found.get(nodes.len()) {
            builder.document = document;
            let mut node = builder.node(schema)?;
            node.shrink_to_fit();
            builder.memory += WEIGHT_BYTES + size_of_val(&node[..]);
            if builder.memory > RULES_BYTES_MAX {
                return Err("its rules need more than 16 MiB".to_owned());
            }
            nodes.push(node);
        }
        Ok(Self { nodes, memory: builder.memory + builder.patterns.used_bytes() })
    }
}

struct Document<'a> {
    name: &'a str,
    id: String,
    draft: u16,
    root: Json,
}

impl<'a> Document<'a> {
    fn parse(name: &'a str, text: &str) -> Result<Self, String> {
        let root = Json::parse(text.as_bytes())?;
        let text = |keyword| root.get(keyword).and_then(Json::text).unwrap_or_default();
        let drafts =
            [("-04/", 4), ("-06/", 6), ("/2019-", 2019), ("/2020-", 2020), (".org/schema", 2020)];
        let draft = drafts.iter().find(|(part, _)| text("$schema").contains(part));
        let id = text("$id").trim_end_matches('#').to_owned();
        Ok(Self { name, id, draft: draft.map_or(7, |(_, draft)| *draft), root })
    }
}

struct Builder<'a> {
    documents: &'a [Document<'a>],
    /// The document of the subschema that is being translated.
    document: &'a Document<'a>,
    /// The subschemas in the order of their ids, and the ids by address.
    found: Vec<(&'a Document<'a>, &'a Json)>,
    ids: HashMap<*const Json, NodeId>,
    patterns: PatternCompiler,
    memory: usize,
}

impl<'a> Builder<'a> {
    fn id_in(&mut self, document: &'a Document<'a>, schema: &'a Json) -> NodeId {
        *self.ids.entry(schema).or_insert_with(|| {
            self.found.push((document, schema));
            NodeId(self.found.len() - 1)
        })
    }

    fn id(&mut self, schema: &'a Json) -> NodeId {
        self.id_in(self.document, schema)
    }

    fn child(&mut self, schema: &'a Json, keyword: &str) -> Option<NodeId> {
        schema.get(keyword).map(|child| self.id(child))
    }

    fn list(&mut self, schemas: &'a Json) -> Vec<NodeId> {
        schemas.items().iter().map(|schema| self.id(schema)).collect()
    }

    fn name(&mut self, name: &str) -> Box<str> {
        self.memory += WEIGHT_BYTES * text_weight(name);
        name.into()
    }

    fn named<T: FromIterator<(Box<str>, NodeId)>>(&mut self, schemas: &'a Json) -> T {
        schemas.members().iter().map(|(name, schema)| (self.name(name), self.id(schema))).collect()
    }

    fn node(&mut self, schema: &'a Json) -> Result<Node, String> {
        let draft = self.document.draft;
        if *schema == Json::Bool(false) {
            return Ok(vec![("false", Rule::Type(0))]);
        } else if schema.members().is_empty() {
            // A dependency can be a list of names.
            let names =
                (!schema.items().is_empty()).then(|| ("dependencies", self.required(schema)));
            return Ok(names.into_iter().collect());
        } else if let Some(target) = schema.get("$ref").filter(|_| draft < 2019) {
            return Ok(vec![("$ref", self.reference(target)?)]);
        }
        let mut node = Node::new();
        for (keyword, _) in KEYWORDS.into_iter().filter(|(_, since)| *since <= draft) {
            if let Some(value) = schema.get(keyword)
                && !node.last().is_some_and(|(_, rule)| includes(rule, keyword))
            {
                node.extend(self.rule(schema, keyword, value)?.map(|rule| (keyword, rule)));
            }
        }
        Ok(node)
    }

    fn rule(
        &mut self,
        schema: &'a Json,
        keyword: &str,
        value: &'a Json,
    ) -> Result<Option<Rule>, String> {
        let (draft, text) = (self.document.draft, value.text().unwrap_or_default());
        let count = |keyword| schema.get(keyword).and_then(Json::number).filter(|_| draft >= 2019);
        Ok(Some(match keyword {
            "type" => {
                let names = value.items().iter().filter_map(Json::text).chain([text]);
                let bits = names.filter_map(|name| TYPES.iter().position(|known| *known == name));
                Rule::Type(bits.fold(0, |all, bit| all | (1 << bit)))
            }
            "const" => self.enumeration(vec![value.clone()]),
            "enum" => self.enumeration(value.items().to_vec()),
            "required" => self.required(value),
            "multipleOf" => return Ok(value.number().map(Rule::MultipleOf)),
            // Later drafts treat a format as an annotation.
            "format" if draft < 2019 => return Ok(StringFormat::named(text).map(Rule::Format)),
            "pattern" => Rule::Pattern(self.patterns.compile(text)?),
            "uniqueItems" if *value == Json::Bool(true) => Rule::UniqueItems,
            "$ref" => self.reference(value)?,
            "prefixItems" => {
                Rule::Items { prefix: self.list(value), rest: self.child(schema, "items") }
            }
            "items" if matches!(value, Json::Array(_)) => Rule::Items {
                prefix: self.list(value),
                rest: self.child(schema, "additionalItems"),
            },
            "items" => Rule::Items { prefix: Vec::new(), rest: Some(self.id(value)) },
            "contains" => Rule::Contains {
                node: self.id(value),
                min: count("minContains").unwrap_or(1.0),
                max: count("maxContains").unwrap_or(f64::INFINITY),
                evaluates: draft >= 2020,
            },
            "properties" | "patternProperties" | "additionalProperties" => {
                self.properties(schema)?
            }
            "propertyNames" => Rule::PropertyNames(self.id(value)),
            "dependencies" | "dependentRequired" | "dependentSchemas" => {
                Rule::Dependent(self.named(value))
            }
            "allOf" => Rule::AllOf(self.list(value)),
            "anyOf" => Rule::AnyOf(self.list(value)),
            "oneOf" => Rule::OneOf(self.list(value)),
            "not" => Rule::Not(self.id(value)),
            "if" => Rule::If {
                condition: self.id(value),
                then: self.child(schema, "then"),
                otherwise: self.child(schema, "else"),
            },
            "unevaluatedItems" | "unevaluatedProperties" => Rule::Unevaluated {
                items: self.child(schema, "unevaluatedItems"),
                properties: self.child(schema, "unevaluatedProperties"),
            },
            _ => return Ok(bound(schema, keyword, value)),
        }))
    }

    fn required(&mut self, names: &Json) -> Rule {
        Rule::Required(
            names.items().iter().filter_map(Json::text).map(|name| self.name(name)).collect(),
        )
    }

    fn enumeration(&mut self, mut values: Vec<Json>) -> Rule {
        values.sort_unstable();
        self.memory += WEIGHT_BYTES * values.iter().map(Json::weight).sum::<usize>();
        let heaviest = values.iter().map(Json::weight).max().unwrap_or(0);
        Rule::Enum { cost: heaviest * search_steps(values.len()), values }
    }

    fn properties(&mut self, schema: &'a Json) -> Result<Rule, String> {
        let mut patterns = Vec::new();
        for (text, child) in schema.get("patternProperties").into_iter().flat_map(Json::members) {
            patterns.push((self.patterns.compile(text)?, self.id(child)));
        }
        let named = schema.get("properties").map(|all| self.named(all)).unwrap_or_default();
        // The first node of a B-tree has room for 11 entries.
        self.memory += 4 * WEIGHT_BYTES;
        Ok(Rule::Properties { named, patterns, rest: self.child(schema, "additionalProperties") })
    }

    fn reference(&mut self, target: &Json) -> Result<Rule, String> {
        let target = target.text().unwrap_or_default();
        let (name, pointer) = target.split_once('#').unwrap_or((target, ""));
        let document = match name.is_empty() || name == self.document.id {
            true => Some(self.document),
            false => self.documents.iter().find(|document| document.name == name),
        };
        let found = document
            .and_then(|document| Some(self.id_in(document, document.root.pointer(pointer)?)));
        Ok(Rule::AllOf(vec![found.ok_or_else(|| format!("$ref {target:?} cannot be resolved"))?]))
    }
}

/// Returns the steps of a binary search among short values.
pub(crate) fn search_steps(count: usize) -> usize {
    1 + count.max(1).ilog2() as usize / 2
}

/// Returns `true` if the rule of an earlier keyword already has the meaning of this one.
fn includes(rule: &Rule, keyword: &str) -> bool {
    matches!(
        (rule, keyword),
        (Rule::Items { .. }, "items")
            | (Rule::Properties { .. }, "patternProperties" | "additionalProperties")
            | (Rule::Unevaluated { .. }, "unevaluatedProperties")
    )
}

fn bound(schema: &Json, keyword: &str, value: &Json) -> Option<Rule> {
    // Draft 4 makes a bound exclusive with a flag.
    let is_set = |flag| schema.get(flag) == Some(&Json::Bool(true));
    let (measure, holds): (_, fn(&f64, &f64) -> bool) = match keyword {
        "minimum" if !is_set("exclusiveMinimum") => (Measure::Number, f64::ge),
        "maximum" if !is_set("exclusiveMaximum") => (Measure::Number, f64::le),
        "minimum" | "exclusiveMinimum" => (Measure::Number, f64::gt),
        "maximum" | "exclusiveMaximum" => (Measure::Number, f64::lt),
        "minLength" => (Measure::Length, f64::ge),
        "maxLength" => (Measure::Length, f64::le),
        "minItems" => (Measure::Items, f64::ge),
        "maxItems" => (Measure::Items, f64::le),
        "minProperties" => (Measure::Properties, f64::ge),
        "maxProperties" => (Measure::Properties, f64::le),
        _ => return None,
    };
    Some(Rule::Bound { measure, holds, limit: value.number()? })
}
