//! The signals that make one server reload its configuration or shut down.

use std::sync::mpsc::{Receiver, Sender};
use std::{io, iter};

use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM, SIGUSR2};

/// The source of a server's signals.
pub(super) enum Signals {
    /// The operating system.
    System(signal_hook::iterator::Signals),
    /// The owner of an embedded server.
    Channel {
        /// Lets the server interrupt itself.
        #[cfg_attr(
            not(feature = "standard"),
            expect(dead_code, reason = "only a cluster does that")
        )]
        sender: Sender<i32>,
        receiver: Receiver<i32>,
    },
}

impl Signals {
    /// Registers the signal handlers of the process.
    pub(super) fn register() -> io::Result<Self> {
        signal_hook::iterator::Signals::new([SIGTERM, SIGINT, SIGHUP, SIGUSR2]).map(Self::System)
    }

    /// Returns an iterator that waits for each signal.
    pub(super) fn forever(&mut self) -> impl Iterator<Item = i32> {
        iter::from_fn(move || match self {
            Self::System(signals) => signals.forever().next(),
            Self::Channel { receiver, .. } => receiver.recv().ok(),
        })
    }

    /// Returns the signals that have arrived, without waiting.
    pub(super) fn pending(&mut self) -> impl Iterator<Item = i32> {
        iter::from_fn(move || match self {
            Self::System(signals) => signals.pending().next(),
            Self::Channel { receiver, .. } => receiver.try_recv().ok(),
        })
    }

    /// Returns a function that sends SIGINT to this server.
    #[cfg(feature = "standard")]
    pub(super) fn interrupter(&self) -> Box<dyn Fn() + Send + Sync> {
        match self {
            Self::System(_) => Box::new(|| drop(signal_hook::low_level::raise(SIGINT))),
            Self::Channel { sender, .. } => {
                let sender = sender.clone();
                Box::new(move || {
                    // The server can have stopped already.
                    let _ = sender.send(SIGINT);
                })
            }
        }
    }
}
