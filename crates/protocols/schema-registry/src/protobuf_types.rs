//! The message types of a Protobuf schema, reduced to what reading a payload needs.
//!
//! They are built from compiled files, in which every type name is fully qualified. The work is
//! linear, because no full name is ever put together.

use std::collections::{HashMap, HashSet};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use prost_reflect::prost::Message as _;
use prost_reflect::prost_types::field_descriptor_proto::{Label, Type};
use prost_reflect::prost_types::{DescriptorProto, EnumDescriptorProto, FileDescriptorProto};

use crate::protobuf_imports;

/// Maximum size of a compiled schema with its imports, in bytes of base64.
pub(crate) const COMPILED_BYTES_MAX: usize = 2 << 20;
/// The number of the scope that contains all packages.
const ROOT_SCOPE: usize = 0;
/// The estimated memory of a field's name in addition to its length, in bytes.
const NAME_OVERHEAD: usize = 16;

#[derive(Debug)]
pub(crate) struct Field {
    pub(crate) name: Box<str>,
    pub(crate) number: u32,
    pub(crate) kind: Type,
    pub(crate) is_repeated: bool,
    /// The index of the type of a message or group.
    pub(crate) message: Option<usize>,
    /// The index of the type of an enum.
    pub(crate) enumeration: Option<usize>,
    /// The index of its `oneof` in the message.
    pub(crate) oneof: Option<i32>,
    /// `false` if a message without the field has its default value, as with most fields of proto3.
    pub(crate) has_presence: bool,
}

/// The JSON form of a message type. Those of `google.protobuf` have special ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Shape {
    Object,
    MapEntry,
    Timestamp,
    Duration,
    /// The value of its only field, as for `DoubleValue`, `Struct` and `ListValue`.
    Wrapper,
    /// The value of the field that is set.
    Value,
}

impl Shape {
    /// Returns the shape of a type of the package `google.protobuf`.
    fn of_well_known(name: &str) -> Self {
        match name {
            "Timestamp" => Self::Timestamp,
            "Duration" => Self::Duration,
            "Value" => Self::Value,
            "Struct" | "ListValue" | "BoolValue" | "BytesValue" | "DoubleValue" | "FloatValue"
            | "Int32Value" | "Int64Value" | "StringValue" | "UInt32Value" | "UInt64Value" => {
                Self::Wrapper
            }
            _ => Self::Object,
        }
    }
}

/// The numbers of an enum in ascending order, each with its name.
pub(crate) type EnumValues = Vec<(i32, Box<str>)>;

#[derive(Debug)]
pub(crate) struct MessageType {
    pub(crate) name: Box<str>,
    /// The fields, sorted by number.
    pub(crate) fields: Vec<Field>,
    pub(crate) shape: Shape,
    /// The numbers of the required fields.
    pub(crate) required: Vec<u32>,
    /// The indexes of the types that are declared inside this one.
    pub(crate) nested: Vec<usize>,
}

impl MessageType {
    pub(crate) fn field(&self, number: u32) -> Option<&Field> {
        self.fields.get(self.fields.binary_search_by_key(&number, |field| field.number).ok()?)
    }
}

/// The types of a schema, and the imported ones that they use.
#[derive(Debug)]
pub(crate) struct MessageTypes {
    pub(crate) all: Vec<MessageType>,
    pub(crate) enums: Vec<EnumValues>,
    /// The indexes of the types at the top level of the schema.
    pub(crate) top: Vec<usize>,
    /// The estimated memory in bytes.
    pub(crate) memory: usize,
}

/// Decodes a `FileDescriptorProto` in base64.
pub(crate) fn decode_file(text: &str) -> Option<FileDescriptorProto> {
    let bytes = STANDARD.decode(text).ok().filter(|bytes| !bytes.is_empty())?;
    FileDescriptorProto::decode(&bytes[..]).ok()
}

impl MessageTypes {
    /// Builds the types from the canonical forms of a schema and of its imports.
    pub(crate) fn decode(canonical: &str, imports: &[(&str, &str)]) -> Result<Self, String> {
        let texts = || [canonical].into_iter().chain(imports.iter().map(|(_, text)| *text));
        if texts().map(str::len).sum::<usize>() > COMPILED_BYTES_MAX {
            return Err("its compiled form exceeds 2 MiB".to_owned());
        }

        let files = texts().map(decode_file).collect::<Option<Vec<_>>>();
        let files = files.ok_or("its compiled form is invalid")?;
        let is_registered = |name: &String| imports.iter().any(|(known, _)| known == name);
        let built_in = match files.iter().flat_map(|file| &file.dependency).all(is_registered) {
            true => &[][..],
            false => &protobuf_imports::COMPILED[..],
        };
        Self::new(&files[0], files[1..].iter().chain(built_in))
    }

    /// Builds the types of `root`. If several files declare a name, the first one counts.
    pub(crate) fn new<'a>(
        root: &'a FileDescriptorProto,
        imports: impl Iterator<Item = &'a FileDescriptorProto>,
    ) -> Result<Self, String> {
        let mut builder = Builder::default();
        for file in [root].into_iter().chain(imports) {
            let package = file.package().split_terminator('.');
            let scope = package.fold(ROOT_SCOPE, |scope, name| builder.scope(scope, name));
            builder.declare(scope, &file.message_type, file.syntax() == "proto3");
            builder.declare_enums(scope, &file.enum_type);
            if file.package() == "google.protobuf" {
                builder.well_known.extend(file.message_type.iter().map(std::ptr::from_ref));
            }
        }

        let top = root.message_type.iter().map(|message| builder.index(message)).collect();
        let mut all = Vec::new();
        let mut memory = 0;
        // Building a type appends the types that it refers to, so `used` grows during the loop.
        while let Some(&message) = builder.used.get(all.len()) {
            let names: usize =
                message.field.iter().map(|field| field.name().len() + NAME_OVERHEAD).sum();
            let built = builder.build(message)?;
            memory +=
                2 * size_of_val(&built) + built.name.len() + size_of_val(&built.fields[..]) + names;
            all.push(built);
        }

        let values = builder.enums.iter().flatten();
        memory +=
            values.map(|value| size_of_val(value) + value.1.len() + NAME_OVERHEAD).sum::<usize>();
        Ok(Self { all, enums: builder.enums, top, memory })
    }
}

