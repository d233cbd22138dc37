//! Converts between a [`Record`] and the tail of a stored record: its key, value and headers in
//! record batch v2 encoding.
//!
//! Properties are stored in reserved headers whose names begin with `robust.`. These headers are
//! trusted only in batches that the broker built, never in a client's batch.
//!
//! ```text
//! tail = [key length: varint][key][value length: varint][value][headers: varint]
//!        ([name length: varint][name][value length: varint][value])*      -1 = null
//! ```

use std::sync::Arc;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use model::fields::SourceProtocol;
use model::record::{
    Address, DEATHS_MAX, DeadLetterReason, Death, DeliveryGuarantee, Exchange, Header, Properties,
    QueueTtl, RawProperties, Record, Sender,
};
use model::render;
use model::subject::Subject;

use crate::format::batch::{self, BatchError, BatchHeader, BuiltBy, RecordView};

/// Names of the reserved headers.
mod name {
    pub(super) const PREFIX: &[u8] = b"robust.";
    /// The prefix that is added to a publisher's header whose name starts with [`PREFIX`].
    pub(super) const ESCAPE: &[u8] = b"robust.user.";
    pub(super) const CONTENT_TYPE: &[u8] = b"robust.content-type";
    pub(super) const REPLY_TO: &[u8] = b"robust.reply-to";
    pub(super) const REPLY_EXCHANGE: &[u8] = b"robust.reply-space";
    pub(super) const REPLY_QUEUE: &[u8] = b"robust.reply-queue";
    pub(super) const CORRELATION: &[u8] = b"robust.correlation";
    pub(super) const EXPIRES: &[u8] = b"robust.expires-at-ms";
    pub(super) const MESSAGE_ID: &[u8] = b"robust.message-id";
    pub(super) const PRIORITY: &[u8] = b"robust.priority";
    pub(super) const TEXT: &[u8] = b"robust.text";
    pub(super) const RAW_PROPERTIES: &[u8] = b"robust.native";
    /// The queue TTL: the arrival time on the engine clock and the per-message TTL.
    pub(super) const QUEUE_TTL: &[u8] = b"robust.lifetime-ms";
    /// One entry of the dead-letter history. The header is repeated for each entry.
    pub(super) const DEATH: &[u8] = b"robust.death";
    pub(super) const SCHEDULE_AUTHOR: &[u8] = b"robust.schedule-author";
    pub(super) const PUBLISHED_SUBJECT: &[u8] = b"robust.published-subject";
    pub(super) const SENDER_CLIENT: &[u8] = b"robust.client-id";
    /// The user of the sender, unless it is anonymous.
    pub(super) const SENDER_USER: &[u8] = b"robust.user-name";
    /// Marks the will of the sender.
    pub(super) const SENDER_WILL: &[u8] = b"robust.last-will";
    /// Bit flags for the delivery guarantee, the retain flag and the presence of a key.
    pub(super) const FLAGS: &[u8] = b"robust.flags";
    /// The exchange, unless it is the shared one.
    pub(super) const EXCHANGE: &[u8] = b"robust.space";
    /// The queue, if the message was published directly to it.
    pub(super) const QUEUE: &[u8] = b"robust.queue";
}

const FLAG_EXACTLY_ONCE: u8 = 1;
const FLAG_RETAIN: u8 = 2;
const FLAG_OWN_KEY: u8 = 4;
const FLAG_AT_MOST_ONCE: u8 = 8;

/// Encodes the tail of a record that was published to `address`.
///
/// A record without a key is stored with its subject in dotted form, or its queue name, as the key.
pub fn encode(address: &Address, record: &Record) -> Bytes {
    let mut out = BytesMut::new();
    // Allocate the exact size, to avoid both reallocation and spare capacity.
    put_tail(&mut out, 0, None, address, record);
    out.freeze()
}

