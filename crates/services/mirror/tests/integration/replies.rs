//! Requests that cross the link between a site and its hub, and their replies.

use admin_api::SiteState;
use broker_api::{
    Call, GetRecords, RecordBound, RecordSelector, RequestError, StartPosition, StreamRef, Tail,
};
use mirror::SiteSettings;
use model::filter::{Filter, WildcardScope};
use model::record::{Address, Exchange, Record};
use model::render;
use model::subject::Subject;
use testkit::block_on;

use crate::harness::{
    NOTHING, Server, assert_mentions, filters, received, record, settings, settle,
};

const INBOX: &str = "_INBOX/0123456789abcdef/1";
const GRANTS: [&str; 2] =
    ["allow publish subject sites/s1/**", "allow consume subject commands/**"];

fn hub_and_site() -> (Server, Server) {
    let hub = Server::new("hub");
    hub.capture("commands", "");
    (hub, Server::site(SiteSettings { down: filters("commands/#"), ..settings() }))
}

fn request(reply_to: &'static str) -> Record {
    let mut request = record("question");
    let subject = Subject::from_canonical(reply_to.into()).unwrap();
    request.properties_mut().reply_to = Some(Address::shared(subject));
    request
}

/// Returns the reply subject of the last record of a stream, in the spelling of NATS.
fn reply_subject(server: &Server, stream: &'static str) -> String {
    let properties = server.records(stream).pop().unwrap().record.properties.unwrap();
    let Some(Address::Subject(_, subject)) = properties.reply_to else {
        panic!("the request has no reply subject");
    };
    String::from_utf8(render::nats::to_bytes(&subject).into()).unwrap()
}

#[test]
fn reply_of_a_site_arrives_once_when_both_servers_crash_in_between() {
    for reply_to in ["replies/a", INBOX] {
        let (hub, site) = hub_and_site();
        hub.publish_record("commands.open", request(reply_to));
        site.sync(&hub);
        let site = site.crash_and_restart();
        site.publish(&reply_subject(&site, "sync-down"), &["answer"]);
        settle();
        let site = site.crash_and_restart();
        let hub = hub.crash_and_restart();
        let requester = hub.subscribe(Exchange::SHARED, reply_to);

        site.sync(&hub);
        site.sync(&hub);

        assert_eq!(received(&requester), ["answer"], "{reply_to}");
        assert_eq!(hub.listed().dropped_records, 0);
    }
}

#[test]
fn reply_of_the_hub_arrives_once_when_both_servers_crash_in_between() {
    for reply_to in ["replies/a", INBOX] {
        let (hub, site) = hub_and_site();
        site.publish_record("store.ask", request(reply_to));
        site.sync(&hub);
        let hub = hub.crash_and_restart();
        hub.publish(&reply_subject(&hub, "sites"), &["answer"]);
        settle();
        let hub = hub.crash_and_restart();
        let site = site.crash_and_restart();
        let requester = site.subscribe(Exchange::SHARED, reply_to);

        site.sync(&hub);
        site.sync(&hub);

        assert_eq!(received(&requester), ["answer"], "{reply_to}");
        assert_eq!(hub.listed().dropped_records, 0);
    }
}

/// Asserts that a client with all grants gets no record of a stream, which has one reply.
fn assert_reply_is_withheld(server: &Server, name: &'static str) {
    assert_eq!(server.info(name)["state"]["messages"], 1);
    let client = server.node.client("");
    let stream = StreamRef::Name(name.into());
    let filter = Filter::everything(WildcardScope::All);

    let selector = RecordSelector::From(filter.clone(), RecordBound::Offset(0));
    let get = GetRecords {
        stream: stream.clone(),
        partition: 0,
        selector,
        batch: None,
        max_bytes: 1 << 20,
        direct: false,
    };
    let found = block_on(client.send(Call::get_records(get)));
    assert_eq!(found.err(), Some(RequestError::PermissionDenied));

    let from =
        StartPosition::Offsets(vec![broker_api::PartitionOffset { partition: 0, offset: 0 }]);
    let tail = Tail { number: 0, stream, filter, from, known_partitions: None };
    let read = block_on(client.request(Call::tail(tail)));
    assert!(matches!(read, Err(service::CallError::Timeout)), "{read:?}");
}

#[test]
fn reply_of_a_site_reaches_only_its_requester() {
    for reply_to in ["replies/a", INBOX] {
        let (hub, site) = hub_and_site();
        let requester = hub.subscribe(Exchange::SHARED, reply_to);
        hub.publish_record("commands.open", request(reply_to));
        site.sync(&hub);
        let eavesdropper = site.subscribe(Exchange::SHARED, "#");

        site.publish(&reply_subject(&site, "sync-down"), &["answer"]);
        settle();
        assert_reply_is_withheld(&site, "sync-urgent");
        site.sync(&hub);

        assert_eq!(received(&eavesdropper), NOTHING, "{reply_to}");
        assert_eq!(received(&requester), ["answer"], "{reply_to}");
    }
}

#[test]
fn reply_of_a_site_is_not_renamed_by_an_earlier_transform() {
    let hub = Server::new("hub");
    hub.capture("commands", "");
    let down = filters("commands/#");
    let site = Server::site(SiteSettings { urgent: filters("fire"), down, ..settings() });
    site.sync(&hub);
    let mut config = site.info("sync-urgent")["config"].take();
    config["subject_transform"] = serde_json::json!({ "src": ">", "dest": "loot.>" });
    let config = config.to_string();
    site.api("STREAM.UPDATE.sync-urgent", &config[1..config.len() - 1]);

    let requester = hub.subscribe(Exchange::SHARED, INBOX);
    hub.publish_record("commands.open", request(INBOX));
    site.sync(&hub);
    site.publish(&reply_subject(&site, "sync-down"), &["answer"]);
    settle();
    site.sync(&hub);

    assert_eq!(received(&requester), ["answer"]);
}

