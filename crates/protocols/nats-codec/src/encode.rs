//! Encodes operations directly into the output buffer.
//!
//! [`message`] is the server's hot path, so it reserves once and avoids `fmt`. Callers must ensure
//! that subjects, sids, reply subjects and queue names contain no whitespace or line breaks. This
//! holds for all values accepted by a decoder or by [`crate::subject`].

use bytes::{BufMut, BytesMut};

use crate::handshake::{Connect, Info};

/// Longest decimal rendering of a `u64`.
const DIGITS_MAX: usize = 20;

/// Writes `INFO {json} \r\n`, with the trailing space that nats-server sends.
pub fn info(out: &mut BytesMut, info: &Info) {
    json_line(out, b"INFO ", &info.to_json(), b" \r\n");
}

/// Writes `CONNECT {json}\r\n`.
pub fn connect(out: &mut BytesMut, connect: &Connect) {
    json_line(out, b"CONNECT ", &connect.to_json(), b"\r\n");
}

/// Writes a MSG, or an HMSG if there is a header block.
///
/// `headers` is the whole block with its blank line, or empty for MSG.
pub fn message(
    out: &mut BytesMut,
    subject: &[u8],
    sid: &[u8],
    reply: Option<&[u8]>,
    headers: &[u8],
    payload: &[u8],
) {
    let body = headers.len() + payload.len();
    reserve_head(out, subject, sid, reply, body + 2);

    let write_reply = |out: &mut BytesMut| {
        if let Some(reply) = reply {
            out.extend_from_slice(reply);
            out.extend_from_slice(b" ");
        }
    };
    let write_subject = |out: &mut BytesMut| out.extend_from_slice(subject);
    message_head(out, write_subject, sid, write_reply, headers.len(), body);

    out.extend_from_slice(headers);
    out.extend_from_slice(payload);
    out.extend_from_slice(b"\r\n");
}

/// Writes only the control line of a MSG or HMSG. The caller must append `body` bytes, of which the
/// first `headers` are the header block, and a CRLF.
///
/// Callbacks write the subjects, so that a server can format them directly into the buffer:
/// `subject` appends the subject, and `reply` appends the reply subject and one space, or nothing.
#[inline(always)]
pub fn message_head(
    out: &mut BytesMut,
    subject: impl FnOnce(&mut BytesMut),
    sid: &[u8],
    reply: impl FnOnce(&mut BytesMut),
    headers: usize,
    body: usize,
) {
    if headers != 0 {
        out.extend_from_slice(b"H");
    }
    out.extend_from_slice(b"MSG ");
    subject(out);

    // Clients number their subscriptions, so most sids need no call of `memcpy`.
    match *sid {
        [digit] => out.extend_from_slice(&[b' ', digit, b' ']),
        [tens, ones] => out.extend_from_slice(&[b' ', tens, ones, b' ']),
        _ => {
            out.extend_from_slice(b" ");
            out.extend_from_slice(sid);
            out.extend_from_slice(b" ");
        }
    }

    reply(out);
    put_sizes(out, headers, body);
}

/// Writes a PUB, or an HPUB if there is a header block, which includes its blank line.
pub fn publish(
    out: &mut BytesMut,
    subject: &[u8],
    reply: Option<&[u8]>,
    headers: &[u8],
    payload: &[u8],
) {
    let body = headers.len() + payload.len();
    reserve_head(out, subject, &[], reply, body + 2);

    out.extend_from_slice(if headers.is_empty() { b"PUB " } else { b"HPUB " });
    out.extend_from_slice(subject);
    out.extend_from_slice(b" ");
    if let Some(reply) = reply {
        out.extend_from_slice(reply);
        out.extend_from_slice(b" ");
    }
    put_sizes(out, headers.len(), body);

    out.extend_from_slice(headers);
    out.extend_from_slice(payload);
    out.extend_from_slice(b"\r\n");
}

/// Writes `SUB subject [queue] sid`.
pub fn subscribe(out: &mut BytesMut, subject: &[u8], queue: Option<&[u8]>, sid: &[u8]) {
    out.reserve(subject.len() + queue.map_or(0, <[u8]>::len) + sid.len() + 8);
    out.extend_from_slice(b"SUB ");
    out.extend_from_slice(subject);
    out.extend_from_slice(b" ");
    if let Some(queue) = queue {
        out.extend_from_slice(queue);
        out.extend_from_slice(b" ");
    }
    out.extend_from_slice(sid);
    out.extend_from_slice(b"\r\n");
}

