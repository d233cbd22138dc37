//! The attach of links, their addresses and their permissions.

use crate::client::{ACCEPTED, Client, RELEASED, options, rejected, start, start_with};
use crate::notation::{assert_has, between};

#[test]
fn attach_of_a_sender_is_answered_with_the_supported_options_and_credit() {
    let mut options = options();
    options.node.limits.max_message_bytes = 5000;
    let (_server, client) = start_with(options);
    let (_, answer) = client.try_attach(
        "target=target(address='q' capabilities=<:queue :other>) count=7 receive-mode=1u8
         desired=<:DELAYED_DELIVERY :SHARED-SUBS> properties={:paired true :other true}",
    );
    assert_eq!(
        answer,
        "attach(name='link' handle=0 receiver=true target=target(address='q' capabilities=<:queue>) \
         max-size=5000u64 offered=<:DELAYED_DELIVERY> properties={:paired true}) \
         flow(handle=0 count=7 credit=2048)"
    );
}

#[test]
fn attach_of_a_receiver_is_answered_with_the_supported_options() {
    let (_server, client) = start();
    let (_, answer) = client.try_attach(
        "receiver=true source=source(address='q' capabilities=<:other>) receive-mode=1u8
         desired=<:DELAYED_DELIVERY :SHARED-SUBS>",
    );
    assert_eq!(
        answer,
        "attach(name='link' handle=0 receive-mode=1u8 source=source(address='q' \
         default-outcome=modified(failed=true)) count=0 offered=<:SHARED-SUBS>)"
    );
}

#[test]
fn refused_attach_lacks_the_terminus_of_the_server() {
    let (_server, client) = start();
    let resumed = "source=source(address='q') target=target(address='q') unsettled={b'tag' null}";
    for is_receiver in [false, true] {
        let (link, answer) = client.try_attach(&format!("receiver={is_receiver} {resumed}"));
        assert_has(&answer, "error=:amqp:not-implemented");
        assert_eq!(answer.contains("target="), is_receiver);
        assert_eq!(answer.contains("source="), !is_receiver);
        assert_eq!(client.send(&format!("detach(handle={link} closed=true)")), "");
    }
}

#[test]
fn target_is_refused_when_it_cannot_take_messages() {
    let (_server, client) = start();
    client.manage("PUT /exchanges/inner", "{'internal' true}");
    for (address, condition) in [
        ("/queues/missing", "not-found"),
        ("/exchanges/missing", "not-found"),
        ("/exchanges/inner", "unauthorized-access"),
        ("/other/q", "invalid-field"),
    ] {
        assert_eq!(client.refusal(&format!("target=target(address='{address}')")), condition);
    }
}

#[test]
fn source_is_refused_when_it_is_missing_or_unsupported() {
    let (server, client) = start();
    let owner = Client::connect(&server);
    owner.manage("PUT /queues/own", "{'exclusive' true}");

    for (source, condition) in [
        ("source(address='/queues/missing')", "not-found"),
        ("source(address='/exchanges/missing/key')", "not-found"),
        ("source(address='own')", "resource-locked"),
        ("source()", "invalid-field"),
        ("source(address='own' mode=:copy)", "resource-locked"),
        ("source(address='q' filter={:no-local []})", "not-implemented"),
        ("source(address='q' filter={:jms-selector 'a ='})", "invalid-field"),
        ("source(address='q') properties={:rabbitmq:priority 2147483648}", "invalid-field"),
    ] {
        assert_eq!(
            client.refusal(&format!("receiver=true source={source}")),
            condition,
            "{source}"
        );
    }
}

#[test]
fn links_of_both_directions_share_the_limit_of_subscriptions() {
    let mut options = options();
    options.node.limits.max_subscriptions = 2;
    let (_server, client) = start_with(options);
    let first = client.sender("q");
    client.receiver("q", 0);
    assert_eq!(client.refusal(""), "resource-limit-exceeded");

    client.close_link(first);
    client.sender("q");
}

