//! Splits a message into its sections without decoding its body (AMQP 1.0 §3.2).
//!
//! ```text
//!                                           |<----------- bare message ----------->|
//! header, delivery and message annotations, properties, application properties, body, footer
//! ```

use bytes::BytesMut;

use crate::value::{self, Items, Malformed, Value};

/// The kinds of sections with their descriptors, in the order in which a message has them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[expect(missing_docs, reason = "the variants have the names of the specification")]
pub enum Section {
    Header = 0x70,
    DeliveryAnnotations,
    MessageAnnotations,
    Properties,
    ApplicationProperties,
    Data,
    AmqpSequence,
    AmqpValue,
    Footer,
}

const SYMBOLS: [(Section, &[u8]); 9] = [
    (Section::Header, b"amqp:header:list"),
    (Section::DeliveryAnnotations, b"amqp:delivery-annotations:map"),
    (Section::MessageAnnotations, b"amqp:message-annotations:map"),
    (Section::Properties, b"amqp:properties:list"),
    (Section::ApplicationProperties, b"amqp:application-properties:map"),
    (Section::Data, b"amqp:data:binary"),
    (Section::AmqpSequence, b"amqp:amqp-sequence:list"),
    (Section::AmqpValue, b"amqp:amqp-value:*"),
    (Section::Footer, b"amqp:footer:map"),
];

/// The maximum total size of the sections other than the body.
const METADATA_BYTES_MAX: usize = 128 << 10;

impl Section {
    fn of(mut descriptor: &[u8]) -> Option<Self> {
        let descriptor = value::take(&mut descriptor).ok()?;
        let found = if let Value::U64(code) = descriptor {
            SYMBOLS.iter().find(|(section, _)| *section as u64 == code)
        } else {
            SYMBOLS.iter().find(|(_, symbol)| descriptor == Value::Symbol(symbol))
        };
        found.map(|(section, _)| *section)
    }

    fn is_body(self) -> bool {
        matches!(self, Self::Data | Self::AmqpSequence | Self::AmqpValue)
    }

    fn can_follow(self, last: Self) -> bool {
        if self.is_body() && last.is_body() {
            return self == last && self != Self::AmqpValue;
        }
        self > last
    }

    /// Writes a section with its content.
    pub fn put(self, out: &mut BytesMut, content: Value<'_>) {
        value::put_descriptor(out, self as u8);
        content.put(out);
    }

    /// Writes a section whose content is a list of fields.
    pub fn put_fields(self, out: &mut BytesMut, fields: &[Value<'_>]) {
        let count = fields.iter().rposition(|field| !matches!(field, Value::Null));
        value::put_descriptor(out, self as u8);
        value::put_list(out, &fields[..count.map_or(0, |last| last + 1)]);
    }
}

/// Starts a body of `length` bytes, which is a string value or a `data` section.
pub fn put_body_start(out: &mut BytesMut, is_text: bool, length: usize) {
    let (section, code) = if is_text { (Section::AmqpValue, 0xa1) } else { (Section::Data, 0xa0) };
    value::put_descriptor(out, section as u8);
    value::put_size(out, code, length);
}

/// The positions of the fields in the properties section.
#[derive(Clone, Copy, Debug)]
#[expect(missing_docs, reason = "the variants have the names of the specification")]
pub enum Property {
    MessageId,
    UserId,
    To,
    Subject,
    ReplyTo,
    CorrelationId,
    ContentType,
    ContentEncoding,
    AbsoluteExpiryTime,
    CreationTime,
    GroupId,
    GroupSequence,
    ReplyToGroupId,
}

/// The fields of the properties section. An absent field is null.
#[derive(Clone, Debug, Default)]
pub struct Properties<'a>(pub [Value<'a>; 13]);

impl<'a> Properties<'a> {
    /// Returns a field.
    pub fn get(&self, field: Property) -> Value<'a> {
        self.0[field as usize]
    }

    /// Sets a field.
    pub fn set(&mut self, field: Property, value: impl Into<Option<Value<'a>>>) {
        self.0[field as usize] = value.into().unwrap_or_default();
    }
}

/// The meaning of [`Sections::payload`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum BodyForm {
    /// The content of one `data` section or of a binary value. A null or absent body is empty.
    #[default]
    Binary,
    /// The content of a string value.
    Text,
    /// The encoded sections of any other body.
    Encoded,
}

/// The sections of a message. The delivery annotations are meant for one hop and are left out.
#[derive(Clone, Debug, Default)]
pub struct Sections<'a> {
    /// Whether the header asks to store the message.
    pub durable: bool,
    /// The priority in the header.
    pub priority: Option<u8>,
    /// The time-to-live in the header.
    pub ttl_ms: Option<u64>,
    /// The message annotations.
    pub annotations: Items<'a>,
    /// The properties.
    pub properties: Properties<'a>,
    /// The application properties.
    pub application_properties: Items<'a>,
    /// The bytes of the bare message that precede the payload.
    pub before_payload: &'a [u8],
    /// The remaining bytes of the bare message.
    pub payload: &'a [u8],
    /// The meaning of the payload.
    pub form: BodyForm,
    /// The encoded footer section, or nothing.
    pub footer: &'a [u8],
    value: Option<&'a [u8]>,
}

