"""Describes why settings were refused, without showing their values.

A validator may quote a value in any form: cut up, encoded, or inside another library's message. Searching the message
for the value would miss those forms, so a description keeps only text that is known to come from the program's code.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from traceback import walk_tb
from typing import Any, cast, get_args

from pydantic import BaseModel, ValidationError
from pydantic_core import PydanticKnownError

from pyconsul_agent.api.endpoints.kv_calls import Entry

HIDDEN = "..."
LITERAL_CHARACTERS_MIN = 4
"""A shorter string of the code could match a part of a value by chance."""
SCHEMA_CONTEXT = frozenset({
    "class", "class_name", "discriminator", "encoding", "expected", "expected_schemes", "expected_tags", "field_type",
    "ge", "gt", "le", "lt", "method_name", "multiple_of", "pattern",
})  # fmt: skip
"""The placeholders in pydantic's messages that the model fills, not the input."""
FIXED_REASONS = ("date_", "datetime_", "time_", "json_invalid", "url_")
"""The beginnings of the error types whose parsers never quote their input."""


class Refusals:
    """Describes the errors from validating one set of entries."""

    def __init__(self, model: type[BaseModel], folder: str, entries: Sequence[Entry]) -> None:
        self._folder = folder
        self._fields = list(_fields(model, ""))
        self._names = {part for path, _, _ in self._fields for part in path.split("/")}
        self._names.update(str(owner.model_fields[name].validation_alias) for _, owner, name in self._fields)
        self._key_parts = {part.lower() for entry in entries for part in entry.key.split("/")}
        self._values = [entry.value.decode(errors="replace").casefold() for entry in entries]

    def describe(self, error: Exception) -> str:
        """Return a message that names the keys and the kinds of error."""
        if isinstance(error, ValidationError):
            problems = [f"{self._key(detail['loc'])}: {self._reason(detail)}" for detail in error.errors()]
            return f"invalid settings: {'; '.join(problems)}"
        # pydantic propagates a validator's exceptions other than ValueError, without a location.
        keys = ", ".join(self._folder + path for path in self._validated_paths(error)) or self._folder
        return f"invalid settings in {keys}: a validator raised {type(error).__name__}: {self._literal_text(error)}"

    def _key(self, location: Sequence[int | str]) -> str:
        """Return the key for an error's location, which continues inside a JSON value and may quote its keys."""
        return self._folder + "/".join(
            str(part) if isinstance(part, int) or part in self._names or part.lower() in self._key_parts else HIDDEN
            for part in location
        )

    def _reason(self, detail: Mapping[str, Any]) -> str:
        kind, context = detail["type"], detail.get("ctx", {})
        if isinstance(cause := context.get("error"), Exception):
            return f"{type(cause).__name__}: {self._literal_text(cause)}"
        safe_context = {
            name: value
            if name in SCHEMA_CONTEXT or isinstance(value, int | None) or kind.startswith(FIXED_REASONS)
            else HIDDEN
            for name, value in context.items()
        }
        try:
            return PydanticKnownError(cast("Any", kind), safe_context or None).message()
        except KeyError, TypeError:  # a custom error, whose message could be anything
            return str(kind)

    def _literal_text(self, error: Exception) -> str:
        """Return the parts of an exception's message that are field names, or strings in the code that raised it."""
        message = str(error)
        constants = [constant for frame, _ in walk_tb(error.__traceback__) for constant in frame.f_code.co_consts]
        literals = {text for text in (*constants, *self._names) if isinstance(text, str) and text.strip()}
        if message in literals and not self._is_stored(message):
            return message
        safe = [text for text in literals if len(text) >= LITERAL_CHARACTERS_MIN and not self._is_stored(text)]
        if not safe:
            return HIDDEN
        parts = re.split(f"({'|'.join(map(re.escape, sorted(safe, key=len, reverse=True)))})", message)
        return "".join(part if number % 2 or not part else HIDDEN for number, part in enumerate(parts))

    def _is_stored(self, text: str) -> bool:
        return any(text.casefold() in value for value in self._values)

    def _validated_paths(self, error: Exception) -> list[str]:
        """Return the fields whose validator raised the error. The outermost counts, as one may call another."""
        for frame, _ in walk_tb(error.__traceback__):
            if paths := [path for path, owner, name in self._fields if frame.f_code in _validator_code(owner, name)]:
                return paths
        return []


def _validator_code(model: type[BaseModel], name: str) -> list[object]:
    """Return the code objects of a field's validators."""
    decorators = model.__pydantic_decorators__.field_validators.values()
    field = model.model_fields[name]
    validators = [decorator for decorator in decorators if {name, "*"} & set(decorator.info.fields)]
    candidates = (*validators, *field.metadata, *_parts(field.annotation))
    return [getattr(getattr(candidate, "func", None), "__code__", None) for candidate in candidates]


def _fields(
    model: type[BaseModel], prefix: str, parents: tuple[type[BaseModel], ...] = ()
) -> Iterator[tuple[str, type[BaseModel], str]]:
    """Yield the path, model and name of each field, including those of nested models."""
    for name, field in model.model_fields.items():
        path = prefix + (field.validation_alias if isinstance(field.validation_alias, str) else name)
        yield path, model, name
        for kind in _parts(field.annotation):
            if isinstance(kind, type) and issubclass(kind, BaseModel) and kind not in (*parents, model):
                yield from _fields(kind, f"{path}/", (*parents, model))


def _parts(annotation: Any) -> Iterator[Any]:
    """Yield a type and, recursively, its arguments and metadata."""
    yield annotation
    for argument in get_args(annotation):
        yield from _parts(argument)
