"""Authentication: the initial administrator, and success and failure in each protocol."""

import asyncio
import contextlib
import http.client
import secrets
import stat

import nats
import nkeys
import pika
import pytest
from confluent_kafka import KafkaException
from confluent_kafka.admin import AdminClient

from harness import amqp, kafka, mqtt
from harness.api import Api
from harness.config import render
from harness.server import Server, run_cli
from harness.servers import start_server
from harness.waiting import TIMEOUT

NEVER = '[security]\nanonymous = "never"\n'
TOPICS = "org.apache.kafka.tools.TopicCommand"


def init(directory, *more, given=None):
    """Creates the administrator in the data directory of a `Server` that starts in `directory`."""
    return run_cli("init", "--data-dir", directory / "data", *more, given=given)


@pytest.fixture(scope="module")
def secured(tmp_path_factory):
    """A server that requires authentication. Its `password` attribute is the administrator's password."""
    directory = tmp_path_factory.mktemp("closed")
    assert init(directory).returncode == 0
    server = Server(directory, more=NEVER)
    server.password = (directory / "data" / "initial-admin").read_text().strip()
    yield server
    assert server.process.poll() is None
    assert server.password not in server.log()
    server.close()


def test_init_creates_administrator_once(tmp_path):
    done = init(tmp_path)
    assert done.returncode == 0, done.stderr
    file = tmp_path / "data" / "initial-admin"
    assert stat.S_IMODE(file.stat().st_mode) == 0o600
    password = file.read_text().strip()
    assert password.startswith("rmq_") and password in done.stdout
    again = init(tmp_path)
    assert again.returncode == 1 and "a user already exists" in again.stderr
    assert file.read_text().strip() == password


def test_init_reads_password_without_echoing_it(tmp_path):
    done = init(tmp_path, "--password-stdin", given="correct horse\n")
    assert done.returncode == 0, done.stderr
    assert "horse" not in done.stdout + done.stderr
    assert not (tmp_path / "data" / "initial-admin").exists()
    server = Server(tmp_path, more=NEVER)
    with mqtt_client(server, "admin", "correct horse"):
        pass
    server.close()


def test_init_rejects_data_directory_in_use(secured):
    done = init(secured.directory)
    assert done.returncode == 1 and "in use by another server" in done.stderr


def startup_error(directory, **config):
    path = directory / "robust.toml"
    path.write_text(render(directory / "data", **config))
    done = run_cli("start", "--config", path)
    assert done.returncode == 1, done.stderr
    return done.stderr


def test_startup_fails_when_authentication_is_required_without_users(tmp_path):
    error = startup_error(tmp_path, more=NEVER)
    assert "robust-server init" in error and 'security.anonymous = "loopback"' in error, error
    assert "allow_remote_without_authentication" not in error, error


def test_trial_mode_refuses_the_metrics_under_a_public_host_name(tmp_path):
    def status(path, host):
        with contextlib.closing(http.client.HTTPConnection(*server.address("http"))) as connection:
            connection.request("GET", path, headers={"Host": host})
            return connection.getresponse().status

    allowed = "[security]\nallow_remote_without_authentication = true\n"
    with contextlib.closing(start_server(tmp_path, more=allowed)) as server:
        for path in ("/metrics", "/varz"):
            assert [status(path, host) for host in ("broker:8088", "rebound.example:8088")] == [200, 401]


def test_remote_listener_requires_authentication_or_explicit_opt_out(tmp_path):
    open_to_all = {"mqtt": ['listen = ["0.0.0.0:0"]']}
    error = startup_error(tmp_path, sections=open_to_all)
    assert "mqtt 0.0.0.0:0 accepts remote connections" in error, error
    assert "security.allow_remote_without_authentication" in error, error

    allowed = "[security]\nallow_remote_without_authentication = true\n"
    server = Server(tmp_path, more=allowed, sections=open_to_all)
    assert "allows anonymous remote connections" in server.log()
    mqtt_client(server).disconnect()
    server.close()

    assert init(tmp_path).returncode == 0
    server = Server(tmp_path, sections=open_to_all)
    with pytest.raises(AssertionError, match="Not authorized"):
        mqtt_client(server)
    password = (tmp_path / "data" / "initial-admin").read_text().strip()
    mqtt_client(server, "admin", password).disconnect()
    server.close()


def mqtt_client(server, user=None, password=None, version=mqtt.V5):
    client = mqtt.Client(server.address("mqtt"), version)
    if user is not None or password is not None:
        client.paho.username_pw_set(user, password)
    return client.connect()


@pytest.mark.parametrize("version", [mqtt.V311, mqtt.V5], ids=["3.1.1", "5"])
def test_mqtt_password_authentication(secured, version):
    with mqtt_client(secured, "admin", secured.password, version) as client:
        client.subscribe("a")
        client.publish("a", b"1", 1)
        assert client.next().payload == b"1"
    for user, password in [("admin", "wrong"), ("unknown", secured.password), (None, None)]:
        with pytest.raises(AssertionError, match="Bad user name or password|Not authorized"):
            mqtt_client(secured, user, password, version)


