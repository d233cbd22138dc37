//! The messages of a session that go around its home.

use broker_api::{AttachSession, DetachSession, Expiry, PublishStage, SessionAttached};

use super::*;

impl Fixture {
    /// Connects a client like those of MQTT. The stream is on shard 1.
    fn with_session(attached: SessionAttached) -> Self {
        let mut this = Self::new();
        this.conn = this.worker.new_id();
        assert!(this.router.connect_resumable(
            this.now,
            this.conn,
            Client::new(([10, 0, 0, 1], 5).into(), 1)
        ));
        this.send(0, &FromLeader::Notice(ShardNotice::Login(Login::default()).into()));
        let name = "pump".into();
        let expiry = Expiry::Never;
        let attach =
            AttachSession { name, clean: true, expiry, window: 1, will: None, claim: None };
        this.request(Some(0), SessionRequest::Attach(attach).into());
        let (id, _) = this.only(0);
        this.reply(
            0,
            id,
            Reply::SessionAttached(Box::new(SessionAttached { claim: Some(1), ..attached })),
        );
        this.place(&[1]);
        this
    }

    /// Returns a session whose first message is in flight on shard 1, and that message.
    fn around_the_home() -> (Self, Sent) {
        let mut this = Self::with_session(SessionAttached::default());
        this.request(Some(1), publish("first"));
        assert!(this.sent(1).is_empty());
        assert!(matches!(this.pass_stage(0), PublishStage::Forwarded(_)));
        let mut sent = this.sent(1);
        assert_eq!(values(&sent), ["first"]);
        (this, sent.remove(1))
    }

    /// Confirms the stage that is the only request on a shard.
    fn pass_stage(&mut self, shard: u16) -> PublishStage {
        let (id, Request::Shard(request)) = self.only(shard) else { panic!("a stage") };
        let ShardRequest::AwaitPublishes(stage) = *request else { panic!("{request:?}") };
        self.reply(shard, id, Reply::Done);
        stage
    }

    fn pass_stages_to_the_home(&mut self) {
        assert!(self.sent(0).is_empty());
        assert_eq!(self.pass_stage(1), PublishStage::Stored);
        assert!(matches!(self.pass_stage(0), PublishStage::Delivered(all) if all.len() == 1));
    }
}

fn retained(value: &'static str) -> Request {
    let record = Record { value: Some(value.into()), retain: true, ..Record::default() };
    Request::Publish(Publish::new(address(), record))
}

#[test]
fn retained_message_waits_for_the_relay_and_later_ones_follow_it_for_a_while() {
    let (mut fixture, _) = Fixture::around_the_home();
    fixture.request(None, retained("second"));
    fixture.request(None, publish("third"));
    fixture.pass_stages_to_the_home();
    assert_eq!(values(&fixture.sent(0)), ["second", "third"]);
    fixture.advance(1_000);
    fixture.request(None, publish("fourth"));
    fixture.pass_stage(0);
    assert_eq!(values(&fixture.sent(1)), ["fourth"]);
}

#[test]
fn returned_messages_pass_the_home_in_order() {
    let (mut fixture, first) = Fixture::around_the_home();
    fixture.request(None, publish("second"));
    for (id, request) in [first, fixture.only(1)] {
        fixture.reply(1, id, Reply::Moved(None, Box::new(request)));
        fixture.request(None, publish("later"));
    }
    fixture.pass_stages_to_the_home();
    assert_eq!(values(&fixture.sent(0)), ["first", "second", "later", "later"]);
}

#[test]
fn message_in_flight_is_repeated_on_the_next_leader_of_its_partition() {
    let (mut fixture, _) = Fixture::around_the_home();
    fixture.lose(1);
    fixture.request(None, publish("second"));
    fixture.shard_conn(1);
    assert_eq!(values(&fixture.sent(1)), ["first", "second"]);
}

#[test]
fn first_message_takes_the_way_that_has_a_leader() {
    for (lost, used) in [(0, 1), (1, 0)] {
        let mut fixture = Fixture::with_session(SessionAttached::default());
        fixture.lose(lost);
        fixture.request(None, publish("first"));
        assert_eq!(values(&fixture.sent(used)), ["first"]);
    }
}

#[test]
fn messages_pass_the_home_when_it_needs_their_publisher() {
    let attached = SessionAttached { publishes_at_home: true, ..SessionAttached::default() };
    let mut fixture = Fixture::with_session(attached);
    fixture.request(None, publish("first"));
    assert_eq!(values(&fixture.sent(0)), ["first"]);
}

#[test]
fn will_of_a_closed_connection_waits_for_the_relay_for_five_seconds() {
    for is_delivered in [true, false] {
        let (mut fixture, _) = Fixture::around_the_home();
        fixture.request(None, SessionRequest::Detach(DetachSession::default()).into());
        fixture.router.disconnect(fixture.now, fixture.conn, &mut fixture.worker);
        fixture.advance(4_999);
        assert!(fixture.sent(0).is_empty());
        match is_delivered {
            true => fixture.pass_stages_to_the_home(),
            false => fixture.advance(1),
        }
        assert!(matches!(fixture.only(0).1, Request::Session(SessionRequest::Detach(_))));
        assert!(fixture.router.connections.get(fixture.conn).is_none());
        assert_eq!((fixture.router.state_bytes, fixture.router.waiting_bytes), (0, 0));
    }
}
