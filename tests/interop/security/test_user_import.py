"""Generated secrets, the minimum length of a password, and the import of users."""

import contextlib
import csv
import hashlib

import pytest

from harness import mqtt
from harness.api import Api
from harness.ctl import Ctl
from harness.servers import ADMIN_PASSWORD, start_with_admin
from harness.waiting import TIMEOUT, wait_until

# EMQX's hashes of the password `secret` with the salt `9f2c`.
HASHES = {
    "sha256 --salt-position suffix": hashlib.sha256(b"secret9f2c").hexdigest(),
    "sha --salt-position prefix": hashlib.sha1(b"9f2csecret").hexdigest().upper(),
    "md5 --salt-position disable": hashlib.md5(b"secret").hexdigest(),
    "pbkdf2-sha512 --iterations 99": hashlib.pbkdf2_hmac("sha512", b"secret", b"9f2c", 99, 20).hex(),
    "plain --salt-position suffix": "secret9f2c",
    "bcrypt": "$2b$05$abcdefghijklmnopqrstuuOQiyCxlgf/oeuTqixKmWdcYUh4Hjl0a",
}


@pytest.fixture(scope="module")
def secured(tmp_path_factory):
    directory = tmp_path_factory.mktemp("import")
    with contextlib.closing(start_with_admin(directory)) as server:
        server.admin, server.ctl = Api(server, "admin", ADMIN_PASSWORD), Ctl(directory, server)
        server.ctl.run("login", "admin", "--password-stdin", text=ADMIN_PASSWORD)
        yield server


def status(server, user, password):
    return Api(server, user, password).request("GET", "whoami")[0]


@pytest.mark.parametrize("options", HASHES)
def test_hash_of_emqx_is_replaced_at_the_first_login(secured, tmp_path, token, options):
    (tmp_path / "users").write_text(f"user_id,password_hash,salt,is_superuser\n{token},{HASHES[options]},9f2c,false\n")
    secured.ctl.run("user", "import", tmp_path / "users", "--hash", *options.split())
    assert status(secured, token, "Secret") == 401
    assert secured.admin.get(f"users/{token}")["credentials"] == ["imported_password"]
    assert status(secured, token, "secret") == 200
    own = ["password", "SCRAM-SHA-256", "SCRAM-SHA-512"]
    wait_until(lambda: secured.admin.get(f"users/{token}")["credentials"] == own, "the hash is replaced")
    assert status(secured, token, "secret") == 200


def test_import_can_be_repeated_and_its_secrets_can_be_imported(secured, tmp_path):
    users, saved = tmp_path / "users", tmp_path / "secrets"
    users.write_text("user_id\nadmin\n" + "".join(f"pump-{number}\n" for number in range(1200)))
    for expected in ("created: 1200, existing: 1", "created: 0, existing: 1201"):
        assert expected in secured.ctl.run("user", "import", users, "--generate-secrets", saved)
    secrets = dict(csv.reader(saved.read_text().splitlines()[1:]))
    assert len(secrets) == 1200 and saved.stat().st_mode & 0o077 == 0
    events = [event["action"] for event in secured.admin.all("audit") if "pump-" in event["action"]]
    assert len(events) < 20 and "".join(events).count("pump-") == 1200
    assert secured.admin.request("DELETE", "users/pump-7")[0] == 204
    assert "created: 1," in secured.ctl.run("user", "import", saved)
    assert [status(secured, name, secrets["pump-7"]) for name in ("pump-7", "pump-8")] == [200, 401]


def test_replaced_secret_closes_its_connections(secured, token):
    secured.ctl.run("user", "create", token)
    client = mqtt.Client(secured.address("mqtt"))
    client.paho.username_pw_set(token, secured.ctl.run("user", "generate-secret", token).strip())
    client.connect()
    secured.ctl.run("user", "generate-secret", token)
    client.ended.get(timeout=TIMEOUT)


def test_short_password_is_refused(secured):
    short = {"password": "1234567"}
    for request in (("PUT", "users/admin/password", short), ("POST", "users", {"users": [{"name": "a", **short}]})):
        assert "at least 8 characters" in str(secured.admin.request(*request)[1])


def test_administrator_of_a_tenant_imports_only_into_it(secured):
    secured.ctl.run("tenant", "create", "acme")
    secured.ctl.run("user", "create", "boss", "--tenant", "acme", "--grant", "allow all admin users")
    boss = Api(secured, "boss", secured.ctl.run("user", "generate-secret", "boss").strip())
    own, foreign = boss.request("POST", "users", {"users": [{"name": "a@acme"}, {"name": "admin"}]})[1]["users"]
    assert Api(secured, "a@acme", own["secret"]).get("whoami")["tenant"] == "acme"
    assert "denied" in foreign["error"] and "secret" not in foreign
    assert boss.request("POST", "users", {"roles": ["admin"], "users": [{"name": "b@acme"}]})[0] == 403
    assert boss.request("POST", "users/admin/secret")[0] == 404
