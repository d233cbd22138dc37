//! Lets the typed functions of a protocol send their requests through the caller's local client.

use std::borrow::Borrow;
use std::fmt::Debug;
use std::sync::{Mutex, PoisonError};

use broker_api::{Now, Reply, Request, RequestExecutor};
use futures_util::future::BoxFuture;

use super::{ApiContext, HttpError};

/// Executes requests as the caller. `C` is its context or a reference to it.
#[derive(Debug)]
pub(super) struct Executor<C> {
    cx: C,
    rejection: Mutex<Option<HttpError>>,
}

impl<C> Executor<C> {
    pub(super) fn new(cx: C) -> Self {
        Self { cx, rejection: Mutex::new(None) }
    }

    /// Takes the last error of the broker. Its code is more exact than the protocol's translation.
    pub(super) fn take_rejection(&self) -> Option<HttpError> {
        self.rejection.lock().unwrap_or_else(PoisonError::into_inner).take()
    }
}

impl<C: Borrow<ApiContext> + Debug + Send + Sync> RequestExecutor for Executor<C> {
    fn execute(&self, request: Request) -> BoxFuture<'_, Reply> {
        let cx: &ApiContext = self.cx.borrow();
        Box::pin(async move {
            cx.request(request).await.unwrap_or_else(|error| {
                let reply = Reply::Error(error.broker_error());
                *self.rejection.lock().unwrap_or_else(PoisonError::into_inner) = Some(error);
                reply
            })
        })
    }

    fn send_oneway(&self, request: Request) {
        self.cx.borrow().send_oneway(request);
    }

    fn now(&self) -> Now {
        driver::read_clocks()
    }
}
