//! The log: one line an event on standard error, as text or as JSON.
//!
//! What is logged can be changed while the server runs, how it is written cannot. A client's words
//! cannot begin a line of their own: a line break within an event is written as `\n`.

use std::io::{self, IsTerminal, Write};
use std::sync::OnceLock;

use tracing_subscriber::Registry;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::reload::{self, Handle};
use tracing_subscriber::util::SubscriberInitExt;

/// How events are written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogFormat {
    /// For people.
    Text,
    /// An object a line: `timestamp`, `level`, `target`, `message`, and what else the event has.
    Json,
}

/// What is logged, once logging has begun.
static FILTER: OnceLock<Handle<Targets, Registry>> = OnceLock::new();

/// Begins to log; once in the life of a process.
pub fn start(format: LogFormat, filter: Targets) {
    let (filter, handle) = reload::Layer::new(filter);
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
            .with_current_span(false)
            .with_span_list(false)
            .with_writer(|| SingleLineWriter(io::stderr()))
    });
    tracing_subscriber::registry().with(filter).with(text).with(json).init();
    // Nobody else sets it: a second start would have panicked above.
    let _ = FILTER.set(handle);
}

/// Logs what this filter says from now on. `false`: logging has not begun.
pub fn set_filter(filter: Targets) -> bool {
    FILTER.get().is_some_and(|handle| handle.reload(filter).is_ok())
}

/// Takes events, one with each write, and writes a line for each.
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
    fn an_event_is_one_line_whatever_a_client_wrote() {
        let mut lines = SingleLineWriter(Vec::new());
        for event in ["INFO plain\n", "WARN a\r\nINFO forged\n"] {
            lines.write_all(event.as_bytes()).expect("memory takes it");
        }
        assert_eq!(lines.0, b"INFO plain\nWARN a\\r\\nINFO forged\n");
    }
}
