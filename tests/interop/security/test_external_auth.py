"""External authentication: password files, client certificates, JWTs, an HTTP service and LDAP."""

import http.server
import threading
from concurrent.futures import ThreadPoolExecutor
import asyncio
import base64
import contextlib
import hashlib
import json
import socket
import ssl
import subprocess
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from types import SimpleNamespace

import jwt
import nats
import pika
import pytest
from confluent_kafka import Producer
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa

from harness import kafka, mqtt
from harness.api import Api
from harness.certificates import CertificateAuthority
from harness.kafka import finish, java
from harness.probes import init_admin
from harness.server import Server, reserve_port
from harness.waiting import TIMEOUT, wait_until

ROLE = '[security]\nanonymous = "never"\nexternal_roles = ["anonymous"]\n'
JWT = '[jwt]\nissuer = "test"\naudience = "mq"\n'
BAD, UNAVAILABLE = "Bad user name or password", "Server busy"


def client(server, user, password, client_id=""):
    result = mqtt.Client(server.address("mqtt"), client_id=client_id)
    result.paho.username_pw_set(user, password)
    return result.connect()


def assert_rejected(server, user, password, reason=BAD):
    with pytest.raises(AssertionError, match=reason):
        client(server, user, password)


@contextlib.contextmanager
def running(directory, more):
    directory.mkdir(exist_ok=True)
    server = Server(directory, more=ROLE + more)
    try:
        yield server
        for secret in ("sesame", "tr0ub4dor"):
            assert secret not in server.log()
    finally:
        server.close()


def mosquitto_line(name, password, rounds=101):
    salt = b"saltsaltsalt"
    result = hashlib.pbkdf2_hmac("sha512", password.encode(), salt, rounds, 64)
    salt, result = (base64.b64encode(part).decode() for part in (salt, result))
    return f"{name}:$7${rounds}${salt}${result}\n"


def test_password_file_is_reloaded_when_changed(tmp_path):
    file = tmp_path / "passwords"
    file.write_text(mosquitto_line("ada", "tr0ub4dor"))
    with running(tmp_path, f'[password_file]\npath = "{file}"\n') as server:
        client(server, "ada", "tr0ub4dor").disconnect()
        assert_rejected(server, "ada", "wrong")
        assert_rejected(server, "bob", "tr0ub4dor")
        file.write_text(mosquitto_line("ada", "tr0ub4dor") + mosquitto_line("bob", "tr0ub4dor"))
        time.sleep(1.1)  # The server checks the file at most once per second.
        client(server, "bob", "tr0ub4dor").disconnect()


def test_password_file_user_can_create_administrator(tmp_path):
    init_admin(tmp_path)
    file = tmp_path / "passwords"
    file.write_text(mosquitto_line("rescue", "tr0ub4dor"))
    more = f'[security]\nexternal_roles = ["admin"]\n[password_file]\npath = "{file}"\n'
    with contextlib.closing(Server(tmp_path, more=more)) as server:
        rescue = Api(server, "rescue", "tr0ub4dor")
        assert rescue.request("PUT", "users/chief", {"roles": ["admin"]})[0] == 200
        assert rescue.request("PUT", "users/chief/password", {"password": "open sesame"})[0] == 204
        assert Api(server, "chief", "open sesame").get("users")["items"]


def test_api_token_does_not_replace_external_password(tmp_path):
    """The user has a local record for roles, and a password in an external file."""
    file = tmp_path / "passwords"
    file.write_text(mosquitto_line("ada", "tr0ub4dor"))
    password = init_admin(tmp_path)
    with running(tmp_path, f'[password_file]\npath = "{file}"\n') as server:
        assert Api(server, "admin", password).request("PUT", "users/ada", {"roles": ["anonymous"]})[0] == 200
        ada = Api(server, "ada", "tr0ub4dor")
        assert ada.request("POST", "tokens", {"name": "brief", "expires_in": 1})[0] == 201
        status, created = ada.request("POST", "tokens", {"name": "laptop"})
        assert status == 201, created
        client(server, "ada", "tr0ub4dor").disconnect()
        client(server, "ada", created["token"]).disconnect()
        assert_rejected(server, "ada", "wrong")
        assert ada.request("PUT", "users/ada/password", {"password": "open sesame"})[0] == 403
        assert Api(server, "admin", password).request("PUT", "users/ada", {"roles": []})[0] == 200
        assert ada.request("POST", "tokens", {"name": "without-the-role"})[0] == 403


