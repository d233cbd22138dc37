"""Distributed tracing: the W3C trace context propagates across all protocols, and spans reach a collector."""

import contextlib
import json
import re
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import confluent_kafka
import pika
import pytest

from harness import amqp
from harness.certificates import CertificateAuthority
from harness.cross_protocol import PROTOCOLS, field_map
from harness.mqtt import Client
from harness.server import Server
from harness.waiting import wait_until

TRACE, SPAN = "4bf92f3577b34da6a3ce929d0e0e4736", "00f067aa0ba902b7"
TRACEPARENT = f"00-{TRACE}-{SPAN}-01"
CONTEXT = re.compile(r"00-([0-9a-f]{32})-([0-9a-f]{16})-01")


class Collector:
    """A minimal OpenTelemetry collector that accepts OTLP as JSON over HTTP."""

    def __init__(self, authority=None):
        self.spans, collector = [], self

        class Handler(BaseHTTPRequestHandler):
            def do_POST(self):
                body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
                assert self.path == "/v1/traces" and self.headers["Content-Type"] == "application/json"
                for resource in body["resourceSpans"]:
                    service = {one["key"]: one["value"]["stringValue"] for one in resource["resource"]["attributes"]}
                    assert service["service.name"] == "robustmq"
                    for scope in resource["scopeSpans"]:
                        collector.spans.extend(scope["spans"])
                self.send_response(200)
                self.end_headers()

            def log_message(self, *_):
                pass

        self.server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
        if authority:
            authority.secure(self.server)
        threading.Thread(target=self.server.serve_forever, daemon=True).start()

    def url(self):
        return f"http://127.0.0.1:{self.server.server_port}/v1/traces"

    def spans_of(self, subject):
        """Returns the spans of a subject, in either its MQTT or its NATS spelling."""

        def destination(span):
            attributes = {one["key"]: one["value"].get("stringValue") for one in span["attributes"]}
            return (attributes["messaging.destination.name"] or "").replace("/", ".")

        return [span for span in list(self.spans) if destination(span) == subject]


@pytest.fixture(scope="module")
def collector():
    return Collector()


@pytest.fixture(scope="module")
def traced(collector, tmp_path_factory):
    server = Server(tmp_path_factory.mktemp("traced"), 2, f'[tracing]\nendpoint = "{collector.url()}"\n')
    yield server
    server.close()


@pytest.fixture(scope="module")
def fields():
    return field_map()


@pytest.mark.parametrize("target", PROTOCOLS)
@pytest.mark.parametrize("source", PROTOCOLS)
def test_trace_context_propagates_with_broker_span_as_parent(traced, collector, fields, token, source, target):
    tokens = ["traced", token]
    receive = PROTOCOLS[target](traced, fields).listen(tokens)
    headers = [("traceparent", TRACEPARENT), ("tracestate", "vendor=1")]
    PROTOCOLS[source](traced, fields).publish(tokens, {"payload": b"x", "headers": headers})
    got = dict(receive()["headers"])
    assert got["tracestate"] == "vendor=1"
    trace, parent = CONTEXT.fullmatch(got["traceparent"]).groups()
    assert trace == TRACE and parent != SPAN
    subject = f"traced.{token}"
    wait_until(lambda: any(span["name"] == "publish" for span in collector.spans_of(subject)), "the span arrives", 20)
    (publish,) = [span for span in collector.spans_of(subject) if span["name"] == "publish"]
    assert (publish["traceId"], publish["spanId"], publish["parentSpanId"]) == (TRACE, parent, SPAN)
    assert int(publish["endTimeUnixNano"]) >= int(publish["startTimeUnixNano"]) > 1_600_000_000 * 10**9
    wait_until(lambda: len(collector.spans_of(subject)) == 2, "the delivery span arrives", 20)
    (deliver,) = [span for span in collector.spans_of(subject) if span["name"] == "deliver"]
    assert (deliver["traceId"], deliver["parentSpanId"]) == (TRACE, parent)


def test_basic_get_creates_delivery_span(traced, collector, token):
    connection = amqp.connect(traced.address("amqp"))
    channel = connection.channel()
    channel.queue_declare(token)
    channel.basic_publish("", token, b"x", pika.BasicProperties(headers={"traceparent": TRACEPARENT}))
    assert wait_until(lambda: channel.basic_get(token, True)[2], "the message arrives") == b"x"
    connection.close()

    def names():
        return sorted(span["name"] for span in collector.spans_of(token))

    wait_until(lambda: names() == ["deliver", "publish"], "both spans arrive", 20)


def test_unsampled_and_compressed_messages_keep_their_context(traced, collector, fields, token):
    unsampled = TRACEPARENT[:-1] + "0"
    receive = PROTOCOLS["kafka"](traced, fields).listen(["plain", token])
    PROTOCOLS["mqtt"](traced, fields).publish(
        ["plain", token], {"payload": b"x", "headers": [("traceparent", unsampled)]}
    )
    assert dict(receive()["headers"])["traceparent"] == unsampled
    kafka = PROTOCOLS["kafka"](traced, fields)
    producer = confluent_kafka.Producer(kafka.config(**{"compression.type": "gzip"}))
    receive = kafka.listen(["packed", token])
    producer.produce(f"packed.{token}", b"x" * 1_000, headers=[("traceparent", TRACEPARENT)])
    assert producer.flush(20) == 0
    assert dict(receive()["headers"])["traceparent"] == TRACEPARENT
    assert collector.spans_of(f"plain.{token}") == []


def test_sample_ratio_starts_traces_and_unreachable_collector_drops_spans(tmp_path, fields, token):
    more = '[tracing]\nendpoint = "http://127.0.0.1:9/v1/traces"\nsample_ratio = 1.0\n'
    server = Server(tmp_path, more=more)
    try:
        receive = PROTOCOLS["kafka"](server, fields).listen(["begun", token])
        with Client(server.address("mqtt")) as client:
            client.publish(f"begun/{token}", b"x", 1)
        assert CONTEXT.fullmatch(dict(receive()["headers"])["traceparent"])
        dropped = re.compile(r'^robust_trace_spans_total{result="dropped"} [1-9]', re.MULTILINE)
        wait_until(lambda: dropped.search(server.http("/metrics")[1]), "dropped spans are counted", 20)
    finally:
        server.close()


def test_spans_reach_an_https_collector(tmp_path):
    authority = CertificateAuthority(tmp_path / "ca")
    collector = Collector(authority)
    url = collector.url().replace("http:", "https:")
    more = f'[tracing]\nendpoint = "{url}"\nca_file = "{authority.ca}"\nsample_ratio = 1.0\n'
    with contextlib.closing(Server(tmp_path, 2, more)) as server, Client(server.address("mqtt")) as client:
        client.publish("secure", b"x", qos=1)
        wait_until(lambda: collector.spans_of("secure"), "the span arrives")
