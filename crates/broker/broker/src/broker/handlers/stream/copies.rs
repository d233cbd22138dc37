//! Extends denies to the subjects of the copies that the server makes by itself (ADR 161).

use broker_api::{InheritDenies, Reply};

use crate::broker::borrow::StreamHandler;
use crate::broker::handlers::access::admission::{Lifetime, ROW_BYTES};
use crate::context::Context;
use crate::context::sink::ReplyTo;
use crate::request_context::RequestContext;
use crate::streams::copy_origins::{self, CopyRow};

impl StreamHandler<'_> {
    /// Handles `StreamRequest::InheritDenies`.
    pub(crate) fn inherit_denies(
        &self,
        cx: &mut RequestContext<'_>,
        reply_to: ReplyTo,
        request: &InheritDenies,
    ) {
        // Only a committed row counts, so a request that follows a failed write repeats that write.
        let authorizer = &cx.shared.authorizer;
        let rows =
            copy_origins::missing_rows(self.catalog, &*cx.shared.engine, authorizer, request);
        if rows.is_empty() {
            return cx.reply(reply_to, Reply::Done);
        }

        // The table has the key, and the authorizer has its symbols, which are larger.
        let bytes = rows.iter().map(|row| ROW_BYTES + 5 * row.key().len()).sum();
        if let Err(error) = self.admission().admit(cx, Lifetime::Shared, bytes) {
            return cx.reject(reply_to, error);
        }

        apply_copy_rows(cx, &rows);
        cx.reply_after_catalog_change(
            rows.iter().map(CopyRow::op).collect(),
            reply_to,
            Reply::Done,
        );
    }
}

/// Extends the denies of all connections to the subjects of some rows.
pub(crate) fn apply_copy_rows(cx: &RequestContext<'_>, rows: &[CopyRow]) {
    if let Some(affected) = copy_origins::apply(&cx.shared.authorizer, rows) {
        cx.shared.reauthorize(affected);
    }
}
