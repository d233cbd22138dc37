//! Measures one node with up to millions of MQTT connections. Only the sockets are replaced: the
//! workers, keep-alive timers, sessions, broker and journal engine are those of the server.
//!
//! ```sh
//! cargo run --release -p driver --features memory-transport --example connections -- 1000000
//! ```
//!
//! `docs/guides/deploy/scale.md` explains the output.

#[path = "../../../../programs/allocator/src/lib.rs"]
#[allow(dead_code, unreachable_pub, reason = "the module belongs to the server")]
mod allocator;
mod clients;
mod failover;
mod server;

use std::io::Write;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use clap::Parser;

use self::clients::Clients;
use self::server::Server;

type Result<T> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

/// The topic to which all devices subscribe.
const BROADCAST: &str = "broadcast";
/// The number of connects or disconnects in progress.
const WINDOW: u32 = 512;

/// Measures one node with many MQTT connections.
#[derive(Parser)]
struct Options {
    /// The number of connections.
    #[arg(value_parser = clap::value_parser!(u32).range(1..))]
    connections: u32,
    /// Uses persistent sessions, and also broadcasts to them when they are offline.
    #[arg(long)]
    durable: bool,
    /// Measures a failover of the home of persistent sessions with wills instead.
    #[arg(long)]
    failover: bool,
    /// The number of I/O workers.
    #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u16).range(1..))]
    workers: u16,
    /// The number of publishes for each latency figure.
    #[arg(long, default_value_t = 2_000, value_parser = clap::value_parser!(u32).range(1..))]
    samples: u32,
    /// The length of the idle phase. The broker sweeps all sessions every 10 seconds.
    #[arg(long, default_value_t = 11)]
    idle_seconds: u64,
}

fn main() -> Result<()> {
    run(&Options::parse(), &mut std::io::stdout())
}

fn run(options: &Options, out: &mut dyn Write) -> Result<()> {
    let name = format!("robust-connections-{}-{}", std::process::id(), options.durable);
    let data_dir = std::env::temp_dir().join(name);
    let result = if options.failover {
        failover::run(options, &data_dir, out)
    } else {
        let server = Server::start(&data_dir, options.workers)?;
        let result = Benchmark::new(options, &server, out).and_then(Benchmark::run);
        server.stop();
        result
    };
    std::fs::remove_dir_all(data_dir)?;
    result
}

struct Benchmark<'a> {
    options: &'a Options,
    server: &'a Server,
    devices: Clients<'a>,
    /// A client with a persistent session that does not subscribe to the broadcast.
    bystander: Clients<'a>,
    out: &'a mut dyn Write,
}

impl<'a> Benchmark<'a> {
    fn new(options: &'a Options, server: &'a Server, out: &'a mut dyn Write) -> Result<Self> {
        let mut bystander = Clients::new(&server.network, "bystander");
        bystander.connect(true, None)?;
        bystander.wait(|counts| counts.subscribed == 1)?;
        let devices = Clients::new(&server.network, "devices");
        Ok(Self { options, server, devices, bystander, out })
    }

    fn run(mut self) -> Result<()> {
        let Options { connections: count, durable, workers, samples, idle_seconds, .. } =
            *self.options;
        let kind = if durable { "persistent" } else { "clean" };
        writeln!(self.out, "{count} connections, {kind} sessions, {workers} workers\n")?;
        writeln!(self.out, "| Phase | Result | Longest step, CPU ms | Bystander, ms |")?;
        writeln!(self.out, "|---|---|---|---|")?;
        let empty = resident_bytes()?;
        self.phase("Connect", |devices| connect(devices, count, durable))?;
        self.phase("Idle", |devices| {
            idle(devices, Duration::from_secs(idle_seconds))?;
            let each = resident_bytes()?.saturating_sub(empty) / u64::from(count);
            Ok(format!("{each} bytes per connection"))
        })?;
        self.phase("Publish, QoS 0", |devices| latency(devices, count, samples, 0))?;
        self.phase("Publish, QoS 1", |devices| latency(devices, count, samples, 1))?;
        self.phase("Broadcast, QoS 0", |devices| broadcast(devices, count, 0))?;
        self.phase("Broadcast, QoS 1", |devices| broadcast(devices, count, 1))?;
        self.phase("Disconnect", |devices| disconnect(devices, count))?;
        if durable {
            self.phase("Broadcast, offline", broadcast_offline)?;
        }
        Ok(())
    }

