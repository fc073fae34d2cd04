"""Chooses the agent's recursors among the container's own DNS servers.

A container may be told to use the very agent that it runs, as with `--dns 172.17.0.1` and a published port 53. As a
recursor, that server would send each query back to the agent, so it is left out.
"""

from __future__ import annotations

import ipaddress
import re
from collections.abc import Iterable

from pyconsul_agent.cli.container.host import FALLBACK_GATEWAY, Host

DOCKER_RESOLVER = "127.0.0.11"
"""The server of a user-defined network. It forwards to those that Docker 26 and later list in a comment."""
DOCKER_BRIDGES = ("172.17.0.1", FALLBACK_GATEWAY)
"""The host's usual addresses on Docker's default network, which containers on other networks can use too."""
SYSTEMD_RESOLVER = "host(127.0.0.53)"
"""How Docker's comment names systemd-resolved on the host. No container can publish a port at that address."""


def own_recursors(host: Host, settings: Iterable[str]) -> list[str]:
    """Return the container's DNS servers that do not lead back to its agent.

    `settings` are the agent's flags and configuration texts. An address that they mention may be this agent's, such as
    the advertised one, or that of another agent, which may in turn use this one.
    """
    text = host.resolver_config()
    mentioned = " ".join(settings)

    def is_elsewhere(server: str) -> bool:
        try:
            address = ipaddress.ip_address(server)
        except ValueError:
            return False
        return not (
            address.is_loopback
            or (address.version == 6 and address.is_link_local)
            or server in (*DOCKER_BRIDGES, host.gateway())
            or host.has_address(server)
            or re.search(rf"(?<![\w.]){re.escape(server)}(?![\w.])", mentioned)
        )

    def is_usable(server: str) -> bool:
        if server != DOCKER_RESOLVER:
            return is_elsewhere(server)
        upstreams = " ".join(re.findall(r"^# ExtServers: \[(.*)\]", text, re.MULTILINE)).split()
        return bool(upstreams) and all(
            upstream == SYSTEMD_RESOLVER or is_elsewhere(upstream.removeprefix("host(").removesuffix(")"))
            for upstream in upstreams
        )

    servers = dict.fromkeys(re.findall(r"^nameserver[ \t]+(\S+)", text, re.MULTILINE))
    return [f"[{server}]:53" if ":" in server else server for server in servers if is_usable(server)]
