"""Fills a server with the data of a small factory and web shop, and keeps clients of all protocols busy.

python3 demo.py --password PASSWORD_OF_ADMIN [--http 8088 --mqtt 1883 --kafka 9092 --nats 4222 --amqp 5672
    --rocketmq 8081]
"""

import argparse
import asyncio
import base64
import itertools
import json
import math
import random
import threading
import time
import urllib.request

import confluent_kafka
import nats
import paho.mqtt.client as paho
import pika
import rocketmq

HOST = "127.0.0.1"
PORTS = {"http": 8088, "mqtt": 1883, "kafka": 9092, "nats": 4222, "amqp": 5672, "rocketmq": 8081}
PASSWORD = "password of the demo"
TICK_S = 0.2
DAY_MS = 86_400_000
MACHINES = [(line, kind) for line in ("line1", "line2", "line3") for kind in ("oven", "press", "robot")]
REGIONS = ("eu", "us", "apac")

ROLES = {
    "devices": ["allow publish,consume subject factory/**", "deny publish subject factory/*/commands/**"],
    "services": [
        f"allow all {kind} **" for kind in ("subject", "stream", "queue", "exchange", "group", "mailbox", "agent")
    ],
    "operators": ["allow consume subject **", "allow describe admin **"],
}
USERS = {"gateway": "devices", "shop": "services", "ada": "operators", "wei": "operators"}
RESOURCES = [
    ("/streams/telemetry", {"filters": ["factory/#"], "partitions": 3, "settings": {"max_age_ms": 7 * DAY_MS}}),
    ("/streams/orders", {"filters": ["orders/#"], "partitions": 4, "settings": {"max_age_ms": 30 * DAY_MS}}),
    ("/streams/clicks", {"partitions": 2, "durability": "async", "settings": {"max_age_ms": DAY_MS}}),
    ("/streams/stock", {"partitions": 1, "settings": {"max_age_ms": 7 * DAY_MS}}),
    ("/queues/payments.dead", {}),
    ("/queues/payments", {"dead_letter_queue": "payments.dead"}),
    ("/queues/shipping", {"max_messages": 100_000}),
    ("/queues/emails", {"message_ttl_ms": DAY_MS}),
    ("/buckets/firmware", {"max_bytes": 2**30}),
    ("/buckets/invoices", {"max_age_ms": 365 * DAY_MS}),
    ("/buckets/firmware/objects/oven-2.4.json?description=Current%20release", {"image": "0" * 90_000}),
    ("/buckets/firmware/objects/press-1.9.json", {"image": "0" * 40_000}),
    ("/kv/settings", {"history": 5}),
    ("/kv/carts", {"max_age_ms": DAY_MS, "memory": True}),
    ("/kv/settings/keys/line1.oven", {"value": {"text": '{"target":210,"mode":"eco"}'}}),
    ("/kv/settings/keys/line2.press", {"value": {"text": '{"pressure":85,"cycle_ms":1200}'}}),
    ("/kv/settings/keys/features.checkout-v2", {"value": {"text": "true"}}),
    ("/kv/settings/keys/line1.oven", {"value": {"text": '{"target":225,"mode":"normal"}'}}),
    ("/tenants/staging", None),
    ("/tenants/partner-acme", None),
    ("/quotas/role:devices", {"connections": 500, "messages_in_per_second": 1000, "bytes_in_per_second": 2**20}),
    ("/quotas/tenant:staging", {"streams": 20, "stored_bytes": 10 * 2**30}),
    ("/bans/client:press-line7", {"reason": "Reconnects in a loop since firmware 2.4", "expires_in": 86_400}),
    ("/bans/address:203.0.113.0%2F24", {"reason": "Password guessing"}),
]
INVOICE_FIELDS = [{"name": "id", "type": "long"}, {"name": "currency", "type": "string", "default": "EUR"}]
ARTICLE_STEPS = [
    {"name": "sources", "tool": "web_search"},
    {"name": "audience", "ask": "Who will read the article?", "after": []},
    {"name": "glossary", "agent": "writer", "after": [], "when": [{"value": "user.language", "not_equals": "en"}]},
    {"name": "draft", "capability": "draft", "after": ["sources", "audience"]},
    {"name": "translate", "capability": "translate", "after": ["draft", "glossary"]},
    {"name": "review", "ask": "Publish this article?"},
]
AGENT_RESOURCES = [
    ("/mailboxes", {"name": "support.inbox", "description": "Questions of customers", "public": True}),
    ("/mailboxes/support.inbox/messages", {"value": {"text": "Where is order 48207?"}}),
    ("/mailboxes/support.inbox/messages", {"value": {"text": "I was charged twice."}, "priority": "urgent"}),
    ("/agents", {"name": "writer", "description": "Writes articles", "capabilities": ["draft", "translate"]}),
    ("/agent-tools", {"name": "web_search", "description": "Searches the web"}),
    ("/agent-workflows", {"name": "article", "description": "Writes and reviews an article", "steps": ARTICLE_STEPS}),
    ("/agent-workflows/article/runs", {"input": {"topic": "bees", "language": "en"}}),
]


