"""The deny matrix for the administrator of a tenant: every HTTP route, and the user requests of Kafka and RabbitMQ.

`eve` has the role admin in the tenant acme. Everything that is named `target` belongs to other tenants.
"""

import contextlib
import json

import pytest
from confluent_kafka import KafkaError
from confluent_kafka import admin as kafka

from harness import amqp
from harness.api import Api
from harness.http_routes import PASSWORD, ROUTES, populated_target
from harness.librdkafka import settings
from harness.probes import NatsProbe
from harness.waiting import TIMEOUT, wait_until

pytestmark = pytest.mark.single_node("the requests would change the cluster")

OWN_AREAS = "connections connector-definitions connectors pipelines policies.** roles sites users".split()
OWN_GRANTS = {f"{action} admin {area}" for area in OWN_AREAS for action in ("describe", "alter")}
OWN_GRANTS |= {"describe admin audit", "describe admin quotas", "describe admin usage"}
RABBITMQ_LISTS = "users permissions topic-permissions vhosts connections channels consumers policies".split()
RABBITMQ_LISTS += "user-limits vhost-limits definitions overview nodes".split()
ALL_NAMES = {"configure": ".*", "write": ".*", "read": ".*"}


def state(target):
    """Returns what belongs to the other tenants."""
    lists = {path: target.admin("GET", path)["items"] for path in ("users", "roles", "quotas", "tenants", "bans")}
    for path in ("streams", "queues", "exchanges", "pipelines", "schemas", "agents"):
        lists[path] = [item["name"] for item in target.admin("GET", path)["items"]]
    return {path: [item for item in items if "acme" not in str(item)] for path, items in lists.items()}


@pytest.fixture(params=["", "target"], ids=["default tenant", "named tenant"])
def target(tmp_path, request):
    """The parameter is the tenant of the user `target`. No test may change anything outside acme."""
    with populated_target(tmp_path) as target:
        admin = target.admin
        for name in ("acme", "target"):
            admin("PUT", f"tenants/{name}")
        admin("PUT", "users/eve", {"tenant": "acme", "roles": ["admin"]})
        grants = ["allow all stream target", "allow all subject target"]
        admin("PUT", "roles/target", {"grants": grants})
        admin("PUT", "users/target", {"tenant": request.param, "roles": ["target"], "grants": grants})
        admin("PUT", "pipelines/target", {"definition": "from = 'rule/in'\nto = 'rule/out'"})
        for kind in ("user", "role", "tenant"):
            admin("PUT", f"quotas/{kind}:target", {"connections": 4242})
        client = NatsProbe(target.server.address("nats"), "target", PASSWORD)
        with contextlib.closing(client.wire):
            assert client.allowed("SUB target 1")
            target.ids["connections"] = admin("GET", "connections?user=target")["items"][0]["id"]
            before = state(target)
            yield target
            assert state(target) == before
            assert client.publish("target")
            NatsProbe(target.server.address("nats"), "target", PASSWORD).wire.close()


def test_no_route_reaches_the_server_or_another_tenant(target):
    wrong = []
    for route in ROUTES:
        request = target.fill(route)
        status, text = target.request("eve", route.method, *request)
        areas = {grant for grant in route.grants if " admin " in grant}
        is_foreign = route.path.startswith(("/api/v1/users/{", "/api/v1/roles/{", "/api/v1/connections/{"))
        if not areas <= OWN_GRANTS:
            is_right = status in (401, 403)
        elif (
            is_foreign or route.path.endswith(("/tokens/{id}", "/access-checks")) or str(route) == "POST /api/v1/users"
        ):
            is_right = status in (400, 403, 404)
        elif route.path.endswith("/audit"):
            is_right = {event["tenant"] for event in json.loads(text)["items"]} == {"acme"}
        elif route.method == "GET" and not route.path.endswith("/openapi.json"):
            is_revealing = '"connections":4242' in text or ("target" in text and "target" not in request[0])
            is_right = status not in (401, 403) and not is_revealing
        else:
            is_right = not areas or status not in (401, 403)
        if not is_right:
            wrong.append(f"{route}: {status} {text:.200}")
        if route.operation and route.access != "open":
            status, text = target.request("eve", route.method, *request, {"Tenant": "target"})
            wrong += [f"{route} in another tenant: {status} {text:.200}"] * (status != 403)
    assert not wrong, "\n".join(wrong)


def test_users_and_rules_stay_within_the_tenant(target):
    check_admin_api(target)
    check_rabbitmq(target)
    check_import_and_audit(target)
    check_kafka(target)