#[test]
fn reply_of_the_hub_is_not_stored_by_a_stream_for_all_subjects() {
    for reply_to in ["replies/a", INBOX] {
        let hub = Server::new("hub");
        hub.create("all", r#""subjects": [">"], "no_ack": true"#);
        let site = Server::site(settings());
        let requester = site.subscribe(Exchange::SHARED, reply_to);
        site.publish_record("store.ask", request(reply_to));
        site.sync(&hub);
        let eavesdropper = hub.subscribe(Exchange::SHARED, "#");

        hub.publish(&reply_subject(&hub, "all"), &["answer"]);
        site.sync(&hub);

        assert_eq!(hub.payloads("all"), ["question"], "{reply_to}");
        assert_reply_is_withheld(&hub, "sync-replies");
        assert_eq!(received(&eavesdropper), NOTHING, "{reply_to}");
        assert_eq!(received(&requester), ["answer"], "{reply_to}");
    }
}

#[test]
fn request_keeps_its_reply_address_when_another_stream_of_the_site_captures_it() {
    let (hub, site) = hub_and_site();
    site.capture("store", "");
    let requester = site.subscribe(Exchange::SHARED, "replies/a");
    let _link = site.link(&hub);
    site.publish("store.a", &["sale"]);
    site.publish_record("store.ask", request("replies/a"));
    settle();

    hub.publish(&reply_subject(&hub, "sites"), &["answer"]);
    settle();

    assert_eq!(received(&requester), ["answer"]);
}

#[test]
fn reply_beyond_the_grants_of_a_site_is_dropped_and_stops_no_upload() {
    let (hub, site) = hub_and_site();
    hub.publish_record("commands.open", request("secret/a"));
    site.sync(&hub);
    let requester = hub.subscribe(Exchange::SHARED, "secret/a");
    hub.node.put_user("", "s1", &GRANTS);
    let _link = site.link_as(&hub, Some("s1"));

    site.publish(&reply_subject(&site, "sync-down"), &["answer"]);
    site.publish("store.a", &["sale"]);
    settle();

    let listed = hub.listed();
    assert_eq!(received(&requester), NOTHING);
    assert_eq!((listed.uploaded_records, listed.dropped_records), (1, 1));
    assert_eq!(listed.state, SiteState::Failing);
    assert_mentions(listed.error.as_deref(), "secret/a was dropped: permission denied");
}

#[test]
fn site_cannot_answer_the_request_that_another_site_has_got() {
    let (hub, site) = hub_and_site();
    let name = "s2".to_owned();
    let other = Server::site(SiteSettings { name, down: filters("commands/#"), ..settings() });
    let requester = hub.subscribe(Exchange::SHARED, "replies/a");
    hub.publish_record("commands.open", request("replies/a"));
    site.sync(&hub);
    other.sync(&hub);

    other.publish(&reply_subject(&site, "sync-down").replace(".s1.", ".s2."), &["forged"]);
    other.sync(&hub);

    assert_eq!(received(&requester), NOTHING);
    assert_mentions(hub.listed().error.as_deref(), "belongs to no request");
}

#[test]
fn client_of_a_site_cannot_direct_a_reply_to_an_unlisted_subject() {
    for reply_to in ["door/open", "commands/reboot"] {
        let (hub, site) = hub_and_site();
        let victim = site.subscribe(Exchange::SHARED, reply_to);
        site.publish_record("store.ask", request(reply_to));
        let _link = site.link(&hub);

        hub.publish(&reply_subject(&hub, "sites"), &["answer"]);
        settle();

        assert_eq!(received(&victim), [""; 0], "{reply_to}");
        assert_eq!(hub.listed().download.dropped_records, 1, "{reply_to}");
    }
}

#[test]
fn site_drops_and_counts_a_reply_to_no_request() {
    let (hub, site) = hub_and_site();
    site.publish_record("store.ask", request("replies/a"));
    let _link = site.link(&hub);

    hub.publish("_sync.reply.s1.sforged", &["forged"]);
    settle();

    assert_eq!(hub.listed().download.dropped_records, 1);
}

#[test]
fn replies_still_cross_when_the_filters_of_the_site_have_changed() {
    let (hub, site) = hub_and_site();
    let requester = hub.subscribe(Exchange::SHARED, "replies/a");
    hub.publish_record("commands.open", request("replies/a"));
    let _link = site.link(&hub);

    site.reconfigure(SiteSettings { urgent: filters("fire"), ..settings() }).unwrap();
    site.publish(&reply_subject(&site, "sync-down"), &["answer"]);
    settle();

    assert_eq!(received(&requester), ["answer"]);
}

#[test]
fn reply_is_published_once_when_its_upload_is_repeated() {
    let hub = Server::new("hub");
    hub.capture("commands", "");
    hub.capture("sites", r#""max_msgs":1,"discard":"new""#);
    let down = filters("commands/#");
    let site = Server::site(SiteSettings { urgent: filters("fire"), down, ..settings() });
    let requester = hub.subscribe(Exchange::SHARED, "replies/a");
    hub.publish_record("commands.open", request("replies/a"));
    site.sync(&hub);
    site.publish(&reply_subject(&site, "sync-down"), &["answer"]);
    site.publish("fire", &["1", "2"]);

    let _link = site.link(&hub);

    assert_eq!(hub.listed().state, SiteState::Failing);
    assert_eq!(received(&requester), ["answer"]);
}
