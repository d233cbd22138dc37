//! Progress reporting during a run: the latency log and the terminal display.
//!
//! On a terminal, the display is a progress bar with the last second's statistics. Otherwise it is
//! one line per second, or nothing with `--json`.

use std::fs::File;
use std::io::{BufWriter, Write};
use std::sync::atomic::Ordering;
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::{Duration, Instant, SystemTime};

use hdrhistogram::Histogram;
use hdrhistogram::serialization::V2DeflateSerializer;
use hdrhistogram::serialization::interval_log::IntervalLogWriterBuilder;
use indicatif::{ProgressBar, ProgressStyle};

use super::error::BenchError;
use super::worker::{Phase, Shared, add, histogram};

const REDRAW: Duration = Duration::from_millis(100);
const SECOND: Duration = Duration::from_secs(1);
/// The position of a full progress bar.
const BAR_STEPS: f64 = 1000.0;
/// Number of seconds shown in the sparkline.
const RATES: usize = 30;
const HEIGHTS: [char; 8] = ['▁', '▂', '▃', '▄', '▅', '▆', '▇', '█'];

/// Collects latency histograms until all workers have ended, and returns their sum. Meanwhile,
/// updates the progress display, and writes each second's histogram to `log`.
///
/// # Errors
///
/// Fails if the latency log cannot be written.
pub(super) fn collect_latencies(
    shared: &Shared,
    connections: usize,
    log: Option<File>,
    latencies: &Receiver<Histogram<u64>>,
) -> Result<Histogram<u64>, BenchError> {
    let mut file = log.map(BufWriter::new);
    let mut serializer = V2DeflateSerializer::new();
    let write_failed = || BenchError::io("failed to write the latency log");
    let mut log = match &mut file {
        None => None,
        Some(file) => {
            let mut builder = IntervalLogWriterBuilder::new();
            builder.add_comment("Latency in nanoseconds, written by robust-bench");
            builder.with_start_time(SystemTime::now()).with_base_time(SystemTime::now());
            builder.with_max_value_divisor(1e6);
            Some(builder.begin_log_with(file, &mut serializer).map_err(write_failed())?)
        }
    };

    let mut view = ProgressView::new(shared, connections);
    let mut total = histogram();
    let mut interval = histogram();
    let start = Instant::now();
    let mut interval_start = start;
    loop {
        let received = latencies.recv_timeout(REDRAW);
        let ended = matches!(received, Err(RecvTimeoutError::Disconnected));
        if let Ok(received) = received {
            add(&mut interval, &received);
        }
        view.draw();
        if interval_start.elapsed() < SECOND && !ended {
            continue;
        }

        view.end_interval(&interval, interval_start.elapsed());
        if let Some(log) = &mut log
            && !interval.is_empty()
        {
            log.write_histogram(&interval, interval_start - start, interval_start.elapsed(), None)
                .map_err(|error| write_failed()(std::io::Error::other(error.to_string())))?;
        }
        add(&mut total, &interval);
        interval.reset();
        interval_start = Instant::now();
        if ended {
            break;
        }
    }

    view.finish();
    // The log writer borrows the file.
    drop(log);
    if let Some(mut file) = file {
        file.flush().map_err(write_failed())?;
    }
    Ok(total)
}

/// The progress display on standard error.
struct ProgressView<'a> {
    shared: &'a Shared,
    connections: usize,
    bar: ProgressBar,
    /// Whether to print one line per second because there is no terminal.
    plain: bool,
    rates: Vec<f64>,
    /// The formatted statistics of the last second.
    lines: String,
    /// Messages sent and received at the end of the last second.
    before: (u64, u64),
    phase: Phase,
    phase_began: Instant,
}

impl<'a> ProgressView<'a> {
    fn new(shared: &'a Shared, connections: usize) -> Self {
        let bar = ProgressBar::new(BAR_STEPS as u64);
        let style = ProgressStyle::with_template("{prefix:>10} {bar:40} {msg}");
        bar.set_style(style.expect("the template is valid"));
        let plain = bar.is_hidden() && !shared.options.json;
        Self {
            shared,
            connections,
            bar,
            plain,
            rates: Vec::new(),
            lines: String::new(),
            before: (0, 0),
            phase: Phase::Connect,
            phase_began: Instant::now(),
        }
    }

