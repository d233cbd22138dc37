//! A text form of AMQP values, in which the tests write frames and messages.
//!
//! ```text
//! null true 'string' "it's" :symbol b'binary' 0x00ff   [list]  <:array :of :symbols>  {key value}
//! 7 (a uint)  7u8  7i64  1.5f64  7ms (a timestamp)  7uuid
//! detach(handle=0 closed=true)                  a described list; null and false are not shown
//! @value 'a'   @:name 'a'                       any other described value
//! ```

use amqp10_codec::value::{Items, Value, put_descriptor, take};
use bytes::{BufMut, BytesMut};

/// The descriptors, each with its name and the names of its fields. A field `_` is never shown.
const TYPES: &[(u8, &str)] = &[
    (0x10, "open container hostname max-frame channel-max idle _ _ offered desired properties"),
    (0x11, "begin remote-channel next-outgoing window outgoing-window handle-max"),
    (
        0x12,
        "attach name handle receiver send-mode receive-mode source target unsettled _ count \
         max-size offered desired properties",
    ),
    (
        0x13,
        "flow next-incoming window next-outgoing outgoing-window handle count credit _ drain echo \
         properties",
    ),
    (0x14, "transfer handle id _ format settled more _ state _ aborted"),
    (0x15, "disposition receiver first last settled state"),
    (0x16, "detach handle closed error"),
    (0x17, "end error"),
    (0x18, "close error"),
    (0x1d, "error"),
    (0x23, "received section offset"),
    (0x24, "accepted"),
    (0x25, "rejected error"),
    (0x26, "released"),
    (0x27, "modified failed undeliverable annotations"),
    (0x28, "source address durable _ _ dynamic _ mode filter default-outcome _ capabilities"),
    (0x29, "target address durable _ _ dynamic _ capabilities"),
    (0x30, "coordinator capabilities"),
    (0x31, "declare global-id"),
    (0x32, "discharge id fail"),
    (0x33, "declared id"),
    (0x34, "transactional id outcome"),
    (0x40, "sasl-mechanisms names"),
    (0x41, "sasl-init mechanism response"),
    (0x44, "sasl-outcome code"),
    (0x70, "header durable priority ttl first failures"),
    (0x72, "annotations"),
    (
        0x73,
        "properties id user to subject reply-to correlation type encoding expiry created group \
         sequence reply-group",
    ),
    (0x74, "application"),
    (0x75, "data"),
    (0x77, "value"),
    (0x78, "footer"),
];

/// Encodes a sequence of values.
pub fn encode(text: &str) -> BytesMut {
    let mut parser = Parser(text);
    let mut out = BytesMut::new();
    while !parser.0.trim_start().is_empty() {
        out.put(parser.value());
    }
    out
}

fn type_named(name: &str) -> (u8, Vec<&'static str>) {
    let found = TYPES.iter().find(|(_, names)| names.split(' ').next() == Some(name));
    let (code, names) = found.expect(name);
    (*code, names.split(' ').skip(1).collect())
}

fn put_compound(out: &mut BytesMut, code: u8, items: &[BytesMut]) {
    let bytes = items.concat();
    out.put_u8(code);
    out.put_u32(4 + bytes.len() as u32);
    out.put_u32(items.len() as u32);
    out.put_slice(&bytes);
}

struct Parser<'a>(&'a str);

impl<'a> Parser<'a> {
    fn skip(&mut self, prefix: &str) -> bool {
        self.0 = self.0.trim_start();
        let Some(rest) = self.0.strip_prefix(prefix) else { return false };
        self.0 = rest;
        true
    }

    fn word(&mut self) -> &'a str {
        let end = self.0.find([' ', '\n', '(', ')', ']', '}', '=']).unwrap_or(self.0.len());
        let (word, rest) = self.0.split_at(end);
        self.0 = rest;
        word
    }

    fn quoted(&mut self, quote: char) -> &'a [u8] {
        let (text, rest) = self.0.split_once(quote).unwrap();
        self.0 = rest;
        text.as_bytes()
    }

    fn items(&mut self, end: &str) -> Vec<BytesMut> {
        let mut items = Vec::new();
        while !self.skip(end) {
            items.push(self.value());
        }
        items
    }

    fn value(&mut self) -> BytesMut {
        let mut out = BytesMut::new();
        if self.skip("'") {
            Value::String(self.quoted('\'')).put(&mut out);
        } else if self.skip("\"") {
            Value::String(self.quoted('"')).put(&mut out);
        } else if self.skip("b'") {
            Value::Binary(self.quoted('\'')).put(&mut out);
        } else if self.skip("0x") {
            let digits = self.word();
            let bytes = u64::from_str_radix(digits, 16).unwrap().to_be_bytes();
            Value::Binary(&bytes[8 - digits.len() / 2..]).put(&mut out);
        } else if self.skip(":") {
            Value::Symbol(self.word().as_bytes()).put(&mut out);
        } else if self.skip("[") {
            put_compound(&mut out, 0xd0, &self.items("]"));
        } else if self.skip("{") {
            put_compound(&mut out, 0xd1, &self.items("}"));
        } else if self.skip("<") {
            self.put_symbols(&mut out);
        } else if self.skip("@:") {
            out.put_u8(0);
            Value::Symbol(self.word().as_bytes()).put(&mut out);
            out.put(self.value());
        } else if self.skip("@") {
            put_descriptor(&mut out, type_named(self.word()).0);
            out.put(self.value());
        } else {
            let word = self.word();
            match self.skip("(") {
                true => self.put_fields(&mut out, word),
                false => scalar(word).put(&mut out),
            }
        }
        out
    }

    fn put_symbols(&mut self, out: &mut BytesMut) {
        let (names, rest) = self.0.split_once('>').unwrap();
        self.0 = rest;

        let mut items: Vec<_> = names.split(' ').map(encode).collect();
        // The items of an array share the constructor of the first one.
        items[1..].iter_mut().for_each(|item| drop(item.split_to(1)));
        put_compound(out, 0xf0, &items);
    }

    /// A repeated field replaces the earlier one, so that a test can override a default.
    fn put_fields(&mut self, out: &mut BytesMut, name: &str) {
        let (code, names) = type_named(name);
        let mut fields = Vec::new();
        while !self.skip(")") {
            let field = self.word();
            let at = names.iter().position(|name| *name == field).expect(field);
            assert!(self.skip("="), "{field} has no value");
            fields.resize(fields.len().max(at + 1), encode("null"));
            fields[at] = self.value();
        }

        put_descriptor(out, code);
        put_compound(out, 0xd0, &fields);
    }
}

