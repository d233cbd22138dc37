//! The arguments and the output of the program.

use std::collections::BTreeMap;
use std::io::{self, Write};
use std::ops::Range;
use std::process::ExitCode;
use std::time::Instant;

use simulation::{PlantedFault, StagedShare};
use tracing::Level;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::prelude::*;

const USAGE: &str =
    "usage: simulate FIRST..END [--log] [--replay] [--standby|--services|--slow|--handovers|--failovers|--tight|--transfers] [--break-rule RULE]

  --log         print the history and the logs of the nodes
  --replay      run each seed twice and compare the reports
  --standby     lose the cluster, and promote its standby site
  --services    run mailboxes and edge sync
  --slow        keep the disks or the links slow, on all nodes and then on a leader
  --handovers   inject no faults, and check that planned handovers disconnect nobody
  --failovers   kill, pause and stop the leader, and check what the clients of other nodes see
  --tight       give one machine a very small disk or very slow links
  --transfers   remove a leader for good while a replica catches up
  --break-rule  plant a fault, which the checks should detect: 1, 3, 4, 6, relay, clock, replica,
                upload, lease, release, orphan or marker";

/// The number of seeds with bucket streams from which half of their bytes must have been staged.
const SHARE_SEEDS_MIN: u64 = 10;

#[derive(Default)]
enum Scenario {
    #[default]
    Protocols,
    Standby,
    Services,
    SlowNodes,
    Handovers,
    Failovers,
    Tight,
    Transfers,
}

#[derive(Default)]
struct Options {
    seeds: Range<u64>,
    has_log: bool,
    replays: bool,
    scenario: Scenario,
    planted: Option<PlantedFault>,
}

fn parse(mut arguments: impl Iterator<Item = String>) -> Option<Options> {
    let seeds = arguments.next()?;
    let (first, end) = seeds.split_once("..")?;
    let mut options = Options { seeds: first.parse().ok()?..end.parse().ok()?, ..<_>::default() };
    while let Some(argument) = arguments.next() {
        match argument.as_str() {
            "--log" => options.has_log = true,
            "--standby" => options.scenario = Scenario::Standby,
            "--services" => options.scenario = Scenario::Services,
            "--slow" => options.scenario = Scenario::SlowNodes,
            "--handovers" => options.scenario = Scenario::Handovers,
            "--failovers" => options.scenario = Scenario::Failovers,
            "--tight" => options.scenario = Scenario::Tight,
            "--transfers" => options.scenario = Scenario::Transfers,
            "--replay" => options.replays = true,
            "--break-rule" => {
                options.planted = Some(match arguments.next()?.as_str() {
                    "1" => PlantedFault::EarlyAcknowledgement,
                    "3" => PlantedFault::AppliedGap,
                    "4" => PlantedFault::IgnoredEpochEnd,
                    "6" => PlantedFault::UnconfirmedRead,
                    "relay" => PlantedFault::LostRelayPosition,
                    "clock" => PlantedFault::OwnDowntime,
                    "replica" => PlantedFault::EarlyReplicaRead,
                    "upload" => PlantedFault::EarlyPlaceholder,
                    "lease" => PlantedFault::ExpiredLease,
                    "release" => PlantedFault::EarlyRelease,
                    "orphan" => PlantedFault::EarlyOrphanRelease,
                    "marker" => PlantedFault::OvertakingMarker,
                    _ => return None,
                });
            }
            _ => return None,
        }
    }
    Some(options).filter(|options| !options.seeds.is_empty())
}

fn run_seed(options: &Options, seed: u64) -> simulation::Report {
    match options.scenario {
        Scenario::Standby => simulation::run_promotion(seed),
        Scenario::Services => simulation::run_services(seed, options.planted),
        Scenario::SlowNodes => simulation::run_slow_nodes(seed),
        Scenario::Handovers => simulation::run_handovers(seed),
        Scenario::Failovers => simulation::run_failovers(seed),
        Scenario::Tight => simulation::run_tight(seed),
        Scenario::Transfers => simulation::run_transfers(seed),
        Scenario::Protocols => simulation::run(seed, options.planted),
    }
}

/// Returns `true` if no seed has a finding, and the bucket streams were staged often enough.
fn simulate(options: &Options) -> io::Result<bool> {
    let started = Instant::now();
    let mut out = io::stdout();
    let mut failed = Vec::new();
    let mut totals = BTreeMap::<_, u64>::new();
    let mut share = StagedShare::default();

    for seed in options.seeds.clone() {
        let report = run_seed(options, seed);
        let mut findings = report.findings();
        if options.replays {
            let second = run_seed(options, seed);
            let difference = report.history.iter().zip(&second.history).find(|(a, b)| a != b);
            if report != second {
                findings.push(format!("the replay differs: {difference:?}"));
            }
        }

        for finding in findings.iter().take(3) {
            writeln!(out, "seed {seed}: {finding}")?;
        }
        if !findings.is_empty() {
            failed.push(seed);
        }
        if let Some(percent) = report.staged_share().percent() {
            writeln!(out, "seed {seed} has staged {percent} % of its bucket streams")?;
        }
        share.add(report.staged_share());
        for (name, count) in report.counts {
            *totals.entry(name).or_default() += count;
        }
    }

    for (name, count) in &totals {
        writeln!(out, "{count:>10} {name}")?;
    }
    if let Some(percent) = share.percent() {
        writeln!(
            out,
            "{percent} % of the bytes of bucket streams were staged, and 50 % should be"
        )?;
    }
    let is_share_certain = totals.get("seeds with bucket streams") >= Some(&SHARE_SEEDS_MIN);
    let is_share_low = is_share_certain && share.percent() < Some(50);

    let seeds = options.seeds.end - options.seeds.start;
    let each = started.elapsed().div_f64(seeds as f64);
    writeln!(
        out,
        "{seeds} seeds, {each:.1?} per seed, {} with findings: {failed:?}",
        failed.len()
    )?;
    Ok(failed.is_empty() && !is_share_low)
}

pub(crate) fn run() -> ExitCode {
    let Some(options) = parse(std::env::args().skip(1)) else {
        let _ = writeln!(io::stderr(), "{USAGE}");
        return ExitCode::from(2);
    };
    if options.has_log {
        let targets =
            Targets::new().with_default(Level::DEBUG).with_target("openraft", Level::WARN);
        let lines = tracing_subscriber::fmt::layer().without_time().with_ansi(false);
        tracing_subscriber::registry().with(lines).with(targets).init();
    }
    match simulate(&options) {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) | Err(_) => ExitCode::FAILURE,
    }
}
