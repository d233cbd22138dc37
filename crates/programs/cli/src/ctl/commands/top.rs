//! `robust-ctl top`: a live terminal dashboard.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, IsTerminal};
use std::time::{Duration, Instant, SystemTime};

use ratatui::Frame;
use ratatui::crossterm::event::{self, Event, KeyCode, KeyModifiers};
use ratatui::layout::{Constraint, Layout};
use ratatui::style::{Color, Style, Stylize};
use ratatui::text::Line;
use ratatui::widgets::{Block, Cell, Paragraph, Row, Table};

use super::prelude::*;
use crate::ctl::output::table::{duration, escape, size};
use crate::ctl::prometheus::MetricsSnapshot;

/// Refresh interval unless `--watch` sets another.
const DEFAULT_INTERVAL: Duration = Duration::from_secs(2);

/// The per-protocol rate columns: title, metric family, and whether it counts bytes.
const RATES: [(&str, &str, bool); 4] = [
    ("IN/s", "published_messages_total", false),
    ("OUT/s", "deliveries_total", false),
    ("IN BYTES/s", "received_bytes_total", true),
    ("OUT BYTES/s", "sent_bytes_total", true),
];

/// The two latest metric snapshots, from which rates are computed.
struct Dashboard {
    at: Instant,
    metrics: MetricsSnapshot,
    before: Option<(Instant, MetricsSnapshot)>,
    /// The error of the last refresh, if it failed.
    error: Option<String>,
}

/// Shows the dashboard until the user quits.
pub(crate) fn run(cx: &CommandContext) -> CliResult {
    if !io::stdout().is_terminal() {
        return Err(CliError::usage("top needs a terminal")
            .hint("use `robust-ctl status --watch` or `robust-ctl metrics` instead"));
    }

    let interval = cx.watch_interval().unwrap_or(DEFAULT_INTERVAL);
    // Fetch once before switching screens, so that an early error stays visible.
    let metrics = MetricsSnapshot::fetch_cluster(cx)?;
    let mut view = Dashboard { at: Instant::now(), metrics, before: None, error: None };

    let mut terminal = ratatui::init();
    let outcome = loop {
        if let Err(error) = terminal.draw(|frame| view.draw(frame, cx.api.url())) {
            break Err(error);
        }
        match wait_for_quit(view.at + interval) {
            Ok(false) => view.refresh(cx),
            Ok(true) => break Ok(()),
            Err(error) => break Err(error),
        }
    };

    ratatui::restore();
    outcome.map_err(|error| CliError::local("terminal error", error))
}

/// Waits until `next`. Returns `true` if the user pressed a quit key first.
fn wait_for_quit(next: Instant) -> io::Result<bool> {
    while event::poll(next.saturating_duration_since(Instant::now()))? {
        if let Event::Key(key) = event::read()? {
            let is_interrupt =
                key.code == KeyCode::Char('c') && key.modifiers.contains(KeyModifiers::CONTROL);
            if is_interrupt || matches!(key.code, KeyCode::Char('q') | KeyCode::Esc) {
                return Ok(true);
            }
        }
    }
    Ok(false)
}

/// Adds up the figures of RocketMQ's two listeners, which have separate metrics.
fn by_protocol(mut figures: BTreeMap<String, f64>) -> BTreeMap<String, f64> {
    if let Some(remoting) = figures.remove("rocketmq_remoting") {
        *figures.entry("rocketmq".to_owned()).or_default() += remoting;
    }
    figures
}

impl Dashboard {
    fn refresh(&mut self, cx: &CommandContext) {
        let now = Instant::now();
        match MetricsSnapshot::fetch_cluster(cx) {
            Ok(metrics) => {
                let before = std::mem::replace(&mut self.metrics, metrics);
                self.before = Some((self.at, before));
                self.error = None;
            }
            Err(failure) => self.error = Some(failure.to_text()),
        }
        self.at = now;
    }

    /// Returns the per-second rate of a counter family, grouped by a label.
    fn rates(&self, family: &str, label: &str) -> BTreeMap<String, f64> {
        let Some((at, before)) = &self.before else { return BTreeMap::new() };
        let mut rates = self.metrics.increase(before, family, label);
        let seconds = self.at.duration_since(*at).as_secs_f64().max(0.001);
        rates.values_mut().for_each(|increase| *increase /= seconds);
        rates
    }

    fn draw(&self, frame: &mut Frame<'_>, url: &str) {
        let [head, protocols, lists] =
            Layout::vertical([Constraint::Length(3), Constraint::Length(8), Constraint::Min(3)])
                .areas(frame.area());
        frame.render_widget(Paragraph::new(self.head(url)), head);
        frame.render_widget(self.protocols(), protocols);

        let halves = [Constraint::Percentage(50), Constraint::Percentage(50)];
        let [queues, readers] = Layout::horizontal(halves).areas(lists);
        let longest = self.highest("queue_messages_ready", &["queue"]);
        frame.render_widget(ranking("longest queues", "MESSAGES", longest), queues);
        let lagging = self.highest("consumer_group_lag", &["group", "stream", "partition"]);
        frame.render_widget(ranking("highest consumer lag", "RECORDS", lagging), readers);
    }

