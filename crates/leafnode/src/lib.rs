//! The leaf node protocol of NATS, without I/O.