def test_user_that_is_created_after_an_external_login_restricts_it(tmp_path):
    file = tmp_path / "passwords"
    file.write_text(mosquitto_line("ada", "tr0ub4dor"))
    password = init_admin(tmp_path)
    with running(tmp_path, f'[password_file]\npath = "{file}"\n') as server:
        admin, ada = Api(server, "admin", password), client(server, "ada", "tr0ub4dor")
        ada.subscribe("pay/#")
        assert admin.request("PUT", "users/ada", {"grants": ["deny consume subject pay/secret"]})[0] == 200
        for subject in ("pay/secret", "pay/open"):
            admin.request("POST", "messages", {"subject": subject, "value": {"text": "x"}})
        assert ada.next().topic == "pay/open"
        assert admin.request("PUT", "users/ada", {"enabled": False})[0] == 200
        ada.ended.get(timeout=TIMEOUT)


@contextlib.contextmanager
def certificate_server(directory, name):
    """Runs a server that takes the tenant and the user (from the field `name`) from client certificates.

    The server's `device` attribute is such a certificate.
    """
    authority = CertificateAuthority(directory / "certificates")
    localhost, localhost_key = authority.sign("server", "localhost", "DNS:localhost", "IP:127.0.0.1")
    password = init_admin(directory)
    more = ROLE + f'certificate_user = "{name}"\ncertificate_tenant = true\n'
    more += f'[tls]\ncertificates = ["{localhost}"]\nkeys = ["{localhost_key}"]\n'
    more += f'client_ca_file = "{authority.ca}"\nclient_certificates = "optional"\n'
    server = Server(directory, more=more, tls=True)
    try:
        server.authority, server.admin = authority, Api(server, "admin", password)
        server.device = authority.sign("client", "a pump", "DNS:device-7", organization="acme")
        assert server.admin.request("PUT", "tenants/acme")[0] == 200
        yield server
    finally:
        server.close()


@pytest.fixture(scope="module")
def certified(tmp_path_factory):
    with certificate_server(tmp_path_factory.mktemp("certified"), "alternative_name") as server:
        yield server


def identity(server, protocol):
    """Returns the tenant and user of the only connection of a protocol."""
    wait_until(lambda: server.admin.get(f"connections?protocol={protocol}")["items"], "the connection is listed")
    [found] = server.admin.get(f"connections?protocol={protocol}")["items"]
    return found["tenant"], found["user"]


def device(server):
    """Connects an MQTT client that authenticates only with its certificate."""
    result = mqtt.Client(server.tls_address("mqtt"))
    result.paho.tls_set_context(server.authority.context(*server.device))
    return result.connect()


def test_certificate_authenticates_over_mqtt(certified):
    address = certified.tls_address("mqtt")
    with pytest.raises(subprocess.CalledProcessError):
        mqtt.mosquitto_pub(address, "a", "hello", qos=1, more=["--cafile", str(certified.authority.ca)])
    with device(certified):
        assert identity(certified, "mqtt") == ("acme", "device-7")


def test_certificate_common_name_can_be_user(tmp_path):
    with certificate_server(tmp_path, "common_name") as server, device(server):
        assert identity(server, "mqtt") == ("acme", "a pump")


def test_certificate_authenticates_over_amqp(certified):
    options = pika.SSLOptions(certified.authority.context(*certified.device), "localhost")
    parameters = pika.ConnectionParameters(
        *certified.tls_address("amqp"),
        credentials=pika.credentials.ExternalCredentials(),
        ssl_options=options,
        client_properties={"connection_name": "pump"},
    )
    connection = pika.BlockingConnection(parameters)
    assert identity(certified, "amqp") == ("acme", "device-7")
    assert certified.admin.get("connections?match=pump")["items"], "the connection is found by its name"
    connection.close()
    parameters.ssl_options = pika.SSLOptions(certified.authority.context(), "localhost")
    with pytest.raises(pika.exceptions.ProbableAuthenticationError):
        pika.BlockingConnection(parameters)


