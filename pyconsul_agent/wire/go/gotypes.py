"""Parses and formats values as Go does: durations (`1h0m0s`), strconv integers and quoted strings.

>>> format_duration(90_000_000_000)
'1m30s'
>>> parse_duration("1.5h")
5400000000000
"""

from __future__ import annotations

import base64
import binascii
from typing import cast

from pyconsul_agent.primitives import patterns
lazy from pyconsul_agent.structs.base import Duration

_DURATION_UNITS = {
    "ns": 1,
    "us": 1_000,
    "\u00b5s": 1_000,
    "\u03bcs": 1_000,
    "ms": 1_000_000,
    "s": 1_000_000_000,
    "m": 60_000_000_000,
    "h": 3_600_000_000_000,
}
_DURATION_PART = patterns.pattern(r"([0-9]*)(?:\.([0-9]*))?([^0-9.]*)")
"""Matches the integer part, fraction and unit. It matches at any position, possibly with zero length."""
_INTEGER_PATTERN = patterns.pattern(r"[+-]?[0-9]+")
INTEGER_CHARACTERS_MAX = 40
"""The maximum length of an integer. Longer ones are always out of range, so they are not converted."""
DURATION_MAX = (1 << 63) - 1


def quote(text: str) -> str:
    """Quote `text` like Go's %q, to the extent that error messages need."""
    parts = []
    for character in text:
        code_point = ord(character)
        if character in '"\\':
            parts.append("\\" + character)
        elif character in _QUOTE_ESCAPES:
            parts.append(_QUOTE_ESCAPES[character])
        elif code_point < 0x20 or code_point == 0x7F:
            parts.append(f"\\x{code_point:02x}")
        elif 0xDC80 <= code_point <= 0xDCFF:
            parts.append(f"\\x{code_point - 0xDC00:02x}")
        elif not character.isprintable():
            parts.append(f"\\u{code_point:04x}" if code_point < 0x10000 else f"\\U{code_point:08x}")
        else:
            parts.append(character)
    return '"' + "".join(parts) + '"'


_QUOTE_ESCAPES = {"\n": "\\n", "\t": "\\t", "\r": "\\r", "\a": "\\a", "\b": "\\b", "\f": "\\f", "\v": "\\v"}


def parse_duration(text: str) -> Duration:
    """Parse a Go duration ("1h30m", "-1.5s", "0") into nanoseconds. Raises ValueError with Go's message.

    This is the only duration parser, so input from users, peers and files means the same everywhere and in Consul.
    """
    position = 1 if text[:1] in ("+", "-") else 0
    if text[position:] == "0":
        return cast("Duration", 0)
    if position == len(text):
        raise ValueError(f"time: invalid duration {quote(text)}")
    total = 0
    while position < len(text):
        part = _DURATION_PART.match(text, position)
        assert part is not None
        integer_part = part.group(1)
        fraction = part.group(2) or ""
        unit = part.group(3)
        count = _parse_digits(integer_part)
        if not (integer_part or fraction) or count > DURATION_MAX:
            raise ValueError(f"time: invalid duration {quote(text)}")
        if not unit:
            raise ValueError(f"time: missing unit in duration {quote(text)}")
        scale = _DURATION_UNITS.get(unit)
        if scale is None:
            raise ValueError(f"time: unknown unit {quote(unit)} in duration {quote(text)}")
        total += count * scale
        if fraction:
            total += _parse_fraction(scale, fraction)
        if total > DURATION_MAX:
            raise ValueError(f"time: invalid duration {quote(text)}")
        position = part.end()
    return cast("Duration", -total if text[0] == "-" else total)


def _parse_digits(digits: str) -> int:
    """Parse digits. For an overlong number, return an arbitrary out-of-range value."""
    if len(digits) <= INTEGER_CHARACTERS_MAX:
        return int(digits or "0")
    digits = digits.lstrip("0")
    return int(digits or "0") if len(digits) <= INTEGER_CHARACTERS_MAX else DURATION_MAX + 1


def _parse_fraction(scale: int, digits: str) -> int:
    """Convert a decimal fraction of a unit. Like Go, use floating point and only the digits that fit into 63 bits."""
    value = 0
    divisor = 1.0
    for digit in digits:
        next_value = value * 10 + int(digit)
        if next_value > DURATION_MAX:
            break
        value = next_value
        divisor = divisor * 10
    return int(value * (scale / divisor))