    /// Returns the three lines at the top: the state of the server, its totals and its alarms.
    fn head(&self, url: &str) -> Vec<Line<'static>> {
        let metrics = &self.metrics;
        let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        let nodes = metrics.nodes();
        let missing = metrics.missing_nodes();
        let earliest_start_secs =
            nodes.iter().map(|(_, node)| node.count("process_start_time_seconds")).min();
        let uptime_secs = now.as_secs().saturating_sub(earliest_start_secs.unwrap_or_default());

        let node_count = nodes.len() + missing.len();
        let state = match (&self.error, metrics.count("ready")) {
            (Some(failure), _) => escape(failure).red(),
            (None, 0) => "not ready".to_owned().yellow(),
            (None, _) if node_count == 1 => "ready".to_owned().green(),
            (None, ready) if ready == node_count as u64 => {
                format!("{node_count} nodes ready").green()
            }
            (None, ready) => format!("{ready} of {node_count} nodes ready").yellow(),
        };
        let mut status = vec![
            format!("{url}  ").bold(),
            state,
            format!("  up {}", duration(uptime_secs * 1000)).into(),
        ];
        if !missing.is_empty() {
            status.push(format!("  no answer from {}", escape(&missing.join(", "))).red());
        }

        let totals = format!(
            "connections {}  sessions {}  streams {}  queues {}  memory {}  disk {}",
            metrics.count("connections"),
            metrics.count("broker_sessions"),
            metrics.count("broker_streams"),
            metrics.count("broker_queues"),
            size(metrics.count("process_resident_memory_bytes")),
            size(metrics.count("storage_disk_bytes")),
        );
        vec![Line::from(status), Line::from(totals), self.alarm_line()]
    }

    /// Returns the raised alarms, or a usage hint if there are none.
    fn alarm_line(&self) -> Line<'static> {
        let gauges = self.metrics.by_label("alarm", "alarm");
        let raised = gauges.into_iter().filter(|(_, value)| *value > 0.0);
        let alarms = raised.map(|(name, _)| escape(&name)).collect::<Vec<_>>().join(", ");
        if alarms.is_empty() {
            "press q to quit".to_owned().dim().into()
        } else {
            format!("alarms: {alarms}").red().into()
        }
    }

    /// Returns a table with the open connections and the [`RATES`] of each protocol.
    fn protocols(&self) -> Table<'static> {
        let connections = by_protocol(self.metrics.by_label("connections", "protocol"));
        let rates = RATES.map(|(_, family, _)| by_protocol(self.rates(family, "protocol")));
        let names: BTreeSet<_> = connections.keys().cloned().collect();

        let rows = names.into_iter().map(|name| {
            let open = connections.get(&name).copied().unwrap_or(0.0);
            let mut cells = vec![Cell::from(escape(&name)), Cell::from(format!("{open:.0}"))];
            for (column, (_, _, is_bytes)) in rates.iter().zip(RATES) {
                cells.push(Cell::from(match column.get(&name) {
                    None => "-".to_owned(),
                    Some(rate) if is_bytes => size(rate.max(0.0) as u64),
                    Some(rate) => format!("{rate:.0}"),
                }));
            }
            Row::new(cells)
        });

        let titles = ["PROTOCOL", "OPEN"].into_iter().chain(RATES.map(|(title, ..)| title));
        Table::new(rows, [Constraint::Fill(1); 6])
            .header(Row::new(titles).style(title_style()))
            .block(Block::bordered().title("protocols"))
    }

    /// Returns the non-zero series of a family in descending order, named by their values for
    /// `labels`.
    fn highest(&self, family: &str, labels: &[&str]) -> Vec<(String, f64)> {
        let full = format!("robust_{family}");
        let samples = self.metrics.samples().filter(|sample| sample.name == full);
        let named = samples.map(|sample| {
            let names = labels.iter().filter_map(|label| sample.label(label));
            (names.map(escape).collect::<Vec<_>>().join(" "), sample.value)
        });
        let mut ranked: Vec<_> = named.filter(|(_, value)| *value > 0.0).collect();
        ranked.sort_by(|(_, a), (_, b)| b.total_cmp(a));
        ranked
    }
}

fn title_style() -> Style {
    Style::new().fg(Color::Cyan).bold()
}

fn ranking(title: &'static str, unit: &'static str, rows: Vec<(String, f64)>) -> Table<'static> {
    let rows = rows.into_iter().map(|(name, value)| Row::new([name, format!("{value:.0}")]));
    Table::new(rows, [Constraint::Fill(3), Constraint::Fill(1)])
        .header(Row::new(["NAME", unit]).style(title_style()))
        .block(Block::bordered().title(title))
}
