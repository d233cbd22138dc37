//! Checks, reads and writes encoded values without copying them (AMQP 1.0 §1.2 and §1.6).
//!
//! ```text
//! value      [code][data], or [0x00][descriptor: value][value]
//! list, map  [size][count][value]*
//! array      [size][count][constructor][data]*
//! ```
//!
//! The upper four bits of a code give the width of the data or of its size. The library that decodes
//! performatives has no limit on nesting, so its input must come from `for_library`.

use bytes::{BufMut, BytesMut};

/// The maximum nesting depth of lists, maps, arrays and described values.
const DEPTH_MAX: usize = 32;
/// The number of values that an encoding can have beyond one per byte. The items of an array can
/// have no bytes at all.
const EMPTY_VALUES_MAX: usize = 256;
/// The maximum length of a descriptor, which a decoder repeats for each item of an array.
const DESCRIPTOR_BYTES_MAX: usize = 255;

/// The maximum number of values that the library decodes at once. One byte can encode a value.
const DECODED_VALUES_MAX: usize = 1024;
/// The memory of a decoded value at most, in bytes. A list of one item has room for four.
const DECODED_VALUE_BYTES: usize = 4 * size_of::<serde_amqp::Value>() + 32;

const DESCRIBED: u8 = 0x00;
const STRING32: u8 = 0xb1;
const SYMBOL8: u8 = 0xa3;
const SYMBOL32: u8 = 0xb3;
const LIST8: u8 = 0xc0;
const LIST32: u8 = 0xd0;
const MAP32: u8 = 0xd1;
const ARRAY8: u8 = 0xe0;
const ARRAY32: u8 = 0xf0;

/// The reason why bytes are not a valid value or message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct Malformed(pub &'static str);

const TRUNCATED: Malformed = Malformed("a value is truncated");

