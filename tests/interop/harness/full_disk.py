"""The changes that free space, which a full disk must accept on one node and on a cluster."""

import contextlib
import os

from harness.ctl import Ctl
from harness.mqtt import V5, V311, Client
from harness.waiting import wait_until

PASSWORD = "admin-password"
SETUP = [
    # Without a quota, the publisher would only get a share of the disk.
    "tenant create filler",
    "quota set tenant:filler --stored-bytes 1TiB",
    "user set filler --tenant filler --role admin",
    "user password filler --password-stdin",
    "stream create events --filter events --in filler",
    "stream create jobs --filter jobs/# --retention-policy interest",
    "stream create old --filter old",
    "consumer create jobs worker",
    "publish jobs/1 job",
    "publish old record",
    "queue create orders",
    "queue create abandoned",
    "kv create settings",
    "kv put settings color red",
    "bucket create files",
    "object put files log",
    "mailbox create inbox",
    "mailbox send inbox mail",
    "tenant create acme",
]
REMEDIES = [
    "stream alter old --max-age 1h",
    "stream alter old --cleanup compact",
    "stream alter _default --max-bytes 100MiB",
    "queue set orders max-length=10",
    "policy set short ^abandoned message-ttl=60000",
    "config set limits.max_session_expiry=1h",
    "consumer set jobs worker --filter jobs.*",
    "group reset-offsets worker --kind consumer --stream jobs --latest --yes",
    "consumer delete jobs worker --yes",
    "kv delete settings color --purge --yes",
    "object delete files log --yes",
    "retained delete status --yes",
    "mailbox delete inbox --yes",
    "session delete {session} --yes",
    "queue purge orders --yes",
    "queue delete abandoned --yes",
    "stream purge old --yes",
    "stream delete old --yes",
    "tenant delete acme --yes",
]


def logged_in(client, user="admin"):
    client.paho.username_pw_set(user, PASSWORD)
    return client


def check_remedies(server, home, disks):
    """Fills the directories `disks` through `server`, applies every remedy, and waits until publishing resumes."""
    ctl = Ctl(home, server)
    ctl.run("setup", "--password-stdin", text=PASSWORD)
    for command in SETUP:
        ctl.run(*command.split(), text=PASSWORD)
    with logged_in(Client(server.address("mqtt"), V311, "device", clean=False)) as device:
        device.subscribe("commands", 1)
        device.publish("status", b"online", 1, retain=True)
    (session,) = ctl.json("session", "list")

    with (
        logged_in(Client(server.address("mqtt"), V5), "filler") as publisher,
        logged_in(Client(server.address("mqtt"), V5)) as other_publisher,
    ):

        def is_accepted():
            return not publisher.publish("events", os.urandom(100_000), 1).is_failure

        while is_accepted():
            pass
        for disk in disks:
            with (disk / "other").open("wb", buffering=0) as other, contextlib.suppress(OSError):
                while other.write(bytes(4096)):
                    pass

        # The default tenant may not have noticed the full disk yet. Only its settings must work before that.
        ctl.run("stream", "alter", "old", "--max-age", "2h")
        assert other_publisher.publish("old", b"record", 1).is_failure

        for command in REMEDIES:
            assert not is_accepted(), "the disk is still full"
            ctl.run(*command.format(session=session["id"]).split())

        ctl.run("stream", "alter", "events", "--max-bytes", "1MiB", "--in", "filler")
        wait_until(is_accepted, "publishing resumes", 60)
