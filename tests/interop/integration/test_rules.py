"""Tests the pipelines and connectors that are created at run time (ADR 145)."""

import concurrent.futures
import contextlib
import http.server
import json
import queue
import threading

import pytest

from harness import mqtt, nats
from harness.api import Api
from harness.ctl import Ctl
from harness.server import HOST, Server
from harness.servers import start_with_admin
from harness.tasks import headers, payloads, send, stream, table
from harness.waiting import TIMEOUT, wait_until

PASSWORD = "correct horse battery"
ALLOWED = f'[security]\nallowed_hosts = ["{HOST}"]\n'
CONFIG = ALLOWED + stream("in") + stream("out") + table("pipeline", name="of-file", from_="file/in", to="file/out")


class Rules(Api):
    """A user of the admin API, in one tenant."""

    def __init__(self, server, user="admin", tenant=None):
        super().__init__(server, user, PASSWORD)
        self.server = server
        self.headers |= {"Tenant": tenant} if tenant else {}

    def ok(self, method, path, body=None):
        status, answer = self.request(method, path, body)
        assert status < 300, answer
        return answer

    def put(self, path, **keys):
        return self.request("PUT", path, {"definition": table(path.split("s/")[0], **keys)})

    def save(self, path, **keys):
        status, answer = self.put(path, **keys)
        assert status == 200, answer
        return answer

    def refusal(self, path, **keys):
        status, answer = self.put(path, **keys)
        return status, answer["error"]["message"] if status >= 400 else ""

    def wait(self, path, error="", **expected):
        def matches():
            status = self.get(path)
            return error in (status["error"] or "") and all(status[key] == value for key, value in expected.items())

        wait_until(matches, f"{path} has {expected} {error}", 20, interval=0.05)

    def records(self, subject, name="out"):
        found = self.get(f"streams/{name}/records?offset=0&limit=1000")["items"]
        return [record for record in found if record["subject"].startswith(subject)]

    def payloads(self, subject):
        return [record["value"]["text"] for record in self.records(subject)]

    def add_user(self, name, *grants):
        self.ok("PUT", f"users/{name}", {"grants": grants})
        self.ok("PUT", f"users/{name}/password", {"password": PASSWORD})
        return Rules(self.server, name)


@pytest.fixture(scope="module")
def admin(tmp_path_factory):
    with contextlib.closing(start_with_admin(tmp_path_factory.mktemp("rules"), PASSWORD, more=CONFIG)) as server:
        yield Rules(server)


@pytest.fixture
def own_admin(tmp_path):
    with contextlib.closing(start_with_admin(tmp_path, PASSWORD, more=CONFIG)) as server:
        yield Rules(server)


@pytest.fixture
def receiver():
    """A web server that queues the path and the `Authorization` header of each request, and redirects /moved.

    It answers /write with an error page that repeats the path.
    """
    requests = queue.Queue()

    class Handler(http.server.BaseHTTPRequestHandler):
        error_message_format = "%(explain)s"

        def do_POST(self):
            self.rfile.read(int(self.headers["Content-Length"]))
            requests.put((self.path, self.headers["Authorization"]))
            if self.path.startswith("/write"):
                return self.send_error(404, explain=self.path)
            self.send_response(307 if self.path == "/moved" else 204)
            self.send_header("Location", "/elsewhere")
            self.end_headers()

        def log_message(self, *_):
            pass

    with http.server.ThreadingHTTPServer((HOST, 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.02,), daemon=True).start()
        yield f"http://{HOST}:{server.server_port}", requests
        server.shutdown()