/// A borrowed value. The encoding of text is not validated.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
#[expect(missing_docs, reason = "the variants are the primitive types of the specification")]
pub enum Value<'a> {
    #[default]
    Null,
    Bool(bool),
    U8(u8),
    U16(u16),
    U32(u32),
    U64(u64),
    I8(i8),
    I16(i16),
    I32(i32),
    I64(i64),
    F32(f32),
    F64(f64),
    /// Unix time in milliseconds.
    Timestamp(i64),
    Uuid([u8; 16]),
    Binary(&'a [u8]),
    String(&'a [u8]),
    Symbol(&'a [u8]),
    List(Items<'a>),
    Map(Items<'a>),
    Array(Items<'a>),
    /// The encoded descriptor and the encoded value.
    Described(&'a [u8], &'a [u8]),
    /// The code and the data of a decimal or a character.
    Other(u8, &'a [u8]),
}

/// The items of a list, a map or an array. The iteration ends at a malformed item, and its length is
/// bounded only after [`check`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Items<'a> {
    count: u32,
    /// The constructor that the items of an array share. It is empty for a list or a map.
    constructor: &'a [u8],
    bytes: &'a [u8],
}

impl<'a> Items<'a> {
    /// Iterates over the keys and values of a map.
    pub fn pairs(mut self) -> impl Iterator<Item = (Value<'a>, Value<'a>)> {
        std::iter::from_fn(move || self.next().zip(self.next()))
    }

    /// Returns the value of a map under a string or a symbol.
    pub fn get(self, name: &str) -> Option<Value<'a>> {
        self.pairs().find(|(key, _)| key.as_text() == Some(name.as_bytes())).map(|(_, value)| value)
    }

    fn take_item(&mut self) -> Result<Value<'a>, Malformed> {
        match self.constructor.last() {
            Some(code) => take_data(*code, &mut self.bytes),
            None => take(&mut self.bytes),
        }
    }

    fn put(self, out: &mut BytesMut) {
        out.put_u32(wire_len(4 + self.constructor.len() + self.bytes.len()));
        out.put_u32(self.count);
        out.put_slice(self.constructor);
        out.put_slice(self.bytes);
    }
}

impl<'a> Iterator for Items<'a> {
    type Item = Value<'a>;

    fn next(&mut self) -> Option<Value<'a>> {
        self.count = self.count.checked_sub(1)?;
        self.take_item().inspect_err(|_| self.count = 0).ok()
    }
}

/// Validates the first value of `input` with everything that it contains, and returns its length.
///
/// # Errors
///
/// Fails if the value is malformed, is nested too deeply, or has far more items than bytes.
pub fn check(input: &[u8]) -> Result<usize, Malformed> {
    let mut rest = input;
    let value = take(&mut rest)?;
    let length = input.len() - rest.len();
    check_contents(value, 0, &mut (length + EMPTY_VALUES_MAX))?;
    Ok(length)
}

/// Validates the values inside `value`. `budget` is the number of items that are still allowed.
fn check_contents(value: Value<'_>, depth: usize, budget: &mut usize) -> Result<(), Malformed> {
    if depth > DEPTH_MAX {
        return Err(Malformed("values are nested more than 32 levels deep"));
    }
    if let Value::Described(_, mut inner) = value {
        return check_contents(take(&mut inner)?, depth + 1, budget);
    }
    let (Value::List(mut items) | Value::Map(mut items) | Value::Array(mut items)) = value else {
        return Ok(());
    };

    if matches!(value, Value::Map(_)) && items.count % 2 == 1 {
        return Err(Malformed("a map has a key without a value"));
    }
    *budget = budget
        .checked_sub(items.count as usize)
        .ok_or(Malformed("a value has more items than its size allows"))?;

    for _ in 0..items.count {
        check_contents(items.take_item()?, depth + 1, budget)?;
    }
    if items.bytes.is_empty() { Ok(()) } else { Err(Malformed("a value is larger than its items")) }
}

/// Checks the first value, and returns it in an encoding that `serde_amqp` reads correctly.
///
/// That library loses its position after an empty array and in an array of compound values. It would
/// then decode the content of a binary value, whose depth is not checked. An empty array therefore
/// becomes null, and an array of anything but symbols becomes a list.
pub(crate) fn for_library(mut input: &[u8]) -> Result<BytesMut, Malformed> {
    let mut out = BytesMut::with_capacity(check(input)?);
    let value = take(&mut input)?;
    if count_values(value) > DECODED_VALUES_MAX {
        return Err(Malformed("a performative has more than 1,024 values"));
    }
    put_for_library(value, &mut out)?;
    Ok(out)
}

/// Returns an upper bound of the memory in bytes of the decoded form of a checked value.
pub(crate) fn decoded_memory(encoded: &[u8]) -> usize {
    let values = take(&mut &*encoded).map_or(0, count_values);
    encoded.len() + values * DECODED_VALUE_BYTES
}

/// Counts a checked value and all that it contains.
#[expect(clippy::wildcard_enum_match_arm, reason = "the other types contain no values")]
fn count_values(value: Value<'_>) -> usize {
    1 + match value {
        Value::List(items) | Value::Map(items) | Value::Array(items) => {
            items.map(count_values).sum()
        }
        Value::Described(_, mut inner) => take(&mut inner).map_or(0, count_values),
        _ => 0,
    }
}

/// Writes a value with the replacements of arrays that [`for_library`] describes.
#[expect(clippy::wildcard_enum_match_arm, reason = "the other types contain no values")]
fn put_for_library(value: Value<'_>, out: &mut BytesMut) -> Result<(), Malformed> {
    match value {
        Value::Array(Items { count: 0, .. }) => Value::Null.put(out),
        Value::Array(Items { constructor: [SYMBOL8 | SYMBOL32], .. }) => value.put(out),
        Value::List(items) | Value::Map(items) | Value::Array(items) => {
            let mut bytes = BytesMut::new();
            for item in items {
                put_for_library(item, &mut bytes)?;
            }
            let code = if matches!(value, Value::Map(_)) { MAP32 } else { LIST32 };
            put_items(out, code, Items { count: items.count, constructor: &[], bytes: &bytes });
        }
        Value::Described(descriptor, mut inner) => {
            out.put_u8(DESCRIBED);
            out.put_slice(descriptor);
            put_for_library(take(&mut inner)?, out)?;
        }
        _ => value.put(out),
    }
    Ok(())
}

/// Reads one value. The items of a list, a map or an array are not validated.
///
/// # Errors
///
/// Fails if the value is truncated or has an unknown code.
pub fn take<'a>(rest: &mut &'a [u8]) -> Result<Value<'a>, Malformed> {
    let [code] = take_fixed(rest)?;
    if code != DESCRIBED {
        return take_data(code, rest);
    }

    let descriptor = take_descriptor(rest)?;
    // The value can have further descriptors. A loop finds its end without recursion.
    let start = *rest;
    let mut code = take_fixed::<1>(rest)?;
    while code == [DESCRIBED] {
        take_descriptor(rest)?;
        code = take_fixed(rest)?;
    }
    take_data(code[0], rest)?;
    Ok(Value::Described(descriptor, consumed(start, rest)))
}

/// Returns the part of `start` that precedes its suffix `rest`.
fn consumed<'a>(start: &'a [u8], rest: &[u8]) -> &'a [u8] {
    &start[..start.len() - rest.len()]
}

