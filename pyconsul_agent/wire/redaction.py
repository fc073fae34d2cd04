"""Redacts passwords and tokens in text that others will read: outputs of checks, logs, settings, debug archives."""

from __future__ import annotations

import re
from collections.abc import Sequence
from urllib.parse import urlsplit

from pyconsul_agent.primitives import patterns

MASK = "***"
SECRET_CHARACTERS_MIN = 6
_SECRET_NAME = patterns.pattern(
    r"passw|passphrase|pwd|secret|token|credential|signature"
    r"|key(?![a-z])|(?<![a-z])(?:pass|pw|auth|sig|jwt|dsn)(?![a-z])",
    re.IGNORECASE,
)
_URL_USER_INFO = patterns.pattern(r"""(?<=://)([^\s/?#"\\]*)@""")
_NAME_VALUE_PAIR = patterns.pattern(r"""(?<![\w.-])([\w.-]+)=([^\s&;?"'\\]+)""")
_URL_AUTHORITY = patterns.pattern(r"(?:[^/?#]*@)?(?:\[[^\]/]*\]|[^:/?#@]*)(?::[0-9]*)?(?=[/?#]|\Z)")


def is_secret_name(name: str) -> bool:
    """Return whether a variable or parameter with this name is likely to hold a secret."""
    return _SECRET_NAME.search(name) is not None


def redacted(text: str) -> str:
    """Redact URL passwords, and the values of `name=value` pairs whose name suggests a secret."""
    text = _URL_USER_INFO.sub(lambda match: f"{_redact_user(match[1])}@", text)
    return _NAME_VALUE_PAIR.sub(lambda match: f"{match[1]}={MASK}" if is_secret_name(match[1]) else match[0], text)


def program_only(argv: Sequence[str]) -> list[str]:
    """Redact all arguments of a command line. No rule could find each secret in them, such as `-pPASSWORD`."""
    return [word if number == 0 and "=" not in word else MASK for number, word in enumerate(argv)]


def host_only(url: str) -> str:
    """Return a URL's scheme, host and port. The path of a webhook is its secret."""
    scheme, slashes, rest = url.partition("://")
    authority = _URL_AUTHORITY.match(rest) if slashes and scheme.isalnum() else None
    if authority is None:
        return MASK
    hidden_path = f"/{MASK}" if rest[authority.end() :].strip("/") else ""
    return f"{scheme}://{authority[0].rpartition('@')[2]}{hidden_path}"


def without_request_secrets(text: str, url: str, headers: Sequence[tuple[str, str]]) -> str:
    """Hide a request's password, path, parameters and headers in its response, because receivers often quote them."""
    parts = urlsplit(url)
    secrets = [
        parts.password or "",
        *parts.path.split("/"),
        *(pair.split("=", 1)[-1] for pair in parts.query.split("&")),
        *(word for _, value in headers for word in value.split()),
    ]
    for secret in sorted(secrets, key=len, reverse=True):
        if len(secret) >= SECRET_CHARACTERS_MIN:
            text = text.replace(secret, "(hidden)")
    return text


def redacted_url(url: str) -> str:
    """Redact a single URL, even if it is malformed or its password is not escaped."""
    scheme, slashes, rest = url.partition("://") if "://" in url else ("", "", url)
    authority = _URL_AUTHORITY.match(rest)
    user, at_sign, _ = (authority[0] if authority else rest).rpartition("@")
    return redacted(f"{scheme}{slashes}{_redact_user(user)}{rest[len(user) :]}" if at_sign else url)


def _redact_user(userinfo: str) -> str:
    """Redact user info to `user:***`, as Go does. A user without a password is treated as a token."""
    name, _, password = userinfo.partition(":")
    return f"{name}:{MASK}" if password else MASK
