//! Local transactions.

use crate::client::{
    ACCEPTED, Client, ONE_MESSAGE, RELEASED, closed, complete_writes, detached, options, rejected,
    start, start_with,
};
use crate::notation::{assert_has, between};

struct Transaction<'a> {
    client: &'a Client,
    coordinator: u32,
    id: String,
}

impl<'a> Transaction<'a> {
    fn declare(client: &'a Client) -> Self {
        let coordinator = client.attach("target=coordinator()");
        let id = between(&client.publish(coordinator, "@value declare()"), "declared(id=", ")");
        Self { client, coordinator, id }
    }

    /// Returns the outcome of a message.
    fn publish(&self, link: u32, body: &str) -> String {
        let message = format!("header(durable=true) properties(to='q') @value '{body}'");
        let answer = self.client.transfer(link, &self.state(), &message);
        between(&answer, &format!("transactional(id={} outcome=", self.id), ")") + ")"
    }

    fn state(&self) -> String {
        format!("state=transactional(id={})", self.id)
    }

    fn settle(&self, delivery: u32, outcome: &str) -> String {
        self.client.settle(delivery, &format!("transactional(id={} outcome={outcome})", self.id))
    }

    fn commit(&self) -> String {
        self.client
            .publish(self.coordinator, &format!("@value discharge(id={} fail=false)", self.id))
    }

    fn roll_back(&self) -> String {
        self.client
            .publish(self.coordinator, &format!("@value discharge(id={} fail=true)", self.id))
    }
}

#[test]
fn commit_publishes_the_messages_once_after_their_write() {
    let (server, client) = start();
    let link = client.receiver("q", 10);
    let transaction = Transaction::declare(&client);
    for (address, body) in [("q", "a"), ("/exchanges/amq.direct/nobody", "b"), ("", "c")] {
        assert_eq!(transaction.publish(client.sender(address), body), ACCEPTED);
    }

    server.engine().hold_writes();
    assert_eq!(transaction.commit(), "");
    assert_eq!(client.bodies(link), "");
    server.engine().release_writes();
    assert_has(&client.frames(), ACCEPTED);

    assert_eq!(transaction.commit(), rejected("transaction:unknown-id"));
    assert_eq!(client.bodies(link), "ac");
}

#[test]
fn commit_applies_the_outcome_of_each_delivery() {
    let (server, client) = start();
    client.fill("q", "abc");
    client.receiver("q", 3);
    let transaction = Transaction::declare(&client);
    for (id, outcome) in [(0, ACCEPTED), (1, RELEASED), (2, ACCEPTED)] {
        transaction.settle(id, outcome);
    }
    assert_eq!(client.ready("q"), Some(0));
    assert_eq!(transaction.commit(), ACCEPTED);

    client.send("close()");
    let next = Client::connect(&server);
    assert_eq!(next.bodies(next.receiver("q", 10)), "b");
}

#[test]
fn rollback_discards_the_messages_and_requeues_the_deliveries() {
    for is_explicit in [true, false] {
        let (_server, client) = start();
        client.fill("q", "a");
        let link = client.receiver("q", 10);
        let other = Transaction::declare(&client);
        let transaction = Transaction::declare(&client);
        transaction.settle(client.take_one(link).id, ACCEPTED);
        transaction.publish(client.sender("q"), "b");

        match is_explicit {
            true => assert_eq!(transaction.roll_back(), ACCEPTED),
            false => client.close_link(transaction.coordinator),
        }
        assert_has(&client.take_one(link).message, "failures=1");
        assert_eq!(other.commit(), ACCEPTED);
    }
}

#[test]
fn commit_has_no_effect_when_a_queue_is_full() {
    let (_server, client) = start();
    client.declare("small", ONE_MESSAGE);
    let transaction = Transaction::declare(&client);
    transaction.publish(client.sender("q"), "a");
    transaction.publish(client.sender("small"), "b");
    client.fill("small", "c");

    assert_eq!(transaction.commit(), rejected("transaction:rollback"));
    assert_eq!(client.ready("q"), Some(0));
}

