//! The usage of tenants whose data is on several shards.

use std::collections::BTreeMap;

use admin_api::TenantUsage;
use broker::Tenants;
use security::TenantName;

/// Returns what one kernel adds to the usage of each tenant. The home counts all its traffic.
pub(super) fn of_kernel(tenants: &Tenants) -> Vec<TenantUsage> {
    let describe = |(tenant, usage): (TenantName, broker::TenantUsage)| {
        let is_home = tenants.broker(&tenant).is_some_and(|broker| broker.is_home());
        let traffic = if is_home { usage } else { broker::TenantUsage::default() };
        TenantUsage {
            tenant: tenant.api_name().to_owned(),
            messages_in: traffic.messages_in,
            bytes_in: traffic.bytes_in,
            messages_out: traffic.messages_out,
            bytes_out: traffic.bytes_out,
            local_bytes: usage.stored.local,
            stream_bytes: usage.records.streams,
            queue_bytes: usage.records.queues,
            pinned_bytes: usage.records.pinned,
            object_bytes: usage.stored.object,
            local_compressed_bytes: usage.stored.local_compressed,
            object_compressed_bytes: usage.stored.object_compressed,
            delayed_messages: usage.delayed_messages,
            delayed_bytes: usage.delayed_bytes,
        }
    };
    tenants.usage().into_iter().map(describe).collect()
}

/// Adds up the parts of each tenant, and orders the tenants by name.
pub(super) fn totals(parts: impl IntoIterator<Item = TenantUsage>) -> Vec<TenantUsage> {
    let mut by_tenant = BTreeMap::<String, TenantUsage>::new();
    for part in parts {
        let Some(sum) = by_tenant.get_mut(&part.tenant) else {
            by_tenant.insert(part.tenant.clone(), part);
            continue;
        };

        sum.messages_in += part.messages_in;
        sum.bytes_in += part.bytes_in;
        sum.messages_out += part.messages_out;
        sum.bytes_out += part.bytes_out;
        sum.local_bytes += part.local_bytes;
        sum.stream_bytes += part.stream_bytes;
        sum.queue_bytes += part.queue_bytes;
        sum.pinned_bytes += part.pinned_bytes;
        sum.object_bytes += part.object_bytes;
        sum.local_compressed_bytes += part.local_compressed_bytes;
        sum.object_compressed_bytes += part.object_compressed_bytes;
        sum.delayed_messages += part.delayed_messages;
        sum.delayed_bytes += part.delayed_bytes;
    }
    by_tenant.into_values().collect()
}
