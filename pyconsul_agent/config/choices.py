"""Validates configuration keys that take one of a few words, and time-outs that have a minimum."""

from __future__ import annotations

from operator import attrgetter

from pyconsul_agent.config.options import Options
from pyconsul_agent.errors import ConfigError
from pyconsul_agent.version import PRESENTABLE

CHOICES = {
    "present_version": ("", *PRESENTABLE),
    "default_intention_policy": ("", "allow", "deny"),
    "dns_config.recursor_strategy": ("sequential", "random"),
    "limits.request_limits.mode": ("disabled", "permissive", "enforcing"),
}
TIMEOUTS_S_MIN = {
    "http_config.read_header_timeout": 1,
    "http_config.read_timeout": 1,
    "http_config.write_timeout": 1,
    "http_config.idle_timeout": 10,
}
"""Zero or less is no time-out at all."""


def check_choices(options: Options) -> None:
    """Raises ConfigError, which says what is allowed."""
    for key, words in CHOICES.items():
        if (given := attrgetter(key)(options)) not in words:
            raise ConfigError(f"{key} cannot be {given!r}. Must be one of {', '.join(filter(None, words))}")
    for key, least_s in TIMEOUTS_S_MIN.items():
        if 0 < (given := attrgetter(key)(options)) < least_s:
            raise ConfigError(f"{key} must be at least {least_s}s, was: {given:g}s")
