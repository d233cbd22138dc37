"""A store keeps selling while its uplink is down, and headquarters gets every transaction once.

tills (MQTT)    store/pos/transaction   ->  inventory (NATS), and headquarters (Kafka) through the uplink
shelves (MQTT)  store/shelf/ID/stock    ->  restocking (NATS), which asks the inventory and refills the shelf
headquarters    prices/ITEM             ->  tills, through the uplink
"""

import asyncio
import collections
import contextlib
import json
import time

import confluent_kafka
import paho.mqtt.client as mqtt
from edge import HOST, TIMEOUT_S, check, percentiles, run, say, until

PRICES = {"tea": 350, "rice": 220, "soap": 180}
TILLS = 4
SALES_PER_PERIOD = 60
SHELF_CAPACITY = 15
REFILL_AT = 5


class Device:
    """An MQTT client in the store. `received` has the JSON messages that match its filter, by topic."""

    def __init__(self, site, name, topic_filter):
        self.name, self.received, self.is_subscribed = name, collections.defaultdict(list), False
        self.client = mqtt.Client(mqtt.CallbackAPIVersion.VERSION2, name)
        self.client.on_subscribe = lambda *_: setattr(self, "is_subscribed", True)
        self.client.on_message = lambda _, __, message: self.received[message.topic].append(json.loads(message.payload))
        self.client.connect(HOST, site.ports["mqtt"])
        self.client.subscribe(topic_filter, qos=1)
        self.client.loop_start()

    async def publish(self, topic, value):
        """Returns when the server has stored the message on its disk."""
        sent = self.client.publish(topic, json.dumps(value), qos=1)
        await asyncio.to_thread(sent.wait_for_publish, TIMEOUT_S)


class Store:
    """The tills, the shelves and the two services."""

    def __init__(self, site):
        self.site, self.sales, self.latencies = site, [], []
        self.tills = [Device(site, f"till-{number}", "prices/#") for number in range(TILLS)]
        self.shelves = {item: Device(site, f"shelf-{item}", f"store/shelf/{item}/refill") for item in PRICES}
        self.on_shelf = dict.fromkeys(PRICES, SHELF_CAPACITY)
        # The state of the inventory service.
        self.sold, self.reserved = collections.Counter(), collections.Counter()

    async def open(self):
        inventory, restocking = await self.site.nats(), await self.site.nats()

        async def count_sale(message):
            self.sold[json.loads(message.data)["item"]] += 1

        async def reserve(message):
            self.reserved.update(json.loads(message.data))
            await message.respond(b"reserved")

        async def restock(message):
            item, stock = message.subject.split(".")[2], json.loads(message.data)
            if stock <= REFILL_AT:
                missing = SHELF_CAPACITY - stock
                await restocking.request("inventory.reserve", json.dumps({item: missing}).encode(), TIMEOUT_S)
                await restocking.publish(f"store.shelf.{item}.refill", json.dumps(missing).encode())

        await inventory.subscribe("store.pos.transaction", cb=count_sale)
        await inventory.subscribe("inventory.reserve", cb=reserve)
        await restocking.subscribe("store.shelf.*.stock", cb=restock)
        await asyncio.gather(inventory.flush(), restocking.flush())
        devices = [*self.tills, *self.shelves.values()]
        await until("the devices have subscribed", lambda: all(device.is_subscribed for device in devices))

    async def until_price(self, item, price):
        def is_known():
            return all(till.received[f"prices/{item}"][-1:] == [price] for till in self.tills)

        await until(f"all tills sell {item} for {price}", is_known)

    async def sell(self):
        """Sells one item, and waits for the refill if its shelf runs low."""
        number = len(self.sales)
        till, item = self.tills[number % TILLS], list(PRICES)[number % len(PRICES)]
        sale = {"number": number, "till": till.name, "item": item, "price": till.received[f"prices/{item}"][-1]}
        started = time.time()
        await till.publish("store/pos/transaction", sale)
        self.latencies.append(time.time() - started)
        self.sales.append((sale, int(started * 1000), time.time() * 1000))

        self.on_shelf[item] -= 1
        await self.shelves[item].publish(f"store/shelf/{item}/stock", self.on_shelf[item])
        if self.on_shelf[item] <= REFILL_AT:
            refills = self.shelves[item].received[f"store/shelf/{item}/refill"]
            await until(f"the shelf of {item} is refilled", lambda: refills)
            self.on_shelf[item] += refills.pop()

    async def trade(self):
        for _ in range(SALES_PER_PERIOD):
            await asyncio.gather(self.sell(), asyncio.sleep(0.02))