def test_kafka_plain_authentication(secured):
    def kcat(user, password, *arguments, given=None):
        login = [
            "security.protocol=SASL_PLAINTEXT",
            "sasl.mechanism=PLAIN",
            f"sasl.username={user}",
            f"sasl.password={password}",
        ]
        return kafka.kcat(
            secured.address("kafka"), *[word for one in login for word in ("-X", one)], *arguments, given=given
        )

    kcat("admin", secured.password, "-P", "-t", "login", given="1\n")
    assert kcat("admin", secured.password, "-C", "-t", "login", "-e", "-q") == "1\n"
    with pytest.raises(AssertionError, match="invalid username or password"):
        kcat("admin", "wrong", "-L", "-m", "3")
    with pytest.raises(AssertionError):
        kafka.kcat(secured.address("kafka"), "-L", "-m", "3")


def create_user(server, name):
    """Creates a user for one test, because repeated failures throttle all logins with that name."""
    admin = Api(server, "admin", server.password)
    assert admin.request("PUT", f"users/{name}", {})[0] in (200, 201)
    assert admin.request("PUT", f"users/{name}/password", {"password": "the-right-one"})[0] == 204
    return name


@pytest.mark.parametrize("mechanism", ["SCRAM-SHA-256", "SCRAM-SHA-512"])
def test_kafka_scram_authentication(secured, mechanism):
    user = create_user(secured, f"librdkafka-{mechanism}")

    def topics(password, seconds=TIMEOUT):
        login = {"security.protocol": "SASL_PLAINTEXT", "sasl.mechanism": mechanism, "sasl.username": user}
        servers = "{}:{}".format(*secured.address("kafka"))
        client = AdminClient({"bootstrap.servers": servers, "sasl.password": password, **login})
        return client.list_topics(timeout=seconds)

    assert topics("the-right-one").brokers
    with pytest.raises(KafkaException):
        topics("wrong", 3)


@pytest.mark.parametrize("mechanism", ["PLAIN", "SCRAM-SHA-256", "SCRAM-SHA-512"])
def test_java_client_sasl_authentication(secured, mechanism, tmp_path):
    module = "plain.Plain" if mechanism == "PLAIN" else "scram.Scram"
    user = create_user(secured, f"java-{mechanism}")

    def listing(password):
        config = tmp_path / password
        config.write_text(
            f"security.protocol=SASL_PLAINTEXT\nsasl.mechanism={mechanism}\n"
            f"sasl.jaas.config=org.apache.kafka.common.security.{module}LoginModule required "
            f'username="{user}" password="{password}";\n'
        )
        address = "{}:{}".format(*secured.address("kafka"))
        return kafka.java(TOPICS, "--bootstrap-server", address, "--command-config", config, "--list")

    kafka.finish(listing("the-right-one"))
    wrong = listing("wrong")
    out, err = wrong.communicate(timeout=60)
    assert wrong.returncode != 0 and "invalid username or password" in out, out + err


def nats_client(server, **options):
    async def connect():
        address = "nats://{}:{}".format(*server.address("nats"))
        client = await nats.connect(address, connect_timeout=TIMEOUT, allow_reconnect=False, **options)
        await client.flush()
        await client.close()

    asyncio.run(connect())


def test_nats_password_authentication(secured):
    nats_client(secured, user="admin", password=secured.password)
    for options in ({"user": "admin", "password": "wrong"}, {"token": "wrong"}, {}):
        with pytest.raises(nats.errors.Error, match="(?i)authorization violation"):
            nats_client(secured, **options)


def test_api_token_authenticates_over_nats_and_kafka(secured):
    status, created = Api(secured, "admin", secured.password).request("POST", "tokens", {"name": "laptop"})
    assert status == 201, created
    nats_client(secured, token=created["token"])
    with kafka.RawClient(secured.address("kafka")) as wire:
        assert wire.call("SaslHandshake", 1, mechanism="OAUTHBEARER").error_code == 0
        bearer = b"n,,\x01auth=Bearer " + created["token"].encode() + b"\x01\x01"
        assert wire.call("SaslAuthenticate", 1, auth_bytes=bearer).error_code == 0
        wire.call("Metadata", 1, topics=None)


def test_nats_nkey_authentication(secured):
    known, unknown = (nkeys.encode_seed(secrets.token_bytes(32), nkeys.PREFIX_BYTE_USER) for _ in range(2))
    admin = Api(secured, "admin", secured.password)
    status, error = admin.request("PUT", "users/signer", {"nkeys": [known.decode()]})
    assert status == 400 and "starting with U" in error["error"]["message"]
    key = nkeys.from_seed(bytearray(known)).public_key.decode()
    assert admin.request("PUT", "users/signer", {"nkeys": [key]})[1]["nkeys"] == [key]
    nats_client(secured, nkeys_seed_str=known.decode())
    with pytest.raises(nats.errors.Error, match="(?i)authorization violation"):
        nats_client(secured, nkeys_seed_str=unknown.decode())


def test_amqp_password_authentication(secured):
    amqp.connect(secured.address("amqp"), "admin", secured.password).close()
    for user, password in [("admin", "wrong"), ("guest", "guest")]:
        with pytest.raises(pika.exceptions.ProbableAuthenticationError, match="ACCESS_REFUSED"):
            amqp.connect(secured.address("amqp"), user, password)


def test_loopback_credentials_are_optional_but_verified(tmp_path):
    assert init(tmp_path).returncode == 0
    server = Server(tmp_path)
    assert "loopback address allows anonymous connections" in server.log()
    mqtt_client(server).disconnect()
    amqp.connect(server.address("amqp")).close()
    with pytest.raises(AssertionError, match="Bad user name"):
        mqtt_client(server, "admin", "wrong")
    server.close()