def test_certificate_authenticates_over_nats(certified):
    async def connect(*certificate):
        address = "tls://{}:{}".format(*certified.tls_address("nats"))
        context = certified.authority.context(*certificate)
        return await nats.connect(address, tls=context, connect_timeout=TIMEOUT, allow_reconnect=False)

    async def run():
        client = await connect(*certified.device)
        assert await asyncio.to_thread(identity, certified, "nats") == ("acme", "device-7")
        await client.close()
        with pytest.raises(nats.errors.Error, match="(?i)authorization violation"):
            await connect()

    asyncio.run(asyncio.wait_for(run(), 30))


def kafka_over_tls(server, *certificate):
    wire = kafka.RawClient(server.tls_address("kafka"))
    wire.socket = server.authority.context(*certificate).wrap_socket(wire.socket, server_hostname="localhost")
    return wire


def test_certificate_authenticates_over_kafka(certified):
    with kafka_over_tls(certified, *certified.device) as wire:
        kafka.create_topic(wire, "pumps")
        assert identity(certified, "kafka") == ("acme", "device-7")
    # The first request can be larger than a client may send before it has authenticated.
    with kafka_over_tls(certified, *certified.device) as wire:
        assert kafka.produce(wire, "pumps", kafka.batch([(None, b"x" * 300_000, [])])).error_code == 0
    files = zip(("ca", "certificate", "key"), (certified.authority.ca, *certified.device))
    options = ["-Xsecurity.protocol=SSL", *(f"-Xssl.{name}.location={path}" for name, path in files)]
    assert kafka.kcat(certified.tls_address("kafka"), *options, "-Ceq", "-t", "pumps", "-f", "%S") == "300000"


def test_kafka_rejects_missing_certificate_and_that_of_a_user_with_a_password(certified):
    for certificate in ((), certified.authority.sign("admin", "admin", "DNS:admin")):
        with kafka_over_tls(certified, *certificate) as wire, pytest.raises(AssertionError, match="closed"):
            wire.call("Metadata", 1, topics=[])


def test_java_client_authenticates_with_certificate(certified, tmp_path):
    store, config = tmp_path / "client.pem", tmp_path / "client.properties"
    store.write_text("".join(path.read_text() for path in certified.device))
    config.write_text(
        f"security.protocol=SSL\nssl.keystore.type=PEM\nssl.keystore.location={store}\n"
        f"ssl.truststore.type=PEM\nssl.truststore.location={certified.authority.ca}\n"
    )
    words = ["--bootstrap-server", "{}:{}".format(*certified.tls_address("kafka")), "--command-config", config]
    finish(java("org.apache.kafka.tools.TopicCommand", *words, "--create", "--topic", "by-java"))
    assert certified.admin.request("GET", "streams/by-java", headers={"Tenant": "acme"})[0] == 200


