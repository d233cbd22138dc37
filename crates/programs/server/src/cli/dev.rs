//! `robust-server dev`: a throwaway server for development and tests.

use std::collections::BTreeMap;
use std::io::{self, Write};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::unix::process::parent_id;
use std::path::PathBuf;
use std::thread;
use std::time::{Duration, Instant};

use clap::Args;
use config::{ConfigSources, ProtocolSection};
use node::auth;
use node::os::logging;
use node::registry::protocols;
use security::{ADMIN, User};
use serde_json::json;
use signal_hook::consts::SIGKILL;

use super::{demo, load, one_line, print_error};
use crate::startup::{self, Addresses, DevOptions};

const PASSWORD_VARIABLE: &str = "ROBUST_DEV_ADMIN_PASSWORD";
/// This directory cannot exist, so the server can neither read old data nor leave a file.
const NO_DATA_DIR: &str = "/dev/null/none";
const PARENT_CHECK_INTERVAL: Duration = Duration::from_millis(100);
const USUAL_PORTS: [(&str, u16); 7] = [
    ("http", 8088),
    ("mqtt", 1883),
    ("kafka", 9092),
    ("nats", 4222),
    ("amqp", 5672),
    ("rocketmq", 8081),
    ("rocketmq_remoting", 9876),
];

#[derive(Debug, Args)]
#[allow(clippy::struct_excessive_bools, reason = "these are independent flags")]
pub(super) struct DevArgs {
    /// Listen on free ports instead of the usual ones.
    #[arg(long)]
    free_ports: bool,
    /// Print the addresses as one line of JSON.
    #[arg(long)]
    json: bool,
    /// Stop when the parent process ends.
    #[arg(long)]
    exit_with_parent: bool,
    /// Add sample devices, readers, queues, a rule, an agent and an alarm. On a loopback address, it
    /// implies --free-ports.
    #[arg(long)]
    demo: bool,
    /// Read streams and other settings from this configuration file.
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Declare queues, exchanges and bindings from this definitions file.
    #[arg(long, value_name = "FILE")]
    definitions: Option<String>,
    /// Listen at this IP address. Everybody who can reach it controls the server.
    #[arg(long, value_name = "ADDRESS", default_value = "127.0.0.1")]
    listen: IpAddr,
    /// Override one key: --set mqtt.listen=127.0.0.1:1884
    #[arg(long, value_name = "SECTION.KEY=VALUE")]
    set: Vec<String>,
}

impl DevArgs {
    /// Returns sources without the environment and the default file, which belong to another server.
    fn sources(&self) -> ConfigSources {
        // With explicit ports, a port that is in use is an error. Clients would otherwise reach
        // the other server.
        let has_free_ports = self.free_ports || (self.demo && self.listen.is_loopback());
        let protocols = protocols::all();
        let mut set = Vec::new();
        for (name, usual) in USUAL_PORTS {
            if name == "http" || protocols.iter().any(|protocol| protocol.name() == name) {
                let port = if has_free_ports { 0 } else { usual };
                set.push(format!("{name}.listen={}", SocketAddr::new(self.listen, port)));
            }
        }
        set.extend(self.definitions.iter().map(|file| format!("amqp.load_definitions={file}")));
        set.extend(self.set.iter().cloned());

        // These keys come last, so that nothing overrides them.
        let is_remote = !self.listen.is_loopback();
        set.push(format!("security.allow_remote_without_authentication={is_remote}"));
        set.push("storage.engine=memory".to_owned());
        set.push(format!("data_dir={NO_DATA_DIR}"));

        let file = self.config.clone().unwrap_or_else(|| "/dev/null".into());
        ConfigSources { file: Some(file), set, ..ConfigSources::default() }
    }
}

