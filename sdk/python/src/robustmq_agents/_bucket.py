"""A key-value bucket whose requests are repeated while the server is unavailable.

The bucket of nats-py repeats nothing, and lists keys through a consumer, which does not survive a failover.
"""

import asyncio
import base64
import json
import time
from dataclasses import dataclass
from typing import Any

import nats.errors

from ._connection import REQUEST_TIMEOUT, RETRY_DELAY_MAX, RETRY_DELAY_MIN, Connection
from ._errors import ConnectionClosed, RequestError

# The error codes of JetStream.
NO_MESSAGE = 10037
STREAM_EXISTS = 10058
NO_STREAM = 10059
# A failover can lose a request without notice, so the first attempt waits only this many seconds.
FIRST_TIMEOUT = 2.0


@dataclass(frozen=True, order=True)
class Entry:
    revision: int
    value: bytes


class Bucket:
    def __init__(self, connection: Connection, name: str, ttl: float | None) -> None:
        self._connection = connection
        self._stream = f"KV_{name}"
        self._prefix = f"$KV.{name}."
        self._ttl = ttl
        self._creating = asyncio.Lock()
        self._exists = False

    async def put(self, key: str, value: bytes) -> None:
        await self._create()
        await self._request(self._prefix + key, value)

    async def get(self, pattern: str) -> Entry | None:
        """Returns the newest entry whose key matches."""
        reply = await self._api("MSG.GET", {"last_by_subj": self._prefix + pattern}, NO_MESSAGE, NO_STREAM)
        message = reply.get("message", {})
        # The marker of a deleted key has no data.
        return Entry(message["seq"], base64.b64decode(message["data"])) if message.get("data") else None

    async def keys(self, pattern: str) -> list[str]:
        keys: list[str] = []
        while True:
            reply = await self._api("INFO", {"subjects_filter": self._prefix + pattern, "offset": len(keys)}, NO_STREAM)
            page = reply.get("state", {}).get("subjects") or {}
            keys += [subject.removeprefix(self._prefix) for subject in page]
            if not page or len(keys) >= reply.get("total", 0):
                return keys

    async def purge(self, pattern: str) -> None:
        await self._api("PURGE", {"filter": self._prefix + pattern}, NO_STREAM)

    async def _create(self) -> None:
        """Creates the stream of the bucket, unless it exists."""
        async with self._creating:
            if self._exists:
                return

            info = await self._api("INFO", {}, NO_STREAM)
            if "error" in info:
                config = {
                    "name": self._stream,
                    "subjects": [self._prefix + ">"],
                    "max_msgs_per_subject": 1,
                    "max_age": round((self._ttl or 0) * 1e9),
                    "discard": "new",
                    "allow_rollup_hdrs": True,
                    "allow_direct": True,
                    "deny_delete": True,
                }
                # Another client can have created the stream in the meantime.
                await self._api("CREATE", config, STREAM_EXISTS)
            self._exists = True

    async def _api(self, operation: str, body: dict[str, Any], *accepted: int) -> Any:
        return await self._request(f"$JS.API.STREAM.{operation}.{self._stream}", json.dumps(body).encode(), *accepted)

    async def _request(self, subject: str, payload: bytes, *accepted: int) -> Any:
        """Returns the reply, which can have one of the `accepted` errors."""
        deadline = time.monotonic() + self._connection.retry_for
        delay = RETRY_DELAY_MIN
        timeout = FIRST_TIMEOUT

        while not self._connection.nats.is_closed:
            reply = await self._attempt(subject, payload, timeout)
            error = reply.get("error")
            if not error or error.get("err_code") in accepted:
                return reply
            if error["code"] < 500 or time.monotonic() >= deadline:
                raise RequestError(error["code"], f"cannot use the stream {self._stream}: {error['description']}")

            await asyncio.sleep(delay)
            delay = min(2 * delay, RETRY_DELAY_MAX)
            timeout = min(2 * timeout, REQUEST_TIMEOUT)
        raise ConnectionClosed("the connection is closed")

    async def _attempt(self, subject: str, payload: bytes, timeout: float) -> Any:
        """Sends a request once. A failure of the client is returned in the form of a JetStream error."""
        client = self._connection.nats
        try:
            # nats-py would buffer the request, and send it when its caller no longer waits.
            if not client.is_connected:
                raise nats.errors.ConnectionReconnectingError
            response = await client.request(subject, payload, timeout)
            return json.loads(response.data)
        except nats.errors.MaxPayloadError as cause:
            return {"error": {"code": 400, "description": str(cause)}}
        except (nats.errors.Error, OSError) as cause:
            return {"error": {"code": 503, "description": f"the server has not replied: {cause}"}}
