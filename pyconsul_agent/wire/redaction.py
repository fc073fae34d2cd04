"""Redacts passwords and tokens in text that others will read: outputs of checks, logs, settings, debug archives."""

from __future__ import annotations

import re
from collections.abc import Sequence

from pyconsul_agent import patterns

MASK = "***"
_SECRET_NAME = patterns.pattern(
    r"passw|passphrase|pwd|secret|token|credential|signature"
    r"|key(?![a-z])|(?<![a-z])(?:pass|pw|auth|sig|jwt|dsn)(?![a-z])",
    re.IGNORECASE,
)
_URL_USER_INFO = patterns.pattern(r"""(?<=://)([^\s/?#"\\]*)@""")
_NAME_VALUE_PAIR = patterns.pattern(r"""(?<![\w.-])([\w.-]+)=([^\s&;?"'\\]+)""")
_COMMAND_OPTION = patterns.pattern(r"-[\w.-]+")
_URL_AUTHORITY = patterns.pattern(r"(?:[^/?#]*@)?(?:\[[^\]/]*\]|[^:/?#@]*)(?::[0-9]*)?(?=[/?#]|\Z)")


def is_secret_name(name: str) -> bool:
    """Return whether a variable or parameter with this name is likely to hold a secret."""
    return _SECRET_NAME.search(name) is not None


def redacted(text: str) -> str:
    """Redact URL passwords, and the values of `name=value` pairs whose name suggests a secret."""
    text = _URL_USER_INFO.sub(lambda match: f"{_redact_user(match[1])}@", text)
    return _NAME_VALUE_PAIR.sub(lambda match: f"{match[1]}={MASK}" if is_secret_name(match[1]) else match[0], text)


def redacted_arguments(argv: Sequence[str]) -> list[str]:
    """Redact a command line, including the word after an option such as `--password`."""
    words = []
    for previous_argument, word in zip(("", *argv), argv, strict=False):
        follows_secret_option = _COMMAND_OPTION.fullmatch(previous_argument) and is_secret_name(previous_argument)
        if follows_secret_option and not word.startswith("-"):
            words.append(MASK)
        else:
            words.append(redacted(word))
    return words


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
