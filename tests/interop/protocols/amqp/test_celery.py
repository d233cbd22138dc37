"""A Celery worker with classic and with quorum queues: tasks, countdowns, retries and large results."""

import os
import signal
import subprocess
import sys
import time

import pytest

from harness import celery_app
from harness.api import Api
from harness.management import Management
from harness.paths import INTEROP
from harness.server import Server
from harness.waiting import wait_until

# In seconds.
RESULT_TIMEOUT = 30


def create_virtual_host(server, name):
    """Creates a virtual host and a user as Celery's manual does, and returns the credentials."""
    login = {"user": "admin", "password": "correct horse battery"}
    assert Api(server).request("POST", "setup", login)[0] < 300
    admin = Management.of(server, *login.values())
    admin.put("vhosts", name)
    admin.put("users", "worker", password="passphrase")
    admin.put("permissions", name, "worker", configure=".*", write=".*", read=".*")
    return "worker:passphrase"


@pytest.fixture(scope="module", params=["classic", "quorum"])
def app(request, tmp_path_factory):
    """A client application whose worker is ready."""
    directory = tmp_path_factory.mktemp("celery")
    server = Server(directory, 2)
    host, port = server.address("amqp")
    url = f"amqp://guest:guest@{host}:{port}//"
    if request.param == "quorum":
        url = f"amqp://{create_virtual_host(server, 'my.app')}@{host}:{port}/my.app"
    log = directory / "worker.log"
    with log.open("wb") as output:
        worker = subprocess.Popen(
            [sys.executable, "-m", celery_app.__name__],
            cwd=INTEROP,
            env=os.environ | {"INTEROP_CELERY_URL": url, "INTEROP_CELERY_QUEUE_TYPE": request.param},
            stdout=output,
            stderr=output,
            start_new_session=True,
        )
    try:
        wait_until(lambda: " ready." in log.read_text() or worker.poll() is not None, "the worker is ready", 60)
        assert worker.poll() is None, log.read_text()
        with celery_app.create(url, request.param) as client:
            yield client
        # The worker logs a failed declaration or a lost connection and continues.
        assert not any(word in log.read_text() for word in ("Traceback", "ERROR/", "Failed to")), log.read_text()
    finally:
        if worker.poll() is None:
            os.killpg(worker.pid, signal.SIGKILL)
        worker.wait(10)
        server.close()


def test_celery_runs_tasks(app):
    results = [app.tasks["add"].delay(number, 1) for number in range(10)]
    assert [result.get(RESULT_TIMEOUT) for result in results] == list(range(1, 11))


def test_celery_runs_task_after_its_countdown(app):
    # With quorum queues, three seconds pass through two of the delay queues.
    sent = time.time()
    assert app.tasks["now"].apply_async(countdown=3).get(RESULT_TIMEOUT) >= sent + 2.9


def test_celery_retries_task(app):
    assert app.tasks["succeed_after_retries"].delay(1).get(RESULT_TIMEOUT) == 1


def test_celery_returns_result_of_2_mb(app):
    assert app.tasks["repeat"].delay("ab", 1_000_000).get(RESULT_TIMEOUT) == "ab" * 1_000_000
