//! Starts servers, and changes them in the ways that RocketMQ clients cannot.

use std::sync::Arc;
use std::time::Duration;

use broker_api::{
    PurgeSelector, PurgeStream, Request, StreamDeclaration, StreamRef, StreamRequest, WriteRequest,
};
use hmac::{Hmac, KeyInit, Mac};
use model::filter::Filter;
use rocketmq::{Grpc, Remoting, Settings, Shared};
use security::{Credential, User};
use testkit::{Change, Options, PASSWORD, TestServer, block_on, jump};

use crate::remoting_client::RemotingClient;

pub const ALL_GRANTS: [&str; 3] =
    ["allow all subject **", "allow all stream **", "allow all group **"];
/// A time in milliseconds after which a connection has forgotten its topics and groups.
pub const CACHE_MS: u64 = 5_000;
/// A hundred letters `a`, compressed with zlib.
pub const COMPRESSED: &[u8] = b"\x78\x9c\x4b\x4c\xa4\x3d\x00\x00\x7a\x47\x25\xe5";

pub fn options_with(settings: Settings) -> Options {
    let shared = Arc::<Shared>::default();
    shared.configure(settings);
    Options::new("test", vec![Box::new(Grpc(shared.clone())), Box::new(Remoting(shared))])
}

pub fn options() -> Options {
    options_with(Settings::default())
}

/// Starts a server whose topic `orders` has one queue, with a message for each letter.
pub fn start(letters: &str) -> (TestServer, RemotingClient) {
    let (server, client) = start_with(options());
    client.fill(letters);
    (server, client)
}

pub fn start_with(options: Options) -> (TestServer, RemotingClient) {
    let server = TestServer::start(options);
    let client = RemotingClient::connect(&server);
    client.put_topic(1, "");
    (server, client)
}

pub fn crash(server: TestServer) -> (TestServer, RemotingClient) {
    let server = server.crash_and_restart();
    let client = RemotingClient::connect(&server);
    (server, client)
}

pub fn pass_ms(ms: u64) {
    jump(Duration::from_millis(ms));
}

/// Creates or replaces a user, whose access key is its name.
pub fn put_user(server: &TestServer, name: &str, grants: &[&str]) {
    server.change_policy(Change::PutUser(User {
        grants: grants.iter().map(|grant| grant.parse().unwrap()).collect(),
        credentials: vec![Credential::AccessKey {
            key: name.to_owned(),
            secret: PASSWORD.to_owned(),
        }],
        ..User::new(name)
    }));
}

/// Returns the signature for the secret of all access keys.
pub fn sign(content: &[u8]) -> Vec<u8> {
    let mac = Hmac::<sha1_hmac::Sha1>::new_from_slice(PASSWORD.as_bytes()).unwrap();
    mac.chain_update(content).finalize().into_bytes().to_vec()
}

#[track_caller]
pub fn execute(server: &TestServer, request: Request) {
    block_on(server.client("").request(request)).unwrap();
}

pub fn declare_stream(server: &TestServer, name: &'static str, filter: &str) {
    let filters = vec![Filter::nats(filter.as_bytes()).unwrap()];
    let stream =
        StreamDeclaration { name: name.into(), filters, partitions: 1, ..Default::default() };
    execute(server, StreamRequest::Declare(Box::new(stream)).into());
}

/// Removes the first messages of the topic, as its retention would.
pub fn purge_below(server: &TestServer, offset: u64) {
    let stream = StreamRef::Name("orders".into());
    let purge = PurgeStream { stream, partition: 0, selector: PurgeSelector::Below(Some(offset)) };
    execute(server, WriteRequest::Purge(purge).into());
}

pub fn counter(server: &TestServer, name: &str) -> u64 {
    let all = server.options.protocols[0].counters(&broker_api::Node::default());
    all.iter().find(|counter| counter.name == format!("rocketmq_{name}_total")).unwrap().value
}
