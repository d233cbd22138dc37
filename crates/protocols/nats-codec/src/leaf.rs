//! The leaf node protocol, which is the same in both directions.
//!
//! ```text
//! LS+ subject [queue weight]
//! LS- subject [queue]
//! LMSG subject [reply | + reply queue... | | queue...] size
//! HMSG subject [reply | + reply queue... | | queue...] header_size size
//! INFO {json}   CONNECT {json}   PING   PONG   +OK   -ERR 'text'
//! ```

use bytes::{Buf, BufMut, Bytes, BytesMut};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::decode::{bare, check_length, error_text, unfinished};
use crate::encode::{json_line, put_number, put_sizes};
use crate::frame::{Line, Lines, Sizes, number, split_verb};
use crate::handshake::object;
use crate::{DecodeError, Limits, Publish};

const VERBS: &[&str] =
    &["LMSG ", "HMSG ", "LS+ ", "LS- ", "PING", "PONG", "INFO ", "CONNECT ", "+OK", "-ERR"];

/// Maximum number of queue groups of one message.
pub const QUEUES_MAX: usize = 1024;

/// An operation of a leaf node connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LeafOp {
    /// `INFO {json}`.
    Info(Box<LeafInfo>),
    /// `CONNECT {json}`.
    Connect(Box<LeafConnect>),
    /// `LS+` with the weight, which is 1 without a queue group.
    Subscribe(LeafInterest, u32),
    /// `LS-`.
    Unsubscribe(LeafInterest),
    /// `LMSG` or `HMSG`, and the queue groups that must get the message.
    Message(Publish, Vec<Bytes>),
    /// `PING`.
    Ping,
    /// `PONG`.
    Pong,
    /// `+OK`.
    Ok,
    /// `-ERR 'text'`, without the quotes.
    Err(Bytes),
}

/// A subject that has subscribers.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct LeafInterest {
    /// A subject or wildcard as sent, not yet checked.
    pub subject: Bytes,
    /// The queue group of the subscribers.
    pub queue: Option<Bytes>,
}

/// The permissions of one direction, as subjects or wildcards. An entry can name a queue group
/// after a space.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default)]
pub struct LeafPermissions {
    /// The allowed subjects. Without a list, all are allowed.
    pub allow: Option<Vec<String>>,
    /// The denied subjects.
    pub deny: Option<Vec<String>>,
}

/// The fields of INFO that leaf nodes use.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default)]
pub struct LeafInfo {
    /// The unique id of the server.
    pub server_id: String,
    /// The server name.
    pub server_name: String,
    /// The server version.
    pub version: String,
    /// The protocol version.
    pub proto: i64,
    /// Whether HMSG is supported.
    pub headers: bool,
    /// Whether CONNECT must carry credentials.
    pub auth_required: bool,
    /// Whether a TLS handshake must follow.
    pub tls_required: bool,
    /// The maximum combined size of headers and payload.
    pub max_payload: u64,
    /// Whether JetStream is enabled.
    pub jetstream: bool,
    /// The id of the connection, which is not 0 on a leaf node port.
    pub client_id: u64,
    /// The challenge for a signed login.
    pub nonce: String,
    /// The name of the cluster, or empty.
    pub cluster: String,
    /// The JetStream domain, or empty.
    pub domain: String,
    /// The compression mode, such as `off`, `accept` or `s2_fast`.
    pub compression: String,
    /// Whether the content of WebSocket frames can be compressed. nats-server does not send it.
    pub s2_in_websocket: bool,
    /// Whether [`LeafConnect::keepalive_ms`] is supported. nats-server does not send it.
    pub metered: bool,
    /// Whether an INFO with `connect_info` follows a successful CONNECT.
    pub info_on_connect: bool,
    /// Whether this INFO accepts the CONNECT.
    pub connect_info: bool,
    /// The account to which the connection is bound, or empty.
    pub remote_account: String,
    /// Further addresses of the hub. Only a leaf node port sends this field.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub leafnode_urls: Option<Vec<String>>,
    /// The subjects to which the leaf node can subscribe.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub import: Option<LeafPermissions>,
    /// The subjects to which the leaf node can publish.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub export: Option<LeafPermissions>,
}

