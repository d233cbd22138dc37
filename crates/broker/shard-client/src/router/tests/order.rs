//! The order of a connection's writes while one of their shards is unavailable.

use broker_api::Subscribe;

use super::*;
use crate::frame::HandoverStep;
use crate::router::request::HOPS_MAX;

impl Fixture {
    /// Connects a client with `echo` off. The stream is on shard 1.
    fn without_echo() -> Self {
        let mut this = Self::new();
        this.place(&[1]);
        let Request::Session(SessionRequest::Subscribe(plain)) = subscribe() else {
            panic!("not a subscription")
        };
        let subscribe = Subscribe { no_local: true, ..plain };
        this.request(Some(0), SessionRequest::Subscribe(subscribe).into());
        this.return_writes(0, 1);
        this
    }

    fn begin_handover(&mut self, shard: u16) {
        let step = FromLeader::Handover(HandoverStep::HoldRequests);
        self.send_to(shard, Target::SHARD_CONNECTION, &step);
    }

    /// Lets a shard return its writes for the shard `to`, and confirm its other requests.
    fn return_writes(&mut self, shard: u16, to: u16) {
        loop {
            let sent = self.sent(shard);
            if sent.is_empty() {
                return;
            }
            for (id, request) in sent {
                let reply = if matches!(request, Request::Publish(_)) {
                    Reply::Moved(Some(ShardId(to)), request.into())
                } else if is_barrier(&request) {
                    Reply::Done
                } else {
                    Reply::Subscribed
                };
                self.reply(shard, id, reply);
            }
        }
    }

    /// Connects the next leader of a shard, and returns the values that then reach the shard `to`.
    fn recover(&mut self, shard: u16, to: u16) -> Vec<Bytes> {
        self.shard_conn(shard);
        self.return_writes(shard, to);
        self.advance(250);
        self.return_writes(shard, to);
        self.return_writes(0, to);
        values(&self.sent(to))
    }

    /// Moves the stream to shard 2, and publishes the value `second`.
    fn publish_after_move(&mut self) {
        self.place(&[2]);
        self.request(None, publish("second"));
        if self.router.connections.get(self.conn).unwrap().subscriptions.has_no_local {
            self.send(0, &FromLeader::Notice(ShardNotice::PartitionMoved.into()));
        }
        self.return_writes(0, 2);
    }
}

#[test]
fn publish_follows_one_that_the_home_returns_during_its_handover() {
    for mut fixture in [Fixture::new(), Fixture::without_echo()] {
        fixture.request(None, publish("first"));
        fixture.place(&[1]);
        fixture.begin_handover(0);
        fixture.request(None, publish("second"));
        fixture.return_writes(0, 1);
        fixture.lose(0);
        assert_eq!(fixture.recover(0, 1), ["first", "second"]);
    }
}

#[test]
fn publish_follows_one_that_is_repeated_on_the_next_leader_of_the_home() {
    for mut fixture in [Fixture::new(), Fixture::without_echo()] {
        fixture.request(Some(1), publish_with_id("first"));
        fixture.place(&[1]);
        fixture.request(Some(2), publish_with_id("second"));
        fixture.lose(0);
        fixture.request(None, publish("third"));
        assert_eq!(fixture.recover(0, 1), ["first", "second", "third"]);
    }
}

#[test]
fn publish_does_not_wait_for_a_lost_home_that_has_no_earlier_write() {
    for mut fixture in [Fixture::new(), Fixture::without_echo()] {
        fixture.request(None, publish("first"));
        fixture.return_writes(0, 1);
        fixture.place(&[1]);
        fixture.lose(0);
        let subject = Filter::nats(b"other").unwrap().as_literal().unwrap();
        let other = Publish::new(Address::Subject(Exchange::SHARED, subject), Record::default());
        fixture.request(None, Request::Publish(other));
        fixture.request(None, publish("second"));
        assert_eq!(values(&fixture.sent(1)), ["first", "second"]);
    }
}

#[test]
fn publish_follows_one_that_waits_for_the_old_shard() {
    for make_unavailable in [Fixture::lose, Fixture::begin_handover] {
        for mut fixture in [Fixture::new(), Fixture::without_echo()] {
            fixture.place(&[1]);
            make_unavailable(&mut fixture, 1);
            fixture.request(None, publish("first"));
            fixture.return_writes(0, 1);
            fixture.publish_after_move();
            fixture.lose(1);
            assert_eq!(fixture.recover(1, 2), ["first", "second"]);
        }
    }
}

