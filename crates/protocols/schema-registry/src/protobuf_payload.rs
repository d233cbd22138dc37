//! Checks a Protobuf payload without building its message, which can be 200 times as large.
//!
//! Work is counted in *steps*. `steps.take` fails once the work or the depth exceeds its limit.

use prost_reflect::prost_types::field_descriptor_proto::Type;

use crate::format::{DEPTH_MAX, Steps, read_varint, read_zigzag};
use crate::protobuf_types::{Field, MessageType, MessageTypes};

/// The wire types.
pub(crate) const VARINT: u64 = 0;
pub(crate) const FIXED64: u64 = 1;
pub(crate) const LENGTH: u64 = 2;
pub(crate) const GROUP_START: u64 = 3;
pub(crate) const GROUP_END: u64 = 4;
pub(crate) const FIXED32: u64 = 5;

/// Checks that `payload` is a message with all its required fields.
pub(crate) fn check(
    types: &MessageTypes,
    mut payload: &[u8],
    is_framed: bool,
    steps: &mut Steps,
) -> Result<(), String> {
    let message = take_type(types, &mut payload, is_framed)?;
    Walker { types, steps }.fields(Some(message), &mut payload, None, 0)
}

/// Takes the indexes that select the type of a framed message, and returns that type.
pub(crate) fn take_type<'a>(
    types: &'a MessageTypes,
    payload: &mut &[u8],
    is_framed: bool,
) -> Result<&'a MessageType, String> {
    let mut message: Option<&MessageType> = None;
    for index in take_path(payload, is_framed)? {
        let found = message.map_or(&types.top, |outer| &outer.nested).get(index);
        message = Some(&types.all[*found.ok_or("the schema has no such message type")?]);
    }
    Ok(message.expect("a path has at least one index"))
}

/// Takes the indexes that select the type of a framed message. The default is the first type.
pub(crate) fn take_path(payload: &mut &[u8], is_framed: bool) -> Result<Vec<usize>, String> {
    let mut take = || read_zigzag(payload).map(|it| usize::try_from(it).unwrap_or(usize::MAX));
    match if is_framed { take()? } else { 0 } {
        0 => Ok(vec![0]),
        count @ 1..=DEPTH_MAX => (0..count).map(|_| take()).collect(),
        _ => Err("the number of message indexes is out of range".to_owned()),
    }
}

pub(crate) fn wire_type(field: &Field) -> u64 {
    match field.kind {
        Type::Group => GROUP_START,
        Type::Int32
        | Type::Int64
        | Type::Uint32
        | Type::Uint64
        | Type::Sint32
        | Type::Sint64
        | Type::Bool
        | Type::Enum => VARINT,
        Type::Double | Type::Fixed64 | Type::Sfixed64 => FIXED64,
        Type::Float | Type::Fixed32 | Type::Sfixed32 => FIXED32,
        Type::String | Type::Bytes | Type::Message => LENGTH,
    }
}

/// Takes one value that is not a group, and returns its bytes without the length.
pub(crate) fn take_value<'a>(input: &mut &'a [u8], wire_type: u64) -> Result<&'a [u8], String> {
    let length = match wire_type {
        VARINT => read_varint(input).map(|_| 0)?,
        FIXED64 => 8,
        FIXED32 => 4,
        LENGTH => usize::try_from(read_varint(input)?).unwrap_or(usize::MAX),
        _ => return Err(format!("wire type {wire_type} is invalid here")),
    };
    input.split_off(..length).ok_or_else(|| "the payload ends inside a value".to_owned())
}

struct Walker<'a> {
    types: &'a MessageTypes,
    steps: &'a mut Steps,
}

impl Walker<'_> {
    /// Reads fields up to the end of the input, or of the group with the number `group`.
    fn fields(
        &mut self,
        message: Option<&MessageType>,
        input: &mut &[u8],
        group: Option<u32>,
        depth: usize,
    ) -> Result<(), String> {
        let mut missing_required =
            message.map(|message| message.required.clone()).unwrap_or_default();
        self.steps.take(1 + missing_required.len() / 8, depth)?;

        while !input.is_empty() || group.is_some() {
            // Each field is compared with all missing ones, so they count as steps.
            self.steps.take(1 + missing_required.len() / 8, depth)?;
            let key = read_varint(input)?;
            // A key has the field number above the three bits of the wire type.
            let number = u32::try_from(key).map(|key| key >> 3).unwrap_or(0);
            let encoded_as = key & 0b111;
            if number == 0 {
                return Err("a field number is out of range".to_owned());
            } else if encoded_as == GROUP_END && group == Some(number) {
                break;
            }

            missing_required.retain(|required| *required != number);
            let field = message.and_then(|message| message.field(number));
            self.field(field, number, encoded_as, input, depth)?;
        }

        if let Some(message) = message
            && let Some(number) = missing_required.first()
            && let Some(field) = message.field(*number)
        {
            return Err(format!("the required field {}.{} is missing", message.name, field.name));
        }
        Ok(())
    }

    /// Reads the value of a field, which is `None` if the schema does not have it.
    fn field(
        &mut self,
        field: Option<&Field>,
        number: u32,
        encoded_as: u64,
        input: &mut &[u8],
        depth: usize,
    ) -> Result<(), String> {
        // Only a packed repeated field can have another wire type than its elements.
        if let Some(field) = field
            && wire_type(field) != encoded_as
        {
            let element = wire_type(field);
            let is_packed = field.is_repeated && encoded_as == LENGTH && element != GROUP_START;
            if !is_packed {
                return Err(format!("field {} has the wrong wire type", field.name));
            }
            let mut packed = take_value(input, LENGTH)?;
            self.steps.take(packed.len() / 2, depth)?;
            while !packed.is_empty() {
                take_value(&mut packed, element)?;
            }
            return Ok(());
        }

        let kind = field.map(|field| field.kind);
        let message = field.and_then(|field| self.types.all.get(field.message?));
        if encoded_as == GROUP_START {
            return self.fields(message, input, Some(number), depth + 1);
        }

        let mut value = take_value(input, encoded_as)?;
        if message.is_some() {
            self.fields(message, &mut value, None, depth + 1)
        } else if kind == Some(Type::String) && std::str::from_utf8(value).is_err() {
            Err("a string is not UTF-8".to_owned())
        } else {
            Ok(())
        }
    }
}
