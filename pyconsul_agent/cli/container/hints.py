"""Warns about settings that were meant for another image."""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence

from pyconsul_agent.cli.container.arguments import has_flag
from pyconsul_agent.cli.failures import Failure

BITNAMI = {
    "CONSUL_AGENT_MODE": "-server",
    "CONSUL_BOOTSTRAP_EXPECT": "-bootstrap-expect",
    "CONSUL_RETRY_JOIN_ADDRESS": "-retry-join",
    "CONSUL_RETRY_JOIN_WAN_ADDRESS": "-retry-join-wan",
    "CONSUL_BIND_ADDR": "-bind",
    "CONSUL_CLIENT_LAN_ADDRESS": "-client",
    "CONSUL_SERF_LAN_ADDRESS": "-serf-lan-bind",
    "CONSUL_NODE_NAME": "-node",
    "CONSUL_DATACENTER": "-datacenter",
    "CONSUL_DOMAIN": "-domain",
    "CONSUL_ENABLE_UI": "-ui",
    "CONSUL_GOSSIP_ENCRYPTION_KEY": "-encrypt",
    "CONSUL_DISABLE_KEYRING_FILE": "-disable-keyring-file",
    "CONSUL_HTTP_PORT_NUMBER": "-http-port",
    "CONSUL_DNS_PORT_NUMBER": "-dns-port",
    "CONSUL_RPC_PORT_NUMBER": "-server-port",
    "CONSUL_SERF_LAN_PORT_NUMBER": "-serf-lan-port",
}
"""Maps the Bitnami image's variables, which have no effect here, to the equivalent flags."""


def other_image_warning(arguments: Sequence[str], environ: Mapping[str, str], *, is_bare: bool) -> str | None:
    """Return a warning if the container was started with settings meant for another image.

    `is_bare` means that there are no flags and no configuration. Raises Failure if Bitnami's variables are the only
    settings.
    """
    unread = {name: flag for name, flag in BITNAMI.items() if environ.get(name) and not has_flag(arguments, flag[1:])}
    if unread:
        text = f"{', '.join(unread)}: bitnami's variables have no effect; use `agent` with {', '.join(unread.values())}"
        if is_bare:
            raise Failure(text)
        return text
    if is_bare:
        return (
            "no flags given, so this agent is a client waiting to be joined to a cluster; "
            "for a server pass `-server -bootstrap`; for development pass `agent -dev -client=0.0.0.0`, "
            "or build the image with `--target consul`, which makes that the default"
        )
    return None


def unused_data_warning(arguments: Sequence[str], environ: Mapping[str, str]) -> str | None:
    """Return a warning if `agent` falls back to /data, although the user may expect the state in another directory."""
    expected = environ.get("CONSUL_DATA_DIR") or "/consul/data"
    if has_flag(arguments, "dev") or has_flag(arguments, "data-dir") or os.path.normpath(expected) == "/data":
        return None
    return (
        f"/config has your files, so the agent's state goes to /data, not to {expected}, unless your configuration "
        "sets data_dir; keep a volume on /data, or choose the directory with -data-dir"
    )
