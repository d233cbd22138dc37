//! Checks a payload against the rules of a JSON schema, and counts the steps while it does so.

use std::collections::HashSet;

use crate::format::Steps;
use crate::json_rules::{JsonRules, Measure, NodeId, Rule, search_steps};
use crate::json_value::{Json, text_weight};

/// Whether a value conforms. An error means that the steps ran out, which `not` must not invert.
type Verdict = Result<bool, String>;

pub(crate) fn check(rules: &JsonRules, payload: &[u8], steps: &mut Steps) -> Result<(), String> {
    let value = Json::parse(payload)?;
    steps.add_finished(4 * value.weight());
    let mut checker = Checker { rules, steps, depth: 0, keyword: None, property: None };
    if checker.node(NodeId(0), &value, &mut [])? {
        return Ok(());
    }
    let keyword = checker.keyword.unwrap_or_default();
    Err(match checker.property {
        Some(name) => format!("property {name:.80} violates `{keyword}`"),
        None => format!("the value violates `{keyword}`"),
    })
}

struct Checker<'a> {
    rules: &'a JsonRules,
    steps: &'a mut Steps,
    depth: usize,
    /// The innermost keyword that has failed, and the innermost declared property around it.
    keyword: Option<&'static str>,
    property: Option<&'a str>,
}

fn all<T>(items: impl IntoIterator<Item = T>, mut check: impl FnMut(T) -> Verdict) -> Verdict {
    for item in items {
        if !check(item)? {
            return Ok(false);
        }
    }
    Ok(true)
}

fn mark(evaluated: &mut [bool], index: usize) {
    if let Some(flag) = evaluated.get_mut(index) {
        *flag = true;
    }
}

/// Returns the bits of the types that a value has, in the order of [`crate::json_rules::TYPES`].
fn type_bits(value: &Json) -> u8 {
    match value {
        Json::Null => 0b1,
        Json::Bool(_) => 0b10,
        Json::Float(bits) if f64::from_bits(*bits).fract() != 0.0 => 0b1000,
        Json::Integer(_) | Json::Float(_) => 0b1100,
        Json::String(_) => 0b1_0000,
        Json::Array(_) => 0b10_0000,
        Json::Object(_) => 0b100_0000,
    }
}

impl<'a> Checker<'a> {
    fn take(&mut self, count: usize) -> Result<(), String> {
        self.steps.take(count, self.depth)
    }

    /// Applies a subschema. If the value conforms, the items or members that the subschema has
    /// evaluated are marked in `evaluated`, which is empty if no enclosing subschema needs them.
    fn node(&mut self, id: NodeId, value: &Json, evaluated: &mut [bool]) -> Verdict {
        let rules = &self.rules.nodes[id.0];
        let tracked = match rules.last() {
            Some((_, Rule::Unevaluated { .. })) => value.items().len() + value.members().len(),
            _ => evaluated.len(),
        };
        self.take(1 + tracked)?;
        let mut own = if tracked == 0 { Vec::new() } else { vec![false; tracked] };
        for (keyword, rule) in rules {
            self.take(1)?;
            self.depth += 1;
            let conforms = self.rule(rule, value, &mut own)?;
            self.depth -= 1;
            if !conforms {
                self.keyword.get_or_insert(keyword);
                return Ok(false);
            }
        }
        evaluated.iter_mut().zip(own).for_each(|(flag, own)| *flag |= own);
        Ok(true)
    }

    /// Applies a subschema whose failure is not by itself a violation.
    fn attempt(&mut self, id: NodeId, value: &Json, evaluated: &mut [bool]) -> Verdict {
        let verdict = self.node(id, value, evaluated);
        (self.keyword, self.property) = (None, None);
        verdict
    }

    /// Applies a subschema, if there is one, to the item or member at `index`.
    fn child(
        &mut self,
        id: Option<NodeId>,
        value: &Json,
        index: usize,
        evaluated: &mut [bool],
    ) -> Verdict {
        let Some(id) = id else { return Ok(true) };
        mark(evaluated, index);
        self.node(id, value, &mut [])
    }

    fn has(&mut self, object: &Json, name: &str) -> Verdict {
        self.take(text_weight(name) * search_steps(object.members().len()))?;
        Ok(object.get(name).is_some())
    }

    fn in_property(&mut self, name: &'a str, conforms: bool) -> bool {
        self.property = self.property.or((!conforms).then_some(name));
        conforms
    }

    /// Counts the subschemas that accept a value, up to `enough`.
    fn count(
        &mut self,
        ids: &[NodeId],
        enough: usize,
        value: &Json,
        evaluated: &mut [bool],
    ) -> Result<usize, String> {
        let mut count = 0;
        all(ids, |id| {
            count += usize::from(self.attempt(*id, value, evaluated)?);
            Ok(count < enough)
        })?;
        Ok(count)
    }

