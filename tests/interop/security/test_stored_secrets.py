"""The encryption of stored secrets: the first key, its rotation, and a wrong or lost key."""

import contextlib

import pytest

from harness.s3 import to_toml
from harness.servers import start_with_admin
from harness.stored_secrets import IN_TENANT, NEW_KEY, OLD_KEY, SETTINGS, StoredSecrets, call
from harness.waiting import TIMEOUT, wait_until
from harness.webhook import Receiver

pytestmark = pytest.mark.single_node("tests/cluster has the rotation in a cluster")


@pytest.fixture
def server(tmp_path):
    """A server without a key, which uploads everything at once, and does not encrypt its objects and backups."""
    settings = SETTINGS | {f"{name}.url": (tmp_path / name).as_uri() for name in ("tier", "backup")}
    settings |= {"tier.upload_within": "2s", "tier.erase_within": "2s", "tier.delete_delay": "1s"}
    settings |= {"tier.catalog_interval": "1s"}
    for name in ("tier", "backup"):
        (tmp_path / name).mkdir()
    with Receiver() as receiver, contextlib.closing(start_with_admin(tmp_path, more=to_toml(settings))) as server:
        server.receiver, server.settings = receiver, settings
        call(server, "PUT", "tenants/acme")
        yield server


def with_keys(server, **keys):
    return to_toml(server.settings | {f"security.{name}": value for name, value in keys.items()})


def restart(server, **keys):
    server.stop()
    server.more = with_keys(server, **keys)
    server.start()


def test_no_file_backup_or_object_has_a_secret_once_a_key_is_set(server, tmp_path):
    earlier = StoredSecrets(server, server.receiver)
    wait_until(lambda: len(earlier.found_in(server.data) or ()) == 3, "the search finds secrets without a key")
    wait_until(lambda: earlier.found_in(tmp_path / "tier"), "an object has a secret")
    (tmp_path / "key").write_text(f"{OLD_KEY}\n")
    restart(server, encryption_key=f"file:{tmp_path}/key")
    later = StoredSecrets(server, server.receiver)
    assert not later.found_in(tmp_path)
    wait_until(lambda: earlier.found_in(tmp_path) == set(), "the earlier secrets are erased", 30, interval=0.2)
    call(server, "POST", "backups", {})
    wait_until(lambda: call(server, "GET", "backup-operation")["state"] == "succeeded", "the backup is complete")
    for stored in (earlier, later):
        stored.use(server)
    server.stop()
    assert earlier.found_in(tmp_path) == later.found_in(tmp_path) == set()


def test_key_is_rotated_and_a_wrong_one_changes_nothing(server):
    restart(server, encryption_key=OLD_KEY)
    stored = StoredSecrets(server, server.receiver)
    server.stop()
    for keys in ({}, {"encryption_key": NEW_KEY}):
        server.launch(with_keys(server, **keys))
        assert server.process.wait(TIMEOUT) != 0
        assert "security.previous_encryption_keys" in server.log().splitlines()[-1]
    restart(server, encryption_key=NEW_KEY, ignore_unreadable_secrets=True)
    assert call(server, "GET", f"connectors/{stored.name}", None, IN_TENANT)["state"] == "invalid"
    restart(server, encryption_key_command=["printf", r"%s\n", NEW_KEY, OLD_KEY])
    wait_until(lambda: "moved the secrets of push notifications" in server.log(), "the rotation is complete")
    restart(server, encryption_key=NEW_KEY)
    stored.use(server)
