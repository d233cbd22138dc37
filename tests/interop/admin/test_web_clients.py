"""What a web page uses: server-sent events, tickets, allowed origins and raw publishes."""

import base64
import contextlib
import http.client
import json

import pytest

from harness.agents import AgentClient
from harness.api import Api
from harness.http_routes import PASSWORD, Target
from harness.sse import EventReader
from harness.waiting import wait_until

pytestmark = pytest.mark.on_cluster

ORIGIN = "https://app.example"


@pytest.fixture(scope="module")
def target(tmp_path_factory):
    sections = {"http": [f'allowed_origins = ["{ORIGIN}"]']}
    with contextlib.closing(Target(tmp_path_factory.mktemp("server"), sections=sections)) as target:
        target.create_users()
        target.admin("PUT", "streams/chat", {"filters": ["chat/#"], "partitions": 3})
        yield target


@pytest.fixture
def api(target):
    return Api(target.server, token=target.tokens["admin"])


def publish(api, subject, *payloads, headers=None):
    for payload in payloads:
        status, body = api.request("POST", f"messages?subject={subject}", payload.encode(), headers)
        assert status == 200, body


def ticket(api, headers=None, **request):
    status, body = api.request("POST", "tickets", request, headers)
    assert status == 201, body
    return body["url"]


def status_of(target, path, headers=None, last_id=None):
    with EventReader(target.server, path, headers, last_id) as reader:
        return reader.status


def test_raw_publish_keeps_any_bytes_and_their_type(target, api, token):
    # As JSON, this payload would have a reserved key, and would need too much memory.
    payload = b'\xff{"$serde_json::private::RawValue":' + b"{" * 900_000
    path = f"messages?subject=chat/{token}&key=k"
    assert api.request("POST", path, payload, {"Content-Type": "image/png"}) == (200, {"matched": 0, "queues": 0})
    with EventReader(target.server, f"messages?filter=chat/{token}&from=last", api.headers) as reader:
        message = reader.next().data
    assert base64.b64decode(message["value"]["base64"]) == payload
    assert (message["content_type"], message["key"]) == ("image/png", {"text": "k"})


def test_message_id_is_stored_once_and_is_rejected_where_it_has_no_effect(api, token):
    subject = f"chat/{token}"
    assert api.request("POST", f"messages?subject={subject}&message_id={token}", b"a") == (200, {"duplicate": False})
    assert api.request("POST", f"messages?subject={subject}", b"a", {"Idempotency-Key": token})[1]["duplicate"]
    assert api.request("POST", "messages", {"subject": subject, "message_id": token})[1]["duplicate"]
    assert len(api.get(f"subject/records?subject={subject}")["items"]) == 1
    assert api.request("POST", "messages?subject=uncaptured&message_id=1", b"a")[0] == 409


@pytest.mark.parametrize("root", ["chat", "uncaptured"])
@pytest.mark.parametrize("last_level", ["a", "%2B"])
def test_reader_resumes_after_any_event(target, api, token, root, last_level):
    subject, path = f"{root}/{token}/a", f"messages?filter={root}/{token}/{last_level}"
    publish(api, subject, "old")
    with EventReader(target.server, path, api.headers) as reader:
        start = reader.wait_for_id()
    publish(api, f"{root}/other", "other")
    publish(api, subject, "1", "2\n\ndata: x", "3")

    with EventReader(target.server, path, api.headers, start) as reader:
        assert reader.texts(1) == ["1"]
    with EventReader(target.server, f"{path}&last_event_id={reader.last_id}", api.headers) as reader:
        assert reader.texts(2) == ["2\n\ndata: x", "3"]
        publish(api, subject, "4")
        assert reader.texts(1) == ["4"]


def test_backlog_of_all_partitions_arrives_once_and_in_the_order_of_each_subject(target, api, token):
    records = [{"subject": f"chat/{token}/{n % 7}", "value": {"text": f"{n:0300}"}} for n in range(700)]
    target.admin("POST", "streams/chat/records", {"records": records})
    received, last_id = [], None
    for _ in range(2):
        with EventReader(target.server, f"messages?filter=chat/{token}/%23&from=first", api.headers, last_id) as reader:
            received += map(int, reader.texts(350))
        last_id = reader.last_id
    assert sorted(received, key=lambda n: n % 7) == sorted(range(700), key=lambda n: n % 7)


