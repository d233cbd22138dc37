//! Several servers in one process, each of which must see only its own state.

use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use config::{Config, ConfigSources};
use node::registry::ServerState;
use serde_json::{Value, json};
use server::startup::EmbeddedServer;
use socket2::{Domain, Socket, Type};

const TIMEOUT: Duration = Duration::from_secs(60);
const CLUSTER_SECRET: &str = "a secret for tests, with more than 32 characters";

/// A port that no other test gets. It is bound without listening, so a server can still listen on it.
struct Port(Socket);

impl Port {
    fn reserve() -> Self {
        let socket = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
        socket.set_reuse_address(true).unwrap();
        socket.bind(&SocketAddr::from(([127, 0, 0, 1], 0)).into()).unwrap();
        Self(socket)
    }

    fn address(&self) -> SocketAddr {
        self.0.local_addr().unwrap().as_socket().unwrap()
    }
}

/// A server with a temporary directory, and a client of its HTTP API.
struct TestServer {
    server: EmbeddedServer,
    http: Port,
    directory: PathBuf,
    /// The header line with the credentials, which is empty until a user exists.
    authorization: &'static str,
}

impl TestServer {
    /// Starts a server whose configuration ends with `sections`, and waits until it has started.
    fn start(name: &str, sections: &str) -> Self {
        let http = Port::reserve();
        let address = http.address();
        let unique = format!("robust-embedded-{}-{}", std::process::id(), address.port());
        let directory = std::env::temp_dir().join(unique);
        let data_dir = json!(directory.join("data"));
        let text = format!(
            r#"
            data_dir = {data_dir}
            [node]
            name = "{name}"
            workers = 1
            [storage]
            segment_bytes = "4MiB"
            [http]
            listen = ["{address}"]
            management_port = 0
            [mqtt]
            listen = ["127.0.0.1:0"]
            [kafka]
            listen = ["127.0.0.1:0"]
            [nats]
            listen = ["127.0.0.1:0"]
            [amqp]
            listen = ["127.0.0.1:0"]
            [rocketmq]
            listen = ["127.0.0.1:0"]
            [rocketmq_remoting]
            listen = ["127.0.0.1:0"]
            {sections}
            "#
        );
        let file = directory.join("robust.toml");
        std::fs::create_dir_all(&directory).unwrap();
        std::fs::write(&file, text).unwrap();

        let sources = ConfigSources { file: Some(file), ..ConfigSources::default() };
        let server = EmbeddedServer::start(sources).unwrap();
        let mut started = Self { server, http, directory, authorization: "" };
        started.wait_for("/health/startup", |_| true);
        started
    }

    /// Creates the first administrator, as whom all later requests are sent.
    fn set_up(&mut self) {
        self.post("/api/v1/setup", &json!({"user": "admin", "password": "example-password"}));
        self.authorization = "Authorization: Basic YWRtaW46ZXhhbXBsZS1wYXNzd29yZA==\r\n";
    }

    /// Returns the status and the body of a response. With HTTP/1.0, the body is never chunked.
    fn request(&self, method: &str, path: &str, body: &str) -> io::Result<(u16, String)> {
        let address = self.http.address();
        let length = body.len();
        let authorization = self.authorization;
        let request = format!(
            "{method} {path} HTTP/1.0\r\nHost: {address}\r\nContent-Type: application/json\r\n\
             {authorization}Content-Length: {length}\r\n\r\n{body}"
        );
        let mut socket = TcpStream::connect(address)?;
        socket.set_read_timeout(Some(TIMEOUT))?;
        socket.write_all(request.as_bytes())?;

        let mut response = String::new();
        socket.read_to_string(&mut response)?;
        let (head, body) = response.split_once("\r\n\r\n").ok_or(io::ErrorKind::UnexpectedEof)?;
        Ok((head.split(' ').nth(1).unwrap().parse().unwrap(), body.to_owned()))
    }

    #[track_caller]
    fn get(&self, path: &str) -> String {
        let (status, body) = self.request("GET", path, "").unwrap();
        assert_eq!(status, 200, "GET {path}: {body}");
        body
    }

    #[track_caller]
    fn post(&self, path: &str, body: &Value) {
        let (status, body) = self.request("POST", path, &body.to_string()).unwrap();
        assert!((200..300).contains(&status), "POST {path}: {status} {body}");
    }

