//! A client that loses the permission for a queue cannot settle the messages that it has received.

use std::sync::Arc;

use broker_api::{
    AtomicPublish, AttachSession, Delivery, DetachSession, Expiry, Notice, PutSessionState,
    QueueDeclaration, QueueOptions, QueueRequest, Reply, RequestError, SessionRequest, Settle,
    Settlement, ShardNotice, ShardRequest, Subscribe, SubscriptionGroup, WriteRequest,
};
use model::filter::Filter;
use model::record::{DeliveryGuarantee, Exchange};

use crate::authorization::{self, put_user, setup_on};
use crate::harness::queues::{
    binding, consume, create_queue, declare, drain, pull, ready, send, settle, take, with,
};
use crate::harness::{TestBroker, conn, memory, subscription};
use crate::renewal::{log_in, setup, with_tokens};

const CLIENT: u32 = 3;
const OTHER: u32 = 4;
const NO_RIGHTS: &str = "eve||";
const ALL_SUBJECTS: &str = "eve||allow consume subject **";
const DENIED_SUBJECT: &str = "eve||deny consume subject a/x";

/// Returns a broker whose queue `q` has one message, which the client can consume.
fn with_message(options: QueueOptions) -> TestBroker {
    let mut broker = setup();
    create_queue(&mut broker, "q", options);
    send(&mut broker, "q", "job", DeliveryGuarantee::AtLeastOnce);
    assert!(log_in(&mut broker, conn(CLIENT), "eve||allow all queue **"));
    broker
}

fn settlement(delivery: &Delivery, outcome: Settlement) -> Settle {
    Settle { tags: vec![delivery.tag.unwrap()], outcome }
}

fn pulled(broker: &mut TestBroker) -> Delivery {
    take(broker, CLIENT, "q").unwrap()
}

fn consumed(broker: &mut TestBroker) -> Delivery {
    consume(broker, CLIENT, "q", 10);
    broker.take_deliveries(conn(CLIENT)).remove(0)
}

fn consumed_and_cancelled(broker: &mut TestBroker) -> Delivery {
    let delivery = consumed(broker);
    broker.request(conn(CLIENT), QueueRequest::Cancel(1));
    delivery
}

#[test]
fn settlement_has_no_effect_after_the_permission_is_lost() {
    for receive in [pulled, consumed, consumed_and_cancelled] {
        for outcome in [Settlement::Ack, Settlement::Reject, Settlement::Requeue] {
            let mut broker = with_message(QueueOptions::default());
            let delivery = receive(&mut broker);

            assert!(log_in(&mut broker, conn(CLIENT), NO_RIGHTS));
            broker.request(conn(CLIENT), SessionRequest::Settle(settlement(&delivery, outcome)));

            assert_eq!(drain(&mut broker, "q"), ["job"], "{outcome:?}");
        }
    }
}

#[test]
fn commit_of_only_acknowledgements_fails_after_the_permission_is_lost() {
    let mut broker = with_message(QueueOptions::default());
    let settlements = vec![settlement(&pulled(&mut broker), Settlement::Ack)];
    let commit = AtomicPublish { settlements, ..AtomicPublish::default() };

    assert!(log_in(&mut broker, conn(CLIENT), NO_RIGHTS));
    let reply = broker.request(conn(CLIENT), WriteRequest::PublishAtomic(commit.into()));

    assert!(matches!(reply, Some(Reply::Error(RequestError::OutOfRange))), "{reply:?}");
    assert_eq!(drain(&mut broker, "q"), ["job"]);
}

#[test]
fn delivery_stays_with_a_client_that_keeps_the_permission() {
    let mut broker = with_message(QueueOptions::default());
    let delivery = pulled(&mut broker);

    assert!(log_in(&mut broker, conn(CLIENT), "eve||allow consume queue q"));

    assert_eq!(ready(&mut broker, "q"), Some(0));
    settle(&mut broker, CLIENT, &[delivery], Settlement::Ack);
}

#[test]
fn revoked_delivery_goes_to_a_waiting_consumer() {
    let mut broker = with_message(QueueOptions::default());
    pulled(&mut broker);
    consume(&mut broker, OTHER, "q", 10);

    assert!(log_in(&mut broker, conn(CLIENT), NO_RIGHTS));

    assert_eq!(broker.take(conn(OTHER)), ["job"]);
}

#[test]
fn revoked_delivery_does_not_count_towards_the_delivery_limit() {
    let mut broker = with_message(QueueOptions { delivery_limit: Some(0), ..Default::default() });
    pulled(&mut broker);

    assert!(log_in(&mut broker, conn(CLIENT), NO_RIGHTS));

    assert_eq!(pull(&mut broker, OTHER, "q"), Some(("job".to_owned(), true, 0)));
}