/// Like [`encode`], but splits the tail off `block`, so that many tails share one allocation. If
/// the tail does not fit, `block` is replaced by one of at least `block_bytes` bytes.
/// `dotted` is the subject of the address in dotted form, which the caller can reuse.
pub fn encode_in(
    block: &mut BytesMut,
    block_bytes: usize,
    dotted: &[u8],
    address: &Address,
    record: &Record,
) -> Bytes {
    put_tail(block, block_bytes, Some(dotted), address, record);
    block.split().freeze()
}

/// Encodes a tail into the empty buffer `out`. If the tail does not fit, `out` is replaced by a
/// buffer of at least `block_bytes`. `dotted` is the subject in dotted form, if the caller has it.
fn put_tail(
    out: &mut BytesMut,
    block_bytes: usize,
    dotted: Option<&[u8]>,
    address: &Address,
    record: &Record,
) {
    // A record without a key is stored with its queue name or subject as the key.
    let key = match (&record.key, address) {
        (Some(key), _) | (None, Address::Queue(key)) => Key::Given(key),
        (None, Address::Subject(_, subject)) => dotted.map_or(Key::Dotted(subject), Key::Given),
    };

    // The length is computed first, so that the tail needs at most one allocation.
    let mut header_count = record.headers.len();
    let mut length = 0;
    each_reserved(address, record, |name, value| {
        header_count += 1;
        length += bytes_length(Some(name)) + parts_length(value);
    });
    for header in &record.headers {
        length += parts_length(stored_name(header)) + bytes_length(header.value.as_deref());
    }
    let key_length = key.length();
    length += batch::varint_length(signed(key_length)) + key_length;
    length += bytes_length(record.value.as_deref());
    length += batch::varint_length(signed(header_count));
    if out.capacity() < length {
        *out = BytesMut::with_capacity(length.max(block_bytes));
    }

    put_length(out, key_length);
    key.put(out);
    put_bytes(out, record.value.as_deref());
    put_length(out, header_count);
    for header in &record.headers {
        put_parts(out, stored_name(header));
        put_bytes(out, header.value.as_deref());
    }
    each_reserved(address, record, |name, value| {
        put_bytes(out, Some(name));
        put_parts(out, value);
    });
    debug_assert_eq!(out.len(), length, "the computed length matches the encoding");
}

/// Returns the two parts of the stored name of a publisher's header. The name is escaped if it
/// could be read as a reserved header.
fn stored_name(header: &Header) -> [&[u8]; 2] {
    [if header.name.starts_with(name::PREFIX) { name::ESCAPE } else { b"" }, &header.name]
}

/// The stored key of a record.
enum Key<'a> {
    Given(&'a [u8]),
    Dotted(&'a Subject),
}

impl Key<'_> {
    fn length(&self) -> usize {
        match self {
            Self::Given(key) => key.len(),
            Self::Dotted(subject) => render::dotted::length(subject),
        }
    }

    fn put(&self, out: &mut BytesMut) {
        match self {
            Self::Given(key) => out.extend_from_slice(key),
            Self::Dotted(subject) => render::dotted::write(subject, out),
        }
    }
}

/// Calls `each` with the name and the two-part value of every reserved header of a record.
/// The stored value is the concatenation of the parts, which saves joining them in a buffer.
fn each_reserved(address: &Address, record: &Record, mut each: impl FnMut(&[u8], [&[u8]; 2])) {
    if let Some(properties) = &record.properties {
        each_property(properties, &mut each);
    }

    match address {
        Address::Subject(exchange, _) => {
            if let Some(exchange) = exchange.name() {
                each(name::EXCHANGE, [exchange.as_bytes(), b""]);
            }
        }
        Address::Queue(queue) => each(name::QUEUE, [queue, b""]),
    }

    let guarantee = match record.guarantee {
        DeliveryGuarantee::AtMostOnce => FLAG_AT_MOST_ONCE,
        DeliveryGuarantee::AtLeastOnce => 0,
        DeliveryGuarantee::ExactlyOnce => FLAG_EXACTLY_ONCE,
    };
    let retain = if record.retain { FLAG_RETAIN } else { 0 };
    let own_key = if record.key.is_some() { FLAG_OWN_KEY } else { 0 };
    let flags = guarantee | retain | own_key;
    if flags != 0 {
        each(name::FLAGS, [&[flags], b""]);
    }
}