def administer(options):
    """Creates the users and the resources, and returns the access key of the shop."""
    authorization = "Basic " + base64.b64encode(f"admin:{options.password}".encode()).decode()

    def call(method, path, body=None):
        headers = {"Authorization": authorization, "Content-Type": "application/json"}
        data = None if body is None else json.dumps(body).encode()
        request = urllib.request.Request(f"http://{HOST}:{options.http}/api/v1{path}", data, headers, method=method)
        return urllib.request.urlopen(request).read()

    call("POST", "/tokens", {"name": "prometheus"})
    token = json.loads(call("POST", "/tokens", {"name": "deployment", "expires_in": 90 * 86_400}))["token"]
    authorization = f"Bearer {token}"
    for name, grants in ROLES.items():
        call("PUT", f"/roles/{name}", {"grants": grants})
    for name, role in USERS.items():
        call("PUT", f"/users/{name}", {"roles": [role]})
    for name in ("gateway", "shop"):
        call("PUT", f"/users/{name}/password", {"password": PASSWORD})
    for path, body in RESOURCES:
        call("PUT", path, body)
    for path, body in AGENT_RESOURCES:
        call("POST", path, body)
    for count in (1, 2):
        schema = json.dumps({"type": "record", "name": "Invoice", "fields": INVOICE_FIELDS[:count]})
        call("POST", "/schemas/invoices-value", {"format": "AVRO", "schema": schema})
    for queue, subjects in (("payments", "orders/#"), ("shipping", "orders/eu"), ("emails", "shop/signups")):
        call("POST", "/bindings", {"queue": queue, "filter": subjects})
    call("PATCH", "/config", {"kafka.default_partitions": "3"})
    call("PATCH", "/config", {"limits.max_connections": "15000", "limits.max_message_bytes": "4MiB"})
    return json.loads(call("POST", "/users/shop/access-keys"))


def mqtt_client(options, name, user, subscription=None):
    client = paho.Client(paho.CallbackAPIVersion.VERSION2, name, clean_session=subscription is None)
    client.username_pw_set(user, PASSWORD)
    client.connect(HOST, options.mqtt)
    if subscription:
        client.subscribe(subscription, qos=1)
    client.loop_start()
    return client


def wave(period_s, phase=0):
    """Returns a value between 0 and 1 that changes slowly."""
    return (1 + math.sin(time.time() * math.tau / period_s + phase)) / 2


class Factory:
    """Machines that publish through MQTT, a dashboard that subscribes, and a tablet that is offline."""

    def __init__(self, options):
        self.machines = {
            f"factory/{line}/{kind}": mqtt_client(options, f"{kind}-{line}", "gateway") for line, kind in MACHINES
        }
        self.dashboard = mqtt_client(options, "control-room", "gateway", "factory/#")
        tablet = mqtt_client(options, "maintenance-tablet", "gateway", "factory/line2/#")
        for line, state in (("line1", "running"), ("line2", "running"), ("line3", "maintenance")):
            tablet.publish(f"factory/{line}/state", state, qos=1, retain=True).wait_for_publish()
        # The role denies this message, which gives the audit log a denied request.
        tablet.publish("factory/line1/commands/stop", "now", qos=1).wait_for_publish()
        tablet.disconnect()

    def tick(self):
        for phase, (topic, client) in enumerate(self.machines.items()):
            celsius = round(176 + 8 * wave(7, phase) + random.random(), 1)
            reading = {"celsius": celsius, "rpm": random.randint(1380, 1460), "door": "closed"}
            client.publish(topic, json.dumps(reading), qos=1)