class Headquarters:
    """A Kafka consumer at the hub."""

    def __init__(self, hub):
        address = f"{HOST}:{hub.ports['kafka']}"
        options = {"bootstrap.servers": address, "group.id": "accounting", "auto.offset.reset": "earliest"}
        self.consumer, self.records = confluent_kafka.Consumer(options), []
        self.consumer.subscribe(["sites"])

    async def read(self, at_least):
        """Reads to the end of the topic, and returns the number of transactions so far."""

        def is_at_end():
            self.records += [record for record in self.consumer.consume(1000, 0.05) if not record.error()]
            _, end = self.consumer.get_watermark_offsets(confluent_kafka.TopicPartition("sites", 0), TIMEOUT_S)
            return len(self.records) >= max(at_least, end)

        await until(f"headquarters has {at_least} transactions", lambda: asyncio.to_thread(is_at_end))
        return len(self.records)

    def close(self):
        self.consumer.close()


async def main(network):
    store, pricing = Store(network.site), (await network.hub.nats()).jetstream(timeout=TIMEOUT_S)
    await store.open()
    for item, price in PRICES.items():
        await pricing.publish(f"prices.{item}", json.dumps(price).encode())
        await store.until_price(item, price)
    say(f"The store opens. Its {TILLS} tills have the prices from headquarters.")

    with contextlib.closing(Headquarters(network.hub)) as headquarters:
        await store.trade()
        say(f"The store has made {len(store.sales)} sales. Kafka has {await headquarters.read(len(store.sales))}.")

        network.uplink.cut()
        say("The uplink is cut. Headquarters lowers the price of tea to 299, which the store cannot know yet.")
        await pricing.publish("prices.tea", b"299")
        await store.trade()
        await network.until_status(state="offline", backlog_records=SALES_PER_PERIOD)
        say(f"The store has made {len(store.sales)} sales. Kafka still has {await headquarters.read(0)}.")
        say(f"The shelves are still refilled, and {SALES_PER_PERIOD} transactions wait on the disk of the store.")

        network.uplink.restore()
        say("The uplink is back.")
        await store.until_price("tea", 299)
        say(f"The tills have the new price. Kafka has {await headquarters.read(len(store.sales))} transactions.")
        await store.trade()
        await network.until_status(backlog_records=0)
        say(f"The store closes after {len(store.sales)} sales. Kafka has {await headquarters.read(len(store.sales))}.")

    say(f"Time until a till's transaction is stored: {percentiles(store.latencies)}.")
    sales, records = [sale for sale, _, _ in store.sales], headquarters.records
    check("Headquarters has read every transaction once and in order.", [json.loads(r.value()) for r in records], sales)
    in_time = [start <= record.timestamp()[1] <= end for record, (_, start, end) in zip(records, store.sales)]
    check("Each Kafka record has the time of the sale, not of the upload.", all(in_time))
    each = len(sales) // len(PRICES)
    tea = [sale["price"] for sale in sales if sale["item"] == "tea"]
    check("The new price has applied since the uplink came back.", tea, [350] * (each * 2 // 3) + [299] * (each // 3))
    await until("the inventory is up to date", lambda: store.sold.total() >= len(sales))
    check("The inventory has counted every sale.", dict(store.sold), dict.fromkeys(PRICES, each))
    check("Restocking has replaced every item that was sold.", store.reserved, store.sold)


if __name__ == "__main__":
    run(main)