impl<'a> Sections<'a> {
    /// Splits a complete message, and validates the sections other than the body.
    ///
    /// # Errors
    ///
    /// Fails if a section is malformed, unknown, out of order or too large.
    pub fn parse(message: &'a [u8]) -> Result<Self, Malformed> {
        let mut this = Self::default();
        let mut rest = message;
        let mut previous = None;
        // The bare message (§3.2) consists of the properties, the application properties and the
        // body. It follows the header and the annotations.
        let mut bare_start = 0;
        let mut body_bytes = 0;
        let mut payload_bytes = 0;

        while !rest.is_empty() {
            let start = message.len() - rest.len();
            let Value::Described(descriptor, encoded) = value::take(&mut rest)? else {
                return Err(Malformed("a message has a value that is not a section"));
            };
            let end = message.len() - rest.len();
            let section = Section::of(descriptor).ok_or(Malformed("a section is unknown"))?;
            if previous.is_some_and(|previous| !section.can_follow(previous)) {
                return Err(Malformed("the sections of a message are out of order"));
            }
            previous = Some(section);

            if section.is_body() {
                let is_first = body_bytes == 0;
                body_bytes += end - start;
                // If the body is a single section with bytes or text, the payload is its content.
                // Otherwise the payload consists of all body sections in their encoded form.
                let (form, length) = match this.read_body(section, encoded)? {
                    Some(form_and_length) if is_first => form_and_length,
                    Some(_) | None => (BodyForm::Encoded, body_bytes),
                };
                this.form = form;
                payload_bytes = length;
                continue;
            }

            let metadata_bytes = end - body_bytes;
            if metadata_bytes > METADATA_BYTES_MAX {
                return Err(Malformed("the sections other than the body exceed 128 KiB"));
            }
            this.read_metadata(section, encoded)?;
            if section < Section::Properties {
                bare_start = end;
            } else if section == Section::Footer {
                this.footer = &message[start..end];
            }
        }

        // The payload is the end of the bare message.
        let bare = &message[bare_start..message.len() - this.footer.len()];
        let (before_payload, payload) = bare.split_at(bare.len() - payload_bytes);
        Ok(Self { before_payload, payload, ..this })
    }

    /// Returns the form and the length of the payload, if the section ends with plain bytes.
    fn read_body(
        &mut self,
        section: Section,
        mut encoded: &'a [u8],
    ) -> Result<Option<(BodyForm, usize)>, Malformed> {
        self.value = (section == Section::AmqpValue).then_some(encoded);
        Ok(match (section, value::take(&mut encoded)?) {
            (Section::Data | Section::AmqpValue, Value::Binary(bytes)) => {
                Some((BodyForm::Binary, bytes.len()))
            }
            (Section::AmqpValue, Value::String(text)) => Some((BodyForm::Text, text.len())),
            (_, Value::Null) => Some((BodyForm::Binary, 0)),
            (Section::AmqpValue, _) | (Section::AmqpSequence, Value::List(_)) => None,
            _ => return Err(Malformed("a body section has the wrong type")),
        })
    }

    fn read_metadata(&mut self, section: Section, mut encoded: &'a [u8]) -> Result<(), Malformed> {
        value::check(encoded)?;
        match (section, value::take(&mut encoded)?) {
            (Section::Header, Value::List(mut fields)) => {
                self.durable = matches!(fields.next(), Some(Value::Bool(true)));
                self.priority = fields.next().and_then(|field| field.as_u64()?.try_into().ok());
                self.ttl_ms = fields.next().and_then(Value::as_u64);
            }
            (Section::MessageAnnotations, Value::Map(map)) => self.annotations = map,
            (Section::Properties, Value::List(fields)) => {
                self.properties.0.iter_mut().zip(fields).for_each(|(slot, field)| *slot = field);
            }
            (Section::ApplicationProperties, Value::Map(map)) => self.application_properties = map,
            (Section::DeliveryAnnotations | Section::Footer, Value::Map(_)) | (_, Value::Null) => {}
            _ => return Err(Malformed("a section has the wrong type")),
        }
        Ok(())
    }

    /// Returns the address in the field `to`.
    pub fn to(&self) -> Option<&'a [u8]> {
        self.properties.get(Property::To).as_text()
    }

    /// Returns the field `subject`.
    pub fn subject(&self) -> Option<&'a [u8]> {
        self.properties.get(Property::Subject).as_text()
    }

    /// Returns a message annotation.
    pub fn annotation(&self, name: &str) -> Option<Value<'a>> {
        self.annotations.get(name)
    }

    /// Returns the encoded content of an `amqp-value` body that is meant for the server, if it has
    /// at most 128 KiB and passes [`value::check`].
    pub fn body_value(&self) -> Option<&'a [u8]> {
        self.value.filter(|value| value.len() <= METADATA_BYTES_MAX && value::check(value).is_ok())
    }
}
