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
const RESERVED_BITS: u8 = 0x70;
const LENGTH_BITS: u8 = 0x7f;

/// Maximum header length: two fixed bytes, an 8-byte length and a 4-byte mask.
const HEAD_MAX: usize = 14;

/// Maximum payload length of a control frame.
const CONTROL_MAX: u64 = 125;

/// The peer violated RFC 6455 or sent an unsupported frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{reason}")]
pub struct ProtocolError {
    /// The status code for the close frame.
    pub code: u16,
    /// A description of the violation.
    pub reason: &'static str,
}

const fn protocol_error(reason: &'static str) -> ProtocolError {
    ProtocolError { code: 1002, reason }
}

/// The result of decoding a chunk of input.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Decoded {
    /// Number of payload bytes, which are now at the front of the buffer.
    pub payload: usize,
    /// Set if the peer has closed the WebSocket. The caller must reply with this status code; see
    /// [`close`].
    pub closed: Option<u16>,
}

/// A streaming decoder for client frames. It buffers only a partial header and a control frame,
/// never data.
#[derive(Debug, Default)]
pub struct FrameDecoder {
    /// The part of the current frame's header received so far.
    head: [u8; HEAD_MAX],
    head_len: u8,
    /// The header is complete and the payload is being read.
    in_frame: bool,
    /// A fragmented message is in progress.
    fragmented: bool,
    /// The status code of the peer's close frame.
    closed: Option<u16>,
    /// The masking key, rotated so that its first byte applies to the next payload byte.
    mask: [u8; 4],
    /// Payload bytes of the current frame that are still to come.
    remaining: u64,
    /// The payload of a control frame.
    control: Vec<u8>,
}

impl FrameDecoder {
    /// Consumes all of `bytes` and moves the unmasked payload to its front. Replies to pings are
    /// appended to `pongs`; they are never longer than the pings.
    ///
    /// # Errors
    ///
    /// Returns [`ProtocolError`]. The caller must discard these bytes and stop reading.
    pub fn read(
        &mut self,
        bytes: &mut [u8],
        pongs: &mut BytesMut,
    ) -> Result<Decoded, ProtocolError> {
        let mut consumed = 0;
        let mut payload_end = 0;
        while consumed < bytes.len() && self.closed.is_none() {
            if !self.in_frame {
                // This sets `in_frame` and `remaining` once the header is complete.
                consumed += self.read_head(&bytes[consumed..])?;
            }
            let is_header_incomplete = !self.in_frame;
            if is_header_incomplete {
                break;
            }

            let available = bytes.len() - consumed;
            let count = usize::try_from(self.remaining).unwrap_or(usize::MAX).min(available);
            let end = consumed + count;
            self.unmask(&mut bytes[consumed..end]);
            self.remaining -= count as u64;

            let is_data = self.opcode() < CLOSE;
            if is_data {
                bytes.copy_within(consumed..end, payload_end);
                payload_end += count;
            } else {
                self.control.extend_from_slice(&bytes[consumed..end]);
            }
            consumed = end;
            if self.remaining == 0 {
                self.end_frame(pongs)?;
            }
        }
        Ok(Decoded { payload: payload_end, closed: self.closed })
    }

    fn opcode(&self) -> u8 {
        self.head[0] & 0x0f
    }

    /// Consumes header bytes and returns their number. Starts the frame once the header is
    /// complete.
    fn read_head(&mut self, bytes: &[u8]) -> Result<usize, ProtocolError> {
        let mut taken = 0;
        // The first two bytes determine the length of the whole header.
        if self.head_len < 2 {
            taken += self.fill_head(bytes, 2);
            if self.head_len < 2 {
                return Ok(taken);
            }
            self.check_head()?;
        }

        let whole_len = head_bytes(self.head[1]);
        taken += self.fill_head(&bytes[taken..], whole_len);
        if usize::from(self.head_len) == whole_len {
            self.begin_frame(whole_len)?;
        }
        Ok(taken)
    }

