"""Turns the keys below a prefix into a pydantic model, and into a source for pydantic-settings."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import is_dataclass
from http import HTTPStatus
from types import UnionType
from typing import Annotated, Any, Literal, TypeGuard, Union, get_args, get_origin

from pyconsul_agent.api.caller import Caller
from pyconsul_agent.api.calls import ReadOptions
from pyconsul_agent.api.endpoints.kv_calls import Entry, is_url_safe_key, read_key
from pyconsul_agent.api.errors import PermissionDenied, TokenNotFound
from pyconsul_agent.api.extras import require_extra
from pyconsul_agent.api.log import LOG
from pyconsul_agent.errors import ConfigError

with require_extra("settings", "pydantic_settings"):
    from pydantic_settings import BaseSettings, EnvSettingsSource, SettingsError
from pydantic import AliasChoices, AliasPath, BaseModel, RootModel
from pydantic.fields import FieldInfo

from pyconsul_agent.api.settings_errors import Refusals

PROBES_MAX = 256
"""The maximum number of missing keys to probe when checking the token's permissions."""


class SettingsKeys[S: BaseModel]:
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
            values = KVSettingsSource(model, self.folder, entries)()
        except SettingsError as error:
            message = f"invalid settings in {self.folder}: {error}"
        except RecursionError:
            message = f"invalid settings in {self.folder}: a JSON value is nested too deeply"
        else:
            try:
                return self._model(**values)
            except Exception as error:  # a validator can raise anything
                message = Refusals(model, self.folder, entries).describe(error)
        raise ConfigError(message)  # outside the handlers, so that it does not refer to an error that has the values

    def used(self, entries: Sequence[Entry]) -> list[str]:
        """Return the keys that provide a value for a field."""
        return [entry.key for entry in entries if _is_setting(self._model, entry.key.removeprefix(self.folder))]

    def warn_of_defaults(self) -> None:
        """Log that Consul has no value for any field."""
        LOG.warning("no key under %s matches a field of %s, so it uses its defaults", self.folder, self._model.__name__)

    async def check_access(
        self,
        caller: Caller,
        entries: Sequence[Entry],
        is_filtered: bool | None,
        options: ReadOptions,
        previous_keys: Sequence[str] = (),
    ) -> None:
        """Raise PermissionDenied if a field might fall back to its default because the token cannot read its key.

        Consul silently omits such keys from a listing. Newer versions report that they did, but not whether the keys
        were settings. All versions deny a direct read, so this method reads each missing field's key individually, and
        each key that has disappeared since the `previous_keys` listing.
        """
        if is_filtered and _has_free_keys(self._model):
            raise self._hidden_keys_error()
        present_keys = {entry.key for entry in entries}
        listed_keys = {entry.key.lower() for entry in entries if entry.value or not entry.key.endswith("/")}
        vanished_keys = [key for key in previous_keys if key not in present_keys and is_url_safe_key(key)]
        missing_keys = _missing_keys(self._model, self.folder, listed_keys, is_thorough=bool(is_filtered))
        keys = list(dict.fromkeys([*missing_keys, *vanished_keys]))
        if is_filtered and len(keys) > PROBES_MAX:
            raise self._hidden_keys_error()
        for key in keys[:PROBES_MAX]:
            try:
                await caller.perform(read_key(key, options))
            except TokenNotFound:
                raise
            except PermissionDenied as error:
                raise PermissionDenied(f"the token may not read the setting {key}", error.status) from None

    def _hidden_keys_error(self) -> PermissionDenied:
        return PermissionDenied(f"the token may not read all keys below {self.folder}", HTTPStatus.FORBIDDEN)


def _missing_keys(
    model: type[BaseModel],
    prefix: str,
    listed_keys: set[str],
    parents: tuple[type[BaseModel], ...] = (),
    *,
    is_thorough: bool,
) -> Iterator[str]:
    """Yield the keys of fields that have no value, including those of nested models.

    A nested model can be stored as JSON, as separate keys, or as both. With `is_thorough`, a listed key of one form
    does not rule out hidden keys of the other.
    """
    for name, field in model.model_fields.items():
        for key in (prefix + alias for alias in _aliases(field) or [name]):
            if not is_url_safe_key(key):
                continue
            is_listed = key.lower() in listed_keys
            is_prefix = any(listed_key.startswith(f"{key.lower()}/") for listed_key in listed_keys)
            if not is_listed and (is_thorough or not is_prefix):
                yield key
                if _is_nested(field.annotation):
                    yield f"{key}/"
            if is_listed and not is_thorough:
                continue
            for kind in filter(_is_model, _union_members(field.annotation)):
                if is_prefix or kind not in (*parents, model):  # a recursive model has no last key
                    yield from _missing_keys(kind, f"{key}/", listed_keys, (*parents, model), is_thorough=is_thorough)


