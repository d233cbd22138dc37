"""Kafka's admin tools manage the users, grants and quotas that all protocols share."""

import pytest
from confluent_kafka.admin import AdminClient

from harness.api import Api
from harness.kafka import finish, java, kcat
from harness.probes import MqttProbe, init_admin
from harness.server import Server

pytestmark = pytest.mark.on_shards

ACLS = "org.apache.kafka.tools.AclCommand"
CONFIGS = "org.apache.kafka.tools.ConfigCommand"


@pytest.fixture(scope="module")
def broker(tmp_path_factory):
    directory = tmp_path_factory.mktemp("kafka-admin")
    password = init_admin(directory)
    server = Server(directory)
    server.admin = Api(server, "admin", password)
    login = directory / "admin.properties"
    login.write_text(
        "security.protocol=SASL_PLAINTEXT\nsasl.mechanism=PLAIN\nsasl.jaas.config="
        "org.apache.kafka.common.security.plain.PlainLoginModule required "
        f'username="admin" password="{password}";\n'
    )
    address = "{}:{}".format(*server.address("kafka"))
    server.run = lambda tool, *arguments: finish(
        java(tool, "--bootstrap-server", address, "--command-config", login, *arguments)
    )
    arguments = {"security.protocol": "SASL_PLAINTEXT", "sasl.mechanism": "PLAIN", "bootstrap.servers": address}
    server.client = AdminClient(arguments | {"sasl.username": "admin", "sasl.password": password})
    yield server
    server.close()


def as_user(server, user, password, *arguments, given=None):
    login = ["security.protocol=SASL_PLAINTEXT", "sasl.mechanism=PLAIN"]
    login += [f"sasl.username={user}", f"sasl.password={password}"]
    return kcat(server.address("kafka"), *[word for one in login for word in ("-X", one)], *arguments, given=given)


def test_kafka_tools_create_user_and_manage_acls(broker):
    scram = "SCRAM-SHA-256=[iterations=4096,password=made-by-kafka]"
    broker.run(CONFIGS, "--alter", "--add-config", scram, "--entity-type", "users", "--entity-name", "bob")
    described = broker.run(CONFIGS, "--describe", "--entity-type", "users", "--entity-name", "bob")
    assert "SCRAM-SHA-256=iterations=4096" in described, described

    broker.run(ACLS, "--add", "--allow-principal", "User:bob", "--producer", "--topic", "orders")
    broker.run(
        ACLS, "--add", "--allow-principal", "User:bob", "--operation", "Read", "--topic", "orders.",
        "--resource-pattern-type", "prefixed",
    )  # fmt: skip
    grants = broker.admin.get("users/bob")["grants"]
    assert sorted(grants) == [
        "allow consume stream orders\\.**",
        "allow create stream orders",
        "allow describe stream orders",
        "allow publish stream orders",
    ]
    as_user(broker, "bob", "made-by-kafka", "-P", "-t", "orders", given="1\n")
    with pytest.raises(AssertionError, match="(?i)authoriz"):
        as_user(broker, "bob", "made-by-kafka", "-P", "-t", "others", "-X", "message.timeout.ms=3000", given="1\n")

    listed = broker.run(ACLS, "--list", "--topic", "orders")
    assert "operation=WRITE, permissionType=ALLOW" in listed, listed
    broker.run(
        ACLS, "--remove", "--force", "--allow-principal", "User:bob", "--operation", "Write", "--topic", "orders"
    )
    assert "allow publish stream orders" not in broker.admin.get("users/bob")["grants"]
    with pytest.raises(AssertionError, match="(?i)authoriz"):
        as_user(broker, "bob", "made-by-kafka", "-P", "-t", "orders", "-X", "message.timeout.ms=3000", given="1\n")


def test_user_created_through_kafka_authenticates_over_mqtt(broker):
    scram = "SCRAM-SHA-512=[iterations=4096,password=the-same-one]"
    broker.run(CONFIGS, "--alter", "--add-config", scram, "--entity-type", "users", "--entity-name", "eve")
    assert not MqttProbe(broker.address("mqtt"), "eve", "the-same-one").publish("a")
    status, body = broker.admin.request("PUT", "users/eve", {"grants": ["allow publish subject a"]})
    assert status < 300, body
    assert MqttProbe(broker.address("mqtt"), "eve", "the-same-one").publish("a")


def test_password_change_through_kafka_revokes_old_password_everywhere(broker):
    assert broker.admin.request("PUT", "users/gus", {"grants": ["allow publish subject a"]})[0] < 300
    assert broker.admin.request("PUT", "users/gus/password", {"password": "the old one"})[0] < 300
    assert MqttProbe(broker.address("mqtt"), "gus", "the old one").publish("a")
    scram = "SCRAM-SHA-512=[iterations=4096,password=the-new-one]"
    broker.run(CONFIGS, "--alter", "--add-config", scram, "--entity-type", "users", "--entity-name", "gus")
    assert MqttProbe(broker.address("mqtt"), "gus", "the-new-one").publish("a")
    with pytest.raises(AssertionError):
        MqttProbe(broker.address("mqtt"), "gus", "the old one")
    assert Api(broker, "gus", "the old one").request("GET", "whoami")[0] == 401


def test_administrator_cannot_lock_itself_out(broker):
    with pytest.raises(AssertionError, match="as another administrator"):
        broker.run(ACLS, "--add", "--deny-principal", "User:admin", "--operation", "Alter", "--cluster")
    both = "SCRAM-SHA-256,SCRAM-SHA-512"
    with pytest.raises(AssertionError, match="as another administrator"):
        broker.run(CONFIGS, "--alter", "--delete-config", both, "--entity-type", "users", "--entity-name", "admin")
    assert broker.admin.get("users/admin")["grants"] == []


def test_kafka_client_quotas_map_to_user_quotas(broker):
    user = ["--entity-type", "users", "--entity-name", "flo"]
    status, body = broker.admin.request("PUT", "users/flo", {})
    assert status < 300, body
    assert broker.admin.request("PUT", "quotas/user:flo", {"connections": 5, "bytes_in_per_second": 1000})[0] < 300
    all_users = broker.run(CONFIGS, "--describe", "--entity-type", "users")
    assert "user-principal 'flo' are producer_byte_rate=1000.0" in all_users, all_users

    broker.run(
        CONFIGS, "--alter", "--add-config", "consumer_byte_rate=2000", "--delete-config", "producer_byte_rate", *user
    )
    assert broker.admin.get("quotas/user:flo")["limits"] == {"connections": 5, "bytes_out_per_second": 2000}
    assert "consumer_byte_rate=2000.0" in broker.run(CONFIGS, "--describe", *user)