fn scalar(word: &str) -> Value<'static> {
    let (digits, suffix) = word.split_at(word.find(char::is_alphabetic).unwrap_or(word.len()));
    let number = || digits.parse::<i128>().expect(word);
    match suffix {
        "null" => Value::Null,
        "true" | "false" => Value::Bool(suffix == "true"),
        "" => Value::U32(number() as u32),
        "u8" => Value::U8(number() as u8),
        "u16" => Value::U16(number() as u16),
        "u64" => Value::U64(number() as u64),
        "i8" => Value::I8(number() as i8),
        "i16" => Value::I16(number() as i16),
        "i32" => Value::I32(number() as i32),
        "i64" => Value::I64(number() as i64),
        "f32" => Value::F32(digits.parse().unwrap()),
        "f64" => Value::F64(digits.parse().unwrap()),
        "infinity" => Value::F64(f64::INFINITY),
        "ms" => Value::Timestamp(number() as i64),
        "uuid" => Value::Uuid(number().to_be_bytes()),
        _ => panic!("{word} is not a value"),
    }
}

/// Returns the text of a sequence of encoded values.
pub fn decode(mut bytes: &[u8]) -> String {
    let mut values = Vec::new();
    while !bytes.is_empty() {
        values.push(show(take(&mut bytes).unwrap()));
    }
    values.join(" ")
}

pub fn show(value: Value<'_>) -> String {
    let joined = |items: Items<'_>| items.map(show).collect::<Vec<_>>().join(" ");
    match value {
        Value::Null => "null".to_owned(),
        Value::Bool(flag) => flag.to_string(),
        Value::U8(number) => format!("{number}u8"),
        Value::U16(number) => format!("{number}u16"),
        Value::U32(number) => number.to_string(),
        Value::U64(number) => format!("{number}u64"),
        Value::I8(number) => format!("{number}i8"),
        Value::I16(number) => format!("{number}i16"),
        Value::I32(number) => format!("{number}i32"),
        Value::I64(number) => format!("{number}i64"),
        Value::F32(number) => format!("{number}f32"),
        Value::F64(number) => format!("{number}f64"),
        Value::Timestamp(ms) => format!("{ms}ms"),
        Value::Uuid(bytes) => format!("{}uuid", i128::from_be_bytes(bytes)),
        Value::Binary(bytes) if bytes.iter().all(u8::is_ascii_graphic) => {
            format!("b'{}'", bytes.escape_ascii())
        }
        Value::Binary(bytes) | Value::Other(_, bytes) => {
            bytes.iter().fold("0x".to_owned(), |text, byte| format!("{text}{byte:02x}"))
        }
        Value::String(text) => format!("'{}'", String::from_utf8_lossy(text)),
        Value::Symbol(text) => format!(":{}", text.escape_ascii()),
        Value::List(items) => format!("[{}]", joined(items)),
        Value::Map(items) => format!("{{{}}}", joined(items)),
        Value::Array(items) => format!("<{}>", joined(items)),
        Value::Described(mut descriptor, mut inner) => {
            show_described(take(&mut descriptor).unwrap(), take(&mut inner).unwrap())
        }
    }
}

fn show_described(descriptor: Value<'_>, inner: Value<'_>) -> String {
    let known = TYPES.iter().find(|(code, _)| descriptor == Value::U64((*code).into()));
    let Some((_, names)) = known else { return format!("@{} {}", show(descriptor), show(inner)) };
    let mut names = names.split(' ');
    let name = names.next().unwrap();
    let mut items = match inner {
        Value::List(items) if name != "value" => items,
        _ => return format!("@{name} {}", show(inner)),
    };
    // An error is shown as its condition, and the flow of a link without the state of its session.
    if name == "error" {
        return show(items.next().unwrap());
    }
    let mut fields: Vec<_> = names.zip(items).collect();
    if name == "flow" && fields[4].1 != Value::Null {
        fields.drain(..4);
    }

    fields.retain(|field| !matches!(field, ("_", _) | (_, Value::Null | Value::Bool(false))));
    let fields: Vec<_> =
        fields.iter().map(|(name, value)| format!("{name}={}", show(*value))).collect();
    format!("{name}({})", fields.join(" "))
}

/// Returns the text between the first `start` and the following `end`.
#[track_caller]
pub fn between(text: &str, start: &str, end: &str) -> String {
    let (_, rest) = text.split_once(start).expect(text);
    rest.split_once(end).expect(text).0.to_owned()
}

#[track_caller]
pub fn assert_has(text: &str, part: &str) {
    assert!(text.contains(part), "\n{text}\nlacks\n{part}");
}
