//! The `robust-server` executable: its startup log, stored configuration changes, and the spelling
//! of filters in the admin API.

use std::io::{BufRead, BufReader, Write};
use std::net::SocketAddr;
use std::process::{Child, Command, Stdio};

use node::registry::protocols;
use serde_json::{Value, json};

use crate::certificates::TempDir;
use crate::http::{connect, read_to_end};

/// A server process with only the HTTP listener.
struct Server {
    process: Child,
    address: SocketAddr,
    /// The log lines before the one that reports readiness.
    log: Vec<String>,
}

impl Server {
    fn start(dir: &TempDir) -> Self {
        let mut command = Command::new(env!("CARGO_BIN_EXE_robust-server"));
        command.args(["start", "--data-dir", &dir.path("")]);
        command.args(["--set", "storage.engine=memory", "--set", "http.listen=127.0.0.1:0"]);
        for protocol in protocols::all() {
            command.args(["--set", &format!("{}.listen=", protocol.name())]);
        }
        let mut process = command.stderr(Stdio::piped()).spawn().unwrap();
        let mut lines = BufReader::new(process.stderr.take().unwrap()).lines().map(Result::unwrap);
        let log: Vec<_> = lines.by_ref().take_while(|line| !line.contains("ready in")).collect();
        // Keep reading the log, so that a full pipe does not block the server.
        std::thread::spawn(move || lines.for_each(drop));
        let listening = log.iter().find_map(|line| line.split_once("listening http "));
        let address = listening.unwrap().1.parse().unwrap();
        Self { process, address, log }
    }

    fn request(&self, method: &str, path: &str, body: &Value) -> (u16, Value) {
        let mut socket = connect(self.address);
        let body = body.to_string();
        let request = format!(
            "{method} /api/v1{path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\
             Content-Type: application/json\r\nContent-Length: {}\r\n\r\n{body}",
            body.len()
        );
        socket.write_all(request.as_bytes()).unwrap();
        let response = read_to_end(&mut socket);
        let status = response.split(' ').nth(1).unwrap().parse().unwrap();
        (status, serde_json::from_str(response.split_once("\r\n\r\n").unwrap().1).unwrap())
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        let _ = self.process.kill().and_then(|()| self.process.wait());
    }
}

#[test]
fn startup_log_has_version_and_data_directory() {
    let dir = TempDir::new();
    let server = Server::start(&dir);
    let version = env!("CARGO_PKG_VERSION");
    let expected = format!("starting robust-server {version}, data directory {}", dir.path(""));
    assert!(server.log[0].ends_with(&expected), "{:?}", server.log);
}

#[test]
fn server_does_not_start_without_its_changed_settings() {
    let dir = TempDir::new();
    dir.write("config-changes.json", "\0\0\0\0");
    let mut command = Command::new(env!("CARGO_BIN_EXE_robust-server"));
    let output = command.args(["start", "--data-dir", &dir.path("")]).output().unwrap();
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success() && error.contains("restore that file"), "{error}");
}

#[test]
fn stream_with_nats_filter_captures_matching_subjects() {
    let dir = TempDir::new();
    let server = Server::start(&dir);
    let (status, stream) = server.request("PUT", "/streams/s", &json!({"filters": ["factory.>"]}));
    assert_eq!((status, &stream["filters"]), (201, &json!(["factory/+/#"])), "{stream}");
    for subject in ["factory.line1.temp", "factory/line2/temp"] {
        let (status, reply) = server.request("POST", "/messages", &json!({"subject": subject}));
        assert_eq!(status, 200, "{reply}");
    }
    let (_, page) = server.request("GET", "/subjects?filter=factory.*.temp", &Value::Null);
    let items = page["items"].as_array().unwrap();
    let found: Vec<_> = items.iter().map(|item| (&item["name"], &item["stream"])).collect();
    let first = json!("factory/line1/temp");
    let second = json!("factory/line2/temp");
    assert_eq!(found, [(&first, &json!("s")), (&second, &json!("s"))]);
}

#[test]
fn api_rejects_mixed_filter_with_correct_spelling() {
    let dir = TempDir::new();
    let server = Server::start(&dir);
    let check = json!({"action": "consume", "kind": "subject", "name": "a/*/b"});
    for (method, path, body) in [
        ("PUT", "/streams/s", json!({"filters": ["a/*/b"]})),
        ("POST", "/streams/_default/purge", json!({"filter": "a/*/b"})),
        ("POST", "/bindings", json!({"queue": "q", "filter": "a/*/b"})),
        ("POST", "/access-checks", check),
        ("GET", "/subjects?filter=a/*/b", Value::Null),
        ("GET", "/retained?filter=a/*/b", Value::Null),
        ("GET", "/messages?filter=a/*/b", Value::Null),
        ("GET", "/trace?filter=a/*/b", Value::Null),
        ("GET", "/events?tail=a/*/b", Value::Null),
    ] {
        let (status, reply) = server.request(method, path, &body);
        let message = reply["error"]["message"].as_str().unwrap_or_default();
        assert!(status == 400 && message.contains("write \"a/+/b\""), "{path}: {reply}");
    }
}