/// Decodes the address and the record from a stored record of `subject`.
///
/// Reserved headers are interpreted only if the broker built the batch.
pub fn decode(subject: &Subject, view: &RecordView, built_by: BuiltBy) -> (Address, Record) {
    let mut record = Record {
        key: view.key.clone(),
        value: view.value.clone(),
        headers: Vec::new(),
        timestamp_ms: view.timestamp_ms,
        guarantee: DeliveryGuarantee::AtLeastOnce,
        retain: false,
        properties: None,
    };
    if built_by == BuiltBy::Client {
        copy_client_headers(view, &mut record);
        return (Address::shared(subject.clone()), record);
    }

    let mut reader = ReservedHeaders::default();
    split_headers(view, &mut reader, &mut record.headers);

    record.properties = reader.properties;
    if reader.flags & FLAG_OWN_KEY == 0 {
        // The stored key is only the subject or the queue name; see `encode`.
        record.key = None;
    }
    record.retain = reader.flags & FLAG_RETAIN != 0;
    record.guarantee = if reader.flags & FLAG_EXACTLY_ONCE != 0 {
        DeliveryGuarantee::ExactlyOnce
    } else if reader.flags & FLAG_AT_MOST_ONCE != 0 {
        DeliveryGuarantee::AtMostOnce
    } else {
        DeliveryGuarantee::AtLeastOnce
    };

    let address = match reader.queue {
        Some(queue) => Address::Queue(queue),
        None => Address::Subject(reader.exchange, subject.clone()),
    };
    (address, record)
}

/// Passes the reserved headers to `reserved`, and adds the others to `headers`, unescaped.
#[inline]
fn split_headers(view: &RecordView, reserved: &mut ReservedHeaders, headers: &mut Vec<Header>) {
    for (name, value) in &view.headers {
        if name.starts_with(name::ESCAPE) {
            let name = name.slice(name::ESCAPE.len()..);
            headers.push(Header { name, value: value.clone() });
        } else if let Some(value) = value
            && name.starts_with(name::PREFIX)
        {
            reserved.take(name, value);
        } else {
            headers.push(Header { name: name.clone(), value: value.clone() });
        }
    }
}

/// Copies all headers of a record in a client's batch. Two common ones also become properties.
#[inline]
fn copy_client_headers(view: &RecordView, record: &mut Record) {
    record.headers = view
        .headers
        .iter()
        .map(|(name, value)| Header { name: name.clone(), value: value.clone() })
        .collect();

    for header in &record.headers {
        let Some(value) = &header.value else { continue };
        if header.name.eq_ignore_ascii_case(b"content-type") {
            record.properties.get_or_insert_default().content_type = Some(value.clone());
        } else if header.name.eq_ignore_ascii_case(b"correlation-id") {
            record.properties.get_or_insert_default().correlation = Some(value.clone());
        }
    }
}