    /// Extends the stored header to at most `len` bytes, and returns the number of bytes taken.
    fn fill_head(&mut self, bytes: &[u8], len: usize) -> usize {
        let stored_len = usize::from(self.head_len);
        let count = (len - stored_len).min(bytes.len());
        self.head[stored_len..stored_len + count].copy_from_slice(&bytes[..count]);
        self.head_len += u8::try_from(count).unwrap_or(0);
        count
    }

    /// Validates the first two header bytes without waiting for the rest.
    fn check_head(&self) -> Result<(), ProtocolError> {
        let [first, second, ..] = self.head;
        if first & RESERVED_BITS != 0 {
            return Err(protocol_error("reserved bits are set, but no extension was negotiated"));
        }
        if second & MASKED == 0 {
            return Err(protocol_error("client frame is not masked"));
        }

        match self.opcode() {
            BINARY if self.fragmented => {
                Err(protocol_error("new message started before the fragmented message ended"))
            }
            CONTINUATION if !self.fragmented => {
                Err(protocol_error("continuation frame without a preceding fragment"))
            }
            BINARY | CONTINUATION => Ok(()),
            TEXT => Err(ProtocolError {
                code: 1003,
                reason: "text messages are not supported; send binary messages",
            }),
            CLOSE | PING | PONG if first & FIN == 0 => {
                Err(protocol_error("control frame is fragmented"))
            }
            CLOSE | PING | PONG if u64::from(second & LENGTH_BITS) > CONTROL_MAX => {
                Err(protocol_error("control frame is longer than 125 bytes"))
            }
            CLOSE | PING | PONG => Ok(()),
            _ => Err(protocol_error("unknown frame opcode")),
        }
    }

    fn begin_frame(&mut self, total: usize) -> Result<(), ProtocolError> {
        let (length, mask) = self.head[2..total].split_at(total - 6);
        self.mask.copy_from_slice(mask);
        self.remaining = match length {
            [] => u64::from(self.head[1] & LENGTH_BITS),
            longer => longer.iter().fold(0, |all, byte| all << 8 | u64::from(*byte)),
        };
        if self.remaining > u64::MAX / 2 {
            return Err(protocol_error("frame length has its most significant bit set"));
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

/// Returns the header length of a masked frame, given its second byte.
fn head_bytes(second: u8) -> usize {
    match second & LENGTH_BITS {
        126 => 8,
        127 => HEAD_MAX,
        _ => 6,
    }
}

/// Parses the status code from the payload of a close frame.
fn closing_code(payload: &[u8]) -> Result<u16, ProtocolError> {
    match payload {
        [] => Ok(1000),
        [high, low, reason @ ..] => {
            let code = u16::from_be_bytes([*high, *low]);
            let valid = is_code(code) && std::str::from_utf8(reason).is_ok();
            if !valid {
                return Err(protocol_error("close frame has an invalid status code or reason"));
            }
            Ok(code)
        }
        [_] => Err(protocol_error("close frame has a truncated status code")),
    }
}

/// Returns `true` if an endpoint may send this status code.
fn is_code(code: u16) -> bool {
    matches!(code, 1000..=1003 | 1007..=1014 | 3000..=4999)
}

fn put(opcode: u8, payload: &[u8], to: &mut BytesMut) {
    debug_assert!(payload.len() as u64 <= CONTROL_MAX, "only control frames are written here");
    to.put_slice(&[FIN | opcode, u8::try_from(payload.len()).unwrap_or(0)]);
    to.put_slice(payload);
}

/// Returns a close frame with this status code.
pub fn close(code: u16) -> [u8; 4] {
    let [high, low] = code.to_be_bytes();
    [FIN | CLOSE, 2, high, low]
}

/// Writes the header of an unfragmented binary message of `payload` bytes.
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
