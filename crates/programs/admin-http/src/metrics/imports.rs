//! The metrics of the imports between tenants. Their number is fixed by their declarations.

use std::fmt;

use admin_api::{ImportDrops, ImportState, TenantImport};

use super::encoder::MetricsEncoder;

/// The name and the help text of a counter, and its field.
type Counter = (&'static str, &'static str, fn(&TenantImport) -> u64);

const COUNTERS: [Counter; 3] = [
    ("import_messages_total", "Messages and requests that an import passed on.", |import| {
        import.messages
    }),
    ("import_responses_total", "Responses that an import passed back.", |import| import.responses),
    ("import_expired_requests_total", "Requests that got no response in time.", |import| {
        import.expired_requests
    }),
];

fn labels(import: &TenantImport) -> [(&str, &str); 2] {
    [("tenant", &import.tenant), ("name", &import.name)]
}

pub(super) fn encode(out: &mut MetricsEncoder<'_>, registry: &imports::Registry) -> fmt::Result {
    let imports = registry.describe_imports();
    let mut family = out.gauges("import_active", "1 if an import forwards messages.")?;
    for import in &imports {
        family.sample(&labels(import), import.state == ImportState::Active)?;
    }

    let mut family = out.gauges("import_pending_requests", "Requests that wait for a response.")?;
    for import in &imports {
        family.sample(&labels(import), import.pending_requests)?;
    }

    for (name, help, read) in COUNTERS {
        let mut family = out.counters(name, help)?;
        for import in &imports {
            family.sample(&labels(import), read(import))?;
        }
    }

    let help = "Messages that an import dropped, by cause: overload, rejected or late.";
    let mut family = out.counters("import_dropped_messages_total", help)?;
    for import in &imports {
        let [tenant, name] = labels(import);
        let ImportDrops { overload, rejected, late } = import.dropped;
        for (cause, count) in [("overload", overload), ("rejected", rejected), ("late", late)] {
            family.sample(&[tenant, name, ("cause", cause)], count)?;
        }
    }
    Ok(())
}
