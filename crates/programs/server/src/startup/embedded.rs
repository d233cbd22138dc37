//! A server that shares its process, so that one test can run a hub and a site, or a cluster.

use std::sync::mpsc::{self, Sender};
use std::thread::{self, JoinHandle};
use std::time::Instant;

use config::ConfigSources;
use node::registry::protocols;
use signal_hook::consts::SIGINT;

use super::signals::Signals;
use super::{Mode, StartError, prepare, system};

/// The usual stack size of a main thread, on which a server otherwise starts.
const STACK_BYTES: usize = 8 << 20;

/// A server on threads of the calling process. Dropping it shuts the server down.
///
/// It differs from the program in these ways:
///
/// - It ignores the signals of the process, and does not set up logging.
/// - Its sessions and services use the system clock without the corrections of ADRs 41 and 65.
/// - It cannot run sandbox jobs (ADR 106), because these start the executable of the process.
/// - Its threads for QUIC, certificate files and traces run until the process exits.
#[derive(Debug)]
pub struct EmbeddedServer {
    signals: Sender<i32>,
    /// It is `None` after [`Self::stop`].
    thread: Option<JoinHandle<Result<(), StartError>>>,
}

impl EmbeddedServer {
    /// Starts a server without waiting for it. `/health/ready` reports when it serves clients.
    ///
    /// # Errors
    ///
    /// Fails if the configuration is invalid, or if no thread can be started. [`Self::stop`] returns
    /// the later errors.
    pub fn start(sources: ConfigSources) -> Result<Self, StartError> {
        let began = Instant::now();
        let sections = protocols::sections(&protocols::all());
        let cores = thread::available_parallelism().map_or(1, std::num::NonZero::get);
        let invalid = |error| StartError::Config(Box::new(error));
        let loaded = config::load(&sources, &sections).map_err(invalid)?;
        let validated = loaded.check(&sections, cores).map_err(invalid)?;

        let (sender, receiver) = mpsc::channel();
        let mut signals = Signals::Channel { sender: sender.clone(), receiver };
        let run = move || {
            let (server, bound) = prepare(&sources, &loaded, validated, began, Mode::Embedded)?;
            let outcome = server.run(bound, &mut signals);
            server.status.stop();
            outcome
        };

        let builder = thread::Builder::new().name("server".to_owned()).stack_size(STACK_BYTES);
        let thread = builder.spawn(run).map_err(system("failed to start the server's thread"))?;
        Ok(Self { signals: sender, thread: Some(thread) })
    }

    /// Returns `false` once the server has stopped or has failed to start.
    pub fn is_running(&self) -> bool {
        self.thread.as_ref().is_some_and(|thread| !thread.is_finished())
    }

    /// Shuts the server down, and waits until its storage is closed. Its HTTP ports close soon after.
    ///
    /// # Errors
    ///
    /// Returns the reason if the server has failed to start.
    pub fn stop(&mut self) -> Result<(), StartError> {
        let Some(thread) = self.thread.take() else { return Ok(()) };
        // A server that has failed to start receives no signals.
        let _ = self.signals.send(SIGINT);

        thread.join().unwrap_or_else(|_| {
            let error = std::io::Error::other("its thread has panicked");
            Err(system("failed to run the server")(error))
        })
    }
}

impl Drop for EmbeddedServer {
    fn drop(&mut self) {
        if let Err(error) = self.stop() {
            tracing::error!("{error}");
        }
    }
}