def test_reader_is_told_about_removed_messages_and_a_replaced_stream(target, api, token):
    target.admin("PUT", f"streams/{token}", {"filters": [f"{token}/#"], "settings": {"max_records": 2}})
    path = f"messages?filter={token}/a"
    with EventReader(target.server, path, api.headers) as reader:
        start = reader.wait_for_id()
        records = [{"subject": f"{token}/a", "value": {"text": text}} for text in "1234"]
        target.admin("POST", f"streams/{token}/records", {"records": records})
        assert reader.next().name == "gap" and reader.texts(2) == ["3", "4"]
    with EventReader(target.server, path, api.headers, start) as reader:
        assert reader.next().name == "gap" and reader.texts(2) == ["3", "4"]
        target.admin("DELETE", f"streams/{token}")
        assert reader.next().name == "interrupted" and reader.next() is None

    target.admin("PUT", f"streams/{token}", {"filters": [f"{token}/#"]})
    publish(api, f"{token}/a", "5")
    with EventReader(target.server, path, api.headers, reader.last_id) as reader:
        assert reader.next().name == "gap" and reader.texts(1) == ["5"]


def test_request_that_cannot_be_resumed_is_rejected(target, api):
    assert status_of(target, "messages?filter=%23", api.headers) == 409
    assert status_of(target, "messages?filter=chat/1", api.headers, "nonsense") == 400
    assert api.request("GET", "messages?filter=chat/1&from=first")[0] == 400


def test_task_has_partial_results_a_question_and_an_end(target, api, token):
    with AgentClient(target.server, token=target.tokens["admin"]) as client:
        client.register(token)
        task_id = client.submit(token, "a private input")
        url = ticket(api, task=task_id)
        task = client.take(f"agent.{token}")
        for partial in "ab":
            client.ok(task["reply_to"], {"partial": partial})
        with EventReader(target.server, url) as reader:
            state, first = reader.next(), reader.next()
        assert (state.data["state"], first.name, first.data) == ("working", "partial", "a")
        assert "private" not in json.dumps(state.data)

        with EventReader(target.server, url, last_id=reader.last_id) as reader:
            assert (reader.next().name, reader.next().data) == ("state", "b")
            client.ok(task["reply_to"], {"question": "More?"})
            assert reader.next().data["question"] == "More?"
            target.admin("POST", f"agent-tasks/{task_id}/input", {"input": "no"})
            client.answer(f"agent.{token}", output="ab")
            *states, end = iter(reader.next, None)
    assert {event.name for event in states} <= {"state"} and (end.name, end.data["output"]) == ("end", "ab")
    assert status_of(target, url, last_id=reader.last_id) == 204


def test_reset_reaches_only_the_readers_of_a_failed_attempt(target, api, token):
    with AgentClient(target.server, token=target.tokens["admin"]) as client:
        client.register(token)
        url = ticket(api, task=client.submit(token))
        reply_to = client.take(f"agent.{token}")["reply_to"]
        client.ok(reply_to, {"partial": "Q: ", "steps": []})
        client.ok(reply_to, {"partial": "Yes", "steps": ["draft"]})
        with EventReader(target.server, url) as live:
            assert [live.next().name for _ in range(3)] == ["state", "partial", "partial"]
            client.ok(reply_to, {"step": "draft", "failure": "overloaded"})
            client.ok(reply_to, {"partial": "No", "steps": ["draft"]})
            client.ok(reply_to, {"output": "No"})
            expected = [("reset", {"withdrawn": [[2, 2]]}), ("partial", "No")]
            assert partials_and_resets(live) == expected

    with EventReader(target.server, url, last_id="2") as resumed, EventReader(target.server, url) as replay:
        assert partials_and_resets(resumed) == expected
        assert partials_and_resets(replay) == [("partial", "Q: "), ("partial", "No")]


def partials_and_resets(reader):
    return [(event.name, event.data) for event in iter(reader.next, None) if event.name not in ("state", "end")]


def test_ticket_reveals_no_exception_of_a_worker(target, api, token):
    with AgentClient(target.server, token=target.tokens["admin"]) as client:
        client.register(token)
        task_id = client.submit(token)
        reply_to = client.take(f"agent.{token}")["reply_to"]
        client.ok(reply_to, {"step": "draft", "failure": "key=first"})
        with EventReader(target.server, ticket(api, task=task_id)) as visitor:
            state = visitor.next()
            client.ok(reply_to, {"error": "key=second", "metadata": {"trace": "key=third"}})
            *states, end = iter(visitor.next, None)
    assert (state.data["step_retries"], end.data["state"]) == (1, "failed")
    assert "key=" not in json.dumps([event.data for event in (state, *states, end)])

    with EventReader(target.server, f"agent-tasks/{task_id}", api.headers) as caller:
        assert json.dumps(caller.next().data).count("key=") == 3