/// Rewrites a client's batch so that each record names the subject to which it was published. The
/// result counts as built by the broker, and keeps the keys, the producer fields and the codec.
///
/// # Errors
///
/// Returns [`BatchError::TooLarge`] if the added headers would exceed `added_bytes_max`, and another
/// [`BatchError`] if the batch cannot be decoded.
pub fn with_published_subject(
    sent: &Bytes,
    subject: &Subject,
    added_bytes_max: usize,
) -> Result<Bytes, BatchError> {
    let original = BatchHeader::decode(sent)?;
    let per_record = name::PUBLISHED_SUBJECT.len() + subject.as_bytes().len();
    if per_record.saturating_mul(original.count as usize) > added_bytes_max {
        return Err(BatchError::TooLarge(added_bytes_max));
    }

    let rewritten = batch::rewritten(sent, |view| {
        let (address, mut record) = decode(subject, view, BuiltBy::Client);
        record.properties_mut().published_subject = Some(subject.clone());

        // The result is trusted, so no header of the client may look like a reserved one.
        let escaped = |header: &Header| (stored_name(header).concat().into(), header.value.clone());
        view.headers = record.headers.iter().map(escaped).collect();
        each_reserved(&address, &record, |name, value| {
            view.headers.push((Bytes::copy_from_slice(name), Some(value.concat().into())));
        });
        // Every record is kept.
        true
    })?;

    let rewritten = rewritten.ok_or(BatchError::Count)?;
    let trusted = batch::as_broker_built(&rewritten, &BatchHeader::decode(&rewritten)?);
    Ok(batch::with_codec(trusted, original.codec()?))
}

/// The decoded reserved headers of a record in a broker-built batch.
#[derive(Default)]
struct ReservedHeaders {
    properties: Option<Box<Properties>>,
    flags: u8,
    exchange: Exchange,
    queue: Option<Bytes>,
    reply_exchange: Exchange,
}

impl ReservedHeaders {
    /// Decodes one reserved header. An unknown name is ignored.
    fn take(&mut self, name: &Bytes, value: &Bytes) {
        let number = || std::str::from_utf8(value).ok().and_then(|text| text.parse::<i64>().ok());
        let text = || std::str::from_utf8(value).unwrap_or_default();

        match &name[..] {
            name::FLAGS => self.flags = value.first().copied().unwrap_or_default(),
            name::EXCHANGE => self.exchange = Exchange::named(text()),
            name::QUEUE => self.queue = Some(value.clone()),
            name::REPLY_EXCHANGE => self.reply_exchange = Exchange::named(text()),
            name::CONTENT_TYPE => self.properties().content_type = Some(value.clone()),
            name::CORRELATION => self.properties().correlation = Some(value.clone()),
            name::MESSAGE_ID => self.properties().message_id = Some(value.clone()),
            name::SCHEDULE_AUTHOR => self.properties().schedule_author = Some(value.clone()),
            name::PUBLISHED_SUBJECT => {
                self.properties().published_subject = Subject::from_canonical(value.clone()).ok();
            }
            name::SENDER_CLIENT => self.sender().client = value.clone(),
            name::SENDER_USER => self.sender().user = value.clone(),
            name::SENDER_WILL => self.sender().is_will = true,
            name::EXPIRES => self.properties().expires_at_ms = number(),
            name::PRIORITY => {
                self.properties().priority = number().and_then(|n| u8::try_from(n).ok());
            }
            name::TEXT => self.properties().text = true,
            name::REPLY_QUEUE => self.properties().reply_to = Some(Address::Queue(value.clone())),
            name::REPLY_TO => {
                // The header with the exchange, if there is one, precedes this header.
                let exchange = std::mem::take(&mut self.reply_exchange);
                self.properties().reply_to =
                    render::dotted::parse(value).ok().map(|s| Address::Subject(exchange, s));
            }
            name::RAW_PROPERTIES => self.properties().raw = read_raw_properties(value),
            name::QUEUE_TTL => self.properties().queue_ttl = read_queue_ttl(text()),
            name::DEATH => {
                let deaths = &mut self.properties().deaths;
                if deaths.len() < DEATHS_MAX
                    && let Some(death) = death::read(value)
                {
                    deaths.push(death);
                }
            }
            _ => {}
        }
    }

    fn sender(&mut self) -> &mut Sender {
        Arc::make_mut(self.properties().sender.get_or_insert_default())
    }

    fn properties(&mut self) -> &mut Properties {
        self.properties.get_or_insert_with(Box::default)
    }
}

