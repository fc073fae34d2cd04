"""The log formats and their renderers. A renderer takes a record and a minimum level, and returns lines.

| format  | line                                                                                          |
|---------|-----------------------------------------------------------------------------------------------|
| modern  | `2026-11-22T22:14:11.882Z [INFO]  agent.server: New leader elected: payload=server3`          |
| json    | `{"@level":"info","@message":...,"@module":...,"@timestamp":...,<pairs>}`, keys sorted         |
| classic | `    2026/11/22 22:14:11 [INFO] consul: New leader elected: server3`                           |

All input from peers and users is escaped, so it cannot be used to forge log lines.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from datetime import UTC, datetime, timedelta, tzinfo
from json import dumps
from typing import Literal

from pyconsul_agent.primitives.record import Record as BaseRecord
from pyconsul_agent.telemetry.events import EventTexts, Line

Format = Literal["modern", "classic", "json"]

VALUE_CHARACTERS_MAX = 16 * 1024
"""The length at which messages and values are truncated, so that input from a peer cannot fill the disk."""

_LEVEL_NAMES = ("TRACE", "DEBUG", "INFO", "WARN", "ERROR")
_CLASSIC_LEVEL_NAMES = ("TRACE", "DEBUG", "INFO", "WARN", "ERR")


class Record(BaseRecord):
    """A log record, with its lines in both the modern and the classic wording."""

    wall_ns: int
    texts: EventTexts


_CONTROL_CHARACTER_ESCAPES = {code: f"\\x{code:02x}" for code in (*range(0x20), *range(0x7F, 0xA0))}
_CONTROL_CHARACTER_ESCAPES |= {9: "\\t", 10: "\\n", 13: "\\r", 0x2028: "\\u2028", 0x2029: "\\u2029"}
_CONTROL_CHARACTER_ESCAPES |= {code: f"\\u{code:04x}" for code in (*range(0x202A, 0x202F), *range(0x2066, 0x206A))}


def escape(text: str) -> str:
    """Return `text` on one line, with control characters and bidirectional overrides escaped."""
    if len(text) > VALUE_CHARACTERS_MAX:
        text = f"{text[:VALUE_CHARACTERS_MAX]}..."
    return text.translate(_CONTROL_CHARACTER_ESCAPES)


def render_modern(record: Record, level: int, zone: tzinfo | None = None) -> list[str]:
    """Return the lines of `record` at or above `level`, without line endings. Multi-line values add lines."""
    return [_modern_line(record.wall_ns, line, zone) for line in record.texts.modern if line.level >= level]


def render_json(record: Record, level: int, zone: tzinfo | None = None) -> list[str]:
    """Return one JSON object per line with sorted keys, escaping `<`, `>` and `&` as Go's encoder does."""
    return [_json_line(record.wall_ns, line, zone) for line in record.texts.modern if line.level >= level]


def render_classic(record: Record, level: int, zone: tzinfo | None = None) -> list[str]:
    """Return the lines as Consul 0.5 printed them, without the console's four-space indent, which monitors omit."""
    timestamp = _local_time(record.wall_ns, zone).strftime("%Y/%m/%d %H:%M:%S")
    return [
        f"{timestamp} [{_CLASSIC_LEVEL_NAMES[line.level]}] {_classic_text(line)}"
        for line in record.texts.classic
        if line.level >= level
    ]


RENDERERS: Mapping[Format, Callable[[Record, int, tzinfo | None], list[str]]] = {
    "modern": render_modern,
    "json": render_json,
    "classic": render_classic,
}


def _local_time(wall_ns: int, zone: tzinfo | None) -> datetime:
    """Return the time in `zone`, or in the local zone if that is None. Microseconds are truncated, not rounded."""
    instant = datetime.fromtimestamp(wall_ns // 1_000_000_000, UTC).replace(microsecond=wall_ns // 1000 % 1_000_000)
    return instant.astimezone(zone)


def _format_utc_offset(instant: datetime) -> str:
    offset = instant.utcoffset() or timedelta()
    if not offset:
        return "Z"
    minutes = int(offset.total_seconds()) // 60
    return f"{'+' if minutes >= 0 else '-'}{abs(minutes) // 60:02d}:{abs(minutes) % 60:02d}"


def _modern_line(wall_ns: int, line: Line, zone: tzinfo | None) -> str:
    instant = _local_time(wall_ns, zone)
    timestamp = f"{instant:%Y-%m-%dT%H:%M:%S}.{instant.microsecond // 1000:03d}{_format_utc_offset(instant)}"
    level_tag = f"[{_LEVEL_NAMES[line.level]}]"
    text = f"{timestamp} {level_tag:<7} {line.module}: {escape(line.message)}"
    if not line.pairs:
        return text
    return f"{text}:{''.join(_modern_pair(key, value) for key, value in line.pairs)}"


def _modern_pair(key: str, value: object) -> str:
    text = plain_text(value)
    if "\n" in text.rstrip("\n"):
        block = "".join(f"\n  | {escape(part)}" for part in text.rstrip("\n").split("\n"))
        return f"\n  {escape(key)}={block}\n  "
    text = escape(text)
    needs_quotes = any(character in text for character in ' "=')
    return f' {escape(key)}="{text}"' if needs_quotes else f" {escape(key)}={text}"


def _classic_text(line: Line) -> str:
    message = escape(line.message)
    if not message.startswith(f"{line.module}: "):
        message = f"{line.module}: {message}"
    if not line.pairs:
        return message
    return (
        f"{message} ({' '.join(_modern_pair(k, plain_text(v).replace(chr(10), ' ')).strip() for k, v in line.pairs)})"
    )


def _json_line(wall_ns: int, line: Line, zone: tzinfo | None) -> str:
    instant = _local_time(wall_ns, zone)
    values: dict[str, object] = {key: _json_value(value) for key, value in line.pairs}
    values["@level"] = _LEVEL_NAMES[line.level].lower()
    values["@message"] = line.message[:VALUE_CHARACTERS_MAX]
    values["@module"] = line.module
    values["@timestamp"] = f"{instant:%Y-%m-%dT%H:%M:%S}.{instant.microsecond:06d}{_format_utc_offset(instant)}"
    text = dumps(values, sort_keys=True, separators=(",", ":"), ensure_ascii=False)
    for character, replacement in _JSON_ESCAPES:
        text = text.replace(character, replacement)
    return text


_JSON_ESCAPES = [(c, f"\\u{ord(c):04x}") for c in ("<", ">", "&", "\u2028", "\u2029", "\x7f")]


def _json_value(value: object) -> object:
    return value if isinstance(value, bool | int) else plain_text(value)[:VALUE_CHARACTERS_MAX]


def plain_text(value: object) -> str:
    """Format a logged value like Go's `%v`."""
    if isinstance(value, bool):
        return "true" if value else "false"
    if isinstance(value, bytes):
        return value.decode("utf-8", "backslashreplace")
    if value is None:
        return "<nil>"
    if isinstance(value, list | tuple):
        return f"[{' '.join(plain_text(item) for item in value)}]"
    return str(value)
