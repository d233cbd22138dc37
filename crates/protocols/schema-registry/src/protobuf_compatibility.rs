//! Decides whether one Protobuf schema can replace another, with the verdicts of Confluent's registry.

use std::collections::{BTreeMap, BTreeSet};

use prost_reflect::{
    Cardinality, FieldDescriptor, FileDescriptor, Kind, MessageDescriptor, OneofDescriptor, Syntax,
};

/// Checks the messages of the writer's file, and the imported ones that their fields use.
pub(crate) fn check(reader: &FileDescriptor, writer: &FileDescriptor) -> Result<(), String> {
    if reader.package_name() != writer.package_name() {
        return Err("the package was changed".to_owned());
    }
    let mut comparison = Comparison::default();
    comparison.add_declared(reader.messages(), writer.messages())?;
    while let Some((new, old)) = comparison.pending.pop() {
        comparison.add_declared(new.child_messages(), old.child_messages())?;
        comparison.check_fields(&new, &old)?;
        check_oneofs(&new, &old)?;
    }
    Ok(())
}

#[derive(Default)]
struct Comparison {
    /// The reader's and the writer's messages that are still to be compared.
    pending: Vec<(MessageDescriptor, MessageDescriptor)>,
    seen: BTreeSet<(String, String)>,
}

impl Comparison {
    fn add(&mut self, new: MessageDescriptor, old: MessageDescriptor) {
        if self.seen.insert((new.full_name().to_owned(), old.full_name().to_owned())) {
            self.pending.push((new, old));
        }
    }

    /// Pairs the messages of one scope by name.
    fn add_declared(
        &mut self,
        new: impl Iterator<Item = MessageDescriptor>,
        old: impl Iterator<Item = MessageDescriptor>,
    ) -> Result<(), String> {
        let mut new = BTreeMap::from_iter(new.map(|it| (it.name().to_owned(), it)));
        for old in old.filter(|message| !message.is_map_entry()) {
            let found = new.remove(old.name());
            self.add(found.ok_or_else(|| format!("message {} was removed", old.full_name()))?, old);
        }
        Ok(())
    }

    /// Checks that the writer's fields remain readable, and that no required field was added.
    fn check_fields(
        &mut self,
        reader: &MessageDescriptor,
        writer: &MessageDescriptor,
    ) -> Result<(), String> {
        for old in writer.fields() {
            let problem = match reader.get_field(old.number()) {
                None if old.is_required() => "is required, and was removed",
                None => continue,
                Some(new) if !self.has_same_encoding(new.kind(), old.kind()) => {
                    "has changed its type"
                }
                Some(new) => match (label_if_numeric(&new), label_if_numeric(&old)) {
                    (Some(to), Some(from)) if to != from => "has changed its label",
                    _ => continue,
                },
            };
            return Err(format!("field {} {problem}", old.full_name()));
        }

        // A former member of a oneof counts as new, because the writer can have left it unset.
        let is_new = |field: &FieldDescriptor| {
            writer.get_field(field.number()).is_none_or(|old| oneof(&old).is_some())
        };
        match reader.fields().find(|field| field.is_required() && is_new(field)) {
            Some(field) => Err(format!("the required field {} was added", field.full_name())),
            None => Ok(()),
        }
    }

    /// Compares two types. Messages match by their names without the package, and are compared later.
    fn has_same_encoding(&mut self, new: Kind, old: Kind) -> bool {
        let (Kind::Message(new), Kind::Message(old)) = (&new, &old) else {
            return encoding(&new) == encoding(&old);
        };
        let is_match = new.is_map_entry() == old.is_map_entry()
            && (new.is_map_entry() || local_name(new) == local_name(old));
        if is_match {
            self.add(new.clone(), old.clone());
        }
        is_match
    }
}

fn local_name(message: &MessageDescriptor) -> &str {
    let name = message.full_name();
    name.strip_prefix(message.package_name()).unwrap_or(name).trim_start_matches('.')
}

