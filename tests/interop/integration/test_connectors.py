"""Tests the connectors against Mosquitto, an HTTP server, a second RobustMQ and, with the marker `jvm`, Kafka."""

import base64
import contextlib
import http.server
import json
import queue
import shutil
import socket
import ssl
import threading

import pytest
from confluent_kafka import Consumer, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic

from harness import librdkafka, mqtt
from harness.api import Api
from harness.certificates import CertificateAuthority
from harness.ctl import Ctl
from harness.differential import Mosquitto
from harness.kafka import kcat, running_java
from harness.kafka_broker import KafkaBroker
from harness.server import HOST, Server, reserve_port, run_cli
from harness.tasks import Proxy, headers, payloads, records, send, stream, table, wait_for_status
from harness.waiting import TIMEOUT, wait_until

PASSWORD = "correct horse battery"


def url(scheme, address):
    return f"{scheme}://{address[0]}:{address[1]}"


def sink(target, **keys):
    return table("connector", name="sink", type="sink", url=target, from_="out/#", **keys)


def source(target, **keys):
    return table("connector", name="source", type="source", url=target, **keys)


def numbers(start, end, subject="out/a"):
    return [(subject, number) for number in range(start, end)]


def first_occurrences(values):
    return [int(value) for value in dict.fromkeys(values)]


@pytest.fixture
def mosquitto(tmp_path):
    broker = Mosquitto(tmp_path, "max_packet_size 2000\n")
    yield broker
    broker.close()


@pytest.fixture
def proxy():
    proxy = Proxy()
    yield proxy
    proxy.close()


@pytest.fixture
def authority(tmp_path):
    return CertificateAuthority(tmp_path / "certificates")


def test_mqtt_bridge_forwards_both_ways_without_a_loop(configured, mosquitto):
    remote = url("mqtt", mosquitto.address)
    server = configured(stream("out") + sink(remote) + source(remote, from_="out/#"))
    wait_for_status(server, "connectors/source", state="running")
    with mqtt.Client(mosquitto.address) as far, mqtt.Client(server.address("mqtt")) as near:
        far.subscribe("out/#", 1)
        near.publish("out/local", "1", 1, UserProperty=("k", "v"), ContentType="text/plain")
        message = far.next()
        assert (message.topic, message.properties.ContentType) == ("out/local", "text/plain")
        assert ("k", "v") in message.properties.UserProperty
        far.publish("out/remote", "2", 1)
        wait_for_status(server, "connectors/source", sent=1, filtered=1)
        wait_for_status(server, "connectors/sink", sent=1, filtered=1, backlog=0)
    assert payloads(server, "out") == ["1", "2"]


def check_bridge(configured, address, broker):
    remote = url("mqtt", address)
    up = sink(remote, remove_prefix="out", to="up/{subject}")
    down = source(remote, from_="v3/app/#", remove_prefix="v3/app/")
    server = configured(stream("out") + stream("in") + up + down)
    wait_for_status(server, "connectors/source", state="running")
    with mqtt.Client(broker.address) as far:
        far.subscribe("up/a", 0)
        send(server, numbers(0, 50))
        assert [int(message.payload) for message in far.take(50)] == list(range(50))
        far.publish("v3/app/in/a", "uplink", 0)
        wait_until(lambda: payloads(server, "in") == ["uplink"], "the message arrives without the prefix")
    wait_for_status(server, "connectors/sink", sent=50, backlog=0)


def admit_only(version):
    return lambda client: version in client.recv(1000, socket.MSG_PEEK)


@pytest.mark.parametrize("version", [b"MQTT\4", b"MQTT\5"])
def test_mqtt_bridge_accepts_qos_0(configured, tmp_path, proxy, version):
    with contextlib.closing(Mosquitto(tmp_path, "max_qos 0\n")) as broker:
        proxy.target, proxy.admit = broker.address, admit_only(version)
        check_bridge(configured, proxy.address, broker)


