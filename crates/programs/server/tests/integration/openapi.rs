//! Checks that `docs/reference/openapi.json` describes the current routes.

use std::path::Path;

#[test]
fn openapi_reference_is_up_to_date() {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../docs/reference/openapi.json");
    let generated = admin_http::generate_openapi().expect("the document is JSON");
    if std::env::var_os("WRITE_REFERENCE").is_some() {
        std::fs::write(&path, &generated).expect("the reference can be written");
    }
    let kept = std::fs::read_to_string(&path).unwrap_or_default();
    assert!(
        kept == generated,
        "docs/reference/openapi.json is out of date; run WRITE_REFERENCE=1 cargo test -p \
             server openapi_reference"
    );
}
