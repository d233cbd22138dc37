//! `robust-server init-cluster`: `robust-ctl cluster init` and `robust-ctl setup` in one step, for
//! container images that contain only the server.

use std::net::ToSocketAddrs;
use std::time::{Duration, Instant};

use admin_api::CLUSTER_SECRET_HEADER;
use clap::Args;
use security::ADMIN;
use serde_json::{Value, json};

use super::healthcheck::http_request;
use super::init::PasswordSource;
use super::{one_line, print};
use node::auth;

/// The variable with the cluster secret.
const SECRET_VARIABLE: &str = "ROBUST_CLUSTER_SECRET";
/// The time for which the node and the leader are awaited.
const WAIT: Duration = Duration::from_secs(300);
const RETRY_DELAY: Duration = Duration::from_millis(250);

#[derive(Debug, Args)]
pub(super) struct InitClusterArgs {
    /// The unencrypted HTTP port of a node with the role meta. ROBUST_CLUSTER_SECRET must be set.
    #[arg(value_name = "HOST:PORT")]
    node: String,
    #[command(flatten)]
    password: PasswordSource,
    /// Create no user.
    #[arg(long, conflicts_with_all = ["password_stdin", "password_file"])]
    no_user: bool,
}

/// The admin API of one node.
struct NodeApi<'a> {
    address: &'a str,
    secret: String,
}

impl NodeApi<'_> {
    /// Sends a request. It is repeated while the node is unreachable or unavailable.
    fn request(&self, method: &str, path: &str, body: &str) -> Result<Value, String> {
        let began = Instant::now();
        let Self { address, secret } = self;
        let head = format!(
            "{method} /api/v1/{path} HTTP/1.1\r\n{CLUSTER_SECRET_HEADER}: {secret}\r\n\
             Content-Type: application/json\r\n"
        );

        loop {
            let resolved = address.to_socket_addrs().and_then(|mut addresses| {
                addresses.next().ok_or_else(|| std::io::ErrorKind::AddrNotAvailable.into())
            });
            let response = resolved.and_then(|resolved| http_request(resolved, &head, body, WAIT));
            let failure = match response {
                Ok((200..300, text)) => return Ok(serde_json::from_str(&text).unwrap_or_default()),
                Ok((503, text)) => text,
                Ok((_, text)) => return Err(format!("{address}: {text}")),
                Err(error) => error.to_string(),
            };

            if began.elapsed() >= WAIT {
                return Err(format!("{address}: {failure}"));
            }
            std::thread::sleep(RETRY_DELAY);
        }
    }

    fn is_uninitialized(&self) -> Result<bool, String> {
        let status = self.request("GET", "cluster", "")?;
        match status["enabled"].as_bool() {
            Some(true) => Ok(status["state"] == "uninitialized"),
            Some(false) | None => {
                Err(format!("{} is not a cluster node; set cluster.listen", self.address))
            }
        }
    }
}

/// Founds the cluster and creates its administrator, skipping each step that is already done.
pub(super) fn run(args: &InitClusterArgs) -> Result<(), String> {
    let secret = std::env::var(SECRET_VARIABLE)
        .map_err(|_| format!("set {SECRET_VARIABLE} to the value of cluster.secret"))?;
    let api = NodeApi { address: &args.node, secret: secret.trim_end().to_owned() };
    let given = args.password.read()?;

    if api.is_uninitialized()? {
        api.request("POST", "cluster/init", "{}")?;
        print("founded the cluster\n")?;
    } else {
        print("the node already belongs to a cluster\n")?;
    }

    if args.no_user || api.request("GET", "login", "")?["setup_required"] != true {
        return Ok(());
    }
    let password = match &given {
        Some(given) => given.clone(),
        None => auth::generate_secret().map_err(one_line)?,
    };
    api.request("POST", "setup", &json!({ "user": ADMIN, "password": password }).to_string())?;
    match given {
        Some(_) => print("created user admin with all permissions\n"),
        None => print(&format!("user      {ADMIN}\npassword  {password}\n")),
    }
}
