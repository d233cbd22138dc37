"""A Celery application for a real worker and its clients. The worker reads its settings from the environment."""

import os
import time

from celery import Celery


def create(url, queue_type):
    """Returns an application with Celery's defaults, plus the settings that its manual gives for quorum queues."""
    app = Celery("interop", broker=url, backend="rpc://", set_as_current=False)
    if queue_type == "quorum":
        app.conf.task_default_queue_type = "quorum"
        # The broker delays a task only if its exchange is not a direct exchange.
        app.conf.task_default_exchange_type = "topic"
        app.conf.broker_transport_options = {"confirm_publish": True}

    @app.task(name="add", shared=False)
    def add(left, right):
        return left + right

    @app.task(name="now", shared=False)
    def now():
        return time.time()

    @app.task(name="succeed_after_retries", shared=False, bind=True)
    def succeed_after_retries(task, retries):
        if task.request.retries < retries:
            raise task.retry(countdown=1)
        return task.request.retries

    @app.task(name="repeat", shared=False)
    def repeat(text, count):
        return text * count

    return app


if __name__ == "__main__":
    create(os.environ["INTEROP_CELERY_URL"], os.environ["INTEROP_CELERY_QUEUE_TYPE"]).worker_main(
        ["worker", "--concurrency=2", "--loglevel=info"]
    )
