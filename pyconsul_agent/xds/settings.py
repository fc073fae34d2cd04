"""The free-form `config` of a proxy or an upstream, read as leniently as Consul reads it."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from pyconsul_agent.structs.unsupported import Unsupported
from pyconsul_agent.wire.go.gotypes import parse_duration
from pyconsul_agent.wire.xds import Document
from pyconsul_agent.wire.xds_json import parse

HTTP2_PROTOCOLS = ("http2", "grpc")
HTTP_PROTOCOLS = ("http", *HTTP2_PROTOCOLS)
NUMBER_MAX = 2**32 - 1


class Settings:
    """A reader for a `config` map. Keys ignore case and underscores. Each method raises ValueError naming its key."""

    def __init__(self, config: Mapping[str, Any] | None) -> None:
        # Sorted, so that a registration's `max_connections` wins over the central `MaxConnections`.
        self._values = {_fold_key(key): item for key, item in sorted((config or {}).items())}

    def text(self, key: str) -> str:
        """Return a string, or "" if it is not set."""
        value = self._values.get(_fold_key(key)) or ""
        if not isinstance(value, str):
            raise ValueError(f"{key} must be a string")
        return value

    def texts(self, key: str) -> list[str]:
        """Return a list of strings. A single string counts as a list of one."""
        value = self._values.get(_fold_key(key))
        if isinstance(value, list | tuple):
            return [str(item) for item in value]
        return [self.text(key)] if value else []

    def number(self, key: str, maximum: int = NUMBER_MAX) -> int | None:
        """Return an integer, which may be given as a string, or None if it is not set."""
        value = self._values.get(_fold_key(key))
        if isinstance(value, str) and value.isdecimal():
            value = int(value)
        if value is not None and not (isinstance(value, int | float) and 0 <= value <= maximum):
            raise ValueError(f"{key} must be a number from 0 to {maximum}")
        return None if value is None else int(value)

    def ms_as_ns(self, key: str) -> int | None:
        """Read a number of milliseconds, and return it in nanoseconds."""
        milliseconds = self.number(key)
        return None if milliseconds is None else milliseconds * 1_000_000

    def duration_ns(self, key: str) -> int | None:
        """Return a duration in nanoseconds, given as a number of nanoseconds or a string such as `10s`."""
        value = self._values.get(_fold_key(key))
        if not isinstance(value, str):
            return self.number(key, 2**63 - 1)
        try:
            return parse_duration(value)
        except ValueError as error:
            raise ValueError(f"{key}: {error}") from None

    def flag(self, key: str) -> bool:
        """Return a boolean, which may be given as a number or a string."""
        text = str(self._values.get(_fold_key(key)) or False).lower()
        if text not in ("true", "t", "1", "1.0", "false", "f", "0"):
            raise ValueError(f"{key} must be true or false")
        return text[0] in "t1"

    def block(self, key: str) -> Settings:
        """Return a nested map."""
        return Settings(_as_merged_map(key, self._values.get(_fold_key(key))))

    def blocks(self, key: str) -> dict[str, Settings]:
        """Return nested maps by name."""
        blocks = _as_merged_map(key, self._values.get(_fold_key(key)))
        return {name: Settings(_as_merged_map(key, block)) for name, block in blocks.items()}

    def message(self, key: str, message: str) -> Document | None:
        """Parse a setting's JSON as an Envoy message."""
        try:
            return parse(message, text) if (text := self.text(key)) else None
        except ValueError as error:
            raise ValueError(f"{key}: {error}") from None

    def resource(self, key: str, type_url: str) -> Document | None:
        """Parse a setting's JSON as a named listener or cluster."""
        document = self.message(key, type_url)
        if document is not None and not document.get("name"):
            raise ValueError(f"{key}: name must be set")
        return document

    def protocol(self) -> str:
        """Return the protocol in lowercase, or "" if it is not set."""
        return self.text("protocol").lower()

    def refuse(self, *keys: str) -> None:
        """Raise ValueError if any of these unsupported keys is set."""
        for key in keys:
            if self._values.get(_fold_key(key)):
                raise ValueError(Unsupported.PROXY_KEY.refusal(key))


def _as_merged_map(key: str, value: Any) -> Mapping[str, Any]:
    """Return a setting as one map. HCL represents blocks as a list of maps, which are merged."""
    parts = value if isinstance(value, list | tuple) else [value or {}]
    if not all(isinstance(part, Mapping) for part in parts):
        raise ValueError(f"{key} must be an object")
    return {name: item for part in parts for name, item in part.items()}


def _fold_key(key: str) -> str:
    return key.lower().replace("_", "")
