"""Single sign-on with forged, replayed and incomplete responses of the provider."""

import time
from contextlib import closing

import pytest

from harness.api import Api
from harness.oidc import Browser, Provider, new_key
from harness.probes import init_admin
from harness.server import Server
from harness.waiting import wait_until


@pytest.fixture(scope="module")
def provider():
    with Provider() as provider:
        yield provider


@pytest.fixture(scope="module")
def server(provider, tmp_path_factory):
    directory = tmp_path_factory.mktemp("oidc")
    password = init_admin(directory)
    with closing(Server(directory, more=provider.config)) as server:
        server.admin = Api(server, "admin", password)
        yield server


REFUSED = {
    "other_key": ({"signer": (new_key(), "ES256")}, "is invalid"),
    "unsigned": ({"signer": (None, "none")}, "is invalid"),
    "symmetric_key": ({"signer": ("k" * 32, "HS256")}, "is invalid"),
    "other_issuer": ({"iss": "https://other.example"}, "is invalid"),
    "other_audience": ({"aud": "other"}, "is invalid"),
    "expired": ({"exp": 1000}, "is invalid"),
    "further_audience": ({"aud": ["console", "other"]}, "not issued for this login"),
    "other_party": ({"azp": "other"}, "not issued for this login"),
    "other_nonce": ({"nonce": "other"}, "not issued for this login"),
    "no_nonce": ({"nonce": None}, "not issued for this login"),
    "other_userinfo": ({"sub": "bob", "groups": None}, "another user"),
    "role_as_group": ({"groups": ["admin"], "roles": ["admin"]}, "groups has a role"),
    "part_of_group": ({"groups": "former operators"}, "groups has a role"),
    "builtin_user": ({"sub": "admin"}, "built-in user"),
    "service": ({"sub": "$mq9"}, "built-in user"),
}


@pytest.mark.parametrize(("changes", "reason"), REFUSED.values(), ids=REFUSED)
def test_unacceptable_token_starts_no_session(server, provider, changes, reason):
    browser = Browser(server)
    status, body = browser.sign_on(provider, **changes)
    assert status == 401 and reason in body["error"]["message"]
    assert browser.request("GET", "whoami")[0] == 401


def test_response_works_once_and_only_in_its_browser(server, provider):
    own, other = Browser(server), Browser(server)
    callback = provider.authorize(own.begin())
    assert other.finish(callback)[0] == 401
    other.begin()
    assert other.finish(callback)[0] == 401
    other.cookies = dict(own.cookies)
    assert own.finish(callback)[0] == 200
    assert other.finish(callback)[0] == 401


def test_unlisted_address_cannot_begin_a_login(server):
    status, body = Browser(server, "evil.example").request("POST", "login/oidc")
    assert status == 401 and "oidc.redirect_urls" in body["error"]["message"]


def test_session_is_limited_and_ends_when_its_user_is_disabled(server, provider):
    assert server.admin.request("PUT", "users/eve", {})[0] == 200
    browser = Browser(server)
    session = browser.sign_on(provider, sub="eve")[1]["session"]
    assert session["expires_ms"] / 1000 == pytest.approx(time.time() + 3600, abs=60)
    assert browser.request("POST", "tokens", {"name": "forever"})[0] == 403
    assert server.admin.request("PUT", "users/eve", {"enabled": False})[0] == 200
    assert browser.request("GET", "whoami")[0] == 401
    assert browser.sign_on(provider, sub="eve")[0] == 401


def test_refusal_is_audited(server, provider):
    Browser(server).sign_on(provider, sub="mallory", groups=[])
    wait_until(lambda: "log in as mallory" in str(server.admin.all("audit")), "the refusal is in the audit log")


def test_claims_select_the_name_and_the_tenant(provider, tmp_path):
    with closing(Server(tmp_path, more=provider.config + 'user_claim = "email"\ntenant_claim = "org"\n')) as server:
        browser, claims = Browser(server), {"email": "ada@example.org", "email_verified": True, "org": "/"}
        for change in ({"email_verified": False}, {"email_verified": None}, {"org": None}, {"org": ""}, {"org": "x"}):
            assert browser.sign_on(provider, **claims | change)[0] == 401, change
        assert browser.sign_on(provider, **claims)[0] == 200
        assert browser.request("PUT", "tenants/acme")[0] == 200
        session = browser.sign_on(provider, **claims | {"org": "acme"})[1]["session"]
        assert (session["user"], session["tenant"]) == ("ada@example.org", "acme")
        assert browser.request("PUT", "tenants/other")[0] == 403


def test_unsafe_metadata_is_refused_until_it_is_corrected(provider, tmp_path, monkeypatch):
    unsafe = {"issuer": "https://other.example", "authorization_endpoint": "javascript:1", "jwks_uri": "/etc/keys"}
    with closing(Server(tmp_path, more=provider.config)) as server:

        def begin():
            return Browser(server).request("POST", "login/oidc")[0]

        def is_refused():
            assert begin() == 503
            return value in server.log()

        for key, value in unsafe.items():
            monkeypatch.setitem(provider.metadata, key, value)
            wait_until(is_refused, "the server reads the unsafe metadata")
            monkeypatch.undo()
        wait_until(lambda: begin() == 200, "the server reads the corrected metadata")
        assert Browser(server).sign_on(provider)[0] == 200


def test_made_up_codes_are_throttled(provider, tmp_path):
    with closing(Server(tmp_path, more=provider.config)) as server:
        browser = Browser(server)
        callback = {"code": "guess", "state": browser.begin()["state"]}
        assert any("too many attempts" in str(browser.finish(callback)) for _ in range(200))
