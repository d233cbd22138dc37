//! Limits what a PostgreSQL server can make the library hold.
//!
//! The library buffers a message of any length, collects all rows of a query, keeps every parameter and
//! type, and looks types up recursively. It therefore reads through a [`CheckedStream`], which lies above
//! TLS and passes a message on only after its header has been admitted.
//!
//! ```text
//! message = [tag: u8][length, without the tag: u32][body]    body of a row = [columns: u16]...
//! ```

use std::io;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncBufRead as _, AsyncRead, AsyncWrite, BufReader, ReadBuf};

use crate::input::InputCharge;
use crate::transport::Stream;

/// Maximum memory of the responses to one operation, together with the types that the library keeps.
const RESPONSE_MEMORY_MAX: usize = 16 << 20;
/// The estimated memory of a message, and of each of its bytes. A null in a row expands most.
const MESSAGE_MEMORY: usize = 256;
const MEMORY_PER_BYTE: usize = 8;
/// The same for each byte of an error or a notice, which is only text.
const TEXT_MEMORY_PER_BYTE: usize = 3;
/// The number of times that an error can quote what was sent. This raises the limit, because a large
/// refused value must not stop the sink.
const QUOTES_MAX: usize = 2;
/// Maximum number of types that a connection looks up, and of statements that are described in one
/// operation. They limit the depth of the library's recursion.
const TYPES_MAX: usize = 128;
const STATEMENTS_MAX: usize = 16;
/// The sink's own queries have at most this many columns, so a wider row describes a type.
const OWN_COLUMNS_MAX: u16 = 2;

const HEADER_BYTES: usize = 5;
const ROW_HEADER_BYTES: usize = 7;
const DATA_ROW: u8 = b'D';
const ERROR_RESPONSE: u8 = b'E';
const PARAMETER_DESCRIPTION: u8 = b't';
/// NotificationResponse, NoticeResponse and ParameterStatus. The sink needs none of them, and a trigger
/// can cause any number.
const DISCARDED: [u8; 3] = *b"ANS";

/// The account of one connection's responses. Its clones share it.
#[derive(Clone, Debug)]
pub(super) struct Responses(Arc<Mutex<Account>>);

#[derive(Debug)]
struct Account {
    charge: InputCharge,
    /// The memory of the earlier operations whose results stay.
    kept: usize,
    /// The library's read buffer, which keeps the size of the largest message.
    buffer_bytes: usize,
    types: usize,
    operation: Operation,
    /// The reason why a message was refused. The library tells a request only that it was closed.
    failure: Option<String>,
}

/// What has happened since the end of the last operation.
#[derive(Debug, Default)]
struct Operation {
    sent_bytes: usize,
    memory: usize,
    statements: usize,
    is_kept: bool,
}

impl Responses {
    pub(super) fn new(charge: InputCharge) -> Self {
        let operation = Operation::default();
        let account =
            Account { charge, kept: 0, buffer_bytes: 0, types: 0, operation, failure: None };
        Self(Arc::new(Mutex::new(account)))
    }

    fn lock(&self) -> MutexGuard<'_, Account> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the stream for the library.
    pub(super) fn check(&self, stream: Box<dyn Stream>) -> CheckedStream {
        let stream = BufReader::new(stream);
        CheckedStream { stream, responses: self.clone(), header: Vec::new(), part: Part::Header }
    }

    /// Keeps the responses of the next operation charged as long as the connection lasts.
    pub(super) fn keep_next(&self) {
        self.lock().operation.is_kept = true;
    }

    /// Releases the responses of an operation. Returns the reason if one of them was refused.
    pub(super) fn end_operation(&self) -> Option<String> {
        let account = &mut *self.lock();
        let Operation { memory, is_kept, .. } = std::mem::take(&mut account.operation);
        if is_kept {
            account.kept += memory;
        }
        let released = account.charge.set(account.kept + account.buffer_bytes);
        debug_assert!(released.is_ok(), "this memory was charged already");
        account.failure.clone()
    }
}

