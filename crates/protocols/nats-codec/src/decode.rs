//! Decodes operations for both ends of a connection.
//!
//! A decoder buffers no input. Between reads it remembers how much of an incomplete line it has
//! scanned, and the control line of a message whose payload is incomplete. A control line ends with
//! CRLF or a bare LF, and a payload must be followed by CRLF. After an error the connection must be
//! closed.

use std::ops::Range;

use bytes::{Buf, Bytes, BytesMut};

use crate::frame::{Line, Lines, Sizes, Tokens, may_start, number, split_token, split_verb};
use crate::handshake::{Connect, Info};
use crate::op::{ClientOp, Message, Publish, ServerOp, Subscribe, Unsubscribe};
use crate::{DecodeError, Limits};

const CLIENT_VERBS: &[&str] =
    &["CONNECT ", "PUB ", "HPUB ", "SUB ", "UNSUB ", "PING", "PONG", "+OK", "-ERR"];
const SERVER_VERBS: &[&str] = &["INFO ", "MSG ", "HMSG ", "PING", "PONG", "+OK", "-ERR"];

/// Decodes the operations that a client sends.
#[derive(Debug, Default)]
pub struct ClientDecoder {
    lines: Lines,
    pending: Option<(PublishHead, Sizes)>,
}

#[derive(Debug)]
struct PublishHead {
    subject: Bytes,
    reply: Option<Bytes>,
}

impl ClientDecoder {
    /// Removes the next operation from `buffer`. Returns `None` if it is incomplete.
    ///
    /// # Errors
    ///
    /// Returns [`DecodeError`] if the client violated the protocol. The connection must be closed.
    #[inline(always)]
    pub fn decode(
        &mut self,
        buffer: &mut BytesMut,
        limits: &Limits,
    ) -> Result<Option<ClientOp>, DecodeError> {
        let Some(line) = self.usual_line(buffer, limits) else {
            return self.decode_any(buffer, limits);
        };
        let mut payload = line.take_frame(buffer);
        let subject = payload.slice(line.subject);
        let reply = line.reply.map(|at| payload.slice(at));
        payload.advance(line.payload.start);
        Ok(Some(ClientOp::Publish(Publish { subject, reply, headers: None, payload })))
    }

    /// Finds a PUB for the fast path, unless an earlier operation is partly read.
    #[inline(always)]
    fn usual_line(&self, buffer: &[u8], limits: &Limits) -> Option<UsualPublish> {
        let is_at_start = self.pending.is_none() && self.lines.is_at_start();
        if is_at_start { UsualPublish::parse(buffer, limits) } else { None }
    }

    /// Decodes any operation, or continues the one that an earlier call has left incomplete.
    fn decode_any(
        &mut self,
        buffer: &mut BytesMut,
        limits: &Limits,
    ) -> Result<Option<ClientOp>, DecodeError> {
        if let Some((head, sizes)) = self.pending.take() {
            return self.body(head, sizes, buffer);
        }

        let Some(line) = self.lines.find(buffer, limits)? else {
            return unfinished(buffer, CLIENT_VERBS).map(|()| None);
        };
        let text = buffer.get(..line.end).unwrap_or_default();
        let (verb, args_start) = split_verb(text);
        check_length(line, args_start, limits)?;

        match verb_of(verb)? {
            // PUB subject [reply] size
            Verb::Pub => {
                let tokens = Tokens::split(text, args_start)?;
                let has_reply = has_optional_argument(&tokens, 2)?;
                let total = tokens.get(text, tokens.count() - 1);
                let sizes = Sizes::parse(None, total, limits)?;
                self.publish(&tokens, line, has_reply, sizes, buffer)
            }
            // HPUB subject [reply] header_size total_size
            Verb::Hpub => {
                let tokens = Tokens::split(text, args_start)?;
                let has_reply = has_optional_argument(&tokens, 3)?;
                let headers = tokens.get(text, tokens.count() - 2);
                let total = tokens.get(text, tokens.count() - 1);
                let sizes = Sizes::parse(Some(headers), total, limits)?;
                self.publish(&tokens, line, has_reply, sizes, buffer)
            }
            // SUB subject [queue] sid
            Verb::Sub => {
                let tokens = Tokens::split(text, args_start)?;
                let has_queue = has_optional_argument(&tokens, 2)?;
                let mut args = tokens.take(buffer);
                let subject = args.token();
                let queue = has_queue.then(|| args.token());
                let sid = args.token();
                args.finish(line);
                Ok(Some(ClientOp::Subscribe(Subscribe { subject, queue, sid })))
            }
            // UNSUB sid [max]
            Verb::Unsub => {
                let tokens = Tokens::split(text, args_start)?;
                // As in nats-server, an invalid count unsubscribes immediately.
                let max = match tokens.count() {
                    1 => None,
                    2 => number(tokens.get(text, 1)),
                    _ => return Err(DecodeError::BadArguments),
                };
                let mut args = tokens.take(buffer);
                let sid = args.token();
                args.finish(line);
                Ok(Some(ClientOp::Unsubscribe(Unsubscribe { sid, max })))
            }
            Verb::Connect => {
                let connect = Connect::parse(text.get(args_start..).unwrap_or_default())?;
                buffer.advance(line.next);
                Ok(Some(ClientOp::Connect(Box::new(connect))))
            }
            Verb::Ping => bare(buffer, line, args_start, ClientOp::Ping).map(Some),
            Verb::Pong => bare(buffer, line, args_start, ClientOp::Pong).map(Some),
            Verb::Ok => bare(buffer, line, args_start, ClientOp::Ok).map(Some),
            Verb::Err => Ok(Some(ClientOp::Err(error_text(buffer, line, args_start)))),
            Verb::Info | Verb::Msg | Verb::Hmsg => Err(DecodeError::UnknownOperation),
        }
    }

