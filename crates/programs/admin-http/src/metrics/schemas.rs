//! The metrics of the schema registry, summed over all tenants.

use std::any::Any;
use std::fmt;

use schema_registry::{Registry, Statistics};

use super::encoder::MetricsEncoder;
use crate::Services;

pub(super) fn encode(out: &mut MetricsEncoder<'_>, services: &Services) -> fmt::Result {
    let registries = services.tenants.schema_registries();
    let statistics: Vec<Statistics> = registries
        .iter()
        .filter_map(|registry| (&**registry as &dyn Any).downcast_ref::<Registry>())
        .map(Registry::statistics)
        .collect();
    let sum = |field: fn(&Statistics) -> u64| statistics.iter().map(field).sum::<u64>();

    out.gauge(
        "schema_subjects",
        "Subjects in the schema registry.",
        sum(|stats| stats.subjects as u64),
    )?;
    out.gauge("schemas", "Schemas in the schema registry.", sum(|stats| stats.schemas as u64))?;

    let help = "Checks of payloads for streams that require a schema.";
    let mut family = out.counters("schema_checks_total", help)?;
    family.sample(&[("result", "accepted")], sum(|stats| stats.accepted))?;
    family.sample(&[("result", "rejected")], sum(|stats| stats.rejected))
}
