//! Filters, projections and window aggregates over streams.
