"""The calls for a mailbox, which keeps messages until its readers fetch them."""

import base64
import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, Literal

from . import _json
from ._connection import Connection, milliseconds, without_none
from ._errors import RequestError

Priority = Literal["critical", "urgent", "normal", "low"]


@dataclass(frozen=True)
class Message:
    """A message in a mailbox."""

    id: int
    data: bytes
    sender: str
    priority: Priority
    key: str | None
    tags: list[str]
    headers: dict[str, str]
    created: int
    """The Unix time in seconds."""
    deliveries: int | None
    """The number of leases so far, if the fetch has leased the message."""

    def text(self) -> str:
        return self.data.decode()

    def json(self) -> Any:
        return _json.loads(self.data)


def _message(fields: dict[str, Any]) -> Message:
    return Message(
        id=fields["msg_id"],
        data=base64.b64decode(fields["payload"]),
        sender=fields["sender"],
        priority=fields["priority"],
        key=fields.get("key"),
        tags=fields.get("tags") or [],
        headers=fields.get("headers") or {},
        created=fields["create_time"],
        deliveries=fields.get("deliveries"),
    )


class Mailbox:
    """A mailbox on the server. `Client.create_mailbox` and `Client.mailbox` return one. Times are in seconds."""

    def __init__(self, connection: Connection, address: str) -> None:
        self.address = address
        self._request = connection.request

    async def send(
        self,
        value: Any,
        *,
        priority: Priority | None = None,
        key: str | None = None,
        tags: Sequence[str] = (),
        delay: float | None = None,
        ttl: float | None = None,
    ) -> int | None:
        """Stores a message, and returns its id unless it is delayed. A value other than text or bytes is sent as JSON.

        After an outage, the message can arrive twice. It replaces an earlier one with the same `key`.
        """
        times = {name: math.ceil(seconds) for name, seconds in without_none(delay=delay, ttl=ttl).items()}
        options = without_none(priority=priority, key=key, tags=",".join(tags) or None, **times)
        headers = {f"mq9-{name}": str(option) for name, option in options.items()}
        if any("\r" in text or "\n" in text for text in headers.values()):
            raise RequestError(400, "a key or a tag cannot contain a line break")

        body = value.encode() if isinstance(value, str) else value
        reply = await self._request(f"MSG.SEND.{self.address}", body, headers=headers or None)
        id: int = reply["msg_id"]
        return None if id < 0 else id

    async def fetch(
        self, group: str, *, limit: int = 100, wait: float = 5, lease: float | None = None
    ) -> list[Message]:
        """Returns the messages that a group has not acknowledged, after waiting up to `wait` for the first one."""
        config = without_none(num_msgs=limit, max_wait_ms=milliseconds(wait), lease_ms=milliseconds(lease))
        body = {"group_name": group, "deliver": "earliest", "config": config}
        reply = await self._request(f"MSG.FETCH.{self.address}", body, wait=wait)
        return [_message(fields) for fields in reply["messages"]]

    async def ack(
        self, group: str, id: int, *, action: Literal["ack", "extend", "retry", "reject"] = "ack", delay: float = 0
    ) -> None:
        """Acknowledges a message. The other actions apply to leases, and `delay` to `retry`."""
        body = {"group_name": group, "msg_id": id, "action": action, "delay_ms": milliseconds(delay)}
        await self._request(f"MSG.ACK.{self.address}", body)

    async def query(
        self, *, key: str | None = None, tags: Sequence[str] = (), from_id: int | None = None, limit: int = 100
    ) -> list[Message]:
        """Returns the oldest messages that meet all conditions, without affecting a group."""
        body = without_none(key=key, tags=list(tags), from_id=from_id, limit=limit)
        reply = await self._request(f"MSG.QUERY.{self.address}", body)
        return [_message(fields) for fields in reply["messages"]]

    async def info(self) -> dict[str, Any]:
        """Returns the settings, the counts and the groups."""
        reply = await self._request(f"MAILBOX.INFO.{self.address}", {})
        return dict(reply["mailbox"])

    async def delete_message(self, id: int) -> None:
        """Deletes a message if it exists."""
        await self._delete(f"MSG.DELETE.{self.address}.{id}")

    async def delete_group(self, group: str) -> None:
        """Deletes a group if it exists."""
        await self._delete(f"GROUP.DELETE.{self.address}", group_name=group)

    async def delete(self) -> None:
        """Deletes the mailbox with its messages, if it exists."""
        await self._delete(f"MAILBOX.REMOVE.{self.address}")

    async def _delete(self, subject: str, **body: str) -> None:
        try:
            await self._request(subject, body)
        except RequestError as error:
            if error.code != 404:
                raise
