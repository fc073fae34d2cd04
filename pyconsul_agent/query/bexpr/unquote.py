"""A pure implementation of Go's `strconv.Unquote`."""

from __future__ import annotations

import re

from pyconsul_agent.primitives import patterns

_SIMPLE_ESCAPES = {"a": 7, "b": 8, "f": 12, "n": 10, "r": 13, "t": 9, "v": 11, "\\": 92, '"': 34}
_TOKEN_PATTERN = patterns.pattern(
    r"""\\(?P<simple>[abfnrtv\\"])|\\x(?P<byte>[0-9a-fA-F]{2})|\\(?P<octal>[0-7]{3})"""
    r"""|\\u(?P<short>[0-9a-fA-F]{4})|\\U(?P<long>[0-9a-fA-F]{8})|(?P<plain>[^\\\n]+)"""
)
CODE_POINT_MAX = 0x10FFFF


def unquote(literal: str) -> str:
    """Unquote a string, resolving escapes in double quotes but not in backticks. Raises ValueError with Go's text."""
    body = literal[1:-1]
    if literal.startswith("`"):
        return body.replace("\r", "")
    buffer = bytearray()
    offset = 0
    while offset < len(body):
        token = _TOKEN_PATTERN.match(body, offset)
        if token is None:
            raise ValueError("invalid syntax")
        buffer += _unescape(token)
        offset = token.end()
    return buffer.decode("utf-8", "surrogateescape")


def _unescape(match: re.Match[str]) -> bytes:
    kind = match.lastgroup
    text = match[match.lastgroup or 0]
    if kind == "plain":
        return text.encode("utf-8", "surrogateescape")
    if kind == "simple":
        return bytes([_SIMPLE_ESCAPES[text]])
    code_point = int(text, 8 if kind == "octal" else 16)
    if kind in ("byte", "octal"):
        if code_point > 0xFF:
            raise ValueError("invalid syntax")
        return bytes([code_point])
    if code_point > CODE_POINT_MAX or 0xD800 <= code_point <= 0xDFFF:
        raise ValueError("invalid syntax")
    return chr(code_point).encode()
