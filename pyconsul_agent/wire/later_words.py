"""Rewrites error texts to those of Consul 1.16.4.

Handlers and endpoints have the texts of 1.10.11. Where a later version differs only in words, they are changed as they
leave: over HTTP, and over RPC, since an agent of Consul passes a server's text on. Changing a text twice does no harm.
"""

from __future__ import annotations

import re
from functools import cache

from pyconsul_agent import patterns

WORDINGS = (
    (r"Bad request: (?:Invalid SidecarService: (?=no port))?", ""),
    (r"Missing token ID$", "Missing token AccessorID"),
    (r"(Request body\(.* See https://www.consul.io/docs/agent/)options.html", r"\1config/config-files"),
    (r"(Invalid check: Interval must be > 0 for Script, HTTP, H2PING), or TCP", r"\1, TCP, UDP or OSService"),
    (r"Must provide service name with ID$", "Must provide service name (Service.Service) when service ID is provided"),
    (r"Unknown service '(.*)' for check '", r"Unknown service ID '\1' for check ID '"),
    (r"Unknown (service|check) '", r"Unknown \1 ID '"),
    (
        r"((?:Validation failed: )?\d+ errors? occurred:\n)((?:\t\* Proxy\.Dest.*\n)*)"
        r"(\t\* Port or SocketPath must be set for a )Connect proxy\n",
        r"\1\3connect-proxy\n\2",
    ),
    (r'1 error occurred:\n\t\* error broadcasting event to segment "": (.*)\n\n', r"error broadcasting event: \1"),
    (r"((?:Service|Node) identity .*has an invalid name\. Only) (?=alphanumeric)", r"\1 lowercase "),
    (
        r'source "[^/]*/([^/]*)/[^/]*" is invalid: input can contain at most one .*',
        r'Invalid SourceNS "\1": Namespaces is a Consul Enterprise feature',
    ),
    (r"Cannot modify DestinationNS or DestinationName", "Cannot modify Destination partition/namespace/name"),
    (r"cannot toggle local mode", "Cannot toggle local mode"),
    (r"AuthMethod field is disallowed outside of Login", "AuthMethod field is disallowed outside of login"),
    (r"Changing a tokens SecretID", "Changing a token's SecretID"),
    (r"Token Expiration TTL and Token Expiration Time", "Token Expiration TTL and Expiration Time"),
    (r"Invalid Token: (\w+) is not a valid UUID", r"Invalid Token: \1 - not a valid UUID"),
    (
        r"Invalid Token: UUIDs with the prefix '(.*)' are reserved for (\w+)",
        r'Invalid Token: \2 - UUIDs with the prefix "\1" are reserved',
    ),
)
"""Patterns for the start of a text, with their replacements."""

_FORWARDED = patterns.pattern(r"(?:rpc error making call: )*")


@cache
def _wordings() -> list[tuple[re.Pattern[str], str]]:
    return [(re.compile(pattern), replacement) for pattern, replacement in WORDINGS]


def reworded(text: str) -> str:
    """The text of an error as 1.16.4 has it.

    >>> reworded("rpc error making call: cannot toggle local mode of x")
    'rpc error making call: Cannot toggle local mode of x'
    """
    start = forwarded.end() if (forwarded := _FORWARDED.match(text)) else 0
    for pattern, replacement in _wordings():
        if found := pattern.match(text, start):
            text = text[:start] + found.expand(replacement) + text[found.end() :]
    return text