    /// Removes a PUB or HPUB whose control line is complete.
    fn publish(
        &mut self,
        tokens: &Tokens,
        line: Line,
        has_reply: bool,
        sizes: Sizes,
        buffer: &mut BytesMut,
    ) -> Result<Option<ClientOp>, DecodeError> {
        if let Some(raw) = sizes.take_message(line, buffer)? {
            let subject = raw.token(tokens, 0);
            let reply = has_reply.then(|| raw.token(tokens, 1));
            let (headers, payload) = raw.into_body();
            return Ok(Some(ClientOp::Publish(Publish { subject, reply, headers, payload })));
        }

        // The payload is incomplete. The line is removed now, so that it is not parsed again.
        let mut args = tokens.take(buffer);
        let subject = args.token();
        let reply = has_reply.then(|| args.token());
        args.finish(line);
        self.body(PublishHead { subject, reply }, sizes, buffer)
    }

    /// Completes a message with its body, or keeps `head` until that has arrived.
    fn body(
        &mut self,
        head: PublishHead,
        sizes: Sizes,
        buffer: &mut BytesMut,
    ) -> Result<Option<ClientOp>, DecodeError> {
        let Some((headers, payload)) = sizes.take(buffer)? else {
            self.pending = Some((head, sizes));
            return Ok(None);
        };
        let PublishHead { subject, reply } = head;
        Ok(Some(ClientOp::Publish(Publish { subject, reply, headers, payload })))
    }
}

/// The positions of the parts of a complete and valid PUB that has single spaces and CRLF.
struct UsualPublish {
    subject: Range<usize>,
    reply: Option<Range<usize>>,
    payload: Range<usize>,
}

impl UsualPublish {
    /// Finds the parts in one pass over the control line. Returns `None` for any other input,
    /// including an incomplete or oversized PUB, which the general decoder then handles.
    #[inline(always)]
    fn parse(buffer: &[u8], limits: &Limits) -> Option<Self> {
        const VERB: &[u8] = b"PUB ";
        let (subject, rest) = split_token(buffer.strip_prefix(VERB)?)?;
        let (second, rest) = split_token(rest.strip_prefix(b" ")?)?;
        let subject = VERB.len()..VERB.len() + subject.len();

        // The size is the last argument. If there are three, the second is the reply subject.
        let mut reply = None;
        let (size, rest) = if let [b' ', third @ ..] = rest {
            let reply_start = subject.end + 1;
            reply = Some(reply_start..reply_start + second.len());
            split_token(third)?
        } else {
            (second, rest)
        };
        let size = usize::try_from(number(size)?).ok()?;

        let body = rest.strip_prefix(b"\r\n")?;
        let line_bytes = buffer.len() - body.len();
        let is_within_limits = line_bytes <= limits.control_line_max && size <= limits.payload_max;
        if !is_within_limits || !body.get(size..)?.starts_with(b"\r\n") {
            return None;
        }
        Some(Self { subject, reply, payload: line_bytes..line_bytes + size })
    }

