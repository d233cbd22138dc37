//! The properties of a test server on which the tests of other crates rely.
#![cfg(target_os = "linux")]

use std::time::Duration;

use serde_json::json;
use testkit::{NatsClient, TestServer, advance, block_on, run_blocking, unix_ms};

fn start() -> TestServer {
    TestServer::new(vec![Box::<nats::Nats>::default()])
}

#[test]
fn timers_and_the_wall_clock_follow_virtual_time() {
    let server = start();
    let start_ms = service::now_ms();
    let task = server.context().spawn(async { tokio::time::sleep(Duration::from_secs(30)).await });

    advance(Duration::from_millis(29_999));
    assert!(!task.is_finished());

    advance(Duration::from_millis(1));
    assert!(task.is_finished());
    assert_eq!(service::now_ms() - start_ms, 30_000);
}

#[test]
fn blocking_work_takes_no_time() {
    let server = start();
    let context = server.context();
    let start_ms = unix_ms();

    block_on(async { tokio::task::spawn_blocking(|| ()).await }).unwrap();
    run_blocking(|| context.block_on(Duration::from_secs(1), context.spawn(async {})))
        .unwrap()
        .unwrap();
    assert_eq!(unix_ms(), start_ms);
}

#[test]
fn crash_loses_only_the_held_writes() {
    let server = start();
    let client = NatsClient::connect(&server);
    client.request("$JS.API.STREAM.CREATE.S", json!({ "name": "S", "subjects": ["s"] }));
    assert_eq!(client.request("s", "stored").json()["seq"], 1);

    server.engine().hold_writes();
    let replies = client.send_request("s", &[], b"lost");
    assert!(client.take(replies).is_empty());

    let server = server.crash_and_restart();
    assert!(client.connection().is_closed());
    let info = NatsClient::connect(&server).request("$JS.API.STREAM.INFO.S", "").json();
    assert_eq!(info["state"]["messages"], 1);
}

#[test]
fn user_logs_in_to_its_tenant() {
    let server = start();
    server.create_tenant("acme");
    server.put_user("acme", "ada", &["allow all subject **"]);
    let ada = NatsClient::log_in(&server, "ada");
    let news = ada.subscribe("news");

    NatsClient::connect(&server).publish("news", "", &[], b"outside");
    ada.publish("news", "", &[("From", "ada")], b"inside");
    assert_eq!(ada.receive(news).header("From"), Some("ada"));
    assert!(ada.take(news).is_empty());
}
