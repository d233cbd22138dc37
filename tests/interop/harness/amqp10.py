"""A blocking AMQP 1.0 client on Qpid Proton."""

import contextlib
import uuid

from proton import Delivery, Message, symbol
from proton.reactor import AtMostOnce, LinkOption
from proton.utils import BlockingConnection

from .waiting import TIMEOUT

OUTCOMES = {Delivery.ACCEPTED: "accepted", Delivery.REJECTED: "rejected", Delivery.RELEASED: "released"}


@contextlib.contextmanager
def connect(address, user="guest", password="guest", vhost=None, **options):
    """Yields a `BlockingConnection`. The option `ssl_domain` turns TLS on."""
    url = "{}://{}:{}".format("amqps" if "ssl_domain" in options else "amqp", *address)
    defaults = {"allowed_mechs": "PLAIN", "allow_insecure_mechs": True, "virtual_host": vhost and f"vhost:{vhost}"}
    connection = BlockingConnection(url, timeout=TIMEOUT, user=user, password=password, **defaults | options)
    try:
        yield connection
    finally:
        connection.close()


def sender(connection, address, **options):
    """Attaches a link with a unique name. A refusal raises `proton.utils.LinkDetached`."""
    return connection.create_sender(address, name=uuid.uuid4().hex, **options)


def receiver(connection, address, **options):
    """Attaches a link that gets one credit for each `receive()`, unless the option `credit` gives it a window."""
    return connection.create_receiver(address, name=uuid.uuid4().hex, **options)


def send(link, body, **fields):
    """Sends a durable message and returns the name of its outcome. Bytes become a `data` section."""
    message = Message(body=body, **{"durable": True, "inferred": isinstance(body, bytes)} | fields)
    return OUTCOMES[link.send(message, error_states=[]).remote_state]


def take(link, count=1):
    """Receives and accepts messages. The outcomes leave with the next call that waits on the connection."""
    messages = []
    for _ in range(count):
        message = link.receive()
        if isinstance(message.body, memoryview):
            message.body = bytes(message.body)
        messages.append(message)
        link.accept()
    return messages


class Paired(LinkOption):
    def apply(self, link):
        link.source.address = link.target.address = "/management"
        link.properties = {symbol("paired"): True}


class LinkPair:
    """The two links for the management requests of RabbitMQ."""

    def __init__(self, connection):
        options = {"name": "management", "options": [AtMostOnce(), Paired()]}
        self.connection = connection
        self.requests = connection.create_sender("/management", **options)
        self.responses = connection.create_receiver("/management", credit=10, **options)

    def send(self, method, path, body=None):
        request = Message(id=uuid.uuid4(), subject=method, address=path, reply_to="$me", body=body)
        self.requests.link.send(request)
        return request.id

    def __call__(self, *request):
        request_id = self.send(*request)
        response = self.responses.receive()
        assert response.correlation_id == request_id
        return int(response.subject), response.body