def test_pipeline_keeps_its_position_until_it_is_deleted(admin):
    path, keys = "pipelines/life", {"from_": "in/life", "to": "out/life"}
    assert admin.save(path, **keys)["creator"] == "admin"
    send(admin.server, [("in/life", 1)])
    admin.wait(path, sent=1)
    assert admin.ok("POST", f"{path}/pause")["state"] == "paused"
    send(admin.server, [("in/life", 2)])
    admin.save(path, **keys, select={"n": "value"})
    admin.wait(path, state="paused", backlog=1)
    admin.ok("POST", f"{path}/resume")
    admin.wait(path, sent=1)
    admin.ok("DELETE", path)
    assert admin.request("GET", path)[0] == 404
    send(admin.server, [("in/life", 3)])
    admin.save(path, **keys)
    admin.wait(path, sent=3)
    assert admin.payloads("out/life") == ["1", '{"n":2}', "1", "2", "3"]


def test_pipeline_keeps_its_position_in_another_output_stream(admin):
    admin.save("pipelines/moved", from_="in/moved", to="uncaptured")
    send(admin.server, [("in/moved", 1)])
    admin.wait("pipelines/moved", sent=1)
    admin.save("pipelines/moved", from_="in/moved", to="out/moved")
    send(admin.server, [("in/moved", 2)])
    assert wait_until(lambda: admin.payloads("out/moved"), "a result arrives") == ["2"]


def test_groups_move_to_another_output_stream_and_end_with_a_new_expression(own_admin):
    for to, on_change, sent in (("uncaptured", "value", 300), ("out/a", "value", 0), ("out/a", "dyn(value)", 300)):
        own_admin.save("pipelines/p", from_="in/#", to=to, on_change=on_change)
        # These names need several pages of entries. The last record always has a result, which causes a commit.
        send(own_admin.server, [*((f"in/{group:0500}", 1) for group in range(300)), ("in/last", [to, on_change])])
        own_admin.wait("pipelines/p", sent=sent + 1, filtered=300 - sent)


def test_pipeline_that_moves_under_load_repeats_nothing(own_admin):
    admin, stop, sent = own_admin, threading.Event(), []

    def load():
        while not stop.is_set():
            batch = range(len(sent), len(sent) + 5)
            send(admin.server, [("in/a", number) for number in batch])
            sent.extend(batch)

    def results():
        return [int(payload) for name in ("out", "_default") for payload in payloads(admin, name)]

    with concurrent.futures.ThreadPoolExecutor() as pool:
        publisher = pool.submit(load)
        try:
            for to in ["out/a", "uncaptured"] * 10:
                admin.save("pipelines/p", from_="in/#", to=to)
                admin.wait("pipelines/p", state="running")
        finally:
            stop.set()
        publisher.result()
    wait_until(lambda: sent[-1] in results(), "the last result arrives", 20)
    assert sorted(results()) == sent


def test_start_new_means_the_time_of_the_response(own_admin):
    # The partitions make the first attempt slow.
    own_admin.ok("PUT", "streams/wide", {"filters": ["wide/#"], "partitions": 500})
    with mqtt.Client(own_admin.server.address("mqtt")) as client:
        for number in range(10):
            saved = own_admin.save(f"pipelines/p{number}", from_=f"wide/{number}", to="out/new", start="new")
            client.publish(f"wide/{number}", str(number), 1)
            assert saved["stream"] == "wide" and saved["state"] == "running"
    wait_until(lambda: len(own_admin.payloads("out/new")) == 10, "all results arrive", 20)


def test_wider_input_of_a_paused_rule_skips_nothing(own_admin):
    admin, keys = own_admin, {"to": "out/wider/all", "start": "new"}
    admin.save("pipelines/p", from_="in/a", **keys)
    admin.wait("pipelines/p", state="running")
    admin.ok("POST", "pipelines/p/pause")
    admin.save("pipelines/p", from_="+/a", **keys)
    admin.ok("POST", "messages", {"subject": "other/a", "value": {"text": "1"}})
    admin.ok("POST", "pipelines/p/resume")
    assert wait_until(lambda: admin.payloads("out/wider"), "a result arrives") == ["1"]