    /// Runs a phase while the bystander measures its round trip, and reports both.
    fn phase(
        &mut self,
        name: &str,
        run: impl FnOnce(&mut Clients<'a>) -> Result<String>,
    ) -> Result<()> {
        let is_over = AtomicBool::new(false);
        self.server.take_longest_step();
        let (result, round_trips) = std::thread::scope(|scope| {
            let probe = scope.spawn(|| probe(&mut self.bystander, &is_over));
            let result = run(&mut self.devices);
            is_over.store(true, Ordering::Relaxed);
            (result, probe.join().expect("the bystander does not panic"))
        });
        let result = result?;
        let [qos0, qos1] = round_trips?.map(millis);
        let step = millis(self.server.take_longest_step());
        writeln!(self.out, "| {name} | {result} | {step:.1} | {qos0:.1} / {qos1:.1} |")?;
        Ok(())
    }
}

/// Returns the longest round trips of the QoS 0 and QoS 1 messages that a client sends to itself.
fn probe(bystander: &mut Clients<'_>, is_over: &AtomicBool) -> Result<[Duration; 2]> {
    let mut longest = [Duration::ZERO; 2];
    while !is_over.load(Ordering::Relaxed) {
        for (qos, longest) in (0..).zip(&mut longest) {
            *longest = round_trip(bystander, 0, 0, qos)?.max(*longest);
            std::thread::sleep(Duration::from_millis(2));
        }
    }
    Ok(longest)
}

/// Returns the time from a publish until its delivery and, with QoS 1, its acknowledgement.
fn round_trip(clients: &mut Clients<'_>, from: u32, to: u32, qos: u8) -> Result<Duration> {
    let topic = clients.topic(to);
    publish_and_wait(clients, from, &topic, qos, 1)
}

fn publish_and_wait(
    clients: &mut Clients<'_>,
    from: u32,
    topic: &str,
    qos: u8,
    receivers: u32,
) -> Result<Duration> {
    let before = clients.counts;
    let began = Instant::now();
    clients.publish(from, topic, qos);
    let expected = (before.received + receivers, before.acknowledged + u32::from(qos));
    clients.wait(|counts| (counts.received, counts.acknowledged) == expected)?;
    Ok(began.elapsed())
}

fn connect(devices: &mut Clients<'_>, count: u32, durable: bool) -> Result<String> {
    let began = Instant::now();
    for client in 0..count {
        devices.wait(|counts| client - counts.subscribed < WINDOW)?;
        devices.connect(durable, Some(BROADCAST))?;
    }
    devices.wait(|counts| counts.subscribed == count)?;
    Ok(rate(count, began))
}

fn idle(devices: &mut Clients<'_>, time: Duration) -> Result<()> {
    let end = Instant::now() + time;
    while Instant::now() < end {
        devices.poll(Duration::from_millis(1))?;
    }
    Ok(())
}

/// Publishes one message at a time, each between two other devices.
fn latency(devices: &mut Clients<'_>, count: u32, samples: u32, qos: u8) -> Result<String> {
    let scattered = |number: u32| number.wrapping_mul(2_654_435_761) % count;
    let pairs = (0..samples).map(|sample| (scattered(2 * sample), scattered(2 * sample + 1)));
    let mut times =
        pairs.map(|(from, to)| round_trip(devices, from, to, qos)).collect::<Result<Vec<_>>>()?;
    times.sort_unstable();
    let [p50, p99] = [50, 99].map(|percent| times[times.len() * percent / 100].as_micros());
    Ok(format!("p50 {p50} µs, p99 {p99} µs"))
}

fn broadcast(devices: &mut Clients<'_>, count: u32, qos: u8) -> Result<String> {
    let time = publish_and_wait(devices, 0, BROADCAST, qos, count)?;
    Ok(format!("{:.0} ms to the last device", millis(time)))
}

fn disconnect(devices: &mut Clients<'_>, count: u32) -> Result<String> {
    let began = Instant::now();
    for client in 0..count {
        devices.wait(|counts| client - counts.closed < WINDOW)?;
        devices.close(client);
    }
    devices.wait(|counts| counts.closed == count)?;
    Ok(rate(count, began))
}

/// Broadcasts three times and connects a client right after each publish. That client's
/// subscription invalidates the cached routes, so each broadcast computes its route.
fn broadcast_offline(devices: &mut Clients<'_>) -> Result<String> {
    let subscribed = devices.counts.subscribed;
    let publisher = devices.connect(false, None)?;
    devices.wait(|counts| counts.subscribed > subscribed)?;
    let mut longest = Duration::ZERO;
    for _ in 0..3 {
        idle(devices, Duration::from_millis(500))?;
        let before = devices.counts;
        let began = Instant::now();
        devices.publish(publisher, BROADCAST, 1);
        devices.connect(false, None)?;
        devices.wait(|counts| {
            counts.subscribed > before.subscribed && counts.acknowledged > before.acknowledged
        })?;
        longest = longest.max(began.elapsed());
    }
    idle(devices, Duration::from_millis(500))?;
    Ok(format!("{:.1} ms to the acknowledgement and the next connect", millis(longest)))
}

fn rate(count: u32, began: Instant) -> String {
    format!("{:.0} per second", f64::from(count) / began.elapsed().as_secs_f64())
}

fn millis(time: Duration) -> f64 {
    time.as_secs_f64() * 1e3
}

/// Returns the resident memory of the process, or 0 on a system without `/proc`.
fn resident_bytes() -> Result<u64> {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:")?.strip_suffix("kB"));
    Ok(line.map_or(Ok(0), |kilobytes| kilobytes.trim().parse::<u64>())? * 1024)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A run fails unless every device receives each of its messages once.
    #[test]
    fn all_phases_complete_with_enough_connections_for_slices() -> Result<()> {
        for (durable, failover) in [(false, false), (true, false), (true, true)] {
            let options = Options {
                connections: 2_500,
                durable,
                failover,
                workers: 2,
                samples: 10,
                idle_seconds: 0,
            };
            run(&options, &mut std::io::sink())?;
        }
        Ok(())
    }
}
