"""RabbitMQ's management over AMQP 1.0, with requests that Qpid Proton builds."""

import pytest
from proton import ConnectionException, Endpoint, uint, ulong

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
