//! The command line of `robust-server`: argument parsing and the subcommands.

mod demo;
mod dev;
mod healthcheck;
mod init;
#[cfg(feature = "standard")]
mod init_cluster;
#[cfg(feature = "standard")]
mod restore;
#[cfg(feature = "standard")]
mod standby;
#[cfg(feature = "standard")]
mod storage;

use std::fmt::Write as _;
use std::io::{self, Write};
use std::net::IpAddr;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Instant;

use clap::builder::PossibleValuesParser;
use clap::{Args, CommandFactory, Parser, Subcommand};
use model::fields::FIELD_MAP;
use serde_json::{Value, json};

use crate::startup;
use config::{self, ConfigError, ConfigSources, LoadedConfig, ProtocolSection, ValidatedConfig};
use node::os::{VERSION_TEXT, logging};
use node::registry::{engines, protocols};

/// One message broker for MQTT, Kafka, NATS, AMQP and RocketMQ.
#[derive(Debug, Parser)]
#[command(name = "robust-server", version = VERSION_TEXT, arg_required_else_help = true)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Start the server.
    Start(ConfigArgs),
    /// Start a throwaway server in memory, for development and tests.
    Dev(dev::DevArgs),
    /// Check the health of the local server; exits with 0 if it is live.
    Healthcheck {
        #[command(flatten)]
        probe: healthcheck::ProbeArgs,
        #[command(flatten)]
        args: ConfigArgs,
    },
    /// Create the first user, `admin`, with all permissions; the server must be stopped.
    Init(init::InitArgs),
    /// Found a cluster on a running node, and create its first user; it can be repeated.
    #[cfg(feature = "standard")]
    InitCluster(init_cluster::InitClusterArgs),
    /// Restore a backup from backup.url, or the data in tier.url, into an empty data directory.
    #[cfg(feature = "standard")]
    Restore(restore::RestoreArgs),
    /// Set up, show or promote a standby site.
    #[cfg(feature = "standard")]
    #[command(subcommand)]
    Standby(standby::StandbyCommand),
    /// Check or show the configuration.
    #[command(subcommand)]
    Config(ConfigCommand),
    /// Inspect or repair a data directory; the server must be stopped.
    #[cfg(feature = "standard")]
    #[command(subcommand)]
    Storage(storage::StorageCommand),
    /// Print how message fields map to each protocol.
    FieldMap {
        /// Print JSON.
        #[arg(long)]
        json: bool,
    },
    /// Print the version.
    Version,
    /// Run one job of the server within resource limits.
    #[command(name = node::os::sandbox::COMMAND, hide = true)]
    Sandbox { kind: String },
}

#[derive(Debug, Subcommand)]
enum ConfigCommand {
    /// Validate the configuration.
    Check(ConfigArgs),
    /// Print the effective configuration and the source of each value.
    Show(ConfigArgs),
    /// Print the reference page.
    #[command(hide = true)]
    Reference,
}

#[derive(Clone, Debug, Args)]
struct ConfigArgs {
    /// Start from the defaults of a built-in profile.
    #[arg(long, value_name = "NAME", value_parser = PossibleValuesParser::new(profiles()))]
    profile: Option<String>,
    /// Path of the configuration file.
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Path of the data directory.
    #[arg(long, alias = "data", value_name = "DIR")]
    data_dir: Option<String>,
    /// Accept all protocols and HTTP at this IP address, except where a `listen` key is set; 0.0.0.0
    /// means all IPv4 addresses, and :: adds IPv6. Other machines need a user: see `init`.
    #[arg(long, value_name = "ADDRESS")]
    listen: Option<IpAddr>,
    /// Override one key of the file and environment: --set mqtt.listen=127.0.0.1:1884
    #[arg(long, value_name = "SECTION.KEY=VALUE")]
    set: Vec<String>,
}

impl ConfigArgs {
    fn sources(self) -> ConfigSources {
        let environment = std::env::vars_os()
            .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)))
            .collect();
        ConfigSources {
            profile: self.profile,
            file: self.config,
            data_dir: self.data_dir,
            listen: self.listen,
            set: self.set,
            environment,
        }
    }

    fn load(
        self,
        sections: &[ProtocolSection],
    ) -> Result<(LoadedConfig, ValidatedConfig), ConfigError> {
        load(&self.sources(), sections)
    }
}

fn load(
    sources: &ConfigSources,
    sections: &[ProtocolSection],
) -> Result<(LoadedConfig, ValidatedConfig), ConfigError> {
    let loaded = config::load(sources, sections)?;
    let cores = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
    let checked = loaded.check(sections, cores)?;
    Ok((loaded, checked))
}