#[test]
fn write_of_session_state_cannot_settle_a_revoked_delivery() {
    let engine = Arc::new(memory());
    let mut broker = setup_on(engine.clone());
    create_queue(&mut broker, "q", QueueOptions::default());
    send(&mut broker, "q", "job", DeliveryGuarantee::AtLeastOnce);
    put_user(&broker, "ada", &["allow consume queue q"]);
    authorization::log_in(&mut broker, conn(CLIENT), "ada", "secret");
    broker.attach(conn(CLIENT), "device", false, 10);
    let settled = vec![consumed(&mut broker).tag.unwrap()];

    put_user(&broker, "ada", &[]);
    broker.run_until_idle();
    let put = PutSessionState { settled, ..PutSessionState::new(vec![("row".into(), None)]) };
    broker.request(conn(CLIENT), SessionRequest::PutState(put));

    let mut restarted = setup_on(engine);
    assert_eq!(drain(&mut restarted, "q"), ["job"]);
}

#[test]
fn deny_that_deletes_a_binding_revokes_its_deliveries() {
    const ALLOWED: [&str; 2] = ["allow all queue **", "allow all subject **"];
    for outcome in [Settlement::Ack, Settlement::Reject] {
        let mut broker = setup_on(Arc::new(memory()));
        create_queue(&mut broker, "q", QueueOptions::default());
        put_user(&broker, "ada", &ALLOWED);
        authorization::log_in(&mut broker, conn(CLIENT), "ada", "secret");
        let own = binding(Exchange::SHARED, "q", Filter::mqtt(&"a".into()).unwrap());
        broker.request(conn(CLIENT), QueueRequest::Bind(own));
        broker.publish(conn(8), "a", "job", DeliveryGuarantee::AtLeastOnce);
        let delivery = consumed(&mut broker);

        put_user(&broker, "ada", &[ALLOWED[0], ALLOWED[1], "deny consume subject a"]);
        broker.run_until_idle();
        broker.request(conn(CLIENT), SessionRequest::Settle(settlement(&delivery, outcome)));

        assert_eq!(drain(&mut broker, "q"), ["job"], "{outcome:?}");
    }
}

#[test]
fn session_that_resumes_without_the_permission_loses_its_reserved_deliveries() {
    let join = |broker: &mut TestBroker, number: u32, session: &str| {
        let group = Some(SubscriptionGroup::Share("g".into()));
        let subscribe = Subscribe { group, ..subscription(1, "a", true) };
        broker.attach(conn(number), session, false, 10);
        broker.request(conn(number), SessionRequest::Subscribe(subscribe));
    };
    let mut broker = setup();
    assert!(log_in(&mut broker, conn(CLIENT), "eve||allow consume subject a"));
    join(&mut broker, CLIENT, "device");
    broker.publish(conn(8), "a", "job", DeliveryGuarantee::AtLeastOnce);
    let keep = vec![broker.take_deliveries(conn(CLIENT))[0].tag.unwrap()];
    let detach = DetachSession { keep, ..DetachSession::default() };
    broker.request(conn(CLIENT), SessionRequest::Detach(detach));
    join(&mut broker, OTHER, "other");

    let resumed = conn(2);
    assert!(log_in(&mut broker, resumed, NO_RIGHTS));
    broker.attach(resumed, "device", false, 10);

    assert!(broker.take(resumed).is_empty());
    assert_eq!(broker.take(conn(OTHER)), ["job"]);
}

#[test]
fn shared_subscription_continues_when_its_permission_returns() {
    let mut broker = setup();
    assert!(log_in(&mut broker, conn(CLIENT), "eve||allow consume subject a"));
    broker.attach(conn(CLIENT), "device", false, 10);
    let group = Some(SubscriptionGroup::Share("g".into()));
    let subscribe = Subscribe { group, ..subscription(1, "a", true) };
    broker.request(conn(CLIENT), SessionRequest::Subscribe(subscribe));

    assert!(log_in(&mut broker, conn(CLIENT), NO_RIGHTS));
    broker.publish(conn(8), "a", "job", DeliveryGuarantee::AtLeastOnce);
    assert!(broker.take(conn(CLIENT)).is_empty());

    assert!(log_in(&mut broker, conn(CLIENT), "eve||allow consume subject a"));
    assert_eq!(broker.take(conn(CLIENT)), ["job"]);
}

/// Returns a broker where the client is the only member of a share, with one unsettled message and
/// one that waits.
fn with_backlog_of_share(is_durable: bool) -> TestBroker {
    let mut broker = setup();
    assert!(log_in(&mut broker, conn(CLIENT), ALL_SUBJECTS));
    broker.attach(conn(CLIENT), "device", false, 1);
    let group = Some(SubscriptionGroup::Share("g".into()));
    let subscribe = Subscribe { group, manual_ack: true, ..subscription(1, "a/+", is_durable) };
    broker.request(conn(CLIENT), SessionRequest::Subscribe(subscribe));

    for payload in ["delivered", "waits"] {
        broker.publish(conn(8), "a/x", payload, DeliveryGuarantee::AtLeastOnce);
    }
    assert_eq!(broker.take_deliveries(conn(CLIENT)).len(), 1);
    broker
}

