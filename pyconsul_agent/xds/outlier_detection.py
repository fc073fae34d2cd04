"""Decides when Envoy ejects an endpoint after failed calls (outlier detection).

The endpoints of a target at another site are mesh gateways, and each stands for the whole service. Ejecting one helps
only if another gateway or a failover target can take over. Otherwise it turns a few errors into an outage.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

from pyconsul_agent.wire.xds import Document
from pyconsul_agent.xds.settings import Settings

GATEWAY_EJECTION_MAX_NS = 30_000_000_000
"""The longest ejection of a gateway, unless the upstream sets `BaseEjectionTime`. Envoy's default is five minutes."""


def for_instances(passive_check: Settings) -> Document:
    """Return the outlier detection that an upstream's `passive_health_check` configures. Raises ValueError."""
    return {
        "interval": passive_check.duration_ns("interval") or None,
        "consecutive_5xx": passive_check.number("max_failures") or None,
        "enforcing_consecutive_5xx": passive_check.number("enforcing_consecutive_5xx", 100),
        "max_ejection_percent": passive_check.number("max_ejection_percent", 100),
        "base_ejection_time": passive_check.duration_ns("base_ejection_time") or None,
    }


def for_gateways(passive_check: Settings, gateways: Sequence[Document], *, can_fail_over: bool) -> Document:
    """Return the outlier detection for endpoints that are mesh gateways. Explicit settings win. Raises ValueError."""
    detection = for_instances(passive_check)
    if detection["max_ejection_percent"] is None:
        detection["max_ejection_percent"] = 100 if can_fail_over else _max_ejection_percent(gateways)
    if detection["consecutive_5xx"] is None and detection["enforcing_consecutive_5xx"] is None:
        # A 500 comes from the application, so the path works. Count only 502, 503, 504 and failed connections.
        detection |= {"enforcing_consecutive_5xx": 0, "enforcing_consecutive_gateway_failure": 100}
    if detection["base_ejection_time"] is None:
        detection["max_ejection_time"] = GATEWAY_EJECTION_MAX_NS
    return detection


def _max_ejection_percent(gateways: Sequence[Document]) -> int:
    """Return the share that leaves one healthy gateway. Envoy counts unhealthy endpoints in the total."""
    spare_count = sum(gateway["health_status"] == "HEALTHY" for gateway in gateways) - 1
    return math.ceil(100 * spare_count / len(gateways)) if spare_count > 0 else 0