    /// Removes the operation from the buffer, and returns it without its last CRLF.
    #[inline(always)]
    fn take_frame(&self, buffer: &mut BytesMut) -> Bytes {
        let mut frame = buffer.split_to(self.payload.end + 2);
        frame.truncate(self.payload.end);
        frame.freeze()
    }
}

/// Decodes the operations that a server sends.
#[derive(Debug, Default)]
pub struct ServerDecoder {
    lines: Lines,
    pending: Option<(MessageHead, Sizes)>,
}

#[derive(Debug)]
struct MessageHead {
    subject: Bytes,
    sid: Bytes,
    reply: Option<Bytes>,
}

impl ServerDecoder {
    /// Removes the next operation from `buffer`. Returns `None` if it is incomplete.
    ///
    /// # Errors
    ///
    /// Returns [`DecodeError`] if the server violated the protocol. The connection must be closed.
    pub fn decode(
        &mut self,
        buffer: &mut BytesMut,
        limits: &Limits,
    ) -> Result<Option<ServerOp>, DecodeError> {
        if let Some((head, sizes)) = self.pending.take() {
            return self.body(head, sizes, buffer);
        }

        let Some(line) = self.lines.find(buffer, limits)? else {
            return unfinished(buffer, SERVER_VERBS).map(|()| None);
        };
        let text = buffer.get(..line.end).unwrap_or_default();
        let (verb, start) = split_verb(text);
        check_length(line, start, limits)?;

        match verb_of(verb)? {
            // MSG subject sid [reply] size
            Verb::Msg => {
                let tokens = Tokens::split(text, start)?;
                let has_reply = has_optional_argument(&tokens, 3)?;
                let total = tokens.get(text, tokens.count() - 1);
                let sizes = Sizes::parse(None, total, limits)?;
                self.message(&tokens, line, has_reply, sizes, buffer)
            }
            // HMSG subject sid [reply] header_size total_size
            Verb::Hmsg => {
                let tokens = Tokens::split(text, start)?;
                let has_reply = has_optional_argument(&tokens, 4)?;
                let headers = tokens.get(text, tokens.count() - 2);
                let total = tokens.get(text, tokens.count() - 1);
                let sizes = Sizes::parse(Some(headers), total, limits)?;
                self.message(&tokens, line, has_reply, sizes, buffer)
            }
            Verb::Info => {
                let info = Info::parse(text.get(start..).unwrap_or_default())?;
                buffer.advance(line.next);
                Ok(Some(ServerOp::Info(Box::new(info))))
            }
            Verb::Ping => bare(buffer, line, start, ServerOp::Ping).map(Some),
            Verb::Pong => bare(buffer, line, start, ServerOp::Pong).map(Some),
            Verb::Ok => bare(buffer, line, start, ServerOp::Ok).map(Some),
            Verb::Err => Ok(Some(ServerOp::Err(error_text(buffer, line, start)))),
            Verb::Connect | Verb::Pub | Verb::Hpub | Verb::Sub | Verb::Unsub => {
                Err(DecodeError::UnknownOperation)
            }
        }
    }

    /// Removes a MSG or HMSG whose control line is complete.
    fn message(
        &mut self,
        tokens: &Tokens,
        line: Line,
        has_reply: bool,
        sizes: Sizes,
        buffer: &mut BytesMut,
    ) -> Result<Option<ServerOp>, DecodeError> {
        if let Some(raw) = sizes.take_message(line, buffer)? {
            let subject = raw.token(tokens, 0);
            let sid = raw.token(tokens, 1);
            let reply = has_reply.then(|| raw.token(tokens, 2));
            let (headers, payload) = raw.into_body();
            let message = Message { subject, sid, reply, headers, payload };
            return Ok(Some(ServerOp::Message(message)));
        }

        // The payload is incomplete. The line is removed now, so that it is not parsed again.
        let mut args = tokens.take(buffer);
        let subject = args.token();
        let sid = args.token();
        let reply = has_reply.then(|| args.token());
        args.finish(line);
        self.body(MessageHead { subject, sid, reply }, sizes, buffer)
    }

    /// Completes a message with its body, or keeps `head` until that has arrived.
    fn body(
        &mut self,
        head: MessageHead,
        sizes: Sizes,
        buffer: &mut BytesMut,
    ) -> Result<Option<ServerOp>, DecodeError> {
        let Some((headers, payload)) = sizes.take(buffer)? else {
            self.pending = Some((head, sizes));
            return Ok(None);
        };
        let MessageHead { subject, sid, reply } = head;
        Ok(Some(ServerOp::Message(Message { subject, sid, reply, headers, payload })))
    }
}

