"""Logs in to a server through every protocol, and checks the addresses that it advertises.

The arguments are the IP address to test, and an IPv4 address for RocketMQ's gRPC client, which cannot parse IPv6.
"""

import json
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

from harness import amqp, nats, rocketmq
from harness.api import Api

GET_ROUTE = 105

host, ipv4_host = sys.argv[1:]
password = Path("data/initial-admin").read_text().strip()
url_host = f"[{host}]" if ":" in host else host
_, key = Api(SimpleNamespace(host=host, ports={"http": 8088}), "admin", password).request(
    "POST", "users/admin/access-keys"
)
login = {"key": key["access_key"], "secret": key["secret_key"]}

with rocketmq.RemotingClient((host, 9876), **login) as client:
    client.create_topic("remote", 1)
    (broker,) = json.loads(client.request(GET_ROUTE, topic="remote")[1])["brokerDatas"]
    assert broker["brokerAddrs"] == {"0": f"{url_host}:9876"}, broker
with rocketmq.producer((ipv4_host, 8081), "remote", **login) as producer:
    producer.send(rocketmq.message("remote", b"rocketmq"))
with nats.RawClient((host, 4222), **{"user": "admin", "pass": password}) as client:
    assert client.ping().info["host"] == host, client.info
amqp.connect((host, 5672), "admin", password).close()
subprocess.run(
    ["mosquitto_pub", "-h", host, "-u", "admin", "-P", password, *"-q 1 -t remote -m mqtt".split()], check=True
)

# A Kafka client fetches from the advertised address.
sasl = f"-X security.protocol=SASL_PLAINTEXT -X sasl.mechanism=PLAIN -X sasl.username=admin -X sasl.password={password}"
read = subprocess.check_output(f"kcat -b {url_host}:9092 -C -t remote -e -q {sasl}".split(), text=True)
assert read.split() == ["rocketmq", "mqtt"], read
