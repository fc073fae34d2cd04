"""Go's time.Time as text (RFC 3339), and in its binary form, a raw string of 15 bytes:

| bytes | content                                                            |
|-------|--------------------------------------------------------------------|
| 0     | version 1 (2 has a 16th byte: seconds of the zone offset)          |
| 1-8   | signed big-endian seconds since 0001-01-01T00:00:00Z               |
| 9-12  | signed big-endian nanoseconds within the second                    |
| 13-14 | signed big-endian zone offset in minutes, -1 for UTC               |

>>> encode_time(GoTime()).hex()
'01000000000000000000000000ffff'
"""

from __future__ import annotations

import datetime
import struct

from pyconsul_agent.errors import DecodeError
from pyconsul_agent.primitives import patterns
from pyconsul_agent.structs.base import ZERO_TIME_UNIX_SECONDS, GoTime
from pyconsul_agent.wire.go.gotypes import quote

_BINARY_LAYOUT = struct.Struct(">Bqih")
_EPOCH = datetime.datetime(1970, 1, 1)
_RFC3339_PATTERN = patterns.pattern(r"(\d{4}-\d\d-\d\d)T(\d\d:\d\d:\d\d)(?:\.(\d+))?(?:Z|([+-])(\d\d):(\d\d))")


def encode_time(value: GoTime) -> bytes:
    """Encode a time in Go's 15-byte binary form."""
    return _BINARY_LAYOUT.pack(1, value.unix_seconds - ZERO_TIME_UNIX_SECONDS, value.nanoseconds, value.offset_minutes)


def decode_time(data: bytes) -> GoTime:
    """Decode Go's binary time form. Empty data is Go's zero time. Raises DecodeError."""
    if not data:
        return GoTime()
    if len(data) not in (15, 16) or data[0] != len(data) - 14:
        raise DecodeError(f"not a Go time: {len(data)} bytes")
    _, since_year_one_s, nanoseconds, offset = _BINARY_LAYOUT.unpack_from(data)
    return GoTime(since_year_one_s + ZERO_TIME_UNIX_SECONDS, nanoseconds, offset)


def format_time(value: GoTime) -> str:
    """Format a time as RFC 3339 like Go's JSON: nanoseconds without trailing zeros, and `Z` for UTC."""
    offset = 0 if value.offset_minutes == -1 else value.offset_minutes
    timestamp = _EPOCH + datetime.timedelta(seconds=value.unix_seconds, minutes=offset)
    fraction = f".{value.nanoseconds:09d}".rstrip("0") if value.nanoseconds else ""
    zone = f"{'-' if offset < 0 else '+'}{abs(offset) // 60:02d}:{abs(offset) % 60:02d}" if offset else "Z"
    return f"{timestamp.isoformat()}{fraction}{zone}"


def parse_time(text: str) -> GoTime:
    """Parse an RFC 3339 time. Raises ValueError."""
    match = _RFC3339_PATTERN.fullmatch(text)
    try:
        if match is None:
            raise ValueError
        day, clock, fraction, sign, hours, minutes = match.groups()
        timestamp = datetime.datetime.fromisoformat(f"{day}T{clock}")
        if int(hours or 0) > 23 or int(minutes or 0) > 59:
            raise ValueError
    except ValueError:
        raise ValueError(f'parsing time {quote(text)} as "2006-01-02T15:04:05Z07:00": cannot parse it') from None
    offset = (int(hours or 0) * 60 + int(minutes or 0)) * (-1 if sign == "-" else 1)
    nanoseconds = int((fraction or "0")[:9].ljust(9, "0"))
    return GoTime(int((timestamp - _EPOCH).total_seconds()) - offset * 60, nanoseconds, offset if sign else -1)
