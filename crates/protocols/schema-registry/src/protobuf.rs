//! Protobuf schemas. A schema is the text of a `.proto` file, or its `FileDescriptorProto` in base64.

use std::collections::BTreeMap;
use std::iter::Peekable;
use std::str::Bytes;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use prost_reflect::prost::Message as _;
use prost_reflect::{DescriptorPool, DynamicMessage, FileDescriptor, SerializeOptions, Value};
use protox::file::File;

use crate::format::{DECODED_BYTES_MAX, DEPTH_MAX, Steps};
use crate::protobuf_imports::Files;
use crate::protobuf_types::{COMPILED_BYTES_MAX, MessageTypes, decode_file};
use crate::{protobuf_compatibility, protobuf_payload, protobuf_text};

/// The file name of the schema itself.
const ROOT: &str = "schema.proto";

#[derive(Debug)]
pub(crate) struct ProtobufSchema {
    pub(crate) file: FileDescriptor,
    pub(crate) types: MessageTypes,
}

/// Limits the nesting of brackets and of dotted names, because option values are parsed recursively.
fn check_nesting(text: &str) -> Result<(), String> {
    let mut bytes = text.bytes().peekable();
    let mut depth = 0_usize;
    let mut dots = 0;
    while let Some(byte) = bytes.next() {
        match byte {
            // Brackets and dots in strings and comments do not count.
            b'"' | b'\'' => skip_string(&mut bytes, byte),
            b'#' => skip_line(&mut bytes),
            b'/' => match bytes.next_if(|next| matches!(next, b'/' | b'*')) {
                Some(b'/') => skip_line(&mut bytes),
                Some(_) => skip_block_comment(&mut bytes),
                None => {}
            },

            b'{' | b'<' | b'[' => depth += 1,
            b'}' | b'>' | b']' => depth = depth.saturating_sub(1),
            b'.' => dots += 1,
            b';' | b'=' | b':' | b',' => dots = 0,
            _ => {}
        }

        if depth.max(dots) > DEPTH_MAX / 2 {
            return Err(format!("the schema is nested more than {} levels deep", DEPTH_MAX / 2));
        }
    }
    Ok(())
}

/// Skips the rest of a string, including its closing quote.
fn skip_string(bytes: &mut Peekable<Bytes<'_>>, quote: u8) {
    while let Some(byte) = bytes.next()
        && byte != quote
    {
        if byte == b'\\' {
            bytes.next();
        }
    }
}

fn skip_line(bytes: &mut Peekable<Bytes<'_>>) {
    while bytes.next_if(|byte| *byte != b'\n').is_some() {}
}

fn skip_block_comment(bytes: &mut Peekable<Bytes<'_>>) {
    while let Some(byte) = bytes.next() {
        if byte == b'*' && bytes.next_if_eq(&b'/').is_some() {
            return;
        }
    }
}

fn parse_file(name: &str, text: &str) -> Result<File, String> {
    let Some(file) = decode_file(text) else {
        check_nesting(text)?;
        return File::from_source(name, text).map_err(|error| error.to_string());
    };
    // A compiler has interpreted all options. Others would escape the limit on nesting.
    if format!("{file:?}").contains("UninterpretedOption {") {
        return Err("a serialized schema must not have uninterpreted options".to_owned());
    }
    let encoded = STANDARD.decode(text).map_err(|error| error.to_string())?;
    File::decode_file_descriptor_proto(&without_source(name, &encoded)?[..])
        .map_err(|error| error.to_string())
}

/// Gives an encoded `FileDescriptorProto` a name, and removes its comments and source positions.
fn without_source(name: &str, encoded: &[u8]) -> Result<Vec<u8>, String> {
    let mut file = protobuf_text::reflect(&DescriptorPool::global(), encoded)?;
    file.set_field_by_name("name", Value::String(name.to_owned()));
    file.clear_field_by_name("source_code_info");
    Ok(file.encode_to_vec())
}

fn serialize(file: &FileDescriptor) -> Result<String, String> {
    without_source(file.name(), &file.encode_to_vec()).map(|bytes| STANDARD.encode(bytes))
}

impl ProtobufSchema {
    pub(crate) fn parse(text: &str, imports: &[(&str, &str)]) -> Result<Self, String> {
        let mut files = BTreeMap::new();
        for (name, text) in imports.iter().copied().chain([(ROOT, text)]) {
            files.insert(name.to_owned(), parse_file(name, text)?);
        }

        let names: Vec<String> = files.keys().cloned().collect();
        let mut compiler = protox::Compiler::with_file_resolver(Files(files));
        compiler.open_file(ROOT).map_err(|error| error.to_string())?;
        let pool = compiler.descriptor_pool();
        let file = pool.get_file_by_name(ROOT).ok_or("the schema is empty")?;

        let stored = pool.files().filter(|file| names.iter().any(|name| name == file.name()));
        let compiled = stored.map(|file| serialize(&file).map(|text| text.len()));
        if compiled.sum::<Result<usize, String>>()? > COMPILED_BYTES_MAX {
            return Err("the compiled schema exceeds 2 MiB with its references".to_owned());
        }

        let types = MessageTypes::new(file.file_descriptor_proto(), pool.file_descriptor_protos())?;
        Ok(Self { file, types })
    }

    /// Returns the `FileDescriptorProto` with all options in base64.
    pub(crate) fn serialized(&self) -> Result<String, String> {
        serialize(&self.file)
    }

    /// Returns the text of the schema without comments.
    pub(crate) fn print(&self, is_normalized: bool) -> Result<String, String> {
        protobuf_text::print(&self.file, is_normalized)
    }

    /// Checks that every message of the writer can be read.
    pub(crate) fn can_read(&self, writer: &Self) -> Result<(), String> {
        protobuf_compatibility::check(&self.file, &writer.file)
    }

