//! HTTP/2 on the session's buffers, and the messages of one call.
//!
//! A *charge* counts memory against the connection until it is dropped.

use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::{Buf, Bytes, BytesMut};
use h2::server::SendResponse;
use h2::{RecvStream, SendStream};
use http::header::CONTENT_TYPE;
use http::{HeaderMap, HeaderName, HeaderValue};
use rocketmq_codec::{DecodeError, grpc};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::client::Client;
use crate::connection::Charge;
use crate::error::{Argument, Error, ErrorKind, Result};
use crate::produce;

/// The bytes by which a request can exceed the size limit of a message.
const OVERHEAD_BYTES: usize = 256 << 10;
/// The size up to which a response does not count against the limit of unread output.
pub(super) const SMALL_RESPONSE_BYTES: usize = 16 << 10;

/// The session's buffers as the byte stream of `h2`. Writes never wait, because the driver stops
/// reading from a peer that does not read its output.
pub(super) struct Pipe(pub(super) Arc<Client>);

impl AsyncRead for Pipe {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let mut buffers = self.0.buffers();
        if buffers.input.is_empty() {
            buffers.reader = Some(cx.waker().clone());
            return Poll::Pending;
        }
        let count = into.remaining().min(buffers.input.len());
        into.put_slice(&buffers.input[..count]);
        buffers.input.advance(count);
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Pipe {
    fn poll_write(
        self: Pin<&mut Self>,
        _: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.0.buffers().output.extend_from_slice(bytes);
        Poll::Ready(Ok(bytes.len()))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}

/// One gRPC call.
pub(super) struct Call {
    client: Arc<Client>,
    body: RecvStream,
    respond: SendResponse<Bytes>,
    /// Present once the response headers are sent.
    response: Option<SendStream<Bytes>>,
    input: BytesMut,
    output: BytesMut,
    /// The memory of the current request.
    charge: Charge,
}

impl Call {
    pub(super) fn new(client: Arc<Client>, body: RecvStream, respond: SendResponse<Bytes>) -> Self {
        let input = BytesMut::new();
        let output = BytesMut::new();
        let charge = client.charge(0);
        Self { client, body, respond, response: None, input, output, charge }
    }

    /// Returns the next request, or `None` if the stream has ended or failed. This method is cancel
    /// safe.
    pub(super) async fn next<M: prost::Message + Default>(&mut self) -> Result<Option<M>> {
        let limits = self.client.peer.node.limits;
        // This releases the charge of the previous request.
        self.charge = self.client.charge(self.input.len());

        loop {
            match grpc::take_frame(&mut self.input, limits.max_message_bytes + OVERHEAD_BYTES) {
                Ok(Some(frame)) => return Ok(Some(grpc::decode(frame)?)),
                Ok(None) => {}
                Err(DecodeError::TooLarge(_)) => {
                    return Err(produce::oversized(&self.client, limits.message_limit()));
                }
                Err(error) => return Err(error.into()),
            }

            let Some(Ok(data)) = self.body.data().await else { return Ok(None) };
            // The peer has reset the stream if this fails.
            let _ = self.body.flow_control().release_capacity(data.len());

            let memory_max = limits.max_request_bytes.max(2 * limits.max_message_bytes);
            if self.client.memory() > memory_max {
                return Err(Error::new(
                    ErrorKind::Busy,
                    "the connection has too many bytes in flight",
                ));
            }
            self.charge.add(data.len());
            self.input.extend_from_slice(&data);
        }
    }

    /// Returns the request of a call that has one.
    pub(super) async fn request<M: prost::Message + Default>(&mut self) -> Result<M> {
        self.next().await?.ok_or_else(|| Error::invalid(Argument::Other, "the call has no request"))
    }

    /// Completes when the client cancels the call.
    pub(super) async fn cancelled(&mut self) {
        let _ = poll_fn(|cx| self.respond.poll_reset(cx)).await;
    }

    /// Queues a response.
    pub(super) fn push(&mut self, message: &impl prost::Message) {
        grpc::put_frame(&mut self.output, message);
    }

    /// Sends the response headers if necessary, and then the queued responses as the peer's window
    /// allows. Returns the stream for the trailers, or `None` if the call was cancelled.
    pub(super) async fn flush(&mut self) -> Option<&mut SendStream<Bytes>> {
        // Only the trailers, which `finish` sends, end the stream.
        let end_of_stream = false;
        if self.response.is_none() {
            let mut head = http::Response::new(());
            head.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
            self.response = Some(self.respond.send_response(head, end_of_stream).ok()?);
        }
        let response = self.response.as_mut()?;

        let output = std::mem::take(&mut self.output);
        // Only a large response counts against the connection's limit of unread output.
        let is_small = output.len() <= SMALL_RESPONSE_BYTES;
        let mut rest = if is_small { output.freeze() } else { self.client.track_output(output) };
        let _charge = self.client.charge(rest.len());

        while !rest.is_empty() {
            response.reserve_capacity(rest.len());
            while response.capacity() == 0 {
                poll_fn(|cx| response.poll_capacity(cx)).await?.ok()?;
            }
            let part = rest.split_to(response.capacity().min(rest.len()));
            response.send_data(part, end_of_stream).ok()?;
        }
        Some(response)
    }

    /// Sends the queued responses and ends the call.
    pub(super) async fn finish(mut self) {
        let status = (HeaderName::from_static("grpc-status"), HeaderValue::from_static("0"));
        if let Some(response) = self.flush().await {
            let _ = response.send_trailers(HeaderMap::from_iter([status]));
        }
        // A stream that is dropped with unread input is reset, which can make a client discard the
        // response.
        while let Some(Ok(data)) = self.body.data().await {
            let _ = self.body.flow_control().release_capacity(data.len());
        }
    }
}
