//! Decodes Sparkplug B messages for the variable `sparkplug` (ADR 143).
//!
//! Only a birth must carry the names and the types of its metrics. Later messages can refer to them by
//! aliases, so a pipeline keeps the last birth of each edge node and device in its state.

mod payload;
mod value;

use std::collections::BTreeMap;

use model::subject::Subject;
use prost::Message as _;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value as Json, json};

use self::payload::{Metric, Payload};
use self::value::{Converter, VALUES_PER_METRIC, type_name};

/// The estimated memory of an entry of a map without its text, in bytes.
const ENTRY_BYTES: usize = 48;
/// The UUID of a payload whose body is another payload in compressed form.
const COMPRESSED: &str = "SPBV1.0_COMPRESSED";

/// The levels of a topic: `spBv1.0/GROUP/TYPE/EDGE_NODE[/DEVICE]`.
#[derive(Clone, Copy, Debug)]
struct Topic<'a> {
    group: &'a str,
    kind: &'a str,
    node: &'a str,
    device: Option<&'a str>,
}

impl<'a> Topic<'a> {
    /// The STATE message of a host application has the host's id in the place of the edge node.
    fn parse(subject: &'a Subject) -> Result<Self, String> {
        let text = std::str::from_utf8(subject.as_bytes()).unwrap_or_default();
        match text.split('/').collect::<Vec<_>>()[..] {
            ["spBv1.0", kind @ "STATE", node] => Ok(Self { group: "", kind, node, device: None }),
            ["spBv1.0", group, kind, node] => Ok(Self { group, kind, node, device: None }),
            ["spBv1.0", group, kind, node, own] => {
                Ok(Self { group, kind, node, device: Some(own) })
            }
            _ => Err("the subject is not spBv1.0/GROUP/TYPE/EDGE_NODE[/DEVICE]".to_owned()),
        }
    }

    /// Identifies the edge node or the device.
    fn source(self) -> String {
        [self.group, self.node].into_iter().chain(self.device).collect::<Vec<_>>().join("/")
    }
}

/// The metrics that a birth has declared. The field names are short, because each checkpoint has them.
#[derive(Debug, Default, Serialize, Deserialize)]
struct Birth {
    /// The name of each alias.
    #[serde(rename = "a")]
    names: BTreeMap<u64, String>,
    /// The data type of each name.
    #[serde(rename = "t")]
    types: BTreeMap<String, u32>,
}

impl Birth {
    fn bytes(&self, source: &str) -> usize {
        let names = self.names.values().chain(self.types.keys());
        source.len() + 2 * ENTRY_BYTES + names.map(|name| name.len() + ENTRY_BYTES).sum::<usize>()
    }
}

/// The last birth of each edge node and device.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(transparent)]
pub(crate) struct Births(BTreeMap<String, Birth>);

impl Births {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the estimated memory in bytes.
    pub(crate) fn bytes(&self) -> usize {
        self.0.iter().map(|(source, birth)| birth.bytes(source)).sum()
    }

    /// Forgets the birth of a subject's source, and returns its memory in bytes.
    pub(crate) fn remove(&mut self, subject: &Subject) -> usize {
        let Ok(source) = Topic::parse(subject).map(Topic::source) else { return 0 };
        self.0.remove(&source).map_or(0, |birth| birth.bytes(&source))
    }

    /// Adds a birth, and returns its memory in bytes, or `None` if that exceeds `room`.
    pub(crate) fn insert(
        &mut self,
        subject: &Subject,
        payload: &[u8],
        room: usize,
    ) -> Result<Option<usize>, String> {
        let (source, mut birth) = (Topic::parse(subject)?.source(), Birth::default());
        for Metric { name, alias, datatype, .. } in parse(payload)?.metrics {
            let Some(name) = name else { continue };
            birth.names.extend(alias.map(|alias| (alias, name.clone())));
            birth.types.insert(name, datatype);
        }
        let bytes = Some(birth.bytes(&source)).filter(|bytes| *bytes <= room);
        self.0.extend(bytes.map(|_| (source, birth)));
        Ok(bytes)
    }

