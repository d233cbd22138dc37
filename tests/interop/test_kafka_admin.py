"""Kafka's admin tools manage the users, grants and quotas that all protocols share."""

import pytest
from confluent_kafka.admin import AdminClient

from harness.api import Api
from harness.kafka import finish, java, kcat
from harness.probes import MqttProbe, init_admin
from harness.server import Server

ACLS = "org.apache.kafka.tools.AclCommand"
CONFIGS = "kafka.admin.ConfigCommand"


@pytest.fixture(scope="module")
def world(tmp_path_factory):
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
    address = "%s:%d" % server.address("kafka")
    server.run = lambda tool, *words: finish(
        java(tool, "--bootstrap-server", address, "--command-config", login, *words)
    )
    words = {"security.protocol": "SASL_PLAINTEXT", "sasl.mechanism": "PLAIN", "bootstrap.servers": address}
    server.client = AdminClient(words | {"sasl.username": "admin", "sasl.password": password})
    yield server
    server.close()


def as_user(server, user, password, *words, given=None):
    login = ["security.protocol=SASL_PLAINTEXT", "sasl.mechanism=PLAIN"]
    login += [f"sasl.username={user}", f"sasl.password={password}"]
    return kcat(server.address("kafka"), *[word for one in login for word in ("-X", one)], *words, given=given)


def test_kafka_tools_create_user_and_manage_acls(world):
    scram = "SCRAM-SHA-256=[iterations=4096,password=made-by-kafka]"
    world.run(CONFIGS, "--alter", "--add-config", scram, "--entity-type", "users", "--entity-name", "bob")
    described = world.run(CONFIGS, "--describe", "--entity-type", "users", "--entity-name", "bob")
    assert "SCRAM-SHA-256=iterations=4096" in described, described

    world.run(ACLS, "--add", "--allow-principal", "User:bob", "--producer", "--topic", "orders")
    world.run(
        ACLS, "--add", "--allow-principal", "User:bob", "--operation", "Read", "--topic", "orders.",
        "--resource-pattern-type", "prefixed",
    )  # fmt: skip
    grants = world.admin.get("users/bob")["grants"]
    assert sorted(grants) == [
        "allow consume stream orders\\.**",
        "allow create stream orders",
        "allow describe stream orders",
        "allow publish stream orders",
    ]
    as_user(world, "bob", "made-by-kafka", "-P", "-t", "orders", given="1\n")
    with pytest.raises(AssertionError, match="(?i)authoriz"):
        as_user(world, "bob", "made-by-kafka", "-P", "-t", "others", "-X", "message.timeout.ms=3000", given="1\n")

    listed = world.run(ACLS, "--list", "--topic", "orders")
    assert "operation=WRITE, permissionType=ALLOW" in listed, listed
    world.run(ACLS, "--remove", "--force", "--allow-principal", "User:bob", "--operation", "Write", "--topic", "orders")
    assert "allow publish stream orders" not in world.admin.get("users/bob")["grants"]
    with pytest.raises(AssertionError, match="(?i)authoriz"):
        as_user(world, "bob", "made-by-kafka", "-P", "-t", "orders", "-X", "message.timeout.ms=3000", given="1\n")


def test_user_created_through_kafka_authenticates_over_mqtt(world):
    scram = "SCRAM-SHA-512=[iterations=4096,password=the-same-one]"
    world.run(CONFIGS, "--alter", "--add-config", scram, "--entity-type", "users", "--entity-name", "eve")
    assert not MqttProbe(world.address("mqtt"), "eve", "the-same-one").publish("a")
    status, body = world.admin.ask("PUT", "users/eve", {"grants": ["allow publish subject a"]})
    assert status < 300, body
    assert MqttProbe(world.address("mqtt"), "eve", "the-same-one").publish("a")


def test_password_change_through_kafka_revokes_old_password_everywhere(world):
    assert world.admin.ask("PUT", "users/gus", {"grants": ["allow publish subject a"]})[0] < 300
    assert world.admin.ask("PUT", "users/gus/password", {"password": "the old one"})[0] < 300
    assert MqttProbe(world.address("mqtt"), "gus", "the old one").publish("a")
    scram = "SCRAM-SHA-512=[iterations=4096,password=the-new-one]"
    world.run(CONFIGS, "--alter", "--add-config", scram, "--entity-type", "users", "--entity-name", "gus")
    assert MqttProbe(world.address("mqtt"), "gus", "the-new-one").publish("a")
    with pytest.raises(AssertionError):
        MqttProbe(world.address("mqtt"), "gus", "the old one")
    assert Api(world, "gus", "the old one").ask("GET", "whoami")[0] == 401


def test_administrator_cannot_lock_itself_out(world):
    with pytest.raises(AssertionError, match="as another administrator"):
        world.run(ACLS, "--add", "--deny-principal", "User:admin", "--operation", "Alter", "--cluster")
    both = "SCRAM-SHA-256,SCRAM-SHA-512"
    with pytest.raises(AssertionError, match="as another administrator"):
        world.run(CONFIGS, "--alter", "--delete-config", both, "--entity-type", "users", "--entity-name", "admin")
    assert world.admin.get("users/admin")["grants"] == []


def test_kafka_client_quotas_map_to_user_quotas(world):
    user = ["--entity-type", "users", "--entity-name", "flo"]
    status, body = world.admin.ask("PUT", "users/flo", {})
    assert status < 300, body
    assert world.admin.ask("PUT", "quotas/user:flo", {"connections": 5, "bytes_in": 1000})[0] < 300
    everyone = world.run(CONFIGS, "--describe", "--entity-type", "users")
    assert "user-principal 'flo' are producer_byte_rate=1000.0" in everyone, everyone

    world.run(CONFIGS, "--alter", "--add-config", "consumer_byte_rate=2000", "--delete-config", "producer_byte_rate", *user)
    assert world.admin.get("quotas/user:flo")["limits"] == {"connections": 5, "bytes_out": 2000}
    assert "consumer_byte_rate=2000.0" in world.run(CONFIGS, "--describe", *user)
