//! Bans on users, client ids and networks.

use std::sync::Arc;
use std::time::Duration;

use broker::{Ban, ChangeError};
use broker_api::{AttachSession, ConnId, Expiry, Notice, Reply, RequestError, SessionRequest};

use crate::authorization::{bytes, log_in, put_user, setup, setup_on};
use crate::harness::{TestBroker, conn, memory};

fn ban(broker: &TestBroker, who: &str, until_ms: Option<i64>) {
    let ban = Ban { who: who.parse().unwrap(), until_ms, reason: String::new() };
    broker.inner.ban(ban, "root", broker.now.unix_ms).unwrap();
}

fn can_authenticate(broker: &mut TestBroker, conn: ConnId) -> bool {
    matches!(log_in(broker, conn, "ada", "secret"), Reply::Authenticated(_))
}

#[test]
fn user_ban_kicks_and_rejects_until_it_expires() {
    let engine = Arc::new(memory());
    let mut broker = setup_on(engine.clone());
    put_user(&broker, "ada", &["allow publish subject **"]);
    let ada = conn(1);
    assert!(can_authenticate(&mut broker, ada));
    ban(&broker, "user:ada", Some(broker.now.unix_ms + 60_000));
    broker.run_until_idle();
    assert!(broker.sink.notices.contains(&(ada, Notice::Kicked)));
    broker.disconnect(ada);
    let mut broker = setup_on(engine);
    assert!(!can_authenticate(&mut broker, ada), "the ban survives a restart");
    broker.advance(Duration::from_secs(60));
    assert!(can_authenticate(&mut broker, ada));
}

#[test]
fn client_ban_rejects_sessions_and_logins_of_any_user() {
    let mut broker = setup();
    let attach = |broker: &mut TestBroker, conn| {
        let name = bytes("pump-7");
        let expiry = Expiry::Never;
        broker.request(
            conn,
            SessionRequest::Attach(AttachSession {
                name,
                clean: true,
                expiry,
                window: 1,
                will: None,
                claim: None,
            }),
        )
    };
    assert!(matches!(attach(&mut broker, conn(1)), Some(Reply::SessionAttached(_))));
    ban(&broker, "client:pump-7", None);
    broker.run_until_idle();
    assert!(broker.sink.notices.contains(&(conn(1), Notice::Kicked)));
    let reply = attach(&mut broker, conn(2));
    assert!(matches!(reply, Some(Reply::Error(RequestError::PermissionDenied))), "{reply:?}");
    put_user(&broker, "ada", &[]);
    assert!(!can_authenticate(&mut broker, conn(3)), "the login uses the client id pump-7");
    let who = "client:pump-7".parse().unwrap();
    broker.inner.unban(&who, "root", 1).unwrap();
    assert!(can_authenticate(&mut broker, conn(3)));
    assert!(matches!(broker.inner.unban(&who, "root", 1), Err(ChangeError::NotFound(_))));
    let logged: Vec<_> = broker.inner.audit(0, 100).into_iter().map(|event| event.action).collect();
    assert!(logged.contains(&"ban client:pump-7".to_owned()), "{logged:?}");
}

#[test]
fn expired_bans_are_removed_when_a_ban_is_added() {
    let mut broker = setup();
    for who in ["user:ada", "user:bob"] {
        ban(&broker, who, Some(broker.now.unix_ms + 60_000));
    }
    broker.advance(Duration::from_secs(60));
    ban(&broker, "user:ada", None);
    let left: Vec<String> = broker.inner.bans().iter().map(|ban| ban.who.to_string()).collect();
    assert_eq!(left, ["user:ada"]);
    assert_eq!(broker.engine.scan("bans", b"", 9).len(), 1);
}

#[test]
fn address_ban_rejects_the_whole_network() {
    let broker = setup();
    let is_allowed = |address: &str| broker.is_address_allowed(address.parse().unwrap());
    assert!(is_allowed("10.1.2.3"));
    ban(&broker, "address:10.1.0.0/16", None);
    assert!(!is_allowed("10.1.2.3") && !is_allowed("::ffff:10.1.2.3") && is_allowed("10.2.0.1"));
}

#[test]
fn address_ban_kicks_only_open_connections_of_the_network() {
    let mut broker = setup();
    for number in 1..=4 {
        assert!(broker.on_connect(conn(number), 1883, false));
    }
    broker.disconnect(conn(3));
    ban(&broker, "address:10.0.0.0/30", None);
    broker.run_until_idle();
    assert_eq!(broker.sink.notices, [(conn(2), Notice::Kicked), (conn(1), Notice::Kicked)]);
}
