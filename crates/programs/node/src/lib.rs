//! The parts of a running node that both the admin API and the startup sequence use.
//!
//! Each module imports only from the modules that are listed below it (`layers.txt`).
//!
//! ```text
//!  reload    changes the configuration of a running server
//!  cluster   what the nodes of a cluster tell each other, and what is derived from it
//!  auth      authenticates clients
//!  monitor   the health monitor and its alarms
//!  leaf_links
//!            dials the hubs of a leaf node
//!  net       listening sockets, TLS and QUIC
//!  registry  the protocols, services and storage engines of this build
//!  os        logging, process statistics and systemd
//! ```
//!
//! Protocol logic is in the protocol crates, and routing and authorization are in `broker`.

pub mod auth;
#[cfg(feature = "standard")]
pub mod cluster;
pub mod leaf_links;
pub mod monitor;
pub mod net;
pub mod os;
pub mod registry;
pub mod reload;
