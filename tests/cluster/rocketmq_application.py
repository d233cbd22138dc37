#!/usr/bin/env python3
"""Sends each line of its input to a RocketMQ topic, and answers with a JSON list of the numbers that have arrived.

    rocketmq_application.py ADDRESS NAME LOGIN_JSON

gRPC keeps its threads for the life of a process, in the network namespace in which they were started. In the process of
pytest, it would connect from the namespace of an earlier test, or from that of the machine.
"""

import json
import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "interop"))
from harness import rocketmq


def main(address, name, login_json):
    login = json.loads(login_json)
    with (
        rocketmq.producer((address, 8081), name, **login) as producer,
        rocketmq.simple_consumer((address, 8081), name, name, **login) as consumer,
    ):
        for line in sys.stdin.buffer:
            producer.send(rocketmq.message(name, line.strip()))
            messages = consumer.receive(32, 15) or []
            for message in messages:
                consumer.ack(message)
            print(json.dumps([int(message.body) for message in messages]), flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
