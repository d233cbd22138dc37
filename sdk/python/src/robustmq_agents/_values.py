"""Stores the large parts of a value in chunks, and reads them again. The reference of the agent API has the format."""

import asyncio
import base64
import re
from collections.abc import Awaitable, Callable, Mapping
from typing import Any

from . import _json
from ._connection import Connection
from ._errors import RequestError

CHUNK_BYTES = 256 << 10
VALUE_BYTES_MAX = 140_000_000
# The room in a request, and in the message of a task, for the fields beside a value, in bytes.
FIELDS_BYTES = 4 << 10
# The largest result of a step that a request has, in bytes. A task has a limit for all of them together.
STEP_BYTES = 512 << 10
# The same for a question or an answer, all of which must fit into the history of a task.
TURN_BYTES = 32 << 10
# The same for an instruction, and for metadata.
ATTACHMENT_BYTES = 64 << 10
# The request keeps the structure of a value, so that the server finds the arguments of a tool and the parts of A2A.
# An array with more items than this, or a container whose members would each get fewer bytes, is stored as a whole.
ITEMS_MAX = 64
MEMBER_BYTES_MIN = 256
# The number of chunks of one value that are in flight.
WINDOW = 4
# A value with more members is encoded in a thread, so that the heartbeats of the workers continue.
QUICK_MEMBERS = 10_000

# A reference lists the ids of its chunks without a separator.
CHUNK_ID = "[0-9a-f]{24}"
TEXT = re.compile(rf"\$mq9\.text\.((?:{CHUNK_ID})+)\$")
ITEMS = re.compile(rf"\$mq9\.items\.((?:{CHUNK_ID})+)\$")
FIELDS = re.compile(rf"\$mq9\.fields\.((?:{CHUNK_ID})+)\$")
ANY_REFERENCE = re.compile(rb"\$mq9\.(?:text|items|fields)\.")

Request = Callable[[str, Any], Awaitable[Any]]


def inline_bytes(connection: Connection) -> int:
    """Returns the largest input or output that a request has. A peer without an SDK gets such a value as it is."""
    return connection.nats.max_payload - FIELDS_BYTES


def scoped(request: Request, **scope: str) -> Request:
    """Returns a function that adds the task for which chunks are read or stored to the requests for them."""
    return lambda subject, body: request(subject, body | scope)


def _has_many_members(value: Any) -> bool:
    # The loop also visits the members that it appends, and so counts those at every depth.
    members = [value]
    for member in members:
        member = _json.plain(member)
        if isinstance(member, Mapping | list | tuple):
            if len(members) + len(member) > QUICK_MEMBERS:
                return True
            members += member.values() if isinstance(member, Mapping) else member
    return False


async def _encode(value: Any) -> bytes:
    if _has_many_members(value):
        return await asyncio.to_thread(_json.encode, value)
    return _json.encode(value)


def _fits(text: bytes, room: int) -> bool:
    """Text that looks like a reference must go into a chunk. The server would refuse it in a request."""
    return len(text) <= room and not ANY_REFERENCE.search(text)


async def store(request: Request, value: Any, limit: int) -> Any:
    """Returns a value as it is if it has at most `limit` bytes, and otherwise with references to its large parts."""
    text = await _encode(value)
    if len(text) > VALUE_BYTES_MAX:
        raise RequestError(400, f"the value has {len(text)} bytes as JSON, but the limit is {VALUE_BYTES_MAX}")
    return value if _fits(text, limit) else await _shrink(request, value, min(limit // 2, CHUNK_BYTES), text)


class Upload:
    """Stores the large values of one request, and collects the receipts that allow it to refer to them."""

    def __init__(self, request: Request) -> None:
        self._request = request
        self._receipts: set[str] = set()

    async def store(self, value: Any, limit: int) -> Any:
        return await store(self._put_chunk, value, limit)

    async def _put_chunk(self, subject: str, body: Any) -> Any:
        reply = await self._request(subject, body)
        self._receipts.add(reply["receipt"])
        return reply

    def headers(self) -> dict[str, str] | None:
        """Returns the headers of the request."""
        return {"mq9-chunks": "".join(self._receipts)} if self._receipts else None


async def _shrink(request: Request, value: Any, room: int, text: bytes | None = None) -> Any:
    """Replaces parts of a value by references, to fit it into about `room` bytes. `text` is its JSON, if known."""
    value = _json.plain(value)
    text = text or await _encode(value)
    is_string_or_container = text[0] in b'"[{'
    if _fits(text, room) or not is_string_or_container:
        return value

    # A container with few members divides the room among them. Its large text is not needed while they are stored.
    if isinstance(value, Mapping):
        keys = _json.encode([*value])
        if _fits(keys, room - MEMBER_BYTES_MIN * len(value)):
            del text
            share = (room - len(keys)) // len(value)
            return {key: await _shrink(request, item, share) for key, item in value.items()}
    if isinstance(value, list | tuple) and len(value) <= min(ITEMS_MAX, room // MEMBER_BYTES_MIN):
        del text
        return [await _shrink(request, item, room // len(value)) for item in value]

    # The chunks hold the JSON without its outer quotes, brackets or braces.
    ids = await _put(request, memoryview(text)[1:-1])
    if isinstance(value, Mapping):
        return {f"$mq9.fields.{ids}$": 0}
    return f"$mq9.text.{ids}$" if isinstance(value, str) else [f"$mq9.items.{ids}$"]


async def _put(request: Request, content: memoryview) -> str:
    """Stores content in chunks, and returns their concatenated ids."""
    chunks = [content[start : start + CHUNK_BYTES] for start in range(0, len(content), CHUNK_BYTES)]
    ids = ""
    for start in range(0, len(chunks), WINDOW):
        bodies = [{"data": base64.b64encode(chunk).decode()} for chunk in chunks[start : start + WINDOW]]
        for reply in await asyncio.gather(*(request("API.CHUNK.PUT", body) for body in bodies)):
            ids += reply["id"]
    return ids


async def _get(request: Request, ids: str, delimiters: bytes) -> Any:
    """Reads chunks, and parses their content as JSON between the two `delimiters`."""
    subjects = [f"API.CHUNK.GET.{id}" for id in re.findall(CHUNK_ID, ids)]
    text = bytearray(delimiters[:1])
    for start in range(0, len(subjects), WINDOW):
        for reply in await asyncio.gather(*(request(subject, {}) for subject in subjects[start : start + WINDOW])):
            text += base64.b64decode(reply["data"])
        if len(text) > VALUE_BYTES_MAX:
            raise RequestError(400, f"the value has more than {VALUE_BYTES_MAX} bytes")
    text += delimiters[1:]

    return await asyncio.to_thread(_json.loads, text)


async def load(request: Request, value: Any) -> Any:
    """Returns a value with the content of its references."""
    if isinstance(value, str):
        # The pieces alternate between plain text and the ids of a reference.
        pieces = TEXT.split(value)
        pieces[1::2] = [await _get(request, ids, b'""') for ids in pieces[1::2]]
        return "".join(pieces)

    if isinstance(value, list):
        if len(value) == 1 and isinstance(value[0], str) and (reference := ITEMS.fullmatch(value[0])):
            return await _get(request, reference[1], b"[]")
        return [await load(request, item) for item in value]

    if isinstance(value, dict):
        fields = {}
        stored = {}
        for key, item in value.items():
            if reference := FIELDS.fullmatch(key):
                stored = await _get(request, reference[1], b"{}")
            else:
                fields[await load(request, key)] = await load(request, item)
        return fields | stored

    return value
