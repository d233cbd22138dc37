"""Loads whose clients send the same bytes in every run, so that the server's instructions can be compared.

Each load is a generator. One step sends a burst of messages, verifies the responses and yields the number of messages.
"""

import itertools
import socket
import struct
import time

from harness import amqp, kafka
from harness.mqtt_packets import packet, text

from .bursts import RequestClient
from .callgrind import PASSWORD

BURST, PAYLOAD = 200, b"x" * 128
# Kafka's producer sends batches of up to 16 KiB, and has five requests in flight.
KAFKA_BATCH, KAFKA_IN_FLIGHT = 100, 5
# The name of the topic, the stream, the consumer and the queue.
NAME = "jobs"


def tuned(sock):
    sock.settimeout(120)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return sock


def connect(server, protocol):
    return tuned(socket.create_connection(server.address(protocol)))


def receive(sock, size):
    data = b""
    while len(data) < size:
        data += (chunk := sock.recv(size - len(data)))
        assert chunk, "the server closed the connection"
    return data


def bursts_of_subjects(count):
    """Yields the subjects of each burst. They have the same length, and `count` of them are used in turn."""
    subjects = itertools.cycle(b"plant.line.%04d" % number for number in range(count))
    while True:
        yield list(itertools.islice(subjects, BURST))


def nats_client(server, commands=""):
    sock = connect(server, "nats")
    login = f',"user":"{server.user}","pass":"{PASSWORD}"' if server.user else ""
    sock.sendall(f'CONNECT {{"verbose":false{login}}}\r\n{commands}PING\r\n'.encode())
    assert b"PONG\r\n" in sock.makefile("rb", buffering=0), "the server closed the connection"
    return sock


def nats(server, subjects=1):
    subscriber = nats_client(server, f"SUB plant.line.{'*' if subjects > 1 else '0000'} 1\r\n")
    publisher = nats_client(server)
    for burst in bursts_of_subjects(subjects):
        publisher.sendall(b"".join(b"PUB %s 128\r\n%s\r\n" % (subject, PAYLOAD) for subject in burst))
        expected = b"".join(b"MSG %s 1 128\r\n%s\r\n" % (subject, PAYLOAD) for subject in burst)
        assert receive(subscriber, len(expected)) == expected
        yield BURST


def mqtt_client(server, name):
    sock = connect(server, "mqtt")
    flags, login = (0xC2, text(server.user) + text(PASSWORD)) if server.user else (0x02, b"")
    sock.sendall(packet(0x10, text("MQTT") + bytes([4, flags, 0, 0]) + text(name) + login))
    assert receive(sock, 4) == b"\x20\2\0\0"
    return sock


def mqtt(server, qos, subjects=1):
    subscriber, publisher = mqtt_client(server, "subscriber"), mqtt_client(server, "publisher")
    subscriber.sendall(packet(0x82, b"\0\1" + text(f"plant/line/{'+' if subjects > 1 else '0000'}") + bytes([qos])))
    assert receive(subscriber, 5)[-1] == qos
    ids = [struct.pack(">H", number + 1) * qos for number in range(BURST)]
    for burst in bursts_of_subjects(subjects):
        topics = [text(subject.replace(b".", b"/")) for subject in burst]
        packets = [packet(0x30 | qos << 1, topic + packet_id + PAYLOAD) for topic, packet_id in zip(topics, ids)]
        publisher.sendall(b"".join(packets))
        size, left = len(packets[0]), BURST
        while left:
            data = subscriber.recv(left * size)
            data += receive(subscriber, -len(data) % size)
            assert data.endswith(PAYLOAD)
            left -= len(data) // size
            if qos:
                id_starts = range(size - len(PAYLOAD) - 2, len(data), size)
                subscriber.sendall(b"".join(b"\x40\2" + data[at : at + 2] for at in id_starts))
        if qos:
            assert receive(publisher, 4 * BURST) == b"".join(b"\x40\2" + packet_id for packet_id in ids)
        yield BURST


def mqtt_qos2(server):
    """Both clients complete the handshake of QoS 2 for each message."""
    subscriber, publisher = mqtt_client(server, "subscriber"), mqtt_client(server, "publisher")
    topic = text("plant/line/0000")
    subscriber.sendall(packet(0x82, b"\0\1" + topic + b"\2"))
    assert receive(subscriber, 5)[-1] == 2
    ids = [struct.pack(">H", number + 1) for number in range(BURST)]
    packets = [packet(0x34, topic + packet_id + PAYLOAD) for packet_id in ids]
    size = len(packets[0])
    pubrec, pubrel, pubcomp = b"\x50\2", b"\x62\2", b"\x70\2"
    while True:
        publisher.sendall(b"".join(packets))
        assert receive(publisher, 4 * BURST) == b"".join(pubrec + packet_id for packet_id in ids)
        publisher.sendall(b"".join(pubrel + packet_id for packet_id in ids))

        # The subscriber gets PUBLISH and PUBREL packets in any mix.
        released, data = 0, b""
        while released < BURST:
            data += (chunk := subscriber.recv(1 << 16))
            assert chunk, "the server closed the connection"
            answers, at = [], 0
            while at < len(data) and (end := at + (size if data[at] == 0x34 else 4)) <= len(data):
                if data[at] == 0x34:
                    answers.append(pubrec + data[end - len(PAYLOAD) - 2 : end - len(PAYLOAD)])
                else:
                    assert data[at : at + 2] == pubrel
                    answers.append(pubcomp + data[at + 2 : end])
                    released += 1
                at = end
            data = data[at:]
            subscriber.sendall(b"".join(answers))
        assert receive(publisher, 4 * BURST) == b"".join(pubcomp + packet_id for packet_id in ids)
        yield BURST