/// Runs the server until a signal arrives or, if requested, its parent ends.
pub(super) fn run(
    args: &DevArgs,
    sections: &[ProtocolSection],
    began: Instant,
) -> Result<(), String> {
    // A file can be that of a real server, but an option would seem to take effect.
    let keys = args.set.iter().filter_map(|setting| setting.split('=').next());
    if let Some(key) = keys.map(str::trim).find(|key| ["storage.engine", "data_dir"].contains(key))
    {
        return Err(format!("`dev` keeps its data in memory; remove --set {key} or use `start`"));
    }

    let parent = parent_id();
    let sources = args.sources();
    let (loaded, checked) = load(&sources, sections).map_err(one_line)?;
    if loaded.config.cluster.is_enabled() {
        return Err("`dev` cannot run a cluster node; remove cluster.listen or use `start`".into());
    }
    if let Some((address, _)) = checked.remote.first()
        && args.listen.is_loopback()
    {
        return Err(format!(
            "listener {address} accepts remote connections; remove it, or allow them with --listen"
        ));
    }

    let on_ready = |addresses: &Addresses| {
        let addresses = addresses.iter().map(|(name, bound)| (*name, reachable(*bound))).collect();
        if args.exit_with_parent {
            thread::Builder::new().spawn(move || stop_after_parent(parent))?;
        }
        if args.demo {
            demo::start(&addresses)?;
        }
        // A closed pipe is an error, because the parent can have ended before its ID was read.
        print_addresses(&addresses, args.json)
    };
    // The demo creates its resources without credentials.
    let administrator = if args.demo { None } else { administrator()? };
    let options = DevOptions { administrator, on_ready: &on_ready };

    logging::start(loaded.config.node.log_format, checked.log.clone());
    startup::run_with(&sources, &loaded, checked, began, Some(&options)).map_err(one_line)
}

/// Returns the user `admin` if the environment has a password for it.
fn administrator() -> Result<Option<User>, String> {
    let Some(password) = std::env::var_os(PASSWORD_VARIABLE) else { return Ok(None) };
    let password = password.to_str().ok_or_else(|| format!("{PASSWORD_VARIABLE} is not UTF-8"))?;
    let credentials =
        auth::credentials_of(password).map_err(|error| format!("{PASSWORD_VARIABLE}: {error}"))?;
    Ok(Some(User { roles: vec![ADMIN.to_owned()], credentials, ..User::new(ADMIN) }))
}

/// Waits until another process has adopted this one, and then kills it. It has nothing to save, and
/// the pipe for the log of a shutdown has usually closed with the parent.
fn stop_after_parent(parent: u32) {
    while parent_id() == parent {
        thread::sleep(PARENT_CHECK_INTERVAL);
    }
    if let Err(error) = signal_hook::low_level::raise(SIGKILL) {
        print_error(&format!("failed to stop after the parent process: {error}"));
    }
}

/// Replaces a wildcard address with one to which a local client can connect.
fn reachable(bound: SocketAddr) -> SocketAddr {
    match bound.ip() {
        IpAddr::V4(ip) if ip.is_unspecified() => (Ipv4Addr::LOCALHOST, bound.port()).into(),
        IpAddr::V6(ip) if ip.is_unspecified() => (Ipv6Addr::LOCALHOST, bound.port()).into(),
        IpAddr::V4(_) | IpAddr::V6(_) => bound,
    }
}

/// Prints each address in the form that the clients of its protocol expect.
fn print_addresses(addresses: &Addresses, as_json: bool) -> io::Result<()> {
    let mut urls = BTreeMap::new();
    for (&name, address) in addresses {
        let has_scheme = matches!(name, "http" | "mqtt" | "nats" | "amqp");
        let url = if has_scheme { format!("{name}://{address}") } else { address.to_string() };
        if name == "http" && cfg!(feature = "standard") {
            urls.insert("console", url.clone());
            urls.insert("schema_registry", format!("{url}/schema-registry"));
        }
        urls.insert(name, url);
    }

    let mut output = io::stdout().lock();
    if as_json {
        return writeln!(output, "{}", json!(urls));
    }
    urls.iter().try_for_each(|(name, url)| writeln!(output, "{name:<18} {url}"))
}