    /// Returns one field of each item of a list.
    #[track_caller]
    fn list(&self, path: &str, field: &str) -> Vec<Value> {
        let page: Value = serde_json::from_str(&self.get(path)).unwrap();
        page["items"].as_array().unwrap().iter().map(|item| item[field].clone()).collect()
    }

    /// Waits until a resource exists and meets a condition, and returns it.
    #[track_caller]
    fn wait_for(&mut self, path: &str, is_met: impl Fn(&Value) -> bool) -> Value {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let response = self.request("GET", path, "");
            if let Ok((200, body)) = &response {
                let resource = serde_json::from_str(body).unwrap();
                if is_met(&resource) {
                    return resource;
                }
            }

            assert!(self.server.is_running(), "the server has ended: {:?}", self.server.stop());
            assert!(Instant::now() < deadline, "timed out waiting for {path}: {response:?}");
            std::thread::sleep(Duration::from_millis(50));
        }
    }

    /// Waits for the first record of a stream.
    #[track_caller]
    fn first_record(&mut self, stream: &str) -> Value {
        let path = format!("/api/v1/streams/{stream}/records?offset=0");
        self.wait_for(&path, |page| page["items"][0].is_object())["items"][0].take()
    }
}

impl Drop for TestServer {
    fn drop(&mut self) {
        let stopped = self.server.stop();
        let removed = std::fs::remove_dir_all(&self.directory);
        // A second panic would abort all tests.
        if !std::thread::panicking() {
            stopped.unwrap();
            removed.unwrap();
        }
    }
}

/// Starts a hub and its site `s1`, and waits until both report the site as online.
fn hub_and_site(hub_sections: &str) -> (TestServer, TestServer) {
    let port = Port::reserve();
    let address = port.address();
    let of_hub =
        format!("[leafnode]\nlisten = ['{address}']\n[jetstream]\ndomain = 'hub'\n{hub_sections}");
    let of_site = format!("[sync]\nhub = 'nats-leaf://{address}'\nsite = 's1'\nup = ['store/#']");
    let mut hub = TestServer::start("hub", &of_hub);
    let mut site = TestServer::start("site", &of_site);

    for server in [&mut hub, &mut site] {
        server.wait_for("/api/v1/sites/s1", |site| site["state"] == "online");
    }
    (hub, site)
}

#[test]
fn message_of_a_site_reaches_its_hub() {
    let (mut hub, site) = hub_and_site("");
    site.post("/api/v1/messages", &json!({"subject": "store/pos", "value": {"text": "sale"}}));

    let record = hub.first_record("sites");
    assert_eq!(record["subject"], "sites/s1/store/pos");
    assert_eq!(record["value"]["text"], "sale");
}

#[test]
fn hub_and_site_report_only_their_own_links() {
    let (hub, site) = hub_and_site("");

    // The role is that of the other end.
    assert_eq!(hub.list("/api/v1/links", "role"), ["leaf"]);
    assert_eq!(site.list("/api/v1/links", "role"), ["hub"]);
    assert!(hub.get("/metrics").contains("robust_link_leaf_nodes 1\n"));
    assert!(site.get("/metrics").contains("robust_link_leaf_nodes 0\n"));
}

#[test]
fn hub_raises_an_alarm_when_its_site_stops() {
    let (mut hub, mut site) = hub_and_site("[sync]\nsilent_after = '1s'");
    site.server.stop().unwrap();

    hub.wait_for("/api/v1/alarms", |alarms| {
        alarms.to_string().contains("The site s1 is not connected")
    });
}

#[test]
fn silence_has_a_partition_only_for_a_consumer() {
    let single = TestServer::start("single", "");
    let status = |object: Value| {
        let body = json!({"object": object}).to_string();
        single.request("POST", "/api/v1/alarms/silences", &body).unwrap().0
    };

    assert_eq!(status(json!({"kind": "queue", "name": "a", "partition": 1})), 400);
    assert_eq!(
        status(json!({"kind": "consumer", "name": "a", "parent": "b", "partition": 1})),
        200
    );
}

#[test]
fn stopped_server_closes_its_http_port() {
    let mut single = TestServer::start("single", "");
    single.server.stop().unwrap();

    crate::lifecycle::wait_for("a refusal", || TcpStream::connect(single.http.address()).err());
}

