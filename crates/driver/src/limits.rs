//! Admission control: connection limits, rate limits and load shedding.

pub(crate) mod connections;
pub(crate) mod overload;
pub(crate) mod rate;