def format_duration(value: int) -> str:
    """Format a duration like Go's `String`: `1h0m0s`, `1.5s`, `20ms`, `0s`."""
    if value == 0:
        return "0s"
    sign, value = ("-", -value) if value < 0 else ("", value)
    for unit, scale in (("ns", 1), ("\u00b5s", 1_000), ("ms", 1_000_000)):
        if value < scale * 1_000:
            return f"{sign}{_format_fraction(value, scale)}{unit}"
    seconds, nanoseconds = divmod(value, 1_000_000_000)
    minutes, seconds = divmod(seconds, 60)
    text = _format_fraction(seconds * 1_000_000_000 + nanoseconds, 1_000_000_000) + "s"
    if minutes:
        hours, minutes = divmod(minutes, 60)
        text = f"{minutes}m{text}"
        if hours:
            text = f"{hours}h{text}"
    return sign + text


def _format_fraction(value: int, scale: int) -> str:
    integer_part, remainder = divmod(value, scale)
    if not remainder:
        return str(integer_part)
    return f"{integer_part}.{str(remainder).rjust(len(str(scale)) - 1, '0').rstrip('0')}"


def parse_uint(text: str, bits: int = 64) -> int:
    """Parse like strconv.ParseUint in base 10. Raises ValueError with Go's message."""
    if not text.isascii() or not text.isdigit():
        raise ValueError(f"strconv.ParseUint: parsing {quote(text)}: invalid syntax")
    if len(text) > 40 or (value := int(text)) >= 1 << bits:
        raise ValueError(f"strconv.ParseUint: parsing {quote(text)}: value out of range")
    return value


_TRUE_SPELLINGS = {"1", "t", "T", "TRUE", "true", "True"}
_FALSE_SPELLINGS = {"0", "f", "F", "FALSE", "false", "False"}


def fit_duration(nanoseconds: int) -> Duration:
    """Return the nearest duration that Go can hold. compat: Consul overflows to an unrelated one."""
    return cast("Duration", min(max(nanoseconds, -(1 << 63)), (1 << 63) - 1))


def fit_integer(value: int) -> int | float:
    """Return an untyped integer, as a float if it exceeds msgpack's 64 bits. Go reads them all as floats.

    Raises ValueError if it exceeds a float too.
    """
    if -(1 << 63) <= value < 1 << 64:
        return value
    try:
        return float(value)
    except OverflowError:
        raise ValueError("a number is out of range") from None


def parse_int(text: str) -> int:
    """Parse like strconv.Atoi. Raises ValueError with Go's message."""
    if not _INTEGER_PATTERN.fullmatch(text):
        raise ValueError(f"strconv.Atoi: parsing {quote(text)}: invalid syntax")
    if len(text) > INTEGER_CHARACTERS_MAX or not -(1 << 63) <= (value := int(text)) < 1 << 63:
        raise ValueError(f"strconv.Atoi: parsing {quote(text)}: value out of range")
    return value


def parse_bool(text: str) -> bool:
    """Parse like strconv.ParseBool. Raises ValueError with Go's message."""
    if text in _TRUE_SPELLINGS:
        return True
    if text in _FALSE_SPELLINGS:
        return False
    raise ValueError(f"strconv.ParseBool: parsing {quote(text)}: invalid syntax")


def from_base64(text: str) -> bytes:
    """Decode base64, ignoring line breaks. Raises ValueError with Go's message."""
    text = text.replace("\r", "").replace("\n", "")
    try:
        return base64.b64decode(text.encode("ascii", "replace"), validate=True)
    except binascii.Error:
        bad_position = next(
            (position for position, character in enumerate(text) if character not in _BASE64_ALPHABET),
            len(text) // 4 * 4,
        )
        raise ValueError(f"illegal base64 data at input byte {bad_position}") from None


def base64_problem(text: str) -> str | None:
    """Return Go's error message for invalid base64, or None if the text is valid."""
    try:
        from_base64(text)
    except ValueError as error:
        return str(error)
    return None


_BASE64_ALPHABET = "ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/"