@pytest.mark.parametrize("start", ["first", "new"])
def test_deleted_input_stream_repeats_nothing(admin, token, start):
    path, keys = f"pipelines/{token}", {"from_": f"{token}/#", "to": f"out/{token}", "start": start}

    def copy(text):
        admin.ok("POST", "messages", {"subject": f"{token}/a", "value": {"text": text}})
        wait_until(lambda: text in admin.payloads(f"out/{token}"), f"{text} is copied", 20)

    admin.save(path, **keys)
    admin.wait(path, state="running")
    copy("1")
    admin.ok("PUT", f"streams/{token}", {"filters": [f"{token}/#"]})
    # A change makes the pipeline notice the stream at once.
    admin.save(path, **keys)
    copy("2")
    admin.wait(path, stream=token)
    admin.ok("DELETE", f"streams/{token}")
    copy("3")
    assert admin.payloads(f"out/{token}") == ["1", "2", "3"]


@pytest.mark.parametrize("start", ["first", "new"])
def test_input_stream_that_is_created_again_skips_nothing(admin, token, start):
    path, definition = f"pipelines/{token}", {"filters": [f"{token}/#"]}
    admin.ok("PUT", f"streams/{token}", definition)
    admin.save(path, from_=f"{token}/#", to=f"out/{token}", start=start)
    admin.wait(path, state="running")
    admin.ok("POST", f"{path}/pause")
    admin.ok("DELETE", f"streams/{token}")
    admin.ok("POST", "messages", {"subject": f"{token}/a", "value": {"text": "1"}})
    admin.ok("PUT", f"streams/{token}", definition)
    admin.ok("POST", "messages", {"subject": f"{token}/a", "value": {"text": "2"}})
    admin.ok("POST", f"{path}/resume")
    admin.wait(path, sent=2, backlog=0)
    assert sorted(admin.payloads(f"out/{token}")) == ["1", "2"]


@pytest.mark.parametrize("start", ["first", "new"])
def test_stream_that_stops_matching_and_matches_again_is_read_once(admin, token, start):
    path, keys = f"pipelines/{token}", {"from_": f"{token}/#", "to": f"out/{token}", "start": start}

    def capture(prefix):
        body = json.dumps({"name": token, "subjects": [f"{prefix}.>"]})
        with nats.RawClient(admin.server.address("nats"), user="admin", **{"pass": PASSWORD}) as client:
            client.send(f"SUB _INBOX.a 1\r\nPUB $JS.API.STREAM.UPDATE.{token} _INBOX.a {len(body)}\r\n{body}\r\n")
            assert "error" not in json.loads(client.message()[-1])

    admin.save(path, **keys)
    admin.ok("POST", f"{path}/pause")
    admin.ok("PUT", f"streams/{token}", {"filters": [f"{token}/#"]})
    admin.ok("POST", "messages", {"subject": f"{token}/a", "value": {"text": "1"}})
    capture(f"other-{token}")
    admin.wait(path, backlog=1)
    admin.ok("POST", f"{path}/resume")
    admin.wait(path, sent=1, backlog=0)
    admin.ok("POST", "messages", {"subject": f"{token}/a", "value": {"text": "2"}})
    admin.wait(path, sent=2, backlog=0)
    capture(token)
    admin.ok("POST", "messages", {"subject": f"{token}/a", "value": {"text": "3"}})
    # A change makes the pipeline look for its streams at once.
    admin.save(path, **keys)
    wait_until(lambda: "3" in admin.payloads(f"out/{token}"), "the last message is copied")
    assert admin.payloads(f"out/{token}") == ["1", "2", "3"]


def test_paused_rule_of_the_file_does_not_block_the_name_of_its_deleted_tenant(tmp_path):
    more = table("pipeline", name="p", tenant="acme", from_="in/#", to="out/a")
    with contextlib.closing(start_with_admin(tmp_path, PASSWORD, more=more)) as server:
        admin, acme = Rules(server), Rules(server, tenant="acme")
        admin.ok("PUT", "tenants/acme")
        acme.wait("pipelines/p", state="running")
        acme.ok("POST", "pipelines/p/pause")
        admin.ok("DELETE", "tenants/acme")
        wait_until(lambda: admin.request("PUT", "tenants/acme")[0] == 200, "the name is free", 10, interval=0.1)


