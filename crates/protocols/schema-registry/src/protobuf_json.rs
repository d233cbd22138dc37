//! Converts a Protobuf payload to JSON with a limit of steps, which the library does not have (ADR 106).
//!
//! The result follows the JSON mapping of Protobuf, with its options for the original names of fields and
//! for fields with default values. Integers of 64 bits are numbers, and `Any` and `FieldMask` are
//! ordinary messages.

use std::collections::BTreeMap;
use std::fmt::{Display, Write as _};
use std::ops::RangeInclusive;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use prost_reflect::prost_types::field_descriptor_proto::Type;
use prost_reflect::prost_types::{Duration, Timestamp};
use serde_json::json;

use crate::format::{DECODED_BYTES_MAX, Steps, read_varint};
use crate::protobuf_payload::{
    self, FIXED32, FIXED64, GROUP_END, GROUP_START, LENGTH, VARINT, take_type, take_value,
    wire_type,
};
use crate::protobuf_types::{Field, MessageType, MessageTypes, Shape};

/// The years 1 to 9999 in seconds since the Unix epoch, and the 10,000 years of a `Duration`.
const TIMESTAMP_SECONDS: RangeInclusive<i64> = -62_135_596_800..=253_402_300_799;
const DURATION_SECONDS: RangeInclusive<i64> = -315_576_000_000..=315_576_000_000;
const NANOS_PER_SECOND: u32 = 1_000_000_000;
const TOO_LARGE: &str = "it exceeds 64 KiB, or its JSON form does";

/// One occurrence of a field. The default is the default value of every type.
#[derive(Clone, Copy, Debug, Default)]
struct Occurrence<'a> {
    /// The bits of a number.
    bits: u64,
    /// The content of a string, of a message or of a group.
    content: &'a [u8],
}

/// The occurrences of the fields of a message, by their numbers.
type Occurrences<'a> = BTreeMap<u32, Vec<Occurrence<'a>>>;

/// Checks a payload, and returns its JSON form.
pub(crate) fn to_json(
    types: &MessageTypes,
    mut payload: &[u8],
    is_framed: bool,
    steps: &mut Steps,
) -> Result<String, String> {
    if payload.len() > DECODED_BYTES_MAX {
        return Err(TOO_LARGE.to_owned());
    }
    protobuf_payload::check(types, payload, is_framed, steps)?;

    let message = take_type(types, &mut payload, is_framed)?;
    let mut writer = Writer { types, steps, json: String::new() };
    writer.message(message, &[Occurrence { bits: 0, content: payload }], 0)?;
    Ok(writer.json)
}

struct Writer<'a> {
    types: &'a MessageTypes,
    steps: &'a mut Steps,
    json: String,
}

