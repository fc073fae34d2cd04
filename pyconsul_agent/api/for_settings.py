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
"""For how many fields without a key the token's rights are checked."""


class SettingsKeys(Generic[S]):
    """The relation between a model and the keys below a prefix."""

    def __init__(self, model: type[S], prefix: str) -> None:
        if not (isinstance(model, type) and issubclass(model, BaseModel)):
            raise TypeError(f"settings must be a subclass of pydantic's BaseModel or BaseSettings: {model!r}")
        self._model = model
        self.folder = prefix if prefix.endswith("/") or not prefix else f"{prefix}/"

    def validated(self, entries: Sequence[Entry]) -> S:
        """Return the model of these keys. Raises ConfigError, which names the keys and shows none of their values."""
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
        except Exception as error:  # pydantic passes on what a program's validator raises, except for ValueError
            raise ConfigError(f"invalid settings in {self.folder}: a validator raised {error!r}") from error

    async def check_access(
        self, caller: Caller, entries: Sequence[Entry], is_filtered: bool | None, options: ReadOptions
    ) -> None:
        """Raise PermissionDenied if a default could be standing in for a key that the token may not read.

        Consul silently leaves such keys out of a list, and only newer versions report that they did. Every version
        refuses to read a single one, so this reads the key of each field that has none in the list.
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
    """Yield the keys of the fields that have no value. Descends into nested models of which some keys are listed."""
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
    """Return whether a field of this type can be a folder of keys."""
    return any(_is_model(kind) or dict in (kind, get_origin(kind)) for kind in (annotation, *get_args(annotation)))


class KVSettingsSource(EnvSettingsSource):
    """Reads keys as pydantic-settings reads environment variables, with `/` for nesting. See `settings_source`."""

    def __init__(self, settings: type[BaseSettings], folder: str, entries: Sequence[Entry]) -> None:
        self._folder, self._entries = folder, entries
        super().__init__(settings, env_prefix="", env_nested_delimiter="/")
        self.maxsplit = -1  # `env_nested_max_split` is for a delimiter that also stands within names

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
            line = text.removesuffix("\n").removesuffix("\r")  # as `echo` and editors end it
            values[name] = text if "\n" in line else line
        folders = {name[:end] for name in values for end, letter in enumerate(name) if letter == "/"}
        return {name: value for name, value in values.items() if value or name not in folders}

    def __call__(self) -> dict[str, object]:
        """See pydantic-settings."""
        return {name: _with_none(value, self.env_parse_none_str) for name, value in super().__call__().items()}


def _with_none(value: object, none: str | None) -> object:
    if isinstance(value, dict):
        return {name: _with_none(inner, none) for name, inner in value.items()}
    return None if value == none else value
