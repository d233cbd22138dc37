"""Users who share the documented grant for JMS can answer each other, but cannot find each other's reply addresses."""

import base64
import contextlib
import urllib.request

import pytest
from proton import symbol
from proton.reactor import LinkOption
from proton.utils import LinkDetached

from harness.amqp10 import connect, receiver, send, sender, take
from harness.api import Api
from harness.servers import ADMIN_PASSWORD, start_with_admin
from harness.waiting import TIMEOUT

PASSWORD = "passphrase"
LISTS = ("api/v1/queues", "api/v1/bindings", "api/v1/lag", "api/queues", "api/bindings", "metrics")


class TemporaryTopic(LinkOption):
    """Asks for a temporary topic, as Qpid JMS does."""

    def apply(self, link):
        link.target.dynamic = True
        link.target.capabilities.put_object(symbol("temporary-topic"))


def lists_of(server, user, password):
    """Returns the text of all lists that can have the name of a queue."""
    headers = {"Authorization": "Basic " + base64.b64encode(f"{user}:{password}".encode()).decode()}
    text = ""
    for path in LISTS:
        request = urllib.request.Request("http://{}:{}/".format(*server.address("http")) + path, headers=headers)
        with urllib.request.urlopen(request, timeout=TIMEOUT) as response:
            text += response.read().decode()
    return text


def test_only_a_responder_that_knows_the_address_reaches_a_temporary_destination(tmp_path):
    with contextlib.closing(start_with_admin(tmp_path)) as server:
        admin = Api(server, "admin", ADMIN_PASSWORD)
        for name in ("ada", "eve"):
            assert admin.request("PUT", f"users/{name}", {"grants": ["allow all queue amq.gen-*"]})[0] == 200
            assert admin.request("PUT", f"users/{name}/password", {"password": PASSWORD})[0] == 204
        address = server.address("amqp")
        with connect(address, "ada", PASSWORD) as ada, connect(address, "eve", PASSWORD) as eve:
            from_queue = receiver(ada, None, dynamic=True)
            creator = sender(ada, None, options=TemporaryTopic())
            queue, topic = from_queue.remote_source.address, creator.remote_target.address
            from_topic = [receiver(ada, topic) for _ in range(2)]

            for reply_to in (queue, topic):
                assert send(sender(eve, None), "answer", address=reply_to) == "accepted"
                with pytest.raises(LinkDetached):
                    receiver(eve, reply_to)
            assert "amq.gen-" not in lists_of(server, "eve", PASSWORD)
            assert queue.removeprefix("/queues/") in lists_of(server, "ada", PASSWORD)
            assert [take(link)[0].body for link in (from_queue, *from_topic)] == 3 * ["answer"]
