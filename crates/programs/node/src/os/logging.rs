//! Logging to standard error, one line per event, as text or JSON.
//!
//! The filter can change at runtime, but the format cannot. A line break within an event is written
//! as `\n`, so that client input cannot forge log lines.

use std::io::{self, IsTerminal, Write};
use std::sync::OnceLock;

use tracing_subscriber::Registry;
use tracing_subscriber::filter::{LevelFilter, Targets};
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::reload::{self, Handle};
use tracing_subscriber::util::SubscriberInitExt;

use config::LogFormat;

/// The handle of the log filter, once logging has started.
static FILTER: OnceLock<Handle<Targets, Registry>> = OnceLock::new();

/// Starts logging. It must be called only once per process.
pub fn start(format: LogFormat, filter: Targets) {
    let (filter, handle) = reload::Layer::new(with_quiet_libraries(filter));
    let text = (format == LogFormat::Text).then(|| {
        tracing_subscriber::fmt::layer()
            .with_writer(|| SingleLineWriter(io::stderr()))
            .with_ansi(io::stderr().is_terminal())
            .with_target(false)
    });
    let json = (format == LogFormat::Json).then(|| {
        tracing_subscriber::fmt::layer()
            .json()
            .flatten_event(true)
            .with_span_list(false)
            .with_writer(|| SingleLineWriter(io::stderr()))
    });

    tracing_subscriber::registry().with(filter).with(text).with(json).init();
    // The cell is empty, because a second call would have panicked above.
    let _ = FILTER.set(handle);
}

/// Replaces the log filter. Returns `false` if logging has not started.
pub fn set_filter(filter: Targets) -> bool {
    FILTER.get().is_some_and(|handle| handle.reload(with_quiet_libraries(filter)).is_ok())
}

/// The levels of the libraries that would flood the log.
const QUIET_LIBRARIES: [(&str, LevelFilter); 2] = [
    // It reports every step and every lost heartbeat, and the cluster logs the events that matter.
    ("openraft", LevelFilter::ERROR),
    // It reports every MCP request with the client's text, and a client's disconnection as an error.
    ("rmcp", LevelFilter::OFF),
];

/// Limits each of the [`QUIET_LIBRARIES`], unless the filter names it.
fn with_quiet_libraries(filter: Targets) -> Targets {
    QUIET_LIBRARIES.into_iter().fold(filter, |filter, (library, level)| {
        let is_named = filter.iter().any(|(target, _)| target.starts_with(library));
        if is_named { filter } else { filter.with_target(library, level) }
    })
}

/// A writer that receives one event per write and escapes the line breaks within it.
struct SingleLineWriter<W>(W);

impl<W: Write> Write for SingleLineWriter<W> {
    fn write(&mut self, event: &[u8]) -> io::Result<usize> {
        let text = event.strip_suffix(b"\n").unwrap_or(event);
        if !text.iter().any(|byte| matches!(byte, b'\n' | b'\r')) {
            self.0.write_all(event)?;
            return Ok(event.len());
        }

        let mut line = Vec::with_capacity(event.len() + 16);
        for byte in text {
            match byte {
                b'\n' => line.extend_from_slice(b"\\n"),
                b'\r' => line.extend_from_slice(b"\\r"),
                other => line.push(*other),
            }
        }
        line.push(b'\n');
        self.0.write_all(&line)?;
        Ok(event.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn line_breaks_in_event_are_escaped() {
        let mut lines = SingleLineWriter(Vec::new());
        for event in ["INFO plain\n", "WARN a\r\nINFO forged\n"] {
            lines.write_all(event.as_bytes()).expect("writing to a vector succeeds");
        }
        assert_eq!(lines.0, b"INFO plain\nWARN a\\r\\nINFO forged\n");
    }
}