    /// Checks a message, and returns its JSON form.
    pub(crate) fn to_json(
        &self,
        mut payload: &[u8],
        is_framed: bool,
        steps: &mut Steps,
    ) -> Result<String, String> {
        protobuf_payload::check(&self.types, payload, is_framed, steps)?;

        let path = protobuf_payload::take_path(&mut payload, is_framed)?;
        let message = self.file.messages().nth(path[0]).and_then(|top| {
            path[1..].iter().try_fold(top, |outer, index| outer.child_messages().nth(*index))
        });
        let message = message.ok_or("the schema has no such message type")?;
        let decoded =
            DynamicMessage::decode(message, payload).map_err(|error| error.to_string())?;

        // The buffer cannot grow, so a larger JSON form fails.
        let mut buffer = std::io::Cursor::new(vec![0; DECODED_BYTES_MAX].into_boxed_slice());
        // The names and the numbers are those that a pipeline or a sink reads.
        let options =
            SerializeOptions::new().use_proto_field_name(true).stringify_64_bit_integers(false);
        let mut serializer = serde_json::Serializer::new(&mut buffer);
        let written = decoded.serialize_with_options(&mut serializer, &options);
        written.map_err(|error| error.to_string())?;
        let length = usize::try_from(buffer.position()).unwrap_or_default();
        Ok(String::from_utf8_lossy(&buffer.get_ref()[..length]).into_owned())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(body: &str) -> Result<ProtobufSchema, String> {
        ProtobufSchema::parse(&format!("syntax = \"proto3\"; {body}"), &[])
    }

    /// Checks a payload as a worker does, and requires the library to decode it if it is valid.
    fn read(schema: &ProtobufSchema, payload: &[u8], is_framed: bool) -> Result<(), String> {
        let types = MessageTypes::decode(&schema.serialized().unwrap(), &[]).unwrap();
        let steps = &mut Steps::for_payload(payload.len());
        protobuf_payload::check(&types, payload, is_framed, steps)?;
        schema.to_json(payload, is_framed, steps).unwrap();
        Ok(())
    }

    #[test]
    fn protobuf_indexes_select_a_nested_type_with_relative_names() {
        let text = "package p.q; enum E { Z = 0; } message A { required E e = 1; }
            message B { message C { optional q.A a = 1; optional group G = 2 { optional A a = 1; } } }";
        let schema = ProtobufSchema::parse(text, &[]).unwrap();
        assert_eq!(read(&schema, b"\x04\x02\x00\x0a\x02\x08\x00\x13\x14", true), Ok(()));
        assert!(read(&schema, b"\x04\x02\x00\x13\x0a\x00\x14", true).unwrap_err().contains("A.e"));
        assert!(read(&schema, b"\x04\x02\x02", true).is_err());
    }

    #[test]
    fn protobuf_field_keeps_its_encoding() {
        let old = parse("message M { int32 a = 1; }").unwrap();
        assert_eq!(
            parse("message M { int64 b = 1; string c = 2; }").unwrap().can_read(&old),
            Ok(())
        );
        assert!(parse("message M { string a = 1; }").unwrap().can_read(&old).is_err());
        assert!(parse("message N { int32 a = 1; }").unwrap().can_read(&old).is_err());
    }

    #[test]
    fn protobuf_map_entry_that_contains_itself_is_compared() {
        let entry = "message E { option map_entry = true; string key = 1; E value = 2; }";
        let schema = parse(&format!("{entry} message M {{ E e = 1; }}")).unwrap();
        assert_eq!(schema.can_read(&schema), Ok(()));
    }

    #[test]
    fn protobuf_imports_come_only_from_references() {
        assert!(parse("import \"/etc/hostname\";").is_err());
        assert!(parse("import \"google/protobuf/timestamp.proto\";").is_ok());
    }

    #[test]
    fn protobuf_nesting_is_limited_despite_brackets_in_strings() {
        let deep = "a { b: \"}\" /* } */ ".repeat(5_000);
        assert!(parse(&format!("option (x) = {{ {deep}")).unwrap_err().contains("nested"));
    }

    #[test]
    fn protobuf_payload_must_match_the_types_of_its_fields() {
        let fields =
            "repeated M m = 1; string s = 2; repeated fixed32 n = 3; map<int32, M> by = 4;";
        let schema = parse(&format!("message M {{ {fields} }}")).unwrap();
        let valid: [&[u8]; 5] = [
            b"\x0a\x03\x12\x01x",
            b"\x1a\x04abcd\x1dabcd",
            b"\x22\x04\x08\x01\x12\x00",
            b"\x28\x01",
            b"\x2b\x08\x01\x2c",
        ];
        for payload in valid {
            assert_eq!(read(&schema, payload, false), Ok(()), "{payload:?}");
        }
        let invalid: [&[u8]; 6] = [
            b"\x0a\x03\x12\x01\xff",
            b"\x1a\x03abc",
            b"\x10\x01",
            b"\x0a\x05",
            b"\x2b",
            &[0x2b; 999],
        ];
        for payload in invalid {
            assert!(read(&schema, payload, false).is_err(), "{payload:?}");
        }
    }

    #[test]
    fn protobuf_required_field_must_be_present() {
        let text = "syntax = 'proto2'; message M { required int32 a = 1; optional M m = 2; }";
        let schema = ProtobufSchema::parse(text, &[]).unwrap();
        assert_eq!(read(&schema, b"\x08\x01", false), Ok(()));
        for payload in [&b""[..], b"\x08\x01\x12\x00"] {
            assert!(read(&schema, payload, false).unwrap_err().contains("M.a is missing"));
        }
    }
}
