"""Measures work as counts that do not depend on machine load, and builds the catalog to measure it on."""

from __future__ import annotations

import sys
from dataclasses import dataclass

from pyconsul_agent.structs.catalog import ConnectProxyConfig, NodeService
from pyconsul_agent.structs.health import HealthCheck
from pyconsul_agent.structs.requests import RegisterRequest

FACTOR = 10
GROWTH_MAX = 1.25
"""The maximum growth of a per-unit cost at FACTOR times the size. It allows for logarithmic growth."""


class Lines:
    """A context manager that counts executed lines of Python. Unlike call counts, line counts reveal loops."""

    def __init__(self) -> None:
        self.count = 0

    def __enter__(self) -> Lines:
        self._before = sys.gettrace()
        sys.settrace(self._trace)
        return self

    def __exit__(self, *error: object) -> None:
        sys.settrace(self._before)

    def _trace(self, frame: object, event: str, argument: object) -> object:
        self.count += event == "line"
        return self._trace


@dataclass(frozen=True)
class Growth:
    """A cost measured at a base size and at FACTOR times that size."""

    what: str
    size: int
    small: float
    large: float

    @property
    def holds(self) -> bool:
        return 0 < self.large <= self.small * GROWTH_MAX


def instance(
    node: str, service: str, *, port: int = 80, status: str = "passing", proxy: bool = False
) -> RegisterRequest:
    """Build the registration for a service instance or its sidecar, with one check."""
    row = NodeService(id=service, service=service, port=port)
    if proxy:
        name, config = f"{service}-proxy", ConnectProxyConfig(destination_service_name=service)
        row = NodeService(kind="connect-proxy", id=name, service=name, port=port, proxy=config)
    check = HealthCheck(node=node, check_id=row.id, name="up", status=status, service_id=row.id)
    return RegisterRequest(datacenter="dc1", node=node, address="192.0.2.1", service=row, check=check)