class Service(BaseHTTPRequestHandler):
    """An HTTP backend that records its requests. `/hang` blocks until the test ends."""

    def serve(self):
        length = int(self.headers.get("content-length") or 0)
        request = json.loads(self.rfile.read(length)) if length else None
        self.server.requests.append((self.path, self.headers.get("authorization"), request))
        if self.path == "/hang":
            self.server.finished.wait(60)
            return
        response = self.server.respond(request)
        body = json.dumps(response).encode()
        self.send_response(response if isinstance(response, int) else 200)
        self.send_header("content-length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    do_GET = do_POST = serve

    def log_message(self, *_):
        pass


@contextlib.contextmanager
def service(respond, certificate=None):
    server = ThreadingHTTPServer(("127.0.0.1", 0), Service)
    server.daemon_threads = True
    server.respond, server.requests, server.finished = respond, [], threading.Event()
    server.url = f"{'https' if certificate else 'http'}://127.0.0.1:{server.server_port}"
    if certificate:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(*certificate)
        server.socket = context.wrap_socket(server.socket, server_side=True)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    try:
        yield server
    finally:
        server.finished.set()
        server.shutdown()


def test_http_backend_decides_authentication(tmp_path):
    def respond(request):
        if request["user"] == "unknown":
            return {"result": "ignore"}
        return {"result": "allow" if request["password"] == "tr0ub4dor" else "deny"}

    with service(respond) as backend:
        more = f'[http_auth]\nurl = "{backend.url}/login"\ntoken = "sesame"\n'
        with running(tmp_path, more) as server:
            client(server, "ada", "tr0ub4dor").disconnect()
            assert_rejected(server, "ada", "wrong")
            assert_rejected(server, "unknown", "tr0ub4dor")
        path, authorization, request = backend.requests[0]
        assert (path, authorization) == ("/login", "Bearer sesame")
        assert request["user"] == "ada" and request["address"].startswith("127.0.0.1:")


def test_http_backend_decides_and_grants_per_client_id(tmp_path):
    grants = {"d1": ["allow consume subject d1/**"], "d2": None, "typo": ["dney all subject **"]}

    def respond(request):
        return {
            "result": "allow" if request["client_id"] in grants else "deny",
            "grants": grants.get(request["client_id"]),
        }

    with service(respond) as backend:
        more = f'[security]\nanonymous = "never"\n[http_auth]\nurl = "{backend.url}"\n'
        with contextlib.closing(Server(tmp_path, more=more)) as server:
            first, second = (client(server, "fleet", "tr0ub4dor", name) for name in ("d1", "d2"))
            assert not first.subscribe("d1/a").is_failure
            assert first.subscribe("d2/a").is_failure and second.subscribe("d1/a").is_failure
            for name in ("unknown", "typo"):
                with pytest.raises(AssertionError, match=BAD):
                    client(server, "fleet", "tr0ub4dor", name)
            assert "invalid grant" in server.log()


def test_deny_of_http_backend_cannot_be_escaped_with_local_credentials(tmp_path):
    password, response = init_admin(tmp_path), {"result": "allow", "grants": ["deny all subject secret/**"]}
    with service(lambda _: response) as backend, running(tmp_path, f'[http_auth]\nurl = "{backend.url}"\n') as server:
        assert Api(server, "admin", password).request("PUT", "users/ada", {"roles": ["anonymous"]})[0] == 200
        connected, ada = client(server, "ada", "tr0ub4dor"), Api(server, "ada", "tr0ub4dor")
        assert connected.subscribe("secret/a").is_failure and not connected.subscribe("a").is_failure
        assert ada.request("POST", "tokens", {"name": "laptop"})[0] == 403
        assert ada.request("PUT", "users/ada/password", {"password": "correct horse"})[0] == 403


@pytest.mark.parametrize("denial", [{"result": "deny"}, 401], ids=["deny", "401"])
def test_parallel_guesses_do_not_reach_the_http_backend(tmp_path, denial):
    with service(lambda _: denial) as backend, running(tmp_path, f'[http_auth]\nurl = "{backend.url}"\n') as server:
        with ThreadPoolExecutor(4) as pool:
            statuses = set(pool.map(lambda guess: Api(server, "ada", guess).request("GET", "whoami")[0], range(80)))
        assert statuses == {401, 503} and len(backend.requests) < 40


# All JWT logins wait for a single JWKS request.
@pytest.mark.parametrize("key, request_count", [("[http_auth]\nurl", 10), (f"{JWT}jwks", 1)], ids=["http_auth", "jwt"])
def test_hanging_http_backend_does_not_block_other_logins(tmp_path, key, request_count):
    file = tmp_path / "passwords"
    file.write_text(mosquitto_line("ada", "tr0ub4dor"))
    with service(lambda _: {}) as backend, ThreadPoolExecutor(40) as others:
        more = f'[password_file]\npath = "{file}"\n{key} = "{backend.url}/hang"\n'
        with running(tmp_path, more) as server:
            waiting = [others.submit(assert_rejected, server, f"u{n}", token(), UNAVAILABLE) for n in range(40)]
            wait_until(lambda: len(backend.requests) >= request_count, "the backend has received the requests")
            client(server, "ada", "tr0ub4dor").disconnect()
            assert not all(one.done() for one in waiting)
            for one in waiting:
                one.result(TIMEOUT)


KEYS = {
    **dict.fromkeys(["RS256", "RS512", "PS256", "PS512"], rsa.generate_private_key(65537, 2048)),
    "ES512": ec.generate_private_key(ec.SECP521R1()),
    "ES256": ec.generate_private_key(ec.SECP256R1()),
    "EdDSA": ed25519.Ed25519PrivateKey.generate(),
}


def key_set():
    keys = []
    for name, key in KEYS.items():
        result = jwt.get_algorithm_by_name(name).to_jwk(key.public_key())
        keys.append(
            {**(json.loads(result) if isinstance(result, str) else result), "kid": name, "alg": name, "use": "sig"}
        )
    return {"keys": keys}


def token(alg="ES256", key=None, kid=None, seconds=60, **claims):
    claims = {"sub": "ada", "iss": "test", "aud": "mq", "exp": time.time() + seconds, **claims}
    return jwt.encode(claims, key or KEYS[alg], alg, headers={"kid": kid or alg})


@pytest.fixture(scope="module")
def issuer(tmp_path_factory):
    with service(lambda _: key_set()) as backend:
        more = f'{JWT}jwks = "{backend.url}/keys"\n'
        directory = tmp_path_factory.mktemp("jwt")
        password = init_admin(directory)
        with running(directory, more) as server:
            server.backend, server.admin = backend, Api(server, "admin", password)
            yield server


@pytest.mark.parametrize("alg", KEYS)
def test_jwt_is_validated(issuer, alg):
    client(issuer, "ignored", token(alg)).disconnect()
    client(issuer, "ada", token(alg)).disconnect()
    forged = token(alg, sub="eve").rpartition(".")[0] + "." + token(alg).rpartition(".")[2]
    assert_rejected(issuer, alg, forged)
    assert_rejected(issuer, alg, token(alg, kid="other"))
    assert len(issuer.backend.requests) <= 2, "the JWKS is cached"


def test_jwt_key_verifies_only_its_own_algorithm(issuer):
    assert_rejected(issuer, "ada", token("PS256", kid="RS256"))


def test_jwt_gives_only_mapped_roles_to_its_audience(tmp_path):
    more = f'{JWT}jwks = "{tmp_path}/keys"\nroles_claim = "realm_access.roles"\nroles = ["ops -> admin"]\n'
    (tmp_path / "keys").write_text(json.dumps(key_set()))
    with running(tmp_path, more) as server:
        for audience, role, status in [("mq", "ops", 200), ("wiki", "ops", 401), ("mq", "admin", 401)]:
            api = Api(server, token=token(aud=audience, realm_access={"roles": [role]}))
            assert api.request("GET", "users")[0] == status


def test_jwt_user_cannot_create_longer_lived_credentials(issuer):
    assert issuer.admin.request("PUT", "users/cora", {"roles": ["anonymous"]})[0] == 200
    cora = Api(issuer, "cora", token(sub="cora"))
    assert cora.get("whoami")["user"] == "cora"
    assert cora.request("POST", "tokens", {"name": "for ever"})[0] == 403
    assert cora.request("PUT", "users/cora/password", {"password": "correct horse"})[0] == 403


@pytest.fixture(scope="module")
def authority(tmp_path_factory):
    """A CA that the system does not trust. Its `localhost` attribute is a certificate for this machine."""
    authority = CertificateAuthority(tmp_path_factory.mktemp("authority"))
    authority.localhost = authority.sign("own", "localhost", "DNS:localhost", "IP:127.0.0.1")
    return authority


def test_jwks_url_uses_configured_ca(authority, tmp_path):
    with service(lambda _: key_set(), authority.localhost) as backend:
        more = f'{JWT}jwks = "{backend.url}/keys"\n'
        with running(tmp_path / "known", f'{more}ca_file = "{authority.ca}"\n') as server:
            client(server, "ada", token()).disconnect()
        with running(tmp_path / "unknown", more) as server:
            assert_rejected(server, "ada", token(), UNAVAILABLE)


def test_jwks_file_is_reloaded_on_unknown_key_id(tmp_path):
    file, keys = tmp_path / "keys", key_set()["keys"]
    file.write_text(json.dumps({"keys": keys[:1]}))
    with running(tmp_path, f'{JWT}jwks = "{file}"\n') as server:
        client(server, "ada", token(keys[0]["kid"])).disconnect()
        file.write_text(json.dumps({"keys": keys[1:]}))
        client(server, "ada", token(keys[1]["kid"])).disconnect()
        assert_rejected(server, "ada", token(keys[0]["kid"]))


def test_connection_closes_when_jwt_expires(issuer):
    connected = client(issuer, "ada", token(seconds=3))
    start = time.monotonic()
    connected.ended.get(timeout=TIMEOUT)
    assert 1 < time.monotonic() - start < 6


class TokenClient:
    """A librdkafka producer that calls `new_token` whenever it needs an OAUTHBEARER token."""

    def __init__(self, server, new_token, seconds=60):
        self.errors, self.outcomes = [], []
        self.producer = Producer(
            {
                "bootstrap.servers": "{}:{}".format(*server.address("kafka")),
                "security.protocol": "SASL_PLAINTEXT",
                "sasl.mechanism": "OAUTHBEARER",
                "oauth_cb": lambda _: (new_token(), time.time() + seconds),
                "error_cb": lambda error: self.errors.append(error.str()),
                "message.timeout.ms": int(TIMEOUT * 1000),
            }
        )

    def produce(self):
        self.producer.produce("tokens", b"x", on_delivery=lambda error, _: self.outcomes.append(error))
        self.producer.poll(0)

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.producer.purge()
        self.producer.close()


def test_kafka_oauthbearer_authentication(issuer):
    with TokenClient(issuer, token) as good:
        good.produce()
        assert good.producer.flush(TIMEOUT) == 0 and good.outcomes == [None], good.errors
    with TokenClient(issuer, lambda: token(seconds=-60)) as ended:
        ended.produce()
        wait_until(lambda: ended.producer.poll(0.01) or ended.errors, "the client reports an error")
        assert "the token has expired" in ended.errors[0], ended.errors


def counter_total(server, metric):
    """Returns the sum of all series of a counter for the Kafka protocol."""
    lines = server.http("/metrics", server.admin.headers)[1].splitlines()
    return sum(float(line.split()[-1]) for line in lines if line.startswith(metric) and 'protocol="kafka"' in line)


def test_kafka_reauthentication_keeps_connection(issuer):
    lifetime = 8
    with TokenClient(issuer, lambda: token(seconds=lifetime), lifetime) as client:
        client.produce()
        wait_until(lambda: client.producer.poll(0.01) or client.outcomes, "the first record is acknowledged")
        connections = counter_total(issuer, "robust_connections_accepted_total")
        logins = counter_total(issuer, "robust_logins_total")
        end = time.monotonic() + 2.5 * lifetime
        while time.monotonic() < end:
            client.produce()
            time.sleep(0.1)
        assert client.producer.flush(TIMEOUT) == 0 and not any(client.outcomes), client.errors
        assert client.errors == []
        assert counter_total(issuer, "robust_connections_accepted_total") == connections
        assert counter_total(issuer, "robust_logins_total") >= logins + 2


def test_java_client_oauthbearer_authentication(issuer, tmp_path, monkeypatch):
    file, config = tmp_path / "token", tmp_path / "client.properties"
    file.write_text(token(iat=time.time(), scope="kafka"))
    monkeypatch.setenv("JAVA_TOOL_OPTIONS", f"-Dorg.apache.kafka.sasl.oauthbearer.allowed.urls={file.as_uri()}")
    package = "org.apache.kafka.common.security.oauthbearer"
    config.write_text(
        "security.protocol=SASL_PLAINTEXT\nsasl.mechanism=OAUTHBEARER\n"
        f"sasl.jaas.config={package}.OAuthBearerLoginModule required;\n"
        f"sasl.login.callback.handler.class={package}.OAuthBearerLoginCallbackHandler\n"
        f"sasl.oauthbearer.token.endpoint.url={file.as_uri()}\n"
    )
    address = "{}:{}".format(*issuer.address("kafka"))
    words = ["--bootstrap-server", address, "--command-config", config]
    finish(java("org.apache.kafka.tools.TopicCommand", *words, "--create", "--topic", "by-java"))


LDIF = """\
dn: dc=example,dc=org
objectClass: dcObject
objectClass: organization
dc: example
o: example

dn: uid=ada,dc=example,dc=org
objectClass: inetOrgPerson
uid: ada
cn: Ada
sn: Ada
userPassword: tr0ub4dor

dn: uid=bob,dc=example,dc=org
objectClass: inetOrgPerson
uid: bob
cn: Bob
sn: Bob
userPassword: tr0ub4dor

dn: cn=operators,dc=example,dc=org
objectClass: groupOfNames
cn: operators
member: uid=ada,dc=example,dc=org
"""


@pytest.fixture(scope="module")
def ldap_server(tmp_path_factory, authority):
    """Runs slapd on free ports. Yields an object with `url` and `tls_url`."""
    directory = tmp_path_factory.mktemp("slapd")
    (directory / "db").mkdir()
    schemas = "".join(f"include /etc/ldap/schema/{name}.schema\n" for name in ("core", "cosine", "inetorgperson"))
    (directory / "slapd.conf").write_text(
        f"{schemas}modulepath /usr/lib/ldap\nmoduleload back_mdb\npidfile {directory}/pid\ndatabase mdb\n"
        f'suffix "dc=example,dc=org"\nrootdn "cn=root,dc=example,dc=org"\nrootpw sesame\ndirectory {directory}/db\n'
        f"TLSCertificateFile {authority.localhost[0]}\nTLSCertificateKeyFile {authority.localhost[1]}\n"
    )
    (directory / "people.ldif").write_text(LDIF)
    subprocess.run(
        ["/usr/sbin/slapadd", "-f", directory / "slapd.conf", "-l", directory / "people.ldif"],
        check=True,
        capture_output=True,
    )
    port, tls_port = reserve_port(), reserve_port()
    found = SimpleNamespace(url=f"ldap://127.0.0.1:{port}", tls_url=f"ldaps://127.0.0.1:{tls_port}")
    with (directory / "log").open("wb") as log:
        process = subprocess.Popen(
            ["/usr/sbin/slapd", "-f", directory / "slapd.conf", "-h", f"{found.url} {found.tls_url}", "-d", "0"],
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
        )

    def is_listening():
        with contextlib.suppress(OSError), socket.create_connection(("127.0.0.1", port), 1):
            return True

    wait_until(is_listening, "slapd listens")
    yield found
    process.terminate()
    process.wait(10)


TEMPLATE = 'user_dn = "uid={user},dc=example,dc=org"\n'
SEARCH = 'search_base = "dc=example,dc=org"\nbind_dn = "cn=root,dc=example,dc=org"\nbind_password = "sesame"\n'


@pytest.mark.parametrize("lookup", [TEMPLATE, SEARCH], ids=["template", "search"])
def test_ldap_authenticates_users_and_maps_groups(ldap_server, tmp_path, lookup):
    groups = 'group_base = "dc=example,dc=org"\nroles = ["operators -> anonymous"]\n'
    more = f'[ldap]\nurl = "{ldap_server.url}"\n{lookup}{groups}'
    server = Server(tmp_path, more='[security]\nanonymous = "never"\n' + more)
    try:
        with client(server, "ada", "tr0ub4dor") as ada:
            assert not ada.subscribe("a").is_failure
        with client(server, "bob", "tr0ub4dor") as bob:
            assert bob.subscribe("a").is_failure, "bob is in no group"
        for user, password in [
            ("ada", "wrong"),
            ("ada", ""),
            ("*", "tr0ub4dor"),
            ("ada)(uid=*", "tr0ub4dor"),
            ("eve", "tr0ub4dor"),
        ]:
            assert_rejected(server, user, password)
        assert "sesame" not in server.log() and "tr0ub4dor" not in server.log()
    finally:
        server.close()


@pytest.mark.parametrize("start_tls", [False, True], ids=["ldaps", "start_tls"])
def test_ldap_over_tls_uses_configured_ca(ldap_server, authority, tmp_path, start_tls):
    url, more = (ldap_server.url, "start_tls = true\n") if start_tls else (ldap_server.tls_url, "")
    more = f'[ldap]\nurl = "{url}"\n{TEMPLATE}{more}'
    with running(tmp_path / "known", f'{more}ca_file = "{authority.ca}"\n') as server:
        client(server, "ada", "tr0ub4dor").disconnect()
        assert_rejected(server, "ada", "wrong")
    with running(tmp_path / "unknown", more) as server:
        assert_rejected(server, "ada", "tr0ub4dor", UNAVAILABLE)


def test_ldap_server_that_announces_a_huge_message_is_disconnected(tmp_path):
    with socket.create_server(("127.0.0.1", 0)) as hostile, ThreadPoolExecutor(1) as other:
        hostile.settimeout(TIMEOUT)
        more = f'[ldap]\nurl = "ldap://127.0.0.1:{hostile.getsockname()[1]}"\n{TEMPLATE}'
        with running(tmp_path, more) as server:
            login = other.submit(assert_rejected, server, "ada", "x", UNAVAILABLE)
            with hostile.accept()[0] as connection:
                connection.sendall(b"\x30\x84\x7f\xff\xff\xff")
                login.result(TIMEOUT)
            wait_until(lambda: "the responses have more than" in server.log(), "the limit is logged")


def test_hanging_ldap_server_does_not_block_other_logins(tmp_path):
    file = tmp_path / "passwords"
    file.write_text(mosquitto_line("ada", "tr0ub4dor"))
    with socket.create_server(("127.0.0.1", 0)) as silent, ThreadPoolExecutor(40) as others:
        silent.settimeout(TIMEOUT)
        url = f"ldap://127.0.0.1:{silent.getsockname()[1]}"
        more = f'[password_file]\npath = "{file}"\n[ldap]\nurl = "{url}"\n{TEMPLATE}'
        with running(tmp_path, more) as server:
            waiting = [others.submit(assert_rejected, server, f"u{n}", "x", UNAVAILABLE) for n in range(40)]
            connections = [silent.accept() for _ in range(10)]
            client(server, "ada", "tr0ub4dor").disconnect()
            assert not any(one.done() for one in waiting)
            for connection in (silent, *(accepted for accepted, _ in connections)):
                connection.close()
            for one in waiting:
                one.result(TIMEOUT)


def test_http_service_gets_many_logins_at_once(tmp_path):
    together = threading.Barrier(40, timeout=TIMEOUT)

    class Handler(http.server.BaseHTTPRequestHandler):
        def do_POST(self):
            self.rfile.read(int(self.headers["Content-Length"]))
            together.wait()
            self.wfile.write(b'HTTP/1.0 200 OK\r\n\r\n{"result": "allow"}')

    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Handler) as service:
        service.socket.listen(together.parties)
        threading.Thread(target=service.serve_forever, daemon=True).start()
        more = f'[http_auth]\nurl = "http://127.0.0.1:{service.server_port}/"\n'
        with running(tmp_path, more) as server, ThreadPoolExecutor(together.parties) as pool:
            names = [f"device-{number}" for number in range(together.parties)]
            assert list(pool.map(lambda name: Api(server, name, "any").get("whoami")["user"], names)) == names
        service.shutdown()


