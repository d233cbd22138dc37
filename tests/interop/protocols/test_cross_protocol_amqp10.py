"""Messages and requests between AMQP 1.0 and each other protocol."""

import contextlib

import pytest

from harness import amqp10
from harness.api import Api
from harness.cross_protocol import PROTOCOLS, AmqpAdapter, check_empty_message, check_full_message, field_map
from harness.nats import RawClient
from harness.rocketmq import RemotingClient
from harness.waiting import wait_until

pytestmark = pytest.mark.on_cluster


class Amqp10Adapter(AmqpAdapter):
    """Both versions of AMQP have the same listener and the same column in the field map."""

    name = "amqp10"

    def publish(self, tokens, message):
        parts = {"properties": dict(self.translator.as_headers(message)) or None}
        for field, attribute, convert in (
            ("contenttype", "content_type", str),
            ("replyto", "reply_to", lambda name: "/queues/" + ".".join(name)),
            ("correlation", "correlation_id", bytes.decode),
            ("expiry", "ttl", int),
            ("timestamp", "creation_time", lambda ms: ms / 1_000),
            ("messageid", "id", str),
            ("priority", "priority", int),
        ):
            if field in message:
                parts[attribute] = convert(message[field])
        with amqp10.connect(self.address) as connection:
            link = amqp10.sender(connection, "/exchanges/amq.topic/" + ".".join(tokens))
            assert amqp10.send(link, message["payload"], **parts) == "accepted"

    def listen(self, tokens):
        stack = contextlib.ExitStack()
        link = amqp10.receiver(stack.enter_context(amqp10.connect(self.address)), "/topic/" + ".".join(tokens))

        def receive():
            with stack:
                (got,) = amqp10.take(link)
            pairs = [
                (name, bytes(it) if isinstance(it, memoryview) else it)
                for name, it in {**got.annotations, **(got.properties or {})}.items()
            ]
            optional = {
                # Proton returns the symbol "None" for a missing content type.
                "contenttype": got.content_type != "None" and got.content_type,
                "replyto": got.reply_to,
                "correlation": got.correlation_id,
                "expiry": got.ttl,
                "timestamp": got.creation_time * 1_000,
                "messageid": got.id,
                "priority": str(got.priority),
            }
            message = self.translator.from_headers(pairs) | {field: it for field, it in optional.items() if it}
            return message | {"payload": got.body, "subject": got.annotations["x-routing-key"].split(".")}

        return receive


@pytest.mark.parametrize("check", [check_full_message, check_empty_message])
@pytest.mark.parametrize("protocol", PROTOCOLS)
def test_fields_follow_field_map_in_both_directions(robustmq, token, protocol, check):
    fields = field_map()
    own, other = Amqp10Adapter(robustmq, fields), PROTOCOLS[protocol](robustmq, fields)
    check(own, other, f"{token}a")
    check(other, own, f"{token}b")


def test_rocketmq_exchanges_payloads_and_properties(robustmq, token):
    own = Amqp10Adapter(robustmq, field_map())
    assert Api(robustmq).request("PUT", f"streams/{token}", {"partitions": 1})[0] == 201
    receive = own.listen([token])
    with RemotingClient(robustmq.address("rocketmq_remoting")) as client:
        assert client.send(token, b"first", {"color": "red"})["code"] == 0
        got = receive()
        assert got["payload"] == b"first" and ("color", "red") in got["headers"]
        own.publish([token], {"payload": "second", "headers": [("color", "blue")]})
        ((body, properties),) = wait_until(lambda: client.pull(token, "readers", 1)[1], "RocketMQ has the message")
        assert (body, properties["color"]) == (b"second", "blue")


def test_amqp_1_0_and_nats_clients_answer_each_other(robustmq, token):
    with amqp10.connect(robustmq.address("amqp")) as connection, RawClient(robustmq.address("nats")) as nats:
        relay, replies = amqp10.sender(connection, None), amqp10.receiver(connection, None, dynamic=True)
        nats.send(f"SUB nats.{token} 1\r\nSUB _INBOX.{token} 2\r\n").ping()
        request = {"reply_to": replies.remote_source.address, "correlation_id": "c-9"}
        amqp10.send(relay, "grüße", address=f"/topic/nats.{token}", **request)
        _, _, reply, _, payload = nats.message()
        assert payload == "grüße".encode(), "a text body is a plain payload"
        nats.send(b"PUB " + reply + b" 1\r\n!\r\n")
        assert [(got.body, got.correlation_id) for got in amqp10.take(replies)] == [(b"!", "c-9")]

        requests = amqp10.receiver(connection, f"/topic/amqp.{token}")
        nats.send(f"PUB amqp.{token} _INBOX.{token} 1\r\n?\r\n")
        assert amqp10.send(relay, "!", address=amqp10.take(requests)[0].reply_to) == "accepted"
        assert nats.message()[4] == b"!"
