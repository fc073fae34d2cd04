"""SPIFFE IDs: the URIs by which Connect's certificates name services and agents."""

from __future__ import annotations

import re
from typing import NamedTuple
from urllib.parse import quote, unquote

_SEGMENT_PATTERN = r"([^/?#\s]+)"
_SERVICE_PATH = f"/ns/default/dc/{_SEGMENT_PATTERN}/svc/{_SEGMENT_PATTERN}"
_AGENT_PATH = f"/agent/client/dc/{_SEGMENT_PATTERN}/id/{_SEGMENT_PATTERN}"
SERVER = "agent/server"
MESH_GATEWAY = "gateway/mesh"


class Identity(NamedTuple):
    """The SPIFFE identity of a service or a node's agent."""

    trust_domain: str
    datacenter: str
    name: str
    is_agent: bool = False
    role: str = ""
    """`SERVER` or `MESH_GATEWAY` for the identities of Consul 1.13 and later, which have no name."""

    @property
    def uri(self) -> str:
        """The SPIFFE URI, with its path escaped as Go does."""
        prefix, kind = ("agent/client", "id") if self.is_agent else ("ns/default", "svc")
        path = f"/{self.role or prefix}/dc/{self.datacenter}" + ("" if self.role else f"/{kind}/{self.name}")
        path = quote(path, safe="/$&+,:;=@", errors="surrogateescape")
        return f"spiffe://{self.trust_domain}{path}"


def is_connect_uri(uri: str) -> bool:
    """Return whether the URI names a service or client agent in any cluster's trust domain."""
    return re.match(r"spiffe://[^/]+\.consul/(ns|agent/client)/", uri, re.IGNORECASE) is not None


def parse_identity(uri: str) -> Identity:
    """Parse the SPIFFE ID of a service or agent. Raises ValueError."""
    if not uri.startswith("spiffe://"):
        raise ValueError("SPIFFE ID must have 'spiffe' scheme")
    host, slash, path = uri.removeprefix("spiffe://").partition("/")
    if not slash:
        raise ValueError("SPIFFE ID in CSR must be a service or agent ID")
    for pattern in (_SERVICE_PATH, _AGENT_PATH):
        if match := re.fullmatch(pattern, slash + path):
            datacenter, name = map(unquote, match.groups())
            if "/" not in datacenter + name:
                return Identity(host.lower(), datacenter, name, is_agent=pattern == _AGENT_PATH)
    raise ValueError(f"SPIFFE ID is not in the expected format: {uri}")


def parse_csr_identity(uri: str) -> Identity:
    """Parse the SPIFFE ID in a CSR, which may also identify a Consul server or mesh gateway. Raises ValueError."""
    if match := re.fullmatch(f"spiffe://([^/]+)/({SERVER}|{MESH_GATEWAY})/dc/([A-Za-z0-9_-]+)", uri):
        return Identity(match[1].lower(), match[3], "", role=match[2])
    return parse_identity(uri)
