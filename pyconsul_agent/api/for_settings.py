"""A source for pydantic-settings that reads the keys below a prefix."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from pyconsul_agent.api.extras import extra
from pyconsul_agent.api.kv_calls import Entry
from pyconsul_agent.errors import ConfigError

with extra("settings", "pydantic_settings"):
    from pydantic_settings import BaseSettings, EnvSettingsSource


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
