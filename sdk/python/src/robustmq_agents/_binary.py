"""Carries the bytes in Pydantic models as base64. A model itself would read and write them as UTF-8 text.

It also lets a model read its own JSON if it writes a field under one key and reads it from another.

This module imports Pydantic, so it is imported only where a model or a hint occurs.
"""

import base64
import functools
from collections.abc import Callable, Mapping
from typing import Any

from pydantic import BaseModel, PlainSerializer, RootModel, WrapSerializer
from pydantic.json_schema import GenerateJsonSchema
from pydantic_core import to_jsonable_python

Schema = dict[str, Any]

JSON_TYPES = {"object": dict, "array": list, "string": str, "bytes": str}


def _has_bytes(value: Any) -> bool:
    if isinstance(value, Mapping):
        return any(map(_has_bytes, value.values()))
    if isinstance(value, list | tuple | set | frozenset):
        return any(map(_has_bytes, value))
    return isinstance(value, bytes | bytearray | memoryview)


def _has_own_serializer(model: type[BaseModel], name: str) -> bool:
    decorated = (decorator.info.fields for decorator in model.__pydantic_decorators__.field_serializers.values())
    annotations = model.model_fields[name].metadata if name in model.model_fields else []
    is_annotated = any(isinstance(annotation, PlainSerializer | WrapSerializer) for annotation in annotations)
    return is_annotated or any(name in names for names in decorated)


def dump(value: BaseModel, fallback: Callable[[Any], Any]) -> Any:
    """Returns the JSON data of a model, except that a field with bytes keeps its value for the caller to convert.

    `fallback` gets the values of unknown types.
    """
    to_json = functools.partial(to_jsonable_python, value, by_alias=True, fallback=fallback)
    model = type(value)
    fields: Any = value.model_dump(by_alias=True, warnings=False)
    if model.model_config.get("ser_json_bytes") == "hex" or not _has_bytes(fields):
        return to_json()
    if model.__pydantic_decorators__.model_serializers:
        return fields
    if isinstance(value, RootModel):
        return value.root

    # The dump has the aliases as its keys.
    names = {field.serialization_alias: name for name, field in model.model_fields.items()}
    names |= {field.alias: name for name, field in model.model_computed_fields.items()}
    binary = {key: names.get(key, key) for key, item in fields.items() if _has_bytes(item)}
    binary = {key: name for key, name in binary.items() if not _has_own_serializer(model, name)}

    others = to_json(exclude=set(binary.values()))
    return {key: getattr(value, binary[key]) if key in binary else others[key] for key in fields}


class PublishedSchema(GenerateJsonSchema):
    """Generates the JSON Schema that tells a caller to send bytes as base64."""

    def bytes_schema(self, schema: Any) -> Schema:
        if self._config.val_json_bytes == "hex":
            return super().bytes_schema(schema)
        return {"type": "string", "contentEncoding": "base64"}


class _MarkedSchema(GenerateJsonSchema):
    """Generates a schema with the type `bytes` wherever a model needs decoded bytes.

    The entry `moves` of an object lists the fields that are written under a key from which they are not read.
    """

    ignored_warning_kinds = {"skipped-choice", "non-serializable-default", "skipped-discriminator"}  # noqa: RUF012

    def bytes_schema(self, schema: Any) -> Schema:
        return {} if self._config.val_json_bytes == "hex" else {"type": "bytes"}

    def function_before_schema(self, schema: Any) -> Schema:
        # A field with its own serializer is sent in that encoding, which its validator reads.
        has_own_encoding = schema["schema"]["type"] == "bytes" and "serialization" in schema | schema["schema"]
        return {} if has_own_encoding else super().function_before_schema(schema)

    def model_fields_schema(self, schema: Any) -> Schema:
        return super().model_fields_schema(schema) | self._moves(schema["fields"])

    def typed_dict_schema(self, schema: Any) -> Schema:
        return super().typed_dict_schema(schema) | self._moves(schema["fields"], can_have_names=True)

    def dataclass_args_schema(self, schema: Any) -> Schema:
        fields = {field["name"]: field for field in schema["fields"]}
        return super().dataclass_args_schema(schema) | self._moves(fields, can_have_names=True)

    def _moves(self, fields: dict[str, Any], *, can_have_names: bool = False) -> Schema:
        """`can_have_names` is for the types that are written without their aliases when they are outside a model."""
        moves = []
        read_keys = []
        for name, field in fields.items():
            paths = self._read_paths(name, field)
            read_keys += [path[0] for path in paths]
            written = {field.get("serialization_alias", name)} | ({name} if can_have_names else set())
            moves += [{"key": key, "name": name, "path": paths[0]} for key in sorted(written) if [key] not in paths]
        return {"moves": moves, "read_keys": read_keys} if moves else {}

    def _read_paths(self, name: str, field: Any) -> list[list[str | int]]:
        """Returns the paths at which the validation looks for a field."""
        config = self._config.config_dict
        alias = field.get("validation_alias")
        if alias is None or config.get("validate_by_alias") is False:
            return [[name]]

        # An alias is a key, a path, or a list of paths.
        path: Any = [alias] if isinstance(alias, str) else alias
        paths: list[list[str | int]] = path if isinstance(path[0], list) else [path]
        accepts_name = config.get("populate_by_name") or config.get("validate_by_name")
        return [*paths, [name]] if accepts_name else paths

    def handle_invalid_for_json_schema(self, schema: Any, error_info: str) -> Schema:
        return {}


def _is_marked(schema: Any) -> bool:
    if isinstance(schema, dict):
        return schema.get("type") == "bytes" or "moves" in schema or any(map(_is_marked, schema.values()))
    return isinstance(schema, list) and any(map(_is_marked, schema))