def kafka_produce(server):
    """An idempotent producer with `acks=all`."""
    client = kafka.RawClient(server.address("kafka"))
    tuned(client.socket)
    kafka.create_topic(client, NAME)
    producer = client.call("InitProducerId", 1, transactional_id=None, transaction_timeout_ms=60_000)
    sequences, records = itertools.count(0, KAFKA_BATCH), [(None, PAYLOAD, [])] * KAFKA_BATCH
    while True:
        requests, now = [], time.time_ns() // 10**6
        for sequence in itertools.islice(sequences, KAFKA_IN_FLIGHT):
            batch = kafka.batch(records, "none", producer.producer_id, producer.producer_epoch, sequence, timestamp=now)
            fields = {"acks": -1, "timeout_ms": 60_000, "topic_data": [kafka.produce_topic(NAME, batch)]}
            requests.append(kafka.REQUESTS["ProduceRequest"](version=8, transactional_id=None, **fields))
            requests[-1].with_header(correlation_id=client.correlation, client_id=NAME)
        client.socket.sendall(b"".join(request.encode(header=True, framed=True) for request in requests))
        for request in requests:
            assert client.receive(request).responses[0].partition_responses[0].error_code == 0
        yield KAFKA_BATCH * KAFKA_IN_FLIGHT


def kafka_fetch(server):
    """A consumer that reads the same 7,000 records repeatedly. They almost fill the default limit of 1 MiB."""
    stored = sum(itertools.islice(kafka_produce(server), 14))
    client = kafka.RawClient(server.address("kafka"))
    tuned(client.socket)
    while True:
        # With fewer fetches, the server's timers would be a noticeable part of the count.
        for _ in range(5):
            assert bytes(kafka.fetch(client, NAME).records).count(PAYLOAD) == stored
        yield 5 * stored


def jetstream(server):
    """A publisher that gets acknowledgements, and a durable pull consumer that acknowledges each message."""
    publisher, consumer = RequestClient(server, "publisher"), RequestClient(server, "consumer")
    for client in (publisher, consumer):
        tuned(client.socket)
    publisher.call(f"$JS.API.STREAM.CREATE.{NAME}", {"name": NAME})
    config = {"durable_name": NAME, "ack_policy": "explicit"}
    publisher.call(f"$JS.API.CONSUMER.CREATE.{NAME}.{NAME}", {"stream_name": NAME, "config": config})
    # The client libraries give each request its own reply subject.
    publisher.send(b"SUB _INBOX.acks.* 2\r\n")
    frames = (b"PUB %s _INBOX.acks.%06d 128\r\n%s\r\n" % (NAME.encode(), n, PAYLOAD) for n in itertools.count())
    while True:
        publisher.call_all(list(itertools.islice(frames, BURST)))
        consumer.send(consumer.frame(f"$JS.API.CONSUMER.MSG.NEXT.{NAME}.{NAME}", {"batch": BURST}))
        messages = [consumer.message() for _ in range(BURST)]
        assert all(body == PAYLOAD for *_, body in messages)
        consumer.send(b"".join(b"PUB %s 4\r\n+ACK\r\n" % reply for _, _, reply, _, _ in messages)).ping()
        yield BURST


def amqp_queue(server):
    """Persistent messages with confirms in a durable queue, whose consumer acknowledges each message."""

    def call(client, class_id, method_id, arguments):
        tuned(client.socket).sendall(amqp.method(1, class_id, method_id, arguments))
        assert client.method()[:2] == (class_id, method_id + 1)

    publisher, consumer = (amqp.RawClient(server.address("amqp")).handshake().open_channel() for _ in range(2))
    queue, no_arguments = amqp.short(NAME), bytes(4)
    call(publisher, 50, 10, b"\0\0" + queue + b"\2" + no_arguments)  # queue.declare, durable
    call(publisher, 85, 10, b"\0")  # confirm.select
    call(consumer, 60, 20, b"\0\0" + queue + amqp.short("worker") + b"\0" + no_arguments)  # basic.consume
    message = amqp.method(1, 60, 40, b"\0\0" + amqp.short("") + queue + b"\0")  # basic.publish
    message += amqp.frame(2, 1, struct.pack(">HHQHB", 60, 0, len(PAYLOAD), 0x1000, 2)) + amqp.frame(3, 1, PAYLOAD)
    for first in itertools.count(1, BURST):
        publisher.send(message * BURST)
        tags, confirmed = range(first, first + BURST), 0
        while confirmed < tags[-1]:
            *method, arguments = publisher.method()
            assert method == [60, 80]  # basic.ack
            confirmed = int.from_bytes(arguments[:8], "big")
        for _ in tags:
            assert consumer.method()[:2] == (60, 60)  # basic.deliver
            _header, body = consumer.frame(), consumer.frame()
            assert body[2] == PAYLOAD
        consumer.send(b"".join(amqp.method(1, 60, 80, struct.pack(">QB", tag, 0)) for tag in tags))
        yield BURST