/// Calls `each` with the name and the two-part value of the header of every property that is set.
/// The stored value is the concatenation of the parts, which saves joining them in a buffer.
fn each_property(properties: &Properties, each: &mut impl FnMut(&[u8], [&[u8]; 2])) {
    let mut put = |name, value: Option<&[u8]>| {
        if let Some(value) = value {
            each(name, [value, b""]);
        }
    };
    put(name::CONTENT_TYPE, properties.content_type.as_deref());
    match &properties.reply_to {
        Some(Address::Subject(exchange, subject)) => {
            put(name::REPLY_EXCHANGE, exchange.name().map(str::as_bytes));
            put(name::REPLY_TO, Some(&render::dotted::to_bytes(subject)));
        }
        Some(Address::Queue(queue)) => put(name::REPLY_QUEUE, Some(queue)),
        None => {}
    }

    put(name::CORRELATION, properties.correlation.as_deref());
    if let Some(at) = properties.expires_at_ms {
        put(name::EXPIRES, Some(at.to_string().as_bytes()));
    }
    put(name::MESSAGE_ID, properties.message_id.as_deref());
    if let Some(priority) = properties.priority {
        put(name::PRIORITY, Some(priority.to_string().as_bytes()));
    }

    put(name::SCHEDULE_AUTHOR, properties.schedule_author.as_deref());
    put(name::PUBLISHED_SUBJECT, properties.published_subject.as_ref().map(Subject::as_bytes));
    if let Some(Sender { client, user, is_will }) = properties.sender.as_deref() {
        put(name::SENDER_CLIENT, Some(client));
        if !user.is_empty() {
            put(name::SENDER_USER, Some(&user[..]));
        }
        if *is_will {
            put(name::SENDER_WILL, Some(b"1"));
        }
    }
    if properties.text {
        put(name::TEXT, Some(b"1"));
    }

    if let Some(raw) = &properties.raw {
        each(name::RAW_PROPERTIES, [&[raw.protocol as u8], &raw.block]);
    }
    if let Some(queue_ttl) = &properties.queue_ttl {
        each(name::QUEUE_TTL, [write_queue_ttl(queue_ttl).as_bytes(), b""]);
    }
    for death in &properties.deaths {
        each(name::DEATH, [&death::write(death), b""]);
    }
}

/// Decodes `[protocol: u8][block]`.
#[inline]
fn read_raw_properties(value: &Bytes) -> Option<RawProperties> {
    let protocol = SourceProtocol::from_byte(*value.first()?)?;
    Some(RawProperties { protocol, block: value.slice(1..) })
}

/// Formats the TTL as `since` or `since ttl`.
fn write_queue_ttl(queue_ttl: &QueueTtl) -> String {
    match queue_ttl.ttl_ms {
        Some(ttl) => format!("{} {ttl}", queue_ttl.since_ms),
        None => queue_ttl.since_ms.to_string(),
    }
}

fn read_queue_ttl(text: &str) -> Option<QueueTtl> {
    let (since, ttl) = match text.split_once(' ') {
        Some((since, ttl)) => (since, Some(ttl.parse().ok()?)),
        None => (text, None),
    };
    Some(QueueTtl { since_ms: since.parse().ok()?, ttl_ms: ttl })
}

/// The encoding of one entry of the dead-letter history.
///
/// ```text
/// [reason: u8][flags: u8][count: u64][time: i64][ttl: u64]([length: u32][bytes])*3
///     flags:  1 = first, 2 = has a TTL, 4 = published to a queue; numbers are little-endian
///     fields: queue, exchange, canonical subject; with flag 4: queue, empty, destination queue
/// ```
mod death {
    use super::{
        Address, Buf, BufMut, Bytes, BytesMut, DeadLetterReason, Death, Exchange, Subject,
    };

    const FIRST: u8 = 1;
    const TTL: u8 = 2;
    const TO_QUEUE: u8 = 4;
    /// The size of the fields before the three names.
    const FIXED: usize = 26;

