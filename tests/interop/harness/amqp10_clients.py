"""Runs the programs that use the AMQP 1.0 clients for Java, Go, Python and JavaScript."""

import os
import subprocess
import sys

from .kafka import JVM_OPTIONS, cache
from .paths import CLIENTS
from .waiting import TIMEOUT

JAVA = ["java", *JVM_OPTIONS, "-cp", cache() / "peers/amqp10-java/*"]
PROGRAMS = {
    "jms": [*JAVA, CLIENTS / "amqp10/Jms.java"],
    "java": [*JAVA, CLIENTS / "amqp10/Orders.java"],
    "go": [cache() / "bin/amqp10-go"],
    "python": [sys.executable, CLIENTS / "amqp10/orders.py"],
    "rhea": ["node", CLIENTS / "node/amqp10.js"],
}
# The results that JMS requires. tests/rabbitmq/test_jms.py checks them against ActiveMQ Artemis.
JMS_RESULTS = {
    "queue": "[a, nothing]",
    "plain-name": "[a, nothing]",
    "temporary-queue": "answer",
    "topic": "[a, b, b]",
    "transaction": "[final, final, true, later]",
    "durable-subscription": "[kept, new]",
    "shared-subscription": "[a, b, c]",
    "delivery-delay": "[a, delayed]",
    "selector": "b",
    "browser": "[a, a]",
    "temporary-topic": "answer",
    "shared-durable-subscription": "kept",
    "changed-subscription": "new",
    "message-types": "[7, 4, 1.5, c, object, true]",
    "redelivery": "counted",
    "no-local": "nothing",
}


def run(program, address, *arguments, login="guest:guest@"):
    """Returns the lines that a program prints."""
    done = subprocess.run(
        [*PROGRAMS[program], "amqp://{}{}:{}".format(login, *address), *arguments],
        env=os.environ | {"NODE_PATH": str(cache() / "npm/node_modules")},
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=(18 if program == "jms" else 4) * TIMEOUT,
    )
    assert done.returncode == 0, done.stdout + done.stderr[-4000:]
    return done.stdout.splitlines()


def run_jms(address, queue, topic_prefix=""):
    """Returns the result of each use of JMS. The queue must exist, and its name starts all other names."""
    return dict(line.split(": ", 1) for line in run("jms", address, queue, f"{topic_prefix}{queue}.", login=""))
