//! Frames (RFC 6455 §5).
//!
//! ```text
//! [fin: 1 bit][reserved: 3][kind: 4][masked: 1][length: 7][length: 0, 16 or 64][mask: 0 or 32][payload]
//! ```

use bytes::{BufMut, BytesMut};

const CONTINUATION: u8 = 0;
const TEXT: u8 = 1;
const BINARY: u8 = 2;
const CLOSE: u8 = 8;
const PING: u8 = 9;
const PONG: u8 = 10;

const FIN: u8 = 0x80;
const MASKED: u8 = 0x80;

/// The longest head: two bytes, a length of eight, a mask of four.
const HEAD_MAX: usize = 14;

/// The longest payload of a frame that is no data.
const CONTROL_MAX: u64 = 125;

/// The peer does not follow RFC 6455, or sends what is not taken.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{reason}")]
pub struct ProtocolError {
    /// The status code of the close frame that tells it.
    pub code: u16,
    /// What it did.
    pub reason: &'static str,
}

const fn protocol_error(reason: &'static str) -> ProtocolError {
    ProtocolError { code: 1002, reason }
}

/// What was in the bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Decoded {
    /// Bytes of payload; they lie at the front now.
    pub payload: usize,
    /// The peer closed the WebSocket: nothing more comes. It is to be answered with this code, see
    /// [`close`].
    pub closed: Option<u16>,
}

/// Takes payloads out of the frames of a client. It keeps what is left of a head, a mask and a control
/// frame, nothing of the data.
#[derive(Debug, Default)]
pub struct FrameDecoder {
    /// The head of the present frame, as far as it has come.
    head: [u8; HEAD_MAX],
    head_len: u8,
    /// The present frame is not over: its head has come.
    in_frame: bool,
    /// A message is not over: its last frame has not begun.
    fragmented: bool,
    /// The peer's last word.
    closed: Option<u16>,
    /// The mask, turned so that its first byte is for the next one of the payload.
    mask: [u8; 4],
    /// Bytes of payload that have not come.
    remaining: u64,
    /// The payload of a control frame.
    control: Vec<u8>,
}

impl FrameDecoder {
    /// Takes all bytes, and moves what is payload to their front. Answers to pings are appended to
    /// `answers`: never more bytes than came.
    ///
    /// # Errors
    ///
    /// [`Broken`]: nothing of these bytes counts, and nothing more is to be read.
    pub fn read(
        &mut self,
        bytes: &mut [u8],
        pongs: &mut BytesMut,
    ) -> Result<Decoded, ProtocolError> {
        let (mut at, mut payload) = (0, 0);
        while at < bytes.len() && self.closed.is_none() {
            if !self.in_frame {
                at += self.read_head(&bytes[at..])?;
            }
            // A frame without payload is over at once.
            if self.in_frame {
                let rest = bytes.len() - at;
                let count = usize::try_from(self.remaining).map_or(rest, |left| left.min(rest));
                self.unmask(&mut bytes[at..at + count]);
                self.remaining -= count as u64;
                if self.opcode() < CLOSE {
                    bytes.copy_within(at..at + count, payload);
                    payload += count;
                } else {
                    self.control.extend_from_slice(&bytes[at..at + count]);
                }
                at += count;
                if self.remaining == 0 {
                    self.end_frame(pongs)?;
                }
            }
        }
        Ok(Decoded { payload, closed: self.closed })
    }

    fn opcode(&self) -> u8 {
        self.head[0] & 0x0f
    }

    /// Takes bytes of a head; how many. The frame begins once it is whole.
    fn read_head(&mut self, bytes: &[u8]) -> Result<usize, ProtocolError> {
        let mut taken = 0;
        loop {
            let have = usize::from(self.head_len);
            let total = if have < 2 { 2 } else { head_bytes(self.head[1]) };
            let count = (total - have).min(bytes.len() - taken);
            self.head[have..have + count].copy_from_slice(&bytes[taken..taken + count]);
            self.head_len += u8::try_from(count).unwrap_or(0);
            taken += count;
            if have + count < total {
                return Ok(taken);
            }
            if total > 2 {
                self.begin_frame(total)?;
                return Ok(taken);
            }
            self.check_head()?;
        }
    }