def test_mqtt_sink_keeps_qos_1_after_an_outage_at_its_first_message(configured, mosquitto, proxy):
    proxy.target, proxy.admit = mosquitto.address, admit_only(b"MQTT\4")
    server = configured(stream("out") + sink(url("mqtt", proxy.address), timeout="1s"))
    wait_for_status(server, "connectors/sink", state="running")
    with mqtt.Client(mosquitto.address) as far:
        far.subscribe("out/a", 1)
        proxy.lose_requests()
        send(server, numbers(0, 1))
        assert far.next().qos == 1


def test_mqtt_sink_delivers_again_after_a_kill_before_its_commit(configured, mosquitto, proxy):
    proxy.target = mosquitto.address
    server = configured(stream("out") + sink(url("mqtt", proxy.address), to="site/{subject}"))
    with mqtt.Client(mosquitto.address) as far:
        far.subscribe("site/out/a", 1)
        send(server, numbers(0, 300))
        wait_for_status(server, "connectors/sink", sent=300)
        proxy.lose_responses()
        send(server, numbers(300, 301))
        assert [int(message.payload) for message in far.take(301)] == list(range(301))
        server.kill_and_restart()
        send(server, numbers(301, 302))
        assert [int(message.payload) for message in far.take(2)] == [300, 301]


@pytest.mark.parametrize(
    ("version", "limits"),
    [
        (b"MQTT\4", "max_packet_size 1000\n"),
        (b"MQTT\4", "max_packet_size 1000\nmax_qos 0\n"),
        (b"MQTT\5", "message_size_limit 1000\nmax_queued_messages 1000\n"),
        # Without a limit for its queue, Mosquitto 2.0.11 closes the connection after the refusal.
        (b"MQTT\5", "message_size_limit 1000\n"),
    ],
)
def test_mqtt_sink_passes_a_message_above_an_unannounced_limit(configured, tmp_path, proxy, version, limits):
    with contextlib.closing(Mosquitto(tmp_path, limits)) as broker:
        proxy.target, proxy.admit = broker.address, admit_only(version)
        server = configured(stream("out") + sink(url("mqtt", proxy.address)))
        send(server, [("out/a", 1), ("out/a", "x" * 3000), ("out/a", 2)])
        wait_for_status(server, "connectors/sink", sent=2, dead_lettered=1, backlog=0)


def test_mqtt_source_loses_nothing_across_kills(configured, mosquitto, proxy):
    proxy.target = mosquitto.address
    server = configured(stream("in") + source(url("mqtt", proxy.address), from_="far/#", to="in/{subject}"))
    wait_for_status(server, "connectors/source", state="running")
    with mqtt.Client(mosquitto.address) as far:
        proxy.lose_requests()
        far.publish("far/a", "0", 1)
        wait_for_status(server, "connectors/source", sent=1)
        server.kill()
        for number in range(1, 300):
            far.publish("far/a", str(number), 1)
            if number == 100:
                server.start()
            elif number == 200:
                server.kill_and_restart()
    wait_until(lambda: "299" in payloads(server, "in"), "all messages have arrived")
    assert payloads(server, "in")[:2] == ["0", "0"]
    assert first_occurrences(payloads(server, "in")) == list(range(300))