#[derive(Default)]
struct Builder<'a> {
    /// The number of each package and message, by the number of its parent and its own name.
    scopes: HashMap<(usize, &'a str), usize>,
    declared: HashMap<usize, &'a DescriptorProto>,
    /// The messages in the order of their indexes, and the indexes by address.
    used: Vec<&'a DescriptorProto>,
    indexes: HashMap<*const DescriptorProto, usize>,
    /// The messages of the files with the syntax proto3, and those of the package `google.protobuf`.
    proto3: HashSet<*const DescriptorProto>,
    well_known: HashSet<*const DescriptorProto>,
    declared_enums: HashMap<usize, &'a EnumDescriptorProto>,
    /// The enums that a field uses, and their indexes by scope.
    enums: Vec<EnumValues>,
    enum_indexes: HashMap<usize, usize>,
}

impl<'a> Builder<'a> {
    fn scope(&mut self, parent: usize, name: &'a str) -> usize {
        let next = self.scopes.len() + 1;
        *self.scopes.entry((parent, name)).or_insert(next)
    }

    /// Adds messages to a scope. The decoder has limited their nesting.
    fn declare(&mut self, parent: usize, messages: &'a [DescriptorProto], is_proto3: bool) {
        for message in messages {
            let scope = self.scope(parent, message.name());
            self.declared.entry(scope).or_insert(message);
            if is_proto3 {
                self.proto3.insert(message);
            }
            self.declare(scope, &message.nested_type, is_proto3);
            self.declare_enums(scope, &message.enum_type);
        }
    }

    fn declare_enums(&mut self, parent: usize, enums: &'a [EnumDescriptorProto]) {
        for declared in enums {
            let scope = self.scope(parent, declared.name());
            self.declared_enums.entry(scope).or_insert(declared);
        }
    }

    /// Returns the index of a message. The first call adds the message to `used`.
    fn index(&mut self, message: &'a DescriptorProto) -> usize {
        *self.indexes.entry(message).or_insert_with(|| {
            self.used.push(message);
            self.used.len() - 1
        })
    }

    fn scope_of(&mut self, full_name: &'a str) -> usize {
        let names = full_name.split('.').skip(1);
        names.fold(ROOT_SCOPE, |scope, name| self.scope(scope, name))
    }

    /// Returns the index of an enum. The first call adds it to `enums`.
    fn resolve_enum(&mut self, full_name: &'a str) -> Option<usize> {
        let scope = self.scope_of(full_name);
        let declared = self.declared_enums.get(&scope)?;
        Some(*self.enum_indexes.entry(scope).or_insert_with(|| {
            let values = declared.value.iter().map(|value| (value.number(), value.name().into()));
            let mut values: EnumValues = values.collect();
            // Of several aliases, the first one counts.
            values.sort_by_key(|(number, _)| *number);
            values.dedup_by_key(|(number, _)| *number);
            self.enums.push(values);
            self.enums.len() - 1
        }))
    }

    fn shape(&self, message: &DescriptorProto) -> Shape {
        if message.options.as_ref().is_some_and(|options| options.map_entry()) {
            Shape::MapEntry
        } else if self.well_known.contains(&std::ptr::from_ref(message)) {
            Shape::of_well_known(message.name())
        } else {
            Shape::Object
        }
    }

    fn resolve(&mut self, full_name: &'a str) -> Result<usize, String> {
        let scope = self.scope_of(full_name);
        let message = self.declared.get(&scope).copied();
        Ok(self.index(message.ok_or_else(|| format!("the type {full_name} is unknown"))?))
    }

    fn build(&mut self, message: &'a DescriptorProto) -> Result<MessageType, String> {
        let mut fields = Vec::with_capacity(message.field.len());
        let mut required = Vec::new();
        let is_proto3 = self.proto3.contains(&std::ptr::from_ref(message));
        for field in &message.field {
            let number = field.number().cast_unsigned();
            let kind = field.r#type();
            let is_message = matches!(kind, Type::Message | Type::Group);
            let message = if is_message { Some(self.resolve(field.type_name())?) } else { None };
            let is_repeated = field.label() == Label::Repeated;
            let enumeration =
                if kind == Type::Enum { self.resolve_enum(field.type_name()) } else { None };
            // An `optional` field of proto3 has a `oneof` of its own.
            let oneof = field.oneof_index;
            let has_presence = !is_repeated && (is_message || oneof.is_some() || !is_proto3);
            fields.push(Field {
                name: field.name().into(),
                number,
                kind,
                is_repeated,
                message,
                enumeration,
                oneof,
                has_presence,
            });
            if field.label() == Label::Required {
                required.push(number);
            }
        }
        fields.sort_unstable_by_key(|field| field.number);

        let nested = message.nested_type.iter().map(|nested| self.index(nested)).collect();
        let shape = self.shape(message);
        Ok(MessageType { name: message.name().into(), fields, shape, required, nested })
    }
}
