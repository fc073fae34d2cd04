"""Tells Unix from Windows, and refuses the features that need Unix. Windows is supported for development only."""

from __future__ import annotations

import os

from pyconsul_agent.errors import ConfigError

IS_UNIX = hasattr(os, "killpg")
"""Whether the system has Unix's process groups, file locks, users and sockets.

Where code needs only one function, it checks for that function instead.
"""


def needs_unix_message(feature: str) -> str:
    """Return the sentence that refuses a feature on Windows."""
    return f"{feature} is not available on Windows, where pyconsul supports only development and tests"


def require_unix(feature: str) -> None:
    """Raise ConfigError on Windows."""
    if not IS_UNIX:
        raise ConfigError(needs_unix_message(feature))
