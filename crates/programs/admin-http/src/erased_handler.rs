//! Gives all handlers one type, which shortens the build (ADR 97).
//!
//! For each type of handler, the compiler instantiates axum's services, and proves for each service
//! that the handler's future is `Send`.

use std::sync::Arc;

use axum::extract::{Request, State};
use axum::response::Response;
use futures_util::future::BoxFuture;

use super::ServerStatus;

/// A handler that runs the extractors and the body of another one.
pub(crate) type ErasedHandler =
    fn(State<Arc<ServerStatus>>, Request) -> BoxFuture<'static, Response>;

/// Converts an async function with any extractors to an [`ErasedHandler`].
macro_rules! erased {
    ($handler:path) => {
        (|state, request| axum::handler::Handler::call($handler, request, state.0))
            as $crate::erased_handler::ErasedHandler
    };
}
pub(crate) use erased;
