//! What a service manager such as systemd hears: ready, going down, alive.
//!
//! It asks by variables of the environment; without them nothing is said. Alive means that workers
//! and storage get on, not that this process exists.

use sd_notify::NotifyState;

/// Tells that clients are served.
pub fn ready() {
    notify(NotifyState::Ready);
}

/// Tells that the server goes down.
pub fn stopping() {
    notify(NotifyState::Stopping);
}

/// Tells that the server is alive, as often as was asked for, while there is nothing that `hangs`.
///
/// # Errors
///
/// What the operating system says to a thread.
pub fn start_watchdog(
    stall_reason: impl Fn() -> Option<String> + Send + 'static,
) -> std::io::Result<()> {
    let Some(limit) = sd_notify::watchdog_enabled() else { return Ok(()) };
    std::thread::Builder::new().name("watchdog".to_owned()).spawn(move || {
        loop {
            match stall_reason() {
                None => notify(NotifyState::Watchdog),
                Some(why) => tracing::error!("{why}"),
            }
            std::thread::sleep(limit / 3);
        }
    })?;
    Ok(())
}

fn notify(state: NotifyState<'_>) {
    if let Err(error) = sd_notify::notify(&[state]) {
        tracing::warn!(%error, "the service manager could not be told");
    }
}
