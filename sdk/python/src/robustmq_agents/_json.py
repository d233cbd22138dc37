"""JSON that keeps the value of every number.

Python's integers are exact already. A decimal number that a `float` would round becomes an `ExactFloat`, which is
written again with its original digits.
"""

import base64
import dataclasses
import json
from collections.abc import Iterator, Mapping
from decimal import Decimal, InvalidOperation
from typing import Any

_PLAIN = (str, int, float, type(None), list, tuple, Decimal, Mapping)
_encode_scalar = json.JSONEncoder(ensure_ascii=False, allow_nan=False).encode


class ExactFloat(float):
    """A `float` that remembers the digits from which it was parsed."""

    text: str

    def __repr__(self) -> str:
        return self.text


def _parse_float(text: str) -> float:
    number = float(text)
    try:
        if repr(number) == text or Decimal(repr(number)) == Decimal(text):
            return number
    except InvalidOperation:  # The exponent is too large even for a Decimal.
        pass

    exact = ExactFloat(number)
    exact.text = text
    return exact


def _parse_int(text: str) -> float:
    try:
        return int(text)
    except ValueError:  # Python limits the number of digits of a conversion.
        return _parse_float(text)


def loads(text: str | bytes | bytearray) -> Any:
    return json.loads(text, parse_float=_parse_float, parse_int=_parse_int)


def plain(value: Any) -> Any:
    """Converts a model, a dataclass, bytes, a date and the like to a scalar or a container that JSON has."""
    if isinstance(value, _PLAIN):
        return value
    if isinstance(value, bytes | bytearray | memoryview):
        return base64.b64encode(value).decode()
    if isinstance(value, set | frozenset):
        return list(value)
    if dataclasses.is_dataclass(value) and not isinstance(value, type):
        return {field.name: getattr(value, field.name) for field in dataclasses.fields(value)}

    # Pydantic would consume an iterator, and a value can be encoded more than once.
    if not isinstance(value, Iterator):
        from pydantic import BaseModel
        from pydantic_core import to_jsonable_python

        from . import _binary

        if isinstance(value, BaseModel):
            return plain(_binary.dump(value, fallback=_reject))
        return to_jsonable_python(value, by_alias=True, fallback=_reject)
    return _reject(value)


def _reject(value: object) -> Any:
    raise TypeError(f"JSON cannot represent a value of the type {type(value).__name__}")


def encode(value: Any) -> bytes:
    # UTF-8 cannot encode a lone surrogate, and its replacement is the escape that JSON has for it.
    return dumps(value).encode(errors="backslashreplace")


def dumps(value: Any) -> str:
    """Encodes a value. Raises TypeError or ValueError if JSON cannot represent it."""
    value = plain(value)
    if isinstance(value, ExactFloat):
        return value.text
    if isinstance(value, Decimal) and value.is_finite():
        return str(value)
    if isinstance(value, Mapping):
        return "{" + ",".join(f"{_encode_scalar(key_text(key))}:{dumps(item)}" for key, item in value.items()) + "}"
    if isinstance(value, list | tuple):
        return "[" + ",".join(map(dumps, value)) + "]"
    return _encode_scalar(value)


def key_text(key: object) -> str:
    """Returns the key that a JSON object has for the key of a mapping."""
    name = plain(key)
    if not isinstance(name, str | int):
        raise TypeError(f"the keys of a JSON object must be strings or integers, not {type(key).__name__}")
    return name if isinstance(name, str) else _encode_scalar(name)
