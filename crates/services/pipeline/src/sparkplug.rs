//! Decodes Sparkplug B messages for the variable `sparkplug` (ADR 143).
//!
//! Only a birth must carry the names and the types of its metrics. Later messages can refer to them by
//! aliases, so a pipeline keeps the last birth of each edge node and device in its state.
//! The server's birth certificates supply the births that the pipeline has not read.

mod payload;
mod value;

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::io::Read;

use flate2::bufread::{GzDecoder, ZlibDecoder};
use model::subject::Subject;
use prost::Message as _;
use prost::encoding::{DecodeContext, WireType, decode_key, skip_field};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value as Json, json};

use self::payload::{Declaration, Envelope, Payload};
use self::value::{Converter, VALUES_PER_METRIC, type_name};

/// The estimated memory of an entry of a map without its text, in bytes.
const ENTRY_BYTES: usize = 48;
/// The UUID of a payload whose body is another payload in compressed form.
const COMPRESSED: &str = "SPBV1.0_COMPRESSED";
/// Maximum uncompressed size of a payload whose values are decoded, in bytes.
const PAYLOAD_BYTES_MAX: usize = 256 << 10;
/// Maximum uncompressed size of a birth, and maximum memory of its names, in bytes.
const BIRTH_BYTES_MAX: usize = 16 << 20;
/// The key of the field `metrics` in a payload.
const METRICS_KEY: (u32, WireType) = (2, WireType::LengthDelimited);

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

    /// Returns the subject of the births of the edge node or the device.
    fn birth(self) -> String {
        let Self { group, node, .. } = self;
        match self.device {
            Some(device) => format!("spBv1.0/{group}/DBIRTH/{node}/{device}"),
            None => format!("spBv1.0/{group}/NBIRTH/{node}"),
        }
    }
}

/// Returns the subject of the birth that declares the metrics of a message, unless it is one itself.
pub(crate) fn birth_subject(subject: &Subject) -> Option<Subject> {
    let birth = Subject::from_canonical(Topic::parse(subject).ok()?.birth().into()).ok()?;
    (birth != *subject).then_some(birth)
}

/// Returns the fields of the variable that come from the subject.
pub(crate) fn topic_fields(subject: &Subject) -> Result<Json, String> {
    let Topic { group, kind, node, device } = Topic::parse(subject)?;
    Ok(json!({ "group": group, "type": kind, "node": node, "device": device }))
}

/// Fails if a decoded message has a metric without a name, which its `values` would lack.
pub(crate) fn require_names(message: Json) -> Result<Json, String> {
    let mut metrics = message["metrics"].as_array().into_iter().flatten();
    if let Some(metric) = metrics.find(|metric| metric["name"].is_null()) {
        return Err(format!(
            "no earlier birth that the pipeline can read declares the Sparkplug alias {}; ask the \
             edge node for a rebirth",
            metric["alias"]
        ));
    }
    Ok(message)
}

/// The metrics that a birth has declared.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Birth {
    /// The timestamp of the record.
    #[serde(rename = "s")]
    pub(crate) timestamp_ms: i64,
    /// The name of each alias.
    #[serde(rename = "a")]
    pub(crate) names: BTreeMap<u64, String>,
    /// The data type of each name.
    #[serde(rename = "t")]
    types: BTreeMap<String, u32>,
}

impl Birth {
    /// Reads the metrics of a payload one by one and without their values, so that it can be large.
    pub(crate) fn parse(payload: &[u8]) -> Result<Self, String> {
        let payload = decompress(payload, BIRTH_BYTES_MAX)?;
        let mut rest = &payload[..];
        let mut birth = Self::default();
        let mut bytes = 0;
        while !rest.is_empty() {
            let (tag, kind) = decode_key(&mut rest).map_err(malformed)?;
            if (tag, kind) != METRICS_KEY {
                skip_field(kind, tag, &mut rest, DecodeContext::default()).map_err(malformed)?;
                continue;
            }

            let Declaration { name, alias, datatype } =
                Declaration::decode_length_delimited(&mut rest).map_err(malformed)?;
            // A name can be stored twice: in `names` and in `types`.
            bytes += 2 * (name.len() + ENTRY_BYTES);
            if bytes > BIRTH_BYTES_MAX {
                return Err(format!(
                    "the names of the birth need more than {BIRTH_BYTES_MAX} bytes"
                ));
            }

            if !name.is_empty() {
                if let Some(alias) = alias {
                    birth.names.insert(alias, name.clone());
                }
                birth.types.insert(name, datatype);
            }
        }
        Ok(birth)
    }

    /// Returns the estimated memory in bytes.
    pub(crate) fn bytes(&self, subject: &str) -> usize {
        /// The entry of a birth, and the first nodes of its maps.
        const BIRTH_BYTES: usize = 768;
        let names = self.names.values().chain(self.types.keys());
        subject.len() + BIRTH_BYTES + names.map(|name| name.len() + ENTRY_BYTES).sum::<usize>()
    }
}

