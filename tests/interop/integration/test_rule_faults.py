"""Each kind of rule gets each kind of fault, at a hub and at its site, and the hub's status names the cause.

All cases run side by side. Each has its own rule, which first delivers a message, and then gets its fault.
The answer of a database can quote a record, so it stays at the site, and the hub refers to the status there (ADR 161).
"""

import dataclasses
import itertools
import json
import re
import time

import pytest

from harness.api import Api
from harness.databases import LOGIN, ClickHouse, InfluxDb, Postgres
from harness.http_routes import OPENAPI
from harness.iceberg import Lakehouse
from harness.server import HOST, Server, reserve_port
from harness.sync import Network
from harness.tasks import ADMIN, set_up, table
from harness.webhook import Receiver

pytestmark = pytest.mark.databases

KINDS = re.findall(
    r"`(\w+)`", OPENAPI["components"]["schemas"]["StreamTaskStatus"]["properties"]["kind"]["description"]
)
# `permission` is that of the rule's creator, and `access` is that of its user in the remote system.
FAULTS = ["payload", "destination", "permission", "access"]
WITHOUT_REMOTE_GRANTS = ["pipeline", "parquet_sink", "clickhouse_sink"]
PLACES = ["hub", "site"]
SECONDS_MAX = 60

GOOD, MISTYPED, LARGE = {"temp": 21.5}, {"temp": "warm"}, {"temp": 21.5, "padding": "x" * 9_000}
SIZE_MAX, PASSWORD = 8_192, "a long password"
DATA_GRANTS = [f"allow all {kind} **" for kind in ("subject", "stream", "queue", "exchange", "group")]
ADMIN_GRANT = "allow all admin **"


def call(api, method, path, body=None):
    status, response = api.request(method, path, body)
    assert status < 300, f"{method} {path}: {status} {response}"


def add_user(api, name, grants):
    call(api, "PUT", f"users/{name}", {"grants": grants})
    call(api, "PUT", f"users/{name}/password", {"password": PASSWORD})


def publish(api, subject, value):
    call(api, "POST", "messages", {"subject": subject, "value": {"text": json.dumps(value)}})


@dataclasses.dataclass
class Case:
    """One rule with its fault. A subclass sets up one family of rules, and has a `cause` for each fault."""

    world: World
    kind: str
    fault: str
    place: str
    bad_value = MISTYPED

    def __str__(self):
        return f"{self.place}_{self.kind}_{self.fault}"

    @property
    def api(self):
        return self.world.apis[self.place]

    @property
    def path(self):
        return f"{'pipelines' if self.kind == 'pipeline' else 'connectors'}/{self}"

    def create(self):
        keys = {"from_": f"in/{self}"} | self.prepare()
        definition = table("pipeline" if self.kind == "pipeline" else "connector", name=str(self), **keys)
        creator = self.world.creators[self.place] if self.fault == "permission" else self.api
        call(creator, "PUT", self.path, {"definition": definition})

    def send(self, value):
        publish(self.api, f"in/{self}", value)

    def add_output(self):
        call(self.api, "PUT", f"streams/{self}", {"filters": [f"out/{self}"], "partitions": 1})

    def fill_output(self):
        call(self.api, "PATCH", f"streams/{self}", {"max_records": 1, "discard": "new"})

    def break_payload(self):
        """Most rules only need the `bad_value`."""

    def break_permission(self):
        call(self.api, "PUT", "users/creator", {"grants": [ADMIN_GRANT]})

    def cause(self):
        return '"creator", lacks the permission' if self.fault == "permission" else self.causes[self.fault]


class Pipeline(Case):
    causes = {"payload": "value.temp.*no matching overload", "destination": "limit.*stream|stream.*full"}
    break_destination = Case.fill_output

    def prepare(self):
        self.add_output()
        return {"to": f"out/{self}", "select": {"double": "value.temp * 2.0"}}


class Bridge(Case):
    """A connector to another broker, which is a further server."""

    bad_value = LARGE

    def remote_keys(self):
        protocol, direction = self.kind.split("_")
        is_doomed = (direction, self.fault) == ("sink", "destination")
        self.remote = self.world.remotes["doomed" if is_doomed else direction]
        self.remote_api = Api(self.remote, **ADMIN)
        if protocol == "kafka":
            call(self.remote_api, "PUT", f"streams/{self}", {"filters": [str(self)], "partitions": 1})
        url = "{}://{}:{}".format(protocol, *self.remote.address(protocol))
        user = str(self) if self.fault == "access" else "bridge"
        if self.fault == "access":
            add_user(self.remote_api, user, DATA_GRANTS)
        return {"type": direction, "url": url, "user": user, "password": PASSWORD}

    def break_access(self):
        # An MQTT source needs half a minute to detect a lost permission, so its user is disabled.
        is_enabled = self.kind != "mqtt_source"
        call(self.remote_api, "PUT", f"users/{self}", {"grants": [], "enabled": is_enabled})