def test_output_is_retained_and_qos_0_needs_no_stream(admin):
    admin.save("pipelines/latest", from_="plant/+", select={"sensor": "tokens[1]"}, to="last/{subject}", retain=True)
    with mqtt.Client(admin.server.address("mqtt")) as client:
        client.publish("plant/oven", "{}")
        admin.wait("pipelines/latest", sent=1)
        client.subscribe("last/#")
        message = client.next()
    assert (message.topic, message.payload, message.retain) == ("last/plant/oven", b'{"sensor":"oven"}', True)


def test_definition_is_validated_like_the_file(admin):
    admin.save("pipelines/forth", from_="cycle/a", to="cycle/b")
    for name, keys, status, message in [
        ("p", {"filtr": "true"}, 400, 'did you mean "filter"?'),
        ("p", {"filter": "temp > 1"}, 400, "pipeline.filter: invalid CEL expression"),
        ("p", {"tenant": "other"}, 400, "pipeline.tenant"),
        ("p", {"from_": "cycle/b", "to": "cycle/a"}, 409, "feed the output back"),
        ("a.b", {}, 400, "pipeline.name"),
        ("of-file", {}, 409, "the configuration file defines it"),
    ]:
        refusal = admin.refusal(f"pipelines/{name}", **{"from_": "in/a", "to": "out/a"} | keys)
        assert refusal[0] == status and message in refusal[1], refusal
    assert admin.request("DELETE", "pipelines/of-file")[0] == 409


def test_rule_cannot_reach_the_files_or_the_network_of_the_server(admin):
    sink = {"type": "sink", "from_": "in/none", "url": f"https://{HOST}"}
    for keys, message in [
        ({"authorization": "env:HOME"}, "only the configuration file"),
        ({"user": "u", "password": "file:/etc/hostname"}, "only the configuration file"),
        ({"ca_file": "/etc/hostname"}, "only the configuration file"),
        ({"url": "http://169.254.169.254/latest"}, "security.allowed_hosts"),
        ({"url": "http://localhost"}, "security.allowed_hosts"),
        ({"url": f"kafka://{HOST},example.com", "to": "t"}, "security.allowed_hosts"),
        ({"url": "file:///tmp/lake"}, "security.allowed_stores"),
    ]:
        for method, path in (("PUT", "connectors/c"), ("POST", "connectors/c/test")):
            status, answer = admin.request(method, path, {"definition": table("connector", **sink | keys)})
            assert status == 400 and message in answer["error"]["message"], answer


def test_webhook_follows_no_redirect(admin, receiver):
    url, requests = receiver
    admin.save("connectors/redirected", type="sink", from_="in/redirected", url=f"{url}/moved")
    send(admin.server, [("in/redirected", 1)])
    admin.wait("connectors/redirected", "307")
    admin.ok("DELETE", "connectors/redirected")
    assert {path for path, _ in requests.queue} == {"/moved"}


@pytest.mark.single_node("the remote broker advertises an address of its own")
@pytest.mark.parametrize(
    "keys", [{"type": "sink", "from_": "in/far", "to": "far"}, {"type": "source", "from_": "far", "to": "out/far"}]
)
def test_kafka_connector_refuses_an_advertised_host_that_is_not_allowed(admin, tmp_path, keys):
    with contextlib.closing(Server(tmp_path, sections={"kafka": ['advertised_address = "localhost:1"']})) as remote:
        assert Api(remote).request("PUT", "streams/far", {})[0] == 201
        admin.save("connectors/far", url="kafka://{}:{}".format(*remote.address("kafka")), **keys)
        send(admin.server, [("in/far", 1)])
        admin.wait("connectors/far", "the host localhost:1 is not allowed")
        admin.ok("DELETE", "connectors/far")