@pytest.mark.parametrize(("protocol", "scheme"), [("mqtt", "mqtts"), ("kafka", "kafka+tls")])
def test_sink_uses_tls_and_credentials(configured, authority, tmp_path, protocol, scheme):
    certificate, key = authority.sign("server", "localhost", "DNS:localhost", "IP:127.0.0.1")
    tls = f'[tls]\ncertificates = ["{certificate}"]\nkeys = ["{key}"]\n'
    remote = configured(tls + table("stream", name="far"), tls=True)
    assert Api(remote).request("POST", "setup", {"user": "admin", "password": PASSWORD})[0] == 201
    (tmp_path / "password").write_text(PASSWORD)
    keys = {"type": "sink", "url": url(scheme, remote.tls_address(protocol)), "from_": "out/#", "to": "far"}
    keys |= {"user": "admin", "password": f"file:{tmp_path}/password", "ca_file": authority.ca}
    keys |= {"sasl_mechanism": "SCRAM-SHA-256"} if protocol == "kafka" else {}
    stranger = CertificateAuthority(tmp_path / "stranger").ca
    connectors = table("connector", name="good", **keys)
    connectors += table("connector", name="password", **keys | {"password": "wrong-secret"})
    connectors += table("connector", name="authority", **keys | {"ca_file": stranger})
    server = configured(stream("out") + connectors)
    send(server, numbers(0, 1))
    wait_for_status(server, "connectors/good", sent=1)
    for name in ("password", "authority"):
        wait_for_status(server, f"connectors/{name}", state="retrying", backlog=1)
    shown = run_cli("config", "show", "--config", server.config).stdout
    assert "[[connector]]" in shown and "wrong-secret" not in shown + server.log()


class Receiver(http.server.ThreadingHTTPServer):
    """Queues each request as (headers, body), and answers with the status that `answer(body)` returns."""

    def __init__(self, context=None):
        self.requests, self.answer = queue.Queue(), lambda _: 204
        receiver = self

        class Handler(http.server.BaseHTTPRequestHandler):
            def do_POST(self):
                body = self.rfile.read(int(self.headers["Content-Length"]))
                answer = receiver.answer
                receiver.requests.put((self.headers, body))
                self.send_response(answer(body))
                self.end_headers()

            def log_message(self, *_):
                pass

        super().__init__((HOST, 0), Handler)
        if context:
            self.socket = context.wrap_socket(self.socket, server_side=True)
        threading.Thread(target=self.serve_forever, args=(0.01,), daemon=True).start()

    def handle_error(self, *_):
        """A killed server resets its connections."""

    def next_payloads(self):
        return [record["payload"] for record in json.loads(self.requests.get(timeout=TIMEOUT)[1])]

    def __exit__(self, *_):
        self.shutdown()
        self.server_close()


@pytest.mark.core
def test_webhook_delivers_a_batch_again_after_a_kill_before_its_commit(configured):
    with Receiver() as receiver:
        server = configured(
            stream("out") + sink(url("http", receiver.server_address), batch_size=3, batch_timeout="5s")
        )
        send(server, numbers(0, 3))
        assert receiver.next_payloads() == ["0", "1", "2"]
        killed = threading.Event()
        receiver.answer = lambda _: killed.wait(TIMEOUT) and 204
        send(server, numbers(3, 6))
        assert receiver.next_payloads() == ["3", "4", "5"]
        server.kill()
        killed.set()
        server.start()
        assert receiver.next_payloads() == ["3", "4", "5"]


def test_webhook_retries_failures_and_dead_letters_rejected_records(configured):
    with Receiver() as receiver:
        receiver.answer = lambda _: 503
        target = url("http", receiver.server_address) + "/hook?token=hidden"
        # The sink also reads its own dead letters, which must not circulate.
        server = configured(stream("out") + sink(target, dead_letter="out/dead"))
        send(server, [("out/a", "good"), ("out/a", "poison"), ("out/a", "fine")])
        status = wait_for_status(server, "connectors/sink", state="retrying", backlog=3)
        assert "503" in status["error"] and "hidden" not in json.dumps(status) + server.log()
        assert 'robust_connector_backlog_records{name="sink"} 3\n' in server.http("/metrics")[1]
        receiver.answer = lambda body: 422 if b"poison" in body else 204
        wait_for_status(server, "connectors/sink", state="running", sent=2, dead_lettered=1, dropped=1, backlog=0)
    letter = records(server, "out")[-1]
    assert letter["value"]["text"] == "poison" and "422" in headers(letter)["Robust-Error"]


