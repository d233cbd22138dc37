"""`[[listener]]`: ports with their own TLS settings and login methods."""

import contextlib
import http.client
import json
import socket
import ssl

import pytest

from harness import mqtt
from harness.api import Api
from harness.certificates import CertificateAuthority
from harness.probes import init_admin
from harness.server import Server, reserve_port, run_cli
from harness.waiting import TIMEOUT


@pytest.fixture(scope="module")
def secured(tmp_path_factory):
    directory = tmp_path_factory.mktemp("listeners")
    public, private = CertificateAuthority(directory / "public"), CertificateAuthority(directory / "private")
    files = [
        'certificates = ["{}"]\nkeys = ["{}"]'.format(*authority.sign("server", "server", "IP:127.0.0.1"))
        for authority in (public, private)
    ]
    devices, services, https = reserve_port(), reserve_port(), reserve_port()
    sections = {
        "mqtt": [f'tls_listen = ["127.0.0.1:{devices}", "127.0.0.1:{services}"]'],
        "http": [f'tls_listen = ["127.0.0.1:{https}"]'],
    }
    more = f"""
        [security]
        certificate_user = "common_name"
        [tls]
        {files[0]}
        client_ca_file = "{private.ca}"
        client_certificates = "optional"
        [[listener]]
        name = "devices"
        ports = ["{devices}"]
        login_methods = ["certificate"]
        client_certificates = "required"
        {files[1]}
        [[listener]]
        name = "services"
        ports = ["{services}"]
        login_methods = ["builtin"]
        [[listener]]
        name = "browsers"
        ports = ["{https}"]
        login_methods = ["oidc"]
        {files[1]}
    """
    password = init_admin(directory)
    with contextlib.closing(Server(directory, more=more, sections=sections)) as server:
        server.ports |= {"devices": devices, "services": services, "https": https}
        server.public, server.private, server.password = public, private, password
        server.device = private.sign("pump", "pump")
        yield server


def user_of(server, listener, context, client_id, *login):
    client = mqtt.Client(server.address(listener), client_id=client_id)
    client.paho.tls_set_context(context)
    if login:
        client.paho.username_pw_set(*login)
    with client:
        connections = Api(server, "admin", server.password).all("connections")
        return next(one["user"] for one in connections if client_id in one.values())


def test_devices_log_in_only_with_certificates(secured):
    context = secured.private.context(*secured.device)
    assert user_of(secured, "devices", context, "a") == "pump"
    assert user_of(secured, "devices", context, "b", "admin", secured.password) == "pump"
    with socket.create_connection(secured.address("devices"), TIMEOUT) as plain, pytest.raises(ssl.SSLError):
        secured.private.context().wrap_socket(plain, server_hostname="127.0.0.1").recv(1)


def test_services_log_in_only_with_passwords(secured):
    assert user_of(secured, "services", secured.public.context(), "c", "admin", secured.password) == "admin"
    with pytest.raises(AssertionError, match="Not authorized"):
        user_of(secured, "services", secured.public.context(*secured.device), "d")


def test_http_port_refuses_the_password_and_the_session_of_another_port(secured):
    plain = http.client.HTTPConnection(*secured.address("http"))
    login = json.dumps({"user": "admin", "password": secured.password})
    plain.request("POST", "/api/v1/login", login, {"Content-Type": "application/json"})
    cookie = {"Cookie": plain.getresponse().getheader("Set-Cookie").split(";")[0]}
    basic = Api(secured, "admin", secured.password).headers
    for path, headers in (("/api/v1/whoami", basic), ("/api/v1/whoami", cookie), ("/metrics", {})):
        connection = http.client.HTTPSConnection(*secured.address("https"), context=secured.private.context())
        connection.request("GET", path, headers=headers)
        assert (secured.http(path, headers)[0], connection.getresponse().status) == (200, 401)


@pytest.mark.parametrize(
    "keys, error",
    [
        ('ports = ["1838"]', "no listener has port 1838"),
        ('ports = ["1883", "1883"]', "more than once"),
        ('ports = ["1883"]\nclient_certificates = "required"', "which has no TLS"),
        ('ports = ["1883"]\nlogin_methods = ["certificate"]', "requires TLS"),
    ],
)
def test_table_without_its_intended_effect_is_an_error(tmp_path, keys, error):
    (tmp_path / "robust.toml").write_text(f'[[listener]]\nname = "a"\n{keys}\n')
    assert error in run_cli("config", "check", "--config", tmp_path / "robust.toml").stderr
