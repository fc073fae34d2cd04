"""Turns the bytes of a file or a response into text. It needs only the standard library, like the blocking client."""

from __future__ import annotations

import codecs
import json

from pyconsul_agent.errors import DecodeError

BYTE_ORDER_MARKS = (codecs.BOM_UTF8, codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)


def decode_text(data: bytes, errors: str = "strict") -> str:
    r"""Decode UTF-8 or UTF-16, with or without a byte order mark, as `json.loads` does. Raises DecodeError.

    >>> decode_text("a = 1".encode("utf-16")), decode_text(b"K\xf6ln", "ignore")
    ('a = 1', 'Kln')
    """
    try:
        text = data.decode(json.detect_encoding(data), errors)
    except UnicodeDecodeError as error:
        line = data.count(b"\n", 0, error.start) + 1
        raise DecodeError(f"line {line}: not valid UTF-8 or UTF-16; save the text as UTF-8") from None
    return text if "\n" in text else text.replace("\r", "\n")  # otherwise a comment would run to the end of the file