/// Returns whether a line has one argument more than the `required` ones. Fails if it has too few
/// or too many.
#[inline]
fn has_optional_argument(tokens: &Tokens, required: usize) -> Result<bool, DecodeError> {
    match tokens.count().checked_sub(required) {
        Some(0) => Ok(false),
        Some(1) => Ok(true),
        Some(_) | None => Err(DecodeError::BadArguments),
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Verb {
    Connect,
    Pub,
    Hpub,
    Sub,
    Unsub,
    Ping,
    Pong,
    Ok,
    Err,
    Info,
    Msg,
    Hmsg,
}

fn verb_of(verb: &[u8]) -> Result<Verb, DecodeError> {
    // Check the upper-case spellings first, because all clients use them.
    let known = match verb {
        b"PUB" => Some(Verb::Pub),
        b"MSG" => Some(Verb::Msg),
        b"HPUB" => Some(Verb::Hpub),
        b"HMSG" => Some(Verb::Hmsg),
        _ => VERBS.iter().find(|(name, _)| name.eq_ignore_ascii_case(verb)).map(|(_, verb)| *verb),
    };
    known.ok_or(DecodeError::UnknownOperation)
}

const VERBS: &[(&[u8], Verb)] = &[
    (b"SUB", Verb::Sub),
    (b"UNSUB", Verb::Unsub),
    (b"PING", Verb::Ping),
    (b"PONG", Verb::Pong),
    (b"PUB", Verb::Pub),
    (b"HPUB", Verb::Hpub),
    (b"MSG", Verb::Msg),
    (b"HMSG", Verb::Hmsg),
    (b"CONNECT", Verb::Connect),
    (b"INFO", Verb::Info),
    (b"+OK", Verb::Ok),
    (b"-ERR", Verb::Err),
];

/// Checks that an incomplete line can still start with a known verb.
pub(crate) fn unfinished(buffer: &[u8], verbs: &[&str]) -> Result<(), DecodeError> {
    // A tab is also a valid separator, so compare only the text before it.
    let tab = buffer.iter().take(8).position(|byte| *byte == b'\t');
    let start = buffer.get(..tab.unwrap_or(buffer.len()).min(8)).unwrap_or_default();
    if may_start(start, verbs) { Ok(()) } else { Err(DecodeError::UnknownOperation) }
}

pub(crate) fn check_length(line: Line, start: usize, limits: &Limits) -> Result<(), DecodeError> {
    if line.end.saturating_sub(start) > limits.control_line_max {
        return Err(DecodeError::ControlLineTooLong);
    }
    Ok(())
}

/// An operation without arguments.
pub(crate) fn bare<T>(
    buffer: &mut BytesMut,
    line: Line,
    start: usize,
    op: T,
) -> Result<T, DecodeError> {
    if start != line.end {
        return Err(DecodeError::BadArguments);
    }
    buffer.advance(line.next);
    Ok(op)
}

/// The text of `-ERR 'text'`, without its quotes if it has them.
pub(crate) fn error_text(buffer: &mut BytesMut, line: Line, start: usize) -> Bytes {
    let mut raw = buffer.split_to(line.next).freeze();
    raw.truncate(line.end);
    raw.advance(start);
    if raw.len() >= 2 && raw.first() == Some(&b'\'') && raw.last() == Some(&b'\'') {
        raw.truncate(raw.len() - 1);
        raw.advance(1);
    }
    raw
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn usual_publish_is_decoded_like_any_other() {
        let limits = Limits { payload_max: 3, ..Limits::default() };
        for valid in [&b"PUB plant.line.temp 2\r\nab\r\nPI"[..], b"PUB a inbox 0\r\n\r\n"] {
            assert!(UsualPublish::parse(valid, &limits).is_some());
            for (at, byte) in (0..valid.len()).flat_map(|at| (0..=255).map(move |it| (at, it))) {
                let mut input = BytesMut::from(valid);
                input[at] = byte;
                let mut copy = input.clone();
                let expected = ClientDecoder::default().decode_any(&mut copy, &limits);
                assert_eq!(ClientDecoder::default().decode(&mut input, &limits), expected);
                assert_eq!(input, copy);
            }
        }
    }
}
