"""Keeps the types in the result of a step, and repeats a step after an error.

A result is saved as plain JSON, which a worker in any language can read. Its metadata describes the values that JSON
has changed: `{"type": NAME, "members": {KEY OR INDEX: DESCRIPTION}}`. A worker ignores the names that it does not know.
"""

import functools
import inspect
import random
import sys
import typing
from collections.abc import Awaitable, Callable, Coroutine, Iterator, Mapping
from typing import Any

from . import _json
from ._connection import log
from ._hints import convert

# The delay between two attempts stops doubling at this many seconds, as in a workflow.
RETRY_DELAY_MAX = 300.0
DOUBLINGS_MAX = 20
CLASS_PREFIX = "python:"
CONTAINERS: dict[str, Any] = {"tuple": tuple, "set": set, "frozenset": frozenset}

Description = dict[str, Any]


def backoff(first: float, failures: int) -> float:
    """Returns the seconds to wait after a number of failures. The random part keeps tasks from retrying together."""
    doubled: float = first * 2 ** min(failures - 1, DOUBLINGS_MAX)
    return min(doubled, max(first, RETRY_DELAY_MAX)) * random.uniform(1, 1.25)


def describe(value: Any) -> Description | None:
    """Returns the description of the types in a value, or `None` if JSON keeps them all."""
    kind = type(value)
    if value is None or kind in (str, int, float, bool, _json.ExactFloat):
        return None
    if isinstance(value, bytes | bytearray | memoryview):
        return {"type": "bytes"}
    if not isinstance(value, Mapping | list) and kind not in CONTAINERS.values():
        return {"type": f"{CLASS_PREFIX}{kind.__module__}:{kind.__qualname__}"}

    items = value.items() if isinstance(value, Mapping) else enumerate(value)
    members = {_json.key_text(key): described for key, item in items if (described := describe(item))}
    description: Description = {"members": members} if members else {}
    if kind in CONTAINERS.values():
        description["type"] = kind.__name__
    elif isinstance(value, Mapping) and value and all(type(key) is int for key in value):
        description["type"] = "integer keys"
    return description or None


def restore(name: str, function: Callable[..., Any], value: Any, description: Description | None) -> Any:
    """Converts the JSON data of a step to the types that it had, and then to the type that its function declares."""
    from pydantic import PydanticUserError

    try:
        value = _revive(value, description)
        converted = convert(_result_hint(function), value)
        # For a hint such as `Iterable[int]`, Pydantic returns an iterator that can be read only once.
        return value if isinstance(converted, Iterator) else converted
    except (ValueError, TypeError, PydanticUserError) as error:
        # The work is done and saved, so a wrong hint must not fail the task each time.
        log.warning("the result of step %s does not have its type, and is returned as it is: %s", name, error)
        return value


def _revive(value: Any, description: Description | None) -> Any:
    if not description:
        return value

    members = description.get("members", {})
    if members and isinstance(value, dict):
        value = {key: _revive(item, members.get(key)) for key, item in value.items()}
    elif members and isinstance(value, list):
        value = [_revive(item, members.get(str(index))) for index, item in enumerate(value)]

    kind = description.get("type", "")
    if kind in CONTAINERS:
        return CONTAINERS[kind](value)
    if kind == "integer keys":
        return {int(key): item for key, item in value.items()}
    return convert(bytes if kind == "bytes" else _loaded_class(kind), value)


def _loaded_class(name: str) -> type | None:
    """Finds a class by its name in a description. Nothing is imported, so saved data cannot load code."""
    module, _, path = name.removeprefix(CLASS_PREFIX).partition(":")
    found: Any = sys.modules.get(module)
    for attribute in path.split("."):
        found = getattr(found, attribute, None)
    return found if name.startswith(CLASS_PREFIX) and isinstance(found, type) else None


def _result_hint(function: Callable[..., Any]) -> Any:
    """Returns the type of the result that a function declares, or `None`."""
    while isinstance(function, functools.partial):
        function = function.func
    if isinstance(function, type):
        return None

    try:
        hint = inspect.signature(function).return_annotation
        if isinstance(hint, str):
            # Only this hint is evaluated, because another one can be imported for type checkers only.
            hint = eval(hint, getattr(inspect.unwrap(function), "__globals__", {}))
    except (NameError, ValueError):
        return None

    if typing.get_origin(hint) in (Awaitable, Coroutine):
        hint = typing.get_args(hint)[-1]
    return None if hint in (inspect.Signature.empty, Any) or isinstance(hint, typing.TypeVar) else hint