/// The fields of a leaf node's CONNECT. An empty text is absent.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default)]
pub struct LeafConnect {
    /// The server version.
    pub version: String,
    /// The unique id of the server.
    pub server_id: String,
    /// The server name.
    pub name: String,
    /// The name of its cluster, or else the server name.
    pub cluster: String,
    /// The JetStream domain.
    pub domain: String,
    /// Whether HMSG is supported.
    pub headers: bool,
    /// Whether JetStream is enabled.
    pub jetstream: bool,
    /// The compression mode in use.
    pub compress_mode: String,
    /// The account of the leaf node to which the connection is bound.
    pub remote_account: String,
    /// The protocol version.
    pub protocol: i64,
    /// Whether the leaf node does not want the interest of other leaf nodes.
    pub isolate: bool,
    /// The only subjects that the leaf node accepts. nats-server neither sends nor reads it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub allow_pub: Option<Vec<String>>,
    /// The subjects that the leaf node does not accept.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub deny_pub: Option<Vec<String>>,
    /// The largest message that the leaf node accepts, or 0. nats-server does not send it.
    pub max_payload: u64,
    /// If it is not 0, the link is metered: it is pinged only after this idle time, and its compressed
    /// blocks can refer to earlier ones. nats-server does not send it.
    pub keepalive_ms: u64,
    /// The language of a client library. Only a client at the wrong port sends it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lang: Option<String>,
    /// The user for a password login.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub user: Option<String>,
    /// The password.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pass: Option<String>,
    /// The token for a token login.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub auth_token: Option<String>,
    /// The public key for a signed login.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub nkey: Option<String>,
    /// The user JWT.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub jwt: Option<String>,
    /// The signature of the nonce, in base64url.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sig: Option<String>,
}

/// Decodes the operations of a leaf node connection.
#[derive(Debug, Default)]
pub struct LeafDecoder {
    lines: Lines,
    pending: Option<Box<MessageHead>>,
}

#[derive(Debug)]
struct MessageHead {
    subject: Bytes,
    reply: Option<Bytes>,
    queues: Vec<Bytes>,
    sizes: Sizes,
}

impl LeafDecoder {
    /// Removes the next operation from `buffer`. Returns `None` if it is incomplete.
    ///
    /// # Errors
    ///
    /// Returns [`DecodeError`] if the peer violated the protocol. The connection must be closed.
    pub fn decode(
        &mut self,
        buffer: &mut BytesMut,
        limits: &Limits,
    ) -> Result<Option<LeafOp>, DecodeError> {
        if let Some(head) = self.pending.take() {
            return self.body(*head, buffer);
        }

        let Some(line) = self.lines.find(buffer, limits)? else {
            return unfinished(buffer, VERBS).map(|()| None);
        };
        let (verb, start) = split_verb(buffer.get(..line.end).unwrap_or_default());
        check_length(line, start, limits)?;

        let mut known = VERBS.iter().map(|known| known.trim_end());
        let op = match known.find(|known| known.as_bytes().eq_ignore_ascii_case(verb)) {
            Some(verb @ ("LMSG" | "HMSG")) => {
                let arguments = take_arguments(buffer, line, start)?;
                let has_headers = verb == "HMSG";
                return self.body(message_head(&arguments, has_headers, limits)?, buffer);
            }
            Some("LS+") => match &take_arguments(buffer, line, start)?[..] {
                [subject] => LeafOp::Subscribe(interest(subject, None), 1),
                [subject, queue, weight] => {
                    let weight = number(weight).ok_or(DecodeError::BadArguments)?;
                    let weight = u32::try_from(weight).unwrap_or(u32::MAX);
                    LeafOp::Subscribe(interest(subject, Some(queue)), weight)
                }
                _ => return Err(DecodeError::BadArguments),
            },
            Some("LS-") => match &take_arguments(buffer, line, start)?[..] {
                [subject] => LeafOp::Unsubscribe(interest(subject, None)),
                [subject, queue] => LeafOp::Unsubscribe(interest(subject, Some(queue))),
                _ => return Err(DecodeError::BadArguments),
            },
            Some("PING") => bare(buffer, line, start, LeafOp::Ping)?,
            Some("PONG") => bare(buffer, line, start, LeafOp::Pong)?,
            Some("+OK") => bare(buffer, line, start, LeafOp::Ok)?,
            Some("-ERR") => LeafOp::Err(error_text(buffer, line, start)),
            Some("INFO") => LeafOp::Info(take_json(buffer, line, start)?),
            Some("CONNECT") => LeafOp::Connect(take_json(buffer, line, start)?),
            _ => return Err(DecodeError::UnknownOperation),
        };
        Ok(Some(op))
    }

