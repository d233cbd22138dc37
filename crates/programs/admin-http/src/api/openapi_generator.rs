//! Generates the OpenAPI document from the attributes of the handlers.

use admin_api::ErrorResponse;
use utoipa::openapi::security::{Http, HttpAuthScheme, SecurityScheme};
use utoipa::openapi::{Components, Content, OpenApi, Ref, RefOr, ResponseBuilder};
use utoipa::{PartialSchema, ToSchema};
use utoipa_axum::router::{OpenApiRouter, UtoipaMethodRouter};

use super::ROOT;
use super::routes::RESOURCES;

/// Gives `tag` to an operation that has no tag of its own.
fn tagged((schemas, mut paths, methods): UtoipaMethodRouter, tag: &str) -> UtoipaMethodRouter {
    for item in paths.paths.values_mut() {
        let operations =
            [&mut item.get, &mut item.put, &mut item.post, &mut item.delete, &mut item.patch];
        for operation in operations.into_iter().flatten() {
            operation.tags.get_or_insert_with(|| vec![tag.to_owned()]);
        }
    }
    (schemas, paths, methods)
}

/// Returns a document with the operations and the schemas of all routes.
fn collect_operations() -> OpenApi {
    let mut resources = OpenApiRouter::new();
    for (tag, routes) in RESOURCES {
        for route in routes() {
            resources = resources.routes(tagged((route.describe)(), tag));
        }
    }
    OpenApiRouter::new().nest(ROOT, resources).into_openapi()
}

/// Returns the text that belongs in `docs/reference/openapi.json`.
///
/// # Errors
///
/// Fails if a schema cannot be written as JSON.
pub fn generate_openapi() -> serde_json::Result<String> {
    let mut document = collect_operations();
    describe(&mut document);
    Ok(document.to_pretty_json()? + "\n")
}

/// Adds the metadata, security schemes and error response that all operations share.
fn describe(document: &mut OpenApi) {
    "RobustMQ".clone_into(&mut document.info.title);
    node::os::VERSION.clone_into(&mut document.info.version);
    document.info.description = Some(
        "The admin API. Lists are paginated and accept `sort`, and errors have an \
             `ErrorResponse` body. The `Tenant` header selects another tenant."
            .to_owned(),
    );
    document.info.license = None;
    document.info.contact = None;

    let components = document.components.get_or_insert_with(Components::default);
    let mut schemas = vec![(ErrorResponse::name().into_owned(), ErrorResponse::schema())];
    ErrorResponse::schemas(&mut schemas);
    components.schemas.extend(schemas);
    for (name, scheme) in [("basic", HttpAuthScheme::Basic), ("bearer", HttpAuthScheme::Bearer)] {
        components.add_security_scheme(name, SecurityScheme::Http(Http::new(scheme)));
    }

    describe_operations(document);
}

/// Gives each operation an id, the error response, and a description of each other response.
fn describe_operations(document: &mut OpenApi) {
    let problem = ResponseBuilder::new()
        .description("The request failed.")
        .content("application/json", Content::new(Some(Ref::from_schema_name("ErrorResponse"))))
        .build();
    for (path, item) in &mut document.paths.paths {
        let resource = path.trim_start_matches(ROOT).replace('/', "_").replace(['{', '}'], "");
        let operations = [
            ("get", &mut item.get),
            ("put", &mut item.put),
            ("post", &mut item.post),
            ("delete", &mut item.delete),
            ("patch", &mut item.patch),
        ];
        for (method, operation) in operations {
            let Some(operation) = operation else { continue };
            operation.operation_id = Some(format!("{method}{resource}"));
            let responses = &mut operation.responses.responses;
            for response in responses.values_mut() {
                if let RefOr::T(response) = response
                    && response.description.is_empty()
                {
                    "The request succeeded.".clone_into(&mut response.description);
                }
            }
            responses.insert("default".to_owned(), RefOr::T(problem.clone()));
        }
    }
}
