"""Rejects the query parameters of later Consul versions that this agent cannot honor."""

from __future__ import annotations

from pyconsul_agent.interfaces.http.server.message import Query
from pyconsul_agent.version import Presented

NAMESPACED_PATHS = ("/v1/session/", "/v1/catalog/gateway-services/", "/v1/operator/usage", "/v1/agent/connect/ca/leaf/")
"""Paths of namespaced objects where some handlers do not reject a namespace themselves."""
PEER_PATHS = (
    *(f"/v1/catalog/{start}" for start in ("node", "service", "connect/")),
    *(f"/v1/health/{name}/" for name in ("node", "checks", "state", "service", "connect", "ingress")),
)
"""The path prefixes of the routes that support `?peer=`."""


def unsupported_parameter_error(path: str, query: Query, presented_version: Presented) -> str | None:
    """Return the error for an unsupported partition, namespace, sameness group or peer parameter, or None."""
    for name, text in query.pairs:
        if not text:
            continue
        if name == "partition" and presented_version.partition_parameter and text != "default":
            return 'Invalid query parameter: "partition" - Partitions are a Consul Enterprise feature'
        if (
            name == "ns"
            and presented_version.partition_parameter
            and text != "default"
            and path.startswith(NAMESPACED_PATHS)
        ):
            return 'Invalid query parameter: "ns" - Namespaces are a Consul Enterprise feature'
        if name == "sameness-group" and presented_version.partition_parameter:
            return 'Invalid query parameter: "sameness-group" - Sameness groups are a Consul Enterprise feature'
        if name == "peer" and presented_version.peer_parameter and not path.startswith(PEER_PATHS):
            return 'Invalid query parameter: "peer" - only catalog and health queries accept a peer'
    return None
