"""The Consul agent, written anew in Python.

    from pyconsul_agent import Agent, Cluster

gives programs and tests a real Consul in their own process: docs/python.md. `Consul` is the client for applications:
docs/python-client.md.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from pyconsul_agent.version import VERSION as __version__

if TYPE_CHECKING:
    from pyconsul_agent.api.connect.service import ServiceTLS
    from pyconsul_agent.api.consul import Consul
    from pyconsul_agent.api.instances import Instance
    from pyconsul_agent.api.kv import Entry
    from pyconsul_agent.api.locks import LockLost
    from pyconsul_agent.api.registration import Registration
    from pyconsul_agent.api.transport import APIError, NoAnswer
    from pyconsul_agent.api.web_service import WebService
    from pyconsul_agent.embed.agent import Agent
    from pyconsul_agent.embed.cluster import Cluster
    from pyconsul_agent.errors import ConsulError

__all__ = [
    "APIError",
    "Agent",
    "Cluster",
    "Consul",
    "ConsulError",
    "Entry",
    "Instance",
    "LockLost",
    "NoAnswer",
    "Registration",
    "ServiceTLS",
    "WebService",
    "__version__",
]

_HOMES = {
    "APIError": "api.transport",
    "Agent": "embed.agent",
    "Cluster": "embed.cluster",
    "Consul": "api.consul",
    "ConsulError": "errors",
    "Entry": "api.kv",
    "Instance": "api.instances",
    "LockLost": "api.locks",
    "NoAnswer": "api.transport",
    "Registration": "api.registration",
    "ServiceTLS": "api.connect.service",
    "WebService": "api.web_service",
}
"""Imported when first used: the command line and whoever only asks for the version start without them."""


def _imported(name: str) -> Any:
    if name not in _HOMES:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    from importlib import import_module

    found = getattr(import_module(f"{__name__}.{_HOMES[name]}"), name)
    globals()[name] = found
    return found


if not TYPE_CHECKING:  # a type checker would accept every misspelt name
    __getattr__ = _imported


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})