#[test]
fn servers_have_their_own_exports() {
    let export =
        |subject| format!("[[export]]\nname = 'all'\ntenant = 'shop'\nstream = '{subject}'");
    let first = TestServer::start("first", &export("orders"));
    let second = TestServer::start("second", &export("stock"));

    assert_eq!(first.list("/api/v1/exports", "subject"), ["orders"]);
    assert_eq!(second.list("/api/v1/exports", "subject"), ["stock"]);
}

#[test]
fn key_of_one_server_does_not_apply_to_another() {
    let mut config = Config::default();
    let without_key = ServerState::open(&config, &|_| false).unwrap();
    config.security.encryption_key_command = vec!["echo".to_owned(), "k".repeat(32)];
    let with_key = ServerState::open(&config, &|_| false).unwrap();

    let stored = |state: &ServerState| state.secrets.encrypt("ada", "sesame".to_owned()).unwrap();
    assert!(stored(&with_key).starts_with("encrypted:"));
    assert_eq!(stored(&without_key), "sesame");
}

#[test]
fn cluster_keeps_a_record_when_its_leader_stops() {
    let names = ["n1", "n2", "n3"];
    let ports = names.map(|_| Port::reserve());
    let peers = json!(ports.each_ref().map(Port::address));
    let start = |(name, port): (&str, &Port)| {
        let address = port.address();
        let sections = format!(
            "[cluster]\nlisten = '{address}'\npeers = {peers}\nsecret = '{CLUSTER_SECRET}'\n\
             data_shards = 1\nelection_timeout = '2s'\n\
             [[stream]]\nname = 'orders'\nfilters = ['orders/#']"
        );
        TestServer::start(name, &sections)
    };
    let mut nodes: Vec<_> = names.into_iter().zip(&ports).map(start).collect();

    nodes[0].post("/api/v1/cluster/init", &json!({}));
    for node in &mut nodes {
        node.wait_for("/api/v1/cluster", is_replicated);
        node.wait_for("/health/ready", |_| true);
    }
    nodes[1].post("/api/v1/messages", &json!({"subject": "orders/1", "value": {"text": "paid"}}));

    let view = nodes[0].wait_for("/api/v1/cluster", is_replicated);
    let leader = names.iter().position(|name| view["shards"][0]["leader"] == *name).unwrap();
    drop(nodes.remove(leader));

    for node in &mut nodes {
        assert_eq!(node.first_record("orders")["value"]["text"], "paid");
    }
}

#[test]
fn cluster_adds_a_site_only_once_a_node_has_a_listener_for_it() {
    let ports = [Port::reserve(), Port::reserve()];
    let peers = json!([ports[0].address()]);
    let start = |name: &str, port: &Port, rest: &str| {
        let address = port.address();
        let sections = format!(
            "[cluster]\nlisten = '{address}'\npeers = {peers}\nsecret = '{CLUSTER_SECRET}'\n\
             data_shards = 1\n{rest}"
        );
        TestServer::start(name, &sections)
    };
    let add_site = |node: &TestServer| node.request("PUT", "/api/v1/sites/s1", "").unwrap();

    let mut first = start("n1", &ports[0], "");
    first.post("/api/v1/cluster/init", &json!({}));
    first.wait_for("/health/ready", |_| true);
    first.set_up();
    let (status, error) = add_site(&first);
    assert!(status == 409 && error.contains("this cluster has no listener"), "{status} {error}");

    // This node leads no shard, so the first one still answers.
    let _second =
        start("n2", &ports[1], "roles = ['broker']\n[leafnode]\nlisten = ['127.0.0.1:0']");
    first.wait_for("/api/v1/cluster", |view| view["nodes"][1]["online"] == true);
    assert_eq!(add_site(&first).0, 204);
}

/// Returns `true` if all three nodes replicate both shards, and the data shard has a leader.
fn is_replicated(view: &Value) -> bool {
    let shard = &view["shards"][0];
    let has_replicas = |index: usize| {
        view["nodes"][index]["replica"] == "voter" && shard["replicas"][index]["in_sync"] == true
    };
    shard["leader"].is_string() && shard["moving"] == false && (0..3).all(has_replicas)
}
