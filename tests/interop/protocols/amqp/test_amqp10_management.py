"""RabbitMQ's management over AMQP 1.0, with requests that Qpid Proton builds."""

import pytest
from proton import ConnectionException, Endpoint, int32, uint, ulong

from harness.amqp10 import LinkPair, connect, send, sender
from harness.api import Api
from harness.management import Management

PROTOCOL = "amqp"
PASSWORD = "correct horse battery"


@pytest.fixture
def call(server):
    with connect(server.address("amqp")) as connection:
        yield LinkPair(connection)


@pytest.fixture
def restricted(configured):
    """The link pair of a user who has permissions only for the names that start with `own`."""
    server = configured("", workers=2)
    assert Api(server).request("POST", "setup", {"user": "root", "password": PASSWORD})[0] < 300
    admin = Management.of(server, "root", PASSWORD)
    admin.put("users", "eve", password=PASSWORD, tags="")
    admin.put("permissions", "/", "eve", configure="^own.*", write="^own.*", read="^own.*")
    with connect(server.address("amqp"), "eve", PASSWORD) as connection:
        yield LinkPair(connection)


def test_queue_is_declared_described_purged_and_deleted(call, token):
    path, spec = f"/queues/{token}%2F", {"arguments": {"x-queue-type": "quorum", "x-max-length": 5}}
    assert [call("PUT", path, body)[0] for body in (spec, spec, {})] == [201, 200, 409]
    send(sender(call.connection, path), "one")
    status, queue = call("GET", path)
    assert (status, queue["name"], queue["type"], queue["arguments"]) == (200, f"{token}/", "quorum", spec["arguments"])
    assert (type(queue["message_count"]), type(queue["consumer_count"])) == (ulong, uint)
    assert call("DELETE", f"{path}/messages") == (200, {"message_count": 1})
    assert call("DELETE", path) == (200, {"message_count": 0})
    assert call("GET", path)[0] == 404


def test_binding_with_arguments_is_found_and_removed(call, token):
    call("PUT", f"/queues/{token}", {})
    assert call("PUT", f"/exchanges/{token}", {"type": "headers"}) == (204, None)
    for key, number in (("a b", 1), ("a b", 2), ("a c", 3)):
        binding = {"source": token, "destination_queue": token, "binding_key": key, "arguments": {"n": int32(number)}}
        assert call("POST", "/bindings", binding) == (204, None)
    _, listed = call("GET", f"/bindings?src={token}&dstq={token}&key=a+b")
    locations = {one["arguments"]["n"]: one["location"] for one in listed if type(one["arguments"]["n"]) is int32}
    assert sorted(locations) == [1, 2]
    assert call("DELETE", locations[1]) == (204, None)
    link = sender(call.connection, f"/exchanges/{token}")
    assert [send(link, "x", properties={"n": number}) for number in (1, 2)] == ["released", "accepted"]


def test_invalid_requests_get_a_status_and_keep_the_links(call, token):
    for status, *request in [
        (400, "GET", "/nothing"),
        (400, "PUT", "/queues/", {}),
        (400, "PUT", f"/queues/{token}", "not a map"),
        (400, "PUT", f"/queues/{token}", {"durable": "yes"}),
        (400, "PUT", f"/queues/{token}", {"arguments": {"x-max-length": ulong(2**63)}}),
        (400, "POST", "/bindings", {"source": "amq.direct"}),
        (403, "PUT", "/queues/amq.mine", {}),
        (403, "DELETE", "/exchanges/amq.direct"),
        (409, "PUT", f"/queues/{token}", {"arguments": {"x-max-length": -1}}),
    ]:
        assert call(*request)[0] == status, request


def test_request_without_permission_ends_the_session(restricted):
    assert restricted("PUT", "/queues/own", {})[0] == 201
    restricted.send("PUT", "/queues/other", {})
    session = restricted.requests.link.session
    restricted.connection.wait(lambda: session.state & Endpoint.REMOTE_CLOSED)
    assert session.remote_condition.name == "amqp:unauthorized-access"
    assert "configure access to queue 'other'" in session.remote_condition.description


def test_only_a_valid_token_renews_the_login(restricted):
    assert restricted("PUT", "/auth/tokens", PASSWORD.encode()) == (204, None)
    with pytest.raises(ConnectionException, match="unauthorized-access"):
        restricted("PUT", "/auth/tokens", b"wrong")
