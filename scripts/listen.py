#!/usr/bin/env python3
"""Subscribes to one subject through NATS, AMQP, Kafka and RocketMQ, and prints the messages.

    python3 scripts/listen.py factory.line1.temp

The program exits after one message per protocol, or after 60 seconds. The RocketMQ client creates its topic, which is
a stream that stores the subject from then on.
"""

import asyncio
import sys
import threading
import time

import confluent_kafka
import nats
import pika
import rocketmq

WAIT_S = 60
# print writes the text and the line end separately, so the lines of two threads could mix.
OUTPUT_LOCK = threading.Lock()


def show(protocol, subject, body):
    with OUTPUT_LOCK:
        print(f"{protocol:8} {subject} {body.decode(errors='replace')}", flush=True)


async def through_nats(subject):
    connection = await nats.connect("nats://127.0.0.1:4222")
    got = asyncio.get_running_loop().create_future()

    async def on_message(message):
        if not got.done():
            got.set_result(message)

    await connection.subscribe(subject, cb=on_message)
    await connection.flush()
    message = await asyncio.wait_for(got, WAIT_S)
    show("NATS", message.subject, message.data)
    await connection.close()


def through_amqp(subject):
    got = threading.Event()

    def on_message(_channel, method, _properties, body):
        if not got.is_set():
            show("AMQP", method.routing_key, body)
            got.set()

    with pika.Connection(pika.ConnectionParameters("127.0.0.1")) as connection:
        channel = connection.channel()
        queue = channel.queue_declare("", exclusive=True).method.queue
        channel.queue_bind(queue, "amq.topic", subject)
        channel.basic_consume(queue, on_message, auto_ack=True)
        got.wait(WAIT_S)


def through_kafka(subject):
    started = time.time()
    consumer = confluent_kafka.Consumer(
        {
            "bootstrap.servers": "127.0.0.1:9092",
            "group.id": f"listen-{started}",
            # The first message may create the topic, so refresh metadata often and read from the start.
            "auto.offset.reset": "earliest",
            "topic.metadata.refresh.interval.ms": 500,
        }
    )
    consumer.subscribe([subject])
    while time.time() < started + WAIT_S:
        message = consumer.poll(1)
        if message is None or message.error() is not None:
            continue
        if message.timestamp()[1] >= started * 1000:
            show("Kafka", message.topic(), message.value())
            break
    consumer.close()


def through_rocketmq(subject):
    started = time.time()
    topic = "%SUBJECT%" + subject.replace(".", "%") if "." in subject else subject
    configuration = rocketmq.ClientConfiguration("127.0.0.1:8081", rocketmq.Credentials())
    subscription = {topic: rocketmq.FilterExpression()}
    consumer = rocketmq.SimpleConsumer(configuration, f"listen-{time.time_ns()}", subscription, await_duration=1)
    consumer.startup()
    try:
        while time.time() < started + WAIT_S:
            for message in consumer.receive(32, WAIT_S) or ():
                consumer.ack(message)
                # A new group starts at the oldest message.
                if message.born_timestamp >= started * 1000:
                    show("RocketMQ", message.topic, message.body)
                    return
    finally:
        consumer.shutdown()


def main():
    if len(sys.argv) != 2:
        sys.exit(__doc__)
    subject = sys.argv[1]
    threads = [
        threading.Thread(target=through_amqp, args=(subject,)),
        threading.Thread(target=through_kafka, args=(subject,)),
        threading.Thread(target=through_rocketmq, args=(subject,)),
        threading.Thread(target=lambda: asyncio.run(through_nats(subject))),
    ]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()


if __name__ == "__main__":
    main()
