//! Admission control: connection limits, rate limits, time slices, memory and load shedding.

pub(crate) mod connections;
pub(crate) mod incomplete;
pub(crate) mod memory;
pub(crate) mod overload;
pub(crate) mod rate;
pub(crate) mod rate_buckets;
pub(crate) mod time_slice;
