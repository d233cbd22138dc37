//! Handlers coordinate components. They have no state of their own.
//!
//! A method of `BrokerState` runs under the state lock and calls several components. A method of
//! `BrokerHandle` runs on one worker, takes the lock as briefly as it can, and reads storage
//! without holding it.
//!
//! The handlers are grouped by the subject of their requests: [`publish`], [`stream`], [`queue`],
//! [`session`], [`consumer`], [`access`] and [`sharding`]. The other modules serve all groups.

pub(crate) mod access;
pub(crate) mod cleanup;
pub(crate) mod consumer;
pub(crate) mod deadline;
pub(crate) mod id_archive;
pub(crate) mod maintenance;
pub(crate) mod publish;
pub(crate) mod queue;
pub(crate) mod rollback;
pub(crate) mod service;
pub(crate) mod session;
pub(crate) mod sharding;
pub(crate) mod stream;