impl Writer<'_> {
    fn emit(&mut self, text: impl Display) -> Result<(), String> {
        _ = write!(self.json, "{text}");
        if self.json.len() > DECODED_BYTES_MAX { Err(TOO_LARGE.to_owned()) } else { Ok(()) }
    }

    /// Takes one value from the front of `input`.
    fn take<'a>(
        &mut self,
        input: &mut &'a [u8],
        encoded_as: u64,
        depth: usize,
    ) -> Result<Occurrence<'a>, String> {
        self.steps.take(1, depth)?;
        match encoded_as {
            VARINT => Ok(Occurrence { bits: read_varint(input)?, content: &[] }),
            FIXED32 | FIXED64 => {
                let little_endian = take_value(input, encoded_as)?.iter().rev();
                let bits = little_endian.fold(0, |bits, byte| bits << 8 | u64::from(*byte));
                Ok(Occurrence { bits, content: &[] })
            }
            GROUP_START => {
                let start = *input;
                loop {
                    let content = &start[..start.len() - input.len()];
                    match read_varint(input)? & 0b111 {
                        GROUP_END => return Ok(Occurrence { bits: 0, content }),
                        inner => self.take(input, inner, depth + 1)?,
                    };
                }
            }
            _ => Ok(Occurrence { bits: 0, content: take_value(input, encoded_as)? }),
        }
    }

    /// Finds the known fields of a message. A message that occurs in several `parts` is merged.
    fn read<'a>(
        &mut self,
        message: &MessageType,
        parts: &[Occurrence<'a>],
        depth: usize,
    ) -> Result<Occurrences<'a>, String> {
        let mut found = Occurrences::new();
        // The number of the field that is set in each `oneof`.
        let mut chosen = BTreeMap::new();
        for mut input in parts.iter().map(|part| part.content) {
            while !input.is_empty() {
                let key = read_varint(&mut input)?;
                let encoded_as = key & 0b111;
                let mut value = self.take(&mut input, encoded_as, depth)?;
                let Some(field) = message.field((key >> 3) as u32) else { continue };

                if let Some(oneof) = field.oneof
                    && let Some(previous) = chosen.insert(oneof, field.number)
                    && previous != field.number
                {
                    found.remove(&previous);
                }

                let values = found.entry(field.number).or_default();
                let is_packed = encoded_as == LENGTH && wire_type(field) != LENGTH;
                if !is_packed {
                    values.push(value);
                }
                while is_packed && !value.content.is_empty() {
                    values.push(self.take(&mut value.content, wire_type(field), depth)?);
                }
            }
        }
        Ok(found)
    }

    fn message(
        &mut self,
        message: &MessageType,
        parts: &[Occurrence<'_>],
        depth: usize,
    ) -> Result<(), String> {
        self.steps.take(1 + message.fields.len(), depth)?;
        let found = self.read(message, parts, depth)?;

        match (message.shape, &message.fields[..]) {
            (Shape::Timestamp | Shape::Duration, _) => self.time(message.shape, &found),
            (Shape::Wrapper, [only]) => self.field(only, values_of(&found, only.number), depth),
            (Shape::Value, fields) => {
                let set = fields.iter().find(|field| found.contains_key(&field.number));
                match set {
                    // Its only enum is `NullValue`.
                    Some(field) if field.kind != Type::Enum => {
                        self.field(field, values_of(&found, field.number), depth)
                    }
                    Some(_) | None => self.emit("null"),
                }
            }
            (Shape::Object | Shape::MapEntry | Shape::Wrapper, fields) => {
                self.emit('{')?;
                let mut separator = "";
                for field in fields {
                    let values = values_of(&found, field.number);
                    if values.is_empty() && field.has_presence {
                        continue;
                    }
                    self.emit(format_args!("{separator}{}:", json!(field.name)))?;
                    self.field(field, values, depth)?;
                    separator = ",";
                }
                self.emit('}')
            }
        }
    }

    /// Writes a `Timestamp` or a `Duration`.
    fn time(&mut self, shape: Shape, found: &Occurrences<'_>) -> Result<(), String> {
        let seconds = last_of(values_of(found, 1)).bits.cast_signed();
        let nanos = last_of(values_of(found, 2)).bits as i32;
        let range = if shape == Shape::Timestamp { TIMESTAMP_SECONDS } else { DURATION_SECONDS };
        if !range.contains(&seconds) || nanos.unsigned_abs() >= NANOS_PER_SECOND {
            return Err("a timestamp or duration is out of range".to_owned());
        }

        if shape == Shape::Timestamp {
            self.emit(format_args!("\"{}\"", Timestamp { seconds, nanos }))
        } else {
            self.emit(format_args!("\"{}\"", Duration { seconds, nanos }))
        }
    }

    fn field(
        &mut self,
        field: &Field,
        values: &[Occurrence<'_>],
        depth: usize,
    ) -> Result<(), String> {
        if !field.is_repeated {
            return self.value(field, values, depth);
        }

        let types = self.types;
        let item_type = field.message.map(|index| &types.all[index]);
        let entry_type = item_type.filter(|item| item.shape == Shape::MapEntry);
        self.emit(if entry_type.is_some() { '{' } else { '[' })?;
        for (index, item) in values.chunks(1).enumerate() {
            if index > 0 {
                self.emit(',')?;
            }
            match entry_type {
                Some(entry_type) => self.map_entry(entry_type, item, depth + 1)?,
                None => self.value(field, item, depth)?,
            }
        }
        self.emit(if entry_type.is_some() { '}' } else { ']' })
    }

    fn map_entry(
        &mut self,
        entry_type: &MessageType,
        entry: &[Occurrence<'_>],
        depth: usize,
    ) -> Result<(), String> {
        let [key, value] = &entry_type.fields[..] else {
            return Err("the entry of a map must have two fields".to_owned());
        };
        let found = self.read(entry_type, entry, depth)?;

        // The name of a member is a string, also if the key is a number.
        let start = self.json.len();
        self.value(key, values_of(&found, key.number), depth)?;
        if !self.json[start..].starts_with('"') {
            let number = self.json.split_off(start);
            self.emit(json!(number))?;
        }

        self.emit(':')?;
        self.value(value, values_of(&found, value.number), depth)
    }

    /// Writes one value. Of several occurrences, the last one counts, unless it is a message.
    fn value(
        &mut self,
        field: &Field,
        values: &[Occurrence<'_>],
        depth: usize,
    ) -> Result<(), String> {
        let types = self.types;
        let Occurrence { bits, content } = last_of(values);
        let zigzag = |bits: u64| (bits >> 1).cast_signed() ^ -(bits & 1).cast_signed();
        match field.kind {
            Type::Message | Type::Group => {
                let index = field.message.expect("such a field has a message type");
                self.message(&types.all[index], values, depth + 1)
            }
            Type::String => self.emit(json!(String::from_utf8_lossy(content))),
            Type::Bytes => self.emit(json!(STANDARD.encode(content))),
            Type::Bool => self.emit(bits != 0),
            Type::Int32 | Type::Sfixed32 => self.emit(bits as i32),
            Type::Int64 | Type::Sfixed64 => self.emit(bits.cast_signed()),
            Type::Uint32 | Type::Fixed32 => self.emit(bits as u32),
            Type::Uint64 | Type::Fixed64 => self.emit(bits),
            Type::Sint32 => self.emit(zigzag(u64::from(bits as u32))),
            Type::Sint64 => self.emit(zigzag(bits)),
            Type::Float => self.float(f32::from_bits(bits as u32)),
            Type::Double => self.float(f64::from_bits(bits)),
            Type::Enum => {
                let known = field.enumeration.map_or(&[][..], |index| &types.enums[index]);
                match known.binary_search_by_key(&(bits as i32), |(number, _)| *number) {
                    Ok(index) => self.emit(json!(known[index].1)),
                    // A newer writer can know further values.
                    Err(_) => self.emit(bits as i32),
                }
            }
        }
    }

    /// Writes a number with the fewest digits that identify it in its own precision.
    fn float(&mut self, number: impl Into<f64> + Copy + std::fmt::Debug) -> Result<(), String> {
        match number.into() {
            f64::INFINITY => self.emit("\"Infinity\""),
            f64::NEG_INFINITY => self.emit("\"-Infinity\""),
            other if other.is_nan() => self.emit("\"NaN\""),
            _ => self.emit(format_args!("{number:?}")),
        }
    }
}

fn values_of<'a, 'b>(found: &'a Occurrences<'b>, number: u32) -> &'a [Occurrence<'b>] {
    found.get(&number).map_or(&[], Vec::as_slice)
}

fn last_of<'a>(values: &[Occurrence<'a>]) -> Occurrence<'a> {
    values.last().copied().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use prost_reflect::prost::Message as _;
    use prost_reflect::{DynamicMessage, SerializeOptions};
    use serde_json::Value;

    use super::*;
    use crate::protobuf::ProtobufSchema;

    const READING: &str = "syntax = 'proto3';
        import 'google/protobuf/duration.proto'; import 'google/protobuf/struct.proto';
        import 'google/protobuf/timestamp.proto'; import 'google/protobuf/wrappers.proto';
        message Reading {
          enum Mode { OFF = 0; ON = 1; }
          string device_id = 1; float temp = 2; optional double humidity = 3; Mode mode = 4;
          int32 a = 5; sint32 b = 6; sint64 c = 7; uint64 d = 8; sfixed32 e = 9; fixed64 f = 10;
          bool ok = 11; bytes raw = 12; repeated int64 list = 13; map<int32, Reading> parts = 14;
          oneof place { string room = 15; Reading parent = 16; }
          google.protobuf.Timestamp time = 17; google.protobuf.Duration uptime = 18;
          google.protobuf.Struct extra = 19; google.protobuf.Int32Value rssi = 20;
        }";

    /// Converts a payload with the types that a validator builds from the stored schema.
    fn convert(schema: &ProtobufSchema, payload: &[u8]) -> Result<Value, String> {
        let types = MessageTypes::decode(&schema.serialized().unwrap(), &[]).unwrap();
        let json = to_json(&types, payload, false, &mut Steps::for_payload(payload.len()))?;
        Ok(serde_json::from_str(&json).unwrap())
    }

    #[test]
    fn json_form_equals_that_of_the_library() {
        let schema = ProtobufSchema::parse(READING, &[]).unwrap();
        let descriptor = schema.file.messages().next().unwrap();
        let samples = [
            json!({}),
            json!({ "device_id": "a\"ü", "temp": 21.1, "humidity": 0.0, "mode": "ON", "room": "" }),
            json!({ "a": -1, "b": i32::MIN, "c": i64::MIN, "d": u64::MAX, "e": -2, "f": 3 }),
            json!({ "ok": true, "raw": "/w==", "list": [1, -1], "mode": 7, "temp": "-Infinity" }),
            json!({ "parts": { "0": {}, "-1": { "a": 1 } }, "parent": { "b": 2 }, "rssi": 0 }),
            json!({ "time": "2026-01-01T00:00:00.250Z", "uptime": "-1.500s", "parent": { "c": 3 } }),
            json!({ "extra": { "a": [1.5, null, "x", { "b": true }] } }),
        ];
        let encode = |sample| DynamicMessage::deserialize(descriptor.clone(), sample).unwrap();
        let payloads = samples.map(|sample| encode(sample).encode_to_vec());

        let options = SerializeOptions::new()
            .use_proto_field_name(true)
            .stringify_64_bit_integers(false)
            .skip_default_fields(false);
        // Two concatenated messages are one merged message.
        for first in &payloads {
            for second in &payloads {
                let payload = [&first[..], second].concat();
                let message = DynamicMessage::decode(descriptor.clone(), &payload[..]).unwrap();
                let mut serializer = serde_json::Serializer::new(Vec::new());
                message.serialize_with_options(&mut serializer, &options).unwrap();
                let expected = serde_json::from_slice(&serializer.into_inner()).unwrap();
                assert_eq!(convert(&schema, &payload), Ok(expected));
            }
        }
    }

    #[test]
    fn absent_field_of_proto2_is_left_out_and_a_group_is_an_object() {
        let text =
            "message M { optional int32 a = 1; optional group G = 2 { optional int32 b = 1; } }";
        let schema = ProtobufSchema::parse(text, &[]).unwrap();
        assert_eq!(convert(&schema, b"\x13\x08\x05\x1b\x1c\x14"), Ok(json!({ "g": { "b": 5 } })));
    }

    #[test]
    fn damaged_payload_gives_json_or_an_error() {
        let schema = ProtobufSchema::parse(READING, &[]).unwrap();
        let valid =
            b"\x0a\x01a\x6a\x02\x01\x02\x72\x04\x08\x01\x12\x00\x8a\x01\x04\x08\x01\x10\x01";
        assert!(convert(&schema, valid).is_ok());

        let mut failures = 0;
        for index in 0..valid.len() {
            for byte in [0x00, 0x0b, 0x0c, 0x7f, 0x80, 0xff] {
                let mut payload = *valid;
                payload[index] = byte;
                failures += usize::from(convert(&schema, &payload).is_err());
            }
        }
        assert!(failures > 0);
    }

    #[test]
    fn small_payload_cannot_give_a_large_result() {
        let schema = ProtobufSchema::parse(READING, &[]).unwrap();
        assert_eq!(convert(&schema, &b"\x72\x00".repeat(1_000)), Err(TOO_LARGE.to_owned()));
    }
}
