//! The notices of the server, and what a connection reports to the driver.

use super::*;

impl Script {
    fn notify(&mut self, notice: Notice) -> Result<(), Close> {
        self.session.handle(self.now, Input::Notice(notice), &mut self.out)
    }
}

#[test]
fn blocked_connection_gives_credit_only_to_a_coordinator_until_the_block_ends() {
    for end in [Notice::PublishingBlocked(false), Notice::Interrupted] {
        let mut script = Script::new();
        script.notify(Notice::PublishingBlocked(true)).unwrap();
        script.declare();
        script.attach(0, false, Null);
        assert!(matches!(script.frames()[..], [Frame::Attach(_)]));

        script.notify(end).unwrap();
        let [Frame::Flow(flow)] = &script.frames()[..] else { panic!("no flow") };
        assert_eq!(flow.link_credit, Some(2048));
    }
}

#[test]
fn publisher_is_detached_when_it_exceeds_its_credit() {
    let mut script = Script::with_link(false);
    (0..2048).for_each(|id| script.transfer(0, id, Null, MESSAGE));
    assert!(script.frames().is_empty());

    script.transfer(0, 2048, Null, MESSAGE);
    assert!(matches!(script.frames()[..], [Frame::Detach(_)]));
}

#[test]
fn connection_closes_when_the_server_stops_or_the_client_is_slow() {
    for notice in [Notice::Draining, Notice::BrokerClosed, Notice::SlowReceiver] {
        let mut script = Script::new();
        assert!(script.notify(notice).is_err());
        assert!(matches!(script.frames()[..], [Frame::Close]));
    }
}

#[test]
fn handover_keeps_a_connection_that_has_a_temporary_queue() {
    let mut script = Script::new();
    script.attach(0, false, described(TARGET, &[Null, Null, Null, Null, Bool(true)]));
    for _ in 0..2 {
        let declaration = QueueDeclaration::default();
        script.reply(Reply::Queue(QueueStatus { declaration, ready: 0, consumers: 0 }));
    }
    assert_eq!(script.notify(Notice::Interrupted), Ok(()));
}

#[test]
fn handover_returns_the_messages_that_wait_for_the_window() {
    let mut script = Script::with_link(true);
    script.flow(0, 5, false);
    script.deliver(7, 1);
    script.deliver(u64::MAX - 1, 1);
    script.notify(Notice::Interrupted).unwrap();

    let transient = (u64::MAX - 1, Settlement::RequeueUndelivered);
    assert_eq!(script.settled(), [(7, Settlement::RequeueUndelivered), transient]);
}

#[test]
fn drain_is_repeated_when_its_result_does_not_apply() {
    let mut script = Script::with_link(true);
    script.flow(100, 5, true);
    script.flow(100, 8, true);
    for reply in [Reply::Done, Reply::Error(RequestError::UnknownOutcome)] {
        script.reply(reply);
        assert!(script.frames().is_empty());
    }

    script.reply(Reply::Done);
    let [Frame::Flow(flow)] = &script.frames()[..] else { panic!("no flow") };
    assert_eq!(flow.delivery_count, Some(8));
}

#[test]
fn deliveries_pause_while_more_than_8_mib_wait_for_the_window() {
    let mut script = Script::with_link(true);
    script.flow(0, 5, false);
    script.deliver(1, 7 << 20);
    assert!(!script.out.take_deliveries_paused());
    script.deliver(2, 1 << 20);
    assert!(script.out.take_deliveries_paused());

    script.flow(1, 5, false);
    assert!(!script.out.take_deliveries_paused());
}

#[test]
fn connection_neither_reads_nor_times_out_while_it_waits_for_the_broker() {
    let mut script = Script::new();
    script.out.take_pause();
    script.attach(0, true, Null);
    assert!(script.out.take_pause());

    script.now.instant += Duration::from_secs(60);
    script.input(Input::Timeout);
    assert!(script.frames().is_empty());
}

#[test]
fn statistics_count_the_consumers_and_the_open_deliveries() {
    let mut script = Script::with_link(true);
    script.flow(100, 5, false);
    script.deliver(7, 1);
    script.deliver(8, 1);
    script.attach(1, false, Null);
    script.transfer(1, 0, Null, &encoded(0x73, &[Null, Null, QUEUE]));

    let stats = script.session.stats().unwrap();
    assert_eq!((&*stats.name, stats.subscriptions), ("client", 1));
    let details = stats.channels.unwrap();
    assert_eq!((details.count, details.heartbeat_secs), (1, 30));
    let channel = &details.channels[0];
    assert_eq!((channel.unacked, channel.unconfirmed), (2, 1));
    assert_eq!((&*channel.consumers[0].tag, channel.consumers[0].no_ack), ("link", false));
}

#[test]
fn refused_settled_message_is_reported_as_dropped() {
    let mut script = Script::with_link(false);
    let settled = [U32(0), U32(0), Binary(b"t"), U32(0), Bool(true)];
    // The first message detaches the link, which the client does not know yet.
    for message in [b"\x00", MESSAGE] {
        script.input(Input::Bytes(&mut framed(TRANSFER, &settled, message)));
    }
    assert_eq!(script.out.dropped_publishes.iter().map(|(count, _)| count).sum::<u64>(), 2);
}

#[test]
fn detach_discards_the_rest_of_a_message_that_waits_for_the_window() {
    let mut script = Script::with_link(true);
    script.flow(1, 5, false);
    script.deliver(7, 1000);
    script.send(DETACH, &[U32(0), Bool(true)]);
    script.reply(Reply::Done);

    script.send(FLOW, &[U32(1), U32(100), U32(0), U32(100)]);
    assert!(matches!(script.frames()[..], [Frame::Transfer(_), Frame::Detach(_)]));
}

#[test]
fn rollback_after_a_handover_requeues_a_transient_message() {
    let mut script = Script::with_link(true);
    let id = script.declare();
    script.flow(100, 1, false);
    script.deliver(u64::MAX - 1, 1);
    let state = described(TRANSACTIONAL, &[id, described(ACCEPTED, &[])]);
    script.send(DISPOSITION, &[Bool(true), U32(0), Null, Bool(true), state]);

    script.notify(Notice::Interrupted).unwrap();
    script.control(1, DISCHARGE, &[id, Bool(true)]);
    assert_eq!(script.settled(), [(u64::MAX - 1, Settlement::Requeue)]);
}