#[test]
fn link_needs_only_the_permission_for_its_direction() {
    let (server, admin) = start();
    admin.fill("in", "");
    admin.fill("out", "a");
    let client =
        Client::with_grants(&server, &["allow publish queue in", "allow consume queue out"]);

    client.fill("in", "a");
    assert_eq!(client.bodies(client.receiver("out", 1)), "a");
    for fields in [
        "target=target(address='out')",
        "target=target(address='/topic/a')",
        "target=target(dynamic=true)",
        "receiver=true source=source(address='in')",
    ] {
        assert_eq!(client.refusal(fields), "unauthorized-access", "{fields}");
    }
    let outcome = client.publish(client.sender(""), "properties(to='/queues/out')");
    assert_eq!(outcome, rejected("unauthorized-access"));
}

#[test]
fn address_selects_the_exchange_and_the_routing_key() {
    let (_server, client) = start();
    let direct = client.receiver("/exchanges/amq.fanout", 100);
    let topic = client.receiver("/topic/#", 100);
    for (target, link, exchange, key) in [
        ("'/exchanges/amq.fanout'", direct, "amq.fanout", ""),
        ("'/exchanges/amq%2Efanout/a%2Fb'", direct, "amq.fanout", "a/b"),
        ("'/exchange/amq.fanout'", direct, "amq.fanout", "subject"),
        ("'/exchange/amq.fanout/key'", direct, "amq.fanout", "key"),
        ("'/topic/a%2Eb'", topic, "amq.topic", "a.b"),
        ("'topic://a%2Eb'", topic, "amq.topic", "a%2Eb"),
        ("'news' capabilities=<:topic>", topic, "amq.topic", "news"),
    ] {
        let sender = client.attach(&format!("target=target(address={target})"));
        assert_eq!(client.publish(sender, "properties(subject='subject')"), ACCEPTED);
        let origin = format!("{{:x-exchange '{exchange}' :x-routing-key '{key}'}}");
        assert_has(&client.take_one(link).message, &origin);
    }
}

#[test]
fn temporary_queue_is_exclusive_and_ends_with_its_link() {
    let (server, client) = start();
    let other = Client::connect(&server);
    for fields in ["target=target(dynamic=true)", "receiver=true source=source(dynamic=true)"] {
        let (link, answer) = client.try_attach(fields);
        let address = between(&answer, "address='", "'");
        let message = format!("properties(to='{address}')");
        assert_eq!(other.publish(other.sender(""), &message), ACCEPTED);
        let source = format!("receiver=true source=source(address='{address}')");
        assert_eq!(other.refusal(&source), "resource-locked");

        client.close_link(link);
        assert_eq!(other.publish(other.sender(""), &message), RELEASED);
    }
}

#[test]
fn temporary_queue_needs_no_permission_to_publish() {
    let (server, _) = start();
    let client = Client::with_grants(&server, &["allow create queue amq.gen-*"]);
    let (_, answer) = client.try_attach("target=target(dynamic=true)");
    assert_has(&answer, "credit=2048");
}

#[test]
fn temporary_topic_delivers_to_its_creator() {
    let (server, client) = start();
    let (_, answer) =
        client.try_attach("target=target(dynamic=true capabilities=<:temporary-topic>)");
    let address = between(&answer, "address='", "'");
    assert_has(&address, "/topic/");

    let link = client.receiver(&address, 1);
    Client::connect(&server).fill(&address, "a");
    assert_eq!(client.bodies(link), "a");
}

#[test]
fn long_error_fits_into_the_smallest_frame() {
    let (server, _) = start();
    let client = Client::open(&server, "", "max-frame=512");
    let address = "é".repeat(300);
    assert_eq!(client.refusal(&format!("target=target(address='{address}')")), "invalid-field");
    assert!(client.largest_frame.get() <= 512);
}