fn take_descriptor<'a>(rest: &mut &'a [u8]) -> Result<&'a [u8], Malformed> {
    let start = *rest;
    let [code @ ..LIST8] = take_fixed(rest)? else {
        return Err(Malformed("a descriptor is a list, a map or an array"));
    };
    take_data(code, rest)?;
    let descriptor = consumed(start, rest);
    if descriptor.len() > DESCRIPTOR_BYTES_MAX {
        return Err(Malformed("a descriptor is longer than 255 bytes"));
    }
    Ok(descriptor)
}

fn take_fixed<const N: usize>(rest: &mut &[u8]) -> Result<[u8; N], Malformed> {
    let (taken, left) = rest.split_first_chunk().ok_or(TRUNCATED)?;
    *rest = left;
    Ok(*taken)
}

fn take_bytes<'a>(rest: &mut &'a [u8], length: u32) -> Result<&'a [u8], Malformed> {
    rest.split_off(..length as usize).ok_or(TRUNCATED)
}

/// Reads a size or a count, which has one or four bytes.
fn take_size(code: u8, rest: &mut &[u8]) -> Result<u32, Malformed> {
    match code & 0x10 {
        0 => take_fixed(rest).map(|[size]| size.into()),
        _ => take_fixed(rest).map(u32::from_be_bytes),
    }
}

fn take_sized<'a>(code: u8, rest: &mut &'a [u8]) -> Result<&'a [u8], Malformed> {
    let length = take_size(code, rest)?;
    take_bytes(rest, length)
}

fn take_items<'a>(code: u8, rest: &mut &'a [u8]) -> Result<Items<'a>, Malformed> {
    let mut bytes = take_sized(code, rest)?;
    let count = take_size(code, &mut bytes)?;
    let start = bytes;
    // Some encoders omit the constructor of an empty array.
    let has_constructor = code >= ARRAY8 && !bytes.is_empty();
    if has_constructor && take_fixed::<1>(&mut bytes)? == [DESCRIBED] {
        take_descriptor(&mut bytes)?;
        take_fixed::<1>(&mut bytes)?;
    }
    Ok(Items { count, constructor: consumed(start, bytes), bytes })
}

/// Reads the data that follows a format code (§1.6).
fn take_data<'a>(code: u8, rest: &mut &'a [u8]) -> Result<Value<'a>, Malformed> {
    Ok(match code {
        // These codes have no data.
        0x40 => Value::Null,
        0x41 | 0x42 => Value::Bool(code == 0x41),
        0x43 => Value::U32(0),
        0x44 => Value::U64(0),
        0x45 => Value::List(Items::default()),

        // These have a fixed width.
        0x50 => Value::U8(u8::from_be_bytes(take_fixed(rest)?)),
        0x51 => Value::I8(i8::from_be_bytes(take_fixed(rest)?)),
        0x52 => Value::U32(u8::from_be_bytes(take_fixed(rest)?).into()),
        0x53 => Value::U64(u8::from_be_bytes(take_fixed(rest)?).into()),
        0x54 => Value::I32(i8::from_be_bytes(take_fixed(rest)?).into()),
        0x55 => Value::I64(i8::from_be_bytes(take_fixed(rest)?).into()),
        0x56 => Value::Bool(take_fixed::<1>(rest)? != [0]),
        0x60 => Value::U16(u16::from_be_bytes(take_fixed(rest)?)),
        0x61 => Value::I16(i16::from_be_bytes(take_fixed(rest)?)),
        0x70 => Value::U32(u32::from_be_bytes(take_fixed(rest)?)),
        0x71 => Value::I32(i32::from_be_bytes(take_fixed(rest)?)),
        0x72 => Value::F32(f32::from_be_bytes(take_fixed(rest)?)),
        0x73 | 0x74 => Value::Other(code, take_bytes(rest, 4)?),
        0x80 => Value::U64(u64::from_be_bytes(take_fixed(rest)?)),
        0x81 => Value::I64(i64::from_be_bytes(take_fixed(rest)?)),
        0x82 => Value::F64(f64::from_be_bytes(take_fixed(rest)?)),
        0x83 => Value::Timestamp(i64::from_be_bytes(take_fixed(rest)?)),
        0x84 => Value::Other(code, take_bytes(rest, 8)?),
        0x94 => Value::Other(code, take_bytes(rest, 16)?),
        0x98 => Value::Uuid(take_fixed(rest)?),

        // These start with a size of one or four bytes.
        0xa0 | 0xb0 => Value::Binary(take_sized(code, rest)?),
        0xa1 | STRING32 => Value::String(take_sized(code, rest)?),
        SYMBOL8 | SYMBOL32 => Value::Symbol(take_sized(code, rest)?),
        LIST8 | LIST32 => Value::List(take_items(code, rest)?),
        0xc1 | MAP32 => Value::Map(take_items(code, rest)?),
        ARRAY8 | ARRAY32 => Value::Array(take_items(code, rest)?),
        _ => return Err(Malformed("a value has an unknown type code")),
    })
}

