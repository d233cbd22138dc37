//! The keyword `format`. The library checks a string against a fixed schema for each format.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::LazyLock;

use serde_json::json;

const NAMES: [&str; 20] = [
    "regex",
    "idn-hostname",
    "idn-email",
    "hostname",
    "email",
    "uri",
    "iri",
    "uri-reference",
    "iri-reference",
    "uri-template",
    "ipv4",
    "ipv6",
    "date",
    "time",
    "date-time",
    "duration",
    "period",
    "json-pointer",
    "relative-json-pointer",
    "uuid",
];

static SCHEMAS: LazyLock<(boon::Schemas, [boon::SchemaIndex; NAMES.len()])> = LazyLock::new(|| {
    let (mut compiler, mut schemas) = (boon::Compiler::new(), boon::Schemas::new());
    compiler.set_default_draft(boon::Draft::V7);
    let indexes = NAMES.map(|name| {
        let address = format!("format:///{name}");
        compiler.add_resource(&address, json!({ "format": name })).expect("the address is valid");
        compiler.compile(&address, &mut schemas).expect("the schema is valid")
    });
    (schemas, indexes)
});

/// A known format.
#[derive(Clone, Copy, Debug)]
pub(crate) struct StringFormat(usize);

impl StringFormat {
    pub(crate) fn named(name: &str) -> Option<Self> {
        NAMES.iter().position(|known| *known == name).map(Self)
    }

    /// Returns an upper bound on the steps of a check.
    pub(crate) fn cost(self, text: &str) -> usize {
        let passes = match NAMES[self.0] {
            // The library parses an expression again for each escape that it replaces.
            "regex" => 8 + 16 * text.matches('\\').count(),
            // Punycode takes quadratic time.
            "idn-hostname" | "idn-email" => 4 + text.len() / 16,
            _ if !text.is_ascii() || text.contains('%') => 8,
            _ => 1,
        };
        passes.saturating_mul(8 + text.len())
    }

    pub(crate) fn matches(self, text: &str) -> bool {
        let (schemas, indexes) = &*SCHEMAS;
        let check = || schemas.validate(&text.into(), indexes[self.0]).is_ok();
        // A string that makes the library panic must not stop a worker.
        catch_unwind(AssertUnwindSafe(check)).unwrap_or(false)
    }
}
