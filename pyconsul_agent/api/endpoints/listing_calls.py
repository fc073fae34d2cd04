"""The reads that both the client and the most common commands make.

The commands print raw JSON. This module defines no rows and no operations, which would take a sixth of their time.
"""

from __future__ import annotations

from collections.abc import Mapping

from pyconsul_agent.api.calls import Call, Query, ReadOptions, read_call
from pyconsul_agent.api.rows import Document, Reader, parse_document

MEMBER_STATUSES = ("none", "alive", "leaving", "left", "failed")


def agent_info(options: ReadOptions) -> Call[Document]:
    """Build a call that reads the agent's configuration and statistics."""
    return read_call("/v1/agent/self", parse_document, options)


def members[T](parse: Reader[T], options: ReadOptions, *, wan: bool) -> Call[T]:
    """Build a call that lists the members of the agent's LAN or WAN pool."""
    return read_call("/v1/agent/members", parse, options, {"wan": wan}, filters=True)


def service_tags[T](parse: Reader[T], options: ReadOptions, *, node_meta: Mapping[str, str] | None) -> Call[T]:
    """Build a call that lists the names of the services, each with its tags."""
    return read_call("/v1/catalog/services", parse, options, node_query_params("", node_meta), filters=True)


def node_query_params(near: str, node_meta: Mapping[str, str] | None) -> Query:
    """Return the query parameters that sort by distance and filter by node metadata."""
    return {"near": near, "node-meta": [f"{key}:{value}" for key, value in (node_meta or {}).items()]}