    fn measure(&mut self, measure: Measure, value: &Json) -> Result<Option<f64>, String> {
        Ok(match (measure, value) {
            (Measure::Number, _) => value.number(),
            (Measure::Length, Json::String(text)) => {
                self.take(text.len() / 32)?;
                Some(text.chars().count() as f64)
            }
            (Measure::Items, Json::Array(items)) => Some(items.len() as f64),
            (Measure::Properties, Json::Object(members)) => Some(members.len() as f64),
            (Measure::Length | Measure::Items | Measure::Properties, _) => None,
        })
    }

    fn rule(&mut self, rule: &'a Rule, value: &Json, evaluated: &mut [bool]) -> Verdict {
        let (items, members) = (value.items(), value.members());
        Ok(match rule {
            Rule::Type(bits) => bits & type_bits(value) != 0,
            Rule::Enum { values, cost } => {
                self.take(*cost).map(|()| values.binary_search(value).is_ok())?
            }
            Rule::Bound { measure, holds, limit } => {
                self.measure(*measure, value)?.is_none_or(|found| holds(&found, limit))
            }
            Rule::MultipleOf(unit) => value.number().is_none_or(|it| (it / unit).fract() == 0.0),
            Rule::Format(format) => all(value.text(), |text| {
                self.take(format.cost(text)).map(|()| format.matches(text))
            })?,
            Rule::Pattern(pattern) => all(value.text(), |text| pattern.is_match(text, self.steps))?,
            Rule::UniqueItems if items.len() < 2 => true,
            Rule::UniqueItems => {
                self.take(6 * value.weight())?;
                let mut seen = HashSet::with_capacity(items.len());
                items.iter().all(|item| seen.insert(item))
            }
            Rule::Items { prefix, rest } => {
                let pairs = prefix.iter().chain(rest.iter().cycle()).zip(items).enumerate();
                all(pairs, |(at, (id, item))| self.child(Some(*id), item, at, evaluated))?
            }
            Rule::Contains { node, min, max, evaluates } => {
                let (mut count, evaluated) = (0.0, if *evaluates { evaluated } else { &mut [] });
                for (at, item) in items.iter().enumerate() {
                    if self.attempt(*node, item, &mut [])? {
                        count += 1.0;
                        mark(evaluated, at);
                    }
                }
                !matches!(value, Json::Array(_)) || (*min..=*max).contains(&count)
            }
            Rule::Required(_) if !matches!(value, Json::Object(_)) => true,
            Rule::Required(names) => all(names, |name| {
                self.has(value, name).map(|is_present| self.in_property(name, is_present))
            })?,
            Rule::Dependent(dependents) => all(dependents, |(name, id)| {
                Ok(!self.has(value, name)? || self.node(*id, value, evaluated)?)
            })?,
            Rule::Properties { named, patterns, rest } => {
                all(members.iter().enumerate(), |(at, (name, member))| {
                    self.take(text_weight(name) * search_steps(named.len()))?;
                    let declared = named.get_key_value(name);
                    let mut last = declared.map(|(_, id)| *id);
                    let conforms = all(patterns, |(pattern, id)| {
                        Ok(!pattern.is_match(name, self.steps)?
                            || self.child(last.replace(*id), member, at, evaluated)?)
                    })? && self.child(last.or(*rest), member, at, evaluated)?;
                    Ok(declared.map_or(conforms, |(name, _)| self.in_property(name, conforms)))
                })?
            }
            Rule::PropertyNames(id) => all(members, |(name, _)| {
                self.take(text_weight(name))?;
                self.attempt(*id, &Json::String(name.clone()), &mut [])
            })?,
            Rule::AllOf(ids) => all(ids, |id| self.node(*id, value, evaluated))?,
            Rule::AnyOf(ids) => {
                let enough = if evaluated.is_empty() { 1 } else { usize::MAX };
                self.count(ids, enough, value, evaluated)? > 0
            }
            Rule::OneOf(ids) => self.count(ids, 2, value, evaluated)? == 1,
            Rule::Not(id) => !self.attempt(*id, value, &mut [])?,
            Rule::If { condition, then, otherwise } => {
                let holds = self.attempt(*condition, value, evaluated)?;
                all(if holds { then } else { otherwise }, |id| self.node(*id, value, evaluated))?
            }
            Rule::Unevaluated { items: for_items, properties } => {
                let id = if items.is_empty() { *properties } else { *for_items };
                let children = items.iter().chain(members.iter().map(|(_, member)| member));
                all(children.enumerate(), |(at, child)| {
                    Ok(evaluated[at] || self.child(id, child, at, evaluated)?)
                })?
            }
        })
    }
}

#[cfg(test)]
mod tests;