#[test]
fn publish_follows_one_that_is_repeated_on_the_old_shard() {
    for mut fixture in [Fixture::new(), Fixture::without_echo()] {
        fixture.place(&[1]);
        fixture.request(Some(1), publish_with_id("first"));
        fixture.return_writes(0, 1);
        fixture.publish_after_move();
        fixture.lose(1);
        fixture.return_writes(0, 2);
        assert_eq!(fixture.recover(1, 2), ["first", "second"]);
    }
}

#[test]
fn wait_for_the_old_shard_ends_when_the_earlier_publish_fails() {
    for mut fixture in [Fixture::new(), Fixture::without_echo()] {
        fixture.place(&[1]);
        fixture.lose(1);
        fixture.request(None, publish("first"));
        fixture.return_writes(0, 1);
        fixture.publish_after_move();
        assert!(fixture.sent(2).is_empty());
        fixture.advance(5_000);
        fixture.return_writes(0, 2);
        assert_eq!(values(&fixture.sent(2)), ["second"]);
        assert_eq!(fixture.router.waiting_bytes, 0);
    }
}

#[test]
fn returned_publishes_wait_for_the_hold_and_precede_the_unsent_ones() {
    let mut fixture = Fixture::new();
    fixture.request(None, publish("first"));
    fixture.request(None, publish("second"));
    let returned = fixture.sent(0);
    fixture.place(&[1]);
    fixture.request(None, publish("third"));
    let (barrier, _) = fixture.only(0);

    for (id, request) in returned {
        fixture.reply(0, id, Reply::Moved(Some(ShardId(1)), request.into()));
        fixture.request(None, publish("later"));
    }
    assert!(fixture.sent(1).is_empty());

    fixture.reply(0, barrier, Reply::Done);
    assert_eq!(values(&fixture.sent(1)), ["first", "second", "third", "later", "later"]);
}

#[test]
fn publishes_for_an_unknown_shard_keep_their_order_until_it_is_added() {
    let mut fixture = Fixture::new();
    fixture.request(None, publish("first"));
    fixture.request(None, publish("second"));
    fixture.return_writes(0, SHARDS);
    fixture.place(&[SHARDS]);
    fixture.request(None, publish("third"));
    (0..3).for_each(|_| fixture.advance(20));

    let slot = KernelSlot::new(Arc::new(NoEvents), 1, ShardId(SHARDS));
    fixture.router.add_shard(ShardId(SHARDS), slot.dispatcher(0));
    fixture.shard_conns.push(ShardConnectionId(0));
    fixture.shard_conn(SHARDS);
    fixture.advance(20);
    fixture.return_writes(0, SHARDS);

    assert_eq!(values(&fixture.sent(SHARDS)), ["first", "second", "third"]);
}

#[test]
fn publish_that_the_old_shard_returns_precedes_those_of_two_announced_moves() {
    let mut fixture = Fixture::new();
    for value in ["first", "second", "third"] {
        fixture.request(None, publish(value));
    }
    for ((id, request), to) in fixture.sent(0).into_iter().zip([1, 2, 2]) {
        fixture.send(0, &FromLeader::Notice(ShardNotice::PartitionMoved.into()));
        fixture.reply(0, id, Reply::Moved(Some(ShardId(to)), request.into()));
    }
    fixture.return_writes(1, 2);

    let mut sent = fixture.sent(2);
    let (barrier, _) = sent.pop().unwrap();
    assert_eq!(values(&sent), ["first", "second"]);
    fixture.reply(2, barrier, Reply::Done);
    assert_eq!(values(&fixture.sent(2)), ["third"]);
}

#[test]
fn publishes_for_a_shard_that_stays_unknown_fail_together() {
    let mut fixture = Fixture::new();
    (1..=3).for_each(|id| fixture.request(Some(id), publish("lost")));
    fixture.return_writes(0, SHARDS);

    (0..=HOPS_MAX).for_each(|_| fixture.advance(20));

    let is_unavailable = |reply| matches!(reply, Reply::Error(RequestError::ShardUnavailable));
    let replies = fixture.replies().into_iter().map(|(id, reply)| (id, is_unavailable(reply)));
    assert_eq!(Vec::from_iter(replies), [(1, true), (2, true), (3, true)]);
}