def test_single_success_during_an_outage_of_a_webhook_creates_no_dead_letters(configured):
    bodies = []

    def answer(body):
        bodies.append(body)
        return 204 if body == b"last" and bodies.count(body) == 1 else 500

    with Receiver() as receiver:
        receiver.answer = answer
        server = configured(stream("out") + sink(url("http", receiver.server_address), format="raw"))
        send(server, [("out/a", text) for text in ("a", "b", "c", "last")])
        wait_until(lambda: bodies.count(b"last") > 1 and bodies[-1] == b"a", "the batch is repeated")
        receiver.answer = lambda _: 204
        wait_for_status(server, "connectors/sink", sent=4, dead_lettered=0, backlog=0)


def test_webhook_sends_raw_payloads_with_a_client_certificate(configured, authority):
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH, cafile=authority.ca)
    context.load_cert_chain(*authority.sign("server", "localhost", "IP:127.0.0.1"))
    context.verify_mode = ssl.CERT_REQUIRED
    certificate, key = authority.sign("client", "site")
    keys = {"ca_file": authority.ca, "cert_file": certificate, "key_file": key, "user": "u", "password": "p"}
    with Receiver(context) as receiver:
        server = configured(stream("out") + sink(url("https", receiver.server_address), format="raw", **keys))
        send(server, [("out/a", "hello")])
        sent, body = receiver.requests.get(timeout=TIMEOUT)
    assert (body, sent["Robust-Subject"], sent["Robust-Offset"]) == (b"hello", "out/a", "0")
    assert int(sent["Robust-Epoch"], 16) != 0
    assert sent["Authorization"] == "Basic " + base64.b64encode(b"u:p").decode()


def test_pause_survives_a_kill(configured, tmp_path):
    with Receiver() as receiver:
        server = configured(stream("out") + sink(url("http", receiver.server_address)))
        ctl = Ctl(tmp_path, server)
        ctl.run("setup", "--password-stdin", text=PASSWORD + "\n")
        ctl.run("connector", "pause", "sink")
        send(server, numbers(0, 1))
        server.kill_and_restart()
        wait_until(lambda: ctl.json("connector", "list")[0]["backlog"] == 1, "the backlog is shown")
        assert ctl.json("connector", "show", "sink")["state"] == "paused" and receiver.requests.empty()
        ctl.run("connector", "resume", "sink")
        assert receiver.next_payloads() == ["0"]
        assert "pause connector sink" in ctl.run("audit")


@pytest.fixture(params=["robustmq", pytest.param("kafka", marks=pytest.mark.jvm)])
def cluster(request, configured, proxy, tmp_path):
    """The address of a Kafka broker that all clients reach through the proxy."""
    advertised = "{}:{}".format(*proxy.address)
    if request.param == "robustmq":
        proxy.target = configured("", sections={"kafka": [f'advertised_address = "{advertised}"']}).address("kafka")
        yield advertised
        return
    with contextlib.closing(KafkaBroker(tmp_path, advertised)) as broker:
        proxy.target = broker.address("kafka")
        yield advertised


def consume(address, topic, count):
    consumer = Consumer({"bootstrap.servers": address, "group.id": "unused", "enable.auto.commit": False})
    consumer.assign([TopicPartition(topic, partition, 0) for partition in range(3)])
    messages = consumer.consume(count, 30)
    consumer.close()
    assert len(messages) == count
    return messages


