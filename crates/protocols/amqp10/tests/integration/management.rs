//! RabbitMQ's management over AMQP.

use testkit::{PASSWORD, SubmitError};

use crate::client::{ACCEPTED, Client, QUORUM, RELEASED, STREAM, WINDOWS, closed, rejected, start};
use crate::notation::{assert_has, between};

const GET_QUEUE: &str = "properties(to='/queues/q' subject='GET')";

#[test]
fn queue_is_created_once_and_described() {
    let (_server, client) = start();
    let body = "{'arguments' {'x-max-length' 5i64}}";
    assert_eq!(
        [body, body, "{}"].map(|body| client.status("PUT /queues/a%2Fb", body)),
        [201, 200, 409]
    );

    client.fill("a/b", "abc");
    client.receiver("a/b", 1);
    assert_eq!(
        client.manage("GET /queues/a%2Fb", "null"),
        "200 {'name' 'a/b' 'vhost' '/' 'durable' true 'auto_delete' false 'exclusive' false \
         'type' 'classic' 'arguments' {'x-max-length' 5i64 'x-queue-type' 'classic'} \
         'leader' 'rabbit@test' 'replicas' <'rabbit@test'> 'message_count' 2u64 'consumer_count' 1}"
    );
}

#[test]
fn queue_has_the_options_of_its_request() {
    let (_server, client) = start();
    for (fields, expected) in [
        (
            "'durable' false 'auto_delete' true",
            "'durable' false 'auto_delete' true 'exclusive' false",
        ),
        ("'exclusive' true", "'durable' true 'auto_delete' false 'exclusive' true"),
        (
            &format!("'arguments' {{{QUORUM}}}"),
            &format!("'type' 'quorum' 'arguments' {{{QUORUM}}}"),
        ),
        (&format!("'arguments' {{{STREAM}}}"), "'type' 'stream'"),
    ] {
        assert_has(&client.manage("PUT /queues/q", &format!("{{{fields}}}")), expected);
        client.delete("q");
    }
}

#[test]
fn purge_and_deletion_count_the_messages() {
    let (_server, client) = start();
    for (request, rest) in [("DELETE /queues/q/messages", Some(0)), ("DELETE /queues/q", None)] {
        client.fill("q", "ab");
        assert_eq!(client.manage(request, "null"), "200 {'message_count' 2u64}");
        assert_eq!(client.ready("q"), rest);
    }
}

#[test]
fn exchange_is_direct_and_durable_by_default() {
    let (_server, client) = start();
    for (body, status) in [
        ("{}", 204),
        ("{'type' 'direct' 'durable' true 'auto_delete' false 'internal' false}", 204),
        ("{'type' 'fanout'}", 409),
        ("{'durable' false}", 409),
        ("{'auto_delete' true}", 409),
    ] {
        assert_eq!(client.status("PUT /exchanges/x", body), status, "{body}");
    }
}

#[test]
fn binding_is_listed_and_removed_by_its_location() {
    for (field, parameter) in [("destination_queue", "dstq"), ("destination_exchange", "dste")] {
        let (_server, client) = start();
        let query = format!("GET /bindings?src=x&{parameter}=to&key=a+b%3B");
        assert_eq!(client.manage(&query, "null"), "200 []");

        client.declare("to", "");
        client.manage("PUT /exchanges/x", "{'type' 'headers'}");
        client.manage("PUT /exchanges/to", "{'type' 'fanout'}");
        client.manage("POST /bindings", "{'source' 'to' 'destination_queue' 'to'}");
        let binding = |key, number| {
            format!(
                "'source' 'x' '{field}' 'to' 'binding_key' '{key}' 'arguments' {{'n' {number}}}"
            )
        };
        for fields in [binding("a b;", "1i32"), binding("other", "2i32")] {
            assert_eq!(client.manage("POST /bindings", &format!("{{{fields}}}")), "204 null");
        }

        let listed = client.manage(&query, "null");
        let location = between(&listed, "'location' '", "'");
        let entry = |number| format!("{{{} 'location' '{location}'}}", binding("a b;", number));
        assert_eq!(listed, format!("200 [{} {}]", entry("1i64"), entry("1i32")));

        assert_eq!(client.status(&format!("DELETE {location}"), "null"), 204);
        let link = client.sender("/exchanges/x");
        assert_eq!(client.publish(link, "@application {'n' 1}"), RELEASED);
        assert_eq!(client.publish(link, "@application {'n' 2}"), ACCEPTED);
    }
}

