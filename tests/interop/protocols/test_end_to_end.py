"""Every protocol delivers to every protocol, with and without users, and acknowledged messages survive SIGKILL.

scripts/test-release.sh also runs this file against the static binaries.
"""

import contextlib

import pytest

from harness.api import Api
from harness.auth_proxy import PASSWORD, USER, AuthenticatedServer
from harness.cross_protocol import PROTOCOLS, field_map
from harness.librdkafka import read_all
from harness.rocketmq import RemotingClient
from harness.server import Server
from harness.waiting import wait_until

pytestmark = pytest.mark.core


class RocketMqAdapter:
    """Publishes and listens like the adapters of the other protocols, but carries only the payload."""

    name = "rocketmq"

    def __init__(self, server):
        self.arguments = [server.address("rocketmq_remoting")]
        if isinstance(server, AuthenticatedServer):
            _, key = Api(server, USER, PASSWORD).request("POST", f"users/{USER}/access-keys")
            self.arguments += [key["access_key"], key["secret_key"]]

    def publish(self, tokens, message):
        with RemotingClient(*self.arguments) as client:
            assert client.send("%".join(["%SUBJECT", *tokens]), message["payload"])["code"] == 0

    def listen(self, tokens):
        def receive():
            with RemotingClient(*self.arguments) as client:
                topic = "%".join(["%SUBJECT", *tokens])
                ((body, _),) = wait_until(lambda: client.pull(topic, "readers")[1], "RocketMQ has the message")
            return {"payload": body}

        return receive


@pytest.fixture(params=[Server, AuthenticatedServer], ids=["anonymous", "users"])
def server(request, tmp_path):
    with contextlib.closing(request.param(tmp_path)) as started:
        yield started
        print(started.log()[-6000:])


@pytest.fixture
def clients(server):
    fields = field_map()
    return [*(adapter(server, fields) for adapter in PROTOCOLS.values()), RocketMqAdapter(server)]


def test_every_protocol_delivers_to_every_protocol(clients):
    for source in clients:
        tokens, payload = ["live", source.name], source.name.encode()
        receivers = {target.name: target.listen(tokens) for target in clients}
        source.publish(tokens, {"payload": payload})
        assert {name: receive()["payload"] for name, receive in receivers.items()} == dict.fromkeys(receivers, payload)


def test_killed_server_recovers_each_message_once_and_stops_cleanly(server, clients):
    # Core NATS has no acknowledgements.
    sources = [client for client in clients if client.name != "nats"]
    for source in sources:
        source.publish(["stored", source.name], {"payload": source.name.encode()})
    server.kill_and_restart()
    for source in sources:
        assert read_all(server, f"stored.{source.name}") == [source.name.encode()]
    assert server.stop() == 0
