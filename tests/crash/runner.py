"""Kills the server repeatedly under load and checks the recorded history.

    python runner.py --rounds 200 [--seed N] [--keep DIRECTORY] [--workers N] [--rate F] [--quick F]
                     [--disconnect-rate F] [--only-mqtt] [--amqp10]

Each round applies load for 0.3 to 2 s (much less in quick rounds), sends SIGKILL at a random moment, and restarts
the server with the same directory and ports. The same clients continue, and all logs are read again from their
start. At the end, the runner drains all messages, kills the idle server once more, and reads all logs to their end.
With --disconnect-rate, MQTT clients also drop their connections and take over their own sessions between kills.
"""

import argparse
import os
import random
import shutil
import sys
import tempfile
import time
from dataclasses import dataclass
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parent.parent / "interop"))

import paho.mqtt.client as paho
from confluent_kafka.admin import AdminClient, NewTopic

from check import check, load, report
from harness.config import WORKERS
from harness.server import Server
from harness.waiting import wait_until
from history import History
from load import amqp, jetstream, kafka, mqtt

TOPICS = {"k.idem": 3, "k.once": 2}
GROUP = "readers"
# The Kafka names of the MQTT topics and AMQP routing keys are views of one subject with one partition.
PUBLISHERS = {
    # name: (version, QoS, topic, messages per second)
    "m1": (paho.MQTTv5, 1, "m/one/a", 200),
    "m2": (paho.MQTTv311, 1, "m/one/b", 150),
    "m3": (paho.MQTTv5, 2, "m/two/a", 200),
    "m4": (paho.MQTTv311, 2, "m/two/b", 150),
}
SUBSCRIBERS = {
    # name: (version, filters, QoS, {producer: delivery guarantee})
    "s1": (paho.MQTTv311, ["m/#"], 1, dict.fromkeys(PUBLISHERS, "least")),
    "s2": (paho.MQTTv5, ["m/+/+"], 2, {"m1": "least", "m2": "least", "m3": "once", "m4": "once"}),
    "s3": (paho.MQTTv311, ["m/two/#", "a/topic"], 2, {"m3": "once", "m4": "once", "a1": "least"}),
    "s4": (paho.MQTTv5, ["k/once"], 1, {"k2": "least"}),
}
QUEUES = {"q.topic": ["a.#"], "q.direct": [], "q.mqtt": ["m.one.*", "m.two.a"]}
QUEUE_PRODUCERS = {"q.topic": ["a1"], "q.direct": ["a2"], "q.mqtt": ["m1", "m2", "m3"]}
CONSUMERS = {"c1": "q.topic", "c2": "q.topic", "c3": "q.direct", "c4": "q.mqtt"}
AMQP10_PRODUCERS = {"q.ten": ["a3", "m2"]}
STREAMS = {"JS": "limits", "WORK": "workqueue"}
JETSTREAM_PUBLISHERS = {
    # name: (stream, its log unless consumers remove the records, whether it deduplicates)
    "j1": ("JS", "JS/0", True),
    "j2": ("JS", "JS/0", False),
    "j3": ("WORK", None, True),
}
JETSTREAM_CONSUMERS = {"pull": "JS", "worker": "WORK"}
JETSTREAM_TAKES = {
    name: [producer for producer, (to, _, _) in JETSTREAM_PUBLISHERS.items() if to == stream]
    for name, stream in JETSTREAM_CONSUMERS.items()
}
VIEWS = [topic.replace("/", ".") for _, _, topic, _ in PUBLISHERS.values()]
GROUP_PARTITIONS = [(topic, p) for topic, count in TOPICS.items() for p in range(count)]

LOAD_SECONDS = (0.3, 2.0)
QUICK_SECONDS = (0.01, 0.3)
DRAIN_SECONDS = 30


class ServerDied(AssertionError):
    """The server exited without being killed."""


@dataclass
class Options:
    rounds: int = 20
    seed: int = 0
    workers: int = 0
    rate: float = 1.0
    quick: float = 0.2
    disconnect_rate: float = 0.0
    only_mqtt: bool = False
    amqp10: bool = False
    segment_bytes: str = "1MiB"
    keep: str = ""
    quiet: bool = False


