"""The tools that an MCP endpoint offers, and the login of its clients with OAuth."""

import asyncio
import contextlib
import json
import re
import time
from urllib.parse import parse_qsl, urlsplit

import httpx2
import pytest
from mcp import Client
from mcp.client.auth import OAuthClientProvider
from mcp.client.streamable_http import streamable_http_client
from mcp.shared.auth import AuthorizationCodeResult, OAuthClientInformationFull, OAuthClientMetadata
from test_agent_gateway import post

from harness.agents import AgentClient
from harness.oidc import Browser, Handler, Provider, new_key
from harness.server import HOST, run_cli
from harness.servers import start_server

SERVER_SETTINGS = '[agents]\nmcp_endpoints = ["support -> agent-triage find_* mq9_list_mailboxes"]\n'
BASE = "https://mq.example/mq"
METADATA = "/.well-known/oauth-protected-resource"


def listed(server, path, headers=None):
    response = json.load(post(server, path, {"method": "tools/list"}, headers).getresponse())
    return {tool["name"]: tool for tool in response["result"]["tools"]}


def start(server, path, name, headers=None, **arguments):
    return post(server, path, {"method": "tools/call", "params": {"name": name, "arguments": arguments}}, headers)


def is_refused(*call):
    return "does not offer" in json.load(start(*call).getresponse()).get("error", {}).get("message", "")


def test_endpoint_lists_and_calls_only_its_tools(own_server):
    with AgentClient(own_server) as client:
        for name in ("triage", "billing"):
            client.register(name)
        for name in ("find_order", "refund", "agent-impostor", "mq9_delete_message"):
            client.ok("API.TOOL.REGISTER", {"name": name})
    shown = {
        "mcp": {"agent-triage", "agent-billing", "find_order", "refund", "mq9_answer_task", "mq9_get_task"},
        "mcp/support": {"agent-triage", "find_order", "mq9_list_mailboxes"},
    }
    for path, names in shown.items():
        assert set(listed(own_server, path)) == names
        for name in {"agent-impostor", "mq9_delete_message", "mq9_invoke_agent"}.union(*shown.values()) - names:
            assert is_refused(own_server, path, name), (path, name)
    assert not is_refused(own_server, "mcp/support", "mq9_list_mailboxes")
    assert post(own_server, "mcp/other", {"method": "ping"}).getresponse().status == 404
    assert own_server.http(f"{METADATA}/mcp")[0] == 404


@pytest.mark.parametrize("agent", ["greeter", "billing.eu", "翻译", "a" * 64])
def test_agent_is_a_tool_whose_question_can_be_answered(robustmq, token, agent):
    with AgentClient(robustmq) as client:
        mailbox = client.register(agent, description=token)["mailbox"]
        [name] = [name for name, tool in listed(robustmq, "mcp").items() if token in tool["description"]]
        assert re.fullmatch(r"[a-zA-Z0-9_-]{1,64}", name)
        assert json.load(start(robustmq, "mcp", name, typo=1).getresponse())["result"]["isError"]
        calling = start(robustmq, "mcp", name, input="Ada", context_id="1")
        task = client.answer(mailbox, question="Which language?")
        assert (task["input"], task["context_id"]) == ("Ada", ":1")
        asked = json.load(calling.getresponse())["result"]["structuredContent"]
        calling = start(robustmq, "mcp", "mq9_answer_task", task_id=asked["task_id"], input="French")
        client.answer(mailbox, output="Bonjour")
        assert json.load(calling.getresponse())["result"]["structuredContent"]["output"] == "Bonjour"


@pytest.fixture(scope="module", params=["oidc", "jwt"])
def protected(request, tmp_path_factory):
    """A server with the public address BASE, and its identity provider."""
    with Provider() as provider:
        # Keys that cannot verify a signature must not hide the one that can.
        provider.documents["/keys"]["keys"][:0] = [{"kid": 7}, {"kty": "RSA", "use": "enc", "n": "AQAB", "e": "AQAB"}]
        jwt = f'[jwt]\nissuer = "{provider.url}"\njwks = "{provider.url}/keys"\naudience = "robustmq"\n'
        jwt += 'roles_claim = "groups"\nroles = ["operators -> admin"]\n'
        more = jwt if request.param == "jwt" else provider.config
        more = more.replace("roles = [", 'roles = ["staff -> callers", ')
        more += f'tenant_claim = "tenant"\n{SERVER_SETTINGS}mcp_url = "{BASE}/mcp"\nmcp_scopes = ["groups"]\n'
        sections = {"http": ['path_prefix = "/mq"']}
        with contextlib.closing(start_server(tmp_path_factory.mktemp("oauth"), more=more, sections=sections)) as server:
            admin, claims = Browser(server), {"sub": "root", "groups": ["operators"], "tenant": "/"}
            if request.param == "jwt":
                admin.headers |= bearer(provider.access_token("robustmq", **claims))
            else:
                admin.sign_on(provider, **claims)
            grants = ["allow describe,publish agent **", "deny describe agent hidden"]
            for tenant, *change in (
                ("/", "PUT", "tenants/acme", {}),
                ("/", "PUT", "tenants/other", {}),
                ("/", "PUT", "roles/callers", {"grants": grants}),
                ("/", "PUT", "users/admin", {}),
                ("/", "PUT", "users/admin/password", {"password": "passphrase"}),
                ("/", "POST", "agent-tools", {"name": "find_in_default_tenant"}),
                ("acme", "POST", "agents", {"name": "triage"}),
                ("acme", "POST", "agents", {"name": "hidden"}),
            ):
                admin.headers["Tenant"] = tenant
                status, body = admin.request(*change)
                assert status < 300, body
            yield server, provider