    /// Returns the value of the variable for a message. `docs/guides/clients/sparkplug.md` describes it.
    pub(crate) fn decode(&self, subject: &Subject, payload: &[u8]) -> Result<Json, String> {
        let topic = Topic::parse(subject)?;
        // The payload of a STATE message is JSON.
        let payload = if topic.kind == "STATE" { Payload::default() } else { parse(payload)? };
        let (birth, mut converter) = (self.0.get(&topic.source()), Converter::default());
        converter.count(payload.metrics.len() * VALUES_PER_METRIC)?;
        let (mut metrics, mut values) = (Vec::new(), Map::new());
        for mut metric in payload.metrics {
            let name = metric.name.take().filter(|name| !name.is_empty());
            let name = name.or_else(|| birth?.names.get(&metric.alias?).cloned());
            // An alias is much shorter than the name that it stands for.
            converter.count(name.as_ref().map_or(0, |name| name.len() / ENTRY_BYTES))?;
            let datatype = Some(metric.datatype).filter(|datatype| *datatype > 0);
            let datatype =
                datatype.or_else(|| birth?.types.get(name.as_ref()?).copied()).unwrap_or(0);
            let properties = metric.properties.take().unwrap_or_default();
            let mut fields = json!({
                "name": name,
                "alias": metric.alias,
                "type": type_name(datatype),
                "timestamp": metric.timestamp.or(payload.timestamp),
                "is_historical": metric.is_historical,
                "is_transient": metric.is_transient,
            });
            fields["properties"] = converter.properties(*properties)?;
            let value = converter.value(metric, datatype)?;
            values.extend(name.map(|name| (name, value.clone())));
            fields["value"] = value;
            metrics.push(fields);
        }
        let mut message = json!({
            "group": topic.group,
            "type": topic.kind,
            "node": topic.node,
            "device": topic.device,
            "timestamp": payload.timestamp,
            "seq": payload.seq,
        });
        message["metrics"] = metrics.into();
        message["values"] = values.into();
        Ok(message)
    }
}

fn parse(payload: &[u8]) -> Result<Payload, String> {
    let payload = Payload::decode(payload)
        .map_err(|error| format!("the payload is not Sparkplug B: {error}"))?;
    if payload.uuid.as_deref() == Some(COMPRESSED) {
        return Err("compressed Sparkplug payloads are not supported".to_owned());
    }
    Ok(payload)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn subject(text: &'static str) -> Subject {
        Subject::from_canonical(text.into()).unwrap()
    }

    fn encode(metric: Metric) -> Vec<u8> {
        Payload { metrics: vec![metric], ..Payload::default() }.encode_to_vec()
    }

    #[test]
    fn birth_gives_an_alias_its_name_and_its_sign() {
        let (mut births, alias) = (Births::default(), Some(1));
        let declared = Metric { name: Some("t".into()), alias, datatype: 2, ..Metric::default() };
        let birth = subject("spBv1.0/g/DBIRTH/n/d");
        let bytes = births.insert(&birth, &encode(declared), usize::MAX).unwrap();
        let data = encode(Metric { alias, int: Some(0xFFFB), ..Metric::default() });
        let values =
            |births: &Births, to| births.decode(&subject(to), &data).unwrap()["values"].clone();
        assert_eq!(values(&births, "spBv1.0/g/DDATA/n/d"), json!({ "t": -5 }));
        assert_eq!(values(&births, "spBv1.0/g/NDATA/n"), json!({}));
        assert_eq!(Some(births.remove(&birth)), bytes);
        assert_eq!(values(&births, "spBv1.0/g/DDATA/n/d"), json!({}));
    }

    #[test]
    fn arrays_are_lists_unless_they_are_truncated() {
        let decode = |datatype, bytes: &[u8]| {
            let metric = Metric { datatype, bytes: Some(bytes.to_vec()), ..Metric::default() };
            let message = Births::default().decode(&subject("spBv1.0/g/NDATA/n"), &encode(metric));
            message.ok().map(|message| message["metrics"][0]["value"].clone())
        };
        assert_eq!(decode(23, &[0xFF, 0xFF, 2, 0]), Some(json!([-1, 2])));
        assert_eq!(decode(32, &[3, 0, 0, 0, 0b1010_0000]), Some(json!([true, false, true])));
        assert_eq!(decode(33, b"a\0\0b\0"), Some(json!(["a", "", "b"])));
        assert_eq!(decode(17, b"hi"), Some(json!("aGk=")));
        assert_eq!((decode(23, &[1]), decode(32, &[0xFF; 5])), (None, None));
    }
}