impl<'a> Value<'a> {
    /// Returns a string if the bytes are UTF-8, and otherwise a binary value.
    pub fn text_or_binary(bytes: &'a [u8]) -> Self {
        if std::str::from_utf8(bytes).is_ok() { Self::String(bytes) } else { Self::Binary(bytes) }
    }

    /// Returns the bytes of a string or a symbol.
    pub fn as_text(self) -> Option<&'a [u8]> {
        if let Self::String(text) | Self::Symbol(text) = self { Some(text) } else { None }
    }

    /// Returns the bytes of a string, a symbol or a binary value.
    pub fn as_bytes(self) -> Option<&'a [u8]> {
        if let Self::Binary(bytes) = self { Some(bytes) } else { self.as_text() }
    }

    /// Returns an integer of any width, or a timestamp.
    #[expect(clippy::wildcard_enum_match_arm, reason = "the other types are not integers")]
    pub fn as_i64(self) -> Option<i64> {
        match self {
            Self::U8(number) => Some(number.into()),
            Self::U16(number) => Some(number.into()),
            Self::U32(number) => Some(number.into()),
            Self::U64(number) => number.try_into().ok(),
            Self::I8(number) => Some(number.into()),
            Self::I16(number) => Some(number.into()),
            Self::I32(number) => Some(number.into()),
            Self::I64(number) | Self::Timestamp(number) => Some(number),
            _ => None,
        }
    }

    /// Like [`Self::as_i64`], for a number that is not negative.
    pub fn as_u64(self) -> Option<u64> {
        if let Self::U64(number) = self { Some(number) } else { self.as_i64()?.try_into().ok() }
    }

    /// Appends the format code (§1.6) and the data of the value.
    pub fn put(self, out: &mut BytesMut) {
        let mut coded = |code: u8, data: &[u8]| {
            out.put_u8(code);
            out.put_slice(data);
        };

        match self {
            Self::Null => out.put_u8(0x40),
            Self::Bool(flag) => out.put_u8(if flag { 0x41 } else { 0x42 }),
            Self::U8(number) => coded(0x50, &[number]),
            Self::U16(number) => coded(0x60, &number.to_be_bytes()),
            Self::U32(0) => out.put_u8(0x43),
            Self::U32(number) => coded(0x70, &number.to_be_bytes()),
            Self::U64(number) => coded(0x80, &number.to_be_bytes()),
            Self::I8(number) => coded(0x51, &number.to_be_bytes()),
            Self::I16(number) => coded(0x61, &number.to_be_bytes()),
            Self::I32(number) => coded(0x71, &number.to_be_bytes()),
            Self::I64(number) => coded(0x81, &number.to_be_bytes()),
            Self::F32(number) => coded(0x72, &number.to_be_bytes()),
            Self::F64(number) => coded(0x82, &number.to_be_bytes()),
            Self::Timestamp(ms) => coded(0x83, &ms.to_be_bytes()),
            Self::Uuid(bytes) => coded(0x98, &bytes),
            Self::Other(code, data) => coded(code, data),
            Self::Binary(bytes) => put_sized(out, 0xa0, bytes),
            Self::String(bytes) => put_sized(out, 0xa1, bytes),
            Self::Symbol(bytes) => put_sized(out, SYMBOL8, bytes),
            Self::List(items) => put_items(out, LIST32, items),
            Self::Map(items) => put_items(out, MAP32, items),
            Self::Array(items) => put_items(out, ARRAY32, items),
            Self::Described(descriptor, value) => {
                coded(DESCRIBED, descriptor);
                out.put_slice(value);
            }
        }
    }
}

/// Converts a length. The limits on messages keep it far below the maximum.
pub fn wire_len(length: usize) -> u32 {
    u32::try_from(length).unwrap_or(u32::MAX)
}

/// Writes a code and a size. `code` is that of the form whose size has one byte.
pub(crate) fn put_size(out: &mut BytesMut, code: u8, length: usize) {
    if let Ok(length) = u8::try_from(length) {
        out.put_slice(&[code, length]);
    } else {
        out.put_u8(code | 0x10);
        out.put_u32(wire_len(length));
    }
}

fn put_sized(out: &mut BytesMut, code: u8, bytes: &[u8]) {
    put_size(out, code, bytes.len());
    out.put_slice(bytes);
}

