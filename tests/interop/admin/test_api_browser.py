"""Tests what browsers rely on: the files of the web console, login sessions and CSRF protection."""

import gzip
import http.client
import json

import pytest
import websocket

from harness.api import Api
from harness.server import HOST, Server, run_cli
from harness.waiting import let_time_pass, wait_until

PASSWORD = "correct horse"


def fetch(server, path, method="GET", body=None, headers=None):
    """Returns the status, the headers and the body of a response."""
    connection = http.client.HTTPConnection(HOST, server.ports["http"], timeout=30)
    headers = headers or {}
    if body is not None:
        body, headers = json.dumps(body), {"Content-Type": "application/json"} | headers
    try:
        connection.request(method, path, body, headers)
        response = connection.getresponse()
        return response.status, response.headers, response.read()
    finally:
        connection.close()


def log_in(server, user, password="passphrase"):
    """Returns an API client that sends the cookie and the CSRF token of a new login session."""
    status, headers, body = fetch(server, "/api/v1/login", "POST", {"user": user, "password": password})
    assert status == 200, body
    browser = Api(server)
    browser.headers = {
        "Cookie": "other=1; " + headers["Set-Cookie"].split(";")[0],
        "X-CSRF-Token": json.loads(body)["session"]["csrf_token"],
    }
    return browser


def start_secured(directory, **options):
    done = run_cli("init", "--data-dir", directory / "data", "--password-stdin", given=PASSWORD)
    assert done.returncode == 0, done.stderr
    return Server(directory, more='[security]\nanonymous = "never"\n', **options)


@pytest.fixture(scope="module")
def secured(tmp_path_factory):
    server = start_secured(tmp_path_factory.mktemp("secured"))
    yield server
    assert PASSWORD not in server.log()
    server.close()


@pytest.fixture
def admin(secured):
    return Api(secured, "admin", PASSWORD)


@pytest.fixture
def user(admin, token):
    """Returns the name of a new user with the password `passphrase`, who can consume all subjects."""
    assert admin.request("PUT", f"users/{token}", {"grants": ["allow consume subject **"]})[0] == 200
    assert admin.request("PUT", f"users/{token}/password", {"password": "passphrase"})[0] == 204
    return token


def test_embedded_page_has_security_and_caching_headers(secured):
    status, headers, page = fetch(secured, "/")
    assert (status, headers["Content-Type"]) == (200, "text/html; charset=utf-8")
    assert page.lower().startswith(b"<!doctype html>") and headers["Content-Encoding"] is None
    policy = headers["Content-Security-Policy"]
    assert "default-src 'none'" in policy and "frame-ancestors 'none'" in policy and "unsafe" not in policy
    assert (headers["X-Content-Type-Options"], headers["Cache-Control"]) == ("nosniff", "no-cache")
    _, compressed, body = fetch(secured, "/", headers={"Accept-Encoding": "gzip, br"})
    assert compressed["Content-Encoding"] == "gzip" and gzip.decompress(body) == page
    assert fetch(secured, "/", headers={"If-None-Match": headers["ETag"]})[::2] == (304, b"")


def test_cached_page_is_the_same_for_head_and_get(secured):
    _, headers, page = fetch(secured, "/")
    status, head, body = fetch(secured, "/", "HEAD")
    assert (status, head["ETag"], head["Content-Length"], body) == (200, headers["ETag"], str(len(page)), b"")
    assert fetch(secured, "/")[2] == page


def test_tenant_header_does_not_reveal_which_tenants_exist(secured, admin, user):
    def select(api):
        return api.request("GET", "streams", headers={"Tenant": user})

    missing = select(Api(secured, user, "passphrase"))
    assert (missing[0], select(admin)[0]) == (403, 404)
    assert admin.request("PUT", f"tenants/{user}", {})[0] < 300
    assert select(Api(secured, user, "passphrase")) == missing


def test_client_side_routes_get_the_page_and_other_paths_do_not(secured):
    assert fetch(secured, "/streams/orders.eu")[2] == fetch(secured, "/")[2]
    for method, path in [("GET", "/api/v1/none"), ("GET", "/health/x"), ("GET", "/assets/none.js"), ("POST", "/")]:
        status, _, body = fetch(secured, path, method)
        assert (status, json.loads(body)["error"]["code"]) == (404, "not_found"), path