    pub(super) fn write(death: &Death) -> Bytes {
        let (exchange, name, kind) = match &death.address {
            Address::Subject(exchange, subject) => {
                (exchange.name().unwrap_or_default().as_bytes(), subject.as_bytes(), 0)
            }
            Address::Queue(queue) => (&b""[..], &queue[..], TO_QUEUE),
        };

        let mut out = BytesMut::with_capacity(64 + death.queue.len() + exchange.len() + name.len());
        out.put_u8(death.reason as u8);
        let first = if death.first { FIRST } else { 0 };
        let ttl = if death.ttl_ms.is_some() { TTL } else { 0 };
        out.put_u8(kind | first | ttl);
        out.put_u64_le(death.count);
        out.put_i64_le(death.time_ms);
        out.put_u64_le(death.ttl_ms.unwrap_or_default());

        for field in [&death.queue[..], exchange, name] {
            out.put_u32_le(u32::try_from(field.len()).expect("names are far shorter than 4 GiB"));
            out.put_slice(field);
        }
        out.freeze()
    }

    /// Decodes one entry of the dead-letter history. Returns `None` if it is malformed.
    pub(super) fn read(value: &Bytes) -> Option<Death> {
        let mut rest = value.clone();
        if rest.len() < FIXED {
            return None;
        }
        let reason = DeadLetterReason::from_byte(rest.get_u8())?;
        let flags = rest.get_u8();
        let count = rest.get_u64_le();
        let time_ms = rest.get_i64_le();
        let ttl = rest.get_u64_le();

        let mut field = || {
            let length = rest.try_get_u32_le().ok()? as usize;
            if length > rest.len() {
                return None;
            }
            Some(rest.split_to(length))
        };
        let queue = field()?;
        let exchange = field()?;
        let name = field()?;

        let address = if flags & TO_QUEUE != 0 {
            Address::Queue(name)
        } else {
            let exchange = match std::str::from_utf8(&exchange).ok()? {
                "" => Exchange::SHARED,
                named => Exchange::named(named),
            };
            Address::Subject(exchange, Subject::from_canonical(name).ok()?)
        };
        let ttl_ms = (flags & TTL != 0).then_some(ttl);
        Some(Death { queue, reason, count, time_ms, address, ttl_ms, first: flags & FIRST != 0 })
    }
}

#[inline(always)]
fn put_bytes(out: &mut BytesMut, bytes: Option<&[u8]>) {
    match bytes {
        None => batch::put_varint(out, -1),
        Some(bytes) => put_parts(out, [bytes, b""]),
    }
}

#[inline(always)]
fn put_parts(out: &mut BytesMut, [first, second]: [&[u8]; 2]) {
    put_length(out, first.len() + second.len());
    out.extend_from_slice(first);
    if !second.is_empty() {
        out.extend_from_slice(second);
    }
}

/// Appends a length as a zigzag number. The common ones need no call of `memcpy`.
#[inline(always)]
fn put_length(out: &mut BytesMut, length: usize) {
    match length {
        0..64 => out.extend_from_slice(&[(length << 1) as u8]),
        64..8192 => out.extend_from_slice(&[(length << 1) as u8 | 0x80, (length >> 6) as u8]),
        _ => batch::put_varint(out, signed(length)),
    }
}

/// Returns the number of bytes that [`put_bytes`] appends.
#[inline]
fn bytes_length(bytes: Option<&[u8]>) -> usize {
    bytes.map_or(batch::varint_length(-1), |bytes| parts_length([bytes, b""]))
}

/// Returns the number of bytes that [`put_parts`] appends.
#[inline(always)]
fn parts_length(parts: [&[u8]; 2]) -> usize {
    let length = parts[0].len() + parts[1].len();
    batch::varint_length(signed(length)) + length
}

fn signed(length: usize) -> i32 {
    i32::try_from(length).expect("a message is bounded far below 2 GiB")
}
