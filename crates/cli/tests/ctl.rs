//! Runs the program `robust-ctl` against a server that answers as it is told: exit codes, hints,
//! logins, forms of output. `tests/interop/test_ctl.py` does the same with the real server.

#![expect(clippy::unwrap_used, reason = "a test may panic")]

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpListener;
use std::path::PathBuf;
use std::process::{Command, Output, Stdio};
use std::sync::mpsc::{Receiver, channel};

/// A home of its own for each test.
struct Home(PathBuf);

impl Home {
    fn new(name: &str) -> Self {
        let directory =
            std::env::temp_dir().join(format!("robust-ctl-{}-{name}", std::process::id()));
        std::fs::create_dir_all(&directory).unwrap();
        Self(directory)
    }

    fn run(&self, arguments: &[&str]) -> Output {
        self.run_with(arguments, "")
    }

    fn run_with(&self, arguments: &[&str], input: &str) -> Output {
        let mut child = Command::new(env!("CARGO_BIN_EXE_robust-ctl"))
            .args(arguments)
            .env_clear()
            .env("HOME", &self.0)
            .env("PATH", std::env::var_os("PATH").unwrap_or_default())
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        // A program that does not read may have ended already.
        let _ = child.stdin.take().unwrap().write_all(input.as_bytes());
        child.wait_with_output().unwrap()
    }
}

impl Drop for Home {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir_all(&self.0);
    }
}

