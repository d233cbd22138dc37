"""Runs each benchmark that has no make target with a small load, so that its published figures can be measured again.

A small load says nothing about the targets. A run may therefore exit with 1, but it must print its last figure.
"""

import re
import shlex
import subprocess
import sys

import pytest

from harness.paths import ROOT
from harness.server import binary

BENCH = ROOT / "bench"
TIMEOUT_S = 900
# The arguments of each program, and a pattern for the last figure that it prints.
RUNS = {
    "cluster/capacity.py": ("--nodes 1 3 --rounds 1 --scale 0.01", r"\| Kafka produce \| \d"),
    "cluster/replication.py": ("--rounds 1 --scale 0.02", r"follower \| JetStream \| \d"),
    "cluster/shards.py": ("--only direct --scale 0.01", r"\| NATS.* \| true \| -?\d"),
    "cluster/standby.py": ("--rate 500 --seconds 2 --rounds 1", r"\| down \| \d"),
    "cluster/transactions.py": ("SERVER --only single cluster --seconds 0.5", r"three nodes \| \d"),
    "edge/metered.py": ("--server SERVER --only idle,readings --seconds 3", r'"flash_bytes_per_reading": \d'),
    "edge/sync.py": ("--server SERVER --systems robustmq --outage 1 --seconds 2 --sites 20", r'"sites".*: \d'),
    "protocols/fleet.py": ("SERVER --devices 200 --wave 100", r"devices got their messages in \d"),
    "protocols/jms_requestors.py": ("SERVER --requestors 50 --rounds 5 --unclaimed 100", r"each requestor \| \d"),
    "protocols/kafka_transactions.py": ("SERVER 5000 --rounds 1 --warm-up 0", r"Share group consumption \| \d"),
    "protocols/mq9.py": ("SERVER 2000", r"missed goals: "),
    "protocols/mqtt.py": ("--only connections --connections 2000 --rounds 1 --print", r"bytes, authenticated \| -?\d"),
    "protocols/rabbitmq.py": ("--only transient --rounds 1 --scale 0.02", r"RabbitMQ.* \| \d"),
    "protocols/rocketmq_cpu.py": ("SERVER --seconds 1 --warm-up 1 --without-apache", r"grpc consume: \d"),
    "resources/authorization_cost.py": ("SERVER 500 --print", r"\| narrow grants \| \d"),
    "resources/dev_server.py": ("SERVER --rounds 1", r"idle memory of dev: \d"),
    "resources/idle_streams.py": ("500", r"after a restart +-?\d"),
    "resources/idle_writes.py": ("SERVER --hours 0.1", r"\d MB a day"),
    "resources/reader_health.py": ("SERVER --sessions 100 --groups 20 --devices 20 --seconds 15", r"counts: \d"),
    "resources/scrape.py": ("100 1000 --print", r"compat=emqx +\d+ series"),
    "resources/state.py": ("SERVER --count 4000 --only retained queue", r"\| queue \| 4,000 \|"),
    "resources/tenant_wait.py": ("SERVER --objects 100 --create-seconds 0.2 --seconds 0.1", r"\| groups \| \d"),
    "resources/transactional_ids.py": ("1000", r"after a crash.*\d"),
    "storage/cold_reads.py": ("--cache-mib 16 cache", r'"second_pass_percent": \d'),
    "storage/engines.py": ("SERVER --seconds 1 --engines memory journal", r"500 KB \| `journal` \| \d"),
    "storage/slow_disk.py": ("--rounds 1 --seconds 0.3 --delays 5 --print", r"\| AMQP confirms.* \| now \| \d"),
    "storage/stored_bytes.py": ("SERVER --only key --scale 0.002", r"missed targets: "),
    "storage/tier.py": ("--data-gb 0.05", r'(?s)"jetstream".*"gets_per_gb": \d'),
}
# This program mounts file systems and counts the packets of its loopback interface.
PREFIXES = {"edge/metered.py": ["unshare", "--net", "--mount"]}


def test_every_program_has_a_target_or_a_short_run():
    callers = (ROOT / "Makefile").read_text() + (ROOT / "scripts/package.sh").read_text()
    programs = {str(path.relative_to(BENCH)) for path in BENCH.rglob("*.py") if path.parent.name != "benchlib"}
    assert {name for name in programs if f"bench/{name}" not in callers} == RUNS.keys()


@pytest.mark.parametrize("program", RUNS)
def test_short_run_prints_its_last_figure(program):
    arguments, last_figure = RUNS[program]
    words = [binary() if word == "SERVER" else word for word in shlex.split(arguments)]
    # `timeout` also ends the servers that the program has started.
    command = ["timeout", str(TIMEOUT_S), *PREFIXES.get(program, []), sys.executable, BENCH / program, *words]
    done = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True)

    print(done.stdout, done.stderr)
    assert done.returncode in (0, 1) and "Traceback" not in done.stderr
    assert re.search(last_figure, done.stdout)
