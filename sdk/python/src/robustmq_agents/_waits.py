"""Waits for any number of tasks and runs with a limited number of requests.

The server stops reading from a connection that has 512 requests in flight. One long poll for each call would
therefore block the results and heartbeats of the workers on the same connection.
"""

import asyncio
from typing import Any, cast

from ._connection import LONG_POLL, Connection, milliseconds
from ._errors import RequestError
from ._types import TaskStatus

STATUS_POLLS_MAX = 256
BATCH_POLLS_MAX = 64
BATCH_SIZE_MAX = 1000
# While all batch polls are in use, a new task waits up to this many seconds to join one.
BATCH_POLL = 1.0

Waiter = tuple[str, asyncio.Future[TaskStatus | None]]


class Waits:
    def __init__(self, connection: Connection) -> None:
        self.connection = connection
        self._status_polls = asyncio.Semaphore(STATUS_POLLS_MAX)
        self._batch_polls: set[asyncio.Task[None]] = set()
        self._unassigned: list[Waiter] = []

    async def poll(self, subject: str, **fields: Any) -> Any:
        """Sends one status request that waits for a change."""
        async with self._status_polls:
            body = {"wait_ms": milliseconds(LONG_POLL), **fields}
            return await self.connection.request(subject, body, wait=LONG_POLL)

    async def settled(self, task_id: str) -> TaskStatus:
        """Waits until a task ends or asks a question. It can return earlier."""
        future: asyncio.Future[TaskStatus | None] = asyncio.get_running_loop().create_future()
        self._unassigned.append((task_id, future))
        if len(self._batch_polls) < BATCH_POLLS_MAX:
            self._batch_polls.add(asyncio.create_task(self._poll_batches()))

        if status := await future:
            return status
        # If the batch has no status for the task, a request of its own gets the status or the exact error.
        return cast(TaskStatus, await self.poll(f"API.TASK.STATUS.{task_id}"))

    async def _poll_batches(self) -> None:
        """Polls for one batch of tasks, and refills it, until no task is left."""
        batch: list[Waiter] = []
        while batch or self._unassigned:
            free = BATCH_SIZE_MAX - len(batch)
            batch += self._unassigned[:free]
            del self._unassigned[:free]
            await self._poll_batch(batch)
            batch = [(task_id, future) for task_id, future in batch if not future.done()]

        # A done callback would run later, when `settled` can have counted on this poll.
        self._batch_polls.discard(asyncio.current_task())

    async def _poll_batch(self, batch: list[Waiter]) -> None:
        """Sends one request, and completes the futures of the tasks in its reply. A missing task gets `None`."""
        body = {"task_ids": list({task_id for task_id, _ in batch}), "wait_ms": milliseconds(BATCH_POLL)}
        try:
            reply = await self.connection.request("API.TASK.WAIT", body, wait=BATCH_POLL)
        except Exception as error:
            is_rejected = isinstance(error, RequestError) and error.code != 503
            if not is_rejected:
                for _, future in batch:
                    if not future.done():
                        future.set_exception(error)
                return
            # The server rejects a whole batch for one task that the user may not read.
            reply = {"tasks": [], "missing": body["task_ids"]}

        statuses = dict.fromkeys(reply["missing"]) | {task["task_id"]: task for task in reply["tasks"]}
        for task_id, future in batch:
            if task_id in statuses and not future.done():
                future.set_result(statuses[task_id])
