//! The runtime of services that are in-process clients of the broker.