def test_kafka_sink_and_source_lose_nothing_across_kills(configured, cluster, proxy):
    admin = AdminClient({"bootstrap.servers": cluster})
    topics = [NewTopic("up", 3, 1, config={"max.message.bytes": "50000"}), NewTopic("down", 3, 1)]
    for created in admin.create_topics(topics, request_timeout=120).values():
        created.result()
    remote = f"kafka://{cluster}"
    server = configured(stream("out") + stream("in") + sink(remote, to="up") + source(remote, from_="down", to="in/a"))

    subjects = ["out/" + "s" * length for length in range(1, 11)]
    send(server, [("out/s", "x" * 60_000), *((subjects[number % 10], number) for number in range(100))])
    wait_for_status(server, "connectors/sink", seconds=60, sent=100, dead_lettered=1)
    proxy.lose_responses()
    send(server, [("out/s", 100)])
    consume(cluster, "up", 101)
    server.kill_and_restart()
    messages = consume(cluster, "up", 102)
    assert [int(one.value()) for one in messages if one.key() == b"out/s"] == [*range(0, 101, 10), 100]

    # The sink chooses the same partitions as Kafka's Java client.
    settings = {"bootstrap.servers": cluster, "partitioner": "murmur2", "compression.type": "lz4"}
    producer, chosen = Producer(settings), set()
    for batch in range(3):
        for number in range(batch * 1000, batch * 1000 + 1000):
            key = subjects[number % 10]
            producer.produce("down", str(number), key, on_delivery=lambda _, m: chosen.add((m.key(), m.partition())))
        assert producer.flush(30) == 0
        wait_until(lambda: Api(server).get("connectors/source")["sent"] > 0, "the source delivers", 30)
        server.kill_and_restart()
    assert chosen == {(one.key(), one.partition()) for one in messages}
    wait_for_status(server, "connectors/source", state="running", backlog=0)
    received = first_occurrences(payloads(server, "in"))
    assert sorted(received, key=lambda number: number % 10) == sorted(range(3000), key=lambda number: number % 10)

    # The position is stored.
    server.kill_and_restart()
    assert wait_for_status(server, "connectors/source", state="running", backlog=0)["received"] == 0


@pytest.mark.jvm
def test_kafka_connect_runs_its_file_connectors(configured, tmp_path):
    server = configured(table("stream", name="orders", filters=["orders/#"]) + table("stream", name="lines"))
    source_file, sink_file = tmp_path / "in.txt", tmp_path / "out.txt"
    source_file.write_text("one\ntwo\n")
    strings, plugins = "org.apache.kafka.connect.storage.StringConverter", "org.apache.kafka.connect.file"
    files = {
        "worker": "bootstrap.servers={}:{}\n".format(*server.address("kafka"))
        + f"key.converter={strings}\nvalue.converter={strings}\noffset.storage.file.filename={tmp_path}/offsets\n"
        + f"offset.flush.interval.ms=500\nlisteners=http://{HOST}:{reserve_port()}\nplugin.discovery=service_load\n",
        "source": f"name=source\nconnector.class={plugins}.FileStreamSourceConnector\nfile={source_file}\ntopic=lines\n",
        "sink": f"name=sink\nconnector.class={plugins}.FileStreamSinkConnector\nfile={sink_file}\ntopics=orders\n",
    }
    for name, text in files.items():
        (tmp_path / f"{name}.properties").write_text(text)
    with mqtt.Client(server.address("mqtt")) as client:
        client.publish("orders/eu", "from MQTT", 1)
    paths = [tmp_path / f"{name}.properties" for name in files]
    with running_java(tmp_path / "worker.log", "org.apache.kafka.connect.cli.ConnectStandalone", *paths):
        wait_until(lambda: sink_file.exists() and sink_file.read_text() == "from MQTT\n", "the sink writes", 180)
        wait_until(lambda: payloads(server, "lines") == ["one", "two"], "the source produces", 60)
    assert kcat(server.address("kafka"), "-C", "-t", "lines", "-e", "-q") == "one\ntwo\n"


@pytest.mark.parametrize("broker", [Server, pytest.param(KafkaBroker, marks=pytest.mark.jvm)])
def test_kafka_source_skips_markers_and_aborted_records(configured, tmp_path_factory, broker):
    # The producer compresses only the values that this makes smaller.
    values = [str(number) * 1000 for number in range(5)]
    with contextlib.closing(broker(tmp_path_factory.mktemp("remote"))) as remote:
        librdkafka.new_topic(remote, "down")
        producer = librdkafka.transactional_producer(remote, "down", {"compression.type": "zstd"})
        for value in values:
            librdkafka.commit(producer, "down", value)
            librdkafka.abort(producer, "down", b"aborted")
        server = configured(stream("in") + source(url("kafka", remote.address("kafka")), from_="down", to="in/a"))
        wait_for_status(server, "connectors/source", sent=5, backlog=0)
        assert payloads(server, "in") == values