    fn body(
        &mut self,
        head: MessageHead,
        buffer: &mut BytesMut,
    ) -> Result<Option<LeafOp>, DecodeError> {
        let Some((headers, payload)) = head.sizes.take(buffer)? else {
            self.pending = Some(Box::new(head));
            return Ok(None);
        };
        let MessageHead { subject, reply, queues, .. } = head;
        Ok(Some(LeafOp::Message(Publish { subject, reply, headers, payload }, queues)))
    }
}

fn interest(subject: &Bytes, queue: Option<&Bytes>) -> LeafInterest {
    LeafInterest { subject: subject.clone(), queue: queue.cloned() }
}

/// Removes a line from the buffer and returns its arguments.
fn take_arguments(
    buffer: &mut BytesMut,
    line: Line,
    start: usize,
) -> Result<Vec<Bytes>, DecodeError> {
    let text = buffer.split_to(line.next).freeze();
    let words = text.get(start..line.end).unwrap_or_default();
    let mut words =
        words.split(|byte| matches!(byte, b' ' | b'\t' | b'\r')).filter(|word| !word.is_empty());
    let arguments = words.by_ref().take(QUEUES_MAX + 5).map(|word| text.slice_ref(word)).collect();
    if words.next().is_some() { Err(DecodeError::BadArguments) } else { Ok(arguments) }
}

fn take_json<T: DeserializeOwned>(
    buffer: &mut BytesMut,
    line: Line,
    start: usize,
) -> Result<T, DecodeError> {
    let json = buffer.get(start..line.end).unwrap_or_default();
    object(json)?;
    let value = serde_json::from_slice(json).map_err(|_| DecodeError::BadJson)?;
    buffer.advance(line.next);
    Ok(value)
}

/// Parses the arguments of an LMSG or HMSG.
fn message_head(
    arguments: &[Bytes],
    has_headers: bool,
    limits: &Limits,
) -> Result<MessageHead, DecodeError> {
    let (subject, middle, sizes) = match (arguments, has_headers) {
        ([subject, middle @ .., total], false) => {
            (subject, middle, Sizes::parse(None, total, limits)?)
        }
        ([subject, middle @ .., headers, total], true) => {
            (subject, middle, Sizes::parse(Some(&headers[..]), total, limits)?)
        }
        _ => return Err(DecodeError::BadArguments),
    };

    // Queue groups follow a mark, which says whether a reply subject precedes them.
    let (reply, queues) = match middle {
        [] => (None, &[][..]),
        [reply] => (Some(reply), &[][..]),
        [mark, reply, queues @ ..] if mark == "+" => (Some(reply), queues),
        [mark, queues @ ..] if mark == "|" => (None, queues),
        _ => return Err(DecodeError::BadArguments),
    };
    if queues.len() > QUEUES_MAX {
        return Err(DecodeError::BadArguments);
    }

    Ok(MessageHead {
        subject: subject.clone(),
        reply: reply.cloned(),
        queues: queues.to_vec(),
        sizes,
    })
}