fn put_items(out: &mut BytesMut, code: u8, items: Items<'_>) {
    out.put_u8(code);
    items.put(out);
}

/// Starts a described value of one of the specification's types.
pub fn put_descriptor(out: &mut BytesMut, descriptor: u8) {
    out.put_slice(&[DESCRIBED, 0x53, descriptor]);
}

/// Writes a list.
pub fn put_list(out: &mut BytesMut, fields: &[Value<'_>]) {
    out.put_slice(&[LIST32, 0, 0, 0, 0]);
    let start = out.len();
    out.put_u32(wire_len(fields.len()));
    fields.iter().for_each(|field| field.put(out));
    let size = wire_len(out.len() - start);
    out[start - 4..start].copy_from_slice(&size.to_be_bytes());
}

/// Collects the items of a list, a map or an array.
#[derive(Debug, Default)]
pub struct Writer {
    count: u32,
    constructor: &'static [u8],
    bytes: BytesMut,
}

impl Writer {
    /// Creates a list or a map with room for this many bytes.
    pub fn with_capacity(bytes: usize) -> Self {
        Self { bytes: BytesMut::with_capacity(bytes), ..Self::default() }
    }

    /// Creates a complete array of strings.
    pub fn strings<'a>(texts: impl IntoIterator<Item = &'a str>) -> Self {
        let mut array = Self { constructor: &[STRING32], ..Self::default() };
        for text in texts {
            array.count += 1;
            array.bytes.put_u32(wire_len(text.len()));
            array.bytes.put_slice(text.as_bytes());
        }
        array
    }

    /// Creates a complete array of maps.
    pub fn maps(maps: impl IntoIterator<Item = Self>) -> Self {
        let mut array = Self { constructor: &[MAP32], ..Self::default() };
        for map in maps {
            array.count += 1;
            map.items().put(&mut array.bytes);
        }
        array
    }

    /// Adds an item to a list.
    pub fn push(&mut self, value: Value<'_>) {
        self.count += 1;
        value.put(&mut self.bytes);
    }

    /// Adds an entry to a map.
    pub fn insert(&mut self, key: Value<'_>, value: Value<'_>) {
        self.push(key);
        self.push(value);
    }

    /// Returns the items so far.
    pub fn items(&self) -> Items<'_> {
        Items { count: self.count, constructor: self.constructor, bytes: &self.bytes }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn check_bounds_the_nesting_of_lists_and_descriptors() {
        let lists = |depth| {
            (0..depth).fold(BytesMut::from(&[0x40][..]), |inner, _| {
                let mut outer = BytesMut::new();
                put_list(&mut outer, &[take(&mut &inner[..]).unwrap()]);
                outer
            })
        };
        assert!(check(&lists(DEPTH_MAX)).is_ok());
        assert!(check(&lists(DEPTH_MAX + 1)).is_err());
        assert!(check(&[b"\x00\x44".repeat(50_000), vec![0x40]].concat()).is_err());
        assert!(check(&vec![0; 100_000]).is_err());
    }

    #[test]
    fn library_does_not_decode_a_binary_value_that_follows_an_empty_array() {
        // The library would read the array's constructor and the next two bytes as a list of one item.
        let list = b"\xc0\x08\x02\xe0\x02\x00\xc0\xa0\x01\x45";
        let decoded: Vec<serde_amqp::Value> =
            serde_amqp::from_slice(&for_library(list).unwrap()).unwrap();
        assert!(matches!(decoded[..], [serde_amqp::Value::Null, serde_amqp::Value::Binary(_)]));
    }

    #[test]
    fn library_does_not_decode_more_values_than_the_limit() {
        let nulls = |count| {
            let mut list = BytesMut::new();
            put_list(&mut list, &vec![Value::Null; count]);
            list
        };
        assert!(for_library(&nulls(DECODED_VALUES_MAX - 1)).is_ok());
        assert!(for_library(&nulls(DECODED_VALUES_MAX)).is_err());
    }

    #[test]
    fn check_rejects_counts_that_do_not_match_the_size() {
        assert_eq!(check(b"\xe0\x02\x09\x40rest"), Ok(4));
        for bytes in [
            &b"\xf0\0\0\0\x05\xff\xff\xff\xff\x40"[..],
            b"\xe0\x08\x02\xe0\x02\xff\x40\x02\xff\x40",
            b"\xc0\x03\x01\x40\x40",
            b"\xc0\x02\x02\x40",
            b"\xc1\x02\x01\x40",
        ] {
            assert!(check(bytes).is_err(), "{bytes:x?}");
        }
    }
}