class BridgeSink(Bridge):
    causes = {
        "payload": "too ?large|exceeds|size",
        "destination": "refused|closed|reset",
        "access": "not ?authorized|not accessible|access.refused|password",
    }

    def prepare(self):
        return self.remote_keys() | {"to": str(self)}

    def break_destination(self):
        self.remote.kill()


class BridgeSource(Bridge):
    causes = BridgeSink.causes | {"destination": Pipeline.causes["destination"]}
    break_destination = Case.fill_output

    def prepare(self):
        keys = self.remote_keys()
        self.add_output()
        if self.kind == "amqp_source":
            call(self.remote_api, "PUT", f"queues/{self}", {})
            call(self.remote_api, "POST", "bindings", {"filter": str(self), "queue": str(self)})
        return keys | {"from_": str(self), "to": f"out/{self}"}

    def send(self, value):
        publish(self.remote_api, str(self), value)

    def break_payload(self):
        call(self.api, "PATCH", f"streams/{self}", {"max_message_bytes": SIZE_MAX})


class Webhook(Case):
    bad_value = {"celsius": 21.5}
    causes = {"payload": "temp", "destination": "404", "access": "401"}

    def prepare(self):
        self.receiver = self.world.enter_context(Receiver())
        return {"type": "sink", "url": self.receiver.url, "body": '{"temp": ${value.temp}}'}

    def break_destination(self):
        self.receiver.statuses += [404] * 10_000

    def break_access(self):
        self.receiver.statuses += [401] * 10_000


class Table(Case):
    def table_keys(self, url, login=LOGIN):
        return {"type": "sink", "url": url, "table": str(self), "columns": ["temp"]} | login


class PostgresTable(Table):
    causes = {"payload": "column temp", "destination": "does not exist", "access": "permission denied"}

    def prepare(self):
        database = self.world.postgres
        database.execute(f"CREATE TABLE {self} (temp float8); GRANT ALL ON {self} TO writer")
        return self.table_keys(database.url, {"user": "writer", "password": PASSWORD})

    def break_destination(self):
        self.world.postgres.execute(f"DROP TABLE {self}")

    def break_access(self):
        self.world.postgres.execute(f"REVOKE ALL ON {self} FROM writer")


class ClickHouseTable(Table):
    causes = {"payload": "column temp", "destination": "doesn't exist|does not exist"}

    def prepare(self):
        self.world.clickhouse.request("/", f"CREATE TABLE {self} (temp Float64) ENGINE = MergeTree ORDER BY tuple()")
        return self.table_keys(self.world.clickhouse.url)

    def break_destination(self):
        self.world.clickhouse.request("/", f"DROP TABLE {self}")


class InfluxTable(Table):
    causes = {"payload": "type conflict", "destination": "database not found", "access": "not authorized"}

    def prepare(self):
        database = self.world.influxdb
        database.rows(f"CREATE DATABASE {self}; CREATE USER {self} WITH PASSWORD '{PASSWORD}'")
        database.rows(f"GRANT WRITE ON {self} TO {self}")
        url = database.url.replace("telemetry", str(self))
        return self.table_keys(url, {"user": str(self), "password": PASSWORD})

    def break_destination(self):
        self.world.influxdb.rows(f"DROP DATABASE {self}")

    def break_access(self):
        self.world.influxdb.rows(f"REVOKE WRITE ON {self} FROM {self}")


class ParquetFiles(Case):
    causes = {"payload": "column temp", "destination": "not a directory|file exists"}

    def prepare(self):
        self.directory = self.world.lake / str(self)
        self.directory.mkdir()
        keys = {"columns": ["temp"], "types": {"temp": "double"}, "flush_interval": "200ms"}
        return {"type": "sink", "url": f"file://{self.directory}"} | keys

    def break_destination(self):
        self.directory.rename(self.directory.with_suffix(".moved"))
        self.directory.touch()


class IcebergTable(Case):
    causes = {"payload": "column temp", "destination": "format version 3", "access": "403"}

    def prepare(self):
        self.gateway = self.world.enter_context(self.world.lakehouse.gateway())
        keys = {"columns": {"time": "timestamp", "temp": "value.temp"}, "types": {"temp": "double"}}
        return {"type": "sink", "url": self.gateway.url} | self.world.lakehouse.keys(f"db.{self}") | keys

    def break_destination(self):
        self.world.lakehouse.update(f"db.{self}", {"action": "upgrade-format-version", "format-version": 3})

    def break_access(self):
        self.gateway.handle = lambda request: (403, {})


FAMILIES = {
    "pipeline": Pipeline,
    "webhook_sink": Webhook,
    "postgres_sink": PostgresTable,
    "clickhouse_sink": ClickHouseTable,
    "influxdb_sink": InfluxTable,
    "parquet_sink": ParquetFiles,
    "iceberg_sink": IcebergTable,
    **{f"{protocol}_sink": BridgeSink for protocol in ("mqtt", "kafka", "amqp")},
    **{f"{protocol}_source": BridgeSource for protocol in ("mqtt", "kafka", "amqp")},
}
CASES = [
    (kind, fault, place)
    for kind, fault, place in itertools.product(KINDS, FAULTS, PLACES)
    if fault != "access" or kind not in WITHOUT_REMOTE_GRANTS
]


