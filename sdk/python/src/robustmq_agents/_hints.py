"""Converts JSON to the types in a function's hints. Pydantic is imported only when a hint needs it."""

import functools
import inspect
from typing import Any, Optional

# Bytes are base64 text, as in the requests of this package.
CONFIG: Any = {"val_json_bytes": "base64", "ser_json_bytes": "base64"}


@functools.lru_cache
def _model(hint: Any) -> Any:
    from pydantic import create_model

    return create_model("task", __config__=CONFIG, output=(hint, ...))


def convert(hint: Any, value: Any) -> Any:
    """Returns a value as an instance of `hint`. Raises Pydantic's `ValidationError`."""
    return value if hint is None else _model(hint).model_validate({"output": value}, strict=False).output


class Arguments:
    """The named arguments of a function."""

    def __init__(self, parameters: list[inspect.Parameter]) -> None:
        from pydantic import create_model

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
        self._model = create_model("arguments", __config__=config, **fields)

    def schema(self) -> dict[str, Any]:
        return dict(self._model.model_json_schema())

    def convert(self, values: Any) -> dict[str, Any]:
        converted = self._model.model_validate(values, strict=False)
        return {name: getattr(converted, field) for field, name in self._names.items()}
