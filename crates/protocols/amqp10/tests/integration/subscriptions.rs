//! The subscriptions of JMS topics.

use crate::client::{Client, RELEASED, start};
use crate::notation::assert_has;

const DURABLE: &str = "receiver=true name='news' source=source(address='/topic/a' durable=1)";
const QUEUE: &str = "jms.durable.app.news";

#[test]
fn each_plain_subscription_gets_the_matching_messages() {
    let (_server, client) = start();
    let all = client.receiver("topic://news.#", 10);
    let short = client.receiver_with("source=source(address='news.*' capabilities=<:topic>)", 10);
    client.fill("/topic/news.eu", "a");
    client.fill("/topic/news.eu.west", "b");
    assert_eq!([client.bodies(all), client.bodies(short)], ["ab", "a"]);
}

#[test]
fn plain_subscription_ends_when_its_link_ends_or_is_refused() {
    let (_server, client) = start();
    let source = "receiver=true source=source(address='/exchanges/amq.direct/a')";
    client.close_link(client.attach(source));
    client.refusal(&format!("{source} properties={{:rabbitmq:priority 'high'}}"));
    assert_eq!(client.publish(client.sender("/exchanges/amq.direct/a"), "@value 'a'"), RELEASED);
}

#[test]
fn durable_subscription_lasts_until_its_link_is_closed() {
    let (server, client) = start();
    client.attach(DURABLE);
    assert_eq!(client.send("detach(handle=0)"), "detach(handle=0)");
    client.fill("/topic/a", "a");

    let server = server.crash_and_restart();
    let client = Client::connect(&server);
    assert_eq!(client.ready(QUEUE), Some(1));
    let link = client.receiver_with(DURABLE, 10);
    assert_eq!(client.bodies(link), "a");

    client.close_link(link);
    assert_eq!(client.ready(QUEUE), None);
}

#[test]
fn durable_subscription_has_one_consumer_for_each_client_id() {
    let (server, client) = start();
    client.attach(DURABLE);
    assert_eq!(Client::connect(&server).refusal(DURABLE), "resource-locked");

    Client::open(&server, "", "container='my.app'").attach(DURABLE);
    assert_eq!(client.ready("jms.durable.my%252Eapp.news"), Some(0));
}

#[test]
fn another_topic_replaces_a_subscription_without_consumers() {
    let (_server, client) = start();
    let changed = DURABLE.replace("/topic/a", "/topic/b");
    client.attach(DURABLE);
    client.fill("/topic/a", "a");
    assert_eq!(client.refusal(&changed), "precondition-failed");

    client.send("detach(handle=0)");
    let link = client.receiver_with(&changed, 10);
    client.fill("/topic/a", "a");
    client.fill("/topic/b", "b");
    assert_eq!(client.bodies(link), "b");
}

#[test]
fn link_without_a_source_finds_the_subscription_with_its_name() {
    let (_server, client) = start();
    let unsubscribe = "receiver=true name='news' desired=<:shared :global>";
    assert_eq!(client.refusal(unsubscribe), "not-found");
    let first = client.attach(&DURABLE.replace(')', " capabilities=<:shared :global>)"));

    let (second, answer) = client.try_attach(unsubscribe);
    assert_has(&answer, "source(address='/exchanges/amq.topic/a' durable=1 ");
    let answer = client.send(&format!("detach(handle={first} closed=true)"));
    assert_has(&answer, "error=:amqp:precondition-failed");
    assert_eq!(client.ready("jms.durable..news"), Some(0));

    client.close_link(second);
    assert_eq!(client.ready("jms.durable..news"), None);
}

#[test]
fn shared_subscription_divides_its_messages_and_ends_with_its_last_link() {
    let (_server, client) = start();
    let source = "source=source(address='/topic/a' capabilities=<:shared>)";
    let first = client.receiver_with(&format!("name='news|1' {source}"), 1);
    client.fill("/topic/a", "ab");
    let second = client.receiver_with(&format!("name='news|2' {source}"), 1);
    assert_eq!([client.bodies(first), client.bodies(second)], ["a", "b"]);

    client.close_link(first);
    assert_eq!(client.ready("jms.shared.app.news"), Some(1));
    client.close_link(second);
    assert_eq!(client.ready("jms.shared.app.news"), None);
}

#[test]
fn denied_topic_neither_creates_nor_removes_a_subscription() {
    let (server, admin) = start();
    let client = Client::with_grants(&server, &["allow all queue **"]);
    assert_eq!(client.refusal(DURABLE), "unauthorized-access");
    assert_eq!(admin.ready(QUEUE), None);

    admin.send(&format!("detach(handle={})", admin.attach(DURABLE)));
    assert_eq!(client.refusal(DURABLE), "unauthorized-access");
    assert_eq!(admin.ready(QUEUE), Some(0));
}