/// The last birth of each edge node and device, by its subject.
#[derive(Debug, Default)]
pub(crate) struct Births(pub(crate) BTreeMap<String, Birth>);

impl Births {
    /// Returns the value of the variable for a message. `docs/guides/clients/sparkplug.md` describes it.
    pub(crate) fn decode(&self, subject: &Subject, payload: &[u8]) -> Result<Json, String> {
        const UNKNOWN_TYPE: u32 = 0;

        let topic = Topic::parse(subject)?;
        // The payload of a STATE message is JSON.
        let payload = if topic.kind == "STATE" { Payload::default() } else { parse(payload)? };
        let birth = self.0.get(&topic.birth());
        let mut converter = Converter::default();
        // `count` fails once the message expands to too many JSON values.
        converter.count(payload.metrics.len() * VALUES_PER_METRIC)?;

        let mut metrics = Vec::new();
        let mut values = Map::new();
        for mut metric in payload.metrics {
            // The birth supplies a name or a type that the metric omits.
            let name = metric.name.take().filter(|name| !name.is_empty());
            let name = name.or_else(|| birth?.names.get(&metric.alias?).cloned());
            // An alias is much shorter than the name that it stands for.
            converter.count(name.as_ref().map_or(0, |name| name.len() / ENTRY_BYTES))?;
            let datatype = if metric.datatype != UNKNOWN_TYPE {
                metric.datatype
            } else if let Some(birth) = birth
                && let Some(name) = &name
            {
                birth.types.get(name).copied().unwrap_or(UNKNOWN_TYPE)
            } else {
                UNKNOWN_TYPE
            };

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
            if let Some(name) = name {
                values.insert(name, value.clone());
            }
            fields["value"] = value;
            metrics.push(fields);
        }

        let mut message = topic_fields(subject)?;
        message["timestamp"] = payload.timestamp.into();
        message["seq"] = payload.seq.into();
        message["metrics"] = metrics.into();
        message["values"] = values.into();
        Ok(message)
    }
}

fn parse(payload: &[u8]) -> Result<Payload, String> {
    Payload::decode(&decompress(payload, PAYLOAD_BYTES_MAX)?[..]).map_err(malformed)
}

fn malformed(error: prost::DecodeError) -> String {
    format!("the payload is not Sparkplug B: {error}")
}

/// Returns the payload that another one wraps with GZIP or DEFLATE, and any other payload as it is.
fn decompress(payload: &[u8], bytes_max: usize) -> Result<Cow<'_, [u8]>, String> {
    let Envelope { uuid, body } = Envelope::decode(payload).map_err(malformed)?;
    let mut plain = Cow::Borrowed(payload);
    if uuid == COMPRESSED {
        let decoder: Box<dyn Read + '_> = match body[..] {
            // These bytes are the magic number of GZIP.
            [0x1f, 0x8b, ..] => Box::new(GzDecoder::new(&body[..])),
            _ => Box::new(ZlibDecoder::new(&body[..])),
        };
        plain = Cow::Owned(Vec::new());
        let read = decoder.take(bytes_max as u64 + 1).read_to_end(plain.to_mut());
        read.map_err(|error| format!("failed to decompress the Sparkplug payload: {error}"))?;
    }

    if plain.len() > bytes_max {
        return Err(format!("the payload exceeds the limit of {bytes_max} bytes"));
    }
    Ok(plain)
}

#[cfg(test)]
mod tests {
    use super::payload::Metric;
    use super::*;

    fn subject(text: &'static str) -> Subject {
        Subject::from_canonical(text.into()).unwrap()
    }

    fn encode(metric: Metric) -> Vec<u8> {
        Payload { metrics: vec![metric], ..Payload::default() }.encode_to_vec()
    }

    #[test]
    fn birth_gives_an_alias_its_name_and_its_sign() {
        let mut births = Births::default();
        let alias = Some(1);
        let declared = Metric { name: Some("t".into()), alias, datatype: 2, ..Metric::default() };
        births
            .0
            .insert("spBv1.0/g/DBIRTH/n/d".to_owned(), Birth::parse(&encode(declared)).unwrap());
        let data = encode(Metric { alias, int: Some(0xFFFB), ..Metric::default() });
        let values =
            |births: &Births, to| births.decode(&subject(to), &data).unwrap()["values"].clone();
        assert_eq!(values(&births, "spBv1.0/g/DDATA/n/d"), json!({ "t": -5 }));
        let of_node = births.decode(&subject("spBv1.0/g/NDATA/n"), &data).and_then(require_names);
        assert!(of_node.unwrap_err().contains("alias 1"));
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