def test_certificate_does_not_fall_back_to_the_default_tenant(tmp_path):
    with certificate_server(tmp_path, "common_name") as server:

        def assert_refused():
            with pytest.raises(AssertionError, match=f"{BAD}|Not authorized"):
                device(server)

        server.device = server.authority.sign("ops", "ops", "DNS:ops", organization="acme")
        assert server.admin.request("PUT", "users/ops", {})[0] == 200
        assert_refused()
        server.device = server.authority.sign("pump", "pump", "DNS:pump")
        assert_refused()
        assert server.admin.request("PUT", "users/pump", {"tenant": "acme"})[0] == 200
        device(server).disconnect()


def test_changed_line_of_the_password_file_disconnects_its_user(tmp_path):
    file, names = tmp_path / "passwords", ("kept", "changed", "removed")
    file.write_text("".join(mosquitto_line(name, "tr0ub4dor") for name in names))
    with running(tmp_path, f'[password_file]\npath = "{file}"\n') as server:
        kept, *others = (client(server, name, "tr0ub4dor") for name in names)
        file.write_text(mosquitto_line("kept", "tr0ub4dor") + mosquitto_line("changed", "open sesame"))
        for other in others:
            other.ended.get(timeout=TIMEOUT)
        kept.publish("a", b"x", qos=1)
        assert kept.ended.empty()


@pytest.mark.filterwarnings("ignore:The HMAC key")
def test_short_jwt_secret_works_with_a_warning(tmp_path):
    with running(tmp_path, JWT + 'secret = "sesame"\n') as server:
        claims = {"sub": "ada", "iss": "test", "aud": "mq", "exp": int(time.time()) + 600}
        client(server, "ada", jwt.encode(claims, "sesame")).disconnect()
        assert "jwt.secret is shorter than 32 bytes" in server.log()