def check_admin_api(target):
    def put(path, body):
        return target.request("eve", "PUT", f"/api/v1/{path}", body)

    assert put("roles/apps@acme", {"grants": ["allow publish subject a/**"]})[0] == 200
    assert json.loads(put("users/app@acme", {"roles": ["apps@acme"]})[1])["tenant"] == "acme"
    assert put("users/app@acme/password", {"password": PASSWORD})[0] == 204
    app = NatsProbe(target.server.address("nats"), "app@acme", PASSWORD)
    assert app.publish("a.b") and not app.publish("b")
    app.wire.close()

    assert put("users/target", {}) == put("users/nobody", {}), "the response does not reveal a user"
    for body in ({"tenant": "target"}, {"roles": ["target"]}, {"grants": ["allow in target all queue **"]}):
        assert put("users/app@acme", body)[0] in (400, 403)
    assert json.loads(put("users/eve", {"tenant": "", "roles": ["admin"]})[1])["tenant"] == "acme"
    for path in ("roles/*", "roles/anonymous"):
        assert put(path, {"grants": []})[0] == 403
    assert put("policies/operator/a", {"pattern": "a", "definition": {"max-length": 1}})[0] == 403
    for line, reason in (
        ("password = 'env:HOME'", "only the configuration file"),
        ("password = 'file:/etc/hostname'", "only the configuration file"),
        ("ca_file = '/etc/hostname'", "only the configuration file"),
        ("", "security.allowed_hosts"),
    ):
        status, text = put(
            "connectors/a", {"definition": f"type = 'sink'\nfrom = 'a'\nurl = 'http://10.0.0.1'\n{line}"}
        )
        assert status == 400 and reason in text


def check_import_and_audit(target):
    def call(method, path, body=None):
        return target.request("eve", method, f"/api/v1/{path}", body)

    cheap, costly = (f"$pbkdf2-sha256${rounds}$c2FsdA==${'A' * 43}=" for rounds in (4096, 1_000_000))
    users = [{"name": "bulk@acme", "password_hash": cheap}, {"name": "slow@acme", "password_hash": costly}]
    results = json.loads(call("POST", "users", {"users": [*users, {"name": "target"}]})[1])["users"]
    assert ["permission denied" in str(result) for result in results] == [False, True, True]
    assert call("POST", "users", {"tenant": "target", "users": [{"name": "a@acme"}]})[0] == 400
    assert call("POST", "users/bulk@acme/secret")[0] == 201
    own = Api(target.server, "eve", PASSWORD)
    target.admin("PUT", "users/eve/password", {"password": PASSWORD})
    assert "too costly" in str(own.request("PUT", "users/eve/password-hash", {"hash": costly}))

    wait_until(lambda: "put role apps@acme" in call("GET", "audit?limit=1000")[1], "the tenant sees its change")
    assert call("GET", "streams/__audit/records")[0] in (403, 404)
    assert call("POST", "messages", {"subject": "$SYS/audit", "value": {"text": "a"}})[0] in (400, 403)


def check_rabbitmq(target):
    def call(method, path, body=None):
        return target.request("eve", method, f"/api/{path}", body)

    assert call("PUT", "users/rabbit@acme", {"password": PASSWORD, "tags": ""})[0] == 201
    assert call("PUT", "permissions/acme/rabbit@acme", ALL_NAMES)[0] == 201
    with amqp.connect(target.server.address("amqp"), "rabbit@acme", PASSWORD, vhost="acme") as connection:
        connection.channel().queue_declare("jobs")
    assert "rabbit@acme" in call("GET", "users")[1]
    assert not [path for path in RABBITMQ_LISTS if "target" in call("GET", path)[1]]
    for path, body in {
        "users/target": {"password": "another password", "tags": "administrator"},
        "permissions/acme/target": ALL_NAMES,
        "permissions/target/rabbit@acme": ALL_NAMES,
        "permissions/%2F/rabbit@acme": ALL_NAMES,
        "topic-permissions/acme/target": ALL_NAMES | {"exchange": "amq.topic"},
        "vhosts/target": {},
        "vhost-limits/acme/max-connections": {"value": 9},
        "user-limits/rabbit@acme/max-connections": {"value": 9},
    }.items():
        assert call("PUT", path, body)[0] in range(400, 405) and call("DELETE", path)[0] in range(400, 405), path
    call("POST", "definitions", {"users": [{"name": "target", "tags": "administrator"}], "vhosts": [{"name": "new"}]})
    call("DELETE", "connections/username/target")


def check_kafka(target):
    login = {"security.protocol": "SASL_PLAINTEXT", "sasl.mechanism": "PLAIN", "sasl.username": "eve"}
    client = kafka.AdminClient(settings(target.server, login | {"sasl.password": PASSWORD}))

    def error(futures):
        failure = next(iter(futures.values())).exception(TIMEOUT)
        return failure and failure.args[0].code()

    def allow(principal):
        return error(client.create_acls([kafka.AclBinding("TOPIC", "a", "LITERAL", principal, "*", "READ", "ALLOW")]))

    def set_password(user):
        scram = kafka.ScramCredentialInfo(kafka.ScramMechanism.SCRAM_SHA_256, 4096)
        return error(
            client.alter_user_scram_credentials([kafka.UserScramCredentialUpsertion(user, scram, b"another password")])
        )

    assert set_password("kafka@acme") is None and allow("User:kafka@acme") is None
    assert target.admin("GET", "users/kafka@acme")["tenant"] == "acme"
    errors = [set_password("target"), *map(allow, ("User:target", "User:*", "Role:target", "Role:anonymous"))]
    assert set(errors) == {KafkaError.CLUSTER_AUTHORIZATION_FAILED}
    everything = kafka.AclBindingFilter("ANY", None, "ANY", None, None, "ANY", "ANY")
    for future in (client.describe_acls(everything), client.describe_user_scram_credentials()):
        listed = str(future.result(TIMEOUT))
        assert "kafka@acme" in listed and "target" not in listed
    error(client.delete_acls([everything]))
    assert target.admin("GET", "users/kafka@acme")["grants"] == []
