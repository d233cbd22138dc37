//! Bans: who is not let in, and who has to go.

use std::sync::Arc;
use std::time::Duration;

use broker::{Ban, ChangeError};
use protocol::{AttachSession, ConnId, Expiry, Notice, Reply, Request, RequestError};

use crate::rights::{bytes, log_in, put_user, setup, setup_on};
use crate::world::{TestBroker, conn, memory};

fn ban(broker: &TestBroker, who: &str, until_ms: Option<i64>) {
    let ban = Ban { who: who.parse().unwrap(), until_ms, reason: String::new() };
    broker.inner.ban(ban, "root", broker.now.unix_ms).unwrap();
}

fn can_authenticate(broker: &mut TestBroker, conn: ConnId) -> bool {
    matches!(log_in(broker, conn, "ada", "secret"), Reply::Authenticated(_))
}

#[test]
fn a_banned_user_goes_and_is_not_let_in_until_the_ban_ends() {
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
    assert!(!can_authenticate(&mut broker, ada), "a restart keeps it");
    broker.advance(Duration::from_secs(60));
    assert!(can_authenticate(&mut broker, ada));
}

#[test]
fn a_banned_client_has_no_session_whoever_it_is() {
    let mut broker = setup();
    let claim = |broker: &mut TestBroker, conn| {
        let (name, expiry) = (bytes("pump-7"), Expiry::Never);
        broker.request(
            conn,
            Request::AttachSession(AttachSession { name, clean: true, expiry, window: 1 }),
        )
    };
    assert!(matches!(claim(&mut broker, conn(1)), Some(Reply::SessionAttached(_))));
    ban(&broker, "client:pump-7", None);
    broker.run_until_idle();
    assert!(broker.sink.notices.contains(&(conn(1), Notice::Kicked)));
    let reply = claim(&mut broker, conn(2));
    assert!(matches!(reply, Some(Reply::Error(RequestError::PermissionDenied))), "{reply:?}");
    put_user(&broker, "ada", &[]);
    assert!(!can_authenticate(&mut broker, conn(3)), "this one calls itself pump-7");
    let who = "client:pump-7".parse().unwrap();
    broker.inner.unban(&who, "root", 1).unwrap();
    assert!(can_authenticate(&mut broker, conn(3)));
    assert!(matches!(broker.inner.unban(&who, "root", 1), Err(ChangeError::NotFound(_))));
    let logged: Vec<_> = broker.inner.audit(0, 100).into_iter().map(|event| event.action).collect();
    assert!(logged.contains(&"ban client:pump-7".to_owned()), "{logged:?}");
}

#[test]
fn bans_that_have_ended_make_room() {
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
fn nobody_comes_from_a_banned_network() {
    let broker = setup();
    let is_allowed = |address: &str| broker.is_address_allowed(address.parse().unwrap());
    assert!(is_allowed("10.1.2.3"));
    ban(&broker, "address:10.1.0.0/16", None);
    assert!(!is_allowed("10.1.2.3") && !is_allowed("::ffff:10.1.2.3") && is_allowed("10.2.0.1"));
}