def test_secret_is_never_shown_and_reaches_only_its_recipient(own_admin, receiver):
    admin, (url, requests), path = own_admin, receiver, "connectors/hook"
    shown = admin.save(path, type="sink", from_="in/hook", url=f"{url}/sesame", authorization="Bearer sesame")
    definition = shown["definition"]
    for changed in (definition.replace(url, f"http://{HOST}:1"), definition.replace("/***", "/other")):
        for method, target in (("PUT", path), ("POST", f"{path}/test")):
            status, answer = admin.request(method, target, {"definition": changed})
            assert status == 400 and "again" in answer["error"]["message"], answer
    admin.ok("PUT", path, {"definition": f"{definition}format = 'raw'"})
    admin.server.kill_and_restart()
    send(admin.server, [("in/hook", 1)])
    assert requests.get(timeout=TIMEOUT) == ("/sesame", "Bearer sesame")
    visible = [shown, admin.get(path), admin.get("connectors"), admin.get("audit"), admin.server.log()]
    assert "sesame" not in json.dumps(visible) and "save connector hook" in json.dumps(visible)


@pytest.mark.parametrize("parameter", ["p", "token"])
def test_secret_in_a_query_is_in_no_definition_and_no_error(admin, receiver, token, parameter):
    url = f"{receiver[0].replace('http', 'influxdb')}/write?db=plant&{parameter}={token}"
    admin.save("connectors/points", type="sink", from_="in/points", url=url, table="t", columns=["v"])
    admin.wait("connectors/points", "404")
    visible = json.dumps(admin.get("connectors/points")) + admin.server.log()
    admin.ok("DELETE", "connectors/points")
    assert token not in visible


@pytest.mark.single_node("the test rewrites the configuration file")
def test_stored_connector_stops_when_its_host_is_no_longer_allowed(own_admin):
    own_admin.save("connectors/hook", type="sink", from_="in/hook", url=f"http://{HOST}:1")
    own_admin.server.kill()
    own_admin.server.more = stream("in")
    own_admin.server.start()
    own_admin.wait("connectors/hook", "security.allowed_hosts", state="invalid")
    own_admin.ok("DELETE", "connectors/hook")


def test_creator_needs_the_whole_input_and_every_output(admin):
    grants = ["alter admin pipelines", "alter admin connectors", "consume subject in/ada/#", "publish subject out/#"]
    ada = admin.add_user("ada", *(f"allow {grant}" for grant in grants), "deny all subject in/ada/secret/#")
    keys = {"from_": "in/ada/public/+", "to": "out/ada", "dead_letter": "out/ada-failed"}
    anywhere = {"to": "{group}", "group_by": "key"}
    for changed in ({"from_": "in/other"}, {"from_": "in/ada/#"}, anywhere, {"dead_letter": "in/x"}):
        assert ada.refusal("pipelines/ada", **keys | changed)[0] == 403, changed
    body = {"definition": table("pipeline", **keys | {"from_": "in/ada/#"}), "recent": 5}
    assert ada.request("POST", "pipelines/ada/test", body)[0] == 403
    assert "connector-definitions" in ada.refusal("connectors/ada", type="sink", from_="in/ada/a", url="http://a")[1]
    admin.save("pipelines/batches", from_="in/ada/secret/+", to="out/batches", batch_size=10)
    assert ada.refusal("pipelines/batches", **keys)[0] == 403
    ada.save("pipelines/ada", **keys)
    send(admin.server, [("in/ada/public/a", 1)])
    admin.wait("pipelines/ada", sent=1, backlog=0, failures=0)


def test_rule_stops_without_a_loss_while_its_creator_lacks_a_permission(admin):
    grants = ["allow alter admin pipelines", "allow consume,publish subject #"]
    path, keys = "pipelines/bob", {"from_": "in/bob/+", "to": "out/bob"}
    admin.add_user("bob", *grants).save(path, **keys)
    admin.wait(path, state="running")
    admin.ok("PUT", "users/bob", {"grants": [*grants, "deny consume subject in/bob/secret"]})
    send(admin.server, [("in/bob/secret", 1), ("in/bob/public", 2)])
    admin.wait(path, 'user "bob", lacks the permission to consume', sent=0)
    admin.ok("DELETE", "users/bob")
    admin.wait(path, "is deleted")
    admin.save(path, **keys)
    admin.wait(path, sent=2, creator="admin")
    assert admin.payloads("out/bob") == ["1", "2"]