class Analytics:
    """A Kafka producer of clicks, a consumer group that keeps up, and a group that has stopped."""

    def __init__(self, options):
        self.settings = {
            "bootstrap.servers": f"{HOST}:{options.kafka}",
            "security.protocol": "SASL_PLAINTEXT",
            "sasl.mechanism": "PLAIN",
            "sasl.username": "shop",
            "sasl.password": PASSWORD,
        }
        self.producer = confluent_kafka.Producer(self.settings | {"client.id": "web-frontend"})
        self.consumer = self.group("analytics")
        self.consumer.subscribe(["telemetry", "orders", "clicks"])

    def group(self, name):
        settings = {"group.id": name, "client.id": name, "auto.commit.interval.ms": 1000}
        return confluent_kafka.Consumer(self.settings | settings)

    def commit_stopped_group(self):
        consumer = self.group("nightly-export")
        offsets = [
            confluent_kafka.TopicPartition(topic, partition, end * 2 // 3)
            for topic, partitions in (("orders", 4), ("clicks", 2))
            for partition in range(partitions)
            for _, end in [consumer.get_watermark_offsets(confluent_kafka.TopicPartition(topic, partition))]
        ]
        consumer.commit(offsets=offsets, asynchronous=False)
        consumer.close()

    def tick(self):
        for _ in range(int(20 + 14 * wave(37) + 5 * random.random())):
            click = {"page": random.choice(("/", "/cart", "/search")), "ms": random.randint(20, 400)}
            self.producer.produce("clicks", json.dumps(click), key=f"visitor-{random.randrange(500)}")
        self.producer.poll(0)
        self.consumer.consume(1000, 0)


class Shop:
    """An AMQP service that publishes orders and processes their payments, of which some fail."""

    def __init__(self, options):
        credentials = pika.PlainCredentials("shop", PASSWORD)
        properties = {"connection_name": "order-service"}
        parameters = pika.ConnectionParameters(HOST, options.amqp, "/", credentials, client_properties=properties)
        self.connection = pika.BlockingConnection(parameters)
        self.channel = self.connection.channel()
        self.numbers = itertools.count(48_201)
        self.channel.exchange_declare("notifications", "fanout", durable=True)
        self.channel.queue_bind("emails", "notifications")
        self.channel.basic_consume("payments", self.charge)

    def charge(self, channel, delivery, _properties, _body):
        if delivery.delivery_tag % 7 == 0 and delivery.delivery_tag < 60:
            channel.basic_reject(delivery.delivery_tag, requeue=False)
        else:
            channel.basic_ack(delivery.delivery_tag)

    def tick(self):
        properties = pika.BasicProperties("application/json", delivery_mode=2, headers={"source": "checkout"})
        for _ in range(int(4 + 4 * wave(23) + 2 * random.random())):
            order = {"order": next(self.numbers), "total": round(random.uniform(9, 240), 2), "currency": "EUR"}
            self.channel.basic_publish("amq.topic", f"orders.{random.choice(REGIONS)}", json.dumps(order), properties)
        self.connection.process_data_events()


class Warehouse:
    """A RocketMQ producer of stock changes, and a consumer group that follows them."""

    def __init__(self, options, key):
        credentials = rocketmq.Credentials(key["access_key"], key["secret_key"])
        configuration = rocketmq.ClientConfiguration(f"{HOST}:{options.rocketmq}", credentials)
        self.producer = rocketmq.Producer(configuration, ["stock"])
        self.producer.startup()
        self.consumer = rocketmq.SimpleConsumer(configuration, "purchasing", {"stock": rocketmq.FilterExpression()})
        self.consumer.startup()
        threading.Thread(target=self.consume, daemon=True).start()

    def consume(self):
        while True:
            for message in self.consumer.receive(32, 30) or ():
                self.consumer.ack(message)

    def tick(self):
        for _ in range(int(5 + 5 * wave(29) + 2 * random.random())):
            change = {"article": random.randrange(1000, 1200), "change": -random.randint(1, 3)}
            message = rocketmq.Message()
            message.topic, message.tag, message.body = "stock", "picked", json.dumps(change).encode()
            self.producer.send_async(message)


async def complete_agent_run(client):
    """Registers an agent, and answers the only task of a workflow run as that agent."""

    async def request(subject, body):
        reply = json.loads((await client.request(subject, json.dumps(body).encode(), timeout=10)).data)
        assert not reply.get("error"), reply
        return reply

    agent = {"name": "researcher", "description": "Collects facts", "capabilities": ["search"], "max_concurrency": 4}
    await request("$mq9.AI.API.AGENT.REGISTER", agent)
    await request("$mq9.AI.API.PIPELINE.CREATE", {"name": "summary", "steps": [{"agent": "researcher"}]})
    await request("$mq9.AI.API.PIPELINE.RUN.summary", {"input": "bees", "wait": False})
    fetch = {"deliver": "earliest", "config": {"max_wait_ms": 5000}}
    [message] = (await request("$mq9.AI.MSG.FETCH.agent.researcher", fetch))["messages"]
    task = json.loads(base64.b64decode(message["payload"]))
    await request(task["reply_to"], {"output": {"facts": ["Bees dance to share directions."]}})


async def run(options):
    warehouse = Warehouse(options, administer(options))
    factory, analytics, shop = Factory(options), Analytics(options), Shop(options)
    fleet = await nats.connect(f"nats://{HOST}:{options.nats}", user="shop", password=PASSWORD, name="fleet-tracker")

    async def ignore(_message):
        pass

    for subjects in ("fleet.>", "orders.*"):
        await fleet.subscribe(subjects, cb=ignore)
    for name in ("invoicing", "fraud-check"):
        await fleet.jetstream().add_consumer("orders:0", durable_name=name)
    await complete_agent_run(fleet)
    for tick in itertools.count():
        for service in (factory, analytics, shop, warehouse):
            service.tick()
        for truck in range(int(12 + 8 * wave(51))):
            position = {"lat": round(52.3 + random.random(), 4), "lon": round(4.8 + random.random(), 4)}
            await fleet.publish(f"fleet.truck{truck}.position", json.dumps(position).encode())
        if tick == 10:
            analytics.commit_stopped_group()
            print("The demo is running.", flush=True)
        await asyncio.sleep(TICK_S - time.time() % TICK_S)


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--password", required=True)
    for name, port in PORTS.items():
        parser.add_argument(f"--{name}", type=int, default=port)
    asyncio.run(run(parser.parse_args()))


if __name__ == "__main__":
    main()