/// Returns a name that is equal for types with the same encoding.
fn encoding(kind: &Kind) -> &'static str {
    match kind {
        Kind::Int32 | Kind::Int64 | Kind::Uint32 | Kind::Uint64 | Kind::Bool | Kind::Enum(_) => {
            "varint"
        }
        Kind::Sint32 | Kind::Sint64 => "zigzag",
        Kind::Fixed32 | Kind::Sfixed32 => "fixed32",
        Kind::Fixed64 | Kind::Sfixed64 => "fixed64",
        Kind::String | Kind::Bytes => "bytes",
        Kind::Float => "float",
        Kind::Double => "double",
        Kind::Message(_) => "message",
    }
}

/// Returns the label of a numeric field, if its declaration has one.
fn label_if_numeric(field: &FieldDescriptor) -> Option<Cardinality> {
    let is_written = field.is_list()
        || field.field_descriptor_proto().proto3_optional()
        || (field.parent_file().syntax() == Syntax::Proto2
            && field.containing_oneof().is_none()
            && !field.parent_message().is_map_entry());
    let is_number = !matches!(encoding(&field.kind()), "bytes" | "message");
    (is_written && is_number).then(|| field.cardinality())
}

fn oneof(field: &FieldDescriptor) -> Option<OneofDescriptor> {
    field.containing_oneof().filter(|oneof| !oneof.is_synthetic())
}

/// Checks that no oneof loses a field, or joins a field to one that could be set beside it.
fn check_oneofs(reader: &MessageDescriptor, writer: &MessageDescriptor) -> Result<(), String> {
    for new in reader.oneofs().filter(|oneof| !oneof.is_synthetic()) {
        let earlier =
            Vec::from_iter(new.fields().filter_map(|field| writer.get_field(field.number())));
        if earlier.len() > 1
            && let Some(moved) = earlier.iter().find(|field| oneof(field).is_none())
        {
            let name = moved.full_name();
            return Err(format!("field {name} was moved into a oneof with another existing field"));
        }

        let numbers: BTreeSet<u32> = new.fields().map(|field| field.number()).collect();
        let old = writer.oneofs().find(|old| old.name() == new.name() && !old.is_synthetic());
        let mut fields = old.iter().flat_map(OneofDescriptor::fields);
        if let Some(removed) = fields.find(|field| !numbers.contains(&field.number())) {
            return Err(format!("field {} was removed from its oneof", removed.full_name()));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use crate::protobuf::ProtobufSchema;

    fn accepts(reader: &str, writer: &str) -> bool {
        let parse = |fields: &str| {
            let text = format!("syntax = 'proto3'; message Payment {{ {fields} }}");
            ProtobufSchema::parse(&text, &[]).unwrap()
        };
        parse(reader).can_read(&parse(writer)).is_ok()
    }

    #[test]
    fn protobuf_oneof_cannot_take_in_a_field_that_was_set_beside_its_others() {
        let old = "bool cash = 1; oneof how { string card = 2; }";
        assert!(!accepts("oneof how { bool cash = 1; string card = 2; }", old));
        assert!(!accepts("oneof way { bool cash = 1; string card = 2; }", old));
        assert!(accepts("oneof way { bool cash = 1; string iban = 3; }", old));
    }

    #[test]
    fn protobuf_oneof_can_be_removed_but_cannot_lose_a_field() {
        let old = "oneof how { bool cash = 1; string card = 2; }";
        assert!(accepts("", old) && accepts("bool cash = 1; string card = 2;", old));
        assert!(!accepts("bool cash = 1; oneof how { string card = 2; }", old));
    }

    #[test]
    fn protobuf_map_keeps_the_encoding_of_its_values() {
        assert!(accepts("map<string, int64> fees = 1;", "map<string, int32> taxes = 1;"));
        assert!(!accepts("map<string, float> fees = 1;", "map<string, int32> fees = 1;"));
    }

    #[test]
    fn protobuf_imported_message_is_compared_by_content_when_its_package_changes() {
        let parse = |package: &str, kind: &str| {
            let text = format!("import 'm.proto'; message P {{ optional {package}.Money m = 1; }}");
            let money =
                format!("package {package}; message Money {{ optional {kind} cents = 1; }}");
            ProtobufSchema::parse(&text, &[("m.proto", &money)]).unwrap()
        };
        assert_eq!(parse("v2", "int64").can_read(&parse("v1", "int32")), Ok(()));
        assert!(parse("v2", "double").can_read(&parse("v1", "int32")).is_err());
    }
}
