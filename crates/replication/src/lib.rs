//! Mirrors, sources and edge synchronization.
