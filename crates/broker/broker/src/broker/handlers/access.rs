//! Decides whether a client can connect and whether a request can run.

pub(crate) mod admission;
pub(crate) mod audit;
pub(crate) mod authenticate;
pub(crate) mod authorize;
pub(crate) mod authorize_route;
pub(crate) mod authorize_schedule;
pub(crate) mod authorize_session;
pub(crate) mod authorize_settlement;
pub(crate) mod reauthorize;