def test_connectors_need_only_grants_for_subjects_and_stop_with_their_creator(admin, receiver):
    grants = ["alter admin connector-definitions", "consume subject in/cy/#", "publish subject out/cy/#"]
    cy, (url, requests) = admin.add_user("cy", *(f"allow {grant}" for grant in grants)), receiver
    source = {"url": "mqtt://{}:{}".format(*admin.server.address("mqtt")), "from_": "in/cy/#", "to": "out/cy/{subject}"}
    paths = {"connectors/cy-sink": {"type": "sink", "from_": "in/cy/#", "url": url}}
    paths["connectors/cy-source"] = {"type": "source", "user": "admin", "password": PASSWORD, **source}
    for path, keys in paths.items():
        cy.save(path, **keys, dead_letter="out/cy/failed")
        admin.wait(path, state="running")
    send(admin.server, [("in/cy/a", 1)])
    for path in paths:
        admin.wait(path, sent=1, failures=0)
    admin.ok("DELETE", "users/cy")
    send(admin.server, [("in/cy/a", 2)])
    for path in paths:
        admin.wait(path, 'user "cy", is deleted', sent=1)
        admin.ok("DELETE", path)
    assert (requests.qsize(), admin.payloads("out/cy")) == (1, ["1"])


def test_rule_belongs_to_its_tenant(admin):
    admin.ok("PUT", "tenants/acme")
    acme = Rules(admin.server, tenant="acme")
    acme.save("pipelines/own", from_="in/own", to="out/own")
    send(admin.server, [("in/own", "default")])
    acme.ok("POST", "messages", {"subject": "in/own", "value": {"text": "acme"}})
    acme.wait("pipelines/own", sent=1, tenant="acme")
    acme.save("pipelines/of-file", from_="in/other", to="out/other")
    assert not admin.payloads("out/own")
    assert admin.request("GET", "pipelines/own")[0] == 404
    admin.ok("DELETE", "tenants/acme")
    admin.ok("PUT", "tenants/acme")
    assert not acme.all("pipelines")


@pytest.mark.parametrize(
    "source",
    [
        "[payload]" + ".map(x, x + x)" * 40 + ".size() > 0",
        "[1]" + ".map(x, [x, x])" * 40 + ".size() > 0 || true",
        "value.all(x, x in value)",
        "[value, value, value, value, value].size() > 0",
    ],
    ids=["text", "lists", "quadratic", "copies"],
)
def test_hostile_expression_makes_a_dead_letter(admin, token, source):
    admin.save(f"pipelines/{token}", from_=f"in/{token}", filter=source, to="out/never", dead_letter=f"out/{token}")
    send(admin.server, [(f"in/{token}", json.dumps([1] * 60_000, separators=",:"))])
    admin.wait(f"pipelines/{token}", dead_lettered=1)
    assert "steps" in headers(admin.records(f"out/{token}")[0])["Robust-Error"]


def test_deep_expression_is_refused_or_runs(admin):
    for source in ("(" * 1000 + "true" + ")" * 1000, "value" + ".a" * 1000, "1" + "+1" * 1000):
        assert admin.refusal("pipelines/deep", from_="in/deep", filter=source, to="out/deep")[0] == 400
    admin.save("pipelines/deep", from_="in/deep", select={"n": "value" + "+1.0" * 80}, to="out/deep")
    send(admin.server, [("in/deep", 0)])
    assert wait_until(lambda: admin.payloads("out/deep"), "a result arrives") == ['{"n":80}']


