//! The consumer API: `$JS.API.CONSUMER`, `$JS.ACK` and `$JS.FC`.

use protocol::Reply;

use crate::call::{ApiRequest, Context, Next};
use crate::error::{ApiError, ErrorCode};

/// A consumer call that waits for the broker.
#[derive(Debug)]
pub(crate) enum Step {}

/// The consumer state of one connection.
#[derive(Debug, Default)]
pub(crate) struct Consumers {}

impl Consumers {
    /// Starts a call.
    pub(crate) fn start(
        &mut self,
        _: &mut Context<'_, '_>,
        request: &ApiRequest<'_>,
    ) -> Result<Next<Step>, ApiError> {
        match request.tokens {
            ["API", ..] => Err(ErrorCode::BAD_REQUEST.unsupported("the consumer API")),
            _ => Ok(Next::Done),
        }
    }

    /// Continues a call with the broker's reply.
    pub(crate) fn resume(
        &mut self,
        _: &mut Context<'_, '_>,
        step: Step,
        _: Reply,
    ) -> Result<Next<Step>, ApiError> {
        match step {}
    }
}
