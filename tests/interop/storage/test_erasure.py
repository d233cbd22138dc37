"""A quiet server uploads records and erases deleted ones within its time limits (ADR 114)."""

import pytest

from harness.api import Api
from harness.erasure import KEPT, has_device, payloads_in, write_and_delete, write_device, write_topic
from harness.populated import uses_other_engine
from harness.s3 import to_toml
from harness.tier import Writer, check_kafka, create_stream
from harness.waiting import let_time_pass, wait_until

pytestmark = pytest.mark.skipif(uses_other_engine(), reason="only the journal engine has these limits")


@pytest.fixture
def tiered(configured, tmp_path_factory):
    store = tmp_path_factory.mktemp("store")
    limits = {"storage.erase_within": "2s", "tier.upload_within": "2s", "tier.erase_within": "2s"}
    tier = {"tier.url": f"file://{store}", "tier.delete_delay": "500ms", "tier.max_disk_percent": 100}
    # Otherwise even an idle server writes the samples of its charts.
    server = configured(to_toml(limits | tier | {"history.persist": False}))
    write_and_delete(server)
    return server.directory / "data", store


def test_deleted_payloads_leave_the_disk_and_the_store(tiered):
    for directory in tiered:
        wait_until(lambda at=directory: payloads_in(at) == KEPT, f"{directory} has only the live payloads", 40)


@pytest.mark.performance
def test_idle_server_writes_nothing_after_an_erasure(tiered):
    def files():
        return {path: path.stat().st_mtime_ns for directory in tiered for path in directory.rglob("*")}

    let_time_pass(25, "all records expire and are erased")
    before = files()
    let_time_pass(10, "the server is idle for five times its limits")
    assert files() == before


@pytest.mark.performance
def test_limit_of_a_topic_holds_across_restarts(configured):
    server = configured("")
    admin = write_topic(server, "quick", {"segment.ms": "1000", "file.delete.delay.ms": "0"}, ["dropped"])
    admin.delete_topics(["quick"])["quick"].result()
    assert payloads_in(server.directory / "data") == {"dropped"}
    for _ in range(8):
        server.kill_and_restart()
        let_time_pass(5, "the server restarts more often than the limit")
    assert payloads_in(server.directory / "data") == set()


@pytest.mark.performance
def test_erasures_under_load_keep_the_other_records(configured):
    server = configured(to_toml({"storage.erase_within": "1s", "storage.segment_bytes": "1MiB"}))
    create_stream(server, "events")
    writer = Writer(server, "events")
    for number in range(12):
        writer.send(128)
        admin = write_topic(server, f"brief-{number}", {}, ["dropped"])
        writer.write(128)
        admin.delete_topics([f"brief-{number}"])[f"brief-{number}"].result()
        if number % 5 == 4:
            server.kill_and_restart()
    wait_until(lambda: payloads_in(server.directory / "data") == set(), "the topics are erased", 30, 0.5)
    check_kafka(server, "events", writer.sent)


def test_deleted_tenant_leaves_the_disk(configured):
    server = configured(to_toml({"storage.erase_within": "1s"}))
    assert Api(server).request("POST", "setup", {"user": "admin", "password": "admin-password"})[0] < 300
    api, acme = Api(server, "admin", "admin-password"), {"Tenant": "acme"}
    assert api.request("PUT", "tenants/acme")[0] == 200
    assert api.request("PUT", "streams/orders", {}, acme)[0] == 201
    assert api.request("POST", "messages", {"subject": "orders", "value": {"text": "<payload order>"}}, acme)[0] < 300
    wait_until(lambda: payloads_in(server.directory / "data") == {"order"}, "the message is stored")
    assert api.request("DELETE", "tenants/acme")[0] < 300
    wait_until(lambda: payloads_in(server.directory / "data") == set(), "the message is erased", 30)


@pytest.mark.parametrize("cause", ["deletion", "age"])
def test_history_of_a_device_leaves_the_disk(configured, cause):
    max_age = "5s" if cause == "age" else "30d"
    server = configured(to_toml({"storage.erase_within": "1s", "history.client_max_age": max_age}))
    assert Api(server).request("POST", "setup", {"user": "admin", "password": "admin-password"})[0] < 300
    api = Api(server, "admin", "admin-password")
    write_device(server, api)

    wait_until(lambda: has_device(server.directory / "data"), "the history is stored")
    if cause == "deletion":
        assert api.request("DELETE", "clients/pump")[0] == 204
    wait_until(lambda: api.all("clients") == [], "the history is gone", 20, 0.3)
    wait_until(lambda: has_device(server.directory / "data") is False, "the history is erased", 30, 0.3)