/// A server that gives these answers, one for each connection, and tells what it was sent.
fn server(responses: Vec<(u16, &'static str)>) -> (String, Receiver<String>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let (sender, receiver) = channel();
    std::thread::spawn(move || {
        for (status, body) in responses {
            let (mut stream, _) = listener.accept().unwrap();
            let mut reader = BufReader::new(stream.try_clone().unwrap());
            let mut request = String::new();
            while !request.ends_with("\r\n\r\n") {
                assert_ne!(reader.read_line(&mut request).unwrap(), 0, "it closed: {request}");
            }
            let length = request.lines().find_map(|line| {
                let (name, value) = line.split_once(": ")?;
                name.eq_ignore_ascii_case("content-length").then(|| value.parse::<u64>().unwrap())
            });
            reader.take(length.unwrap_or(0)).read_to_string(&mut request).unwrap();
            let length = body.len();
            let head = format!(
                "HTTP/1.1 {status} x\r\ncontent-length: {length}\r\nconnection: close\r\n\r\n"
            );
            stream.write_all((head + body).as_bytes()).unwrap();
            // A test need not look at what was asked.
            let _ = sender.send(request);
        }
    });
    (url, receiver)
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

fn assert_fails(output: &Output, code: i32, words: &[&str]) {
    let stderr = text(&output.stderr);
    assert_eq!(output.status.code(), Some(code), "{stderr}");
    for word in words {
        assert!(stderr.contains(word), "{word} is not in: {stderr}");
    }
    assert!(!stderr.contains("panicked"), "{stderr}");
}

const VERSION: &str = r#"{"name":"robust-server","version":"9.9.9","cluster_id":"c"}"#;

#[test]
fn every_answer_has_its_exit_code() {
    let home = Home::new("codes");
    let problem = r#"{"error":{"code":"x","message":"not this one","hint":"try that"}}"#;
    for (status, code) in
        [(400, 2), (401, 4), (403, 4), (404, 5), (409, 6), (500, 1), (503, 7), (302, 1)]
    {
        let (url, _) = server(vec![(status, problem)]);
        let output = home.run(&["version", "--url", &url]);
        let hint = if status == 401 { "robust-ctl login" } else { "hint: try that" };
        assert_fails(&output, code, &["not this one", hint]);
    }
    assert_fails(&home.run(&["verzion"]), 2, &["verzion"]);
}

#[test]
fn a_server_that_is_not_there_is_told_with_a_hint() {
    let home = Home::new("nobody");
    let address = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
    let output = home.run(&["version", "--url", &format!("http://{address}")]);
    assert_fails(&output, 7, &[&address.to_string(), "robust-server start"]);
    let json = home.run(&["version", "-o", "json", "--url", &format!("http://{address}")]);
    assert_fails(&json, 7, &[r#""exit_code":7"#]);
}

#[test]
fn a_server_that_is_silent_is_given_up() {
    let home = Home::new("silent");
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let output = home.run(&["version", "--url", &url, "--timeout", "100ms"]);
    assert_fails(&output, 7, &["100ms", "--timeout"]);
}

#[test]
fn something_else_that_speaks_http_is_not_taken_for_the_server() {
    let home = Home::new("other");
    let (url, _) = server(vec![(200, "<html>")]);
    assert_fails(&home.run(&["version", "--url", &url]), 1, &["not in JSON", "HTTP port"]);
}

#[test]
fn the_version_is_told_for_people_and_for_programs() {
    let home = Home::new("version");
    let (url, _) = server(vec![(200, VERSION), (200, VERSION), (200, VERSION)]);
    let output = home.run(&["version", "--url", &url]);
    assert!(text(&output.stdout).ends_with("\nrobust-server 9.9.9\n"), "{output:?}");
    let json = home.run(&["version", "--url", &url, "-o", "json"]);
    let json: serde_json::Value = serde_json::from_slice(&json.stdout).unwrap();
    assert_eq!(json["server"]["version"], "9.9.9");
    let yaml = home.run(&["version", "--url", &url, "-o", "yaml"]);
    assert!(text(&yaml.stdout).contains("  version: \"9.9.9\"\n"), "{yaml:?}");
}

#[test]
fn a_login_is_kept_and_goes_to_its_own_server_only() {
    let home = Home::new("login");
    let (url, requests) = server(vec![(201, r#"{"token":"rt-secret"}"#), (200, VERSION)]);
    let login =
        home.run_with(&["login", "admin", "--url", &url, "--password-stdin"], "pass word\n");
    assert_eq!(login.status.code(), Some(0), "{login:?}");
    let request = requests.recv().unwrap();
    assert!(request.starts_with("POST /api/v1/tokens "), "{request}");
    assert!(request.contains(": Basic YWRtaW46cGFzcyB3b3Jk\r\n"), "{request}");

    let file = home.0.join(".config/robust/config.toml");
    let kept = std::fs::read_to_string(&file).unwrap();
    assert!(kept.contains("rt-secret") && !kept.contains("pass word"), "{kept}");

    // No address is given: the context knows it.
    assert_eq!(home.run(&["version"]).status.code(), Some(0));
    assert!(requests.recv().unwrap().contains(": Bearer rt-secret\r\n"));
    let (other, requests) = server(vec![(200, VERSION)]);
    assert_eq!(home.run(&["version", "--url", &other]).status.code(), Some(0));
    assert!(!requests.recv().unwrap().to_lowercase().contains("authorization"));

    let listed = text(&home.run(&["context", "list"]).stdout);
    assert!(listed.contains("admin") && !listed.contains("rt-secret"), "{listed}");
    assert_eq!(home.run(&["logout"]).status.code(), Some(0));
    assert!(!std::fs::read_to_string(&file).unwrap().contains("rt-secret"));
}

#[test]
fn a_password_is_not_guessed_where_nobody_can_be_asked() {
    let home = Home::new("password");
    assert_fails(&home.run(&["login", "admin"]), 2, &["--password-stdin"]);
    assert_fails(&home.run(&["login", "admin", "--password", "x"]), 2, &["--password"]);
    let output = home.run(&["version", "--url", "http://u:p@127.0.0.1:1"]);
    assert_fails(&output, 2, &["no password"]);
}

#[test]
fn what_is_not_named_of_a_user_stays_as_it_is() {
    const ADA: (u16, &str) =
        (200, r#"{"name":"ada","enabled":false,"roles":["admin"],"grants":["g"],"nkeys":[]}"#);
    let home = Home::new("user");
    for (existing, options, sent) in [
        (ADA, "--nkey U", r#"{"enabled":false,"roles":["admin"],"grants":["g"],"nkeys":["U"]}"#),
        (ADA, "--enabled --role=", r#"{"enabled":true,"roles":[],"grants":["g"]}"#),
        ((404, "{}"), "--disabled --tenant t", r#"{"enabled":false,"tenant":"t"}"#),
    ] {
        let (url, requests) = server(vec![existing, ADA]);
        let arguments = format!("user set ada --url {url} {options}");
        let output = home.run(&arguments.split(' ').collect::<Vec<_>>());
        assert_eq!(output.status.code(), Some(0), "{output:?}");
        let put = requests.iter().nth(1).unwrap();
        assert!(put.starts_with("PUT /api/v1/users/ada "), "{put}");
        let body = put.split_once("\r\n\r\n").unwrap().1;
        let [body, sent] = [body, sent].map(|text| text.parse::<serde_json::Value>().unwrap());
        assert_eq!(body, sent);
    }
}

#[test]
fn contexts_are_made_used_and_forgotten() {
    let home = Home::new("contexts");
    for (name, address) in [("one", "http://127.0.0.1:1"), ("two", "https://two:8088")] {
        assert_eq!(home.run(&["context", "add", name, address]).status.code(), Some(0));
    }
    let json = home.run(&["context", "list", "-o", "json"]);
    let json: serde_json::Value = serde_json::from_slice(&json.stdout).unwrap();
    assert_eq!(json[0]["current"], true, "the first one counts until another is used");
    assert_eq!(home.run(&["context", "use", "two"]).status.code(), Some(0));
    assert_eq!(text(&home.run(&["context", "list", "-o", "name"]).stdout), "one\ntwo\n");
    assert_fails(&home.run(&["context", "use", "three"]), 5, &["three", "context list"]);
    assert_fails(&home.run(&["version", "--context", "three"]), 5, &["three"]);
    assert_fails(&home.run(&["context", "add", "four", "four:8088"]), 2, &["http://"]);
    assert_eq!(home.run(&["context", "delete", "two"]).status.code(), Some(0));
    assert_eq!(text(&home.run(&["context", "list", "-o", "name"]).stdout), "one\n");
}

#[test]
fn completions_load_in_bash() {
    let home = Home::new("bash");
    let script = home.0.join("completion.bash");
    std::fs::write(&script, home.run(&["completion", "bash"]).stdout).unwrap();
    let loads = "complete -p robust-ctl && COMP_WORDS=(robust-ctl vers) COMP_CWORD=1 \
                 && _robust__ctl robust-ctl vers robust-ctl; echo \"found ${COMPREPLY[*]}\"";
    let output = Command::new("bash")
        .args(["--norc", "-c", &format!("source {}; {loads}", script.display())])
        .output()
        .unwrap();
    assert!(text(&output.stdout).contains("found version"), "{output:?}");
}

#[test]
fn there_is_a_manual_page_for_each_command() {
    let home = Home::new("man");
    let directory = home.0.join("man1");
    assert_eq!(home.run(&["man", directory.to_str().unwrap()]).status.code(), Some(0));
    for page in ["robust-ctl.1", "robust-ctl-login.1", "robust-ctl-context-list.1"] {
        let text = std::fs::read_to_string(directory.join(page)).unwrap();
        assert!(text.contains(".TH ") && text.contains(".SH SYNOPSIS"), "{text}");
    }
    assert!(text(&home.run(&["man"]).stdout).contains(".TH robust-ctl 1"));
}

#[test]
fn a_reader_that_goes_is_no_failure() {
    let home = Home::new("pipe");
    let command = format!("{} completion zsh | true", env!("CARGO_BIN_EXE_robust-ctl"));
    let output = Command::new("bash")
        .args(["-o", "pipefail", "-c", &command])
        .env("HOME", &home.0)
        .output()
        .unwrap();
    assert_eq!((output.status.code(), text(&output.stderr)), (Some(0), String::new()));
}
