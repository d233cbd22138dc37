//! The alarm for damaged storage, which names the streams and queues that have lost records.

use std::collections::BTreeMap;

use broker::{Broker, LogOwner, Tenants};
use storage::{Damage, LogId};

use super::{AlarmKind, AlarmSample};

/// The number of entries that the message of the alarm names.
const NAMED_MAX: usize = 5;
/// The number of lost ranges of the object tier that its alarm names.
#[cfg(feature = "standard")]
const LOST_NAMED_MAX: usize = 50;

/// Returns a description of the stream partition or queue of each damaged log.
pub fn damage_owners(tenants: &Tenants) -> BTreeMap<LogId, String> {
    describe_owners(tenants, Broker::damaged_logs)
}

/// Describes the fault of the object tier of a data shard that this node leads. Blocks.
#[cfg(feature = "standard")]
pub fn shard_tier_fault(tenants: &Tenants) -> Option<String> {
    let tier = crate::registry::object_storage::opened_shard_tier(tenants.shard().0)?;
    DamageSampler::default().tier_fault(tier, Some(tenants))
}

fn describe_owners(
    tenants: &Tenants,
    logs_of: impl Fn(&Broker) -> Vec<(LogId, LogOwner)>,
) -> BTreeMap<LogId, String> {
    let mut owners = BTreeMap::new();
    for tenant in std::iter::once("".into()).chain(tenants.names("", usize::MAX)) {
        let logs = tenants.broker(&tenant).map(|broker| logs_of(&broker));
        owners.extend(logs.into_iter().flatten().map(|(log, owner)| match &*tenant {
            "" => (log, owner.to_string()),
            tenant => (log, format!("{owner} of tenant {tenant}")),
        }));
    }
    owners
}

/// Builds the samples of the alarm. It reads the catalogs only when the damage has changed.
#[derive(Debug, Default)]
pub(super) struct DamageSampler {
    described: Vec<Damage>,
    message: String,
    /// The records of the lost objects of the object tier, and their description.
    #[cfg(feature = "standard")]
    lost: (Vec<(LogId, std::ops::Range<u64>)>, String),
}

impl DamageSampler {
    /// Returns the fault of the object tier, with the records that a lost object makes unreadable.
    #[cfg(feature = "standard")]
    pub(super) fn tier_fault(
        &mut self,
        tier: &storage_journal::tier::ObjectTier,
        tenants: Option<&Tenants>,
    ) -> Option<String> {
        let (fault, records) = (tier.fault()?, tier.lost_offsets());
        let Some(tenants) = tenants.filter(|_| !records.is_empty()) else { return Some(fault) };
        if records != self.lost.0 {
            let owners = describe_owners(tenants, Broker::lost_logs);
            let named = records.iter().take(LOST_NAMED_MAX).map(|(log, offsets)| {
                let owner = owners.get(log).map_or("a deleted stream", String::as_str);
                format!("offsets {} to {} of {owner}", offsets.start, offsets.end - 1)
            });
            let more = if records.len() > LOST_NAMED_MAX { ", and more" } else { "" };
            let text = named.collect::<Vec<_>>().join(", ") + more;
            self.lost = (records, text);
        }
        Some(format!(
            "{fault}; readers wait for {}; put the objects back, or give the records up with \
             `robust-ctl stream purge NAME --lost`",
            self.lost.1
        ))
    }

    pub(super) fn sample(&mut self, damage: Vec<Damage>, tenants: &Tenants) -> AlarmSample {
        let kind = AlarmKind::StorageDamage;
        if damage != self.described {
            self.message = describe(&damage, &damage_owners(tenants));
            self.described = damage;
        }
        match self.described.is_empty() {
            true => AlarmSample { kind, load: 0.0, message: "no damage is listed".to_owned() },
            false => AlarmSample { kind, load: 2.0, message: self.message.clone() },
        }
    }
}

/// Describes the damage on one line, with the certain losses first.
fn describe(damage: &[Damage], owners: &BTreeMap<LogId, String>) -> String {
    let mut sorted: Vec<_> = damage.iter().collect();
    sorted.sort_by_key(|damage| damage.lost.as_ref().map_or(2, |lost| u8::from(!lost.is_certain)));
    let named = sorted.iter().take(NAMED_MAX).map(|damage| {
        let owner = damage.lost.as_ref().and_then(|lost| owners.get(&lost.log));
        damage.describe(owner.map(String::as_str))
    });
    let mut parts: Vec<_> = named.collect();
    if damage.len() > NAMED_MAX {
        parts.push(format!("`robust-ctl damage list` shows {} more", damage.len() - NAMED_MAX));
    }
    format!("storage is damaged: {}", parts.join("; "))
}