def _moves_for(value: dict[str, Any], schema: Schema) -> list[Schema]:
    """Returns the moves that an object needs. It needs none if the model reads all of their keys."""
    moves = [move for move in schema.get("moves", []) if move["key"] in value]
    return moves if any(move["key"] not in schema["read_keys"] for move in moves) else []


def _move_fields(value: dict[str, Any], schema: Schema) -> dict[str, Any]:
    """Returns a copy of an object that has each field at the path from which the model reads it."""
    moves = _moves_for(value, schema)
    moved_keys = {move["key"] for move in moves}
    others = {key: item for key, item in value.items() if key not in moved_keys}

    moved: dict[Any, Any] = {}
    for move in moves:
        *parents, last = move["path"]
        target = moved
        for parent in parents:
            # Pydantic also finds an index among the keys of a dictionary.
            target = target.setdefault(parent, {})
        target[last] = value[move["key"]]

    # A validator of the model can expect the old keys, so they stay if the model ignores unknown keys.
    ignores_unknown_keys = "additionalProperties" not in schema
    kept = {key: value[key] for key in moved_keys if ignores_unknown_keys and key not in schema["read_keys"]}
    return kept | moved | others


def _best_alternative(value: Any, fitting: list[Schema]) -> Schema:
    """Returns the alternative of a union by which a value is decoded."""
    if not isinstance(value, dict) or not any(_moves_for(value, schema) for schema in fitting):
        return fitting[0]

    def known_keys(schema: Schema) -> int:
        # A plain dictionary takes every key.
        known = {*schema.get("properties", {}), *(move["key"] for move in schema.get("moves", []))}
        return len(known & value.keys()) if known else len(value)

    # Among equals, an alternative that reads the object as it is comes first.
    return max(fitting, key=lambda schema: (known_keys(schema), not _moves_for(value, schema)))


class Decoder:
    """Prepares the JSON data of a model for its validation.

    It decodes the base64 texts at the places where the hints have bytes, and moves the fields to their aliases.
    """

    def __init__(self, model: type[BaseModel]) -> None:
        self._root = model.model_json_schema(schema_generator=_MarkedSchema)
        self._is_needed = _is_marked(self._root)
        if not self._is_needed:
            return

        # A model can accept the names of its fields as well as their aliases.
        by_name = model.model_json_schema(by_alias=False, schema_generator=_MarkedSchema).get("$defs", {})
        for name, definition in self._root.get("$defs", {}).items():
            named = by_name.get(name, {})
            definition["properties"] = named.get("properties", {}) | definition.get("properties", {})
            definition["named_properties"] = named.get("properties", {})
            definition["required_names"] = named.get("required", [])

    def decode(self, value: Any) -> Any:
        return self._decode(value, self._root) if self._is_needed else value

    def _resolve(self, schema: Any) -> Schema:
        if not isinstance(schema, dict):
            return {}
        name = schema.get("$ref", "").removeprefix("#/$defs/")
        return self._resolve(self._root.get("$defs", {}).get(name)) if name else schema

    def _decode(self, value: Any, schema: Any) -> Any:
        schema = self._resolve(schema)
        if alternatives := schema.get("anyOf") or schema.get("oneOf"):
            fitting = [other for other in map(self._resolve, alternatives) if self._fits(value, other)]
            # In `str | bytes`, a text stays a text.
            is_text = any(other.get("type") == "string" for other in fitting)
            return value if is_text or not fitting else self._decode(value, _best_alternative(value, fitting))

        if isinstance(value, str) and schema.get("type") == "bytes":
            return _from_base64(value)
        if isinstance(value, dict):
            named = schema.get("named_properties", {})
            moved = {move["key"]: named.get(move["name"]) for move in _moves_for(value, schema)}
            properties = schema.get("properties", {}) | moved
            rest = schema.get("additionalProperties")
            decoded = {key: self._decode(item, properties.get(key, rest)) for key, item in value.items()}
            return _move_fields(decoded, schema) if moved else decoded
        if isinstance(value, list):
            leading = dict(enumerate(schema.get("prefixItems", [])))
            return [self._decode(item, leading.get(index, schema.get("items"))) for index, item in enumerate(value)]
        return value

    def _fits(self, value: Any, schema: Schema) -> bool:
        """Returns whether a value can be of one alternative of a union, judging by its type, keys and tags."""
        if "type" in schema and not isinstance(value, JSON_TYPES.get(str(schema["type"]), ())):
            return False
        if ("const" in schema and value != schema["const"]) or value not in schema.get("enum", [value]):
            return False
        if not isinstance(value, dict):
            return True

        # The schema lists each field under its name as well.
        value = value | {move["name"]: value[move["key"]] for move in _moves_for(value, schema)}
        tags = {key: field["const"] for key, field in schema.get("properties", {}).items() if "const" in field}
        has_tags = all(value.get(key, tag) == tag for key, tag in tags.items())
        aliases: list[str] = schema.get("required", [])
        required = zip(aliases, schema.get("required_names") or aliases, strict=False)
        return has_tags and all(alias in value or name in value for alias, name in required)


def _from_base64(text: str) -> bytes:
    """Decodes base64 in the standard or the URL-safe alphabet, with or without padding."""
    standard = text.replace("-", "+").replace("_", "/")
    try:
        return base64.b64decode(standard + "=" * (-len(standard) % 4), validate=True)
    except ValueError:
        raise ValueError(f"bytes must be sent as base64, but the text is {text[:40]!r}") from None