    /// Updates the progress bar.
    fn draw(&mut self) {
        let phase = self.shared.phase();
        if phase != self.phase {
            self.phase = phase;
            self.phase_began = Instant::now();
        }
        if self.bar.is_hidden() {
            return;
        }

        let options = &self.shared.options;
        let elapsed = self.phase_began.elapsed().as_secs_f64();
        let (name, done, total, unit) = match phase {
            Phase::Connect => {
                let ready = self.shared.ready.load(Ordering::Acquire);
                ("connecting", ready as f64, self.connections as f64, "connections")
            }
            Phase::WarmUp => ("warming up", elapsed, options.warmup, "s"),
            Phase::Measure => ("measuring", elapsed, options.duration, "s"),
            Phase::Drain | Phase::Stop => ("waiting", elapsed, options.drain, "s"),
        };

        self.bar.set_prefix(name);
        let position = BAR_STEPS * done / total.max(f64::MIN_POSITIVE);
        self.bar.set_position(position.min(BAR_STEPS) as u64);
        self.bar.set_message(format!("{done:.0} of {total:.0} {unit}{}", self.lines));
    }

    /// Records the statistics of the interval that just ended for the progress bar. In plain mode,
    /// also prints them as one line.
    fn end_interval(&mut self, interval: &Histogram<u64>, took: Duration) {
        let (sent, arrived) = self.shared.progress();
        let seconds = took.as_secs_f64().max(f64::MIN_POSITIVE);
        let rate = |now: u64, before: u64| (now - before) as f64 / seconds;
        let (sent_before, arrived_before) = self.before;
        let send_rate = rate(sent, sent_before);
        let arrival_rate = rate(arrived, arrived_before);
        self.before = (sent, arrived);
        if sent == 0 && arrived == 0 {
            return;
        }

        let latency = if interval.is_empty() {
            String::new()
        } else {
            let latency_at = |quantile| time(interval.value_at_quantile(quantile));
            format!(
                "p50 {}  p99 {}  max {}",
                latency_at(0.5),
                latency_at(0.99),
                time(interval.max())
            )
        };
        if self.plain {
            let elapsed = self.shared.now_ns() / 1_000_000_000;
            let line = format!(
                "{elapsed:>4} s  sent {send_rate:.0}/s  arrived {arrival_rate:.0}/s  {latency}"
            );
            // A closed standard error must not abort the run.
            let _ = writeln!(std::io::stderr(), "{}", line.trim_end());
        }

        self.rates.push(arrival_rate);
        if self.rates.len() > RATES {
            self.rates.remove(0);
        }
        let rates = bars(&self.rates);
        self.lines = format!(
            "\n{:>10} {send_rate:.0}/s, arrived {arrival_rate:.0}/s {rates}\n{:>10} {latency}",
            "sent", "latency"
        );
    }

    fn finish(&self) {
        self.bar.finish_and_clear();
    }
}

/// Formats values as a sparkline.
fn bars(values: &[f64]) -> String {
    let most = values.iter().copied().fold(f64::MIN_POSITIVE, f64::max);
    let height = |value: &f64| (value / most * (HEIGHTS.len() - 1) as f64).round() as usize;
    values.iter().filter_map(|value| HEIGHTS.get(height(value))).collect()
}

/// Formats nanoseconds with a suitable unit.
fn time(ns: u64) -> String {
    let ns = ns as f64;
    match ns {
        0.0..1e6 => format!("{:.0} us", ns / 1e3),
        1e6..1e9 => format!("{:.1} ms", ns / 1e6),
        _ => format!("{:.1} s", ns / 1e9),
    }
}

#[cfg(test)]
mod tests {
    use super::{bars, time};

    #[test]
    fn durations_and_sparklines_are_formatted() {
        assert_eq!(
            [time(1_500), time(2_340_000), time(7_000_000_000)],
            ["2 us", "2.3 ms", "7.0 s"]
        );
        assert_eq!(bars(&[0.0, 50.0, 100.0]), "▁▅█");
        assert_eq!(bars(&[]), "");
    }
}