#[test]
fn backlog_of_a_share_outlasts_a_deny_for_its_last_member() {
    let mut broker = with_backlog_of_share(true);

    assert!(log_in(&mut broker, conn(CLIENT), DENIED_SUBJECT));
    assert!(broker.take(conn(CLIENT)).is_empty());

    assert!(log_in(&mut broker, conn(CLIENT), ALL_SUBJECTS));
    assert_eq!(broker.take(conn(CLIENT)), ["delivered"]);
    assert_eq!(broker.stats().queue_discarded, 0);
}

#[test]
fn backlog_of_a_share_outlasts_a_denied_resumption() {
    let mut broker = with_backlog_of_share(true);
    broker.request(conn(CLIENT), SessionRequest::Detach(DetachSession::default()));

    assert!(log_in(&mut broker, conn(OTHER), DENIED_SUBJECT));
    broker.attach(conn(OTHER), "device", false, 10);
    assert!(broker.take(conn(OTHER)).is_empty());

    assert!(log_in(&mut broker, conn(OTHER), ALL_SUBJECTS));
    assert_eq!(broker.take(conn(OTHER)), ["delivered", "waits"]);
}

#[test]
fn backlog_of_a_share_waits_for_a_member_with_a_clean_session() {
    for reduced in [DENIED_SUBJECT, NO_RIGHTS] {
        let mut broker = with_backlog_of_share(false);

        assert!(log_in(&mut broker, conn(CLIENT), reduced));
        assert!(broker.take(conn(CLIENT)).is_empty());

        assert!(log_in(&mut broker, conn(CLIENT), ALL_SUBJECTS));
        assert_eq!(broker.take(conn(CLIENT)), ["delivered"]);
        assert_eq!(broker.stats().queue_discarded, 0);
    }
}

#[test]
#[cfg_attr(not(feature = "cluster"), ignore = "needs the feature `cluster`")]
fn suspended_share_of_a_clean_session_survives_a_handover() {
    let attach = |broker: &mut TestBroker| {
        let name = "device".into();
        let expiry = Expiry::After(0);
        let attach =
            AttachSession { name, clean: true, expiry, window: 1, will: None, claim: None };
        broker.request(conn(CLIENT), SessionRequest::Attach(attach));
    };
    let mut broker = setup();
    assert!(log_in(&mut broker, conn(CLIENT), ALL_SUBJECTS));
    attach(&mut broker);
    let group = Some(SubscriptionGroup::Share("g".into()));
    let subscribe = Subscribe { group, manual_ack: true, ..subscription(1, "a/+", false) };
    broker.request(conn(CLIENT), SessionRequest::Subscribe(subscribe));
    assert!(log_in(&mut broker, conn(CLIENT), DENIED_SUBJECT));
    broker.publish(conn(8), "a/x", "waits", DeliveryGuarantee::AtLeastOnce);

    broker.tenants.freeze(broker.now);
    broker.tenants.record_handover(broker.now);
    let notices = broker.tenants.handover_notices(conn(CLIENT).worker).unwrap();
    let [(_, Notice::Shard(notice))] = &notices[..] else { panic!("{notices:?}") };
    let ShardNotice::Carried(key) = **notice else { panic!("{notice:?}") };

    let mut broker = TestBroker::open(broker.engine, broker.now, with_tokens());
    assert!(log_in(&mut broker, conn(CLIENT), DENIED_SUBJECT));
    broker.request(conn(CLIENT), ShardRequest::Reclaim(key));
    attach(&mut broker);
    assert!(broker.take(conn(CLIENT)).is_empty());

    assert!(log_in(&mut broker, conn(CLIENT), ALL_SUBJECTS));
    assert_eq!(broker.take(conn(CLIENT)), ["waits"]);
}

#[test]
fn suspended_member_can_unsubscribe() {
    let mut broker = with_backlog_of_share(false);
    assert!(log_in(&mut broker, conn(CLIENT), DENIED_SUBJECT));

    broker.request(conn(CLIENT), SessionRequest::Unsubscribe(1));

    assert!(log_in(&mut broker, conn(CLIENT), ALL_SUBJECTS));
    assert!(broker.take(conn(CLIENT)).is_empty());
    assert_eq!(broker.stats().queue_discarded, 2);
}

#[test]
fn auto_delete_queue_lasts_as_long_as_the_connection_of_its_revoked_consumer() {
    let mut broker = setup();
    let declaration = QueueDeclaration { auto_delete: true, ..with("q", QueueOptions::default()) };
    declare(&mut broker, 1, declaration);
    send(&mut broker, "q", "job", DeliveryGuarantee::AtLeastOnce);
    assert!(log_in(&mut broker, conn(CLIENT), "eve||allow all queue **"));
    consumed(&mut broker);

    assert!(log_in(&mut broker, conn(CLIENT), NO_RIGHTS));
    assert_eq!(ready(&mut broker, "q"), Some(1));

    broker.disconnect(conn(CLIENT));
    assert_eq!(ready(&mut broker, "q"), None);
    assert_eq!(broker.stats().queue_discarded, 1);
}