/// Writes `INFO {json}`.
pub fn info(out: &mut BytesMut, info: &LeafInfo) {
    json_line(out, b"INFO ", &serde_json::to_vec(info).unwrap_or_default(), b"\r\n");
}

/// Writes `CONNECT {json}`.
pub fn connect(out: &mut BytesMut, connect: &LeafConnect) {
    json_line(out, b"CONNECT ", &serde_json::to_vec(connect).unwrap_or_default(), b"\r\n");
}

/// Writes `LS+`, or `LS-` if the weight is 0.
pub fn subscription(out: &mut BytesMut, subject: &[u8], queue: Option<&[u8]>, weight: u32) {
    out.put_slice(if weight > 0 { b"LS+ " } else { b"LS- " });
    out.put_slice(subject);
    if let Some(queue) = queue {
        out.put_u8(b' ');
        out.put_slice(queue);
        if weight > 0 {
            out.put_u8(b' ');
            put_number(out, weight.into());
        }
    }
    out.put_slice(b"\r\n");
}

/// Writes an LMSG, or an HMSG if the header block is not empty.
pub fn message(out: &mut BytesMut, message: &Publish, queues: &[Bytes]) {
    let headers = message.headers.as_deref().unwrap_or_default();
    let body = headers.len() + message.payload.len();
    out.reserve(message.subject.len() + body + 256);

    out.put_slice(if headers.is_empty() { b"LMSG " } else { b"HMSG " });
    out.put_slice(&message.subject);
    out.put_u8(b' ');
    if !queues.is_empty() {
        out.put_slice(if message.reply.is_some() { b"+ " } else { b"| " });
    }
    for word in message.reply.iter().chain(queues) {
        out.put_slice(word);
        out.put_u8(b' ');
    }
    put_sizes(out, headers.len(), body);

    out.put_slice(headers);
    out.put_slice(&message.payload);
    out.put_slice(b"\r\n");
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Decodes the text one byte at a time, and encodes its operations again.
    fn reencode(text: &str) -> Result<BytesMut, DecodeError> {
        let mut decoder = LeafDecoder::default();
        let mut buffer = BytesMut::new();
        let mut out = BytesMut::new();
        for byte in text.bytes() {
            buffer.put_u8(byte);
            let op = decoder.decode(&mut buffer, &Limits::default())?;
            if let Some(LeafOp::Message(publish, queues)) = &op {
                message(&mut out, publish, queues);
            } else if let Some(LeafOp::Subscribe(interest, weight)) = &op {
                subscription(&mut out, &interest.subject, interest.queue.as_deref(), *weight);
            } else if let Some(LeafOp::Unsubscribe(interest)) = &op {
                subscription(&mut out, &interest.subject, interest.queue.as_deref(), 0);
            }
        }
        Ok(out)
    }

    #[test]
    fn leaf_operations_round_trip() {
        let text = "LS+ a.>\r\nLS+ a q 3\r\nLS- a.>\r\nLS- a q\r\nLMSG a 2\r\nhi\r\nLMSG a r 0\r\n\r\n\
                    LMSG a + r q1 q2 2\r\nhi\r\nLMSG a | q 0\r\n\r\n\
                    HMSG a + r q 12 14\r\nNATS/1.0\r\n\r\nhi\r\n";
        assert_eq!(reencode(text).unwrap(), text);
    }

    #[test]
    fn malformed_leaf_operations_are_rejected() {
        let lines =
            ["LS+", "LS+ a q", "LS+ a q x", "LS- a q 1", "LMSG 1", "LMSG a r q 1", "HMSG a 2 1"];
        for line in lines.into_iter().chain(["PUB a 1", "INFO []", "LMSG a 99999999999"]) {
            assert!(reencode(&format!("{line}\r\n")).is_err(), "{line}");
        }
    }
}
