"""Synchronous versions of `Consul`, `Agent` and `Cluster`, for programs that do not use asyncio.

    from pyconsul_agent.sync import Consul

    consul = Consul()
    consul.kv.put("app/color", "blue")

They also work inside a running event loop, but block it for the duration of each call.
"""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING, Any

from pyconsul_agent.api.extras import require_dependencies
from pyconsul_agent.env.gc_pause import pause_gc

if TYPE_CHECKING:
    from pyconsul_agent.api.blocking import Consul, ServiceTLS, tls
    from pyconsul_agent.api.endpoints.kv import BlockingKV as KV
    from pyconsul_agent.api.live_settings import BlockingLiveSettings as LiveSettings
    from pyconsul_agent.api.locking.elections import BlockingElection as Election
    from pyconsul_agent.api.locking.locks import BlockingLock as Lock
    from pyconsul_agent.api.serving.registration import BlockingRegistration as Registration
    from pyconsul_agent.embed.blocking import Agent, Cluster, Service

__all__ = [
    "KV",
    "Agent",
    "Cluster",
    "Consul",
    "Election",
    "LiveSettings",
    "Lock",
    "Registration",
    "Service",
    "ServiceTLS",
    "tls",
]

_EXPORT_SOURCES = {
    **{name: ("api.blocking", name) for name in ("Consul", "ServiceTLS", "tls")},
    **{name: ("embed.blocking", name) for name in ("Agent", "Cluster", "Service")},
    "Election": ("api.locking.elections", "BlockingElection"),
    "LiveSettings": ("api.live_settings", "BlockingLiveSettings"),
    "KV": ("api.endpoints.kv", "BlockingKV"),
    "Lock": ("api.locking.locks", "BlockingLock"),
    "Registration": ("api.serving.registration", "BlockingRegistration"),
}
"""The module and internal name for each export.

They are imported on first use, so that the client does not load the agent.
"""


def _import_name(name: str) -> Any:
    if name not in _EXPORT_SOURCES:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    module, own_name = _EXPORT_SOURCES[name]
    with pause_gc(), require_dependencies(f"{__name__}.{name}"):
        globals()[name] = getattr(import_module(f"pyconsul_agent.{module}"), own_name)
    return globals()[name]


if not TYPE_CHECKING:  # a type checker would accept every misspelt name
    __getattr__ = _import_name


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})
