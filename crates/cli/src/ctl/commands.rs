//! The commands of `robust-ctl`: their arguments, requests and table columns.

pub(super) mod access;
pub(super) mod agent;
pub(super) mod ban;
pub(super) mod cert;
pub(super) mod config;
pub(super) mod connection;
pub(super) mod consumer;
pub(super) mod context;
pub(super) mod debug;
pub(super) mod docs;
pub(super) mod doctor;
pub(super) mod group;
pub(super) mod login;
pub(super) mod mailbox;
pub(super) mod message;
pub(super) mod object;
pub(super) mod profile;
pub(super) mod queue;
pub(super) mod quota;
pub(super) mod record;
pub(super) mod server;
pub(super) mod storage;
pub(super) mod stream;
pub(super) mod subject;
pub(super) mod tenant;
pub(super) mod top;
