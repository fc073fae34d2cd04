"""A config entry whose kind was added after Consul 1.16."""

from __future__ import annotations

from typing import Any

from pyconsul_agent.structs.base import Open, newer_field, wire


class UnknownConfigEntry(Open):
    """An entry that is stored, replicated and forwarded intact, but never written by users or served.

    Its content is in `unknown`.
    """

    kind: str = wire("Kind", default="")
    name: str = wire("Name", default="")
    status: Any = newer_field("Status", default=None)
    hash: int = newer_field("Hash", default=0)
    create_index: int = wire("CreateIndex", default=0)
    modify_index: int = wire("ModifyIndex", default=0)