@pytest.mark.single_node("it restarts the server")
def test_task_reports_the_partial_results_that_a_crash_has_lost(own_server):
    with AgentClient(own_server) as client:
        client.register("writer")
        path = f"agent-tasks/{client.submit('writer')}"
        reply_to = client.take("agent.writer")["reply_to"]
        client.ok(reply_to, {"partial": "lost"})
    own_server.kill_and_restart()
    with AgentClient(own_server) as client, EventReader(own_server, path) as reader:
        assert (reader.next().name, reader.next().name) == ("state", "gap")
        client.ok(reply_to, {"partial": "new"})
        assert next(event.data for event in iter(reader.next, None) if event.name == "partial") == "new"


def test_ticket_opens_only_its_own_events_and_is_not_audited(target, api, token):
    url = ticket(api, filter=f"chat/{token}")
    secret = url.partition("ticket=")[2]
    assert status_of(target, url) == 200
    for other in ("messages?filter=chat/%23&", "agent-tasks/1?", "users?", "streams/chat/records?"):
        assert status_of(target, f"{other}ticket={secret}") == 401
    for scheme in ("Ticket", "Bearer"):
        headers = {"Authorization": f"{scheme} {secret}"}
        assert Api(target.server).request("POST", f"messages?subject=chat/{token}", b"a", headers)[0] == 401

    audit = wait_until(lambda: token in (text := json.dumps(api.get("audit?limit=1000"))) and text, "it is audited")
    assert secret not in audit and secret not in target.server.log()
    assert Api(target.server, "admin", PASSWORD).request("POST", "tickets", {"filter": "a"})[0] == 400


def test_ticket_stays_in_its_tenant(target, api, token):
    target.admin("PUT", f"tenants/{token}")
    tenant = {"Tenant": token}
    publish(api, token, "default")
    publish(api, token, "tenant", headers=tenant)
    for created_in, sent, expected in ((tenant, None, "tenant"), (None, tenant, "default")):
        with EventReader(target.server, ticket(api, created_in, filter=token) + "&from=first", sent) as reader:
            assert reader.texts(1) == [expected]


@pytest.mark.parametrize("cause", ["expiry", "token", "grant"])
def test_reader_ends_with_its_access(target, token, cause):
    target.grant([f"consume subject chat/{token}"])
    created = Api(target.server, "eve", PASSWORD).request("POST", "tokens", {"name": token})[1]
    eve = Api(target.server, token=created["token"])
    assert status_of(target, ticket(eve, filter="chat/other")) == 403

    url = ticket(eve, filter=f"chat/{token}", expires_in=2 if cause == "expiry" else 60)
    with EventReader(target.server, url) as reader:
        assert reader.status == 200
        if cause == "token":
            target.admin("DELETE", f"tokens/{created['id']}")
        elif cause == "grant":
            target.grant([])
        assert {event.name for event in iter(reader.next, None)} <= {"interrupted"}
    assert status_of(target, url) == (403 if cause == "grant" else 401)


def send(target, method, path, headers, body=None):
    with contextlib.closing(http.client.HTTPConnection(*target.server.address("http"))) as connection:
        connection.request(method, f"/api/v1/{path}", body, headers)
        response = connection.getresponse()
        return response.status, response.headers


def test_allowed_origin_uses_a_token_but_neither_a_password_nor_a_cookie(target, api):
    page = {"Origin": ORIGIN}
    preflight = {"Access-Control-Request-Method": "POST", "Access-Control-Request-Headers": "authorization"}
    status, headers = send(target, "OPTIONS", "messages?subject=a", page | preflight)
    assert (status, headers["Access-Control-Allow-Headers"]) == (204, "authorization")

    login = ({"Content-Type": "application/json"}, json.dumps({"user": "admin", "password": PASSWORD}))
    cookie = {"Cookie": send(target, "POST", "login", *login)[1]["Set-Cookie"].split(";")[0]}
    assert send(target, "GET", "whoami", cookie)[0] == 200
    assert send(target, "POST", "login", page | login[0], login[1])[0] == 403
    password = Api(target.server, "admin", PASSWORD).headers
    for credentials, expected in ((api.headers, 200), (password, 403), (cookie, 401)):
        status, headers = send(target, "GET", "whoami", page | credentials)
        assert (status, headers["Access-Control-Allow-Origin"]) == (expected, ORIGIN)
        assert "Access-Control-Allow-Credentials" not in headers

    status, headers = send(target, "POST", "messages?subject=a", {"Origin": f"{ORIGIN}.evil"} | api.headers, "a")
    assert status == 403 and "Access-Control-Allow-Origin" not in headers