def test_ctl_tests_and_manages_rules(own_admin, receiver, tmp_path):
    ctl, file = Ctl(tmp_path, own_admin.server), tmp_path / "rules.toml"
    ctl.run("login", "admin", "--password-stdin", text=f"{PASSWORD}\n")
    sink = {"type": "sink", "from_": "in/#", "url": receiver[0], "format": "raw", "authorization": "sesame"}
    hot = {"from_": "in/+", "filter": "value > 7", "select": {"n": "value"}, "to": "out/hot"}
    file.write_text(table("pipeline", name="hot", **hot) + table("connector", name="hook", **sink))
    send(own_admin.server, [("in/a" if number % 2 else "in/a/other", number) for number in range(12)])

    result = ctl.json("pipeline", "test", "hot", "--config", file, "--recent", "3")
    assert ([one["payload"] for one in result["records"]], result["samples"]) == (['{"n":9}', '{"n":11}'], 3)
    result = ctl.json("connector", "test", "hook", "--config", file, "--recent", "2")
    assert [one["payload"] for one in result["records"]] == ["10", "11"] and receiver[1].empty()

    for noun, name in (("pipeline", "hot"), ("connector", "hook")):
        ctl.run(noun, "create", name, "--config", file)
        assert "already exists" in ctl.run(noun, "create", name, "--config", file, code=6)
        exported = ctl.run(noun, "export", name)
        assert "sesame" not in exported
        ctl.run(noun, "set", name, "--config", "-", text=exported)
        ctl.run(noun, "pause", name)
        assert ctl.json(noun, "show", name)["state"] == "paused"
        ctl.run(noun, "delete", name, "--yes")


def test_pipeline_test_needs_no_user_on_a_fresh_server(configured, tmp_path):
    keys = {"name": "alerts", "from_": "factory/+/+", "select": {"sensor": "tokens[2]"}, "to": "alerts/{subject}"}
    server = configured(table("pipeline", **keys))
    output = Ctl(tmp_path, server).run("pipeline", "test", "alerts", "--subject", "factory/line1/oven", text="{}")
    assert '{"sensor":"oven"}' in output
    assert Api(server).request("PUT", "pipelines/new", {"definition": "from = 'a'\nto = 'b'"})[0] == 401


def test_backlog_of_a_paused_rule_includes_a_new_stream(admin, token):
    path, message = f"pipelines/{token}", {"subject": f"{token}/a", "value": {"text": "1"}}
    admin.save(path, from_=f"{token}/#", to=f"out/{token}")
    admin.wait(path, state="running")
    admin.ok("POST", f"{path}/pause")
    admin.ok("POST", "messages", message)
    admin.wait(path, state="paused", backlog=1)
    admin.ok("PUT", f"streams/{token}", {"filters": [f"{token}/#"]})
    admin.ok("POST", "messages", message)
    admin.wait(path, state="paused", backlog=2)
    admin.ok("POST", f"{path}/resume")
    admin.wait(path, sent=2, backlog=0)


@pytest.mark.parametrize("kind", ["connectors", "pipelines"])
def test_expired_message_is_skipped_only_by_a_sink_and_counted(admin, receiver, token, kind):
    path, is_sink = f"{kind}/{token}", kind == "connectors"
    keys = {"type": "sink", "url": receiver[0]} if is_sink else {"to": f"out/{token}"}
    admin.save(path, from_=f"in/{token}", **keys)
    admin.ok("POST", f"{path}/pause")
    with mqtt.Client(admin.server.address("mqtt")) as client:
        client.publish(f"in/{token}", "1", 1, MessageExpiryInterval=1)
        client.publish(f"in/{token}", "2", 1)
    wait_until(lambda: (admin.get(path)["oldest_age_ms"] or 0) > 2000, "the first message expires", 20)
    admin.ok("POST", f"{path}/resume")
    admin.wait(path, received=2)
    admin.wait(path, sent=1 if is_sink else 2)
    status = admin.get(path)
    admin.ok("DELETE", path)
    assert (status["expired"], status["filtered"]) == (int(is_sink), 0)
