"""Work as a count that no other load on the machine changes, and the catalog that it is counted on."""

from __future__ import annotations

import sys
from dataclasses import dataclass

from pyconsul_agent.structs.catalog import ConnectProxyConfig, NodeService
from pyconsul_agent.structs.health import HealthCheck
from pyconsul_agent.structs.requests import RegisterRequest

FACTOR = 10
GROWTH_MAX = 1.25
"""Of a cost per unit, at FACTOR times the size. It leaves room for a logarithm."""


class Lines:
    """Counts the lines of Python that run while it is entered. Unlike calls, they show loops too."""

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
    """A cost at a size, and at FACTOR times that size."""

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
    """Of a service, or of its sidecar, with one check."""
    row = NodeService(id=service, service=service, port=port)
    if proxy:
        name, config = f"{service}-proxy", ConnectProxyConfig(destination_service_name=service)
        row = NodeService(kind="connect-proxy", id=name, service=name, port=port, proxy=config)
    check = HealthCheck(node=node, check_id=row.id, name="up", status=status, service_id=row.id)
    return RegisterRequest(datacenter="dc1", node=node, address="192.0.2.1", service=row, check=check)
