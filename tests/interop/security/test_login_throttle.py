"""The login throttle: a throttled client learns nothing about a password, and cannot lock its user out."""

import contextlib
import http.client
import itertools
import socket
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from harness import kafka, mqtt
from harness.api import Api
from harness.probes import init_admin
from harness.scram import Scram
from harness.server import Server
from harness.waiting import TIMEOUT

RIGHT = "correct horse"
ACCEPTED, REJECTED, THROTTLED = "accepted", "rejected", "throttled"
SOURCES = (f"127.7.{number // 250}.{1 + number % 250}" for number in itertools.count())


@pytest.fixture(scope="module")
def secured(tmp_path_factory):
    directory = tmp_path_factory.mktemp("throttle")
    password = init_admin(directory)
    with contextlib.closing(Server(directory, more='[security]\nanonymous = "never"\n')) as server:
        server.admin = Api(server, "admin", password)
        yield server


@pytest.fixture
def home():
    return next(SOURCES)


@pytest.fixture
def user(secured, token, home):
    """A user who has logged in from the address `home`, so that its password is cached."""
    assert secured.admin.request("PUT", f"users/{token}", {})[0] == 200
    assert secured.admin.request("PUT", f"users/{token}/password", {"password": RIGHT})[0] == 204
    assert over_http(secured, home, token, RIGHT) == ACCEPTED
    return token


def over_http(server, source, user, password):
    with contextlib.closing(http.client.HTTPConnection(*server.address("http"), TIMEOUT, (source, 0))) as connection:
        connection.request("GET", "/api/v1/whoami", headers=Api(server, user, password).headers)
        return {200: ACCEPTED, 401: REJECTED, 503: THROTTLED}[connection.getresponse().status]


def over_mqtt(server, source, user, password):
    client = mqtt.Client(server.address("mqtt"))
    client.paho.username_pw_set(user, password)
    client.paho.connect(*client.address, bind_address=source)
    while client.connack.empty() and client.ended.empty():
        client.paho.loop()
    client.paho.disconnect()
    return {0: ACCEPTED, 0x86: REJECTED, 0x89: THROTTLED}[client.connack.get_nowait()[1].value]


def over_scram(server, source, user, password):
    scram = Scram("SCRAM-SHA-256", user, password)
    with kafka.RawClient(server.address("kafka"), (source, 0)) as wire:
        wire.call("SaslHandshake", 1, mechanism="SCRAM-SHA-256")
        challenge = wire.call("SaslAuthenticate", 1, auth_bytes=scram.first).auth_bytes
        response = wire.call("SaslAuthenticate", 1, auth_bytes=scram.final(challenge))
    return ACCEPTED if not response.error_code else REJECTED if "invalid" in response.error_message else THROTTLED


def assert_throttled(guess, log_in):
    """Guesses until the server throttles. One more attempt can become due at any time, so the check runs twice."""
    results = []
    for attempt in range(2):
        assert THROTTLED in (guess(f"guess-{attempt}-{number}") for number in range(300))
        results.append(log_in())
    assert THROTTLED in results


@pytest.mark.parametrize("log_in", [over_http, over_mqtt, over_scram])
def test_throttled_address_cannot_test_a_password(secured, user, log_in):
    source = next(SOURCES)
    assert_throttled(lambda guess: log_in(secured, source, user, guess), lambda: log_in(secured, source, user, RIGHT))
    assert log_in(secured, next(SOURCES), user, RIGHT) == ACCEPTED, "one address cannot lock the user out"
    assert "login throttled" in secured.log()
    assert int(
        secured.http("/metrics", secured.admin.headers)[1].split("\nrobust_logins_throttled_total")[1].split()[0]
    )


def test_user_is_throttled_across_addresses_and_protocols_except_at_home(secured, user, home):
    assert_throttled(
        lambda guess: over_scram(secured, next(SOURCES), user, guess),
        lambda: over_http(secured, next(SOURCES), user, RIGHT),
    )
    assert {log_in(secured, home, user, RIGHT) for log_in in (over_http, over_mqtt, over_scram)} == {ACCEPTED}


def test_devices_with_an_old_password_do_not_lock_out_the_others(secured, user):
    shared = next(SOURCES)
    for source in [shared] * 120 + list(itertools.islice(SOURCES, 50)):
        assert over_mqtt(secured, source, user, "old") == REJECTED
    assert {log_in(secured, shared, user, RIGHT) for log_in in (over_http, over_mqtt, over_scram)} == {ACCEPTED}


@pytest.mark.parametrize("log_in", [over_http, over_mqtt, over_scram])
def test_generated_secret_is_never_throttled(secured, user, log_in):
    source, secret = next(SOURCES), secured.admin.request("POST", f"users/{user}/secret")[1]["secret"]
    for _ in range(2):
        assert THROTTLED in (over_scram(secured, source, user, RIGHT) for _ in range(300))
        assert log_in(secured, source, user, secret) == ACCEPTED


def test_guesses_at_home_are_slow_and_do_not_lock_out_the_user(secured, user, home):
    passwords, start = [*map(str, range(45)), RIGHT], time.monotonic()
    with ThreadPoolExecutor(8) as pool:
        results = list(pool.map(lambda password: over_scram(secured, home, user, password), passwords))
    assert results == [REJECTED] * 45 + [ACCEPTED]
    assert time.monotonic() - start > 1.5, "20 guesses per second follow the first 11"


def test_abandoned_guesses_do_not_lock_out_a_user_at_the_same_address(secured, user, home):
    for guess in range(12):
        over_http(secured, home, user, f"wrong {guess}")
    for guess in range(300):
        with socket.create_connection(secured.address("nats"), TIMEOUT, (home, 0)) as connection:
            connection.recv(4096)
            connection.sendall(b'CONNECT {"user":"%s","pass":"%d"}\r\n' % (user.encode(), guess))
    assert over_http(secured, home, user, RIGHT) == ACCEPTED