#[test]
fn invalid_request_gets_a_status_and_keeps_the_links() {
    let (_server, client) = start();
    for (status, request, body) in [
        (400, "GET /nothing", "null"),
        (400, "PUT /queues/", "{}"),
        (400, "PUT /queues/a%0A", "{}"),
        (400, "PUT /queues/a%0D", "{}"),
        (400, &format!("PUT /queues/{}", "q".repeat(256)), "{}"),
        (400, "PUT /queues/q", "'not a map'"),
        (400, "PUT /queues/q", "{'durable' 'yes'}"),
        (400, "PUT /queues/q", "{'arguments' 1}"),
        (400, "PUT /queues/q", "{'arguments' {'x-max-length' 9223372036854775808u64}}"),
        (400, "PUT /exchanges/x", "{'type' 1}"),
        (400, "POST /bindings", "{'source' 'amq.direct' 'destination_queue' ''}"),
        (400, "DELETE /bindings/src=amq.direct;dstq=q;key=;args=wrong", "null"),
        (400, "PUT /auth/tokens", "1"),
        (403, "PUT /queues/amq.mine", "{}"),
        (403, "DELETE /exchanges/amq.direct", "null"),
        (404, "POST /bindings", "{'source' 'amq.direct' 'destination_queue' 'q'}"),
        (409, "PUT /queues/q", "{'arguments' {'x-max-length' -1i64}}"),
    ] {
        assert_eq!(client.status(request, body), status, "{request} {body}");
    }
}

#[test]
fn request_gets_503_when_its_write_fails() {
    let (server, client) = start();
    server.engine().fail_writes(SubmitError::Full);
    assert_eq!(client.status("PUT /queues/q", "{}"), 503);
}

#[test]
fn request_waits_for_earlier_messages() {
    let (server, client) = start();
    let link = client.sender("q");
    let responses = client.receiver("/management", 1);
    server.engine().hold_writes();
    client.publish(link, "header(durable=true)");
    client.publish(client.sender("/management"), GET_QUEUE);

    server.engine().release_writes();
    client.frames();
    assert_has(&client.take_one(responses).message, "'message_count' 1u64");
}

#[test]
fn request_needs_a_paired_link_with_room_for_its_response() {
    let (_server, client) = start();
    let link = client.sender("/management");
    client.receiver("q", 1);
    client.receiver_with("name='other' source=source(address='/management')", 1);
    assert_eq!(client.publish(link, GET_QUEUE), rejected("precondition-failed"));

    let responses = client.receiver("/management", 0);
    for _ in 0..16 {
        assert_eq!(client.publish(link, GET_QUEUE), ACCEPTED);
    }
    assert_eq!(client.publish(link, GET_QUEUE), rejected("precondition-failed"));
    assert_has(&client.flow(responses, "credit=20 drain=true"), "count=20 credit=0 drain=true");
    assert_eq!(client.take(responses).len(), 16);
}

#[test]
fn request_can_start_with_the_empty_body_of_the_python_client() {
    let (_server, client) = start();
    let responses = client.receiver("/management", 1);
    client.publish(client.sender("/management"), &format!("@value null {GET_QUEUE}"));
    assert_has(&client.take_one(responses).message, "subject='404'");
}

#[test]
fn request_without_permission_ends_the_session() {
    let (server, admin) = start();
    admin.fill("own", "a");
    let client = Client::with_grants(&server, &["allow all queue own"]);
    client.receiver("own", 1);

    assert_has(&client.manage("PUT /queues/other", "{}"), "end(error=:amqp:unauthorized-access)");
    assert_eq!([admin.ready("own"), admin.ready("other")], [Some(1), None]);
    assert_eq!(client.send("detach(handle=0)"), "");
    assert_eq!(client.send("end()"), "");
    assert_has(&client.send(&format!("begin({WINDOWS})")), "begin(");
}

#[test]
fn only_a_valid_token_renews_the_login() {
    let (server, _) = start();
    let client = Client::with_grants(&server, &["allow all queue **"]);
    assert_eq!(client.status("PUT /auth/tokens", &format!("b'{PASSWORD}'")), 204);
    assert_has(&client.manage("PUT /auth/tokens", "b'wrong'"), &closed("unauthorized-access"));
}
