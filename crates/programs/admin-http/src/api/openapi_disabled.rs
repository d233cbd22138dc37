//! Routing for builds without the OpenAPI document.

use std::sync::Arc;

use axum::Router;
use axum::routing::MethodRouter;

use super::{ROOT, ServerStatus};

/// A path with its handler.
pub(super) type Operation = (String, MethodRouter<Arc<ServerStatus>>);

/// Returns the operation unchanged, because only the document has tags.
pub(super) fn tagged(operation: Operation, _tag: &str) -> Operation {
    operation
}

/// Returns a router for the operations.
pub(super) fn serve(operations: Vec<Operation>) -> Router<Arc<ServerStatus>> {
    let mut resources = Router::new();
    for (path, methods) in operations {
        resources = resources.route(&path, methods);
    }
    Router::new().nest(ROOT, resources)
}

/// Returns the [`Operation`] that the attribute of a handler describes.
macro_rules! path_routes {
    ($handler:ident) => {
        utoipa_axum::paste! {{
            use utoipa::Path as _;
            use utoipa_axum::PathItemExt as _;
            let mut methods = axum::routing::MethodRouter::new();
            for method in [<__path_ $handler>]::methods() {
                methods = methods.on(method.to_method_filter(), $handler);
            }
            ([<__path_ $handler>]::path(), methods)
        }}
    };
}
pub(super) use path_routes;
