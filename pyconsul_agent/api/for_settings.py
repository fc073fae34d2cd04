"""Turns the keys below a prefix into a pydantic model, and into a source for pydantic-settings."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from http import HTTPStatus
from itertools import islice
from typing import Any, Generic, TypeGuard, TypeVar, get_args, get_origin

from pyconsul_agent.api.caller import Caller
from pyconsul_agent.api.calls import ReadOptions
from pyconsul_agent.api.errors import PermissionDenied, TokenNotFound
from pyconsul_agent.api.extras import extra
from pyconsul_agent.api.kv_calls import Entry, fits_a_path, read_key
from pyconsul_agent.errors import ConfigError

with extra("settings", "pydantic_settings"):
    from pydantic_settings import BaseSettings, EnvSettingsSource, SettingsError
from pydantic import BaseModel, ValidationError

S = TypeVar("S", bound=BaseModel)

PROBES_MAX = 256
"""The maximum number of missing keys to probe when checking the token's permissions."""


class SettingsKeys(Generic[S]):
    """Maps the keys under a prefix to the fields of a pydantic model."""

    def __init__(self, model: type[S], prefix: str) -> None:
        if not (isinstance(model, type) and issubclass(model, BaseModel)):
            raise TypeError(f"settings must be a subclass of pydantic's BaseModel or BaseSettings: {model!r}")
        self._model = model
        self.folder = prefix if prefix.endswith("/") or not prefix else f"{prefix}/"

    def validated(self, entries: Sequence[Entry]) -> S:
        """Build the model from KV entries.

        Raises a ConfigError that lists invalid keys without showing their values.
        """
        model: Any = self._model
        try:
            return self._model(**KVSettingsSource(model, self.folder, entries)())
        except ValidationError as error:
            problems = [f"{self.folder}{'/'.join(map(str, each['loc']))}: {each['msg']}" for each in error.errors()]
            raise ConfigError(f"invalid settings: {'; '.join(problems)}") from None
        except SettingsError as error:
            raise ConfigError(f"invalid settings in {self.folder}: {error}") from None
        except ConfigError:
            raise
        except Exception as error:  # pydantic propagates validator exceptions other than ValueError
            raise ConfigError(f"invalid settings in {self.folder}: a validator raised {error!r}") from error

    async def check_access(
        self, caller: Caller, entries: Sequence[Entry], is_filtered: bool | None, options: ReadOptions
    ) -> None:
        """Raise PermissionDenied if a field might fall back to its default because the token cannot read its key.

        Consul silently omits such keys from a listing, and only newer versions report that they did. All versions deny
        a direct read, so this method reads each missing field's key individually.
        """
        if is_filtered:
            raise PermissionDenied(f"the token may not read all keys below {self.folder}", HTTPStatus.FORBIDDEN)
        listed = {entry.key.lower() for entry in entries if entry.value or not entry.key.endswith("/")}
        for key in islice(_missing_keys(self._model, self.folder, listed), PROBES_MAX):
            try:
                await caller.perform(read_key(key, options))
            except TokenNotFound:
                raise
            except PermissionDenied as error:
                raise PermissionDenied(f"the token may not read the setting {key}", error.status) from None


def _missing_keys(model: type[BaseModel], folder: str, listed: set[str]) -> Iterator[str]:
    """Yield the keys of fields that have no value, descending into partially populated nested models."""
    for name, field in model.model_fields.items():
        key = folder + (field.validation_alias if isinstance(field.validation_alias, str) else name)
        if key.lower() in listed or not fits_a_path(key):
            continue
        if not any(each.startswith(f"{key.lower()}/") for each in listed):
            yield key
            if _is_nested(field.annotation):
                yield f"{key}/"
            continue
        for kind in (field.annotation, *get_args(field.annotation)):
            if _is_model(kind) and get_origin(field.annotation) is not dict:
                yield from _missing_keys(kind, f"{key}/", listed)


def _is_model(kind: Any) -> TypeGuard[type[BaseModel]]:
    return isinstance(kind, type) and get_origin(kind) is None and issubclass(kind, BaseModel)


def _is_nested(annotation: Any) -> bool:
    """Return whether a field of this type can be stored as nested keys."""
    return any(_is_model(kind) or dict in (kind, get_origin(kind)) for kind in (annotation, *get_args(annotation)))


class KVSettingsSource(EnvSettingsSource):
    """Reads keys as pydantic-settings reads environment variables, with `/` for nesting. See `settings_source`."""

    def __init__(self, settings: type[BaseSettings], folder: str, entries: Sequence[Entry]) -> None:
        self._folder, self._entries = folder, entries
        super().__init__(settings, env_prefix="", env_nested_delimiter="/")
        self.maxsplit = -1  # `env_nested_max_split` is only needed for delimiters that also occur in names

    def __repr__(self) -> str:
        return f"KVSettingsSource({self._folder!r})"

    def _load_env_vars(self) -> Mapping[str, str | None]:
        keys: dict[str, str] = {}
        values: dict[str, str | None] = {}
        for entry in self._entries:
            if entry.key.endswith("/") or (self.env_ignore_empty and not entry.value):
                continue
            name = entry.key.removeprefix(self._folder)
            name = name if self.case_sensitive else name.lower()
            if keys.setdefault(name, entry.key) != entry.key:
                raise ConfigError(f"the keys {keys[name]} and {entry.key} are the same setting")
            try:
                text = entry.value.decode("utf-8-sig")
            except UnicodeDecodeError:
                raise ConfigError(f"the value of {entry.key} is not UTF-8") from None
            line = text.removesuffix("\n").removesuffix("\r")  # drop the newline that `echo` and editors append
            values[name] = text if "\n" in line else line
        folders = {name[:end] for name in values for end, letter in enumerate(name) if letter == "/"}
        return {name: value for name, value in values.items() if value or name not in folders}

    def __call__(self) -> dict[str, object]:
        """Return the field values, converting the `env_parse_none_str` string to None."""
        return {name: _with_none(value, self.env_parse_none_str) for name, value in super().__call__().items()}


def _with_none(value: object, none: str | None) -> object:
    if isinstance(value, dict):
        return {name: _with_none(inner, none) for name, inner in value.items()}
    return None if value == none else value