fn profiles() -> impl Iterator<Item = &'static str> {
    config::PROFILES.iter().map(|(name, _)| *name)
}

/// Returns the definition of the command line, for generating man pages and completions.
pub fn command() -> clap::Command {
    Cli::command()
}

/// Runs the program with the arguments of the process.
pub fn run() -> ExitCode {
    let began = Instant::now();
    let sections = protocols::sections(&protocols::all());

    let outcome = match Cli::parse().command {
        #[cfg(feature = "standard")]
        Command::Storage(verb) => return storage::run(verb, &sections),
        Command::Start(args) => start_server(args, &sections, began),
        Command::Dev(args) => dev::run(&args, &sections, began),
        Command::Healthcheck { probe, args } => args
            .load(&sections)
            .map_err(one_line)
            .and_then(|(loaded, _)| healthcheck::run(&loaded, &probe)),
        Command::Init(args) => init::run(args, &sections),
        #[cfg(feature = "standard")]
        Command::InitCluster(args) => init_cluster::run(&args),
        #[cfg(feature = "standard")]
        Command::Restore(args) => restore::run(args, &sections),
        #[cfg(feature = "standard")]
        Command::Standby(command) => standby::run(command, &sections),
        Command::Config(ConfigCommand::Check(args)) => check_config(args, &sections),
        Command::Config(ConfigCommand::Show(args)) => show_config(args, &sections),
        Command::Config(ConfigCommand::Reference) => print(&config::reference(&sections)),
        Command::FieldMap { json: true } => print(&field_map_json()),
        Command::FieldMap { json: false } => print(&field_map_text()),
        Command::Sandbox { kind } => {
            admin_http::serve_sandbox_job(&kind).map_err(|error| error.to_string())
        }
        Command::Version => print(&format!("robust-server {VERSION_TEXT}\n")),
    };

    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(line) => {
            print_error(&line);
            ExitCode::FAILURE
        }
    }
}

fn start_server(
    args: ConfigArgs,
    sections: &[ProtocolSection],
    began: Instant,
) -> Result<(), String> {
    let sources = args.sources();
    let (loaded, checked) = load(&sources, sections).map_err(one_line)?;
    logging::start(loaded.config.node.log_format, checked.log.clone());
    startup::run(&sources, &loaded, checked, began).map_err(one_line)
}

fn check_config(args: ConfigArgs, sections: &[ProtocolSection]) -> Result<(), String> {
    let (loaded, _) = args.load(sections).map_err(one_line)?;
    engines::check_settings(&loaded.config.storage)?;
    for warning in &loaded.warnings {
        print_error(warning);
    }
    print("the configuration is valid\n")
}

fn show_config(args: ConfigArgs, sections: &[ProtocolSection]) -> Result<(), String> {
    let (loaded, _) = args.load(sections).map_err(one_line)?;
    for warning in &loaded.warnings {
        print_error(warning);
    }
    print(config::show(&loaded, sections).trim_start())
}

fn one_line(error: impl std::fmt::Display) -> String {
    error.to_string().replace('\n', " ")
}

fn print_error(line: &str) {
    // A failed write to standard error cannot be reported anywhere.
    let _ = writeln!(io::stderr(), "robust-server: {line}");
}

fn print(text: &str) -> Result<(), String> {
    match io::stdout().lock().write_all(text.as_bytes()) {
        Err(error) if error.kind() != io::ErrorKind::BrokenPipe => Err(one_line(error)),
        _ => Ok(()),
    }
}

fn field_map_json() -> String {
    let rows = FIELD_MAP.iter().map(|row| {
        let mut object = serde_json::Map::new();
        object.insert("field".to_owned(), json!(format!("{:?}", row.field)));
        for (protocol, carrier) in protocols::carriers(row) {
            let value = json!({
                "name": carrier.name,
                "header": carrier.header,
                "reads": carrier.writable,
                "rule": carrier.rule,
            });
            object.insert(protocol.to_owned(), value);
        }
        Value::Object(object)
    });
    format!("{:#}\n", Value::Array(rows.collect()))
}

fn field_map_text() -> String {
    let mut text = String::new();
    for row in FIELD_MAP {
        // Writing to a string does not fail.
        let _ = writeln!(text, "{:?}", row.field);
        for (protocol, carrier) in protocols::carriers(row) {
            let kind = match (carrier.name, carrier.header) {
                ("", _) => "not carried",
                (_, true) => "header",
                (_, false) => "part",
            };
            let _ =
                writeln!(text, "  {protocol:<6} {kind:<11} {:<24} {}", carrier.name, carrier.rule);
        }
    }
    text
}
