"""Converts JSON to the types in a function's hints. Pydantic is imported only when a hint needs it."""

import functools
import inspect
import json
from typing import Any, Optional

# Bytes are base64 text, as in the requests of this package.
CONFIG: Any = {"val_json_bytes": "base64", "ser_json_bytes": "base64"}


class _Model:
    """A Pydantic model whose JSON has bytes as base64, also in the models that it contains."""

    def __init__(self, name: str, config: Any, fields: dict[str, Any]) -> None:
        from pydantic import create_model

        from ._binary import Decoder

        self._model = create_model(name, __config__=config, **fields)
        self._decoder = Decoder(self._model)

    def schema(self) -> dict[str, Any]:
        from ._binary import PublishedSchema

        return dict(self._model.model_json_schema(schema_generator=PublishedSchema))

    def validate(self, values: Any) -> Any:
        return self._model.model_validate(self._decoder.decode(values), strict=False)


@functools.lru_cache
def _model(hint: Any) -> _Model:
    return _Model("task", CONFIG, {"output": (hint, ...)})


def convert(hint: Any, value: Any) -> Any:
    """Returns a value as an instance of `hint`. Raises Pydantic's `ValidationError`, or another `ValueError`."""
    return value if hint is None else _model(hint).validate({"output": value}).output


class Arguments:
    """The named arguments of a function."""

    def __init__(self, parameters: list[inspect.Parameter]) -> None:
        # The aliases allow names that a model reserves, such as `json` and `schema`.
        self._names = {f"argument_{index}": parameter.name for index, parameter in enumerate(parameters)}
        fields: dict[str, Any] = {}
        for field, parameter in zip(self._names, parameters, strict=True):
            hint: Any = Any if parameter.annotation is parameter.empty else parameter.annotation
            # Pydantic marks a required field with an ellipsis.
            default = ... if parameter.default is parameter.empty else parameter.default
            # The server adds the defaults to a call, and many functions have hints such as `name: str = None`.
            fields[field] = (Optional[hint] if default is None else hint, default)  # noqa: UP045

        config = CONFIG | {"alias_generator": lambda field: self._names.get(field, field)}
        self._model = _Model("arguments", config, fields)

    def schema(self) -> dict[str, Any]:
        return self._model.schema()

    def schema_of(self, name: str) -> dict[str, Any] | None:
        """Returns the schema of one argument, or `None` if it can have any value."""
        root = self.schema()
        definitions = root.get("$defs", {})
        schema: dict[str, Any] = root["properties"][name]
        schema.pop("title", None)
        if not schema.keys() - {"default", "anyOf"} and {} in schema.get("anyOf", [{}]):
            return None

        # A model that reads the schema finds the fields more easily without a pointer.
        if pointer := schema.pop("$ref", None):
            own = pointer.removeprefix("#/$defs/")
            is_recursive = json.dumps(pointer) in json.dumps(definitions)
            schema = (definitions[own] if is_recursive else definitions.pop(own)) | schema
        return schema | {"$defs": definitions} if definitions else schema

    def convert(self, values: Any) -> dict[str, Any]:
        converted = self._model.validate(values)
        return {name: getattr(converted, field) for field, name in self._names.items()}