class ReverseProxy(httpx2.AsyncHTTPTransport):
    """Forwards only the URLs below BASE to the server."""

    def __init__(self, server):
        super().__init__()
        self.port = server.ports["http"]

    async def handle_async_request(self, request):
        if str(request.url).startswith(f"{BASE}/"):
            url = request.url.copy_with(scheme="http", host=HOST, port=self.port)
            request = httpx2.Request(request.method, url, headers=request.headers, stream=request.stream)
        assert request.url.host == HOST, request.url
        return await super().handle_async_request(request)


class Application:
    """The token storage and the browser of an MCP application that is registered at the provider."""

    redirect_uris = ("http://localhost/callback",)
    tokens = query = None

    async def get_tokens(self):
        return self.tokens

    async def set_tokens(self, tokens):
        self.tokens = tokens

    async def get_client_info(self):
        return OAuthClientInformationFull(client_id="assistant", redirect_uris=self.redirect_uris)

    async def redirect(self, url):
        self.query = dict(parse_qsl(urlsplit(url).query))

    async def callback(self):
        return AuthorizationCodeResult(code="code", state=self.query["state"])


def test_python_sdk_logs_in_behind_a_proxy_and_gets_the_tools_of_its_tenant(protected):
    url, app = f"{BASE}/mcp/support", Application()
    metadata = OAuthClientMetadata(redirect_uris=app.redirect_uris)

    async def scenario():
        auth = OAuthClientProvider(url, metadata, app, app.redirect, app.callback)
        async with (
            httpx2.AsyncClient(auth=auth, transport=ReverseProxy(protected[0])) as http,
            Client(streamable_http_client(url, http_client=http)) as mcp,
        ):
            assert {tool.name for tool in (await mcp.list_tools()).tools} == {"agent-triage", "mq9_list_mailboxes"}
            assert not (await mcp.call_tool("mq9_list_mailboxes", {})).is_error

    asyncio.run(scenario())
    assert (app.query["resource"], app.query["scope"]) == (url, "groups")


def bearer(token):
    return {"Authorization": f"Bearer {token}"}


def test_token_is_valid_only_at_its_endpoint_and_in_its_tenant(protected):
    server, provider = protected
    headers = bearer(provider.access_token(f"{BASE}/mcp/support"))
    paths = ("mcp/support", "mcp", "a2a/triage", "api/v1/agents")
    assert [post(server, it, {"method": "ping"}, headers).getresponse().status for it in paths] == [200, 401, 401, 401]
    assert post(server, paths[0], {"method": "ping"}, headers | {"Tenant": "other"}).getresponse().status == 403


def test_agent_that_a_user_cannot_see_cannot_be_called(protected):
    server, provider = protected
    headers = bearer(provider.access_token(f"{BASE}/mcp"))
    assert "agent-hidden" not in listed(server, "mcp", headers)
    assert is_refused(server, "mcp", "agent-hidden", headers)


def test_invalid_token_is_referred_to_the_metadata(protected):
    server, provider = protected
    challenge = f'Bearer resource_metadata="{BASE}{METADATA}/mcp"'

    def answer(headers):
        response = post(server, "mcp", {"method": "ping"}, headers | {"Host": "other.example"}).getresponse()
        return response.status, response.getheader("WWW-Authenticate")

    assert answer({"Cookie": "balancer=1"}) == (401, challenge)
    for change in (
        {"aud": "http://other.example/mcp"},
        {"aud": "console"},
        {"iss": "https://other.example"},
        {"exp": 1},
        {"key": new_key()},
        {"groups": []},
        {"sub": "admin"},
    ):
        headers = bearer(provider.access_token(f"{BASE}/mcp", **change))
        assert answer(headers) == (401, f'{challenge}, error="invalid_token"'), change
    metadata = {"resource": f"{BASE}/mcp", "authorization_servers": [provider.url], "scopes_supported": ["groups"]}
    for path in (f"{METADATA}/mcp", f"{METADATA}/mq/mcp"):
        assert json.loads(server.http(path)[1]) == metadata


def test_forged_tokens_do_not_flood_a_failing_provider(tmp_path, monkeypatch):
    requests = []
    monkeypatch.setattr(Handler, "do_GET", lambda handler: requests.append(handler.path))
    with Provider() as provider:
        more = f'{provider.config}[agents]\nmcp_url = "https://mq.example/mcp"\n'
        with contextlib.closing(start_server(tmp_path, more=more)) as server:
            headers, began = bearer(provider.access_token("any", new_key())), time.monotonic()
            assert {post(server, "mcp", {"method": "ping"}, headers).getresponse().status for _ in range(20)} == {503}
            assert 1 <= len(requests) <= 1 + time.monotonic() - began


@pytest.mark.parametrize(
    "setting", ['mcp_endpoints = ["a"]', 'mcp_endpoints = ["a -> b, c"]', f'mcp_url = "{BASE}/mcp"']
)
def test_invalid_setting_is_named(tmp_path, setting):
    (tmp_path / "robust.toml").write_text(f"[agents]\n{setting}\n")
    done = run_cli("config", "check", "--config", tmp_path / "robust.toml")
    assert done.returncode != 0 and f"agents.{setting.split()[0]}" in done.stderr
