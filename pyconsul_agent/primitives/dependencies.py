"""The import names of the libraries that `pyproject.toml` requires. A test compares the two."""

from __future__ import annotations

import sys

DEPENDENCIES = (
    "aiohttp",
    "cryptography",
    "dnslib",
    "fastcrc",
    "h2",
    "httptools",
    *(["isal"] if sys.platform == "linux" else []),
    "jwt",
    "msgpack",
    "msgspec",
    "re2",
    "sortedcontainers",
    "structlog",
)
"""The required modules, which a normal installation includes."""
OTHER_LIBRARIES = (
    "_cffi_backend",
    "aiohappyeyeballs",
    "aiosignal",
    "attr",
    "attrs",
    "cffi",
    "frozenlist",
    "hpack",
    "hyperframe",
    "idna",
    "multidict",
    "propcache",
    "pycparser",
    "uvloop",
    "yaml",
    "yarl",
)
"""What those require in turn, and the optional libraries that our own processes import."""
