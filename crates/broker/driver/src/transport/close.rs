//! The reasons why the driver closes a connection.

use std::io;

use broker_api::{Close, DisconnectReason};

use crate::limits::memory::MemoryLimit;
use crate::telemetry::metrics::CloseLabel;

/// The reason why the driver closes a connection.
#[derive(Debug)]
pub(crate) enum CloseReason {
    Closed(Close),
    PeerClosed,
    Reset(io::Error),
    /// The pending output exceeded the limit of a protocol that disconnects slow consumers.
    Slow,
    /// The peer read nothing of its pending output for too long.
    Stalled,
    /// The connection held the most memory when a limit was nearly reached.
    Memory(MemoryLimit),
    Panicked,
    /// The TLS handshake or a TLS record failed, with the error text.
    Tls(String),
    /// The connection no longer exists.
    Gone,
}

impl CloseReason {
    /// Returns the reason in the client's `disconnected` event.
    pub(crate) fn for_event(&self) -> DisconnectReason {
        match self {
            Self::Closed(Close::Done) => DisconnectReason::Normal,
            Self::Closed(Close::Violation(_)) => DisconnectReason::ProtocolError,
            Self::Closed(Close::Timeout) => DisconnectReason::Timeout,
            Self::Closed(Close::SessionTakenOver) => DisconnectReason::TakenOver,
            Self::Closed(Close::Rejected(_)) => DisconnectReason::Kicked,
            Self::Closed(Close::Draining) => DisconnectReason::ServerShutdown,
            Self::PeerClosed | Self::Reset(_) | Self::Tls(_) | Self::Gone => {
                DisconnectReason::SocketClosed
            }
            Self::Slow | Self::Stalled => DisconnectReason::SlowConsumer,
            Self::Memory(_) => DisconnectReason::MemoryLimit,
            Self::Panicked => DisconnectReason::ServerFailure,
        }
    }

    /// Returns the text that adds to [`Self::for_event`], or an empty one.
    pub(crate) fn detail(&self) -> String {
        match self {
            Self::Closed(Close::Violation(text) | Close::Rejected(text)) | Self::Tls(text) => {
                text.clone()
            }
            Self::Reset(error) => error.to_string(),
            Self::Closed(_)
            | Self::PeerClosed
            | Self::Slow
            | Self::Stalled
            | Self::Memory(_)
            | Self::Panicked
            | Self::Gone => String::new(),
        }
    }

    /// Returns the label under which the close is counted.
    pub(crate) fn label(&self) -> CloseLabel {
        match self {
            Self::Closed(Close::Done) => CloseLabel::Done,
            Self::Closed(Close::Violation(_)) => CloseLabel::Violation,
            Self::Closed(Close::Timeout) => CloseLabel::Timeout,
            Self::Closed(Close::SessionTakenOver) => CloseLabel::SessionTakenOver,
            Self::Closed(Close::Rejected(_)) => CloseLabel::Rejected,
            Self::Closed(Close::Draining) => CloseLabel::Draining,
            Self::PeerClosed => CloseLabel::PeerClosed,
            Self::Reset(_) | Self::Gone => CloseLabel::Reset,
            Self::Slow | Self::Stalled => CloseLabel::Slow,
            Self::Memory(_) => CloseLabel::Memory,
            Self::Panicked => CloseLabel::Panicked,
            Self::Tls(_) => CloseLabel::Tls,
        }
    }
}