/// Writes `UNSUB sid [max]`.
pub fn unsubscribe(out: &mut BytesMut, sid: &[u8], max: Option<u64>) {
    out.reserve(sid.len() + DIGITS_MAX + 9);
    out.extend_from_slice(b"UNSUB ");
    out.extend_from_slice(sid);
    if let Some(max) = max {
        out.extend_from_slice(b" ");
        put_number(out, max);
    }
    out.extend_from_slice(b"\r\n");
}

/// Writes `PING`.
pub fn ping(out: &mut BytesMut) {
    out.extend_from_slice(b"PING\r\n");
}

/// Writes `PONG`.
pub fn pong(out: &mut BytesMut) {
    out.extend_from_slice(b"PONG\r\n");
}

/// Writes `+OK`.
pub fn ok(out: &mut BytesMut) {
    out.extend_from_slice(b"+OK\r\n");
}

/// Writes `-ERR 'text'`, omitting line breaks in the text.
pub fn err(out: &mut BytesMut, text: &str) {
    out.reserve(text.len() + 9);
    out.extend_from_slice(b"-ERR '");
    for byte in text.bytes().filter(|byte| !matches!(byte, b'\r' | b'\n')) {
        out.put_u8(byte);
    }
    out.extend_from_slice(b"'\r\n");
}

/// Returns an upper bound for the number of bytes that [`message`] writes.
#[must_use]
pub fn message_len_max(subject: &[u8], sid: &[u8], reply: Option<&[u8]>, body: usize) -> usize {
    5 + subject.len() + sid.len() + reply.map_or(0, <[u8]>::len) + 2 * DIGITS_MAX + 8 + body
}

pub(crate) fn json_line(out: &mut BytesMut, verb: &[u8], json: &[u8], end: &[u8]) {
    out.reserve(verb.len() + json.len() + end.len());
    out.extend_from_slice(verb);
    out.extend_from_slice(json);
    out.extend_from_slice(end);
}

fn reserve_head(out: &mut BytesMut, subject: &[u8], sid: &[u8], reply: Option<&[u8]>, body: usize) {
    out.reserve(message_len_max(subject, sid, reply, body));
}

/// Writes the end of a control line: the header size unless it is 0, the total size and CRLF.
#[inline(always)]
pub(crate) fn put_sizes(out: &mut BytesMut, header_bytes: usize, total_bytes: usize) {
    if header_bytes != 0 {
        put_number(out, header_bytes as u64);
        out.extend_from_slice(b" ");
    }

    if total_bytes > 999_999 {
        put_number(out, total_bytes as u64);
        out.extend_from_slice(b"\r\n");
        return;
    }

    // Six digits and CRLF fit in a word, which is written without a call of `memcpy`.
    // The lowest byte is written first, so each step puts a digit in front of the others.
    let mut word = u64::from(u16::from_le_bytes(*b"\r\n"));
    let mut rest = total_bytes as u64;
    let mut end = out.len() + 2;
    loop {
        word = word << 8 | (u64::from(b'0') + rest % 10);
        rest /= 10;
        end += 1;
        if rest == 0 {
            break;
        }
    }

    out.extend_from_slice(&word.to_le_bytes());
    out.truncate(end);
}

/// Writes a number in decimal.
pub fn put_number(out: &mut BytesMut, value: u64) {
    let leading = value / 100_000_000;
    let mut rest = value % 100_000_000;

    // The last eight digits fit in a word, which is written without a call of `memcpy`. The lowest
    // byte is written first, so each step puts a digit in front of the others.
    let mut word = 0_u64;
    let mut digits = 0_usize;
    while rest != 0 {
        word = word << 8 | (rest % 10);
        rest /= 10;
        digits += 1;
    }
    digits = digits.max(1);

    // After leading digits, the last eight must be padded with zeros.
    if leading != 0 {
        put_number(out, leading);
        word <<= 8 * (8 - digits);
        digits = 8;
    }

    let ascii = word | u64::from_le_bytes([b'0'; 8]);
    let end = out.len() + digits;
    out.extend_from_slice(&ascii.to_le_bytes());
    out.truncate(end);
}

#[cfg(test)]
mod tests {
    use super::{BytesMut, put_number, put_sizes};

    #[test]
    fn put_sizes_matches_display() {
        for size in [0, 9, 10, 128, 999_999, 1_000_000, usize::MAX] {
            let mut out = BytesMut::from("a ");
            put_sizes(&mut out, 0, size);
            assert_eq!(out, format!("a {size}\r\n"));
        }
    }

    #[test]
    fn put_number_matches_display() {
        let edges = (0..20).map(|power| 10_u64.pow(power)).flat_map(|at| at - 1..=at + 1);
        for value in edges.chain([12_345, 1_048_576, u64::MAX]) {
            let mut out = BytesMut::new();
            put_number(&mut out, value);
            assert_eq!(&out[..], value.to_string().as_bytes());
        }
    }
}