impl Account {
    /// Counts and charges a message, and returns the part that follows its header.
    fn admit(&mut self, header: &[u8]) -> io::Result<Part> {
        let refuse = |reason: String| Err(io::Error::new(io::ErrorKind::InvalidData, reason));
        let tag = header[0];
        let length = u32::from_be_bytes([header[1], header[2], header[3], header[4]]) as usize;
        let Some(body_bytes) = length.checked_sub(header.len() - 1) else {
            return refuse(format!("it sent a message with the invalid length {length}"));
        };

        let is_discarded = DISCARDED.contains(&tag);
        let is_text = is_discarded || tag == ERROR_RESPONSE;
        let per_byte = if is_text { TEXT_MEMORY_PER_BYTE } else { MEMORY_PER_BYTE };
        let operation = &mut self.operation;
        let memory =
            length.saturating_mul(per_byte).saturating_add(operation.memory + MESSAGE_MEMORY);
        let quoted = operation.sent_bytes * QUOTES_MAX * TEXT_MEMORY_PER_BYTE;
        if memory.saturating_add(self.kept) > RESPONSE_MEMORY_MAX + quoted {
            return refuse(format!(
                "its response needs more than {} MiB of memory",
                RESPONSE_MEMORY_MAX >> 20
            ));
        }
        if is_discarded {
            return Ok(Part::Discarded(body_bytes));
        }

        if tag == PARAMETER_DESCRIPTION {
            operation.statements += 1;
        } else if tag == DATA_ROW && u16::from_be_bytes([header[5], header[6]]) > OWN_COLUMNS_MAX {
            operation.is_kept = true;
            self.types += 1;
        }
        if self.types > TYPES_MAX || operation.statements > STATEMENTS_MAX {
            return refuse(format!("its columns need more than {TYPES_MAX} custom types"));
        }

        let buffer_bytes = self.buffer_bytes.max(length);
        self.charge.set(self.kept + buffer_bytes + memory)?;
        self.buffer_bytes = buffer_bytes;
        operation.memory = memory;
        Ok(Part::Admitted(body_bytes))
    }
}

/// The part of a message that is being read, with the remaining bytes of its body.
#[derive(Clone, Copy)]
enum Part {
    Header,
    Admitted(usize),
    Discarded(usize),
}

/// A connection that passes on only the messages that [`Responses`] admits.
pub(super) struct CheckedStream {
    stream: BufReader<Box<dyn Stream>>,
    responses: Responses,
    /// The bytes of the header that have been read and not passed on.
    header: Vec<u8>,
    part: Part,
}

impl CheckedStream {
    /// Returns the number of bytes that the header lacks.
    fn missing_header_bytes(&self) -> usize {
        let is_row = self.header.first() == Some(&DATA_ROW);
        (if is_row { ROW_HEADER_BYTES } else { HEADER_BYTES }) - self.header.len()
    }

    fn admit(&self) -> io::Result<Part> {
        let mut account = self.responses.lock();
        account.admit(&self.header).inspect_err(|error| account.failure = Some(error.to_string()))
    }
}

impl AsyncRead for CheckedStream {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        output: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        loop {
            // These steps need no input.
            let wanted = match this.part {
                Part::Header if this.missing_header_bytes() == 0 => {
                    this.part = this.admit()?;
                    continue;
                }
                Part::Admitted(_) if !this.header.is_empty() => {
                    let count = this.header.len().min(output.remaining());
                    output.put_slice(this.header.drain(..count).as_slice());
                    return Poll::Ready(Ok(()));
                }
                Part::Admitted(0) | Part::Discarded(0) => {
                    this.header.clear();
                    this.part = Part::Header;
                    continue;
                }
                Part::Header => this.missing_header_bytes(),
                Part::Admitted(remaining) => remaining.min(output.remaining()),
                Part::Discarded(remaining) => remaining,
            };

            let input = ready!(Pin::new(&mut this.stream).poll_fill_buf(cx))?;
            let count = input.len().min(wanted);
            match &mut this.part {
                Part::Header => this.header.extend_from_slice(&input[..count]),
                Part::Admitted(remaining) => {
                    output.put_slice(&input[..count]);
                    *remaining -= count;
                }
                Part::Discarded(remaining) => *remaining -= count,
            }
            Pin::new(&mut this.stream).consume(count);

            // Without any bytes, the stream has ended.
            if count == 0 || matches!(this.part, Part::Admitted(_)) {
                return Poll::Ready(Ok(()));
            }
        }
    }
}

impl AsyncWrite for CheckedStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let count = ready!(Pin::new(&mut self.stream).poll_write(cx, bytes))?;
        self.responses.lock().operation.sent_bytes += count;
        Poll::Ready(Ok(count))
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_can_quote_a_large_value_of_its_own_operation() {
        const ERROR_OF_6_MIB: &[u8] = b"E\0\x60\0\0";
        let responses = Responses::new(crate::InputAccount::default().charge());
        responses.lock().operation.sent_bytes = 6 << 20;
        assert!(responses.lock().admit(ERROR_OF_6_MIB).is_ok());

        responses.end_operation();
        assert!(responses.lock().admit(ERROR_OF_6_MIB).is_err());
    }

    #[test]
    fn only_operations_that_look_up_types_add_up() {
        for (columns, admitted) in [(2, 10), (7, 1)] {
            let responses = Responses::new(crate::InputAccount::default().charge());
            let row_of_1_mib = [DATA_ROW, 0, 0x10, 0, 0, 0, columns];
            let operations = (0..10).take_while(|_| {
                responses.end_operation();
                responses.lock().admit(&row_of_1_mib).is_ok()
            });
            assert_eq!(operations.count(), admitted);
        }
    }
}