def _aliases(field: FieldInfo) -> list[str]:
    """Return the names, other than its own, under which a field is looked up."""
    alias = field.validation_alias
    choices = alias.choices if isinstance(alias, AliasChoices) else [alias]
    return [str(choice.path[0]) if isinstance(choice, AliasPath) else choice for choice in choices if choice]


def _union_members(annotation: Any) -> list[Any]:
    """Return the members of a union, or the type itself, without `Annotated`."""
    if get_origin(annotation) is Annotated:
        return _union_members(get_args(annotation)[0])
    if get_origin(annotation) in (Union, UnionType):
        return [kind for member in get_args(annotation) for kind in _union_members(member)]
    return [annotation]


def _takes_any_key(kind: Any) -> bool:
    """Return whether the names of the keys below a value of this type cannot be derived from a model's fields."""
    if _is_model(kind):
        return kind.model_config.get("extra") == "allow" or issubclass(kind, RootModel)
    origin = get_origin(kind) or kind
    if not isinstance(origin, type):
        return origin is not Literal
    return origin in (Any, object) or issubclass(origin, Mapping) or is_dataclass(origin)


def _has_free_keys(model: type[BaseModel], parents: tuple[type[BaseModel], ...] = ()) -> bool:
    """Return whether the keys that the model could read cannot be listed, as for a dict or a recursive model."""
    kinds = [kind for field in model.model_fields.values() for kind in _union_members(field.annotation)]
    return model in parents or any(
        _takes_any_key(kind) or (_is_model(kind) and _has_free_keys(kind, (*parents, model))) for kind in kinds
    )


def _is_setting(model: type[BaseModel], name: str) -> bool:
    """Return whether the key `name`, relative to the prefix, provides a value for one of the model's fields."""
    fold_case = str if model.model_config.get("case_sensitive") else str.lower
    return not name.endswith("/") and _matches_a_field(model, fold_case(name), fold_case)


def _matches_a_field(model: type[BaseModel], name: str, fold_case: Callable[[str], str]) -> bool:
    for field_name, field in model.model_fields.items():
        for key in map(fold_case, (field_name, *_aliases(field))):
            if name == key:
                return True
            if not name.startswith(f"{key}/"):
                continue
            if field.validation_alias is not None and not isinstance(field.validation_alias, str):
                return True  # an alias path can lead into nested keys, whatever the field's type
            nested_name = name.removeprefix(f"{key}/")
            for kind in _union_members(field.annotation):
                if _takes_any_key(kind) or (_is_model(kind) and _matches_a_field(kind, nested_name, fold_case)):
                    return True
    return False


def _is_model(kind: Any) -> TypeGuard[type[BaseModel]]:
    return isinstance(kind, type) and get_origin(kind) is None and issubclass(kind, BaseModel)


def _is_nested(annotation: Any) -> bool:
    """Return whether a field of this type can be stored as nested keys."""
    return any(_is_model(kind) or dict in (kind, get_origin(kind)) for kind in (annotation, *get_args(annotation)))


class KVSettingsSource(EnvSettingsSource):
    """Reads keys as pydantic-settings reads environment variables, with `/` for nesting. See `settings_source`."""

    def __init__(self, settings: type[BaseSettings], folder: str, entries: Sequence[Entry]) -> None:
        self._folder = folder
        self._entries = entries
        super().__init__(settings, env_prefix="", env_nested_delimiter="/")
        self.maxsplit = -1  # `env_nested_max_split` is only needed for delimiters that also occur in names

    def __repr__(self) -> str:
        return f"KVSettingsSource({self._folder!r})"

    def _load_env_vars(self) -> Mapping[str, str | None]:
        keys: dict[str, str] = {}
        values: dict[str, str | None] = {}
        names = []
        for entry in self._entries:
            if entry.key.endswith("/") or (self.env_ignore_empty and not entry.value):
                continue
            name = entry.key.removeprefix(self._folder)
            name = name if self.case_sensitive else name.lower()
            names.append(name)
            if not _is_setting(self.settings_cls, name):
                continue
            if keys.setdefault(name, entry.key) != entry.key:
                raise ConfigError(f"the keys {keys[name]} and {entry.key} are the same setting")
            try:
                text = entry.value.decode("utf-8-sig")
            except UnicodeDecodeError:
                raise ConfigError(f"the value of {entry.key} is not UTF-8") from None
            line = text.removesuffix("\n").removesuffix("\r")  # drop the newline that `echo` and editors append
            values[name] = text if "\n" in line else line
        prefixes = {name[:end] for name in names for end, character in enumerate(name) if character == "/"}
        return {name: value for name, value in values.items() if value or name not in prefixes}

    def __call__(self) -> dict[str, object]:
        """Return the field values, converting the `env_parse_none_str` string to None."""
        return {name: _parse_none(value, self.env_parse_none_str) for name, value in super().__call__().items()}


def _parse_none(value: object, none_text: str | None) -> object:
    if isinstance(value, dict):
        return {name: _parse_none(item, none_text) for name, item in value.items()}
    return None if value == none_text else value