def test_console_dir_replaces_embedded_files(tmp_path):
    (tmp_path / "dist/assets").mkdir(parents=True)
    (tmp_path / "dist/index.html").write_text("page")
    (tmp_path / "dist/assets/app-1.js").write_text("script")
    server = Server(tmp_path, sections={"http": [f'console_dir = "{tmp_path / "dist"}"']})
    try:
        _, headers, body = fetch(server, "/assets/app-1.js")
        assert (body, headers["Content-Type"]) == (b"script", "text/javascript; charset=utf-8")
        assert "immutable" in headers["Cache-Control"]
        for path in ("/queues", "/../robust.toml", "/%2e%2e/robust.toml", f"/{server.config}"):
            assert fetch(server, path)[2] == b"page", path
        assert fetch(server, "/assets/../../robust.toml")[0] == 404
        assert Api(server).get("login") == {
            "session": None,
            "setup_required": True,
            "anonymous": True,
            "single_sign_on": False,
        }
    finally:
        server.close()


def test_path_prefix_applies_to_the_page_and_excludes_anonymous_access(tmp_path):
    (tmp_path / "dist").mkdir()
    (tmp_path / "dist/index.html").write_text('<script src="/assets/a.js">')
    server = Server(tmp_path, sections={"http": [f'console_dir = "{tmp_path / "dist"}"', 'path_prefix = "/mq"']})
    try:
        for path in ("/mq", "/mq/", "/mq/config/history?a=1"):
            assert fetch(server, path)[2] == b'<script src="/mq/assets/a.js">', path
        assert fetch(server, "/", headers={"X-Forwarded-Prefix": "/a/b/"})[2] == b'<script src="/a/b/assets/a.js">'
        for hostile in ("//evil.example", '/"><img', "/a/../b", "/a;Domain=example", "/\\evil.example"):
            assert fetch(server, "/", headers={"X-Forwarded-Prefix": hostile})[2] == b'<script src="/assets/a.js">'
        assert [fetch(server, f"{prefix}/api/v1/streams")[0] for prefix in ("", "/mq")] == [200, 401]
    finally:
        server.close()


def test_login_sets_protected_cookie(secured, admin):
    assert Api(secured).get("login") == {
        "session": None,
        "setup_required": False,
        "anonymous": False,
        "single_sign_on": False,
    }
    login = {"user": "admin", "password": PASSWORD}
    _, headers, _ = fetch(secured, "/api/v1/login", "POST", login)
    assert headers["Set-Cookie"].split("; ")[1:] == ["Path=/api/v1", "HttpOnly", "SameSite=Strict"]
    assert headers["Cache-Control"] == "no-store"
    behind_proxy = {"Host": "mq.example", "Origin": "https://mq.example"}
    assert fetch(secured, "/api/v1/login", "POST", login, behind_proxy)[1]["Set-Cookie"].endswith("; Secure")
    browser = log_in(secured, "admin", PASSWORD)
    assert browser.get("login")["session"]["csrf_token"] == browser.headers["X-CSRF-Token"]
    caller = browser.get("whoami")
    assert caller["user"] == "admin" and "users" in caller["can_alter"]
    assert admin.get("audit?reverse=true&limit=1&match=log%20in")["items"][0]["user"] == "admin"


def test_failed_login_sets_no_cookie_and_opens_no_dialog(secured, user):
    origin = {"Origin": f"http://{HOST}:{secured.ports['http']}"}
    status, headers, _ = fetch(secured, "/api/v1/login", "POST", {"user": user, "password": "wrong"}, origin)
    assert (status, headers["Set-Cookie"], headers["WWW-Authenticate"]) == (401, None, None)
    assert fetch(secured, "/api/v1/whoami")[1]["WWW-Authenticate"].startswith("Basic")
    login = {"user": user, "password": "passphrase"}
    assert fetch(secured, "/api/v1/login", "POST", login, {"Origin": "http://evil.example"})[0] == 403
    assert fetch(secured, "/api/v1/login", "POST", login, {"Content-Type": "text/plain"})[0] == 400


def test_login_rejects_a_large_body(secured):
    assert fetch(secured, "/api/v1/login", "POST", {"user": "admin", "password": "x" * 20_000})[0] == 413