@pytest.mark.parametrize("restarts", [False, True])
def test_kafka_source_reads_a_topic_that_was_created_again_from_its_start(configured, tmp_path_factory, restarts):
    with contextlib.closing(Server(tmp_path_factory.mktemp("remote"))) as remote:
        librdkafka.new_topic(remote, "down")
        librdkafka.write(remote, "down", b"0", b"1")
        server = configured(stream("in") + source(url("kafka", remote.address("kafka")), from_="down", to="in/a"))
        wait_for_status(server, "connectors/source", sent=2, backlog=0)
        if restarts:
            server.stop()
        admin = AdminClient(librdkafka.settings(remote))
        admin.delete_topics(["down"])["down"].result()
        librdkafka.new_topic(remote, "down")
        librdkafka.write(remote, "down", b"2", b"3", b"4")
        if restarts:
            server.start()
        wait_until(lambda: payloads(server, "in") == list("01234"), "the new records arrive", 30)


@pytest.mark.parametrize(("count", "removed"), [(3, 0), (5, 1)])
def test_kafka_source_reads_a_restored_topic_from_its_start(configured, tmp_path_factory, count, removed):
    copy = tmp_path_factory.mktemp("copy") / "data"
    with contextlib.closing(Server(tmp_path_factory.mktemp("remote"))) as remote:
        librdkafka.new_topic(remote, "down")
        remote.stop()
        shutil.copytree(remote.data, copy)
        remote.start()
        librdkafka.write(remote, "down", b"old", b"old", b"old")
        server = configured(stream("in") + source(url("kafka", remote.address("kafka")), from_="down", to="in/a"))
        wait_for_status(server, "connectors/source", sent=3, backlog=0)
        server.stop()
        remote.stop()
        shutil.rmtree(remote.data)
        shutil.copytree(copy, remote.data)
        remote.start()
        librdkafka.write(remote, "down", *[b"new"] * count)
        admin = AdminClient(librdkafka.settings(remote))
        for deleted in admin.delete_records([TopicPartition("down", 0, removed)]).values():
            deleted.result()
        server.start()
        wait_for_status(server, "connectors/source", sent=count - removed, backlog=0, gaps=removed)
        assert payloads(server, "in") == ["old"] * 3 + ["new"] * (count - removed)


@pytest.mark.parametrize("mechanism", ["PLAIN", "SCRAM-SHA-256", "SCRAM-SHA-512"])
def test_kafka_source_uses_tls_and_credentials(configured, authority, mechanism):
    certificate, key = authority.sign("server", "localhost", "DNS:localhost", "IP:127.0.0.1")
    remote = configured(f'[tls]\ncertificates = ["{certificate}"]\nkeys = ["{key}"]\n' + stream("far"), tls=True)
    send(remote, numbers(0, 1, "far/a"))
    assert Api(remote).request("POST", "setup", {"user": "admin", "password": PASSWORD})[0] == 201
    keys = {"type": "source", "url": url("kafka+tls", remote.tls_address("kafka")), "from_": "far", "to": "in/a"}
    keys |= {"user": "admin", "password": PASSWORD, "ca_file": authority.ca, "sasl_mechanism": mechanism}
    connectors = table("connector", name="good", **keys)
    connectors += table("connector", name="password", **keys | {"password": "wrong-secret"})
    server = configured(stream("in") + connectors)
    wait_for_status(server, "connectors/good", sent=1)
    assert "rejected the user" in wait_for_status(server, "connectors/password", state="retrying")["error"]