    /// Looks at the first two bytes, before any other is waited for.
    fn check_head(&self) -> Result<(), ProtocolError> {
        let [first, second] = [self.head[0], self.head[1]];
        if first & 0x70 != 0 {
            return Err(protocol_error("a frame uses an extension that was not agreed on"));
        }
        if second & MASKED == 0 {
            return Err(protocol_error("a frame of a client is not masked"));
        }
        match self.opcode() {
            BINARY if self.fragmented => Err(protocol_error("a message begins within another one")),
            CONTINUATION if !self.fragmented => Err(protocol_error("a frame continues no message")),
            BINARY | CONTINUATION => Ok(()),
            TEXT => Err(ProtocolError {
                code: 1003,
                reason: "a message of text; only binary ones are taken",
            }),
            CLOSE | PING | PONG if first & FIN == 0 => {
                Err(protocol_error("a control frame in pieces"))
            }
            CLOSE | PING | PONG if u64::from(second & 0x7f) > CONTROL_MAX => {
                Err(protocol_error("a control frame is too long"))
            }
            CLOSE | PING | PONG => Ok(()),
            _ => Err(protocol_error("a frame of an unknown kind")),
        }
    }

    fn begin_frame(&mut self, total: usize) -> Result<(), ProtocolError> {
        let (length, mask) = self.head[2..total].split_at(total - 6);
        self.mask.copy_from_slice(mask);
        self.remaining = match length {
            [] => u64::from(self.head[1] & 0x7f),
            longer => longer.iter().fold(0, |all, byte| all << 8 | u64::from(*byte)),
        };
        if self.remaining > u64::MAX / 2 {
            return Err(protocol_error("a frame is longer than any may be"));
        }
        self.in_frame = true;
        Ok(())
    }

    fn unmask(&mut self, bytes: &mut [u8]) {
        for (byte, mask) in bytes.iter_mut().zip(self.mask.iter().cycle()) {
            *byte ^= mask;
        }
        self.mask.rotate_left(bytes.len() % 4);
    }

    fn end_frame(&mut self, pongs: &mut BytesMut) -> Result<(), ProtocolError> {
        self.in_frame = false;
        self.head_len = 0;
        let control = std::mem::take(&mut self.control);
        match self.opcode() {
            PING => put(PONG, &control, pongs),
            PONG => {}
            CLOSE => self.closed = Some(closing_code(&control)?),
            _ => self.fragmented = self.head[0] & FIN == 0,
        }
        Ok(())
    }
}

/// The length of a head with this second byte; the frame is masked.
fn head_bytes(second: u8) -> usize {
    match second & 0x7f {
        126 => 8,
        127 => HEAD_MAX,
        _ => 6,
    }
}

/// The status code in a close frame with this payload.
fn closing_code(payload: &[u8]) -> Result<u16, ProtocolError> {
    match payload {
        [] => Ok(1000),
        [high, low, reason @ ..] => {
            let code = u16::from_be_bytes([*high, *low]);
            let valid = is_code(code) && std::str::from_utf8(reason).is_ok();
            valid.then_some(code).ok_or(protocol_error("a close frame that says nothing valid"))
        }
        [_] => Err(protocol_error("a close frame with half a code")),
    }
}

/// Whether an endpoint may send this status code.
fn is_code(code: u16) -> bool {
    matches!(code, 1000..=1003 | 1007..=1014 | 3000..=4999)
}

fn put(opcode: u8, payload: &[u8], to: &mut BytesMut) {
    debug_assert!(payload.len() as u64 <= CONTROL_MAX, "of control frames only");
    to.put_slice(&[FIN | opcode, u8::try_from(payload.len()).unwrap_or(0)]);
    to.put_slice(payload);
}

/// A frame that closes the WebSocket.
pub fn close(code: u16) -> [u8; 4] {
    let [high, low] = code.to_be_bytes();
    [FIN | CLOSE, 2, high, low]
}

/// Writes the head of a frame whose payload of so many bytes follows: a whole message.
pub fn put_head(payload: usize, to: &mut BytesMut) {
    to.put_u8(FIN | BINARY);
    match (u8::try_from(payload), u16::try_from(payload)) {
        (Ok(short @ ..126), _) => to.put_u8(short),
        (_, Ok(longer)) => {
            to.put_u8(126);
            to.put_u16(longer);
        }
        _ => {
            to.put_u8(127);
            to.put_u64(payload as u64);
        }
    }
}
