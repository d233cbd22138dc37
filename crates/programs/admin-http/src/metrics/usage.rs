//! The traffic and the stored bytes of each tenant, for cost accounting. No tenant is left out.

use std::fmt;

use admin_api::TenantUsage;

use super::encoder::MetricsEncoder;
use crate::{Services, usage};

/// The name, the help text, and the values in and out of a counter.
type Traffic = (&'static str, &'static str, fn(&TenantUsage) -> [u64; 2]);

const TRAFFIC: [Traffic; 2] = [
    ("tenant_messages_total", "Messages that each tenant has received or sent.", |usage| {
        [usage.messages_in, usage.messages_out]
    }),
    ("tenant_bytes_total", "Payload bytes that each tenant has received or sent.", |usage| {
        [usage.bytes_in, usage.bytes_out]
    }),
];

pub(super) fn encode(out: &mut MetricsEncoder<'_>, kernels: &[&Services]) -> fmt::Result {
    let tenants =
        usage::totals(kernels.iter().flat_map(|kernel| usage::of_kernel(&kernel.tenants)));
    for (name, help, read) in TRAFFIC {
        let mut family = out.counters(name, help)?;
        for usage @ TenantUsage { tenant, .. } in &tenants {
            for (direction, value) in ["in", "out"].into_iter().zip(read(usage)) {
                family.sample(&[("tenant", tenant), ("direction", direction)], value)?;
            }
        }
    }

    let help = "Size of the records of each tenant on the local disk and in the object tier.";
    let mut family = out.gauges("tenant_stored_bytes", help)?;
    for usage @ TenantUsage { tenant, .. } in &tenants {
        for (tier, bytes) in [("local", usage.local_bytes), ("object", usage.object_bytes)] {
            family.sample(&[("tenant", tenant), ("tier", tier)], bytes)?;
        }
    }
    Ok(())
}