#[test]
fn next_transaction_creates_the_queue_whose_deletion_has_failed_a_commit() {
    let (server, client) = start();
    let link = client.sender("");
    let first = Transaction::declare(&client);
    first.publish(link, "a");
    Client::connect(&server).delete("q");
    assert_eq!(first.commit(), rejected("transaction:rollback"));

    let second = Transaction::declare(&client);
    second.publish(link, "b");
    assert_eq!(second.commit(), ACCEPTED);
}

#[test]
fn commit_fails_when_a_link_has_ended_during_a_message() {
    let (_server, client) = start();
    for fields in ["more=true", "format=1"] {
        let transaction = Transaction::declare(&client);
        let link = client.sender("q");
        client.transfer(link, &format!("{} {fields}", transaction.state()), "header()");
        client.send(&format!("detach(handle={link})"));
        assert_eq!(transaction.commit(), rejected("transaction:rollback"), "{fields}");
    }
}

#[test]
fn size_limit_counts_only_the_messages_of_open_transactions() {
    let mut options = options();
    options.node.limits.max_transaction_bytes = 1;
    let (_server, client) = start_with(options);
    let link = client.sender("q");

    for end in [Transaction::commit, Transaction::roll_back, Transaction::commit] {
        let first = Transaction::declare(&client);
        let second = Transaction::declare(&client);
        assert_eq!(first.publish(link, "a"), ACCEPTED);
        assert_eq!(second.publish(link, "b"), rejected("resource-limit-exceeded"));
        assert_eq!(second.roll_back(), ACCEPTED);
        assert_eq!(end(&first), ACCEPTED);
    }
}

#[test]
fn connection_has_at_most_4096_open_transactions() {
    let (_server, client) = start();
    let link = client.attach("target=coordinator()");
    let declare = client.frame("transfer(handle=0 id=0 settled=true) @value declare()", b"");
    client.connection.send(declare.repeat(4095));
    assert_has(&client.publish(link, "@value declare()"), "declared(");
    assert_eq!(client.publish(link, "@value declare()"), rejected("resource-limit-exceeded"));
}

#[test]
fn ended_transaction_can_only_repeat_its_settlements() {
    let (_server, client) = start();
    client.fill("q", "ab");
    client.receiver("q", 2);
    let transaction = Transaction::declare(&client);
    transaction.settle(0, ACCEPTED);
    transaction.commit();

    assert_eq!(transaction.settle(0, ACCEPTED), "");
    assert_eq!(transaction.publish(client.sender("q"), "c"), rejected("transaction:unknown-id"));
    assert_eq!(transaction.settle(1, ACCEPTED), closed("transaction:unknown-id"));
}

#[test]
fn unsupported_uses_of_a_transaction_are_refused() {
    let (_server, client) = start();
    let transaction = Transaction::declare(&client);
    let control = |body| client.publish(transaction.coordinator, body);
    assert_eq!(control("@value declare(global-id=b'xa')"), rejected("not-implemented"));
    assert_eq!(control("@value 'other'"), rejected("invalid-field"));
    assert_eq!(transaction.publish(client.sender("/management"), "a"), rejected("invalid-field"));

    let link = client.receiver("q", 0);
    assert_eq!(client.flow(link, "properties={:txn-id b'a'}"), detached(link, "not-implemented"));
}

#[test]
fn crash_during_a_commit_keeps_either_the_order_or_its_result() {
    let mut outcomes = Vec::new();
    for completed_writes in 0..4 {
        let (server, client) = start();
        client.fill("orders", "a");
        let order = client.take_one(client.receiver("orders", 1));
        let transaction = Transaction::declare(&client);
        transaction.settle(order.id, ACCEPTED);
        transaction.publish(client.sender("results"), "a");

        server.engine().hold_writes();
        transaction.commit();
        complete_writes(&server, completed_writes);
        let server = server.crash_and_restart();
        let client = Client::connect(&server);
        outcomes.push(["orders", "results"].map(|queue| client.ready(queue).unwrap()));
    }

    outcomes.dedup();
    assert_eq!(outcomes, [[1, 0], [0, 1]]);
}