class Run:
    def __init__(self, options):
        self.options = options
        self.rng = random.Random(options.seed)
        self.directory = Path(tempfile.mkdtemp(prefix=f"robust-crash-{options.seed}-"))
        self.history = History(self.directory / "history.jsonl")
        self.loads, self.slowest_restart = [], 0.0
        self.partitions = [(view, 0) for view in VIEWS]
        storage = f'[storage]\nsegment_bytes = "{options.segment_bytes}"\n'
        # INTEROP_ENGINE also writes the [storage] section, and TOML does not allow it twice.
        more = "" if os.environ.get("INTEROP_ENGINE") else storage
        self.server = Server(self.directory, self.workers(), more)

    def workers(self):
        """Returns the number for the next start. It varies, because recovery must not depend on it."""
        return self.options.workers or self.rng.choice([WORKERS] * 6 + [1, 2])

    def print_progress(self, text):
        if not self.options.quiet:
            print(text, flush=True)

    def rng_of(self, name):
        """Returns a separate generator for each client, so that thread scheduling does not affect its sequence."""
        return random.Random(f"{self.options.seed} {name}")

    # Setup.

    def prepare(self):
        address = self.server.address("kafka")
        admin = AdminClient(kafka.config(address))
        for topic, future in admin.create_topics([NewTopic(t, n, 1) for t, n in TOPICS.items()]).items():
            future.result(10)
            self.print_progress(f"topic {topic}")
        self.create_mqtt_loads()
        if not self.options.only_mqtt:
            amqp.declare(self.server.address("amqp"), QUEUES)
            for queue, producers in QUEUE_PRODUCERS.items():
                self.history.add("receiver", r=queue, kind="queue", takes=dict.fromkeys(producers, "least"))
            self.create_other_loads()
            self.create_jetstream_loads()
            self.partitions += [*GROUP_PARTITIONS, ("a.topic", 0), ("JS", 0)]
        if self.options.amqp10:
            self.create_amqp10_loads()
        for each in self.loads:
            each.start()
        ready = [each for each in self.loads if not isinstance(each, (kafka.KafkaProducer, kafka.GroupMember))]
        wait_until(lambda: self.alive() and all(each.connected for each in ready), "all clients are connected", 20)
        wait_until(lambda: all(s.subscribed for s in self.loads if isinstance(s, mqtt.Subscriber)), "subscribed", 20)

    def create_mqtt_loads(self):
        mqtt_at, history, factor = self.server.address("mqtt"), self.history, self.options.rate
        for name, (version, qos, topic, rate) in PUBLISHERS.items():
            rng = self.rng_of(name)
            self.loads.append(mqtt.Publisher(name, history, rng, mqtt_at, version, topic, qos, rate * factor))
        for name, (version, filters, qos, takes) in SUBSCRIBERS.items():
            self.loads.append(mqtt.Subscriber(name, history, self.rng_of(name), mqtt_at, version, filters, qos, takes))
        for each in self.loads:
            each.disconnect_rate = self.options.disconnect_rate

    def create_other_loads(self):
        kafka_at, amqp_at = self.server.address("kafka"), self.server.address("amqp")
        history, factor = self.history, self.options.rate
        for name, topic, rate, idempotent in (("k1", "k.idem", 1_500, True), ("k2", "k.once", 400, False)):
            rng = self.rng_of(name)
            where = topic, TOPICS[topic]
            self.loads.append(kafka.KafkaProducer(name, history, rng, kafka_at, *where, rate * factor, idempotent))
        self.loads.append(kafka.GroupMember(GROUP, history, self.rng_of(GROUP), kafka_at, list(TOPICS)))
        for name, exchange, key, log in (("a1", "amq.topic", "a.topic", "a.topic/0"), ("a2", "", "q.direct", None)):
            rng = self.rng_of(name)
            self.loads.append(amqp.Publisher(name, history, rng, amqp_at, exchange, key, log, 250 * factor))
        for name, queue in CONSUMERS.items():
            self.loads.append(amqp.Consumer(name, history, self.rng_of(name), amqp_at, queue))

    def create_amqp10_loads(self):
        # `make test` does not install Qpid Proton.
        from load import amqp10

        address, history = self.server.address("amqp"), self.history
        ((queue, producers),) = AMQP10_PRODUCERS.items()
        amqp.declare(address, {queue: ["m.one.b"]})
        history.add("receiver", r=queue, kind="queue", takes=dict.fromkeys(producers, "least"))
        self.loads.append(amqp10.Publisher("a3", history, self.rng_of("a3"), address, queue, 250 * self.options.rate))
        self.loads.append(amqp10.Consumer("c5", history, self.rng_of("c5"), address, queue))

    def create_jetstream_loads(self):
        address, history, rate = self.server.address("nats"), self.history, 150 * self.options.rate
        jetstream.declare(address, STREAMS, JETSTREAM_CONSUMERS)
        for name, (stream, log, deduplicates) in JETSTREAM_PUBLISHERS.items():
            rng = self.rng_of(name)
            self.loads.append(jetstream.Publisher(name, history, rng, address, stream, log, rate, deduplicates))
        for name, stream in JETSTREAM_CONSUMERS.items():
            rng = self.rng_of(name)
            self.loads.append(jetstream.Consumer(name, history, rng, address, stream, JETSTREAM_TAKES[name]))
        for name in ("w1", "w2", "w3"):
            self.loads.append(jetstream.KeyWriter(name, history, self.rng_of(name), address))

    # Rounds.

    def alive(self):
        for each in self.loads:
            if each.failure is not None:
                raise AssertionError(f"client {each.name} failed") from each.failure
        if self.server.process.poll() is not None:
            raise ServerDied(f"the server exited unexpectedly with {self.server.process.returncode}")
        return True

    def kill(self, round_number):
        self.alive()
        self.history.add("mark", kind="kill", round=round_number)
        self.server.kill()
        # All replies of the old process must be in the history before the new process starts.
        wait_until(lambda: not any(each.connected for each in self.loads), "all clients saw the kill", 10)

    def restart(self, round_number):
        self.history.add("mark", kind="restart", round=round_number)
        self.server.workers = self.workers()
        begin = time.monotonic()
        self.server.start()
        duration = time.monotonic() - begin
        self.slowest_restart = max(self.slowest_restart, duration)
        return duration

    def wait(self, seconds):
        end = time.monotonic() + seconds
        while time.monotonic() < end:
            self.alive()
            time.sleep(min(0.05, max(0, end - time.monotonic())))

    def one_round(self, number):
        before = self.history.counts.copy()
        begin = time.monotonic()
        quick = number > 1 and self.rng.random() < self.options.quick
        if not quick:
            self.fetch_offsets()
            if number > 1:
                self.read_under_load()
        self.wait(self.rng.uniform(*(QUICK_SECONDS if quick else LOAD_SECONDS)))
        outstanding = self.wait_for_work()
        moment = time.monotonic() - begin
        self.kill(number)
        duration = self.restart(number)
        new = self.history.counts - before
        self.print_progress(
            f"round {number:3}: killed after {moment:5.2f} s with {outstanding:3} in flight, restarted in {duration:4.2f} s;"
            f" acknowledged {new['acked']:5}, unknown {new['unknown']:3}, new records {new['stored']:5},"
            f" delivered {new['delivered']:5}, redelivered {new['redelivered']:4}, commits {new['committed']:3}"
        )

    def fetch_offsets(self):
        if not self.options.only_mqtt:
            kafka.fetch_offsets(self.history, self.server.address("kafka"), GROUP, GROUP_PARTITIONS)

    def read_under_load(self):
        """Reads all logs from their start.

        The load pauses after a while. Otherwise each round of a long run would write more than the one before.
        """
        pause = time.monotonic() + LOAD_SECONDS[1]

        def on_poll():
            if time.monotonic() > pause:
                self.produce(False)

        kafka.read_all(self.history, self.server.address("kafka"), self.partitions, on_poll=on_poll)
        self.produce(True)

    def produce(self, on):
        for each in self.loads:
            if on:
                each.producing.set()
            else:
                each.producing.clear()

    def wait_for_work(self):
        """Waits briefly for a random number of in-flight messages, because a burst ends within milliseconds."""
        minimum = self.rng.randint(0, 60)
        end = time.monotonic() + 0.2
        while self.in_flight() < minimum and time.monotonic() < end:
            pass
        return self.in_flight()

    def in_flight(self):
        return sum(each.pending_count() for each in self.loads if hasattr(each, "pacer"))

    # The final drain.

    def quiesce(self):
        self.produce(False)

        def pending():
            return sum(each.pending_count() for each in self.loads)

        # A timeout does not fail the test here, because the checker reports the missing messages.
        self.wait_for(lambda: pending() == 0, "all replies")
        takes = {name: takes for name, (_, _, _, takes) in SUBSCRIBERS.items()}
        takes |= {} if self.options.only_mqtt else QUEUE_PRODUCERS | JETSTREAM_TAKES
        takes |= AMQP10_PRODUCERS if self.options.amqp10 else {}
        self.wait_for(lambda: not self.history.missing(takes), "all deliveries")
        self.wait_for(lambda: pending() == 0, "all acknowledgements")
        # Leave time for unexpected duplicates to arrive.
        self.wait(1.0)

    def wait_for(self, condition, description):
        """Waits until the condition holds or there has been no progress for DRAIN_SECONDS."""
        seen, end = -1, 0.0
        while not condition():
            self.alive()
            new = self.history.progress()
            if new > seen:
                seen, end = new, time.monotonic() + DRAIN_SECONDS
            if time.monotonic() > end:
                self.print_progress(f"no progress for {DRAIN_SECONDS} s while waiting for {description}")
                return
            time.sleep(0.1)

    def finish(self):
        self.quiesce()
        self.print_progress("drained; killing the idle server once more")
        self.kill(self.options.rounds + 1)
        self.restart(self.options.rounds + 1)
        reconnecting = [each for each in self.loads if not isinstance(each, (kafka.KafkaProducer, kafka.GroupMember))]
        wait_until(lambda: self.alive() and all(each.connected for each in reconnecting), "connected again", 20)
        self.quiesce()
        for each in self.loads:
            if isinstance(each, kafka.GroupMember):
                each.stop()
        self.fetch_offsets()
        if not self.options.only_mqtt:
            jetstream.read_keys(self.history, self.server.address("nats"))
        self.history.add("mark", kind="drained")
        kafka.read_all(self.history, self.server.address("kafka"), self.partitions, final=True)

    def run_all_rounds(self):
        self.prepare()
        # A view exists only after the first message to its subject.
        self.produce(True)
        wait_until(lambda: self.alive() and all(self.history.acked[p] for p in self.producers()), "a first message", 20)
        for number in range(1, self.options.rounds + 1):
            self.one_round(number)
        self.finish()

    def producers(self):
        others = () if self.options.only_mqtt else ("k1", "k2", "a1", "a2", *JETSTREAM_PUBLISHERS)
        return [*PUBLISHERS, *others, *(["a3"] if self.options.amqp10 else [])]

    def close(self):
        for each in self.loads:
            each.stopping.set()
        for each in self.loads:
            each.join(10)
        self.history.close()

    def run(self):
        """Returns the verdict. Raises an exception if the run could not be completed."""
        begin = time.monotonic()
        self.print_progress(f"seed {self.options.seed}, {self.options.rounds} rounds, in {self.directory}")
        try:
            self.run_all_rounds()
        finally:
            self.close()
            if self.server.process.poll() is None:
                self.server.process.kill()
                self.server.process.wait(10)
        verdict = check(load(self.history.path))
        self.print_progress(", ".join(f"{value} {key}" for key, value in verdict.counts.items()))
        self.print_progress(f"slowest restart {self.slowest_restart:.2f} s, {time.monotonic() - begin:.0f} s in total")
        return verdict