def test_repeated_failed_logins_are_throttled(tmp_path):
    server = start_secured(tmp_path)
    try:
        attempts = (Api(server).request("POST", "login", {"user": "admin", "password": str(n)}) for n in range(500))
        assert any(status == 503 for status, _ in attempts)
    finally:
        server.close()


def test_cookie_alone_cannot_change_anything(secured, token):
    browser, other = (log_in(secured, "admin", PASSWORD) for _ in range(2))
    forged = Api(secured)
    forged.headers = {"Cookie": browser.headers["Cookie"]}
    assert forged.request("PUT", f"queues/{token}", {})[0] == 403
    assert forged.request("PUT", f"queues/{token}", {}, {"X-CSRF-Token": other.headers["X-CSRF-Token"]})[0] == 403
    assert forged.request("DELETE", "login")[0] == 403
    assert forged.request("GET", "whoami", headers={"Sec-Fetch-Site": "same-site"})[0] == 403
    assert browser.request("PUT", f"queues/{token}", {}, {"Origin": "http://evil.example"})[0] == 403
    assert forged.request("GET", f"queues/{token}")[0] == 404
    assert browser.request("PUT", f"queues/{token}", {})[0] == 200


@pytest.mark.parametrize("change", ["logout", "password", "disable", "delete"])
def test_session_and_its_event_stream_end(secured, admin, user, change):
    browser = log_in(secured, user)
    url = f"ws://{HOST}:{secured.ports['http']}/api/v1/events?tail={user}"
    tail = websocket.create_connection(url, timeout=10, cookie=browser.headers["Cookie"])
    assert admin.request("POST", "messages", {"subject": user, "value": {"text": "before"}})[0] == 200
    assert json.loads(tail.recv())["payload"] == "before"
    if change == "logout":
        assert browser.request("DELETE", "login")[0] == 204
    elif change == "password":
        assert admin.request("PUT", f"users/{user}/password", {"password": "passphrase"})[0] == 204
    elif change == "disable":
        assert admin.request("PUT", f"users/{user}", {"enabled": False})[0] == 200
        assert admin.request("PUT", f"users/{user}", {"enabled": True})[0] == 200
    else:
        assert admin.request("DELETE", f"users/{user}")[0] == 204
    assert admin.request("POST", "messages", {"subject": user, "value": {"text": "after"}})[0] == 200
    assert tail.recv() == ""
    tail.close()
    assert browser.request("GET", "whoami")[0] == 401
    assert browser.get("login")["session"] is None


def test_session_follows_grants_and_bans(secured, admin, user):
    browser = log_in(secured, user)
    assert browser.get("whoami")["can_describe"] == [] and browser.request("GET", "overview")[0] == 403
    assert admin.request("PUT", f"users/{user}", {"grants": ["allow describe admin metrics"]})[0] == 200
    assert browser.get("whoami")["can_describe"] == ["metrics"] and browser.get("overview")["ready"]
    assert admin.request("PUT", f"bans/user:{user}", {})[0] < 300
    assert browser.request("GET", "whoami")[0] == 401 and browser.get("login")["session"] is None


def test_session_of_token_cannot_create_tokens_and_ends_with_token(secured, user):
    owner = log_in(secured, user)
    status, created = owner.request("POST", "tokens", {"name": "one"})
    assert status == 201
    browser = log_in(secured, user, created["token"])
    assert browser.request("POST", "tokens", {"name": "two"})[0] == 403
    assert owner.request("DELETE", f"tokens/{created['id']}")[0] == 204
    assert browser.request("GET", "whoami")[0] == 401


def test_background_requests_do_not_prevent_idle_timeout(tmp_path):
    server = start_secured(tmp_path, sections={"http": ['session_idle_timeout = "2s"']})
    try:
        active = log_in(server, "admin", PASSWORD)
        let_time_pass(0.1, "the active session must be the older one")
        polling = log_in(server, "admin", PASSWORD)

        def has_ended():
            assert active.get("whoami")["user"] == "admin"
            return polling.request("GET", "whoami", headers={"X-Background": "1"})[0] == 401

        wait_until(has_ended, "the polling session has ended")
        assert active.get("whoami")["user"] == "admin"
    finally:
        server.close()