class World(Network):
    """A hub, its site, and the remote systems of their rules."""

    def start(self):
        self.lake = self.home("lake")
        self.postgres = self._own(Postgres(reserve_port()))
        self.postgres.execute(f"CREATE USER writer PASSWORD '{PASSWORD}'; GRANT ALL ON SCHEMA public TO writer")
        self.clickhouse = self._own(ClickHouse(self.home("clickhouse")))
        self.influxdb = self._own(InfluxDb(self.home("influxdb")))
        self.lakehouse = self.enter_context(Lakehouse(self.home("lakehouse")))

        limit = f"[limits]\nmax_message_bytes = {SIZE_MAX}\n"
        settings = {"sink": limit, "source": "", "doomed": ""}
        self.remotes = {name: self._start(Server, name, more=more) for name, more in settings.items()}
        for api in map(set_up, self.remotes.values()):
            add_user(api, "bridge", DATA_GRANTS)

        allowed = f'[security]\nallowed_hosts = ["{HOST}"]\nallowed_stores = ["file://{self.lake}/"]\n'
        servers = {"hub": self.hub(allowed), "site": self.site(password=PASSWORD, more=allowed)}
        self.apis = {place: set_up(server) for place, server in servers.items()}
        self.creators = {place: Api(server, "creator", PASSWORD) for place, server in servers.items()}
        add_user(self.apis["hub"], "s1", ["allow publish subject sites/s1/**"])
        for api in self.apis.values():
            add_user(api, "creator", [ADMIN_GRANT, *DATA_GRANTS])

    def rules_at(self, place):
        return self.apis[place].all("pipelines") + self.apis[place].all("connectors")

    def rules_at_the_hub(self):
        """Returns the rules of both places by their names, as the hub shows them."""
        site = self.apis["hub"].request("GET", "sites/s1")[1]
        return {rule["name"]: rule for rule in self.rules_at("hub") + site.get("rules", [])}

    def rules_with_causes(self):
        """Returns the same, but with the site's own status of each rule for which the hub refers to it."""
        shown = self.rules_at_the_hub()
        for rule in self.rules_at("site"):
            if "at the site has the cause" in (shown[rule["name"]]["error"] or ""):
                shown[rule["name"]] = rule | {"is_from_site": True}
        return shown


def deliver_first_messages(world, cases):
    deadline, waiting = time.monotonic() + 2 * SECONDS_MAX, cases
    while waiting:
        # A source misses the messages before its subscription, so they are repeated.
        for case in waiting:
            case.send(GOOD)
        time.sleep(1)
        sent = {rule["name"]: rule["sent"] for place in PLACES for rule in world.rules_at(place)}
        shown = world.rules_at_the_hub()
        waiting = [case for case in cases if not sent[str(case)] or shown.get(str(case), {}).get("state") != "running"]
        assert time.monotonic() < deadline, {str(case): shown.get(str(case)) for case in waiting}


@pytest.fixture(scope="module")
def outcomes(tmp_path_factory):
    """Maps each case to its cause, and to the last status that the hub has shown within a minute of the fault."""
    with World(tmp_path_factory.mktemp("faults")) as world:
        world.start()
        cases = [FAMILIES[kind](world, kind, fault, place) for kind, fault, place in CASES]
        for case in cases:
            case.create()
        deliver_first_messages(world, cases)

        deadline, waiting, found = time.monotonic() + SECONDS_MAX, cases, {}
        for case in cases:
            getattr(case, f"break_{case.fault}")()
        while waiting and time.monotonic() < deadline:
            for case in waiting:
                for _ in range(3):
                    case.send(case.bad_value if case.fault == "payload" else GOOD)
            time.sleep(1)
            shown = world.rules_with_causes()
            if time.monotonic() < deadline:
                found |= {str(case): (case.cause(), shown[str(case)]) for case in waiting}
            waiting = [case for case in waiting if not names_cause(*found[str(case)])]
        found["site"] = world.apis["hub"].get("sites/s1")
    return found


def names_cause(cause, status):
    return status["state"] in ("retrying", "rejecting") and re.search(cause, status["error"], re.IGNORECASE)


@pytest.mark.parametrize(("kind", "fault", "place"), CASES)
def test_hub_names_the_cause_within_a_minute(outcomes, kind, fault, place):
    cause, status = outcomes[f"{place}_{kind}_{fault}"]
    assert status["kind"] == kind
    assert names_cause(cause, status), f"{status['state']}: {status['error']}"

    is_withheld = place == "site" and issubclass(FAMILIES[kind], Table) and status["state"] == "retrying"
    assert status.get("is_from_site", False) == is_withheld


def test_site_with_failing_rules_is_failing(outcomes):
    assert outcomes["site"]["state"] == "failing" and "more rules fail" in outcomes["site"]["error"]