def keep(run, options):
    """Copies the files of a failed run to a permanent directory and returns its path."""
    target = Path(options.keep or tempfile.gettempdir()) / f"crash-failed-{options.seed}"
    shutil.rmtree(target, ignore_errors=True)
    shutil.copytree(run.directory, target)
    return target


def crash_test(options):
    """Runs and checks a crash test. A failure lists the first violations and the directory with the run's files."""
    run = Run(options)
    try:
        try:
            verdict = run.run()
        except Exception as error:
            target = keep(run, options)
            tail = "\n".join(run.server.log().splitlines()[-20:])
            partial_report = report(target / "history.jsonl", check(load(target / "history.jsonl")))
            text = f"the run was aborted: {error!r}; kept in {target}, seed {options.seed}"
            raise AssertionError(f"{text}\n{partial_report}\n--- end of the server's log ---\n{tail}") from error
        if not verdict.ok:
            target = keep(run, options)
            raise AssertionError(f"{report(target / 'history.jsonl', verdict)}\nkept in {target}, seed {options.seed}")
        return verdict
    finally:
        shutil.rmtree(run.directory, ignore_errors=True)


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=20)
    parser.add_argument("--seed", type=int, default=random.randrange(1_000_000))
    parser.add_argument("--workers", type=int, default=0, help="I/O workers; 0: four in most rounds")
    parser.add_argument("--rate", type=float, default=1.0, help="multiplier for the message rates")
    parser.add_argument("--quick", type=float, default=0.2, help="share of rounds that end while clients reconnect")
    parser.add_argument("--disconnect-rate", type=float, default=0.0, help="disconnects per second of each MQTT client")
    parser.add_argument("--amqp10", action="store_true", help="add a sender and a receiver of AMQP 1.0")
    parser.add_argument("--only-mqtt", action="store_true", help="run only the MQTT clients")
    parser.add_argument("--segment-bytes", default="1MiB")
    parser.add_argument("--keep", default="", help="directory for the files of a failed run")
    crash_test(Options(**vars(parser.parse_args())))


if __name__ == "__main__":
    main()
