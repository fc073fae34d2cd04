"""Replaces the settings that Consul starts with, but that cannot be used as they are written. Performs no I/O.

A replacement that changes a setting's meaning comes with a warning. None of them weakens security or loses data.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from operator import attrgetter
from typing import Any

from pyconsul_agent.config.options import Options
from pyconsul_agent.primitives.hostport import parse_ip
from pyconsul_agent.primitives.record import Record, replace
from pyconsul_agent.tls.certificates import HOST_PATTERN
from pyconsul_agent.wire.cloud_join import EXEC_PREFIX, is_cloud_join

DEFAULT_IF_EMPTY = (
    "dns_config.recursor_strategy",
    "limits.request_limits.mode",
    "tls_min_version",
)
NETWORK_LISTS = ("serf_lan_allowed_cidrs", "serf_wan_allowed_cidrs", "http_config.allow_write_http_from")
GOSSIP_MINIMUMS = {
    "gossip_interval": 0.001,
    "probe_interval": 0.001,
    "probe_timeout": 0.001,
    "gossip_nodes": 1,
    "retransmit_mult": 1,
    "suspicion_mult": 1,
}
"""The values below which a pool would never probe or gossip, or would do so constantly."""
_DEFAULTS = Options()


class Fallback(Record):
    """The value to use for a key, and the warning that follows the key's name."""

    key: str
    value: object
    warning: str | None = None


def apply_fallbacks(options: Options) -> Options:
    """Return the options with their unusable settings replaced, and with the warnings about them."""
    for find in (_other_spellings, _gossip_minimums, _probe_timeouts, _metrics_sinks, _certificate_names, _cloud_joins):
        for fallback in find(options):
            options = _with_value(options, fallback.key, fallback.value)
            if fallback.warning:
                options = replace(options, warnings=(*options.warnings, f"{fallback.key} {fallback.warning}"))
    return options


def _with_value(section: Any, key: str, value: object) -> Any:
    name, _, rest = key.partition(".")
    if rest:
        value = _with_value(getattr(section, name), rest, value)
    return replace(section, **{name: value})


def _other_spellings(options: Options) -> Iterator[Fallback]:
    for key in DEFAULT_IF_EMPTY:
        if not attrgetter(key)(options):
            yield Fallback(key, attrgetter(key)(_DEFAULTS))
    for key in NETWORK_LISTS:
        if networks := attrgetter(key)(options):
            yield Fallback(key, tuple(network.strip() for network in networks))
    if "" in options.recursors:  # a template with an unset variable leaves this behind
        yield Fallback("recursors", tuple(filter(None, options.recursors)))
    if options.protocol <= 0:
        yield Fallback("protocol", _DEFAULTS.protocol)


def _gossip_minimums(options: Options) -> Iterator[Fallback]:
    for pool in ("gossip_lan", "gossip_wan"):
        for name, minimum in GOSSIP_MINIMUMS.items():
            key = f"{pool}.{name}"
            if attrgetter(key)(options) < minimum:
                yield Fallback(key, attrgetter(key)(_DEFAULTS), "is too low for gossip to work, so the default is used")


def _probe_timeouts(options: Options) -> Iterator[Fallback]:
    for pool in ("gossip_lan", "gossip_wan"):
        gossip = getattr(options, pool)
        if gossip.probe_timeout > gossip.probe_interval:
            warning = f"is limited to {gossip.probe_interval:g}s by {pool}.probe_interval: raise that too"
            yield Fallback(f"{pool}.probe_timeout", gossip.probe_interval, warning)


def _metrics_sinks(options: Options) -> Iterator[Fallback]:
    for name in ("statsd_address", "statsite_address", "dogstatsd_addr"):
        address = getattr(options.telemetry, name)
        if address and not re.fullmatch(r".*:\d{1,5}", address):
            yield Fallback(f"telemetry.{name}", "", f"gets no metrics, because {address!r} is not host:port")


def _certificate_names(options: Options) -> Iterator[Fallback]:
    for key, is_valid in (("auto_encrypt.dns_san", HOST_PATTERN.fullmatch), ("auto_encrypt.ip_san", parse_ip)):
        names = attrgetter(key)(options)
        if invalid_names := [name for name in names if not is_valid(name)]:
            valid_names = tuple(name for name in names if name not in invalid_names)
            yield Fallback(key, valid_names, f"has invalid values, which the certificate will lack: {invalid_names}")


def _cloud_joins(options: Options) -> Iterator[Fallback]:
    for key, retry_key in (("start_join", "retry_join"), ("start_join_wan", "retry_join_wan")):
        addresses = getattr(options, key)
        if any(is_cloud_join(text) for text in addresses) and not any(
            text.startswith(EXEC_PREFIX) for text in addresses
        ):
            yield Fallback(key, (), f"is treated as {retry_key}, because it uses cloud auto-join")
            yield Fallback(retry_key, (*getattr(options, retry_key), *addresses))
