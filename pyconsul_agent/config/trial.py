"""The options of a trial restore (`-trial`), which must affect nothing outside its data directory."""

from __future__ import annotations

import ipaddress

from pyconsul_agent.config.options import Addresses, BackupOptions, ExternalCheckOptions, Options
from pyconsul_agent.primitives.record import replace

LOOPBACK = "127.0.0.1"
TRIAL_NOTICE = (
    "This is a trial restore: the agent listens on loopback, does not contact or admit any other machine, and runs no "
    "checks. For a real restore, use an empty data directory and omit -trial"
)


def restrict_to_loopback(options: Options) -> Options:
    """Return the options restricted to loopback, with features that affect other programs or their files disabled.

    A trial may be started with production's configuration. `env.isolation` blocks whatever else would connect.
    """
    bind_address = _on_loopback(options.bind_addr)
    return replace(
        options,
        bind_addr=bind_address,
        advertise_addr=bind_address,
        advertise_addr_wan="",
        serf_lan="",
        serf_lan_allowed_cidrs=(),
        client_addr=_on_loopback(options.client_addr),
        addresses=Addresses(),
        start_join=(),
        start_join_wan=(),
        retry_join=(),
        retry_join_wan=(),
        search_network=False,
        services=(),
        checks=(),
        watches=(),
        notifications=(),
        required_services=(),
        heartbeat=replace(options.heartbeat, url=""),
        register_containers="",
        external_checks=ExternalCheckOptions(),
        backup=BackupOptions(interval=0.0),
        enrollment=replace(options.enrollment, ca_copy=""),
    )


def _on_loopback(address: str) -> str:
    try:
        return address if ipaddress.ip_address(address).is_loopback else LOOPBACK
    except ValueError:  # a template, or several addresses
        return LOOPBACK
